//! Lets a node leave a branch of the chain that a forced recovery has abandoned.
//!
//! A recovery is decided without a majority, so it can take the place of layouts that only absent
//! nodes know. Such a node adopts the recovery only on positive evidence that nothing else depends on
//! its own branch. Its data is then where the recovery expects it, as if it had merely been down.

use super::History;
use crate::id::Uid;
use crate::placement::layout::{Keyspace, Layout, Mode};
use std::collections::{BTreeMap, BTreeSet};

/// The reason why a node cannot leave its branch for another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RejoinObstacle {
    /// The node's own branch contains a forced recovery.
    OwnRecovery,
    /// The other branch does not list the node.
    NotListed,
    /// This member may still use the node's branch.
    MemberRemains(Uid),
    /// A layout of the node's branch may have moved or deleted data.
    DataMoved,
}

/// What becomes of a keyspace that was created on the branch that a node wants to leave.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyspaceFate {
    /// The keyspace is added to the other branch.
    Keep,
    /// The definition is discarded. Any keys join the other branch's keyspace of the same ID.
    Yield,
    /// The node must stay on its branch.
    PreventRejoin,
}

/// Decides the fate of the keyspace `own` if the node adopts the layout `theirs`. `is_empty` is
/// whether the node stores none of its keys.
///
/// Keys change their replicas without a transition, which only a sloppy keyspace tolerates. They
/// also become part of any keyspace with the same ID, and are purged if that one has been dropped.
pub fn decide_keyspace_fate(own: &Keyspace, theirs: &Layout, is_empty: bool) -> KeyspaceFate {
    let is_sloppy = |keyspace: &Keyspace| keyspace.mode == Mode::Sloppy;
    let twin = theirs.keyspace_by_id(own.id());
    if twin.is_some() || theirs.has_dropped(own.id()) {
        let may_merge = is_sloppy(own)
            && twin.is_some_and(|twin| is_sloppy(twin) && twin.conflicts == own.conflicts);
        return if is_empty || may_merge {
            KeyspaceFate::Yield
        } else {
            KeyspaceFate::PreventRejoin
        };
    }
    if theirs.keyspace(&own.name).is_some() || !(is_empty || is_sloppy(own)) {
        return KeyspaceFate::PreventRejoin;
    }
    if own.is_linearizable() { KeyspaceFate::Yield } else { KeyspaceFate::Keep }
}

impl History {
    /// Returns the history with which node `me` continues on the branch `theirs`, and the epoch of the
    /// last common layout. `adopted` lists members that are known to use that branch. `keeps_data`
    /// returns whether a layout with the given note moved and deleted no data.
    pub fn leave_branch(
        &self,
        theirs: &Self,
        me: Uid,
        adopted: &BTreeSet<Uid>,
        keeps_data: impl Fn(&[u8]) -> bool,
    ) -> Result<(Self, u64), RejoinObstacle> {
        let past = self.settled.values().flat_map(|settled| &settled.past);
        let all = past
            .map(|it| (it.depth, it.id))
            .chain(self.layouts.iter().map(|it| (it.depth(), it.id())));
        let common = all.filter(|(_, id)| theirs.contains_layout(*id)).max();
        let (epoch, ancestor) = common.ok_or(RejoinObstacle::DataMoved)?;
        if self.head().recovered_at() > epoch || theirs.head().recovered_at() <= epoch {
            return Err(RejoinObstacle::OwnRecovery);
        }
        if theirs.head().member(me).is_none() {
            return Err(RejoinObstacle::NotListed);
        }
        if !self.notes_after(epoch).is_some_and(|notes| notes.into_iter().all(keeps_data)) {
            return Err(RejoinObstacle::DataMoved);
        }
        let has_left = |uid: &Uid| {
            adopted.contains(uid)
                || theirs.acknowledged.get(uid).is_some_and(|id| !self.contains_layout(*id))
                || theirs.is_lost(*uid)
                || (theirs.head().removed().contains_key(uid) && theirs.region_of(*uid).is_none())
        };
        let mut others = self.iter_members().map(|member| member.uid).filter(|uid| *uid != me);
        if let Some(uid) = others.find(|uid| !has_left(uid)) {
            return Err(RejoinObstacle::MemberRemains(uid));
        }
        // Progress is never revoked, so keep that of the transitions that both branches share.
        let mut shared =
            Vec::from_iter(self.layouts.iter().filter(|it| it.depth() <= epoch).cloned());
        let mut settled = self.settled.clone();
        if shared.is_empty() {
            let Some(at) = theirs.position(ancestor) else { return Ok((theirs.clone(), epoch)) };
            let mut record = settled.remove(&self.layouts[0].id()).unwrap_or_default();
            record.past.retain(|layout| layout.depth < epoch);
            record.former_replicas = None; // recorded for an abandoned layout
            shared.push(theirs.layouts[at].clone());
            settled = BTreeMap::from([(ancestor, record)]);
        }
        let (marks, acknowledged) = (self.marks.clone(), self.acknowledged.clone());
        let shared = Self::from_parts(shared, settled, marks, acknowledged, theirs.control);
        let merged = shared.and_then(|shared| theirs.merge(&shared));
        Ok((merged.map_err(|_| RejoinObstacle::DataMoved)?, epoch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::Change;
    use crate::placement::layout::samples::sample_layout;

    #[test]
    fn node_leaves_its_branch_only_on_positive_evidence() {
        let first = History::new(sample_layout(&[1; 4], 1).into_ordered().unwrap());
        let [forcer, dead, me, other] = [0, 1, 2, 3].map(|at| first.head().members()[at].uid);
        let child =
            |change, note: &[u8]| first.head().with_changes(&[change], note.into(), None).unwrap();
        let recovery =
            child(Change::Remove { uid: dead, lost: true }, b"").into_recovery().unwrap();
        let forced = first.with_child(recovery).unwrap().with_closed(forcer).unwrap();
        let ours = first.with_child(child(Change::FullMeshMax(9), b"keeps")).unwrap();
        let leave = |ours: &History, theirs, me, adopted: &[Uid]| {
            ours.leave_branch(theirs, me, &adopted.iter().copied().collect(), |note| {
                note == b"keeps"
            })
        };
        assert_eq!(leave(&ours, &forced, me, &[other]), Ok((forced.clone(), 1)));
        assert_eq!(leave(&ours, &forced, me, &[]), Err(RejoinObstacle::MemberRemains(other)));
        assert_eq!(leave(&ours, &forced, dead, &[me, other]), Err(RejoinObstacle::NotListed));
        assert_eq!(leave(&forced, &ours, forcer, &[me, other]), Err(RejoinObstacle::OwnRecovery));
        let moved = first.with_child(child(Change::Rebalance, b"moves")).unwrap();
        assert_eq!(leave(&moved, &forced, me, &[other]), Err(RejoinObstacle::DataMoved));
    }
}
