//! A simulated cluster with no real clocks, disks or network. The nodes use the production layout
//! history and request state machines, and drive them in the same way as the daemon.
//!
//! Each run is determined by a seed. Every step performs one random event: an in-flight message is
//! delivered, duplicated or lost; a node crashes; the network is partitioned; an operator commits a
//! change; a client puts or gets; or a node performs a rebalancing step. A replica's data for a key
//! is modelled as a grow-only bit set of writes. Data and layout histories are durable as soon as
//! they are updated.
//!
//! At the end of a run, all faults are healed, and the cluster must converge without losing data.

mod changes;
mod healing;
mod moves;
mod regions;
mod registers;
mod replica;
mod requests;

use kvd_core::id::{KeyspaceId, LayoutId, Uid};
use kvd_core::paxos::Register;
use kvd_core::placement::history::{History, KeyspacePartition};
use kvd_core::placement::layout::{
    ConflictPolicy, DEFAULT_KEYSPACE, Keyspace, Layout, Member, Mode, VALUE_BYTES_MAX,
};
use kvd_core::placement::region::{Consistency, RegionCounts, RegionId};
use kvd_core::version::vector::Dot;
use proto_base::token::Token;
use requests::InFlightRequest;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use test_support::linearizability;
use test_support::rng::Rng;

/// The number of simulated nodes.
const NODES: usize = 8;

/// The number of keys in a simulation run.
const KEYS: usize = 2;

/// The maximum number of writes in a simulation run. Each write uses one bit of a 64-bit mask.
const WRITES_MAX: usize = 64;

/// The number of simulation steps to run before all faults are healed.
const STEPS: usize = 500;

/// The initial replication settings and size of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ClusterSpec {
    /// The replication factor.
    pub(crate) n: u8,
    /// The write quorum.
    pub(crate) w: u8,
    /// The read quorum.
    pub(crate) r: u8,
    /// The initial number of members.
    pub(crate) members: usize,
    /// Whether the keyspace is linearizable.
    pub(crate) is_linearizable: bool,
    /// The number of regions. If there are several, the keyspace starts with `n` replicas in each
    /// of the first two.
    pub(crate) regions: usize,
}

/// A bug that is deliberately injected into the simulated daemon.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// A get reads from the newest replica configuration before that configuration is readable.
    ReadBeforeSync,
    /// A put is sent only to the newest replica configuration.
    WriteOnlyNew,
    /// Replicas never stop serving reads for an old replica configuration, although coordinators
    /// stop writing to it once a newer configuration is readable.
    NoClose,
    /// A node drops its data for a replica configuration while it is still serving reads for that
    /// configuration.
    DropBeforeRefusing,
    /// A replica acknowledges a write from a coordinator that does not know about all active
    /// replica configurations.
    StaleAccepted,
    /// A fallback node's acknowledgement counts toward the quorum of a strict write.
    SloppyCounted,
    /// A new replica synchronizes with only N-W+1 replicas, and so misses writes that were
    /// acknowledged with a smaller W.
    SyncWithMinimum,
    /// A node that has lost its data counts toward quorums before it is back in sync.
    VotesAfterDataLoss,
    /// A new replica synchronizes with only one region when a region is added or removed.
    SyncWithOneRegion,
}

/// The statistics of a successful simulation run.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct RunStats {
    /// The number of acknowledged writes.
    pub(crate) acked: u64,
    /// The number of successful gets.
    pub(crate) read: u64,
    /// The number of successful gets that ran while the key had several replica configurations.
    pub(crate) read_in_transition: u64,
    /// The number of committed layout changes.
    pub(crate) commits: u64,
    /// The number of committed changes to the keyspace's regions.
    pub(crate) region_changes: u64,
    /// The number of layouts superseded by the end of the run, including layouts created by merges.
    pub(crate) layouts: u64,
    /// The number of key replicas dropped after being handed off to their new owners.
    pub(crate) dropped_copies: u64,
}

impl RunStats {
    /// Adds the statistics of another run to these totals.
    pub(crate) fn add(&mut self, other: &Self) {
        self.acked += other.acked;
        self.read += other.read;
        self.read_in_transition += other.read_in_transition;
        self.commits += other.commits;
        self.region_changes += other.region_changes;
        self.layouts += other.layouts;
        self.dropped_copies += other.dropped_copies;
    }
}

/// The reason why a simulation run failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Failure {
    /// A strict get missed a write that had been acknowledged, or returned by another get, before
    /// the get began.
    Stale(String),
    /// An acknowledged write is missing from too many replicas after all faults were healed.
    Lost(String),
    /// A request failed after all faults were healed.
    Refused(String),
    /// The cluster did not converge after all faults were healed.
    Stuck(String),
}

/// A set of writes, with one bit per write.
type WriteMask = u64;

struct Node {
    is_up: bool,
    /// Whether the node has failed permanently and has been removed from the cluster.
    is_dead: bool,
    history: Arc<History>,
    copies: Vec<WriteMask>,
    registers: registers::Registers,
    /// The hints held for other nodes. Strict gets never read them.
    hints: Vec<WriteMask>,
    sync: Option<moves::SyncState>,
    handoff: Option<moves::Handoff>,
}

/// The layouts that a coordinator knew when it sent a write. The fields are the coordinator's
/// newest layout and the layouts that introduced the target replica sets.
type KnownLayouts = (LayoutId, Arc<[LayoutId]>);

#[derive(Clone)]
struct Envelope {
    from: usize,
    to: usize,
    /// The number of times that the sender had restarted when it sent the message.
    starts: u64,
    body: Message,
}

#[derive(Clone)]
enum Message {
    Gossip(Arc<History>),
    /// A request to store the object from a put or a read repair.
    Store {
        op: u64,
        key: usize,
        copy: WriteMask,
        known: KnownLayouts,
    },
    Hint {
        op: u64,
        key: usize,
        copy: WriteMask,
    },
    StoreResponse {
        op: u64,
        is_stale: bool,
    },
    Read {
        op: u64,
        key: usize,
        under: LayoutId,
    },
    /// The response to a read request. `copy` is `None` if the replica rejected the request.
    ReadResponse {
        op: u64,
        copy: Option<WriteMask>,
    },
    SyncRequest(moves::SyncMessage),
    SyncResponse {
        compare: moves::SyncMessage,
        /// The replica's data for the key, or `None` if the replica rejected the request.
        copy: Option<moves::KeyCopy>,
    },
    HandoffRequest {
        handoff: u64,
        key: usize,
        copy: moves::KeyCopy,
    },
    HandoffResponse {
        handoff: u64,
        copy: moves::KeyCopy,
    },
    /// A Paxos request. An acceptor also sends this message to itself to simulate the delay between
    /// validating a request and persisting it.
    PaxosRequest {
        op: u64,
        request: registers::AcceptorMessage,
    },
    PaxosResponse {
        op: u64,
        is_accept: bool,
        response: registers::AcceptorResponse,
    },
    RegisterRead {
        op: u64,
        key: usize,
        under: LayoutId,
    },
    RegisterReadResponse {
        op: u64,
        copy: Option<Register>,
    },
    /// A notification that tells a replica about a register state decided by a Paxos round in which
    /// it did not take part.
    Learn {
        key: usize,
        register: Register,
    },
    /// An anti-entropy request from a node that lost its data.
    Repair {
        key: usize,
        register: Register,
        under: LayoutId,
    },
    RepairResponse {
        key: usize,
        register: Register,
        under: LayoutId,
        through: u64,
    },
    /// A message that a node sends to itself to drop its data for a key after a handoff.
    Drop {
        handoff: u64,
    },
}

/// The state of one simulation run.
pub(crate) struct Sim {
    rng: Rng,
    bug: Option<Bug>,
    keyspace: KeyspaceId,
    keys: Vec<Token>,
    nodes: Vec<Node>,
    /// The network partition group of each node. Nodes in the same group can reach each other.
    group: Vec<u8>,
    net: Vec<Envelope>,
    ops: BTreeMap<u64, InFlightRequest>,
    next_id: u64,
    proposals: BTreeMap<u64, registers::Proposal>,
    requests: Vec<registers::ClientRequest>,
    /// For each key, the versions that clients have seen, each paired with the register state at
    /// that version.
    contexts: Vec<Vec<(Dot, linearizability::State)>>,
    /// A logical clock that advances with every client request and response.
    now: u64,
    /// For each key, the writes acknowledged so far.
    acked: Vec<WriteMask>,
    /// The per-request write quorum of each write, or `None` if the write used the keyspace's
    /// default.
    requested_w: Vec<Option<u8>>,
    /// The consistency level of each write.
    consistencies: Vec<Consistency>,
    /// The number of regions.
    regions: usize,
    /// For each key, the writes that were lost because only a dead node stored them.
    lost_writes: Vec<WriteMask>,
    /// For each key, the writes that gets have already returned. Every later get must also return
    /// them.
    seen: Vec<WriteMask>,
    /// Whether unreachable nodes are treated as dead when replicas are synchronized during
    /// rebalancing.
    treats_unreachable_as_dead: bool,
    /// Whether a live but unreachable node has been treated as dead. If so, reads may miss writes
    /// that were acknowledged with a reduced write quorum, until the node is reachable again.
    has_skipped_live_node: bool,
    commits_left: usize,
    /// The gossip frequency: in each step, a node gossips with probability 1 / `gossips_one_in`.
    /// Higher values keep the nodes' layout histories divergent for longer.
    gossips_one_in: usize,
    /// The index of a node that receives no gossip and learns about layouts only by requesting
    /// them. The index does not necessarily refer to a cluster member.
    isolated_from_gossip: usize,
    /// Whether to check that reads are monotonic. Set by `KVD_SIM_MONO`.
    monotonic: bool,
    healed: bool,
    /// Whether an operator has removed a node that held the only copy of a write.
    has_lost_data: bool,
    stats: RunStats,
    failure: Option<Failure>,
    trace: Option<Vec<String>>,
}

/// Builds the initial layout for a cluster. Callers build it once and reuse it for all seeds.
pub(crate) fn build_initial_layout(spec: ClusterSpec) -> Layout {
    let ClusterSpec { n, w, r, members, is_linearizable: uses_paxos, regions } = spec;
    let mut default = Keyspace {
        name: DEFAULT_KEYSPACE.into(),
        n,
        r,
        w,
        mode: Mode::Strict,
        compression: None,
        conflicts: if uses_paxos { ConflictPolicy::Linearizable } else { ConflictPolicy::Siblings },
        group_by: None,
        ttl_ms: 0,
        ttl_max_ms: 0,
        quota: Default::default(),
        value_bytes_max: VALUE_BYTES_MAX,
        stamp: 0,
        generation: 0,
        original_name: None,
        n_origin: Default::default(),
        is_global: false,
        regions: RegionCounts::default(),
    };
    if regions > 1 {
        default.set_regions((0..2).map(|at| (region_of_node(at, regions), n)).collect(), false);
    }
    let members = (0..members).map(|at| make_member(at, regions)).collect();
    Layout::genesis("sim", members, default).unwrap()
}

fn make_member(at: usize, regions: usize) -> Member {
    Member {
        uid: uid_for_node(at),
        name: format!("n{at}"),
        address: format!("10.0.0.{at}:7400"),
        zone: "z".into(),
        weight: 1,
        region: region_of_node(at, regions),
    }
}

fn region_of_node(at: usize, regions: usize) -> RegionId {
    if regions == 1 { RegionId::DEFAULT } else { RegionId::new(&format!("r{}", at % regions)) }
}

fn uid_for_node(at: usize) -> Uid {
    Uid(at as u128 + 1)
}

fn node_index(uid: Uid) -> usize {
    (uid.0 - 1) as usize
}

/// Runs the simulation with `seed`. If `traced` is set, also returns a trace of the events.
pub(crate) fn run_simulation(
    first: &Arc<History>,
    seed: u64,
    bug: Option<Bug>,
    traced: bool,
) -> (Result<RunStats, Failure>, Vec<String>) {
    let mut sim = Sim::new(first, seed, bug, traced);
    // Layout changes come early in a run, and must find writes that only one region holds.
    for _ in 0..if sim.regions > 1 && !sim.is_linearizable() { 8 } else { 0 } {
        sim.begin_put();
        sim.deliver_all_messages();
    }
    for _ in 0..STEPS {
        sim.step();
        if sim.failure.is_some() {
            break;
        }
    }
    if sim.failure.is_none() && sim.is_linearizable() {
        sim.check_linearizability();
    }
    // An injected bug must be detected through client-visible behavior, so skip the check that the
    // cluster settles. A change of regions rarely completes before the faults are healed.
    if sim.failure.is_none() && bug.is_none_or(|bug| bug == Bug::SyncWithOneRegion) {
        sim.heal();
    }
    let trace = sim.trace.take().unwrap_or_default();
    match sim.failure {
        Some(failure) => (Err(failure), trace),
        None => (Ok(sim.stats), trace),
    }
}

impl Sim {
    fn new(first: &Arc<History>, seed: u64, bug: Option<Bug>, traced: bool) -> Self {
        let mut rng = Rng::new(seed);
        let node = || Node {
            is_up: true,
            is_dead: false,
            history: Arc::clone(first),
            copies: vec![0; KEYS],
            registers: registers::Registers::new(),
            hints: vec![0; KEYS],
            sync: None,
            handoff: None,
        };
        // Put the keys in different partitions by using the key's number as the token's first bit.
        let mut token = |key: usize| {
            let any = u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64());
            Token((key as u128) << 127 | any >> 1)
        };
        let keys = (0..KEYS).map(&mut token).collect();
        Self {
            keys,
            commits_left: 1 + rng.below(6),
            isolated_from_gossip: rng.below(2 * first.head().members().len()),
            gossips_one_in: 1 << (2 * rng.below(4)),
            treats_unreachable_as_dead: rng.one_in(2),
            monotonic: std::env::var("KVD_SIM_MONO").is_ok(),
            rng,
            bug,
            keyspace: *first
                .head()
                .keyspaces()
                .keys()
                .next()
                .expect("the layout should have a keyspace"),
            nodes: (0..NODES).map(|_| node()).collect(),
            group: vec![0; NODES],
            net: Vec::new(),
            ops: BTreeMap::new(),
            next_id: 0,
            proposals: BTreeMap::new(),
            requests: Vec::new(),
            contexts: vec![Vec::new(); KEYS],
            now: 0,
            acked: vec![0; KEYS],
            seen: vec![0; KEYS],
            requested_w: Vec::new(),
            consistencies: Vec::new(),
            regions: first.head().regions().len(),
            lost_writes: vec![0; KEYS],
            has_skipped_live_node: false,
            healed: false,
            has_lost_data: false,
            stats: RunStats::default(),
            failure: None,
            trace: traced.then(Vec::new),
        }
    }

    fn trace_event(&mut self, describe: impl FnOnce(&Self) -> String) {
        let line = self.trace.is_some().then(|| describe(self));
        if let Some(trace) = &mut self.trace {
            trace.extend(line);
        }
    }

    fn record_failure(&mut self, failure: Failure) {
        self.trace_event(|_| format!("{failure:?}"));
        // Losing data that only lost nodes held is expected, but the cluster must still make
        // progress.
        let is_of_data = matches!(failure, Failure::Stale(_) | Failure::Lost(_));
        let is_expected = is_of_data && (self.has_lost_data || self.has_too_many_dead_replicas());
        if self.failure.is_none() && !is_expected {
            self.failure = Some(failure);
        }
    }

    fn allocate_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn is_member(&self, at: usize) -> bool {
        self.nodes[at]
            .history
            .layouts()
            .iter()
            .any(|layout| layout.member(uid_for_node(at)).is_some())
    }

    fn can_reach(&self, from: usize, to: usize) -> bool {
        self.nodes[from].is_up && self.nodes[to].is_up && self.group[from] == self.group[to]
    }

    /// Returns the nodes that are up and that are cluster members according to their own layout
    /// history.
    fn active_nodes(&self) -> Vec<usize> {
        (0..NODES).filter(|at| self.nodes[*at].is_up && self.is_member(*at)).collect()
    }

    fn key_partitions(&self, history: &History) -> Vec<KeyspacePartition> {
        let bits = history.partition_bits();
        self.keys.iter().map(|token| (self.keyspace, token.partition(bits))).collect()
    }

    fn key_in_partition(&self, history: &History, partition: u32) -> usize {
        let bits = history.partition_bits();
        let key = (0..KEYS).find(|key| self.keys[*key].partition(bits) == partition);
        key.expect("the partition should contain a simulated key")
    }

    // === Random events ===

    fn step(&mut self) {
        match self.rng.below(100) {
            0..55 => self.deliver_random(),
            55..63 => self.begin_put(),
            63..73 => self.begin_get(),
            73..79 if self.rng.one_in(self.gossips_one_in) => self.gossip(),
            73..90 => self.rebalance_random_node(),
            90..94 => self.commit_random_change(),
            94..95 => self.partition_network(),
            95..96 if self.is_linearizable() && self.rng.one_in(3) => self.wipe_random_node(),
            95..96 => self.crash(),
            96..97 => self.restart(),
            _ => self.time_out_request(),
        }
    }

    fn send(&mut self, from: usize, to: usize, body: Message) {
        let starts = self.nodes[from].registers.starts[from];
        self.net.push(Envelope { from, to, starts, body });
    }

    fn deliver_random(&mut self) {
        if self.net.is_empty() {
            return self.rebalance_random_node();
        }
        // Deliver the oldest message or a random one.
        let at = if self.rng.one_in(3) { 0 } else { self.rng.below(self.net.len()) };
        let envelope = self.net.remove(at);
        let is_own = envelope.from == envelope.to;
        if !is_own && self.rng.one_in(30) {
            return; // the message is lost
        }
        if !is_own && self.rng.one_in(30) {
            self.net.push(envelope.clone());
        }
        self.deliver(envelope);
    }

    fn deliver(&mut self, Envelope { from, to, starts, body }: Envelope) {
        let is_cut = !self.nodes[to].is_up || self.group[from] != self.group[to];
        if is_cut || !self.is_from_latest_start(from, to, starts) {
            return;
        }
        let carries_layouts = matches!(body, Message::Gossip(_) | Message::SyncRequest(_));
        if carries_layouts && self.isolated_from_gossip == to && !self.healed {
            return;
        }
        match body {
            Message::Gossip(history) => self.merge_history(to, &history),
            Message::Store { op, key, copy, known } => {
                self.on_store_request(from, to, op, key, copy, known)
            }
            Message::Hint { op, key, copy } => {
                self.nodes[to].hints[key] |= copy;
                self.send(to, from, Message::StoreResponse { op, is_stale: false });
            }
            Message::StoreResponse { op, is_stale } => self.on_store_response(op, from, is_stale),
            Message::Read { op, key, under } => self.on_read_request(from, to, op, key, under),
            Message::ReadResponse { op, copy } => self.on_read_response(op, from, copy),
            Message::SyncRequest(compare) => self.on_sync_request(from, to, compare),
            Message::SyncResponse { compare, copy } => {
                self.on_sync_response(to, from, &compare, copy)
            }
            Message::HandoffRequest { handoff: handoff_id, key, copy } => {
                self.merge_copy(to, key, &copy);
                let copy = self.read_key_copy(to, key);
                self.send(to, from, Message::HandoffResponse { handoff: handoff_id, copy });
            }
            Message::HandoffResponse { handoff: handoff_id, copy } => {
                self.on_handoff_response(to, from, handoff_id, copy)
            }
            Message::Drop { handoff: handoff_id } => self.drop_copies(to, handoff_id),
            Message::PaxosRequest { op, request: it } => self.on_paxos_request(to, op, it),
            Message::PaxosResponse { op, is_accept: is_take, response: paxos_response } => {
                self.on_paxos_response(op, uid_for_node(from), is_take, paxos_response)
            }
            Message::RegisterRead { op, key, under } => {
                let copy = self.read_accepted(from, to, key, under);
                self.send(to, from, Message::RegisterReadResponse { op, copy });
            }
            Message::RegisterReadResponse { op, copy } => {
                self.on_fast_read_response(op, uid_for_node(from), copy)
            }
            Message::Learn { key, register } => self.learn_register(to, key, &register),
            Message::Repair { key, register, under } => {
                self.on_repair_request(from, to, key, &register, under);
            }
            Message::RepairResponse { key, register, under, through } => {
                self.on_repair_response(from, to, key, &register, through, under);
            }
        }
    }

    fn gossip(&mut self) {
        let active = self.active_nodes();
        let Some(from) = self.rng.try_pick(&active) else { return };
        let history = Arc::clone(&self.nodes[from].history);
        let to = self.rng.below(NODES);
        let is_of_it =
            history.layouts().iter().any(|layout| layout.member(uid_for_node(to)).is_some());
        if to != from && is_of_it {
            self.send(from, to, Message::Gossip(history));
        }
    }

    /// Merges `other` into the persisted layout history of node `at`.
    fn merge_history(&mut self, at: usize, other: &Arc<History>) {
        let ours = &self.nodes[at].history;
        if Arc::ptr_eq(ours, other) || **ours == **other {
            return;
        }
        match ours.merge(other) {
            Ok(merged) => self.set_history(at, merged),
            Err(error) => {
                self.record_failure(Failure::Stuck(format!("n{at} cannot merge: {error}")))
            }
        }
    }

    fn set_history(&mut self, at: usize, next: History) {
        if next == *self.nodes[at].history {
            return;
        }
        self.nodes[at].history = Arc::new(next);
        self.trace_event(|sim| {
            format!("n{at} knows {}", sim.format_history(&sim.nodes[at].history))
        });
    }

    /// Merges the layout histories of two nodes in both directions. Returns whether the nodes could
    /// communicate.
    fn exchange_layouts(&mut self, one: usize, other: usize) -> bool {
        if one == other {
            return true;
        }
        if !self.can_reach(one, other) || (!self.healed && self.rng.one_in(8)) {
            return false;
        }
        let theirs = Arc::clone(&self.nodes[other].history);
        self.merge_history(one, &theirs);
        let ours = Arc::clone(&self.nodes[one].history);
        let theirs = &self.nodes[other].history;
        if **theirs != *ours {
            self.nodes[other].history = ours;
            self.trace_event(|sim| {
                format!("n{other} knows {}", sim.format_history(&sim.nodes[other].history))
            });
        }
        true
    }

    fn partition_network(&mut self) {
        // If unreachable nodes are not treated as dead, partitions must heal for transitions to
        // make progress.
        let heals = !self.treats_unreachable_as_dead && self.rng.one_in(2);
        let sides = if heals { 1 } else { 1 + self.rng.below(3) };
        for at in 0..NODES {
            self.group[at] = self.rng.below(sides) as u8;
        }
        self.trace_event(|sim| format!("links: {:?}", sim.group));
    }

    fn crash(&mut self) {
        let at = self.rng.below(NODES);
        if self.nodes[at].is_up {
            self.trace_event(|_| format!("n{at} crashes"));
            self.nodes[at].is_up = false;
            self.clear_volatile_state(at);
        }
    }

    /// Discards a node's in-memory state.
    fn clear_volatile_state(&mut self, at: usize) {
        self.ops.retain(|_, op| op.at != at);
        self.proposals.retain(|_, it| it.at != at);
        self.nodes[at].registers.clear_volatile_state();
        (self.nodes[at].sync, self.nodes[at].handoff) = (None, None);
    }

    fn restart(&mut self) {
        let down: Vec<usize> =
            (0..NODES).filter(|at| !self.nodes[*at].is_up && !self.nodes[*at].is_dead).collect();
        if let Some(at) = self.rng.try_pick(&down) {
            self.trace_event(|_| format!("n{at} restarts"));
            self.nodes[at].is_up = true;
            self.nodes[at].registers.starts[at] += u64::from(self.is_linearizable());
        }
    }

    /// Returns whether any replica configuration has at least W dead replicas, in which case
    /// acknowledged writes may be lost.
    fn has_too_many_dead_replicas(&self) -> bool {
        let dead = |uid: &&Uid| self.nodes[node_index(**uid)].is_dead;
        let mut seen: BTreeSet<*const History> = BTreeSet::new();
        self.nodes.iter().any(|node| {
            seen.insert(Arc::as_ptr(&node.history))
                && self.keys.iter().any(|token| {
                    let configs = node.history.configs(self.keyspace, *token);
                    configs.iter().any(|config| {
                        config.members.iter().filter(dead).count() >= usize::from(config.w)
                    })
                })
        })
    }

    // === Formatting ===

    fn format_history(&self, history: &History) -> String {
        let name = |id: LayoutId| format!("{id}")[..4].to_string();
        let nodes =
            |all: &[Uid]| all.iter().map(|uid| node_index(*uid).to_string()).collect::<String>();
        let mut out: Vec<String> = Vec::new();
        for layout in history.layouts() {
            let parents: Vec<String> = layout.parents().iter().map(|id| name(*id)).collect();
            out.push(format!("{}({})", name(layout.id()), parents.join(" ")));
        }
        for (key, token) in self.keys.iter().enumerate() {
            for config in history.configs(self.keyspace, *token) {
                out.push(format!(
                    "k{key}@{}[{} w{} r{}{}{} synced {} closed {}{}]",
                    name(config.origin),
                    nodes(&config.members),
                    config.w,
                    config.r,
                    if config.is_readable { " readable" } else { "" },
                    if config.is_retired { " retired" } else { "" },
                    nodes(&config.synced),
                    nodes(&config.closed),
                    if config.lost.is_empty() {
                        String::new()
                    } else {
                        format!(" lost {}", nodes(&config.lost))
                    },
                ));
            }
        }
        out.join(" ")
    }
}
