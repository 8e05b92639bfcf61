//! The codes of the events that nodes record, apart from those of conditions.

use crate::format::counted;
use crate::v1::EventTotal;

macro_rules! declare_codes {
    ($($variant:ident($name:literal, $meaning:literal),)*) => {
        /// The kind of an event.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum EventCode {
            $(#[doc = $meaning] $variant,)*
        }

        impl EventCode {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the stable name in `Event.code`.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns the description for the manual.
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$variant => $meaning,)* }
            }
        }
    };
}

declare_codes! {
    NodeStarted("NODE_STARTED", "The node started."),
    UncleanStart("UNCLEAN_START", "The node started after a crash, a power loss or a restore of its files."),
    NodeStopping("NODE_STOPPING", "The node began to shut down."),
    Rejoin("REJOIN", "The node was slow to rejoin the cluster after it started."),
    PeerDown("PEER_DOWN", "The node declared another node down."),
    PeerUp("PEER_UP", "The node found another node to be up."),
    PeerRejected("PEER_REJECTED", "The node rejected a process that claims to be a member."),
    AddressChanged("ADDRESS_CHANGED", "A member moved to another address."),
    Sickness("SICKNESS", "The node became sick, or recovered."),
    Clock("CLOCK", "The node's clock began or ceased to differ from those of its peers."),
    DiskUsage("DISK_USAGE", "The node's disk usage crossed a threshold."),
    Drain("DRAIN", "The node was drained or undrained."),
    Certificates("CERTIFICATES", "The node reloaded its certificates or access rules, failed to, or found that a certificate expires soon."),
    Logging("LOGGING", "The node began or ceased to drop log lines."),
    History("HISTORY", "The node could not write its history, or found it damaged."),
    Membership("MEMBERSHIP", "The node created, joined, rejoined or left a cluster, or found that it must replace a member."),
    ProtocolLevel("PROTOCOL_LEVEL", "The node activated a protocol level."),
    LayoutChanged("LAYOUT_CHANGED", "The node switched to a new layout. The text describes the change."),
    LayoutSettled("LAYOUT_SETTLED", "Rebalancing for a layout completed."),
    KeyspaceRenamed("KEYSPACE_RENAMED", "A keyspace was renamed, because another one has the same name."),
    Operation("OPERATION", "The node started, paused, resumed, throttled or cancelled an operation."),
    DataLoss("DATA_LOSS", "A node was restored from an older copy or lost data, or its recovery made progress."),
    Scrub("SCRUB", "A scrub ended."),
    Compaction("COMPACTION", "A compaction ended."),
    RequestsFailed("REQUESTS_FAILED", "Client requests that the node received failed. The text has their number and error code."),
    HintsDelivered("HINTS_DELIVERED", "The node delivered hints to a replica."),
    HintsRedirected("HINTS_REDIRECTED", "The node delivered the hints for a former replica to the current ones."),
    KeysRepaired("KEYS_REPAIRED", "Anti-entropy repaired keys."),
    TombstonesCollected("TOMBSTONES_COLLECTED", "The node collected tombstones."),
    ActorsRetired("ACTORS_RETIRED", "The node retired old actors."),
    Audit("AUDIT", "The node received an administrative request. Only callers with `admin` permission see these events."),
}

impl EventCode {
    /// Returns the code with this name, ignoring case, or `None` if this release does not know it.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name().eq_ignore_ascii_case(name))
    }

    /// Returns the text of an event that sums up repeated work.
    pub fn describe_total(self, EventTotal { subject, count }: &EventTotal) -> String {
        let number_of = |noun| counted(*count, noun);
        match self {
            Self::RequestsFailed => format!("{} failed with {subject}", number_of("request")),
            Self::HintsDelivered => format!("delivered {} to {subject}", number_of("hint")),
            Self::HintsRedirected => format!(
                "delivered {} for former replica {subject} to the current replicas",
                number_of("hint")
            ),
            Self::KeysRepaired => {
                format!("anti-entropy with {subject} repaired {}", number_of("key"))
            }
            Self::TombstonesCollected => format!("collected {}", number_of("tombstone")),
            Self::ActorsRetired => format!("retired old actors of {}", number_of("key")),
            _ => format!("{} occurred {}", self.name(), number_of("time")),
        }
    }
}
