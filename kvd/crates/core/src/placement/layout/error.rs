//! Layout validation errors.

use super::limits::FALLBACKS_MAX;
use super::limits::*;
use crate::id::Uid;
use crate::placement::member::WEIGHT_MAX;
use crate::placement::planner::PlanError;
use proto_base::ttl::WANTED;

/// The reason a layout is invalid. Each message states the offending value and what is allowed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LayoutError {
    /// A keyspace's regions or scope are invalid.
    #[error("invalid regions for keyspace {keyspace}: {reason}")]
    Regions {
        /// The keyspace's name.
        keyspace: String,
        /// The rule that was violated.
        reason: String,
    },
    /// A region has fewer nodes than a keyspace has replicas there.
    #[error(
        "keyspace {keyspace} needs {n} nodes in region {region}, but the region would have {members}"
    )]
    NAboveRegion {
        /// The keyspace's name.
        keyspace: String,
        /// The region's name.
        region: String,
        /// The number of replicas in the region.
        n: u8,
        /// The number of nodes in the region.
        members: usize,
    },
    /// A change would exceed the maximum number of regions.
    #[error("too many regions: {found} exceeds the limit of {}", super::REGIONS_MAX)]
    TooManyRegions {
        /// The number of regions.
        found: usize,
    },
    /// The bytes decode to a layout but are not its canonical encoding.
    #[error("invalid layout: the encoding is not canonical")]
    Encoding,
    /// The bytes are not a valid delta from the base layout.
    #[error("layout delta is malformed or does not match the base layout")]
    Delta,
    /// The layout has no members.
    #[error("invalid layout: at least one member is required")]
    NoMembers,
    /// The number of members exceeds [`MEMBERS_MAX`].
    #[error("too many members: {found} exceeds the limit of {MEMBERS_MAX}")]
    TooManyMembers { found: usize },
    /// The number of keyspaces exceeds [`KEYSPACES_MAX`], or [`KEYSPACES_MERGED_MAX`] after a
    /// merge.
    #[error("too many keyspaces: {found} exceeds the limit of {allowed}")]
    TooManyKeyspaces { found: usize, allowed: usize },
    /// The required keyspace `default` is missing.
    #[error("every cluster must have a keyspace named `{DEFAULT_KEYSPACE}`")]
    NoDefaultKeyspace,
    /// A cluster, node, zone or keyspace name is invalid. `what` identifies which kind of name it
    /// is.
    #[error(
        "invalid {what} name `{}`: must be 1 to {NAME_BYTES_MAX} characters from A-Z a-z 0-9 . _ -",
        name.escape_debug()
    )]
    Name { what: &'static str, name: String },
    /// A node address is invalid.
    #[error(
        "invalid address `{}`: must be HOST:PORT of at most {ADDRESS_BYTES_MAX} bytes, with an \
         IPv6 host in brackets",
        address.escape_debug()
    )]
    Address { address: String },
    /// A node's weight is zero or exceeds [`WEIGHT_MAX`].
    #[error("invalid weight {weight} for node {name}: must be between 1 and {WEIGHT_MAX}")]
    Weight { name: String, weight: u32 },
    /// Two members have the same UID, name or address.
    #[error("two members have the same {what}: {value}")]
    Duplicate { what: &'static str, value: String },
    /// The replication factor is out of range.
    #[error("invalid N={n} for keyspace {keyspace}: must be between 1 and {N_MAX}")]
    N { keyspace: String, n: u8 },
    /// The replication factor exceeds the number of members.
    #[error("keyspace {keyspace} with N={n} needs {n} nodes, but the cluster has {members}")]
    NAboveMembers { keyspace: String, n: u8, members: usize },
    /// The read quorum is zero.
    #[error("invalid R=0 for keyspace {keyspace}: must be between 1 and N={n}")]
    RZero { keyspace: String, n: u8 },
    /// The write quorum is zero.
    #[error("invalid W=0 for keyspace {keyspace}: must be between 1 and N={n}")]
    WZero { keyspace: String, n: u8 },
    /// The read quorum exceeds the replication factor.
    #[error("R={r} exceeds N={n} in keyspace {keyspace}")]
    RAboveN { keyspace: String, r: u8, n: u8 },
    /// The write quorum exceeds the replication factor.
    #[error("W={w} exceeds N={n} in keyspace {keyspace}")]
    WAboveN { keyspace: String, w: u8, n: u8 },
    /// The value size limit is zero or too large to fit in a message.
    #[error(
        "invalid value size limit of {found} bytes for keyspace {keyspace}: must be between 1 \
         and {VALUE_BYTES_MAX}"
    )]
    ValueBytesMax { keyspace: String, found: u32 },
    /// A keyspace with this name already exists.
    #[error("keyspace {name} already exists")]
    KeyspaceExists { name: String },
    /// Two keyspace names hash to the same ID.
    #[error("keyspace {name} would have the same ID as keyspace {other}; choose another name")]
    KeyspaceIdClash { name: String, other: String },
    /// The layout's depth in the history is inconsistent with its number of parents.
    #[error(
        "invalid layout depth {depth} with {parents} parents: expected depth 1 with no parents, \
         or depth 2 to {DEPTH_MAX} with 1 to {PARENTS_MAX} parents"
    )]
    Depth { depth: u64, parents: usize },
    /// A keyspace's version stamp is zero or greater than the layout's depth.
    #[error(
        "invalid version stamp {stamp} for keyspace {keyspace}: must be between 1 and the layout \
         depth ({depth})"
    )]
    Stamp { keyspace: String, stamp: u64, depth: u64 },
    /// The number of partitions is out of range.
    #[error(
        "invalid partition count 2^{found}: must be between 2^{PARTITION_BITS} and \
         2^{PARTITION_BITS_MAX}"
    )]
    PartitionBits { found: u32 },
    /// The bytes do not start with the layout magic number.
    #[error("invalid layout: the data does not start with the magic number `KVDL`")]
    Magic,
    /// The layout's encoding version is unknown, probably because a later release wrote it.
    #[error(
        "unsupported layout version {found}: this build supports versions {} to {}",
        VERSION_PLAIN,
        VERSION
    )]
    Version { found: u8 },
    /// The layout is not encoded in the oldest version that can represent it.
    #[error(
        "layout is encoded in version {found}, but its canonical encoding uses an older version"
    )]
    NonCanonicalVersion { found: u8 },
    /// The encoding is truncated.
    #[error("layout is truncated: expected {wanted} more bytes, but only {left} remain")]
    Truncated { wanted: usize, left: usize },
    /// Extra bytes follow the encoding.
    #[error("{bytes} unexpected trailing bytes after the layout")]
    Trailing { bytes: usize },
    /// A list is not in the order that the canonical encoding requires.
    #[error("invalid layout: the {what} are not in strictly ascending order")]
    Order { what: &'static str },
    /// A keyspace's encoded quorum mode has an unknown value.
    #[error("invalid mode {found} for keyspace {keyspace}: expected 0 (sloppy) or 1 (strict)")]
    Mode { keyspace: String, found: u8 },
    /// A keyspace's encoded compression codec has an unknown value.
    #[error(
        "invalid compression {found} for keyspace {keyspace}: expected 0 (off), 1 (lz4) or 2 \
         (zstd)"
    )]
    Compression { keyspace: String, found: u8 },
    /// The default or maximum TTL exceeds the supported limit.
    #[error("invalid TTL for keyspace {keyspace}: must be {WANTED}")]
    Ttl { keyspace: String },
    /// The default TTL exceeds the keyspace's maximum TTL.
    #[error("the default TTL of keyspace {keyspace} exceeds its maximum TTL")]
    TtlAboveMax { keyspace: String },
    /// A linearizable keyspace does not use strict mode with majority quorums.
    #[error(
        "linearizable keyspace {keyspace} must use strict mode with R=W={majority} (a majority \
         of N={n})"
    )]
    Linearizable { keyspace: String, n: u8, majority: u8 },
    /// The key group separator is not an ASCII punctuation character.
    #[error(
        "the key group separator of keyspace {keyspace} must be one punctuation character, such \
         as / or :"
    )]
    GroupBy { keyspace: String },
    /// The ID derived from the keyspace's name is reserved for linearizable keyspaces or keyspaces
    /// with key groups.
    #[error("the name of keyspace {keyspace} maps to a reserved ID; choose another name")]
    KeyspaceIdReserved { keyspace: String },
    /// A keyspace's encoded conflict policy has an unknown value.
    #[error(
        "invalid conflict policy {found} for keyspace {keyspace}: expected 0 (siblings), 1 \
         (last-write-wins) or, since layout version 6, 2 (linearizable)"
    )]
    Conflicts { keyspace: String, found: u8 },
    /// The layout does not have exactly one partition table for each replication factor in use.
    #[error("the layout has partition tables for N={found:?}, but its keyspaces use N={wanted:?}")]
    Tables { found: Vec<u8>, wanted: Vec<u8> },
    /// A partition table row contains a duplicate or out-of-range member index.
    #[error(
        "row {partition} of the partition table for N={n} contains a duplicate or unknown node: \
         {row:?}"
    )]
    Row { n: u8, partition: u32, row: Vec<u16> },
    /// The layouts to merge belong to different clusters.
    #[error("cannot merge layouts of different clusters: {ours} and {theirs}")]
    ClusterDiffers { ours: String, theirs: String },
    /// The keyspace to change does not exist.
    #[error("cannot change keyspace `{name}`: it does not exist")]
    NoSuchKeyspace { name: String },
    /// Two keyspaces have the same name, or one is listed as both live and dropped.
    #[error(
        "invalid layout: keyspace `{name}` is listed twice, or is listed as both existing and \
         dropped"
    )]
    DuplicateKeyspace { name: String },
    /// The node to change or remove is not a member.
    #[error("node {uid} is not a cluster member")]
    NoSuchMember { uid: Uid },
    /// The number of zones that replicas must span is zero or exceeds the maximum replication
    /// factor.
    #[error("invalid zone spread {found}: must be between 1 and {N_MAX}")]
    Spread { found: u8 },
    /// One operation removes more nodes than a layout can record.
    #[error(
        "cannot remove {found} nodes in one operation: a layout records at most {allowed} removed \
         nodes; remove them in smaller batches"
    )]
    TooManyRemovals { found: usize, allowed: usize },
    /// The fallback limit is out of range.
    #[error("invalid fallbacks_max {found}: must be between 1 and {FALLBACKS_MAX}")]
    FallbacksMax { found: u32 },
    /// The size limit of a full mesh is out of range.
    #[error("invalid full_mesh_max {found}: must be between {FULL_MESH_MIN} and {FULL_MESH_MAX}")]
    FullMeshMax { found: u32 },
    /// The note attached to the layout is larger than [`NOTE_BYTES_MAX`].
    #[error("layout note of {found} bytes exceeds the limit of {NOTE_BYTES_MAX} bytes")]
    Note { found: usize },
    /// A node appears in both the member list and the list of removed nodes.
    #[error("invalid layout: node {uid} is listed both as a member and as a removed node")]
    MemberAlsoRemoved { uid: Uid },
    /// A keyspace is unsuitable for a Redis database, or for the database's options.
    #[error("cannot map Redis database {number} to keyspace {keyspace}: {reason}")]
    RedisDatabase { number: u8, keyspace: String, reason: &'static str },
    /// The planner failed to compute a partition table.
    #[error(transparent)]
    Plan(#[from] PlanError),
}
