//! Adjusts a planned table so that its transition does not depend on nodes that are down.

use super::share::Zones;
use crate::id::Uid;
use crate::placement::member::Member;
use crate::placement::table::{EMPTY, Table};
use std::collections::BTreeSet;

/// The state of the members of one region.
pub(crate) struct Availability<'a> {
    /// The members to which the tables refer.
    pub(crate) members: &'a [Member],
    /// The members that may receive replicas, ordered by UID.
    pub(crate) assignable: &'a [Member],
    pub(crate) down: &'a BTreeSet<Uid>,
}

impl Availability<'_> {
    /// Keeps partitions without a live majority in place, and redirects the new replicas of down
    /// nodes to live ones where the zones allow it. Returns the nodes that caused an adjustment.
    pub(crate) fn defer_moves(
        &self,
        previous: &Table,
        planned: &mut Table,
        spread: u8,
    ) -> BTreeSet<Uid> {
        let mut causes = BTreeSet::new();
        if self.down.is_empty() {
            return causes;
        }
        let member = |slot: u16| &self.members[usize::from(slot)];
        let is_down = |slot: u16| slot != EMPTY && self.down.contains(&member(slot).uid);
        let is_assignable = |slot: u16| {
            self.assignable.binary_search_by_key(&member(slot).uid, |it| it.uid).is_ok()
        };
        let live = Vec::from_iter(
            (0..self.members.len() as u16).filter(|it| !is_down(*it) && is_assignable(*it)),
        );
        let (n, mut slots) = (planned.n(), planned.slots().to_vec());
        let zone_cap = Zones::new(self.assignable, n, spread).cap;
        let mut loads = vec![0_u64; self.members.len()];
        slots.iter().for_each(|slot| loads[usize::from(*slot)] += 1);

        for (partition, row) in (0..).zip(slots.chunks_exact_mut(n.into())) {
            let before = previous.row(partition);
            if row.iter().all(|slot| before.contains(slot)) {
                continue;
            }
            let absent = before.iter().copied().filter(|slot| is_down(*slot));
            // With N=2, a node is marked out only if the quorums let the other replica act alone.
            let has_quorum = 2 * absent.clone().count() < before.len()
                || (n == 2 && absent.clone().map(is_assignable).eq([false]));
            if !has_quorum && before.len() == row.len() && !before.contains(&EMPTY) {
                causes.extend(absent.map(|slot| member(slot).uid));
                row.copy_from_slice(before);
                continue;
            }
            for at in 0..row.len() {
                let target = row[at];
                if !is_down(target) || before.contains(&target) {
                    continue;
                }
                let fits = |slot: &u16| {
                    let shares_zone =
                        |it: &&u16| **it != target && member(**it).zone == member(*slot).zone;
                    !row.contains(slot) && row.iter().filter(shares_zone).count() < zone_cap
                };
                // A node that already stores the partition needs no transfer.
                let cost = |slot: &u16| {
                    let load = (loads[usize::from(*slot)] + 1) << 32;
                    (!before.contains(slot), load / u64::from(member(*slot).weight))
                };
                let current = before.iter().filter(|it| is_down(**it) && is_assignable(**it));
                if let Some(substitute) =
                    live.iter().chain(current).copied().filter(fits).min_by_key(cost)
                {
                    causes.insert(member(target).uid);
                    loads[usize::from(substitute)] += 1;
                    row[at] = substitute;
                }
            }
        }
        *planned = Table::new(n, slots);
        causes
    }
}
