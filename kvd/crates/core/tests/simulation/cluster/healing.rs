//! The end of a run: heals all faults, and checks availability, convergence and durability.

use super::{Failure, KEYS, NODES, Sim, WRITES_MAX, node_index, uid_for_node};
use kvd_core::id::Uid;
use kvd_core::placement::layout::Member;
use std::sync::Arc;

/// The maximum number of rounds that the cluster may take to converge after all faults have been
/// healed.
const ROUNDS_MAX: usize = 60;

impl Sim {
    pub(super) fn heal(&mut self) {
        self.trace_event(|_| "all faults are healed".into());
        self.healed = true;
        self.group = vec![0; NODES];
        self.nodes.iter_mut().for_each(|node| node.is_up = !node.is_dead);
        for _ in 0..ROUNDS_MAX {
            self.run_healing_round();
            self.check_availability();
            if self.failure.is_some() || (self.has_converged() && !self.has_pending_handoff()) {
                break;
            }
        }
        if self.failure.is_some() {
            return;
        }
        if !self.has_converged() {
            let state: Vec<String> = (0..NODES)
                .map(|at| {
                    format!(
                        "n{at}: {:?} {}",
                        self.nodes[at].copies,
                        self.format_history(&self.nodes[at].history)
                    )
                })
                .collect();
            return self.record_failure(Failure::Stuck(state.join("\n")));
        }
        if self.is_linearizable() {
            return self.read_and_check_all_registers();
        }
        self.check_acked_writes_are_replicated();
        for key in 0..KEYS {
            for at in self.active_nodes() {
                self.begin_get_at(at, key);
            }
        }
        self.deliver_all_messages();
    }

    fn run_healing_round(&mut self) {
        let active = self.active_nodes();
        for at in &active {
            let other = self.rng.try_pick(&active).expect("at least one node should be active");
            self.exchange_layouts(*at, other);
        }
        // A node that is new or has fallen behind receives the layouts from a node that knows it.
        for to in 0..NODES {
            let knows = |from: &usize| {
                let layouts = self.nodes[*from].history.layouts();
                layouts.iter().any(|layout| layout.member(uid_for_node(to)).is_some())
            };
            let informants: Vec<usize> = active.iter().copied().filter(knows).collect();
            if let Some(from) = self.rng.try_pick(&informants) {
                self.exchange_layouts(from, to);
            }
        }
        for at in self.active_nodes() {
            (self.nodes[at].sync, self.nodes[at].handoff) = (None, None);
            self.run_rebalance_step(at);
        }
        if self.rng.one_in(2) {
            self.begin_get();
        }
        self.deliver_all_messages();
    }

    /// Checks that a put and a get succeed once all active nodes have the same layout history, even
    /// if a layout transition is in progress.
    fn check_availability(&mut self) {
        let active = self.active_nodes();
        let known = |at: &usize| &self.nodes[*at].history;
        let Some(first) = active.first() else { return };
        if self.failure.is_some() || active.iter().any(|at| known(at) != known(first)) {
            return;
        }
        // A dead node remains a member if one side changed it after the other removed it. Requests
        // that need that node are expected to fail.
        let votes = |at: usize| self.nodes[at].registers.counts_toward_quorums();
        let acts = |uid: &Uid| active.contains(&node_index(*uid)) && votes(node_index(*uid));
        let is_whole = |key: usize| {
            self.replica_sets(known(first), key, None).is_some_and(|replica_sets| {
                let written = replica_sets.write.iter().flat_map(|set| &set.members);
                replica_sets.primaries.iter().chain(&replica_sets.read).chain(written).all(acts)
            })
        };
        if !(0..KEYS).all(is_whole) {
            return;
        }
        if self.is_linearizable() {
            return self.check_register_availability();
        }
        let before = (self.stats.read, self.stats.acked, self.requested_w.len());
        self.begin_get();
        self.begin_put();
        let gets = usize::from(!self.active_nodes().is_empty()) as u64;
        let puts = (self.requested_w.len() - before.2) as u64;
        self.deliver_all_messages();
        let served = (self.stats.read - before.0, self.stats.acked - before.1);
        if self.failure.is_none() && served != (gets, puts) {
            let at = self.active_nodes()[0];
            let reason = format!("{served:?}: {}", self.format_history(&self.nodes[at].history));
            self.record_failure(Failure::Refused(reason));
        }
    }

    pub(super) fn deliver_all_messages(&mut self) {
        while !self.net.is_empty() && self.failure.is_none() {
            let at = self.rng.below(self.net.len());
            let envelope = self.net.swap_remove(at);
            self.deliver(envelope);
        }
        self.ops.clear();
        self.fail_pending_proposals();
    }

    /// Returns whether all members have the same layout history and no layout transition is in
    /// progress.
    fn has_converged(&self) -> bool {
        let up = (0..NODES).filter(|at| self.nodes[*at].is_up);
        let newest = self.find_newest_history(up).expect("at least one node should be up");
        let newest = &self.nodes[newest].history;
        // A concurrent change may have reverted the removal of a dead node.
        let is_converged = |member: &Member| {
            let node = &self.nodes[node_index(member.uid)];
            let votes = node.registers.counts_toward_quorums();
            let is_current = node.history.is_settled() && *node.history == **newest;
            node.is_dead || node.is_up && is_current && votes
        };
        newest.head().members().iter().all(is_converged) && newest.is_settled()
    }

    /// Returns the node that has the newest layout history. Members take precedence, because a node
    /// that has left may have the final layout but no longer receives later acknowledgements.
    fn find_newest_history(&self, nodes: impl IntoIterator<Item = usize>) -> Option<usize> {
        nodes.into_iter().max_by_key(|at| {
            let history = &self.nodes[*at].history;
            let is_member = history.head().member(uid_for_node(*at)).is_some();
            (history.is_settled(), history.head().depth(), is_member)
        })
    }

    /// Checks that every read quorum includes every acknowledged write.
    fn check_acked_writes_are_replicated(&mut self) {
        let Some(at) = self.find_newest_history(self.active_nodes()) else { return };
        let history = Arc::clone(&self.nodes[at].history);
        self.stats.layouts +=
            history.settled().values().map(|it| it.past.len() as u64).sum::<u64>();
        for key in 0..KEYS {
            let config = history.configs(self.keyspace, self.keys[key]).remove(0);
            // Any R replicas must include one that has the write.
            let acked = self.acked[key] & !self.lost_writes[key];
            for write in (0..WRITES_MAX).filter(|write| acked >> write & 1 == 1) {
                let copy = |uid: &Uid| self.nodes[node_index(*uid)].copies[key];
                let is_dead = |uid: &Uid| self.nodes[node_index(*uid)].is_dead;
                let lacks = |uid: &&Uid| !is_dead(uid) && copy(uid) >> write & 1 == 0;
                let groups = self.groups_holding(write, &config);
                let lacking =
                    groups.map(|it| it.members.iter().filter(lacks).count()).max().unwrap();
                let r = match self.requested_w[write] {
                    Some(w) => config.n().saturating_sub(w) + 1,
                    None => config.r,
                };
                if lacking >= r.into() {
                    let message = format!("write {write} of k{key}: {lacking} replicas lack it");
                    self.record_failure(Failure::Lost(message));
                }
            }
        }
    }
}
