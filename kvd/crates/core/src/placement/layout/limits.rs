//! What a layout may hold.

/// A ring begins with 2^this partitions.
pub const PARTITION_BITS: u32 = 8;

/// At most so many.
pub const PARTITION_BITS_MAX: u32 = 20;

/// Removed nodes that are remembered, so that one which returns is told why it is refused.
pub const REMOVED_MAX: usize = 4096;

/// Longest note of a layout, bytes.
pub const NOTE_BYTES_MAX: usize = 64 * 1024;

/// Most heads that are merged at once.
pub const PARENTS_MAX: usize = 16;

/// Most copies of a key a keyspace may ask for.
pub const N_MAX: u8 = 7;

/// Most members; more are refused. Their addresses and names then fit 2 MiB of layout.
pub const MEMBERS_MAX: usize = 4096;

/// Most keyspaces an operator may create; more are refused.
pub const KEYSPACES_MAX: usize = 256;

/// Most keyspaces a layout may hold. Above [`KEYSPACES_MAX`] because sides of a split may each
/// reach that one, and a join must not fail for it: two heads would then never become one. At
/// this bound the join is refused, and an operator has to mend it.
pub const KEYSPACES_JOINED_MAX: usize = 4096;

/// Longest name of a cluster, node, zone or keyspace, bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// Longest address, bytes.
pub const ADDRESS_BYTES_MAX: usize = 255;

/// Largest value a keyspace may allow, bytes.
pub const VALUE_BYTES_MAX: u32 = proto_base::VALUE_BYTES_MAX;

/// The keyspace every cluster has, used where a client names none.
pub const DEFAULT_KEYSPACE: &str = "default";

/// Most layouts in a line of descent; no operator gets there, so a deeper one is damage.
pub(super) const DEPTH_MAX: u64 = 1 << 48;

/// The newest version of its bytes, the one with keyspaces whose keys lie in groups, or that have a longest ttl.
pub(super) const VERSION: u8 = 6;

/// The version with keyspaces in which the newest write wins, or values end.
pub(super) const VERSION_TERMS: u8 = 5;

/// The version with keyspaces made anew.
pub(super) const VERSION_ANEW: u8 = 4;

/// The version with removed nodes, stamps, spread and a note.
pub(super) const VERSION_STAMPED: u8 = 3;

/// The version with compression, and nothing else that version 1 has not.
pub(super) const VERSION_COMPRESSED: u8 = 2;

/// The first one.
pub(super) const VERSION_PLAIN: u8 = 1;
