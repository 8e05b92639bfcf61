//! The description of one run. Nodes are identified by index, and times are in milliseconds.

use kvd_core::placement::layout::Quota;
use proto::v1::{Conflicts, Consistency, Keyspace, Mode, Scope};
use std::fmt;

/// The node through which cluster changes are made. It is never removed and never loses data.
pub(super) const ADMIN_NODE: usize = 0;

pub(super) struct Plan {
    pub seed: u64,
    /// The duration of the workloads. Only a rollback can happen later.
    pub run_ms: u64,
    pub cluster: ClusterPlan,
    pub workloads: Vec<Workload>,
    pub events: Vec<Event>,
    /// Whether the availability checker writes the same key repeatedly, and linearizable counters have
    /// many clients. Some values are then large enough to be overtaken in the nodes' queues.
    pub has_busy_keys: bool,
    /// Whether the seed runs [`super::disaster`] on the keyspaces, instead of workloads and events.
    pub is_disaster: bool,
}

#[derive(Debug)]
pub(super) struct ClusterPlan {
    /// The region of each machine. The machines after the first `members` start blank.
    pub regions: Vec<&'static str>,
    pub members: usize,
    pub round_trip_ms: u64,
    pub fallbacks_max: Option<u32>,
    pub is_sparse: bool,
    /// Whether automatic re-replication is enabled.
    pub marks_out: bool,
    pub gc_after_ms: u64,
    /// The grace period of the nodes that start after a rollback.
    pub later_gc_after_ms: u64,
    pub disk_latency_ms: u64,
}

/// A group of clients with a keyspace of their own.
#[derive(Clone)]
pub(super) struct Workload {
    pub kind: WorkloadKind,
    pub keyspace: Keyspace,
    pub consistency: Consistency,
    /// The Redis database that the keyspace is mapped to.
    pub database: Option<u32>,
    /// The average pause between two requests of a client.
    pub pause_ms: u64,
    pub timeout_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WorkloadKind {
    SharedValues,
    OwnedValues,
    Registers,
    Counters,
    Inserts,
    Locks,
    Expiry,
    Churn,
    Truncation,
    LongLivedKeys,
}

#[derive(Clone, Debug)]
pub(super) struct Event {
    /// The event's position in the complete schedule.
    pub id: usize,
    pub at_ms: u64,
    pub action: Action,
}

#[derive(Clone, Debug)]
pub(super) enum Action {
    Fault(Fault),
    Change(Change),
}

#[derive(Clone, Debug)]
pub(super) struct Fault {
    pub kind: FaultKind,
    pub nodes: Vec<usize>,
    pub duration_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FaultKind {
    Crash,
    /// A graceful shutdown.
    Stop,
    Pause,
    /// Cuts the links to all other nodes. Clients still reach the nodes.
    Isolate,
    CutOutbound,
    CutInbound,
    /// Cuts one direction of one link.
    CutTo(usize),
    CutRequests,
    CutResponses,
    ResetConnections,
    SlowNetwork {
        delay_ms: u64,
    },
    /// Slightly delays the traffic from peers, which reorders requests without a node being declared down.
    Lag,
    SlowDisk {
        latency_ms: u64,
    },
    HungDisk,
    /// Makes the values in the log unreadable.
    ReadErrors,
    FullDisk,
    /// Fails a sync, which stops the node and tears its last writes.
    DiskError {
        after_syncs: u32,
    },
    ClockStep {
        offset_ms: i64,
    },
    Wipe,
    /// Takes a snapshot of the disk, and restores it when the fault ends.
    RollBack,
    /// Shuts the node down, and flips a bit in the stored key of a write that few nodes have.
    FlipBits,
    /// Delays or loses some of the calls of one type that the nodes send or receive.
    Calls {
        of: CallType,
        percent: u8,
    },
    /// Loses all requests of one type that the nodes send or receive.
    BlockCalls(CallType),
    /// Crashes and restarts the nodes at some of the calls of one type.
    CrashAt(CallType),
}

/// The peer calls that make up one step of a protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CallType {
    Forward,
    /// The replication of a client's write.
    Merge,
    /// The delivery of a hint, or of a copy that a replica lacks.
    Repair,
    Hint,
    Read,
    Paxos,
    AntiEntropy,
    Transfer,
    Verify,
    Collect,
    Vote,
    Layout,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Add(usize),
    Remove(usize),
    /// Crashes a node and replaces it as dead.
    ReplaceDead {
        node: usize,
        with: usize,
    },
    Reweight {
        node: usize,
        weight: u32,
    },
    /// Cancels the latest of the changes above.
    Cancel,
    SetQuorum {
        workload: usize,
        quorum: Quorum,
    },
    /// Sets the replica counts of a regional keyspace, such as `eu=2,us=2`.
    SetRegions {
        workload: usize,
        regions: &'static str,
    },
    /// Makes a node change its own weight, provisionally if it has no majority.
    ForceWeight {
        node: usize,
    },
    /// Raises R and W through two different nodes concurrently.
    RaceQuorums {
        workload: usize,
    },
    /// Sets a limit that the workload exceeds, until the faults end.
    Limit {
        workload: usize,
        quota: Quota,
    },
    Truncate {
        workload: usize,
    },
    /// Starts a scrub, an anti-entropy round and a collection pass on every node.
    Maintain,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Quorum {
    pub n: u32,
    pub r: u32,
    pub w: u32,
}

impl Plan {
    pub(super) fn faults(&self) -> impl Iterator<Item = (u64, &Fault)> {
        self.events.iter().filter_map(|event| match &event.action {
            Action::Fault(fault) => Some((event.at_ms, fault)),
            Action::Change(_) => None,
        })
    }

    /// Returns whether a write that only one node has stored can be lost.
    pub(super) fn may_lose_a_copy(&self) -> bool {
        self.faults().any(|(_, it)| {
            matches!(it.kind, FaultKind::Wipe | FaultKind::RollBack | FaultKind::ReadErrors)
        }) || self
            .changes()
            .any(|(_, it)| matches!(it, Change::ReplaceDead { .. } | Change::Cancel))
    }

    pub(super) fn has_wrong_clock(&self) -> bool {
        self.faults().any(|(_, fault)| matches!(fault.kind, FaultKind::ClockStep { .. }))
    }

    pub(super) fn changes(&self) -> impl Iterator<Item = (u64, Change)> {
        self.events.iter().filter_map(|event| match event.action {
            Action::Change(change) => Some((event.at_ms, change)),
            Action::Fault(_) => None,
        })
    }
}

impl FaultKind {
    /// Returns whether the fault can make a node appear to be down for a long time.
    pub(super) fn may_cause_outage(self) -> bool {
        use FaultKind::{BlockCalls, Calls, ClockStep, CrashAt, CutRequests, CutResponses, Lag};
        !matches!(
            self,
            BlockCalls(_)
                | Calls { .. }
                | ClockStep { .. }
                | CrashAt(_)
                | CutRequests
                | CutResponses
                | Lag
        )
    }
}

impl WorkloadKind {
    /// Returns whether the workload cannot run in a last-write-wins keyspace.
    pub(super) fn needs_siblings(self) -> bool {
        matches!(self, Self::Counters | Self::Churn | Self::LongLivedKeys)
    }
}

impl Workload {
    pub(super) fn is_linearizable(&self) -> bool {
        self.keyspace.mode() == Mode::Linearizable
    }

    pub(super) fn is_last_write_wins(&self) -> bool {
        self.keyspace.conflicts() == Conflicts::Newest
    }

    pub(super) fn is_regional(&self) -> bool {
        self.keyspace.scope() == Scope::Regional
    }

    /// Returns whether every read must reflect all acknowledged writes.
    pub(super) fn has_overlapping_quorums(&self) -> bool {
        self.keyspace.mode() != Mode::Sloppy
            && (!self.is_regional() || self.consistency == Consistency::Each)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{:?}", self.cluster)?;
        for Workload { kind, keyspace, consistency, .. } in &self.workloads {
            let Keyspace { name, r, w, ttl_max_ms, .. } = keyspace;
            write!(out, "{name}: {kind:?}, {:?}, {:?}", keyspace.mode(), keyspace.conflicts())?;
            write!(out, ", R={r}, W={w}, maximum TTL {ttl_max_ms}")?;
            for count in &keyspace.regions {
                write!(out, ", {}={}", count.region, count.n)?;
            }
            writeln!(out, ", scope {:?}, consistency {consistency:?}", keyspace.scope())?;
        }
        for Event { id, at_ms, action } in &self.events {
            match action {
                Action::Change(change) => writeln!(out, "#{id} at {at_ms}: {change:?}")?,
                Action::Fault(Fault { kind, nodes, duration_ms }) => {
                    writeln!(
                        out,
                        "#{id} at {at_ms}: {kind:?} {nodes:?} until {}",
                        at_ms + duration_ms
                    )?;
                }
            }
        }
        Ok(())
    }
}
