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
        self.members.iter().filter(|uid| is_synced(uid)).count() >= self.w().into()
            || self.surviving_members().all(|uid| is_synced(&uid))
    }

    /// Returns whether at least W replicas are closed or dead, so that too few remain for a read.
    pub(super) fn is_closed(&self) -> bool {
        self.members.len() - self.readable_members().count() >= self.w().into()
    }
}
