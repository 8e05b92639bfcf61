//! The state of automatic re-replication. `health::rereplication` decides the changes.

use super::{Layout, LayoutError, Member, RegionId};
use crate::id::Uid;
use std::collections::BTreeMap;

/// A node relapses if it is marked out again within this time after it was marked in.
const RELAPSE_WITHIN_MS: u64 = 24 * 3_600_000;
/// The number of relapses after which the return delay stops doubling.
const RELAPSES_MAX: u8 = 6;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Outages {
    pub(super) out_after_ms: u64,
    pub(super) nodes: BTreeMap<Uid, NodeOutage>,
}

/// The effects of a member's outages on its share of the partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NodeOutage {
    /// Whether the member's partitions were assigned to other nodes.
    pub is_out: bool,
    /// Whether the planner deferred some moves because the member was down.
    pub has_deferred_moves: bool,
    /// The end of the maintenance hold, in Unix milliseconds, or 0.
    pub held_until_ms: u64,
    /// The time at which the member was last marked in, in Unix milliseconds, or 0.
    pub returned_at_ms: u64,
    /// The number of consecutive relapses.
    pub relapses: u8,
}

/// A change to the state of automatic re-replication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutageChange {
    /// Sets the downtime after which a member is marked out, in milliseconds. 0 disables this.
    OutAfter(u64),
    /// Sets the end of a member's maintenance hold. 0 releases the hold.
    Hold { uid: Uid, until_ms: u64 },
    /// Assigns a member's partitions to other nodes.
    MarkOut { uid: Uid, now_ms: u64 },
    /// Gives a member its share of the partitions back.
    MarkIn { uid: Uid, now_ms: u64 },
}

impl Outages {
    /// Applies a change, and returns whether the partition tables must be recomputed.
    pub(super) fn apply(&mut self, change: OutageChange) -> bool {
        match change {
            OutageChange::OutAfter(ms) => self.out_after_ms = ms,
            OutageChange::Hold { uid, until_ms } => self.node_mut(uid).held_until_ms = until_ms,
            OutageChange::MarkOut { uid, now_ms } => {
                let node = self.node_mut(uid);
                let is_relapse = node.returned_at_ms > 0
                    && now_ms.saturating_sub(node.returned_at_ms) < RELAPSE_WITHIN_MS;
                node.relapses =
                    if is_relapse { node.relapses.min(RELAPSES_MAX - 1) + 1 } else { 0 };
                node.is_out = true;
            }
            OutageChange::MarkIn { uid, now_ms } => {
                let node = self.node_mut(uid);
                (node.is_out, node.returned_at_ms) = (false, now_ms);
            }
        }
        matches!(change, OutageChange::MarkOut { .. } | OutageChange::MarkIn { .. })
    }

    pub(super) fn node_mut(&mut self, uid: Uid) -> &mut NodeOutage {
        self.nodes.entry(uid).or_default()
    }

    /// Removes the empty records, and those of nodes that are not in `members`.
    pub(super) fn compact(&mut self, members: &[Member]) {
        let is_member = |uid: &Uid| members.binary_search_by_key(uid, |it| it.uid).is_ok();
        self.nodes.retain(|uid, node| is_member(uid) && *node != NodeOutage::default());
    }
}

impl Layout {
    /// Sets the downtime after which a member is marked out, in the first layout of a new cluster.
    pub fn with_out_after(mut self, ms: u64) -> Result<Self, LayoutError> {
        self.outages.out_after_ms = ms;
        self.finalize()
    }

    /// Returns the downtime after which a member is marked out, or `None` if that is disabled.
    pub fn out_after_ms(&self) -> Option<u64> {
        Some(self.outages.out_after_ms).filter(|ms| *ms > 0)
    }

    /// Returns the outage record of a member.
    pub fn outage(&self, uid: Uid) -> NodeOutage {
        self.outages.nodes.get(&uid).copied().unwrap_or_default()
    }

    /// Returns the members whose return triggers rebalancing.
    pub fn awaited_members(&self) -> impl Iterator<Item = Uid> {
        let awaited =
            self.outages.nodes.iter().filter(|(_, it)| it.is_out || it.has_deferred_moves);
        awaited.map(|(uid, _)| *uid)
    }

    /// Returns the members of `region` that are not out, or all of them if fewer than `n` remain.
    pub(super) fn assignable_members(&self, region: &RegionId, n: u8) -> Vec<Member> {
        let mut members = self.members_in(region);
        members.retain(|member| !self.outage(member.uid).is_out);
        if members.len() < n.into() { self.members_in(region) } else { members }
    }
}
