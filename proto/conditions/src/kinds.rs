//! The table of condition kinds. `docs/reference/conditions.md` and `kvctl help` are generated from it.

use proto::v1::{Level, StopEffect, SubjectKind};

/// The properties that all conditions of one kind share.
#[derive(Debug)]
pub struct Definition {
    /// The stable name in output, metrics and `kvctl check --ignore`.
    pub code: &'static str,
    /// The severity. `Level::Ok` marks a notice, and `Level::Unspecified` a lack of evidence.
    pub level: Level,
    pub subject: SubjectKind,
    pub stop_effect: StopEffect,
    pub alert: Alert,
    pub meaning: &'static str,
    /// The general remedy. An active condition has a specific one.
    pub remedy: &'static str,
    /// The page with the details, relative to `docs/`.
    pub page: &'static str,
}

/// The alerting rule that reports a kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Alert {
    /// The condition needs no operator, or its cause has an alert.
    None,
    Critical,
    Warning,
    /// The condition often clears by itself, so it is reported only if it lasts.
    Lasting,
    /// A rule that uses other metrics.
    Rule(&'static str),
}

impl Alert {
    /// Returns the name of the rule in `alerts.yml`.
    pub fn rule(self) -> Option<&'static str> {
        match self {
            Self::None => None,
            Self::Critical => Some("KvdConditionCritical"),
            Self::Warning => Some("KvdConditionWarning"),
            Self::Lasting => Some("KvdConditionLasting"),
            Self::Rule(name) => Some(name),
        }
    }

    /// Returns the `urgency` label, by which the rules select conditions.
    pub fn urgency(self) -> &'static str {
        match self {
            Self::None | Self::Rule(_) => "none",
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Lasting => "lasting",
        }
    }
}

const CRITICAL: Level = Level::Critical;
const DEGRADED: Level = Level::Degraded;
const UNKNOWN: Level = Level::Unspecified;
const NOTICE: Level = Level::Ok;

const CLUSTER: SubjectKind = SubjectKind::Unspecified;
const NODE: SubjectKind = SubjectKind::Node;
const KEYSPACE: SubjectKind = SubjectKind::Keyspace;
const REGION: SubjectKind = SubjectKind::Region;

const NO_EFFECT: StopEffect = StopEffect::Unspecified;
const WEAKENS_QUORUMS: StopEffect = StopEffect::WeakensQuorums;
const COUNTS_AS_STOPPED: StopEffect = StopEffect::CountsAsStopped;
const KEEP_RUNNING: StopEffect = StopEffect::KeepRunning;

macro_rules! declare_kinds {
    ($($kind:ident($code:literal, $level:expr, $subject:expr, $stop:expr, $alert:expr) {
        meaning: $meaning:literal,
        remedy: $remedy:literal,
        page: $page:literal,
    })*) => {
        /// A kind of condition. The remedy of an earlier kind takes precedence.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Kind {
            $(#[doc = $meaning] $kind,)*
        }

        impl Kind {
            /// All kinds, in the order of their remedies.
            pub const ALL: &[Self] = &[$(Self::$kind),*];
        }

        /// Indexed by `Kind`.
        const DEFINITIONS: &[Definition] = &[$(Definition {
            code: $code,
            level: $level,
            subject: $subject,
            stop_effect: $stop,
            alert: $alert,
            meaning: $meaning,
            remedy: $remedy,
            page: $page,
        }),*];
    };
}

declare_kinds! {
    // These problems make the connected node's view of the other nodes unreliable.
    ClusterSplit("CLUSTER_SPLIT", CRITICAL, NODE, NO_EFFECT, Alert::Critical) {
        meaning: "The cluster has split. The listed nodes are on the other side from the connected \
                  node, and store different data.",
        remedy: "Back up one side, remove its nodes as dead, and restore the backup.",
        page: "operations/failures.md#the-cluster-has-split",
    }
    NodeRemoved("NODE_REMOVED", CRITICAL, NODE, NO_EFFECT, Alert::Critical) {
        meaning: "Other members have removed the connected node, and do not receive its writes.",
        remedy: "Stop the node, and connect to a current member.",
        page: "operations/failures.md#a-majority-of-nodes-is-permanently-lost",
    }
    NodeEmpty("NODE_EMPTY", CRITICAL, NODE, NO_EFFECT, Alert::Critical) {
        meaning: "The connected node runs at a member's address with an empty data directory.",
        remedy: "Start the member with its original volume, or replace it if the volume is lost. \
                 Do not create a new cluster.",
        page: "operations/failures.md#a-node-is-permanently-lost",
    }
    NodeBlank("NODE_BLANK", UNKNOWN, NODE, NO_EFFECT, Alert::Rule("KvdNodeNotReady")) {
        meaning: "The connected node does not belong to a cluster yet.",
        remedy: "Create a cluster, or add the node to one.",
        page: "operations/create-cluster.md",
    }
    DirectoryUnwritable("DIRECTORY_UNWRITABLE", DEGRADED, NODE, KEEP_RUNNING, Alert::Critical) {
        meaning: "The node has lost data, and cannot record the loss in its data directory. Until \
                  it does, it rejects client requests, and cannot tell whether its peers are up.",
        remedy: "Make the directory writable, and free disk space if necessary. Do not restart the \
                 node, because it would forget the loss.",
        page: "operations/failures.md#a-node-has-lost-data",
    }

    // These conditions are caused by other nodes, so their remedies apply to those nodes.
    QuorumUnavailable("QUORUM_UNAVAILABLE", CRITICAL, KEYSPACE, NO_EFFECT, Alert::Critical) {
        meaning: "Reads or writes fail, because some partitions have too few available replicas.",
        remedy: "Start, reconnect or undrain the unavailable nodes, or free their disk space. \
                 Remove a node as dead only if it is permanently lost.",
        page: "operations/failures.md#a-node-is-down",
    }
    NoMajority("NO_MAJORITY", DEGRADED, CLUSTER, NO_EFFECT, Alert::Lasting) {
        meaning: "The connected node cannot reach a majority of the nodes, so cluster changes \
                  fail.",
        remedy: "Start or reconnect the nodes that are down, or remove them if they are \
                 permanently lost.",
        page: "operations/failures.md#a-majority-of-nodes-is-permanently-lost",
    }
    RecoveryBlocked("RECOVERY_BLOCKED", DEGRADED, NODE, NO_EFFECT, Alert::Lasting) {
        meaning: "The node cannot finish recovering from a data loss, because another replica is \
                  down or its own disk is full.",
        remedy: "Start that replica, or free disk space.",
        page: "operations/failures.md#a-node-has-lost-data",
    }
    OperationStalled("OPERATION_STALLED", DEGRADED, CLUSTER, NO_EFFECT, Alert::Lasting) {
        meaning: "An operation is waiting for a node that is down, or has made no progress for a \
                  minute.",
        remedy: "Find the blocking node with `kvctl ops show OP`.",
        page: "operations/add-remove-nodes.md#changes-while-nodes-are-down",
    }

    CrashLoop("CRASH_LOOP", DEGRADED, NODE, COUNTS_AS_STOPPED, Alert::Warning) {
        meaning: "The node keeps crashing and restarting.",
        remedy: "Find the cause in the node's log.",
        page: "operations/sick-nodes.md#crash-loops",
    }
    DuplicateNode("DUPLICATE_NODE", DEGRADED, NODE, NO_EFFECT, Alert::Warning) {
        meaning: "The node has rejected a process that claims to be a member but runs at another \
                  address.",
        remedy: "Stop the copy. `kvctl events` shows its address.",
        page: "operations/snapshots.md#a-copy-was-started-by-mistake",
    }
    RegionUnreachable("REGION_UNREACHABLE", DEGRADED, REGION, COUNTS_AS_STOPPED, Alert::Critical) {
        meaning: "No node of the region is reachable.",
        remedy: "Check the network, or remove the region if it has been destroyed.",
        page: "operations/regions.md#remove-a-region",
    }
    NodeDown("NODE_DOWN", DEGRADED, NODE, COUNTS_AS_STOPPED, Alert::Rule("KvdNodeUnreachable")) {
        meaning: "The failure detector has marked the node as down. `not seen` means that the node \
                  has not responded since the connected node started.",
        remedy: "Start the node, and check that it runs at its registered address.",
        page: "operations/failures.md#a-node-is-down",
    }
    NodeSuspect("NODE_SUSPECT", DEGRADED, NODE, COUNTS_AS_STOPPED, Alert::None) {
        meaning: "No member can reach the node, and it is about to be declared down.",
        remedy: "Wait a few seconds, and do not stop other nodes.",
        page: "operations/failures.md#some-nodes-cannot-reach-each-other",
    }
    NodeDrained("NODE_DRAINED", DEGRADED, NODE, COUNTS_AS_STOPPED, Alert::Rule("KvdNodeNotReady")) {
        meaning: "The node is drained, and rejects client requests.",
        remedy: "Unless a restart is in progress, run `kvctl nodes undrain NODE`.",
        page: "operations/rolling-restart.md",
    }
    DiskFull("DISK_FULL", DEGRADED, NODE, WEAKENS_QUORUMS, Alert::Critical) {
        meaning: "The node rejects puts, because its disk is full.",
        remedy: "Free disk space, or add nodes.",
        page: "operations/disk-space.md#free-up-space",
    }
    NodeRecovering("NODE_RECOVERING", DEGRADED, NODE, WEAKENS_QUORUMS, Alert::Rule("KvdLostData")) {
        meaning: "The node has lost data, and does not count toward read quorums until it is in \
                  sync.",
        remedy: "Recovery is automatic. Follow it with `kvctl repair status`.",
        page: "operations/failures.md#a-node-has-lost-data",
    }
    NodeScreening("NODE_SCREENING", DEGRADED, NODE, WEAKENS_QUORUMS, Alert::Rule("KvdNodeNotReady")) {
        meaning: "After a data loss, the node rejects client requests while it checks whether any \
                  of its records have since been deleted.",
        remedy: "Make sure that an intact replica of each partition is running.",
        page: "operations/snapshots.md#restore-a-node",
    }
    DataFileDeleted("DATA_FILE_DELETED", DEGRADED, NODE, KEEP_RUNNING, Alert::Critical) {
        meaning: "One of the node's open data files has been deleted. Its data is lost when the \
                  node stops. A node detects this within 10 seconds.",
        remedy: "Replace the node while it is running.",
        page: "operations/corruption.md",
    }
    KeysLost("KEYS_LOST", CRITICAL, NODE, NO_EFFECT, Alert::Critical) {
        meaning: "The values of some keys are lost on every replica, and reading them fails.",
        remedy: "Restore, overwrite or delete the keys that `kvctl lost-keys` lists.",
        page: "operations/lost-keys.md",
    }
    CheckingLostKeys("CHECKING_LOST_KEYS", DEGRADED, NODE, NO_EFFECT, Alert::Lasting) {
        meaning: "The node has unreadable records, and does not know yet whether another replica \
                  has them.",
        remedy: "Start the replicas that are down.",
        page: "operations/lost-keys.md",
    }
    KeysMayBeMissing("KEYS_MAY_BE_MISSING", CRITICAL, NODE, NO_EFFECT, Alert::Critical) {
        meaning: "The node has lost data that no other replica is known to have. Some keys may be \
                  absent or stale, and the node cannot determine which.",
        remedy: "Restore a backup, and then run `kvctl nodes acknowledge-loss NODE`.",
        page: "operations/corruption.md#keys-may-be-missing",
    }
    NodeSick("NODE_SICK", DEGRADED, NODE, COUNTS_AS_STOPPED, Alert::Warning) {
        meaning: "The node's disk, network or process is too slow.",
        remedy: "Repair the component that the status names, or replace the node.",
        page: "operations/sick-nodes.md",
    }
    LinkFault("LINK_FAULT", DEGRADED, NODE, WEAKENS_QUORUMS, Alert::Lasting) {
        meaning: "A link between two nodes that are up is down, slow or flapping.",
        remedy: "Check the routes and firewall rules between the nodes.",
        page: "operations/failures.md#some-nodes-cannot-reach-each-other",
    }
    ClockSkew("CLOCK_SKEW", DEGRADED, NODE, NO_EFFECT, Alert::Warning) {
        meaning: "The node's system clock differs from those of its peers by more than 3 seconds.",
        remedy: "Correct the time synchronization on the host. No restart is required.",
        page: "operations/failures.md#a-clock-is-wrong",
    }
    TrustDiffers("TRUST_DIFFERS", DEGRADED, NODE, NO_EFFECT, Alert::Lasting) {
        meaning: "The node's CAs or access rules differ from those of most nodes, so a revoked \
                  credential may still work.",
        remedy: "Deploy the same files to every node, and run `kvctl certs reload`.",
        page: "operations/access-control.md#deploy-the-file",
    }
    KeyspaceFull("KEYSPACE_FULL", CRITICAL, KEYSPACE, NO_EFFECT, Alert::Critical) {
        meaning: "The keyspace has reached its size limit, and rejects puts.",
        remedy: "Delete keys, or raise the limit.",
        page: "operations/keyspaces.md#set-limits",
    }
    HotKey("HOT_KEY", DEGRADED, NODE, NO_EFFECT, Alert::Lasting) {
        meaning: "One key or key group accounts for most requests on a busy node. Adding nodes \
                  does not help.",
        remedy: "Find it with `kvctl clients`. Split it, or cache it in the application.",
        page: "guides/key-groups.md#size-your-groups",
    }
    NodeStateUnknown("NODE_STATE_UNKNOWN", UNKNOWN, NODE, COUNTS_AS_STOPPED, Alert::None) {
        meaning: "The connected node has no recent report from the affected node, usually because \
                  one of the two has just started or was paused.",
        remedy: "If this lasts more than a few seconds, connect to another node.",
        page: "operations/failures.md#some-nodes-cannot-reach-each-other",
    }
    FallbacksInUse("FALLBACKS_IN_USE", DEGRADED, KEYSPACE, NO_EFFECT, Alert::None) {
        meaning: "Fallbacks serve some partitions, so reads may be stale and listings may miss \
                  keys.",
        remedy: "Start the nodes that are down.",
        page: "operations/failures.md#impact",
    }
    Unclassified("UNCLASSIFIED", DEGRADED, CLUSTER, NO_EFFECT, Alert::None) {
        meaning: "A node of an older release reports a problem that has no code. The condition has \
                  the level that the node reports.",
        remedy: "Follow that node's advice.",
        page: "operations/upgrades.md",
    }

    NoSpareReplica("NO_SPARE_REPLICA", NOTICE, KEYSPACE, NO_EFFECT, Alert::None) {
        meaning: "One more failure would leave some partitions without a quorum.",
        remedy: "Do not stop other nodes.",
        page: "operations/failures.md#impact",
    }
    RereplicationBlocked("REREPLICATION_BLOCKED", NOTICE, NODE, NO_EFFECT, Alert::Lasting) {
        meaning: "Automatic re-replication is due, but a guard prevents it.",
        remedy: "Resolve the cause that `kvctl status` reports.",
        page: "operations/rereplication.md#guards",
    }
    NodeOut("NODE_OUT", NOTICE, NODE, NO_EFFECT, Alert::Lasting) {
        meaning: "The node's partitions have been assigned to other nodes, because it was down.",
        remedy: "Start the node, or remove it.",
        page: "operations/rereplication.md",
    }
    NodeHeld("NODE_HELD", NOTICE, NODE, NO_EFFECT, Alert::None) {
        meaning: "A maintenance hold keeps the node from being marked out.",
        remedy: "Release the hold after the maintenance.",
        page: "operations/rereplication.md#planned-maintenance",
    }
    RereplicationPending("REREPLICATION_PENDING", NOTICE, NODE, NO_EFFECT, Alert::None) {
        meaning: "Partitions will automatically move to or from the node.",
        remedy: "No action is required.",
        page: "operations/rereplication.md",
    }
    RereplicationOff("REREPLICATION_OFF", NOTICE, NODE, NO_EFFECT, Alert::None) {
        meaning: "The node has been down for 30 minutes, and automatic re-replication is disabled.",
        remedy: "To restore redundancy automatically, run `kvctl cluster set --out-after 30m`.",
        page: "operations/rereplication.md",
    }
    CollectionBlocked("COLLECTION_BLOCKED", NOTICE, NODE, NO_EFFECT, Alert::None) {
        meaning: "Deleted and expired records accumulate, because tombstone collection is waiting \
                  for the node.",
        remedy: "Start the node, or remove it if it is permanently lost.",
        page: "operations/disk-space.md#deleted-and-expired-records",
    }
    RestartReserved("RESTART_RESERVED", NOTICE, CLUSTER, NO_EFFECT, Alert::None) {
        meaning: "A rolling restart is in progress, or has just been interrupted.",
        remedy: "Wait for the restart to finish. If it was interrupted, run it again with \
                 `--resume`.",
        page: "operations/rolling-restart.md#concurrent-restarts",
    }
    CertificateExpiring("CERTIFICATE_EXPIRING", NOTICE, NODE, NO_EFFECT, Alert::Rule("KvdCertificateEnds")) {
        meaning: "The node's certificate chain expires within 14 days, and is in the last quarter \
                  of its lifetime.",
        remedy: "Renew the certificate.",
        page: "operations/tls.md#renew-certificates",
    }
    ResourceShortage("RESOURCE_SHORTAGE", NOTICE, NODE, NO_EFFECT, Alert::Lasting) {
        meaning: "The node has recently reached a connection limit, cannot resolve a peer's name, \
                  or has no working disk reserve.",
        remedy: "Run `kvctl doctor` for the details.",
        page: "reference/kvctl/monitoring.md#doctor",
    }
    DiskFilling("DISK_FILLING", NOTICE, NODE, NO_EFFECT, Alert::Lasting) {
        meaning: "The node's disk usage has reached `--disk-warn-percent`.",
        remedy: "Free disk space, or add nodes.",
        page: "operations/disk-space.md#free-up-space",
    }
    ValuesQuarantined("VALUES_QUARANTINED", NOTICE, NODE, NO_EFFECT, Alert::Warning) {
        meaning: "After a rollback, the node has set aside values that may have been deleted.",
        remedy: "Review the files in `DATA_DIR/quarantine`, load any values that you need, and \
                 delete the files.",
        page: "operations/snapshots.md#review-quarantined-values",
    }
    CorruptionFound("CORRUPTION_FOUND", NOTICE, NODE, NO_EFFECT, Alert::Warning) {
        meaning: "The node has found corrupt records or files within the last hour. It repairs \
                  them automatically.",
        remedy: "Check `kvctl scrub status` and the disk.",
        page: "operations/corruption.md",
    }

    // Clients cause these conditions. They are notices, so that a client cannot fail a health check.
    RedisTransactionsSlow("REDIS_TRANSACTIONS_SLOW", NOTICE, NODE, NO_EFFECT, Alert::None) {
        meaning: "Some Redis transactions are slow, because they run one key at a time.",
        remedy: "Map the database with `--concurrent-keys`.",
        page: "guides/redis.md",
    }
    ClientsThrottled("CLIENTS_THROTTLED", NOTICE, NODE, NO_EFFECT, Alert::None) {
        meaning: "The node has recently rejected requests because of overload or a rate limit.",
        remedy: "Find the clients with `kvctl clients`, and limit their keyspaces or add nodes.",
        page: "operations/keyspaces.md#set-limits",
    }
    RedisCommandsRejected("REDIS_COMMANDS_REJECTED", NOTICE, NODE, NO_EFFECT, Alert::None) {
        meaning: "The node has recently rejected Redis commands.",
        remedy: "Find the commands and the reasons with `kvctl clients`.",
        page: "reference/kvctl/monitoring.md#clients",
    }
}

/// The kinds in `MemberReport.conditions`, starting with the least significant bit. New kinds must be
/// appended. The list omits the kinds that have their own field, and the notices that clients cause,
/// which change too often to be sent to every node.
const GOSSIPED: [Kind; 12] = [
    Kind::DirectoryUnwritable,
    Kind::OperationStalled,
    Kind::DuplicateNode,
    Kind::NodeScreening,
    Kind::CheckingLostKeys,
    Kind::TrustDiffers,
    Kind::HotKey,
    Kind::CertificateExpiring,
    Kind::ResourceShortage,
    Kind::DiskFilling,
    Kind::ValuesQuarantined,
    Kind::CorruptionFound,
];

const _: () = assert!(Kind::ALL.len() <= u64::BITS as usize, "a KindSet has one bit for each kind");

impl Kind {
    pub fn definition(self) -> &'static Definition {
        &DEFINITIONS[self as usize]
    }

    pub fn code(self) -> &'static str {
        self.definition().code
    }

    /// Returns the kind with this code, ignoring case, or `None` if this release does not know it.
    pub fn from_code(code: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.code().eq_ignore_ascii_case(code))
    }
}

/// A set of kinds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KindSet(u64);

impl KindSet {
    /// Returns the kinds whose flag is true.
    pub fn from_flags(flags: impl IntoIterator<Item = (Kind, bool)>) -> Self {
        flags.into_iter().filter_map(|(kind, is_set)| is_set.then_some(kind)).collect()
    }

    /// Decodes `MemberReport.conditions`, ignoring the bits of later releases.
    pub fn from_gossip(bits: u64) -> Self {
        Self::from_flags((0..).zip(GOSSIPED).map(|(bit, kind)| (kind, (bits >> bit) & 1 == 1)))
    }

    /// Encodes `MemberReport.conditions`.
    pub fn to_gossip(self) -> u64 {
        (0..).zip(GOSSIPED).map(|(bit, kind)| u64::from(self.contains(kind)) << bit).sum()
    }

    pub fn contains(self, kind: Kind) -> bool {
        (self.0 >> kind as u32) & 1 == 1
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn insert(&mut self, kind: Kind) {
        self.0 |= 1 << kind as u32;
    }

    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Iterates in the order of the table.
    pub fn iter(self) -> impl Iterator<Item = Kind> {
        let end = (u64::BITS - self.0.leading_zeros()) as usize;
        Kind::ALL[..end].iter().copied().filter(move |kind| self.contains(*kind))
    }

    /// Returns the level of the worst kind.
    pub fn level(self) -> Level {
        let levels = self.iter().map(|kind| kind.definition().level);
        levels.max_by_key(|level| rank_level(*level)).unwrap_or(Level::Ok)
    }

    /// Returns the first kind that has the given effect on stopping a node.
    pub fn find_stop_effect(self, effect: StopEffect) -> Option<Kind> {
        self.iter().find(|kind| kind.definition().stop_effect == effect)
    }
}

impl FromIterator<Kind> for KindSet {
    fn from_iter<I: IntoIterator<Item = Kind>>(kinds: I) -> Self {
        Self(kinds.into_iter().fold(0, |bits, kind| bits | 1 << kind as u32))
    }
}

/// Orders levels from best to worst. A known problem outranks a lack of evidence.
pub fn rank_level(level: Level) -> u8 {
    match level {
        Level::Ok => 0,
        Level::Unspecified => 1,
        Level::Degraded => 2,
        Level::Critical => 3,
    }
}
