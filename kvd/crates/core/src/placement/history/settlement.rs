//! Decides when the newest layout settles, so that the older ones can be pruned.

use super::{History, KeyspacePartition, RebalanceControl, ReplicaConfig, SettledLayout};
use crate::id::Uid;
use std::collections::BTreeSet;

/// The amount added to the logical clock of the rebalancing settings when they are reset at the end
/// of a layout transition. The increment is large so that the reset wins over any concurrent update
/// that another node made for the finished transition.
const SETTLE_STAMP_INCREMENT: u64 = 1 << 16;

/// The reports that settlement may do without. Safety does not depend on their accuracy.
#[derive(Clone, Debug, Default)]
pub struct Exemptions {
    /// The members that are down.
    pub absent: BTreeSet<Uid>,
    /// Whether live members with a pending handoff become former holders instead of being awaited.
    pub skips_handoffs: bool,
}

/// Decides whether the newest layout can settle, and which nodes it waits for.
#[derive(Clone, Copy, Debug)]
pub struct Settlement<'a> {
    pub(super) history: &'a History,
}

impl Settlement<'_> {
    /// Returns whether all transitions to the newest layout are complete:
    ///
    /// - Every older config is retired.
    /// - Every new replica and every live replica has synced.
    /// - Every live member has acknowledged the layout, and no [`super::WaitReason`] applies to the others.
    pub fn can_settle(self, exemptions: &Exemptions) -> bool {
        // Check the members first, because listing the partitions examines the whole ring.
        self.has_required_reports(exemptions)
            && self
                .history
                .transitions()
                .partitions_in_transition()
                .iter()
                .all(|it| self.has_moved(*it, exemptions))
    }

    /// Returns whether node `uid` has yet to acknowledge the newest layout or to hand off data.
    pub fn is_awaiting(self, uid: Uid) -> bool {
        !(self.history.has_acknowledged_head(uid) && self.history.holders().has_handed_off(uid))
    }

    fn has_required_reports(self, Exemptions { absent, skips_handoffs }: &Exemptions) -> bool {
        let is_exempt = |uid: Uid| {
            self.history.is_ordered()
                && (absent.contains(&uid)
                    || (*skips_handoffs && self.history.has_acknowledged_head(uid)))
        };
        let mut members = self.history.layouts.iter().flat_map(|layout| layout.members());
        !self.history.is_settled()
            && members.all(|it| {
                !self.is_awaiting(it.uid) || self.history.is_lost(it.uid) || is_exempt(it.uid)
            })
            && absent.iter().all(|uid| self.find_acknowledgement_reason(*uid, absent).is_none())
    }

    fn has_moved(self, (keyspace, partition): KeyspacePartition, exemptions: &Exemptions) -> bool {
        let configs = self.history.partition_configs(keyspace, partition);
        let Some((newest, earlier)) = configs.split_last() else { return true };
        // An absent replica that keeps the partition has merely missed some writes.
        let is_exempt = |uid: Uid| {
            self.history.is_ordered()
                && newest.is_readable
                && exemptions.absent.contains(&uid)
                && !ReplicaConfig::is_new_replica(uid, earlier)
        };
        let is_done =
            |uid: &Uid| newest.synced.contains(uid) || newest.lost.contains(uid) || is_exempt(*uid);
        let needs_sync = !newest.initial && self.history.head().keyspace_by_id(keyspace).is_some();
        earlier.iter().all(|config| config.is_retired)
            && (!needs_sync || newest.members.iter().all(is_done))
    }
}

impl History {
    /// Marks the newest layout as settled if [`Settlement::can_settle`] allows it, and returns whether it did.
    pub fn settle(&mut self, now_ms: u64, exemptions: &Exemptions) -> bool {
        self.settlement().can_settle(exemptions) && self.settle_now(now_ms)
    }

    /// Settles the newest layout like [`Self::settle`], but checks only the given partitions. Used
    /// by simulations that model only part of the ring.
    pub fn settle_among(
        &mut self,
        now_ms: u64,
        exemptions: &Exemptions,
        parts: impl IntoIterator<Item = KeyspacePartition>,
    ) -> bool {
        self.settlement().has_required_reports(exemptions)
            && parts.into_iter().all(|it| self.settlement().has_moved(it, exemptions))
            && self.settle_now(now_ms)
    }

    fn settle_now(&mut self, now_ms: u64) -> bool {
        let settled = SettledLayout {
            at_ms: now_ms,
            past: Vec::new(),
            former_holders: self.holders().collect_former_holders(),
            former_replicas: self.holders().collect_former_replicas(),
        };
        self.settled.insert(self.head().id(), settled);
        // The settings applied to the transition that just ended. Reset them so that the next
        // change does not start paused.
        let stamp = self.control.stamp.saturating_add(SETTLE_STAMP_INCREMENT);
        self.control = RebalanceControl { stamp, ..RebalanceControl::default() };
        self.prune();
        *self = self.clone().with_undecided(&Default::default());
        true
    }
}
