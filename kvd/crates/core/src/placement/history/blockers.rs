//! Determines which absent members a transition must wait for, and why.

use super::Settlement;
use super::{History, QuorumGroup, ReplicaConfig};
use crate::id::{KeyspaceId, Uid};
use crate::placement::holders::find_holders;
use crate::placement::layout::Layout;
use proto_base::token::Token;
use std::collections::BTreeSet;

/// The reason why a layout cannot settle without a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum WaitReason {
    /// The member may hold a concurrent layout. See [`History::is_ordered`].
    Unordered,
    /// The member is joining.
    Joining,
    /// The member is leaving, and may store the only copy of a write.
    Leaving,
    /// Too few voters have stored the layout.
    Majority,
    /// The member must receive a partition of the keyspace.
    NewReplica(KeyspaceId),
    /// Too few other replicas are up to move a partition of the keyspace.
    Quorum(KeyspaceId),
    /// The member could still serve a dropped or truncated keyspace.
    Unfenced(KeyspaceId),
    /// A partition gains a holder, and none of its previous holders knows this.
    UninformedHolders(KeyspaceId),
}

impl WaitReason {
    /// Returns a clause that completes "The operation waits for the node because".
    pub fn describe(self, history: &History) -> String {
        let name = |id| {
            let keyspace = history.layouts.iter().rev().find_map(|it| it.keyspace_by_id(id));
            keyspace.map_or("", |it| &it.name)
        };
        match self {
            Self::Unordered => {
                "every node must confirm a change until all have confirmed protocol level 10".into()
            }
            Self::Joining => "a joining node must confirm its membership".into(),
            Self::Leaving => "a leaving node must hand off its data".into(),
            Self::Majority => "a majority of the nodes must store the change".into(),
            Self::NewReplica(id) => {
                format!("the new replicas of keyspace {} must receive their data", name(id))
            }
            Self::Quorum(id) => {
                format!("too few other replicas are up for the quorums of keyspace {}", name(id))
            }
            Self::Unfenced(id) => format!(
                "an unreachable quorum could still serve the old data of keyspace {}",
                name(id)
            ),
            Self::UninformedHolders(id) => format!(
                "all replicas and fallbacks of a partition of keyspace {} are down",
                name(id)
            ),
        }
    }
}

impl Settlement<'_> {
    /// Returns why the newest layout cannot settle without `uid`, assuming that the members in
    /// `absent` stay down and all others do their part.
    pub fn find_wait_reason(self, uid: Uid, absent: &BTreeSet<Uid>) -> Option<WaitReason> {
        self.find_acknowledgement_reason(uid, absent).or_else(|| {
            self.history.transitions().partitions_in_transition_of(uid).iter().find_map(
                |&(keyspace, partition)| {
                    self.find_move_reason(
                        uid,
                        absent,
                        keyspace,
                        &self.history.partition_configs(keyspace, partition),
                    )
                },
            )
        })
    }

    /// Returns whether the live members have acknowledged the newest layout, and only the earlier
    /// transitions need the members in `absent`.
    pub fn is_blocked_only_by_earlier_layouts(self, absent: &BTreeSet<Uid>) -> bool {
        let [_, .., parent, head] = &self.history.layouts[..] else { return false };
        let is_blocked = |it: &History| {
            absent.iter().any(|uid| it.settlement().find_wait_reason(*uid, absent).is_some())
        };
        self.history.is_ordered()
            && head
                .members()
                .iter()
                .all(|it| absent.contains(&it.uid) || self.history.has_acknowledged_head(it.uid))
            && is_blocked(self.history)
            && History::new(Layout::clone(parent))
                .with_decided_child(Layout::clone(head))
                .is_ok_and(|it| !is_blocked(&it))
    }

    /// Returns why `uid` must acknowledge the newest layout before it can settle.
    pub(super) fn find_acknowledgement_reason(
        self,
        uid: Uid,
        absent: &BTreeSet<Uid>,
    ) -> Option<WaitReason> {
        if self.history.is_settled()
            || self.history.is_lost(uid)
            || self.history.region_of(uid).is_none()
        {
            return None;
        }
        if !self.history.is_ordered() {
            return self.is_awaiting(uid).then_some(WaitReason::Unordered);
        }
        let is_informed =
            |uid: Uid| !absent.contains(&uid) || self.history.has_acknowledged_head(uid);
        let (head, voters) = (self.history.head(), self.history.topology().majority_sample());
        match () {
            () if is_informed(uid) => None,
            () if head.member(uid).is_none() => Some(WaitReason::Leaving),
            () if self.history.layouts[0].member(uid).is_none()
                && !self.history.acknowledged.contains_key(&uid)
                && !head.outage(uid).is_out =>
            {
                Some(WaitReason::Joining)
            }
            () if 2 * voters.iter().filter(|it| is_informed(it.uid)).count() <= voters.len() => {
                Some(WaitReason::Majority)
            }
            () => self
                .history
                .keyspaces()
                .into_iter()
                .find_map(|it| self.find_keyspace_reason(uid, it, &is_informed)),
        }
    }

    fn find_keyspace_reason(
        self,
        uid: Uid,
        keyspace: KeyspaceId,
        is_informed: &dyn Fn(Uid) -> bool,
    ) -> Option<WaitReason> {
        let tokens = || {
            self.history
                .partitions_of(uid, keyspace)
                .into_iter()
                .map(|it| Token::range(it, self.history.partition_bits()).0)
        };
        if self.history.is_dropped(keyspace) {
            let knows_of_drop = |uid: Uid| {
                let acknowledged =
                    self.history.acknowledged.get(&uid).and_then(|id| self.history.position(*id));
                is_informed(uid)
                    || acknowledged.is_some_and(|at| self.history.layouts[at].has_dropped(keyspace))
            };
            let mut active = tokens()
                .flat_map(|it| self.history.configs(keyspace, it))
                .filter(|it| !it.is_retired);
            let can_serve = active
                .any(|it| it.group_of(uid).is_some_and(|group| !group.is_fenced(knows_of_drop)));
            return can_serve.then_some(WaitReason::Unfenced(keyspace));
        }
        // Those holders could collect a tombstone without querying the new holder.
        let has_unknown_holder = |token: Token| {
            self.history.layouts.iter().filter_map(|it| find_holders(it, keyspace, token)).any(
                |old| {
                    old.iter().all(|it| !is_informed(*it) || self.history.is_lost(*it))
                        && old.contains(&uid)
                        && find_holders(self.history.head(), keyspace, token)
                            .is_none_or(|new| new.iter().any(|it| !old.contains(it)))
                },
            )
        };
        (self.history.holders().limits_fallbacks() && tokens().any(has_unknown_holder))
            .then_some(WaitReason::UninformedHolders(keyspace))
    }

    fn find_move_reason(
        self,
        uid: Uid,
        absent: &BTreeSet<Uid>,
        keyspace: KeyspaceId,
        configs: &[ReplicaConfig],
    ) -> Option<WaitReason> {
        let (newest, earlier) = configs.split_last().filter(|_| !self.history.is_lost(uid))?;
        let must_sync = newest.members.contains(&uid) && !newest.synced.contains(&uid);
        if must_sync && ReplicaConfig::is_new_replica(uid, earlier) {
            return Some(WaitReason::NewReplica(keyspace));
        }
        if must_sync && !self.history.is_ordered() {
            return Some(WaitReason::Unordered);
        }
        let blocks_flip = must_sync
            && newest.group_of(uid).is_some_and(|group| {
                let able = group
                    .surviving_members()
                    .filter(|it| !absent.contains(it) || newest.synced.contains(it));
                able.count() < group.threshold(newest)
            });
        let is_open = |group: &QuorumGroup<'_>| group.readable_members().any(|it| it == uid);
        let blocks_close = configs.windows(2).filter(|pair| !pair[0].is_retired).any(|pair| {
            pair[0].groups().filter(is_open).any(|group| {
                let unable = group.readable_members().filter(|it| absent.contains(it)).count();
                !self.history.is_group_kept(&group, &pair[1])
                    && group.members.len() - unable < group.threshold(&pair[1])
            })
        });
        let source = configs.iter().rfind(|config| config.is_readable)?;
        let blocks_sync = newest.groups().any(|target| {
            target
                .surviving_members()
                .any(|it| !absent.contains(&it) && !newest.synced.contains(&it))
                && source.source_groups(target).into_iter().filter(is_open).any(|group| {
                    group.readable_members().filter(|it| !absent.contains(it)).count()
                        < group.sync_quorum_for(target)
                })
        });
        (blocks_flip || blocks_close || blocks_sync).then_some(WaitReason::Quorum(keyspace))
    }
}
