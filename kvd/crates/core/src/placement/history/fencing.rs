//! The checks with which a replica rejects requests that are based on outdated layouts.

use super::{BitSet, History, ReplicaConfig};
use crate::id::{KeyspaceId, LayoutId, Uid};
use proto_base::token::Token;

/// The result of comparing a coordinator's view of a partition's replica configs with this node's
/// view.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigCoverage {
    /// The coordinator knows every active replica configuration.
    Known,
    /// The coordinator is missing an active replica configuration, or uses one that is no longer
    /// active.
    Stale,
    /// The coordinator uses a layout that this node has not received yet.
    Ahead,
}

impl History {
    /// Checks whether a coordinator's write covers every replica configuration that this node
    /// considers active for the key. If it does not, the write must not count toward a quorum.
    ///
    /// `theirs` is the coordinator's newest layout. `sets` identifies the configurations that the
    /// coordinator writes to, each by the ID of the layout that introduced it.
    ///
    /// Layout order does not imply ancestry: a layout that merges changes {A, B, C} sorts after one
    /// that merges {A, B}, but need not descend from it. The coordinator may therefore be missing a
    /// layout that sorts before `theirs`. It is assumed to know only `theirs`, the ancestors of
    /// `theirs`, and the layouts in `sets`.
    pub fn check_write(
        &self,
        (theirs, sets): (LayoutId, &[LayoutId]),
        keyspace: KeyspaceId,
        token: Token,
    ) -> ConfigCoverage {
        if self.is_settled() && theirs == self.head().id() {
            return ConfigCoverage::Known;
        }
        let Some(at) = self.position(theirs) else {
            return if self.is_past(theirs) {
                ConfigCoverage::Stale
            } else {
                ConfigCoverage::Ahead
            };
        };
        if self.is_dropped(keyspace) {
            return ConfigCoverage::Stale;
        }
        let known = |config: &ReplicaConfig| {
            let is_ancestor = |origin| self.has_ancestor(at, origin);
            sets.contains(&config.origin) || self.position(config.origin).is_some_and(is_ancestor)
        };
        let active = self.configs(keyspace, token);
        let mut active = active.iter().filter(|config| !config.is_retired);
        if active.all(known) { ConfigCoverage::Known } else { ConfigCoverage::Stale }
    }

    /// Returns whether the layout at index `ancestor` is the layout at index `at` or one of its
    /// ancestors.
    pub(super) fn has_ancestor(&self, at: usize, ancestor: usize) -> bool {
        // Fast path: each layout in between is the only parent of the next one.
        let is_in_chain = |at: usize| self.layouts[at].parents() == [self.layouts[at - 1].id()];
        if ancestor <= at && (ancestor + 1..=at).all(is_in_chain) {
            return true;
        }
        let (mut ancestry, mut to_visit) = (BitSet::from_iter([at]), vec![at]);
        while let Some(at) = to_visit.pop() {
            let layout = &self.layouts[at];
            let past = self.settled.get(&layout.id()).into_iter().flat_map(|it| &it.past);
            let before = layout.parents().iter().copied().chain(past.map(|past| past.id));
            let before = before.filter_map(|id| self.position(id));
            to_visit.extend(before.filter(|one| ancestry.insert(*one)));
        }
        ancestry.contains(ancestor)
    }

    /// Checks whether node `me` may serve reads and anti-entropy requests for a key. `under`
    /// identifies the layout that the requester used to select replicas.
    pub fn check_read(
        &self,
        me: Uid,
        under: LayoutId,
        keyspace: KeyspaceId,
        token: Token,
    ) -> ConfigCoverage {
        if self.layouts.len() == 1 && under == self.head().id() {
            return ConfigCoverage::Known;
        }
        if self.position(under).is_none() {
            return if self.is_past(under) { ConfigCoverage::Stale } else { ConfigCoverage::Ahead };
        }
        match self.config_at(under, keyspace, token).filter(|_| !self.is_dropped(keyspace)) {
            Some(config) if config.is_retired || config.closed.contains(&me) => {
                ConfigCoverage::Stale
            }
            Some(_) => ConfigCoverage::Known,
            None => ConfigCoverage::Stale,
        }
    }

    /// Checks whether node `me` may act as a sync source for a new replica configuration. `origin`
    /// is the layout that introduced the new configuration, and `under` is the layout of the source
    /// configuration.
    ///
    /// The node must already know the new configuration. Otherwise, it could keep acknowledging
    /// writes that the new replicas never receive.
    pub fn check_sync_source(
        &self,
        me: Uid,
        (origin, under): (LayoutId, LayoutId),
        keyspace: KeyspaceId,
        token: Token,
    ) -> ConfigCoverage {
        match self.contains_layout(origin) {
            true => self.check_read(me, under, keyspace, token),
            false => ConfigCoverage::Ahead,
        }
    }

    /// Returns whether a copy that was read at `epoch` may come from a node that has since been removed
    /// as dead. Such a node is not asked about tombstones, so its values may have been deleted. Without
    /// a fallback limit, collection waits until the sender has learned of the removal.
    pub fn predates_dead_removal(&self, epoch: u64) -> bool {
        let head = self.head();
        epoch < head.depth()
            && self.limits_fallbacks()
            && head.removed().values().any(|it| it.lost && it.stamp > epoch)
    }
}
