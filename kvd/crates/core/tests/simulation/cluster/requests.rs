//! Strict puts and gets, modelled on `kvd/crates/coordinator`.

use super::*;
use kvd_core::id::RequestId;
use kvd_core::placement::history::{ConfigCoverage, ReplicaConfig};
use kvd_core::placement::preference::{self, ReplicaSets, WriteSet};
use kvd_core::quorum::read::{Read, ReadStep};
use kvd_core::quorum::route::{self, Coordinator, NodeRank, WriteRouting};
use kvd_core::quorum::write::{Write, WriteSpec, WriteStep};
use kvd_core::small_map::SmallSet;
use kvd_core::version::hlc::Counter;
use kvd_core::version::object::{Object, Record};
use kvd_core::version::vector::{Actor, Clock, Dot};

/// The maximum number of attempts per request.
const TRIES_MAX: u8 = 6;

/// An in-flight put or get.
pub(super) struct InFlightRequest {
    pub(super) at: usize,
    key: usize,
    attempts: u8,
    consistency: Consistency,
    /// The coordinator's layout history when the attempt started.
    known: Arc<History>,
    /// The IDs of the layouts that introduced the request's replica sets.
    sets: Arc<[LayoutId]>,
    work: InFlightState,
}

enum InFlightState {
    Put { copy: WriteMask, w: Option<u8>, write: Box<Write> },
    Get { required: WriteMask, r: Option<u8>, under: LayoutId, is_monotonic: bool, read: Box<Read> },
}

/// The next action for a put or get after its state machine has processed an event.
enum NextAction {
    Wait,
    Respond,
    Fail,
    /// Restarts the request. If a node is given, the coordinator first exchanges layout histories
    /// with that node.
    Restart(Option<usize>),
}

impl Sim {
    /// Returns the replica sets in all regions, with any injected bug applied. `w` is the
    /// per-request write quorum, if the request specified one.
    pub(super) fn replica_sets(
        &self,
        history: &History,
        key: usize,
        w: Option<u8>,
    ) -> Option<ReplicaSets> {
        self.replica_sets_at(history, key, w, &Consistency::Each)
    }

    /// Like [`Self::replica_sets`], but for a request with the given consistency level.
    fn replica_sets_at(
        &self,
        history: &History,
        key: usize,
        w: Option<u8>,
        consistency: &Consistency,
    ) -> Option<ReplicaSets> {
        let token = self.keys[key];
        let mut replica_sets =
            preference::compute_replica_sets_at(history, self.keyspace, token, w, consistency)?;
        let configs = history.configs(self.keyspace, token);
        match self.bug {
            Some(Bug::ReadBeforeSync) => {
                let newest = configs.last().expect("the keyspace should have a config");
                replica_sets.read_layout = newest.origin;
                replica_sets.read = newest.readable_members().collect();
                replica_sets.unsynced.clear();
                replica_sets.r = newest.r;
            }
            Some(Bug::WriteOnlyNew) => {
                let newest = configs.last().expect("the keyspace should have a config");
                replica_sets.write.sort_by_key(|set| set.members != newest.members);
                replica_sets.write.truncate(1);
            }
            Some(Bug::NoClose) => {
                let flipped = |config: &ReplicaConfig| {
                    configs.iter().any(|it| it.is_readable && config.precedes(it, &configs))
                };
                let of_old = |set: &WriteSet| {
                    configs.iter().any(|it| it.members == set.members && flipped(it))
                };
                let read = replica_sets.write[0].clone();
                replica_sets.write.retain(|set| *set == read || !of_old(set));
            }
            _ => {}
        }
        Some(replica_sets)
    }

    /// Returns a random per-request R or W, or `None` to use the keyspace's default.
    fn random_quorum(&mut self, known: &History) -> Option<u8> {
        if self.regions > 1 {
            return None;
        }
        let keyspace = known
            .head()
            .keyspace_by_id(self.keyspace)
            .expect("the keyspace should never be dropped");
        let own = 1 + self.rng.below(keyspace.n.into()) as u8;
        // Override the quorum less often in runs where such writes may be missed.
        let one_in = if self.treats_unreachable_as_dead { 8 } else { 2 };
        self.rng.one_in(one_in).then_some(own)
    }

    /// Returns whether a get with read quorum `r` is guaranteed to see the given write. This
    /// requires R + W > N, where W is the quorum with which the write was acknowledged.
    fn is_guaranteed_visible(&self, write: usize, r: Option<u8>, config: &ReplicaConfig) -> bool {
        let requested_w = self.requested_w[write];
        if self.regions > 1 {
            return true; // every region has majority quorums
        }
        if requested_w.is_some() && self.has_skipped_live_node {
            return false;
        }
        // A write with a reduced W may have been lost together with a replica.
        let n = if requested_w.is_some() { config.members.len() as u8 } else { config.n() };
        r.unwrap_or(config.r) + requested_w.unwrap_or(config.w) > n
    }

    // === Puts ===

    pub(super) fn begin_put(&mut self) {
        let (active, key) = (self.active_nodes(), self.rng.below(KEYS));
        if self.is_linearizable() {
            let at = self.rng.try_pick(&active);
            return at.into_iter().for_each(|at| self.write_register(at, key));
        }
        if self.requested_w.len() == WRITES_MAX {
            return;
        }
        let Some(entry) = self.rng.try_pick(&active) else { return };
        let consistency = self.random_consistency(entry);
        let Some(at) = self.select_coordinator(entry, key, &consistency) else { return };
        let known = Arc::clone(&self.nodes[at].history);
        let w = self.random_quorum(&known);
        let Some(replica_sets) = self
            .replica_sets_at(&known, key, w, &consistency)
            .filter(|it| it.primaries.contains(&uid_for_node(at)))
        else {
            return;
        };
        let copy = 1 << self.requested_w.len();
        let spec = self.build_write_spec(at, key, &known, &replica_sets);
        let Ok((write, steps)) = Write::start(spec) else { return };
        self.requested_w.push(w);
        self.consistencies.push(consistency.clone());
        let id = self.allocate_id();
        self.trace_event(|_| {
            format!(
                "n{at} puts k{key} {copy:b} with {w:?} at {consistency:?}, op {id}: {:?}",
                replica_sets.write
            )
        });
        self.nodes[at].copies[key] |= copy;
        let (tries, sets, work) = (
            1,
            replica_sets.origins.into(),
            InFlightState::Put { copy, w, write: Box::new(write) },
        );
        self.ops.insert(
            id,
            InFlightRequest { at, key, attempts: tries, consistency, known, sets, work },
        );
        self.send(at, at, Message::StoreResponse { op: id, is_stale: false });
        self.apply_write_steps(id, steps);
    }

    /// Selects the coordinator for a put that arrives at node `at`. The coordinator is either that
    /// node or the replica to which it forwards the put.
    fn select_coordinator(
        &mut self,
        at: usize,
        key: usize,
        consistency: &Consistency,
    ) -> Option<usize> {
        let ranks = self.random_ranks();
        let coordinates = |at: usize, replica_sets: &ReplicaSets, is_forwarded| {
            let (me, mode, has_vote) = (uid_for_node(at), Mode::Strict, true);
            let (is_blind, refuses_hints) = (false, false);
            let writer = WriteRouting {
                me,
                replica_sets,
                mode,
                is_blind,
                is_forwarded,
                is_read_eligible: has_vote,
                refuses_hints,
                prefers_forwarding: false,
                defers_to_fallbacks: false,
            };
            let order = writer.forward_order(|uid| ranks[node_index(uid)]);
            (writer.choose_coordinator(|uid| self.can_reach(at, node_index(uid))), order)
        };
        let replica_sets =
            |at: usize| self.replica_sets_at(&self.nodes[at].history, key, None, consistency);
        match coordinates(at, &replica_sets(at)?, false) {
            (Coordinator::Local, _) => Some(at),
            (Coordinator::Reject, _) => None,
            // The target of the forwarded put decides based on its own layout history.
            (Coordinator::Replica, order) => order.into_iter().map(node_index).find(|to| {
                let theirs = replica_sets(*to);
                self.can_reach(at, *to)
                    && theirs.is_some_and(|it| coordinates(*to, &it, true).0 == Coordinator::Local)
            }),
        }
    }

    /// Returns a random latency rank for each node.
    fn random_ranks(&mut self) -> Vec<NodeRank> {
        (0..NODES).map(|_| NodeRank::from_latency(1000 << self.rng.below(16))).collect()
    }

    fn build_write_spec(
        &mut self,
        at: usize,
        key: usize,
        known: &History,
        replica_sets: &ReplicaSets,
    ) -> WriteSpec {
        let is_sloppy = self.bug == Some(Bug::SloppyCounted);
        // The coordinator usually knows which nodes are unreachable.
        let knows_reachability = is_sloppy || !self.rng.one_in(4);
        let accepts = |uid: Uid| !knows_reachability || self.can_reach(at, node_index(uid));
        let mode = if is_sloppy { Mode::Sloppy } else { Mode::Strict };
        let placement = route::KeyPlacement {
            layout: known.head(),
            keyspace: self.keyspace,
            token: self.keys[key],
            replica_sets,
            mode,
        };
        route::build_write_spec(placement, uid_for_node(at), accepts)
    }

    fn apply_write_steps(&mut self, id: u64, steps: Vec<WriteStep>) {
        let Some(op) = self.ops.get(&id) else { return };
        let (at, key) = (op.at, op.key);
        let known = (op.known.head().id(), Arc::clone(&op.sets));
        let InFlightState::Put { copy, w, .. } = op.work else { return };
        let remote = self
            .replica_sets_at(&op.known, key, w, &op.consistency)
            .map_or(Vec::new(), |it| it.remote);
        let mut next = NextAction::Wait;
        for step in steps {
            match step {
                // Often skip replication for W=1, so that the write exists on only one replica.
                WriteStep::Send(_) if w == Some(1) && !self.healed && self.rng.one_in(2) => {}
                // Often skip replication to the regions that the write does not wait for.
                WriteStep::Send(to)
                    if remote.contains(&to) && !self.healed && !self.rng.one_in(4) => {}
                WriteStep::Send(to) => {
                    self.send(
                        at,
                        node_index(to),
                        Message::Store { op: id, key, copy, known: known.clone() },
                    );
                }
                WriteStep::SendHinted { to, .. } => {
                    self.send(at, node_index(to), Message::Hint { op: id, key, copy });
                }
                WriteStep::StoreHint(_) => {}
                WriteStep::Respond
                    if self.check_write(at, key, &known) == ConfigCoverage::Known =>
                {
                    next = NextAction::Respond;
                }
                WriteStep::Respond => next = NextAction::Restart(None),
                WriteStep::Fail => next = NextAction::Fail,
            }
        }
        match next {
            NextAction::Wait => {}
            NextAction::Respond => {
                self.trace_event(|_| format!("op {id} is acknowledged"));
                self.acked[key] |= copy;
                self.stats.acked += 1;
                self.ops.remove(&id);
            }
            NextAction::Fail => drop(self.ops.remove(&id)),
            NextAction::Restart(with) => self.restart_put(id, with),
        }
    }

    /// Retries a put using the latest layout history. The coordinator has already stored the write
    /// locally.
    fn restart_put(&mut self, id: u64, with: Option<usize>) {
        let Some(mut op) = self.ops.remove(&id) else { return };
        let InFlightState::Put { copy, w, .. } = op.work else { return };
        let (at, key) = (op.at, op.key);
        op.attempts += 1;
        if op.attempts > TRIES_MAX {
            return;
        }
        if let Some(with) = with {
            self.exchange_layouts(at, with);
        }
        op.known = Arc::clone(&self.nodes[at].history);
        let Some(replica_sets) = self.replica_sets_at(&op.known, key, w, &op.consistency) else {
            return;
        };
        let spec = self.build_write_spec(at, key, &op.known, &replica_sets);
        let Ok((write, steps)) = Write::start(spec) else { return };
        (op.sets, op.work) = (
            replica_sets.origins.clone().into(),
            InFlightState::Put { copy, w, write: Box::new(write) },
        );
        let new_id = self.allocate_id();
        self.trace_event(|_| format!("op {id} restarts as op {new_id}: {:?}", replica_sets.write));
        self.ops.insert(new_id, op);
        self.send(at, at, Message::StoreResponse { op: new_id, is_stale: false });
        self.apply_write_steps(new_id, steps);
    }

    /// Handles the response to a store request that was sent for a put or a read repair.
    pub(super) fn on_store_response(&mut self, id: u64, from: usize, is_stale: bool) {
        let Some(op) = self.ops.get_mut(&id) else { return };
        match &mut op.work {
            InFlightState::Put { .. } if is_stale => self.restart_put(id, Some(from)),
            InFlightState::Put { write, .. } => {
                let steps = write.record_ack(uid_for_node(from));
                self.apply_write_steps(id, steps);
            }
            InFlightState::Get { .. } if is_stale => self.restart_get(id, from),
            InFlightState::Get { read, .. } => {
                let steps = read.record_repair(uid_for_node(from), true);
                self.apply_read_steps(id, steps);
            }
        }
    }

    // === Gets ===

    pub(super) fn begin_get(&mut self) {
        let (active, key) = (self.active_nodes(), self.rng.below(KEYS));
        if let Some(at) = self.rng.try_pick(&active) {
            self.begin_get_at(at, key);
        }
    }

    pub(super) fn begin_get_at(&mut self, at: usize, key: usize) {
        if self.is_linearizable() {
            return self.read_register(at, key);
        }
        let r = self.random_quorum(&Arc::clone(&self.nodes[at].history));
        let consistency = self.random_consistency(at);
        let required = (self.acked[key] | self.seen[key]) & self.writes_visible_at(&consistency);
        self.start_get_attempt(at, key, required, r, consistency, 1);
    }

    fn start_get_attempt(
        &mut self,
        at: usize,
        key: usize,
        required: WriteMask,
        r: Option<u8>,
        consistency: Consistency,
        tries: u8,
    ) {
        let known = Arc::clone(&self.nodes[at].history);
        let Some(replica_sets) = self.replica_sets_at(&known, key, None, &consistency) else {
            return;
        };
        let ranks = self.random_ranks();
        let spec = route::build_read_spec(
            route::KeyPlacement {
                layout: known.head(),
                keyspace: self.keyspace,
                token: self.keys[key],
                replica_sets: &replica_sets,
                mode: Mode::Strict,
            },
            replica_sets.primaries.len() as u8,
            r,
            |uid| ranks[node_index(uid)],
            |_| true,
        );
        let Ok(spec) = spec else { return };
        let needed = spec.quorum.needed;
        let (under, is_monotonic) = (replica_sets.read_layout, needed >= replica_sets.w);
        let (read, steps) = Read::start(spec);
        let id = self.allocate_id();
        self.trace_event(|_| {
            format!(
                "n{at} gets k{key} at {consistency:?}, op {id}: {needed} of {:?} and {:?}",
                replica_sets.read, replica_sets.write
            )
        });
        self.ops.insert(
            id,
            InFlightRequest {
                at,
                key,
                attempts: tries,
                consistency,
                known,
                sets: replica_sets.origins.into(),
                work: InFlightState::Get { required, r, under, is_monotonic, read: Box::new(read) },
            },
        );
        self.apply_read_steps(id, steps);
    }

    fn restart_get(&mut self, id: u64, with: usize) {
        let Some(op) = self.ops.remove(&id) else { return };
        let InFlightState::Get { required: must, r, .. } = op.work else { return };
        if op.attempts < TRIES_MAX {
            self.exchange_layouts(op.at, with);
            self.start_get_attempt(op.at, op.key, must, r, op.consistency, op.attempts + 1);
        }
    }

    fn apply_read_steps(&mut self, id: u64, steps: Vec<ReadStep>) {
        let Some(op) = self.ops.get(&id) else { return };
        let (at, key) = (op.at, op.key);
        let known = (op.known.head().id(), Arc::clone(&op.sets));
        let InFlightState::Get { under, ref read, .. } = op.work else { return };
        let copy = mask_from_object(read.merged());
        let mut next = NextAction::Wait;
        for step in steps {
            match step {
                ReadStep::Query(on) => {
                    self.send(at, node_index(on), Message::Read { op: id, key, under })
                }
                ReadStep::Repair(on) => {
                    self.send(
                        at,
                        node_index(on),
                        Message::Store { op: id, key, copy, known: known.clone() },
                    );
                }
                ReadStep::Respond if self.check_write(at, key, &known) == ConfigCoverage::Known => {
                    next = NextAction::Respond;
                }
                ReadStep::Respond => next = NextAction::Restart(Some(at)),
                ReadStep::Fail => next = NextAction::Fail,
            }
        }
        match next {
            NextAction::Wait => {}
            NextAction::Respond => self.complete_get(id, copy),
            NextAction::Fail => drop(self.ops.remove(&id)),
            NextAction::Restart(_) => self.restart_get(id, at),
        }
    }

    fn complete_get(&mut self, id: u64, copy: WriteMask) {
        let Some(op) = self.ops.remove(&id) else { return };
        let InFlightState::Get { required: must, r, under, is_monotonic: is_kept, .. } = op.work
        else {
            return;
        };
        self.trace_event(|_| format!("op {id} returns {copy:b}"));
        self.stats.read += 1;
        let configs = op.known.configs(self.keyspace, self.keys[op.key]);
        self.stats.read_in_transition += u64::from(configs.len() > 1);
        if is_kept && self.monotonic {
            self.seen[op.key] |= copy;
        }
        let config = configs
            .iter()
            .find(|config| config.origin == under)
            .expect("the config that was read should exist");
        let missed = (0..self.requested_w.len())
            .filter(|write| (must & !copy & !self.lost_writes[op.key]) >> write & 1 == 1)
            .filter(|write| self.is_guaranteed_visible(*write, r, config))
            .fold(0, |missed: WriteMask, write| missed | 1 << write);
        if missed != 0 {
            let what = match missed & self.acked[op.key] {
                0 => "which an earlier get returned",
                _ => "which was acknowledged earlier",
            };
            self.record_failure(Failure::Stale(format!(
                "op {id} at n{} misses {missed:b} of k{}, {what}",
                op.at, op.key
            )));
        }
    }

    pub(super) fn on_read_response(&mut self, id: u64, from: usize, copy: Option<WriteMask>) {
        let Some(op) = self.ops.get_mut(&id) else { return };
        let InFlightState::Get { read, .. } = &mut op.work else { return };
        match copy {
            None => self.restart_get(id, from),
            Some(copy) => {
                let steps = read.record_reply(uid_for_node(from), object_from_mask(copy));
                self.apply_read_steps(id, steps);
            }
        }
    }

    // === Timeouts ===

    /// Simulates a timeout in a random request. The timeout fails one replica, triggers a hedged
    /// read, or abandons the request.
    pub(super) fn time_out_request(&mut self) {
        if self.is_linearizable() {
            return self.time_out_proposal();
        }
        let ids: Vec<u64> = self.ops.keys().copied().collect();
        let Some(id) = self.rng.try_pick(&ids) else { return };
        if self.rng.one_in(4) {
            self.ops.remove(&id);
            return;
        }
        let (hedges, silent) = (self.rng.one_in(2), uid_for_node(self.rng.below(NODES)));
        let Some(op) = self.ops.get_mut(&id) else { return };
        match &mut op.work {
            InFlightState::Put { write, .. } => {
                let steps = write.record_failure(silent);
                self.apply_write_steps(id, steps);
            }
            InFlightState::Get { read, .. } => {
                let steps = match () {
                    () if hedges => read.hedge(),
                    () if read.repairing().contains(&silent) => read.record_repair(silent, false),
                    () => read.record_failure(silent),
                };
                self.apply_read_steps(id, steps);
            }
        }
    }
}

/// Builds an object that has one sibling for each write in the mask. Each sibling has a different
/// actor.
fn object_from_mask(copy: WriteMask) -> Object {
    let writes = (0..WRITES_MAX as u64).filter(|write| copy >> write & 1 == 1);
    let dot = |write| Dot { actor: Actor(write), counter: Counter(1) };
    let record = |write: u64| Record {
        value: None,
        request: RequestId(write.into()),
        checksum: 0,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    let upto = writes.clone().map(|write| (Actor(write), Counter(1))).collect();
    Object::from_parts(
        Clock::from_parts(upto, SmallSet::new()),
        writes.map(|write| (dot(write), record(write))),
    )
}

fn mask_from_object(object: &Object) -> WriteMask {
    object.clock().upto().keys().fold(0, |copy, actor| copy | 1 << actor.0)
}
