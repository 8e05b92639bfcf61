//! Why a layout is refused.

use super::limits::*;
use crate::id::Uid;
use crate::placement::member::WEIGHT_MAX;
use crate::placement::planner::PlanError;
use proto_base::ttl::WANTED;

/// Why a layout is refused: what was wrong and what is allowed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LayoutError {
    /// The bytes say what others would say: they are no layout's.
    #[error("the bytes are not those that this layout is encoded to")]
    Encoding,
    /// Bytes that are to tell a layout by what it changes of another.
    #[error("these bytes do not tell a layout by what it changes of that one")]
    Delta,
    /// A cluster of nobody.
    #[error("a layout needs at least one member")]
    NoMembers,
    /// Above [`MEMBERS_MAX`].
    #[error("{found} members are above the {MEMBERS_MAX} allowed")]
    TooManyMembers { found: usize },
    /// Above [`KEYSPACES_MAX`], or after a join above [`KEYSPACES_JOINED_MAX`].
    #[error("{found} keyspaces are above the {allowed} allowed")]
    TooManyKeyspaces { found: usize, allowed: usize },
    /// Every layout has the keyspace `default`.
    #[error("the keyspace `{DEFAULT_KEYSPACE}` is missing")]
    NoDefaultKeyspace,
    /// `what` says whose name it is.
    #[error(
        "{what} name `{}` is not allowed: 1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 . _ -",
        name.escape_debug()
    )]
    Name { what: &'static str, name: String },
    /// Not something a node can be reached at.
    #[error(
        "address `{}` is not allowed: HOST:PORT of at most {ADDRESS_BYTES_MAX} bytes, \
         an IPv6 host in brackets",
        address.escape_debug()
    )]
    Address { address: String },
    /// A weight that says nothing or overflows sums.
    #[error("weight {weight} of node {name} is not within 1 and {WEIGHT_MAX}")]
    Weight { name: String, weight: u32 },
    /// Two members share what must tell them apart.
    #[error("two members have the {what} {value}")]
    Duplicate { what: &'static str, value: String },
    /// N of no use.
    #[error("N={n} of keyspace {keyspace} is not within 1 and {N_MAX}")]
    N { keyspace: String, n: u8 },
    /// Distinct nodes are needed for N copies.
    #[error("N={n} of keyspace {keyspace} needs {n} nodes, there are {members}")]
    NAboveMembers { keyspace: String, n: u8, members: usize },
    /// A read quorum of nobody.
    #[error("R=0 of keyspace {keyspace} is not within 1 and N={n}")]
    RZero { keyspace: String, n: u8 },
    /// A write quorum of nobody.
    #[error("W=0 of keyspace {keyspace} is not within 1 and N={n}")]
    WZero { keyspace: String, n: u8 },
    /// More answers than there are replicas.
    #[error("R={r} is above N={n} in keyspace {keyspace}")]
    RAboveN { keyspace: String, r: u8, n: u8 },
    /// More acknowledgements than there are replicas.
    #[error("W={w} is above N={n} in keyspace {keyspace}")]
    WAboveN { keyspace: String, w: u8, n: u8 },
    /// A value limit of no use, or one that would not fit a message.
    #[error(
        "value limit {found} bytes of keyspace {keyspace} is not within 1 and {VALUE_BYTES_MAX}"
    )]
    ValueBytesMax { keyspace: String, found: u32 },
    /// The name is taken.
    #[error("keyspace {name} exists")]
    KeyspaceExists { name: String },
    /// Two names hash to one id.
    #[error("keyspace {name} would share its id with keyspace {other}: choose another name")]
    KeyspaceIdClash { name: String, other: String },
    /// A depth that its parents cannot have led to.
    #[error(
        "depth {depth} with {parents} parents: 1 with none, 2 to {DEPTH_MAX} with 1 to {PARENTS_MAX}"
    )]
    Depth { depth: u64, parents: usize },
    /// A keyspace created by no ancestor.
    #[error("keyspace {keyspace} has stamp {stamp}, not within 1 and the depth {depth}")]
    Stamp { keyspace: String, stamp: u64, depth: u64 },
    /// A ring of too few partitions or too many.
    #[error("2^{found} partitions are not within 2^{PARTITION_BITS} and 2^{PARTITION_BITS_MAX}")]
    PartitionBits { found: u32 },
    /// The bytes are not a layout.
    #[error("not a layout: the first bytes are not `KVDL`")]
    Magic,
    /// A layout of a later release.
    #[error("layout version {found}: this version knows {} to {}", VERSION_PLAIN, VERSION)]
    Version { found: u8 },
    /// A layout has one encoding, and this is not it.
    #[error("layout version {found} for what an older one can say")]
    NeedlessVersion { found: u8 },
    /// The bytes end early.
    #[error("layout cut short: {wanted} more bytes wanted, {left} left")]
    Short { wanted: usize, left: usize },
    /// The bytes go on.
    #[error("{bytes} bytes follow the layout")]
    Trailing { bytes: usize },
    /// A layout has one encoding, and this is not it.
    #[error("the {what} of the layout are not in strictly ascending order")]
    Order { what: &'static str },
    /// Neither sloppy nor strict.
    #[error("mode {found} of keyspace {keyspace}: 0 is sloppy, 1 is strict")]
    Mode { keyspace: String, found: u8 },
    /// No codec of this version.
    #[error("compression {found} of keyspace {keyspace}: 0 is off, 1 is lz4, 2 is zstd")]
    Compression { keyspace: String, found: u8 },
    /// Longer than anybody waits.
    #[error("the ttl of keyspace {keyspace} has to be {WANTED}")]
    Ttl { keyspace: String },
    /// The usual ttl would be refused.
    #[error("the ttl of keyspace {keyspace} is above its longest")]
    TtlAboveMax { keyspace: String },
    /// Whatever it is asked for, a majority decides.
    #[error(
        "R and W of linearizable keyspace {keyspace} are a majority of N={n}: {majority}, and its mode stays"
    )]
    Linearizable { keyspace: String, n: u8, majority: u8 },
    /// No byte that a group can end with.
    #[error("keys of keyspace {keyspace} can be grouped by one punctuation mark, such as / or :")]
    GroupBy { keyspace: String },
    /// Its id would say that its keys lie otherwise than they do.
    #[error("the id of keyspace {keyspace} is reserved: choose another name")]
    KeyspaceIdReserved { keyspace: String },
    /// Neither siblings nor newest.
    #[error("conflicts {found} of keyspace {keyspace}: 0 is siblings, 1 is newest")]
    Conflicts { keyspace: String, found: u8 },
    /// One table for every N in use, no other.
    #[error("the tables are for N of {found:?}, the keyspaces use {wanted:?}")]
    Tables { found: Vec<u8>, wanted: Vec<u8> },
    /// A row names a node twice, or one that is no member.
    #[error("row {partition} of the table for N={n} names a node twice or no member: {row:?}")]
    Row { n: u8, partition: u32, row: Vec<u16> },
    /// Heads of two clusters.
    #[error("cluster {ours} and cluster {theirs} cannot be merged")]
    ClusterDiffers { ours: String, theirs: String },
    /// Nothing to change.
    #[error("there is no keyspace `{name}` to change")]
    NoSuchKeyspace { name: String },
    /// One is said to be there and to be gone, or two have one name.
    #[error("the keyspace `{name}` is there twice, or both there and dropped")]
    KeyspaceTwice { name: String },
    /// Nobody to change or remove.
    #[error("there is no member {uid}")]
    NoSuchMember { uid: Uid },
    /// Copies that touch no zone, or more than a key has.
    #[error("a spread over {found} zones is not within 1 and {N_MAX}")]
    Spread { found: u8 },
    /// Above [`NOTE_BYTES_MAX`].
    #[error("a note of {found} bytes is above the {NOTE_BYTES_MAX} allowed")]
    Note { found: usize },
    /// A node is a member and was removed.
    #[error("node {uid} is a member, and removed")]
    BothThereAndRemoved { uid: Uid },
    /// No table can be made.
    #[error(transparent)]
    Plan(#[from] PlanError),
}
