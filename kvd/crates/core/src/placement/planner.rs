//! The planner, which assigns partitions to nodes.
//!
//! The planner uses only integer arithmetic and orders nodes only by UID, so every node computes
//! the same table for the same cluster. There are two constraints: no node stores a partition
//! twice, and no zone stores more than a fixed number of a partition's replicas. As in Garage, the
//! constraints are modelled as a flow network from nodes through zones to partitions. A fractional
//! solution always exists (each partition assigns share/Q to each node), so any integer targets
//! close to the shares can be met exactly. Planning has three steps:
//!
//! 1. *Shares*: compute each node's fair share by weight, subject to the node and zone caps.
//! 2. *Targets*: round the shares to integers. A node whose current load is within a tolerance band
//!    keeps that load.
//! 3. *Assignment*: restore dropped replicas where this requires no data movement, fill empty table
//!    entries, take replicas from overloaded nodes, and resolve the remaining deficits along
//!    shortest augmenting paths.
//!
//! A *move* assigns a replica to a node that did not store the partition before. Step 3 applies
//! only shortest paths: first paths with no move, then paths with one move, then the rest in order
//! of length. By the successive shortest path theorem, no other table with the same targets
//! requires fewer moves.

mod deferral;
mod flow;
mod share;
mod target;
#[cfg(test)]
mod tests;

pub(crate) use deferral::Availability;
pub use share::Share;

use crate::placement::hashing::{hash_uid, splitmix64};
use crate::placement::member::Member;
use crate::placement::table::{EMPTY, Table};
use share::{Zones, compute_shares};
use target::{TargetInputs, Utilization};

/// The base-2 logarithm of the maximum number of partitions.
pub const BITS_MAX: u32 = 18;

/// The minimum average number of partition replicas per node. If the average falls below this
/// value, every partition is split in two, so a growing cluster has 64 to 128 replicas per node.
///
/// That is enough to keep rounding errors in the shares within a few percent, and to spread the
/// work of rebuilding a lost node over many nodes. A much higher number would increase the number
/// of distinct replica sets, and with it the chance that simultaneous node failures lose data.
const REPLICAS_PER_NODE_MIN: u64 = 64;

/// Number of random nodes to try for an empty partition table entry before falling back to a
/// sequential scan of the candidates.
const DRAWS_MAX: usize = 16;

/// Maximum number of candidate nodes to scan for one empty partition table entry. Entries that
/// remain empty are filled later by the augmenting path search.
const POOL_SCAN_MAX: usize = 4096;

/// The reason a partition table cannot be planned.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PlanError {
    /// There are fewer nodes than the replication factor.
    #[error("replication factor N={n} needs {n} nodes, but the cluster has {members}")]
    TooFewMembers { n: u8, members: usize },
    /// The cluster has more nodes than a partition table can address. Member indexes are 16-bit
    /// values, and one value is reserved for empty entries.
    #[error("too many nodes for a partition table: {members} exceeds the limit of {max}")]
    TooManyMembers { members: usize, max: usize },
    /// The replication factor is zero.
    #[error("invalid N=0: at least one replica is required")]
    NoCopies,
    /// The number of zones that replicas must span is zero.
    #[error("invalid spread=0: replicas must span at least one zone")]
    NoSpread,
    /// The number of partitions is not between 2 and 2^[`BITS_MAX`].
    #[error("invalid partition count 2^{bits}: must be between 2^1 and 2^{BITS_MAX}")]
    Bits { bits: u32 },
    /// The previous table has a different number of partitions.
    #[error("the previous partition table has {found} partitions, expected {expected}")]
    PreviousPartitions { found: usize, expected: usize },
}

/// Computes a partition table with 2^`bits` partitions and `n` replicas per partition. Table
/// entries are indexes into `members`. The replicas of a partition span at least `spread` zones, or
/// all zones if there are fewer.
///
/// `previous` is the current table, already relabelled with indexes into `members` (see
/// [`Table::relabelled`]). It may have a different replication factor. Its assignments are kept
/// unless balancing or the zone constraints require a move. Every node's target load is met
/// exactly. No zone stores more replicas of a partition than `spread` allows, unless the other
/// zones are too small.
///
/// # Errors
///
/// Fails if `n`, `bits`, `spread` or the number of members is invalid, or if `previous` has a
/// different number of partitions.
pub fn plan_table(
    previous: Option<&Table>,
    members: &[Member],
    n: u8,
    bits: u32,
    spread: u8,
) -> Result<Table, PlanError> {
    validate_plan_inputs(previous, members, n, bits, spread)?;
    let mut plan = Plan::start(previous, members, n, bits, spread);
    plan.solve();
    Ok(plan.finish())
}

/// Computes the fair share of each member, in the order of `members`. The shares are weighted
/// max-min fair and sum to exactly n·2^`bits`. They respect two constraints: no node stores a
/// partition twice, and no zone stores more replicas of a partition than the spread allows.
///
/// # Errors
///
/// Fails for the same reasons as [`plan_table`].
pub fn compute_fair_shares(
    members: &[Member],
    n: u8,
    bits: u32,
    spread: u8,
) -> Result<Vec<Share>, PlanError> {
    validate_plan_inputs(None, members, n, bits, spread)?;
    Ok(compute_shares(&Zones::new(members, n, spread), members, n, bits))
}

/// Returns the load imbalance caused by the zone constraint, in parts per million. The imbalance is
/// the highest ratio of any node's constrained share to its purely weight-based share, so 1,000,000
/// means no imbalance. Operators should check this value before raising `spread`, because the only
/// node in a small zone may be forced to store a replica of every partition.
///
/// # Errors
///
/// Fails for the same reasons as [`plan_table`].
pub fn max_imbalance_ppm(
    members: &[Member],
    n: u8,
    bits: u32,
    spread: u8,
) -> Result<u64, PlanError> {
    let shares = compute_fair_shares(members, n, bits, spread)?;
    let weights = members.iter().map(|member| u64::from(member.weight)).sum();
    let over = members.iter().zip(shares);
    let over = over.map(|(m, share)| {
        share.ratio_to_weighted_share_ppm(m.weight, weights, u64::from(n) << bits)
    });
    Ok(over.max().unwrap_or_default())
}

/// Returns the base-2 logarithm of the partition count required for a cluster of `members` nodes.
/// `bits` is the current value, and `n` is the largest replication factor in use.
///
/// The partition count is doubled until each node stores at least 64 replicas on average, or until
/// [`BITS_MAX`] is reached. It is never reduced.
pub fn required_partition_bits(members: usize, n: u8, bits: u32) -> u32 {
    let enough = REPLICAS_PER_NODE_MIN * members as u64;
    let mut required = bits;
    while required < BITS_MAX && u64::from(n) << required < enough {
        required += 1;
    }
    required
}

fn validate_plan_inputs(
    previous: Option<&Table>,
    members: &[Member],
    n: u8,
    bits: u32,
    spread: u8,
) -> Result<(), PlanError> {
    let count = members.len();
    if n == 0 {
        return Err(PlanError::NoCopies);
    }
    if spread == 0 {
        return Err(PlanError::NoSpread);
    }
    if !(1..=BITS_MAX).contains(&bits) {
        return Err(PlanError::Bits { bits });
    }
    if count < usize::from(n) {
        return Err(PlanError::TooFewMembers { n, members: count });
    }
    if count > usize::from(EMPTY) {
        return Err(PlanError::TooManyMembers { members: count, max: usize::from(EMPTY) });
    }
    let (found, expected) = (previous.map_or(1 << bits, Table::partitions), 1 << bits);
    if found != expected {
        return Err(PlanError::PreviousPartitions { found, expected });
    }
    Ok(())
}

/// A partition table under construction. Loads and targets are measured in replicas.
struct Plan<'a> {
    members: &'a [Member],
    /// The previous partition table, if any. Assignments that are kept from it require no data
    /// movement.
    previous: Option<&'a Table>,
    zones: Zones,
    n: usize,
    q: usize,
    fair: Vec<Share>,
    target: Vec<usize>,
    load: Vec<usize>,
    /// The table entries, with one row of `n` entries per partition. Each entry is a member index
    /// or [`EMPTY`].
    entries: Vec<u16>,
    /// Whether any existing replica was dropped from the table. Such a replica can be restored
    /// without moving data.
    dropped: bool,
}

impl<'a> Plan<'a> {
    /// Initializes a plan from the assignments in `previous` that satisfy the current constraints,
    /// and computes each node's target load.
    fn start(
        previous: Option<&'a Table>,
        members: &'a [Member],
        n: u8,
        bits: u32,
        spread: u8,
    ) -> Self {
        let zones = Zones::new(members, n, spread);
        let fair = compute_shares(&zones, members, n, bits);
        let (n, q) = (usize::from(n), 1 << bits);
        let zero = vec![0; members.len()];
        let (target, load, entries) = (zero.clone(), zero, vec![EMPTY; q * n]);
        let dropped = false;
        let mut plan =
            Self { members, previous, zones, n, q, fair, target, load, entries, dropped };
        if let Some(previous) = previous {
            plan.keep_previous(previous);
            plan.evict_excess_replicas();
        }
        plan.target = target::compute_targets(&TargetInputs {
            uids: members.iter().map(|member| member.uid).collect(),
            zones: &plan.zones,
            fair: &plan.fair,
            load: &plan.load,
            q,
            replicas: n * q,
        });
        plan
    }

    /// Assigns replicas until every node reaches its target load, moving as few replicas as
    /// possible.
    fn solve(&mut self) {
        if self.dropped {
            // The choice of which replica to drop from a crowded row was a heuristic. Correct it
            // first, because paths with no move may no longer be the shortest once other moves have
            // been made.
            flow::augment(self, 0);
        }
        self.fill_holes();
        self.redistribute_surplus();
        flow::augment(self, u32::MAX);
    }

    /// Copies the assignments from `previous`, skipping nodes that are no longer members.
    fn keep_previous(&mut self, previous: &Table) {
        for partition in 0..self.q {
            let mut position = 0;
            for &slot in previous.row(partition as u32) {
                let slot = usize::from(slot);
                if slot >= self.members.len() || self.holds(partition, slot) {
                    continue;
                }
                if position == self.n {
                    self.dropped = true; // N has been reduced.
                    break;
                }
                self.set(partition, position, Some(slot));
                position += 1;
            }
        }
    }

    /// Evicts replicas from zones that exceed the per-zone cap for a partition, starting with the
    /// most loaded node.
    fn evict_excess_replicas(&mut self) {
        for partition in 0..self.q {
            while let Some(zone) = self.find_zone_over_cap(partition) {
                let in_zone = self.slots(partition).filter(|&s| self.zones.zone_of(s) == zone);
                let fullest = in_zone.map(|slot| self.utilization(slot)).max();
                let slot = fullest.expect("a crowded zone should have a replica").slot;
                self.set(partition, self.position_in_row(partition, slot), None);
                self.dropped = true;
            }
        }
    }

    fn utilization(&self, slot: usize) -> Utilization {
        let held = self.load[slot] as u64;
        Utilization {
            held,
            fair: self.fair[slot],
            hash: hash_uid(self.members[slot].uid, held),
            slot,
        }
    }

    fn find_zone_over_cap(&self, partition: usize) -> Option<usize> {
        let mut zones = self.slots(partition).map(|slot| self.zones.zone_of(slot));
        zones.find(|&zone| self.count_replicas_in_zone(partition, zone) > self.zones.cap)
    }

    /// Fills each empty table entry with a random eligible node. A node's probability is
    /// proportional to how far it is below its target load. The randomness makes heavily weighted
    /// nodes share partitions with all other nodes, instead of being grouped together in the first
    /// rows.
    fn fill_holes(&mut self) {
        let mut pool = self.build_candidate_pool();
        for partition in 0..self.q {
            for position in 0..self.n {
                if self.row(partition)[position] == EMPTY
                    && let Some(slot) = self.draw_candidate(&mut pool, partition, position)
                {
                    self.set(partition, position, Some(slot));
                }
            }
        }
    }

    /// Returns a shuffled pool of candidate nodes. Each node appears once for every replica that it
    /// needs to reach its target.
    fn build_candidate_pool(&self) -> Vec<u16> {
        let lacking = (0..self.members.len()).filter(|&slot| self.deficit(slot) > 0);
        let mut pool: Vec<u16> =
            lacking.flat_map(|slot| std::iter::repeat_n(slot as u16, self.deficit(slot))).collect();
        for end in (1..pool.len()).rev() {
            pool.swap(end, (splitmix64(end as u64) % (end as u64 + 1)) as usize);
        }
        pool
    }

    /// Finds a node in `pool` that can fill the given table entry, and removes it from the pool.
    /// Returns `None` if no suitable node is found.
    fn draw_candidate(
        &self,
        pool: &mut Vec<u16>,
        partition: usize,
        position: usize,
    ) -> Option<usize> {
        if pool.is_empty() {
            return None;
        }
        let hole = (partition * self.n + position) as u64;
        let random = |attempt: usize| {
            let random =
                splitmix64(hole.wrapping_mul(DRAWS_MAX as u64).wrapping_add(attempt as u64));
            (random % pool.len() as u64) as usize
        };
        let start = random(0);
        let look = pool.len().min(POOL_SCAN_MAX);
        let mut all = (0..DRAWS_MAX).map(random).chain((0..look).map(|i| (start + i) % pool.len()));
        let found = all.find(|&at| self.can_assign(partition, usize::from(pool[at]), None))?;
        Some(usize::from(pool.swap_remove(found)))
    }

    /// Moves replicas from nodes above their target load to nodes below it. Moves within a zone are
    /// preferred, so that the load of each zone is preserved.
    fn redistribute_surplus(&mut self) {
        let over = |slot: usize| self.load[slot].saturating_sub(self.target[slot]);
        let mut surplus: usize = (0..self.members.len()).map(over).sum();
        for slot in 0..self.members.len() {
            let mut probe = self.probe_order(slot);
            while surplus > 0 && self.deficit(slot) > 0 {
                let Some(partition) = probe.next() else { break };
                if let Some(donor) = self.find_donor(partition, slot) {
                    self.set(partition, self.position_in_row(partition, donor), Some(slot));
                    surplus -= 1;
                }
            }
        }
    }

    fn find_donor(&self, partition: usize, taker: usize) -> Option<usize> {
        let over = |slot: usize| self.load[slot].saturating_sub(self.target[slot]);
        let able = self.slots(partition).filter(|&donor| over(donor) > 0);
        let able = able.filter(|&donor| self.can_assign(partition, taker, Some(donor)));
        let zone = self.zones.zone_of(taker);
        able.max_by_key(|&donor| {
            let hash = hash_uid(self.members[donor].uid, partition as u64);
            (self.zones.zone_of(donor) == zone, over(donor), hash)
        })
    }

    fn finish(self) -> Table {
        for partition in 0..self.q {
            let row = self.row(partition);
            assert!(!row.contains(&EMPTY), "every partition must have N replicas");
            let twice = (1..row.len()).any(|position| row[..position].contains(&row[position]));
            assert!(!twice, "a node must not store a partition twice");
            assert!(
                self.find_zone_over_cap(partition).is_none(),
                "no zone may exceed its replica cap"
            );
        }
        assert_eq!(self.load, self.target, "every node's load must equal its target");
        Table::new(self.n as u8, self.entries)
    }

    fn row(&self, partition: usize) -> &[u16] {
        &self.entries[partition * self.n..][..self.n]
    }

    /// Returns the indexes of the members assigned to `partition`, skipping empty table entries.
    fn slots(&self, partition: usize) -> impl Iterator<Item = usize> {
        let row = self.row(partition).iter();
        row.filter(|&&slot| slot != EMPTY).map(|&slot| usize::from(slot))
    }

    fn holds(&self, partition: usize, slot: usize) -> bool {
        self.row(partition).contains(&(slot as u16))
    }

    /// Returns whether the member at index `slot` stored `partition` in the previous table. If so,
    /// assigning the partition to that member moves no data.
    fn was_replica(&self, partition: usize, slot: usize) -> bool {
        self.previous.is_some_and(|table| table.row(partition as u32).contains(&(slot as u16)))
    }

    fn position_in_row(&self, partition: usize, slot: usize) -> usize {
        let position = self.row(partition).iter().position(|&held| usize::from(held) == slot);
        position.expect("the slot should be in the row")
    }

    fn count_replicas_in_zone(&self, partition: usize, zone: usize) -> usize {
        self.slots(partition).filter(|&slot| self.zones.zone_of(slot) == zone).count()
    }

    fn deficit(&self, slot: usize) -> usize {
        self.target[slot].saturating_sub(self.load[slot])
    }

    /// Returns whether the member at index `slot` can become a replica of `partition` without
    /// violating a placement constraint. `leaving` is the index of the member that it would
    /// replace, if any.
    fn can_assign(&self, partition: usize, slot: usize, leaving: Option<usize>) -> bool {
        let zone = self.zones.zone_of(slot);
        let makes_room = leaving.is_some_and(|leaving| self.zones.zone_of(leaving) == zone);
        !self.holds(partition, slot)
            && (makes_room || self.count_replicas_in_zone(partition, zone) < self.zones.cap)
    }

    fn set(&mut self, partition: usize, position: usize, slot: Option<usize>) {
        let position = &mut self.entries[partition * self.n + position];
        if *position != EMPTY {
            self.load[usize::from(*position)] -= 1;
        }
        *position = slot.map_or(EMPTY, |slot| slot as u16);
        if let Some(slot) = slot {
            self.load[slot] += 1;
        }
    }

    /// Iterates over all partitions in a pseudo-random order derived from the node's UID. If all
    /// nodes used the same order, they would take adjacent partitions from the same source nodes.
    fn probe_order(&self, slot: usize) -> impl Iterator<Item = usize> + use<> {
        let uid = self.members[slot].uid;
        let (start, step, q) = (hash_uid(uid, 0) as usize, hash_uid(uid, 1) as usize | 1, self.q);
        // An odd step visits every residue of a power of two once.
        (0..q).map(move |k| start.wrapping_add(k.wrapping_mul(step)) % q)
    }
}
