//! Layout limits and encoding versions.

/// The base-2 logarithm of the initial number of partitions.
pub const PARTITION_BITS: u32 = 8;

/// The base-2 logarithm of the maximum number of partitions.
pub const PARTITION_BITS_MAX: u32 = crate::placement::planner::BITS_MAX;

/// The maximum number of removed nodes that a layout records. If a removed node reconnects, its
/// record lets the cluster report why the connection is rejected. Once a cluster setting has been
/// changed, the limit is `MEMBERS_MAX` instead.
pub const REMOVED_MAX: usize = 4096;

/// Maximum size, in bytes, of the opaque note attached to a layout.
pub const NOTE_BYTES_MAX: usize = 64 * 1024;

/// The maximum number of parent layouts in one merge.
pub const PARENTS_MAX: usize = 16;

/// The maximum replication factor of a keyspace within one region.
pub const N_MAX: u8 = 7;

/// The maximum number of replicas of a keyspace in all regions together.
pub const REPLICAS_MAX: u8 = 12;

/// The maximum number of fallback nodes for a key. A write needs at most one fallback per replica,
/// and the maximum replication factor is 7. A limit of 16 is therefore enough even if all primaries
/// and 9 fallbacks are down. If more nodes are down, the write fails instead of trying every node
/// in a mostly unavailable cluster. The limit also bounds the memory that a request allocates.
pub const FALLBACKS_MAX: usize = 16;

/// The maximum number of regions in a cluster. Status reports describe every pair of regions.
pub const REGIONS_MAX: usize = 32;

/// Maximum number of cluster members. At this limit, the encoded members fit in 16 MiB.
pub const MEMBERS_MAX: usize = 32_768;

/// The largest cluster that is a full mesh, unless the operator chooses another size.
pub const FULL_MESH_DEFAULT: u16 = 128;

/// The lowest value of the setting `full_mesh_max`.
pub const FULL_MESH_MIN: u16 = 9;

/// The highest value of the setting `full_mesh_max`.
pub const FULL_MESH_MAX: u16 = 1024;

/// The maximum number of keyspaces that operators may create.
pub const KEYSPACES_MAX: usize = 256;

/// Maximum number of keyspaces in a merged layout. It is higher than [`KEYSPACES_MAX`] because each
/// side of a network partition may create that many keyspaces, and the two sides could never
/// converge if their merge were rejected. A merge that exceeds this higher limit fails and requires
/// operator intervention. The merge succeeds once enough keyspaces have been deleted.
pub const KEYSPACES_MERGED_MAX: usize = 4096;

/// The maximum length of a cluster, node, zone or keyspace name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// The maximum length of a node address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 255;

/// The largest value size limit that a keyspace can be configured with, in bytes.
pub const VALUE_BYTES_MAX: u32 = proto_base::VALUE_BYTES_MAX;

/// The name of the default keyspace, which exists in every cluster. It is used when a request does
/// not specify a keyspace.
pub const DEFAULT_KEYSPACE: &str = "default";

/// Maximum depth of a layout in the layout history. The limit is never reached in practice, so a
/// greater depth indicates corruption.
pub(super) const DEPTH_MAX: u64 = 1 << 48;

/// The latest encoding version.
pub(super) const VERSION: u8 = VERSION_N_ORIGIN;
/// The encoding version that adds the origin of a low replication factor.
pub(super) const VERSION_N_ORIGIN: u8 = 11;
/// The encoding version that adds the chain, the outage records and the quotas.
pub(super) const VERSION_CHAIN: u8 = 10;
/// The encoding version that adds the cluster settings.
pub(super) const VERSION_SETTINGS: u8 = 9;

/// The encoding version that adds Redis databases.
pub(super) const VERSION_REDIS: u8 = 8;

/// The encoding version that adds regions.
pub(super) const VERSION_REGIONS: u8 = 7;

/// The encoding version that adds key groups, linearizable keyspaces and the maximum TTL.
pub(super) const VERSION_GROUPS: u8 = 6;

/// The encoding version that adds last-write-wins keyspaces and the default TTL.
pub(super) const VERSION_LWW_TTL: u8 = 5;

/// The layout encoding version that adds generation numbers, which distinguish a recreated keyspace
/// from a dropped one with the same name.
pub(super) const VERSION_GENERATIONS: u8 = 4;

/// The layout encoding version that adds records of removed nodes, version stamps, the zone spread
/// setting and the layout note.
pub(super) const VERSION_STAMPED: u8 = 3;

/// The encoding version that adds keyspace compression.
pub(super) const VERSION_COMPRESSED: u8 = 2;

/// The first encoding version.
pub(super) const VERSION_PLAIN: u8 = 1;
