//! Layout limits and encoding versions.

/// The base-2 logarithm of the initial number of partitions.
pub const PARTITION_BITS: u32 = 8;

/// The base-2 logarithm of the maximum number of partitions.
pub const PARTITION_BITS_MAX: u32 = 20;

/// The maximum number of removed nodes that a layout records. If a removed node reconnects, its
/// record lets the cluster report why the connection is rejected.
pub const REMOVED_MAX: usize = 4096;

/// The maximum size of a layout's note, in bytes.
pub const NOTE_BYTES_MAX: usize = 64 * 1024;

/// The maximum number of parent layouts in one merge.
pub const PARENTS_MAX: usize = 16;

/// The maximum replication factor of a keyspace.
pub const N_MAX: u8 = 7;

/// The maximum number of cluster members. The names and addresses of this many members fit in 2
/// MiB.
pub const MEMBERS_MAX: usize = 4096;

/// The maximum number of keyspaces that operators may create.
pub const KEYSPACES_MAX: usize = 256;

/// The maximum number of keyspaces in a merged layout. It is higher than [`KEYSPACES_MAX`] because
/// each side of a network partition may reach that limit, and the two sides could never converge if
/// their merge were rejected. A merge that exceeds even this limit fails and requires operator
/// intervention.
pub const KEYSPACES_MERGED_MAX: usize = 4096;

/// The maximum length of a cluster, node, zone or keyspace name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// The maximum length of a node address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 255;

/// The upper bound on a keyspace's configurable maximum value size, in bytes.
pub const VALUE_BYTES_MAX: u32 = proto_base::VALUE_BYTES_MAX;

/// The name of the keyspace that every cluster has. It is used when a client does not specify one.
pub const DEFAULT_KEYSPACE: &str = "default";

/// The maximum layout depth. It is unreachable in practice, so a greater depth indicates
/// corruption.
pub(super) const DEPTH_MAX: u64 = 1 << 48;

/// The latest encoding version. It adds key groups, linearizable keyspaces and the maximum TTL.
pub(super) const VERSION: u8 = 6;

/// The encoding version that adds last-write-wins keyspaces and the default TTL.
pub(super) const VERSION_LWW_TTL: u8 = 5;

/// The encoding version that adds keyspace generations, for recreated keyspaces.
pub(super) const VERSION_GENERATIONS: u8 = 4;

/// The encoding version that adds removed nodes, stamps, the zone spread and the note.
pub(super) const VERSION_STAMPED: u8 = 3;

/// The encoding version that adds keyspace compression.
pub(super) const VERSION_COMPRESSED: u8 = 2;

/// The first encoding version.
pub(super) const VERSION_PLAIN: u8 = 1;
