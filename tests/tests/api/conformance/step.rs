//! The types that describe a test step: keyspaces, operations and options.
//!
//! A step refers to earlier steps only by relative position, so every subsequence of a valid
//! sequence is also valid. Shrinking relies on this property.

use proto::v1::{self, Compression, Conflicts, Consistency, Mode};

/// The number of distinct keys that a test sequence uses. The number is small so that keys are
/// reused after deletion and expiry.
pub(crate) const KEYS: usize = 3;

pub(crate) const HOUR_MS: u64 = 3_600_000;
pub(crate) const MAX_TTL_MS: u64 = 2 * HOUR_MS;

/// The TTL, in milliseconds, used to test expiry. All other TTLs outlast the test run. After a
/// write with this TTL, the runner waits for the value to expire before the next step.
pub(crate) const SHORT_TTL_MS: u64 = 150;

/// The tombstone grace period (`--gc-after`) of the test cluster, in milliseconds.
pub(crate) const GC_AFTER_MS: u64 = 1000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum KeyspaceKind {
    Siblings,
    Newest,
    Linearizable,
}

impl KeyspaceKind {
    pub(crate) const ALL: [Self; 3] = [Self::Siblings, Self::Newest, Self::Linearizable];

    pub(crate) fn name(self) -> &'static str {
        ["siblings", "newest", "linearizable"][self as usize]
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum TtlPolicy {
    None,
    Default,
    Max,
}

/// The region of each node in a cluster with regions.
pub(crate) const REGIONS: [&str; 7] = ["eu", "eu", "eu", "eu", "us", "us", "us"];

/// The distribution of a keyspace's replicas over regions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Placement {
    /// The cluster has no named regions.
    Unnamed,
    /// One of the cluster's regions holds all replicas.
    Single,
    Regional,
    Global,
}

impl Placement {
    /// Returns the value of `--regions`.
    fn regions(self) -> &'static str {
        ["", "eu=3", "eu=3,us=3", "eu=2,us=1"][self as usize]
    }

    pub(crate) fn replicas(self) -> usize {
        if self == Self::Regional { 6 } else { 3 }
    }

    /// Returns the consistency level that reaches all replicas.
    pub(crate) fn widest_consistency(self) -> Consistency {
        if self == Self::Regional { Consistency::Each } else { Consistency::Unspecified }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Keyspace {
    pub(crate) name: String,
    pub(crate) kind: KeyspaceKind,
    pub(crate) is_strict: bool,
    pub(crate) ttl: TtlPolicy,
    pub(crate) has_groups: bool,
    pub(crate) is_compressed: bool,
    pub(crate) placement: Placement,
}

impl Keyspace {
    /// Returns a set of keyspaces that covers every pairwise combination of settings.
    pub(crate) fn all() -> Vec<Self> {
        use KeyspaceKind::{Linearizable, Newest, Siblings};
        let modes = [
            (Siblings, false),
            (Siblings, true),
            (Newest, false),
            (Newest, true),
            (Linearizable, true),
            (Linearizable, true),
        ];
        let policies = [TtlPolicy::None, TtlPolicy::Default, TtlPolicy::Max];
        let settings = modes.into_iter().flat_map(|mode| policies.map(|ttl| (mode, ttl)));
        let keyspace =
            |(index, ((kind, is_strict), ttl)): (usize, ((KeyspaceKind, bool), _))| Self {
                name: format!("{}-{index}", kind.name()),
                kind,
                is_strict,
                ttl,
                has_groups: index % 2 == 0,
                is_compressed: index / 2 % 2 == 0,
                placement: Placement::Unnamed,
            };
        settings.enumerate().map(keyspace).collect()
    }

    /// Returns the same keyspaces for a cluster with [`REGIONS`]. Each kind gets every placement
    /// that it supports.
    pub(crate) fn all_in_regions() -> Vec<Self> {
        use Placement::{Global, Regional, Single};
        let place = |(index, keyspace): (usize, Self)| {
            let placement = match keyspace.kind {
                KeyspaceKind::Linearizable => [Global, Global, Single, Single, Global, Global],
                _ => [Regional, Single, Regional, Global, Regional, Regional],
            };
            Self { placement: placement[index % 6], ..keyspace }
        };
        Self::all().into_iter().enumerate().map(place).collect()
    }

    /// Returns the TTL of a write that does not specify one. 0 means no expiry.
    pub(crate) fn default_ttl_ms(&self) -> u64 {
        match self.ttl {
            TtlPolicy::None => 0,
            TtlPolicy::Default => HOUR_MS,
            TtlPolicy::Max => MAX_TTL_MS,
        }
    }

    /// Returns the keyspace's settings for the admin API.
    pub(crate) fn to_proto(&self) -> v1::Keyspace {
        let (mode, conflicts) = match self.kind {
            KeyspaceKind::Linearizable => (Mode::Linearizable, Conflicts::Unspecified),
            kind => (
                if self.is_strict { Mode::Strict } else { Mode::Sloppy },
                if kind == KeyspaceKind::Newest { Conflicts::Newest } else { Conflicts::Siblings },
            ),
        };
        let compression = if self.is_compressed { Compression::Lz4 } else { Compression::Off };
        v1::Keyspace {
            conflicts: conflicts.into(),
            compression: compression.into(),
            ttl_ms: if self.ttl == TtlPolicy::Default { HOUR_MS } else { 0 },
            ttl_max_ms: if self.ttl == TtlPolicy::Max { MAX_TTL_MS } else { 0 },
            group_by: if self.has_groups { "/".into() } else { String::new() },
            n: self.placement.replicas() as u32,
            regions: crate::simulation::parse_regions(self.placement.regions()),
            scope: if self.placement == Placement::Global { v1::Scope::Global.into() } else { 0 },
            ..crate::simulation::make_keyspace(&self.name, mode)
        }
    }

    /// Returns the `kvctl` arguments that create the keyspace.
    pub(crate) fn create_args(&self) -> Vec<&str> {
        let flags = [
            (self.kind == KeyspaceKind::Newest, ["--conflicts", "newest"]),
            (self.kind == KeyspaceKind::Linearizable, ["--mode", "linearizable"]),
            (self.kind != KeyspaceKind::Linearizable && self.is_strict, ["--mode", "strict"]),
            (self.ttl == TtlPolicy::Default, ["--ttl", "1h"]),
            (self.ttl == TtlPolicy::Max, ["--ttl-max", "2h"]),
            (self.has_groups, ["--group-by", "/"]),
            (self.is_compressed, ["--compression", "lz4"]),
            (self.placement != Placement::Unnamed, ["--regions", self.placement.regions()]),
            (self.placement == Placement::Global, ["--scope", "global"]),
        ];
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set).flat_map(|(_, flag)| flag);
        ["keyspaces", "create", &self.name].into_iter().chain(flags).collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Op {
    Get,
    Head,
    Put,
    Delete,
    Touch,
    Add,
    Batch,
    /// A batch in which at least one write is a delete.
    BatchDelete,
    List,
    /// Deletes the listed keys of the sequence, each with the context from the listing.
    PrefixDelete,
    Sadd,
    Srem,
    Smembers,
    Dump,
    Load,
    Backup,
    Restore,
    /// Resends an earlier write that had a request ID.
    Resend,
    /// Waits until the key's tombstone has been collected. Does nothing if the key has a value.
    Collect,
    /// Truncates the keyspace.
    Truncate,
    /// Changes the keyspace's compression and sets limits that are not reached. Neither may affect any
    /// response.
    Reconfigure,
}

impl Op {
    /// The operations listed in the tables of docs/reference/semantics.md.
    pub(crate) const SPECIFIED: [Self; 17] = {
        use Op::*;
        [
            Get,
            Head,
            Put,
            Delete,
            Touch,
            Add,
            Batch,
            BatchDelete,
            List,
            PrefixDelete,
            Sadd,
            Srem,
            Smembers,
            Dump,
            Load,
            Backup,
            Restore,
        ]
    };

    pub(crate) fn name(self) -> String {
        match self {
            Self::BatchDelete => "batch delete".into(),
            Self::PrefixDelete => "prefix delete".into(),
            _ => format!("{self:?}").to_lowercase(),
        }
    }

    /// Returns whether the step sends no key-value request of its own.
    pub(crate) fn is_indirect(self) -> bool {
        !Self::SPECIFIED.contains(&self)
    }

    pub(crate) fn is_batch(self) -> bool {
        matches!(self, Self::Batch | Self::BatchDelete)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Transport {
    Http,
    Grpc,
    Kvctl,
    Redis,
}

impl Transport {
    /// The transports listed in docs/reference/semantics.md. Redis has its own reference page.
    pub(crate) const ALL: [Self; 3] = [Self::Http, Self::Grpc, Self::Kvctl];

    pub(crate) fn name(self) -> &'static str {
        ["HTTP", "gRPC", "kvctl", "Redis"][self as usize]
    }

    /// Returns whether this transport can carry `option` for `op`. HTTP and kvctl can send any
    /// header or flag, but gRPC messages have a fixed set of fields. Except in kvctl, a prefix
    /// delete is a sequence of requests whose other options are determined by the listing.
    pub(crate) fn can_send(self, op: Op, option: RequestOption) -> bool {
        if op == Op::PrefixDelete && self != Self::Kvctl {
            use RequestOption::{Consistency, Strict, W};
            return matches!(option, W | Strict | Consistency);
        }
        self != Self::Grpc
            || option == RequestOption::Consistency
            || match op {
                Op::Get | Op::Head => option == RequestOption::R,
                Op::Put => option != RequestOption::R,
                Op::Delete => !matches!(option, RequestOption::R | RequestOption::Ttl),
                Op::Touch => option == RequestOption::Ttl,
                Op::Add => matches!(option, RequestOption::Ttl | RequestOption::RequestId),
                Op::Batch | Op::BatchDelete => true,
                _ => false,
            }
    }
}

/// A request option. Each variant is a column of the specification's options table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum RequestOption {
    Context,
    Condition,
    Ttl,
    RequestId,
    R,
    W,
    Strict,
    Consistency,
}

impl RequestOption {
    pub(crate) const ALL: [Self; 8] = [
        Self::Context,
        Self::Condition,
        Self::Ttl,
        Self::RequestId,
        Self::R,
        Self::W,
        Self::Strict,
        Self::Consistency,
    ];

    pub(crate) fn name(self) -> &'static str {
        ["context", "condition", "TTL", "request ID", "r", "w", "strict", "consistency"]
            [self as usize]
    }
}

/// A request option and its value. In the context and condition variants, the number is an index
/// into the causal contexts previously returned for the key, where 0 is the most recent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Setting {
    Context(usize),
    EmptyContext,
    ContextOfAnotherKey,
    IfAbsent,
    IfPresent,
    IfUnchanged(usize),
    /// An `If-Match` list of weak entity tags, such as a client behind a compressing proxy would
    /// send.
    IfAnyOf(usize, usize),
    IfChanged(usize),
    Ttl(u64),
    RequestId(RequestIdFormat),
    R(u32),
    W(u32),
    Strict(bool),
    Consistency(Consistency),
}

impl Setting {
    pub(crate) fn option(self) -> RequestOption {
        match self {
            Self::Context(_) | Self::EmptyContext | Self::ContextOfAnotherKey => {
                RequestOption::Context
            }
            Self::IfAbsent
            | Self::IfPresent
            | Self::IfUnchanged(_)
            | Self::IfAnyOf(..)
            | Self::IfChanged(_) => RequestOption::Condition,
            Self::Ttl(_) => RequestOption::Ttl,
            Self::RequestId(_) => RequestOption::RequestId,
            Self::R(_) => RequestOption::R,
            Self::W(_) => RequestOption::W,
            Self::Strict(_) => RequestOption::Strict,
            Self::Consistency(_) => RequestOption::Consistency,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestIdFormat {
    Random,
    /// Request IDs are UUIDv7 values that share one millisecond timestamp and are issued in
    /// descending order.
    UuidV7,
    /// The request ID consists of a client ID and that client's next sequence number.
    Sequence,
    /// The request ID consists of a client ID and an unused sequence number that is lower than
    /// those already sent. This simulates a delayed request.
    Delayed,
}

/// A standard HTTP header that does not correspond to a kvd request option.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ForeignHeader {
    ContentRange,
    GrpcContentType,
}

#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Step {
    pub(crate) op: Op,
    pub(crate) transport: Transport,
    pub(crate) at_replica: bool,
    pub(crate) key: usize,
    /// A random number that determines the node, the value, the page size and other details of the
    /// request.
    pub(crate) variant: usize,
    pub(crate) settings: Vec<Setting>,
    /// Whether the request is marked as a retry. Applies only if the request has an ID.
    pub(crate) is_retry: bool,
    pub(crate) header: Option<ForeignHeader>,
}

impl Step {
    /// Returns a step without options for the first key, at one of its replicas. If the step writes
    /// a single value, that value is empty.
    pub(crate) fn new(op: Op, transport: Transport) -> Self {
        Self {
            op,
            transport,
            at_replica: true,
            key: 0,
            variant: 0,
            settings: Vec::new(),
            is_retry: false,
            header: None,
        }
    }
}
