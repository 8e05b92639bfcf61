//! Chooses the members that a node in a sparse cluster monitors in addition to its co-replicas.
//!
//! Co-replicas alone are not enough: a node may store no data, and a region that is cut off takes
//! all monitors of its nodes with it. Each node therefore also monitors its successors in UID order,
//! which is random, and skips ahead over those that have failed. On either side of a network
//! partition, every unreachable member is then monitored by its nearest reachable predecessor.

use crate::id::Uid;
use std::collections::BTreeMap;

/// The number of live successors that a node monitors.
const LIVE_SUCCESSORS: usize = 3;

/// The maximum number of successors that a node monitors, including failed ones. If too few of them
/// are live, members without a link are reported as `unknown`.
const SUCCESSORS_MAX: usize = 64;

/// The multipliers that map a node's UID to the positions of its shortcuts. Any large odd numbers
/// would do.
const SHORTCUT_MULTIPLIERS: [u128; 3] =
    [0x9e37_79b9_7f4a_7c15, 0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb];

/// The members that one node monitors regardless of the data that they store.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MonitoredMembers {
    /// The next members in UID order, up to the last live one that is needed.
    pub successors: Vec<Uid>,
    /// Pseudorandom members, through which an update reaches all nodes in O(log n) steps.
    pub shortcuts: Vec<Uid>,
    /// Whether so many successors have failed that some members may have no reachable monitor. The
    /// absence of a suspicion then says nothing about a member.
    pub has_gap: bool,
}

impl MonitoredMembers {
    /// Selects the members that `me` monitors. `peers` contains all other members.
    pub fn select<V>(me: Uid, peers: &BTreeMap<Uid, V>, is_live: impl Fn(Uid) -> bool) -> Self {
        let from = |start: Uid| peers.range(start..).chain(peers.range(..start)).map(|it| *it.0);
        let (mut successors, mut live) = (Vec::new(), 0);
        for uid in from(me).take(SUCCESSORS_MAX) {
            successors.push(uid);
            live += usize::from(is_live(uid));
            if live == LIVE_SUCCESSORS {
                break;
            }
        }
        let shortcut = |factor: &u128| from(Uid(me.0.wrapping_mul(*factor))).next();
        Self {
            has_gap: live < LIVE_SUCCESSORS && successors.len() < peers.len(),
            successors,
            shortcuts: SHORTCUT_MULTIPLIERS.iter().filter_map(shortcut).collect(),
        }
    }

    /// Returns the peers to which this node sends directory updates. Co-replicas in `neighbors`
    /// substitute for unreachable shortcuts.
    pub fn gossip_targets(
        &self,
        neighbors: impl Iterator<Item = Uid>,
        is_connected: impl Fn(&Uid) -> bool,
    ) -> Vec<Uid> {
        let distant = self.shortcuts.iter().copied().chain(neighbors).filter(&is_connected);
        let near = self.successors.iter().copied().filter(&is_connected);
        near.take(2).chain(distant.take(SHORTCUT_MULTIPLIERS.len())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn make_members(count: u128) -> BTreeMap<Uid, u128> {
        let uid = |index: u128| {
            Uid((index + 1).pow(3).wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645))
        };
        (0..count).map(|index| (uid(index), index)).collect()
    }

    #[test]
    fn minority_side_monitors_every_member_or_knows_that_it_does_not() {
        let members = make_members(900);
        let is_near = |uid: Uid| members[&uid] < 300;
        let mut monitored = BTreeSet::new();
        for me in members.keys().copied().filter(|uid| is_near(*uid)) {
            let mut peers = members.clone();
            peers.remove(&me);
            let selected = MonitoredMembers::select(me, &peers, is_near);
            assert!(!selected.has_gap);
            monitored.extend(selected.successors);
            assert!(MonitoredMembers::select(me, &peers, |_| false).has_gap);
        }
        assert_eq!(monitored.len(), members.len());
    }

    #[test]
    fn update_reaches_twenty_thousand_members_in_few_steps() {
        let mut members = make_members(20_000);
        let mut frontier = Vec::from_iter(members.keys().copied().take(1));
        let mut reached = BTreeSet::from_iter(frontier.clone());
        for _ in 0..12 {
            for me in std::mem::take(&mut frontier) {
                members.remove(&me);
                let selected = MonitoredMembers::select(me, &members, |_| true);
                members.insert(me, 0);
                let targets = selected.gossip_targets(std::iter::empty(), |_| true);
                frontier.extend(targets.into_iter().filter(|uid| reached.insert(*uid)));
            }
        }
        assert_eq!(reached.len(), members.len());
    }
}
