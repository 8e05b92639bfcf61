//! The simulated replica request handlers, modelled on
//! `kvd/crates/cluster/src/replica/handlers.rs`.

use super::*;
use kvd_core::placement::history::Coverage;

impl Sim {
    /// Stores a write and then checks whether it may count toward the quorum.
    pub(super) fn store(
        &mut self,
        (from, to): (usize, usize),
        op: u64,
        (key, copy): (usize, Held),
        known: Known,
    ) {
        self.nodes[to].copies[key] |= copy;
        let mut covers = self.covers(to, key, &known);
        if covers == Coverage::Ahead && self.exchange(to, from) {
            covers = self.covers(to, key, &known);
        }
        let is_stale = covers != Coverage::Known && self.bug != Some(Bug::StaleAccepted);
        self.note(|_| format!("n{to} stores k{key} {copy:b} from n{from}, op {op}: {covers:?}"));
        self.send(to, from, Body::Stored { op, is_stale });
    }

    pub(super) fn covers(&self, at: usize, key: usize, known: &Known) -> Coverage {
        self.nodes[at].history.covers((known.0, &known.1), self.keyspace, self.keys[key])
    }

    /// Responds with the replica's copy, if it still serves reads under that layout's config.
    pub(super) fn read(
        &mut self,
        (from, to): (usize, usize),
        op: u64,
        key: usize,
        under: LayoutId,
    ) {
        let copy = self.copy_under((from, to), key, under);
        self.note(|_| format!("n{to} serves a read of k{key} to n{from}, op {op}: {copy:?}"));
        self.send(to, from, Body::Copy { op, copy });
    }

    pub(super) fn copy_under(
        &mut self,
        (from, to): (usize, usize),
        key: usize,
        under: LayoutId,
    ) -> Option<Held> {
        let mut may = self.may_read(to, key, under);
        if may == Coverage::Ahead && self.exchange(to, from) {
            may = self.may_read(to, key, under);
        }
        (may == Coverage::Known).then(|| self.nodes[to].copies[key])
    }

    fn may_read(&self, at: usize, key: usize, under: LayoutId) -> Coverage {
        self.nodes[at].history.may_read(uid(at), under, self.keyspace, self.keys[key])
    }

    /// Handles a synchronization request. As in the daemon, the replica's eligibility as a sync
    /// source is checked both before and after the transfer.
    pub(super) fn compare(&mut self, (from, to): (usize, usize), compare: moves::Compare) {
        let key = compare.key;
        if compare.stage == moves::Stage::Promises {
            let copy = Some(self.copy(to, key));
            return self.send(to, from, Body::Compared { compare, copy });
        }
        self.take_in(to, key, &compare.copy);
        let may = |sim: &Self| {
            let (of, key) = ((compare.origin, compare.under), sim.keys[compare.key]);
            sim.nodes[to].history.may_compare(uid(to), of, sim.keyspace, key)
        };
        if may(self) == Coverage::Ahead {
            self.exchange(to, from);
        }
        let has_lost_data = !self.nodes[to].registers.has_vote() && !compare.is_lossy;
        let may = may(self) == Coverage::Known && !has_lost_data;
        let copy = may.then(|| self.copy(to, key));
        self.note(|_| format!("n{to} serves a sync request from n{from}: {compare:?} {copy:?}"));
        self.send(to, from, Body::Compared { compare, copy });
    }
}
