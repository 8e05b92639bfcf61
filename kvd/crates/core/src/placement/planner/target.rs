//! Rounds the fair shares to integer targets that sum to the total number of replicas.
//!
//! The target t of a node with share s always satisfies ⌊s⌋ - ⌊s⌋/100 <= t <= ⌈s⌉ + ⌊s⌋/100, using
//! integer division. It follows that t <= max(⌈s⌉, 1.025·s), and that t >= 0.92·s for s >= 12.5.

use super::share::{Share, Zones};
use crate::id::Uid;
use crate::placement::hashing::hash_uid;
use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

/// The divisor that determines a node's tolerance band: its load may deviate from its share by
/// `share / BAND_DIVISOR` (1%). The tolerance prevents rounding from moving data when the shares
/// barely change.
const BAND_DIVISOR: u64 = 100;

/// The highest utilization at which a node keeps its current load, in parts per million of its fair
/// share.
const KEPT_PPM_MAX: u64 = 1_025_000;

/// The inputs for computing each node's target load. Slices are in member list order, and loads are
/// numbers of replicas.
pub(super) struct TargetInputs<'a> {
    pub(super) uids: Vec<Uid>,
    pub(super) zones: &'a Zones,
    pub(super) fair: &'a [Share],
    pub(super) load: &'a [usize],
    /// The number of partitions, Q.
    pub(super) q: usize,
    /// The total number of replicas, which is the partition count times the replication factor.
    pub(super) replicas: usize,
}

/// Computes an integer target load for each node. The targets sum to Q·N and respect the node and
/// zone caps.
///
/// A node within its tolerance band starts with its current load. A node below the band starts with
/// its fair share, and a node above the band starts at the band's upper limit. Any excess in the
/// total is then taken from the nodes with the highest utilization, and any shortfall is given to
/// the nodes with the lowest.
pub(super) fn compute_targets(inputs: &TargetInputs<'_>) -> Vec<usize> {
    let mut targets = Targets::new(inputs);
    for zone in 0..targets.in_zone.len() {
        let over = targets.in_zone[zone].saturating_sub(inputs.zones.capacity(zone, inputs.q));
        if over > 0 {
            targets.lower_most_loaded(over, |slot| inputs.zones.zone_of(slot) == zone);
        }
    }
    let sum: usize = targets.in_zone.iter().sum();
    targets.lower_most_loaded(sum.saturating_sub(inputs.replicas), |_| true);
    targets.raise_least_loaded(inputs.replicas.saturating_sub(sum));
    assert_eq!(
        targets.by_slot.iter().sum::<usize>(),
        inputs.replicas,
        "the targets must sum to the total number of replicas"
    );
    targets.by_slot
}

/// The working state of the target computation.
struct Targets<'a> {
    inputs: &'a TargetInputs<'a>,
    /// The tolerance band of each node, as `(minimum load, maximum load)`.
    bands: Vec<(usize, usize)>,
    by_slot: Vec<usize>,
    /// The sum of the nodes' target loads in each zone.
    in_zone: Vec<usize>,
}

impl<'a> Targets<'a> {
    fn new(inputs: &'a TargetInputs<'a>) -> Self {
        let bands: Vec<_> =
            inputs.fair.iter().map(|&share| compute_tolerance_band(share, inputs.q)).collect();
        let aimed = inputs.load.iter().zip(inputs.fair).zip(&bands);
        let of: Vec<usize> =
            aimed.map(|((&load, &fair), &band)| compute_initial_target(load, fair, band)).collect();
        let mut in_zone = vec![0; inputs.zones.sizes.len()];
        for (slot, target) in of.iter().enumerate() {
            in_zone[inputs.zones.zone_of(slot)] += target;
        }
        Self { inputs, bands, by_slot: of, in_zone }
    }

    /// Lowers the target loads by a total of `over` replicas. The reduction is applied to the most
    /// loaded nodes that satisfy the predicate `among`.
    fn lower_most_loaded(&mut self, over: usize, among: impl Fn(usize) -> bool) {
        if over == 0 {
            return;
        }
        let able = |slot: &usize| self.by_slot[*slot] > self.bands[*slot].0;
        let slots = (0..self.by_slot.len()).filter(|&slot| among(slot)).filter(able);
        let mut fullest: BinaryHeap<Utilization> =
            slots.map(|slot| self.utilization(slot, 0)).collect();
        for _ in 0..over {
            let slot =
                fullest.pop().expect("the lower band limits should fit under every cap").slot;
            self.by_slot[slot] -= 1;
            self.in_zone[self.inputs.zones.zone_of(slot)] -= 1;
            if self.by_slot[slot] > self.bands[slot].0 {
                fullest.push(self.utilization(slot, 0));
            }
        }
    }

    /// Raises the target loads of the least loaded nodes by a total of `missing` replicas. Nodes in
    /// zones that are at capacity are skipped.
    fn raise_least_loaded(&mut self, missing: usize) {
        if missing == 0 {
            return;
        }
        let able = (0..self.by_slot.len()).filter(|&slot| self.by_slot[slot] < self.bands[slot].1);
        let mut emptiest: BinaryHeap<Reverse<Utilization>> =
            able.map(|slot| Reverse(self.utilization(slot, 1))).collect();
        for _ in 0..missing {
            let slot = loop {
                let Reverse(fill) =
                    emptiest.pop().expect("the upper band limits should accommodate every replica");
                let zone = self.inputs.zones.zone_of(fill.slot);
                // A full zone stays full, so its nodes are not pushed back onto the heap.
                if self.in_zone[zone] < self.inputs.zones.capacity(zone, self.inputs.q) {
                    self.in_zone[zone] += 1;
                    break fill.slot;
                }
            };
            self.by_slot[slot] += 1;
            if self.by_slot[slot] < self.bands[slot].1 {
                emptiest.push(Reverse(self.utilization(slot, 1)));
            }
        }
    }

    fn utilization(&self, slot: usize, more: usize) -> Utilization {
        let held = (self.by_slot[slot] + more) as u64;
        let hash = hash_uid(self.inputs.uids[slot], held);
        Utilization { held, fair: self.inputs.fair[slot], hash, slot }
    }
}

/// Returns the tolerance band for a node with the given share, as `(minimum load, maximum load)`.
pub(super) fn compute_tolerance_band(share: Share, q: usize) -> (usize, usize) {
    let (floor, ceil) = (share.floor(), share.ceil());
    let slack = floor / BAND_DIVISOR;
    ((floor - slack) as usize, ((ceil + slack) as usize).min(q))
}

/// Returns a node's initial target load, before the targets are adjusted to sum to the total number
/// of replicas.
fn compute_initial_target(load: usize, fair: Share, (low, high): (usize, usize)) -> usize {
    let kept = load.min(high);
    // For a node with a small share, even one extra replica is a large relative excess.
    let is_excessive = fair.load_ppm(kept as u32) > KEPT_PPM_MAX;
    if kept < low || is_excessive { fair.floor() as usize } else { kept }
}

/// A node's load relative to its fair share. Ties are broken by a hash of the UID, because
/// comparing UIDs directly would always favor the same nodes.
pub(super) struct Utilization {
    pub(super) held: u64,
    pub(super) fair: Share,
    pub(super) hash: u64,
    pub(super) slot: usize,
}

impl Ord for Utilization {
    fn cmp(&self, other: &Self) -> Ordering {
        let fullness = self.fair.compare_utilization(self.held, other.fair, other.held);
        fullness.then(self.hash.cmp(&other.hash)).then(self.slot.cmp(&other.slot))
    }
}

impl PartialOrd for Utilization {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Utilization {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Utilization {}
