//! Computes each node's fair share of the replicas, by weight and subject to the zone constraints.

use crate::placement::member::Member;
use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

/// A node's fair share of the partition replicas, equal to `num / den` replicas. The shares of all
/// nodes sum to the partition count times the replication factor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share {
    /// The numerator of the share. Always positive.
    pub num: u64,
    /// The denominator of the share. Always positive.
    pub den: u64,
}

impl Share {
    /// Returns `load` divided by this share, in parts per million. A result of 1,000,000 means that
    /// the load equals the fair share.
    pub fn load_ppm(self, load: u32) -> u64 {
        let ppm = 1_000_000 * u128::from(load) * u128::from(self.den) / u128::from(self.num);
        u64::try_from(ppm).unwrap_or(u64::MAX)
    }

    /// Returns the ratio of this share to the node's purely weight-based share, in parts per
    /// million. The weight-based share is `replicas * weight / weights`.
    pub(super) fn ratio_to_weighted_share_ppm(
        self,
        weight: u32,
        weights: u64,
        replicas: u64,
    ) -> u64 {
        let held = 1_000_000 * u128::from(self.num) * u128::from(weights);
        // No overflow: the numerator is at most 2^63 · 2^36 · 2^20, and the denominator at most
        // 2^36 · 2^20 · 2^23.
        let due = u128::from(self.den) * u128::from(weight) * u128::from(replicas);
        u64::try_from(held / due).unwrap_or(u64::MAX)
    }

    /// Returns the share rounded down to whole replicas.
    pub(super) fn floor(self) -> u64 {
        self.num / self.den
    }

    /// Returns the share rounded up to whole replicas.
    pub(super) fn ceil(self) -> u64 {
        self.num.div_ceil(self.den)
    }

    /// Compares the utilization of two nodes, by comparing `mine / self` with `theirs / other`.
    /// `mine` and `theirs` are the nodes' loads.
    pub(super) fn compare_utilization(self, mine: u64, other: Self, theirs: u64) -> Ordering {
        let left = u128::from(mine) * u128::from(self.den) * u128::from(other.num);
        let right = u128::from(theirs) * u128::from(other.den) * u128::from(self.num);
        left.cmp(&right)
    }
}

/// The zones of a cluster, numbered in the order of their names.
pub(super) struct Zones {
    /// The zone index of each member, in member list order.
    pub(super) of_slot: Vec<u16>,
    /// The number of nodes in each zone.
    pub(super) sizes: Vec<usize>,
    /// The maximum number of replicas of one partition in one zone.
    pub(super) cap: usize,
}

impl Zones {
    /// Assigns an index to each zone of `members` and computes the per-zone replica cap. The cap
    /// forces `n` replicas to span `spread` zones, or all zones if there are fewer.
    pub(super) fn new(members: &[Member], n: u8, spread: u8) -> Self {
        let mut numbers: BTreeMap<&str, u16> =
            members.iter().map(|member| (member.zone.as_str(), 0)).collect();
        for (number, zone) in (0..).zip(numbers.values_mut()) {
            *zone = number;
        }
        let of_slot: Vec<u16> =
            members.iter().map(|member| numbers[member.zone.as_str()]).collect();
        let mut sizes = vec![0; numbers.len()];
        for &zone in &of_slot {
            sizes[usize::from(zone)] += 1;
        }
        let (n, spread) = (usize::from(n), usize::from(spread));
        let mut cap = n.div_ceil(n.min(spread).min(sizes.len()));
        // Raise the cap if small zones cannot fill it, because the other zones must then store more
        // replicas.
        while sizes.iter().map(|&size| size.min(cap)).sum::<usize>() < n {
            cap += 1;
        }
        Self { of_slot, sizes, cap }
    }

    /// Returns the zone index of the member at index `slot`.
    pub(super) fn zone_of(&self, slot: usize) -> usize {
        usize::from(self.of_slot[slot])
    }

    /// Returns the maximum number of replicas that `zone` can store when the ring has `q`
    /// partitions.
    pub(super) fn capacity(&self, zone: usize, q: usize) -> usize {
        self.cap.min(self.sizes[zone]) * q
    }
}

/// The water level in the water-filling algorithm that computes fair shares. A node's share is
/// `weight * num / den`, capped at the number of partitions.
#[derive(Clone, Copy)]
struct WaterLevel {
    num: u128,
    den: u128,
}

impl WaterLevel {
    /// Computes the water level at which nodes with the given weights store `amount` replicas in
    /// total, with at most `q` replicas per node.
    fn fill(amount: usize, mut weights: Vec<u32>, q: usize) -> Self {
        assert!(
            amount <= q * weights.len(),
            "the amount must not exceed the nodes' total capacity"
        );
        weights.sort_unstable_by_key(|&weight| Reverse(weight));
        let (mut rest, q) = (amount as u128, q as u128);
        let mut open: u128 = weights.iter().map(|&weight| u128::from(weight)).sum();
        for weight in weights.into_iter().map(u128::from) {
            // Heavier nodes reach the cap first, so stop at the first node that does not.
            if weight * rest < q * open {
                break;
            }
            rest -= q;
            open -= weight;
        }
        if open == 0 {
            return Self { num: q, den: 1 }; // All nodes are full. At this level, even a node of weight 1 is.
        }
        Self { num: rest, den: open }
    }

    fn share(self, weight: u32, q: usize) -> Share {
        let num = (u128::from(weight) * self.num).min(q as u128 * self.den);
        let fits = |value: u128| {
            u64::try_from(value)
                .expect("the share should fit in u64 because weights are at most 10^6")
        };
        Share { num: fits(num), den: fits(self.den) }
    }
}

/// Computes each node's fair share with the water-filling algorithm. All Q·N replicas are first
/// distributed by weight. Any zone that exceeds its capacity is then pinned at that capacity, and
/// the remaining replicas are redistributed over the other zones. This repeats until no zone
/// overflows. Pinning a zone can only raise the water level, so a pinned zone never needs to be
/// unpinned.
pub(super) fn compute_shares(zones: &Zones, members: &[Member], n: u8, bits: u32) -> Vec<Share> {
    let q = 1_usize << bits;
    let mut weights = vec![Vec::new(); zones.sizes.len()];
    for (slot, member) in members.iter().enumerate() {
        weights[zones.zone_of(slot)].push(member.weight);
    }
    let mut levels: Vec<Option<WaterLevel>> = vec![None; weights.len()];
    let mut rest = usize::from(n) * q;
    let common = loop {
        let open = weights.iter().zip(&levels).filter(|(_, level)| level.is_none());
        let level =
            WaterLevel::fill(rest, open.flat_map(|(weights, _)| weights.clone()).collect(), q);
        let before = rest;
        for (zone, closed) in levels.iter_mut().enumerate().filter(|(_, level)| level.is_none()) {
            let capacity = zones.capacity(zone, q);
            if exceeds_capacity(level, &weights[zone], capacity, q) {
                *closed = Some(WaterLevel::fill(capacity, weights[zone].clone(), q));
                rest -= capacity;
            }
        }
        if rest == before {
            break level;
        }
    };
    let level_of = |slot| levels[zones.zone_of(slot)].unwrap_or(common);
    let slots = members.iter().enumerate();
    slots.map(|(slot, member)| level_of(slot).share(member.weight, q)).collect()
}

/// Returns whether nodes with the given `weights` would store more than `capacity` replicas in
/// total at the water-filling level `level`.
fn exceeds_capacity(level: WaterLevel, weights: &[u32], capacity: usize, q: usize) -> bool {
    let full = q as u128 * level.den;
    let held: u128 = weights.iter().map(|&w| (u128::from(w) * level.num).min(full)).sum();
    held > capacity as u128 * level.den
}
