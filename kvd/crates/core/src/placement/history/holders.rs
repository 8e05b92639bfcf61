//! Determines which nodes may store a key, if it is linearizable or the cluster limits the number
//! of fallbacks.
//!
//! A tombstone can be collected only if no node still stores the deleted value. With a fallback
//! limit, it is enough to query the partition's *holders*: its replicas and fallbacks in the active
//! layouts. `docs/internals/repair.md` gives the rules and the safety argument.

use super::{History, PartitionSet};
use crate::id::{KeyspaceId, Uid};
use crate::placement::holders::find_holders;
use proto_base::token::Token;
use std::collections::BTreeSet;

/// Decides which nodes may store a key, and which may still store one.
#[derive(Clone, Copy, Debug)]
pub struct Holders<'a> {
    pub(super) history: &'a History,
}

impl Holders<'_> {
    /// Returns whether any active layout limits the number of fallbacks.
    pub fn limits_fallbacks(self) -> bool {
        self.history.layouts.iter().any(|layout| layout.fallbacks_max().is_some())
    }

    /// Returns whether every active layout limits the number of fallbacks. Otherwise, any member may
    /// hold a hint for any key.
    pub fn has_bounded_holders(self) -> bool {
        self.history.layouts.iter().all(|layout| layout.fallbacks_max().is_some())
    }

    /// Returns whether any keys are restricted to their holders. See [`Self::may_store`].
    pub fn restricts_keys(self) -> bool {
        self.limits_fallbacks() || self.has_linearizable_keyspace()
    }

    /// Returns whether a tombstone of `keyspace` can be collected without querying every member.
    pub fn has_bounded_holders_for(self, keyspace: KeyspaceId) -> bool {
        self.has_bounded_holders()
            || (keyspace.is_linearizable() && self.former_replicas().is_some())
    }

    /// Returns whether node `uid` may store a new copy of a key, or a hint for it.
    ///
    /// A fallback must be a holder in every active layout. A tombstone collector that does not know
    /// the newest layout yet would not query a node that only the newest layout names.
    pub fn may_store(self, uid: Uid, keyspace: KeyspaceId, token: Token) -> bool {
        if keyspace.is_linearizable() && self.history.is_foreign_key(uid, keyspace, token) {
            return false;
        }
        if !self.limits_fallbacks() {
            return true;
        }
        let mut holders =
            self.history.layouts.iter().filter_map(|it| find_holders(it, keyspace, token));
        !self.history.change_points(keyspace).is_empty()
            && (!self.history.is_foreign_key(uid, keyspace, token)
                || holders.all(|it| it.contains(&uid)))
    }

    /// Returns whether node `uid` may keep a hint for a key once the newest layout has settled.
    pub fn may_keep_hint(self, uid: Uid, keyspace: KeyspaceId, token: Token) -> bool {
        find_holders(self.history.head(), keyspace, token)
            .is_none_or(|holders| holders.contains(&uid))
    }

    /// Returns the nodes that must confirm the collection of a key's tombstone, or `None` if the
    /// tombstone must be kept until a layout transition completes.
    pub fn find_tombstone_holders(
        self,
        keyspace: KeyspaceId,
        token: Token,
    ) -> Option<BTreeSet<Uid>> {
        if !self.has_bounded_holders_for(keyspace) {
            let members = self.history.head().members().iter().map(|member| member.uid);
            return self.history.is_settled().then(|| members.collect());
        }
        let (layouts, bits) = (self.history.layouts.iter(), self.history.partition_bits());
        let holds = |(uid, partitions): (&Uid, &PartitionSet)| {
            partitions.contains(bits, token.partition(bits)).then_some(*uid)
        };
        let holders: BTreeSet<Uid> = match self.former_replicas() {
            Some(former) if keyspace.is_linearizable() => {
                let configs = self.history.configs(keyspace, token);
                let replicas = configs.iter().flat_map(|config| config.members.iter().copied());
                replicas.chain(former.iter().filter_map(holds)).collect()
            }
            _ => {
                let holders = layouts.filter_map(|it| find_holders(it, keyspace, token)).flatten();
                holders.chain(self.former_holders().filter_map(holds)).collect()
            }
        };
        // A holder that was removed as dead may be alive behind a network partition, and may have
        // passed its hints to the replicas of a layout that this node does not know.
        let is_complete = !holders.iter().any(|uid| self.history.is_lost(*uid));
        (is_complete && self.history.has_single_config(keyspace, token)).then_some(holders)
    }

    /// Returns whether node `uid` is known to store nothing that the newest layout forbids. A leaving
    /// node reports its handoff by acknowledging the layout instead.
    pub fn has_handed_off(self, uid: Uid) -> bool {
        let head = self.history.head();
        let keeps_holders =
            || self.history.layouts.iter().all(|it| head.differs_only_by_keyspace_list(it));
        let is_former_holder =
            || self.history.settled.values().any(|it| it.former_holders.contains_key(&uid));
        head.fallbacks_max().is_none()
            || self.history.handed_off.get(&uid) == Some(&head.id())
            || head.member(uid).is_none()
            || (!is_former_holder()
                && (self.history.is_settled()
                    || *self.history.index.keeps_holders.get_or_init(keeps_holders)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::Change;
    use crate::placement::layout::samples::sample_layout;
    use std::collections::BTreeMap;

    fn apply(history: &History, change: Change) -> History {
        let child = history.head().with_changes(&[change], Vec::new(), None).unwrap();
        history.with_child(child).unwrap()
    }

    fn start_limiting() -> History {
        apply(&History::new(sample_layout(&[1; 20], 1)), Change::FallbacksMax(Some(2)))
    }

    #[test]
    fn limit_takes_effect_only_after_every_member_has_handed_off() {
        let mut history = start_limiting();
        let keyspace = history.head().keyspace("default").unwrap().id();
        for member in history.members() {
            history = history.with_closed(member.uid).unwrap();
        }
        for member in history.members() {
            assert!(!history.settle(1, &Default::default()));
            assert_eq!(history.holders().find_tombstone_holders(keyspace, Token(0)), None);
            let entry = BTreeMap::from([(member.uid, history.head().id())]);
            history = history.merge(&history.clone().with_handed_off(&entry)).unwrap();
        }
        assert!(history.settle(1, &Default::default()));
        assert_eq!(history.holders().find_tombstone_holders(keyspace, Token(0)).unwrap().len(), 5);
    }

    #[test]
    fn fallback_that_was_removed_as_dead_blocks_collection_until_the_removal_settles() {
        let before = History::new((**start_limiting().head()).clone());
        let keyspace = before.head().keyspace("default").unwrap().id();
        let uid = find_holders(before.head(), keyspace, Token(0)).unwrap()[3];
        let during = apply(&before, Change::Remove { uid, lost: true });
        assert!(during.has_single_config(keyspace, Token(0)));
        assert_eq!(during.holders().find_tombstone_holders(keyspace, Token(0)), None);
    }

    #[test]
    fn every_node_that_may_store_a_key_is_queried_before_during_and_after_a_transition() {
        let before = History::new((**start_limiting().head()).clone());
        let during = apply(&before, Change::Remove { uid: before.members()[0].uid, lost: false });
        let after = History::new((**during.head()).clone());
        let (keyspace, mut changed) = (before.head().keyspace("default").unwrap().id(), 0);
        for partition in 0..before.head().partitions() {
            let token = Token::range(partition, before.partition_bits()).0;
            let [old, both, new] = [&before, &during, &after]
                .map(|it| it.holders().find_tombstone_holders(keyspace, token));
            assert_eq!(both.is_some(), during.configs(keyspace, token).len() == 1);
            let (Some(old), Some(both), Some(new)) = (old, both, new) else { continue };
            let members = during.members().into_iter().map(|member| member.uid);
            let storing = members.filter(|uid| during.holders().may_store(*uid, keyspace, token));
            assert_eq!(BTreeSet::from_iter(storing), &old & &new);
            assert_eq!(both, &old | &new);
            changed += usize::from(old != new);
        }
        assert!(changed > 0);
        assert!(!before.holders().may_store(before.members()[0].uid, KeyspaceId(1), Token(0)));
    }
}
