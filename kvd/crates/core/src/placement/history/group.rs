//! Quorum groups: the replicas of a config among which R and W are counted.

use super::ReplicaConfig;
use crate::id::Uid;
use crate::placement::region::RegionId;

/// The replicas of one config that form quorums together.
#[derive(Clone, Copy, Debug)]
pub struct QuorumGroup<'a> {
    pub(super) config: &'a ReplicaConfig,
    /// The region of the replicas, or `None` if they span several regions.
    pub region: Option<&'a RegionId>,
    /// The replicas.
    pub members: &'a [Uid],
}

impl<'a> QuorumGroup<'a> {
    /// Returns the replicas that have not been removed as dead.
    pub fn surviving_members(&self) -> impl Iterator<Item = Uid> + use<'a> {
        let lost = &self.config.lost;
        self.members.iter().copied().filter(move |uid| !lost.contains(uid))
    }

    /// Returns the replicas that still serve reads.
    pub fn readable_members(&self) -> impl Iterator<Item = Uid> + use<'a> {
        let closed = &self.config.closed;
        self.surviving_members().filter(move |uid| !closed.contains(uid))
    }

    /// Returns the group's read quorum.
    pub fn r(&self) -> u8 {
        self.config.r.min(self.members.len() as u8)
    }

    /// Returns the group's write quorum.
    pub fn w(&self) -> u8 {
        self.config.w.min(self.members.len() as u8)
    }

    /// Caps a quorum at the number of replicas that have not been removed as dead.
    pub fn cap_quorum(&self, requested: u8) -> u8 {
        requested.min(self.surviving_members().count() as u8)
    }

    /// Returns N - W + 1, the number of replicas that together are guaranteed to hold every write
    /// that the group acknowledged.
    pub fn full_sync_quorum(&self) -> usize {
        self.members.len() + 1 - usize::from(self.w())
    }

    /// Returns whether fewer than W replicas were removed as dead, so that the group still holds
    /// every write that it acknowledged.
    pub fn is_intact(&self) -> bool {
        self.surviving_members().count() >= self.full_sync_quorum()
    }

    /// Returns whether this group still serves reads for a region in which every replica of `later`
    /// has been removed as dead. This group may then hold the only copies.
    pub(super) fn outlives(&self, later: QuorumGroup<'_>) -> bool {
        self.region.zip(later.region).is_none_or(|(own, other)| own == other)
            && later.surviving_members().next().is_none()
            && self.readable_members().next().is_some()
            && !self.config.is_retired
    }

    /// Returns the minimum number of replicas that a new replica must synchronize from. This is
    /// N - W + 1, capped at the number of replicas that have not been removed as dead.
    pub(super) fn sync_quorum(&self) -> usize {
        self.full_sync_quorum().min(self.surviving_members().count())
    }

    /// Returns whether enough replicas are synced for the group to serve reads.
    ///
    /// This is true once W replicas are synced, because any read quorum with R + W > N then
    /// includes a synced replica. It is also true once every replica is either synced or removed as
    /// dead. A replica that was removed after syncing still counts toward W, so that a readable
    /// configuration never becomes unreadable.
    pub(super) fn has_enough_synced(&self) -> bool {
        let is_synced = |uid: &Uid| self.config.synced.contains(uid);
        self.members.iter().filter(|uid| is_synced(uid)).count() >= self.threshold(self.config)
            || self.surviving_members().all(|uid| is_synced(&uid))
    }

    /// Returns whether enough replicas are closed or dead that too few remain for a read. `next` is the
    /// config that succeeds this group's config.
    pub(super) fn is_closed(&self, next: &ReplicaConfig) -> bool {
        self.members.len() - self.readable_members().count() >= self.threshold(next)
    }

    /// Returns whether R + W > N.
    fn has_overlapping_quorums(&self) -> bool {
        usize::from(self.r() + self.w()) > self.members.len()
    }

    /// Returns the number of replicas that must sync or close in the transition to `target`. This is W.
    /// If the quorums do not overlap, it is at least half of the replicas, which keeps the requests
    /// consistent that ask for majorities.
    pub(super) fn threshold(&self, target: &ReplicaConfig) -> usize {
        match target.is_ordered && !self.has_overlapping_quorums() {
            true => self.members.len().div_ceil(2).max(self.w().into()),
            false => self.w().into(),
        }
    }

    /// Returns the number of replicas that a member of `target` must synchronize with. If neither group
    /// has overlapping quorums, reads may miss writes anyway, so half of the replicas are sufficient.
    /// They must include one that has a complete copy.
    pub(super) fn sync_quorum_for(&self, target: QuorumGroup<'_>) -> usize {
        if !target.config.is_ordered
            || self.has_overlapping_quorums()
            || target.has_overlapping_quorums()
        {
            return self.sync_quorum();
        }
        let incomplete = self.members.iter().filter(|uid| !self.config.has_complete_copy(**uid));
        self.members.len().div_ceil(2).max(incomplete.count() + 1).min(self.sync_quorum())
    }

    /// Returns whether the replicas that are not `informed` are too few for a read or a write.
    pub(super) fn is_fenced(&self, is_informed: impl Fn(Uid) -> bool) -> bool {
        let uninformed = self.surviving_members().filter(|uid| !is_informed(*uid));
        uninformed.count() < self.cap_quorum(self.r().min(self.w())).max(1).into()
    }
}
