//! Simulates operators who commit random layout changes on arbitrary nodes at arbitrary times.

use super::*;
use kvd_core::placement::layout::Change;

/// The (N, W, R) settings that the simulation can assign to a keyspace. All of them satisfy R + W >
/// N.
const QUORUMS: [(u8, u8, u8); 15] = [
    (2, 2, 1),
    (2, 1, 2),
    (2, 2, 2),
    (3, 2, 2),
    (3, 3, 1),
    (3, 1, 3),
    (3, 3, 2),
    (3, 2, 3),
    (4, 3, 2),
    (4, 2, 3),
    (5, 3, 3),
    (5, 4, 2),
    (5, 2, 4),
    (5, 5, 1),
    (5, 1, 5),
];

impl Sim {
    pub(super) fn commit_random_change(&mut self) {
        let active = self.active_nodes();
        let Some(at) = self.rng.try_pick(&active).filter(|_| self.commits_left > 0) else { return };
        match self.rng.below(12) {
            0..3 => self.add_node(at),
            3..5 => self.remove_node(at),
            5 => self.kill_and_remove_node(at),
            6..8 => self.replace_node(at),
            8..10 if self.regions == 1 => self.set_quorum(at),
            8..11 if self.regions > 1 => self.set_regions(at),
            _ => self.cancel_change(at),
        }
    }

    pub(super) fn commit(
        &mut self,
        at: usize,
        changes: &[Change],
        before: Option<&Layout>,
    ) -> bool {
        let history = Arc::clone(&self.nodes[at].history);
        // Consensus lets only a node with the newest layout extend the chain. The voters remember a
        // decision even if its proposer loses its data while the announcement is in flight.
        let is_newer = |other: &History| other.head().depth() > history.head().depth();
        if history.is_ordered()
            && (self.nodes.iter().any(|it| is_newer(&it.history))
                || self
                    .net
                    .iter()
                    .any(|it| matches!(&it.body, Message::Gossip(sent) if is_newer(sent))))
        {
            return false;
        }
        let base = before.map(|before| (before.members(), before.tables()));
        // The note gives otherwise identical changes distinct layout IDs.
        let note = vec![at as u8, self.commits_left as u8];
        let Ok(child) = history.head().with_changes(changes, note, base) else { return false };
        if self.has_dead_write_quorum(&child) || self.leaves_too_few_members(&child) {
            return false;
        }
        let Ok(next) = history.with_child(child) else { return false };
        self.commits_left -= 1;
        self.stats.commits += 1;
        self.trace_event(|_| format!("n{at} commits {changes:?}"));
        self.set_history(at, next);
        true
    }

    /// Returns whether any key has at least W dead replicas in the `child` layout.
    fn has_dead_write_quorum(&self, child: &Layout) -> bool {
        let keyspace =
            child.keyspace_by_id(self.keyspace).expect("the keyspace should never be dropped");
        self.keys.iter().any(|token| {
            let row = child.replicas(&keyspace.table(), child.partition_of(*token));
            let dead = row.filter(|member| self.nodes[node_index(member.uid)].is_dead).count();
            dead >= keyspace.w.into()
        })
    }

    /// Returns whether fewer than two members would remain if `child` were merged with all
    /// concurrent removals. The check ensures that a merged layout always has at least one member.
    fn leaves_too_few_members(&self, child: &Layout) -> bool {
        let layouts = || self.nodes.iter().flat_map(|node| node.history.layouts());
        let is_gone = |uid: Uid| layouts().any(|layout| layout.removed().contains_key(&uid));
        child.members().iter().filter(|member| !is_gone(member.uid)).count() < 2
    }

    /// Returns a random node that has never been a member.
    fn pick_unused_node(&mut self) -> Option<Member> {
        let is_new = |at: &usize| {
            let had = |node: &Node| {
                let mut layouts = node.history.layouts().iter();
                layouts.any(|it| {
                    it.member(uid_for_node(*at)).is_some()
                        || it.removed().contains_key(&uid_for_node(*at))
                })
            };
            !self.nodes.iter().any(had)
        };
        let spare: Vec<usize> = (0..NODES).filter(is_new).collect();
        self.rng.try_pick(&spare).map(|at| make_member(at, self.regions))
    }

    fn random_member(&mut self, at: usize) -> Option<Uid> {
        let members = self.nodes[at].history.head().members();
        let uids: Vec<Uid> = members.iter().map(|member| member.uid).collect();
        self.rng.try_pick(&uids)
    }

    fn add_node(&mut self, at: usize) {
        if let Some(member) = self.pick_unused_node() {
            self.commit(at, &[Change::Add(member)], None);
        }
    }

    fn remove_node(&mut self, at: usize) {
        if let Some(uid) = self.random_member(at) {
            self.commit(at, &[Change::Remove { uid, lost: false }], None);
        }
    }

    /// Kills a node and removes it from the cluster without a data handoff.
    ///
    /// The node that commits the removal must know every layout that the dead node knew. Otherwise,
    /// a new replica could have synchronized only with the dead node, as part of a layout change
    /// that the remaining replicas never learned about. The new replica would then miss writes that
    /// the remaining replicas acknowledge later.
    fn kill_and_remove_node(&mut self, at: usize) {
        let Some(victim) = self.random_member(at).filter(|victim| *victim != uid_for_node(at))
        else {
            return;
        };
        if self.nodes.iter().any(|node| node.is_dead || !node.registers.counts_toward_quorums()) {
            return;
        }
        let dying = node_index(victim);
        let ours = &self.nodes[at].history;
        if ours.merge(&self.nodes[dying].history).is_ok_and(|both| both != **ours) {
            return;
        }
        self.nodes[dying].is_dead = true;
        let change = [Change::Remove { uid: victim, lost: true }];
        // Occasionally accept the resulting data loss.
        let loses = self.has_too_many_dead_replicas();
        let is_allowed = !loses || (!self.is_linearizable() && self.rng.one_in(4));
        if !is_allowed || !self.commit(at, &change, None) {
            self.nodes[dying].is_dead = false;
            return;
        }
        self.has_lost_data |= loses;
        for key in 0..KEYS {
            // A write is lost if it reached only nodes that are replicas under a change that the
            // others have not learned of.
            let configs = self.nodes[at].history.configs(self.keyspace, self.keys[key]);
            let is_read =
                |one: &usize| configs.iter().any(|it| it.members.contains(&uid_for_node(*one)));
            let alive = (0..NODES).filter(|one| !self.nodes[*one].is_dead && is_read(one));
            let held = alive.fold(0, |held, one| held | self.nodes[one].copies[key]);
            let gone = self.nodes[dying].copies[key] & !held;
            let w = configs.iter().map(|it| it.w).max().unwrap_or_default();
            let by_w = (0..self.requested_w.len())
                .filter(|it| self.requested_w[*it].is_none_or(|of| of >= w));
            let kept = by_w.fold(0, |kept: WriteMask, write| kept | 1 << write) & self.acked[key];
            assert!(loses || kept & gone == 0, "{:b} of k{key} has {configs:?}", kept & gone);
            self.lost_writes[key] |= gone;
        }
        self.nodes[dying].is_up = false;
        self.clear_volatile_state(dying);
    }

    fn replace_node(&mut self, at: usize) {
        if let (Some(uid), Some(with)) = (self.random_member(at), self.pick_unused_node()) {
            self.commit(at, &[Change::Replace { uid, with, lost: false }], None);
        }
    }

    fn set_quorum(&mut self, at: usize) {
        let now = self.nodes[at].history.head().keyspace_by_id(self.keyspace);
        let now = now.expect("the keyspace should never be dropped").clone();
        // Sometimes change only R and W instead of N.
        let same_n = self.rng.one_in(3);
        let fits = |it: &&(u8, u8, u8)| (it.0 == now.n) != same_n && *it != &(now.n, now.w, now.r);
        let majority = |n: u8| (n, n / 2 + 1, n / 2 + 1);
        let fitting: Vec<(u8, u8, u8)> = match self.is_linearizable() {
            true => (2..=5).filter(|n| *n != now.n).map(majority).collect(),
            false => QUORUMS.iter().filter(fits).copied().collect(),
        };
        let Some((n, w, r)) = self.rng.try_pick(&fitting) else { return };
        self.commit(at, &[Change::SetKeyspace(Keyspace { n, w, r, ..now })], None);
    }

    /// Cancels an in-progress layout change and restores the previous replica placement.
    fn cancel_change(&mut self, at: usize) {
        let history = Arc::clone(&self.nodes[at].history);
        let of_one = |layout: &&Arc<Layout>| layout.parents().len() == 1;
        let layouts: Vec<&Arc<Layout>> = history.layouts().iter().filter(of_one).collect();
        let Some(of_op) = self.rng.try_pick(&layouts) else { return };
        let parent = of_op.parents()[0];
        let Some(before) = history.layouts().iter().find(|it| it.id() == parent) else { return };
        let (head, mut undo) = (history.head(), Vec::new());
        for member in before.members().iter().filter(|it| of_op.member(it.uid).is_none()) {
            if head.member(member.uid).is_none() && !self.nodes[node_index(member.uid)].is_dead {
                undo.push(Change::Add(member.clone()));
            }
        }
        for uid in of_op.members().iter().map(|it| it.uid) {
            if before.member(uid).is_none() && head.member(uid).is_some() {
                undo.push(Change::Remove { uid, lost: false });
            }
        }
        let policy = |layout: &Layout| {
            let policy =
                layout.keyspace_by_id(self.keyspace).expect("the keyspace should never be dropped");
            Keyspace { stamp: 0, ..policy.clone() }
        };
        if policy(before) != policy(of_op) {
            undo.push(Change::SetKeyspace(policy(before)));
        }
        if !undo.is_empty() {
            self.commit(at, &undo, Some(before));
        }
    }
}
