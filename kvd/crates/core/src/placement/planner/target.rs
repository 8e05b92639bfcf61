//! Rounds the fair shares to integer targets that sum to the total number of replicas.
//!
//! The target t of a node with share s always satisfies ⌊s⌋ - ⌊s⌋/100 <= t <= ⌈s⌉ + ⌊s⌋/100, using
//! integer division. It follows that t <= max(⌈s⌉, 1.025·s), and that t >= 0.92·s for s >= 12.5.

use super::hashing::mix;
use super::share::{Share, Zones};
use crate::id::Uid;
use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

/// The divisor of a node's share that gives the half-width of its tolerance band. A 1% band
/// prevents rounding from moving data when the shares barely change.
const BAND: u64 = 100;

/// The highest load that a node keeps unchanged, in parts per million of its share.
const KEPT_PPM_MAX: u64 = 1_025_000;

/// The inputs for computing targets. Slices are indexed by slot, and loads are in replicas.
pub(super) struct Facts<'a> {
    pub(super) uids: Vec<Uid>,
    pub(super) zones: &'a Zones,
    pub(super) fair: &'a [Share],
    pub(super) load: &'a [usize],
    /// The number of partitions, Q.
    pub(super) q: usize,
    /// The total number of replicas, Q·N.
    pub(super) replicas: usize,
}

/// Computes integer targets that sum to Q·N and respect the caps. A node within its band keeps its
/// load, a node below it starts at its share, and a node above it starts at the band's upper end.
/// Any excess is then taken from the most loaded nodes, and any shortfall is given to the least
/// loaded, relative to their shares.
pub(super) fn targets(facts: &Facts<'_>) -> Vec<usize> {
    let mut targets = Targets::aim(facts);
    for zone in 0..targets.in_zone.len() {
        let over = targets.in_zone[zone].saturating_sub(facts.zones.room(zone, facts.q));
        if over > 0 {
            targets.lower_fullest(over, |slot| facts.zones.of_node(slot) == zone);
        }
    }
    let sum: usize = targets.in_zone.iter().sum();
    targets.lower_fullest(sum.saturating_sub(facts.replicas), |_| true);
    targets.raise_emptiest(facts.replicas.saturating_sub(sum));
    assert_eq!(targets.of.iter().sum::<usize>(), facts.replicas, "the targets must sum to the total number of replicas");
    targets.of
}

/// The targets while they are being adjusted.
struct Targets<'a> {
    facts: &'a Facts<'a>,
    /// The minimum and maximum load of each node: its rounded share, plus a small tolerance on each
    /// side.
    bands: Vec<(usize, usize)>,
    of: Vec<usize>,
    /// The sum of the targets in each zone.
    in_zone: Vec<usize>,
}

impl<'a> Targets<'a> {
    fn aim(facts: &'a Facts<'a>) -> Self {
        let bands: Vec<_> = facts.fair.iter().map(|&share| band(share, facts.q)).collect();
        let aimed = facts.load.iter().zip(facts.fair).zip(&bands);
        let of: Vec<usize> = aimed.map(|((&load, &fair), &band)| aim(load, fair, band)).collect();
        let mut in_zone = vec![0; facts.zones.sizes.len()];
        for (slot, target) in of.iter().enumerate() {
            in_zone[facts.zones.of_node(slot)] += target;
        }
        Self { facts, bands, of, in_zone }
    }

    /// Removes `over` replicas from the targets of the most loaded nodes that satisfy `among`.
    fn lower_fullest(&mut self, over: usize, among: impl Fn(usize) -> bool) {
        if over == 0 {
            return;
        }
        let able = |slot: &usize| self.of[*slot] > self.bands[*slot].0;
        let slots = (0..self.of.len()).filter(|&slot| among(slot)).filter(able);
        let mut fullest: BinaryHeap<Fill> = slots.map(|slot| self.fill(slot, 0)).collect();
        for _ in 0..over {
            let slot = fullest.pop().expect("the lower band limits should fit under every cap").slot;
            self.of[slot] -= 1;
            self.in_zone[self.facts.zones.of_node(slot)] -= 1;
            if self.of[slot] > self.bands[slot].0 {
                fullest.push(self.fill(slot, 0));
            }
        }
    }

    /// Adds `missing` replicas to the targets of the least loaded nodes, skipping zones at their
    /// cap.
    fn raise_emptiest(&mut self, missing: usize) {
        if missing == 0 {
            return;
        }
        let able = (0..self.of.len()).filter(|&slot| self.of[slot] < self.bands[slot].1);
        let mut emptiest: BinaryHeap<Reverse<Fill>> =
            able.map(|slot| Reverse(self.fill(slot, 1))).collect();
        for _ in 0..missing {
            let slot = loop {
                let Reverse(fill) =
                    emptiest.pop().expect("the upper band limits should accommodate every replica");
                let zone = self.facts.zones.of_node(fill.slot);
                // A full zone stays full, so its nodes are not pushed back onto the heap.
                if self.in_zone[zone] < self.facts.zones.room(zone, self.facts.q) {
                    self.in_zone[zone] += 1;
                    break fill.slot;
                }
            };
            self.of[slot] += 1;
            if self.of[slot] < self.bands[slot].1 {
                emptiest.push(Reverse(self.fill(slot, 1)));
            }
        }
    }

    fn fill(&self, slot: usize, more: usize) -> Fill {
        let held = (self.of[slot] + more) as u64;
        let hash = mix(self.facts.uids[slot], held);
        Fill { held, fair: self.facts.fair[slot], hash, slot }
    }
}

/// Returns the minimum and maximum load for a node with this share.
pub(super) fn band(share: Share, q: usize) -> (usize, usize) {
    let (floor, ceil) = (share.floor(), share.ceil());
    let slack = floor / BAND;
    ((floor - slack) as usize, ((ceil + slack) as usize).min(q))
}

/// Returns a node's initial target, before the targets are adjusted to the total.
fn aim(load: usize, fair: Share, (low, high): (usize, usize)) -> usize {
    let kept = load.min(high);
    // For a node with a small share, even one extra replica is a large relative excess.
    let much = fair.load_ppm(kept as u32) > KEPT_PPM_MAX;
    if kept < low || much { fair.floor() as usize } else { kept }
}

/// A node's load relative to its fair share. Ties are broken by a hash of the UID, because the same
/// nodes would win every tie if UIDs were compared directly.
pub(super) struct Fill {
    pub(super) held: u64,
    pub(super) fair: Share,
    pub(super) hash: u64,
    pub(super) slot: usize,
}

impl Ord for Fill {
    fn cmp(&self, other: &Self) -> Ordering {
        let fullness = self.fair.compare(self.held, other.fair, other.held);
        fullness.then(self.hash.cmp(&other.hash)).then(self.slot.cmp(&other.slot))
    }
}

impl PartialOrd for Fill {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Fill {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Fill {}
