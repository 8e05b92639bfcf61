//! The simulated replica request handlers, modelled on
//! `kvd/crates/cluster/src/replica/handlers.rs`.

use super::*;
use kvd_core::placement::history::ConfigCoverage;

impl Sim {
    /// Stores a write, and then checks whether the acknowledgement may count toward the write
    /// quorum.
    pub(super) fn on_store_request(
        &mut self,
        from: usize,
        to: usize,
        op: u64,
        key: usize,
        copy: WriteMask,
        known: KnownLayouts,
    ) {
        self.nodes[to].copies[key] |= copy;
        let mut covers = self.check_write(to, key, &known);
        if covers == ConfigCoverage::Ahead && self.exchange_layouts(to, from) {
            covers = self.check_write(to, key, &known);
        }
        let is_stale = covers != ConfigCoverage::Known && self.bug != Some(Bug::StaleAccepted);
        self.trace_event(|_| {
            format!("n{to} stores k{key} {copy:b} from n{from}, op {op}: {covers:?}")
        });
        self.send(to, from, Message::StoreResponse { op, is_stale });
    }

    pub(super) fn check_write(
        &self,
        at: usize,
        key: usize,
        known: &KnownLayouts,
    ) -> ConfigCoverage {
        self.nodes[at].history.fencing().check_write(
            known.0,
            &known.1,
            self.keyspace,
            self.keys[key],
        )
    }

    /// Handles a read request. The replica returns its data only if it still serves reads for the
    /// layout given in `under`.
    pub(super) fn on_read_request(
        &mut self,
        from: usize,
        to: usize,
        op: u64,
        key: usize,
        under: LayoutId,
    ) {
        let copy = self.read_copy_if_allowed(from, to, key, under);
        self.trace_event(|_| {
            format!("n{to} serves a read of k{key} to n{from}, op {op}: {copy:?}")
        });
        self.send(to, from, Message::ReadResponse { op, copy });
    }

    pub(super) fn read_copy_if_allowed(
        &mut self,
        from: usize,
        to: usize,
        key: usize,
        under: LayoutId,
    ) -> Option<WriteMask> {
        let mut may = self.check_read(to, key, under);
        if may == ConfigCoverage::Ahead && self.exchange_layouts(to, from) {
            may = self.check_read(to, key, under);
        }
        (may == ConfigCoverage::Known).then(|| self.nodes[to].copies[key])
    }

    fn check_read(&self, at: usize, key: usize, under: LayoutId) -> ConfigCoverage {
        self.nodes[at].history.fencing().check_read(
            uid_for_node(at),
            under,
            self.keyspace,
            self.keys[key],
        )
    }

    /// Handles a synchronization request. As in the daemon, the replica's eligibility as a sync
    /// source is checked both before and after the transfer.
    pub(super) fn on_sync_request(&mut self, from: usize, to: usize, request: moves::SyncMessage) {
        let key = request.key;
        if request.stage == moves::SyncStage::Promises {
            let copy = Some(self.read_key_copy(to, key));
            return self.send(to, from, Message::SyncResponse { compare: request, copy });
        }
        self.merge_copy(to, key, &request.copy);
        let may = |sim: &Self| {
            let key = sim.keys[request.key];
            sim.nodes[to].history.fencing().check_sync_source(
                uid_for_node(to),
                request.origin,
                request.under,
                sim.keyspace,
                key,
            )
        };
        if may(self) == ConfigCoverage::Ahead {
            self.exchange_layouts(to, from);
        }
        let has_lost_data =
            !self.nodes[to].registers.counts_toward_quorums() && !request.partner_lost_data;
        let may = may(self) == ConfigCoverage::Known && !has_lost_data;
        let copy = may.then(|| self.read_key_copy(to, key));
        self.trace_event(|_| {
            format!("n{to} serves a sync request from n{from}: {request:?} {copy:?}")
        });
        self.send(to, from, Message::SyncResponse { compare: request, copy });
    }
}
