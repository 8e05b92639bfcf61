//! The checks with which a replica rejects requests that are based on outdated layouts.

use super::{History, ReplicaConfig};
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

/// Decides whether a request is based on current layouts, and when a truncation takes effect.
#[derive(Clone, Copy, Debug)]
pub struct Fencing<'a> {
    pub(super) history: &'a History,
}

impl Fencing<'_> {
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
        self,
        theirs: LayoutId,
        sets: &[LayoutId],
        keyspace: KeyspaceId,
        token: Token,
    ) -> ConfigCoverage {
        if self.history.is_settled() && theirs == self.history.head().id() {
            return ConfigCoverage::Known;
        }
        let Some(at) = self.history.position(theirs) else {
            return if self.history.is_past(theirs) {
                ConfigCoverage::Stale
            } else {
                ConfigCoverage::Ahead
            };
        };
        if self.history.is_dropped(keyspace) {
            return ConfigCoverage::Stale;
        }
        let known = |config: &ReplicaConfig| {
            let is_ancestor = |origin| self.history.has_ancestor(at, origin);
            sets.contains(&config.origin)
                || self.history.position(config.origin).is_some_and(is_ancestor)
        };
        let active = self.history.configs(keyspace, token);
        let mut active = active.iter().filter(|config| !config.is_retired);
        if active.all(known) { ConfigCoverage::Known } else { ConfigCoverage::Stale }
    }

    /// Checks whether node `me` may serve reads and anti-entropy requests for a key. `under`
    /// identifies the layout that the requester used to select replicas.
    pub fn check_read(
        self,
        me: Uid,
        under: LayoutId,
        keyspace: KeyspaceId,
        token: Token,
    ) -> ConfigCoverage {
        if self.history.layouts.len() == 1 && under == self.history.head().id() {
            return ConfigCoverage::Known;
        }
        if self.history.position(under).is_none() {
            return if self.history.is_past(under) {
                ConfigCoverage::Stale
            } else {
                ConfigCoverage::Ahead
            };
        }
        match self
            .history
            .config_at(under, keyspace, token)
            .filter(|_| !self.history.is_dropped(keyspace))
        {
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
        self,
        me: Uid,
        origin: LayoutId,
        under: LayoutId,
        keyspace: KeyspaceId,
        token: Token,
    ) -> ConfigCoverage {
        match self.history.contains_layout(origin) {
            true => self.check_read(me, under, keyspace, token),
            false => ConfigCoverage::Ahead,
        }
    }

    /// Returns whether a copy that was read at `epoch` may come from a node that has since been
    /// removed as dead. Such a node is not asked about tombstones, so its values may have been
    /// deleted. If all members are queried, collection waits until the sender has learned of the
    /// removal.
    pub fn predates_dead_removal(self, keyspace: KeyspaceId, epoch: u64) -> bool {
        let head = self.history.head();
        epoch < head.depth()
            && (keyspace.is_linearizable() || self.history.holders().limits_fallbacks())
            && head.removed().values().any(|it| it.lost && it.stamp > epoch)
    }
}
