//! A node's rebalancing steps, modelled on `kvd/crates/maintenance/src/rebalance`.

use super::*;
use kvd_core::paxos::Ballot;
use kvd_core::placement::history::SyncTask;
use kvd_core::placement::history::{Exemptions, SyncSource};
use kvd_core::placement::partners::{PartnerState, select_partners};
use std::fmt;

/// A node's in-progress replica synchronization tasks.
pub(super) struct SyncState {
    id: u64,
    /// The synchronization tasks, each paired with the peer replicas that have not been
    /// synchronized with yet.
    tasks: Vec<(SyncTask, BTreeSet<Uid>)>,
}

/// One replica's copy of a key.
#[derive(Clone)]
pub(super) struct KeyCopy {
    writes: WriteMask,
    register: Register,
    /// An upper bound on the timestamp of every Paxos ballot that the replica has promised.
    promised_through: u64,
}

impl fmt::Debug for KeyCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (accepted, promised) =
            (self.register.accepted_ballot(), self.register.promised_ballot());
        write!(f, "{:b} accepted {} promised {}", self.writes, accepted.time, promised.time)
    }
}

/// The stage of a synchronization between two replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SyncStage {
    /// The replicas exchange their data for the key.
    Copies,
    /// The peer replica reports its highest promised Paxos ballot. Used only in linearizable
    /// keyspaces.
    Promises,
    /// The peer replica confirms that it has kept serving reads for the replica configuration
    /// throughout the synchronization.
    Confirm,
}

/// A request to synchronize a key between two replicas.
#[derive(Clone, Debug)]
pub(super) struct SyncMessage {
    pub(super) sync: u64,
    pub(super) task: usize,
    pub(super) key: usize,
    pub(super) origin: LayoutId,
    pub(super) under: LayoutId,
    /// The requesting node's data for the key.
    pub(super) copy: KeyCopy,
    pub(super) stage: SyncStage,
    /// Whether the requesting node knows that the peer replica has lost its data.
    pub(super) partner_lost_data: bool,
}

/// The handoff of a key to its new replicas by a node that is about to drop the key.
pub(super) struct Handoff {
    id: u64,
    key: usize,
    /// The node's accepted Paxos ballot at the start of the handoff.
    accepted: Ballot,
    /// The new replicas that have not yet confirmed that they have the data.
    pending: BTreeSet<usize>,
}

impl Sim {
    pub(super) fn rebalance_random_node(&mut self) {
        let active = self.active_nodes();
        if let Some(at) = self.rng.try_pick(&active) {
            self.run_rebalance_step(at);
        }
    }

    /// Returns a node's copy of a key.
    pub(super) fn read_key_copy(&self, at: usize, key: usize) -> KeyCopy {
        let node = &self.nodes[at];
        let (register, through) =
            (node.registers.keys[key].clone(), node.registers.promised_through());
        KeyCopy { writes: node.copies[key], register, promised_through: through }
    }

    /// Merges `copy` into the data that node `at` stores for `key`.
    pub(super) fn merge_copy(&mut self, at: usize, key: usize, copy: &KeyCopy) {
        self.nodes[at].copies[key] |= copy.writes;
        self.nodes[at].registers.keys[key].adopt_if_newer(&copy.register);
    }

    /// Performs one round of a node's rebalancing work.
    pub(super) fn run_rebalance_step(&mut self, at: usize) {
        let me = uid_for_node(at);
        self.recover_from_data_loss(at);
        let parts = self.key_partitions(&self.nodes[at].history);
        if !self.should_skip_closing(at)
            && let Some(next) = self.nodes[at].history.with_closed_among(me, parts.clone())
        {
            self.set_history(at, next);
        }
        // Occasionally restart a synchronization, in case it is stuck.
        if self.nodes[at].sync.is_none() || self.rng.one_in(4) {
            self.begin_sync(at);
        }
        if self.nodes[at].handoff.is_none() || self.rng.one_in(4) {
            self.begin_handoff(at);
        }
        self.finish_leaving(at);
        let history = &self.nodes[at].history;
        if !history.is_settled() {
            let mut next = (**history).clone();
            // Safety must not depend on the failure detector, so any node can be considered absent.
            let is_absent = |other: &usize| {
                next.is_ordered()
                    && (!self.can_reach(at, *other) || (!self.healed && self.rng.one_in(2)))
            };
            let absent = (0..NODES).filter(is_absent).map(uid_for_node).collect();
            if next.settle_among(7, &Exemptions { absent, skips_handoffs: false }, parts) {
                self.set_history(at, next);
            }
        }
    }

    fn begin_sync(&mut self, at: usize) {
        let (me, history) = (uid_for_node(at), Arc::clone(&self.nodes[at].history));
        self.nodes[at].sync = None;
        let tasks = history.transitions().sync_tasks_among(me, self.key_partitions(&history));
        if tasks.is_empty() {
            return;
        }
        let id = self.allocate_id();
        let mut in_progress = SyncState { id, tasks: Vec::new() };
        for task in tasks {
            let key = self.key_in_partition(&history, task.partition);
            let has_vote = self.nodes[at].registers.counts_toward_quorums();
            let first = SyncSource {
                source_layout: task.source_layout,
                candidates: task.candidates.clone(),
                needed: task.needed,
            };
            let extra =
                task.extra_sources.iter().filter(|_| self.bug != Some(Bug::SyncWithOneRegion));
            let sources: Vec<SyncSource> = [first].into_iter().chain(extra.cloned()).collect();
            let select = |source: &SyncSource| {
                let counts = usize::from(source.candidates.contains(&me) && has_vote);
                let others =
                    Vec::from_iter(source.candidates.iter().copied().filter(|uid| *uid != me));
                let chosen =
                    self.select_sync_partners(at, &others, source.needed.saturating_sub(counts))?;
                Some(Vec::from_iter(chosen.into_iter().map(|uid| (uid, source.source_layout))))
            };
            let Some(partners) = sources.iter().map(select).collect::<Option<Vec<_>>>() else {
                continue;
            };
            let others = partners.concat();
            for (to, under) in &others {
                let request = SyncMessage {
                    sync: id,
                    task: in_progress.tasks.len(),
                    key,
                    origin: task.origin,
                    under: *under,
                    copy: self.read_key_copy(at, key),
                    stage: SyncStage::Copies,
                    partner_lost_data: !self.nodes[node_index(*to)]
                        .registers
                        .counts_toward_quorums(),
                };
                self.send(at, node_index(*to), Message::SyncRequest(request));
            }
            in_progress.tasks.push((task, others.into_iter().map(|(uid, _)| uid).collect()));
        }
        self.nodes[at].sync = Some(in_progress);
        self.mark_synced(at);
    }

    /// Selects the replicas among `candidates` that node `at` synchronizes with. Returns `None` if
    /// the node must wait for more replicas to become available.
    fn select_sync_partners(
        &mut self,
        at: usize,
        candidates: &[Uid],
        needed: usize,
    ) -> Option<Vec<Uid>> {
        let mut candidates: Vec<(Uid, PartnerState)> =
            candidates.iter().map(|uid| (*uid, self.partner_state(at, node_index(*uid)))).collect();
        self.rng.shuffle(&mut candidates);
        let mut chosen = select_partners(&candidates, needed).ok()?;
        if self.bug == Some(Bug::SyncWithMinimum) {
            chosen.truncate(needed);
        }
        Some(chosen)
    }

    fn partner_state(&mut self, at: usize, other: usize) -> PartnerState {
        match () {
            () if self.nodes[other].is_dead => PartnerState::Dead,
            () if self.can_reach(at, other)
                && !self.nodes[other].registers.counts_toward_quorums() =>
            {
                PartnerState::LostData
            }
            () if self.can_reach(at, other) => PartnerState::Available,
            // Writes that only this node has are missed until it is reachable again.
            () if self.treats_unreachable_as_dead => {
                self.has_skipped_live_node = true;
                PartnerState::Dead
            }
            () => PartnerState::Unreachable,
        }
    }

    pub(super) fn on_sync_response(
        &mut self,
        at: usize,
        from: usize,
        request: &SyncMessage,
        copy: Option<KeyCopy>,
    ) {
        let Some(copy) = copy else { return };
        if self.is_linearizable() {
            return self.on_register_sync_response(
                at,
                from,
                request,
                &copy.register,
                copy.promised_through,
            );
        }
        self.merge_copy(at, request.key, &copy);
        if self.nodes[at].sync.as_ref().is_none_or(|sync| sync.id != request.sync) {
            return;
        }
        if request.stage != SyncStage::Confirm {
            let copy = self.read_key_copy(at, request.key);
            let again = SyncMessage { copy, stage: SyncStage::Confirm, ..request.clone() };
            return self.send(at, from, Message::SyncRequest(again));
        }
        self.finish_sync_with(at, from, request);
    }

    /// Records that node `at` has finished synchronizing with node `with`.
    pub(super) fn finish_sync_with(&mut self, at: usize, with: usize, request: &SyncMessage) {
        let sync = self.nodes[at].sync.as_mut().filter(|sync| sync.id == request.sync);
        if let Some(sync) = sync {
            sync.tasks[request.task].1.remove(&uid_for_node(with));
            self.mark_synced(at);
        }
    }

    /// Records the completed synchronization tasks in the node's layout history.
    fn mark_synced(&mut self, at: usize) {
        let Some(sync) = self.nodes[at].sync.as_mut() else { return };
        let is_done = |(_, pending): &(SyncTask, BTreeSet<Uid>)| pending.is_empty();
        let done: Vec<SyncTask> =
            sync.tasks.iter().filter(|it| is_done(it)).map(|(task, _)| task.clone()).collect();
        if !done.is_empty() {
            let next = self.nodes[at].history.with_synced(uid_for_node(at), &done);
            self.set_history(at, next);
        }
        if self.nodes[at].sync.as_ref().is_some_and(|sync| sync.tasks.iter().all(is_done)) {
            self.nodes[at].sync = None;
        }
    }

    // === Dropping copies ===

    /// Returns whether an injected bug makes the node keep serving reads for old replica
    /// configurations.
    fn should_skip_closing(&self, at: usize) -> bool {
        match self.bug {
            Some(Bug::NoClose) => true,
            Some(Bug::DropBeforeRefusing) => (0..KEYS).any(|key| self.is_foreign_key(at, key)),
            _ => false,
        }
    }

    fn is_foreign_key(&self, at: usize, key: usize) -> bool {
        let history = &self.nodes[at].history;
        let part = self.keys[key].partition(history.partition_bits());
        if self.bug == Some(Bug::DropBeforeRefusing) {
            let configs = history.configs(self.keyspace, self.keys[key]);
            let newest = configs.last().expect("the keyspace should have a config");
            return newest.is_readable && !newest.members.contains(&uid_for_node(at));
        }
        !history.is_replica_of(uid_for_node(at), self.keyspace, part)
    }

    /// Returns whether a former replica has yet to hand off writes. A layout can settle before then.
    pub(super) fn has_pending_handoff(&self) -> bool {
        self.active_nodes().into_iter().any(|at| {
            (0..KEYS).any(|key| self.nodes[at].copies[key] != 0 && self.is_foreign_key(at, key))
        })
    }

    fn begin_handoff(&mut self, at: usize) {
        self.nodes[at].handoff = None;
        let foreign = |key: &usize| self.has_data(at, *key) && self.is_foreign_key(at, *key);
        let Some(key) = (0..KEYS).find(foreign) else { return };
        let configs = self.nodes[at].history.configs(self.keyspace, self.keys[key]);
        let newest = configs.last().expect("the keyspace should have a config");
        let (new_replicas, needed) = (newest.members.clone(), newest.write_quorum(newest.w).into());
        let Some(new_replicas) = self.select_sync_partners(at, &new_replicas, needed) else {
            return;
        };
        let new_replicas: BTreeSet<usize> = new_replicas.into_iter().map(node_index).collect();
        let (id, copy) = (self.allocate_id(), self.read_key_copy(at, key));
        for to in &new_replicas {
            self.send(at, *to, Message::HandoffRequest { handoff: id, key, copy: copy.clone() });
        }
        self.nodes[at].handoff = Some(Handoff {
            id,
            key,
            accepted: copy.register.accepted_ballot(),
            pending: new_replicas,
        });
    }

    /// Returns whether a node has any data for a key.
    fn has_data(&self, at: usize, key: usize) -> bool {
        let node = &self.nodes[at];
        node.copies[key] != 0 || node.registers.keys[key] != Register::default()
    }

    pub(super) fn on_handoff_response(
        &mut self,
        at: usize,
        from: usize,
        handoff_id: u64,
        copy: KeyCopy,
    ) {
        let in_progress = self.nodes[at].handoff.as_ref().filter(|it| it.id == handoff_id);
        let Some(key) = in_progress.map(|it| it.key) else { return };
        self.merge_copy(at, key, &copy);
        if !copy.register.is_up_to_date_with(&self.nodes[at].registers.keys[key]) {
            return self.sync_register(at, key, None);
        }
        let Some(in_progress) = &mut self.nodes[at].handoff else { return };
        in_progress.pending.remove(&from);
        if in_progress.pending.is_empty() {
            self.send(at, at, Message::Drop { handoff: handoff_id });
        }
    }

    pub(super) fn drop_copies(&mut self, at: usize, handoff_id: u64) {
        let Some(in_progress) = self.nodes[at].handoff.take_if(|it| it.id == handoff_id) else {
            return;
        };
        let key = in_progress.key;
        // The node may have become a replica again during the handoff.
        let has_changed =
            self.nodes[at].registers.keys[key].accepted_ballot() != in_progress.accepted;
        if !self.is_foreign_key(at, key) || has_changed {
            return;
        }
        self.trace_event(|sim| format!("n{at} drops k{key} {:b}", sim.nodes[at].copies[key]));
        self.nodes[at].copies[key] = 0;
        self.nodes[at].registers.drop_copy(key);
        self.stats.dropped_copies += 1;
    }

    /// Marks a leaving node's handoff as complete if the node has no data left.
    fn finish_leaving(&mut self, at: usize) {
        let (me, history) = (uid_for_node(at), &self.nodes[at].history);
        let leaves = history.head().member(me).is_none() && !history.has_acknowledged_head(me);
        let parts = self.key_partitions(history);
        let holds =
            |(keyspace, part): &KeyspacePartition| history.is_replica_of(me, *keyspace, *part);
        if leaves && !parts.iter().any(holds) && !(0..KEYS).any(|key| self.has_data(at, key)) {
            let next = history.with_handoff_complete(me);
            self.set_history(at, next);
        }
    }
}
