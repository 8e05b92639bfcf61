//! Simulates writes, deletes, collections and rollbacks on three replicas and a fallback, whose clocks
//! and grace periods differ and change.
//!
//! A rule must remove every deleted version, and must keep every other version that the estimate of
//! release 0.11.0 keeps if all clocks are correct. Writes are often not replicated, as if they were
//! stored only in a hint or had not left their region.

use super::{Horizon, Reference, ReplicaState, choose_references};
use crate::id::{Incarnation, KeyspaceId, RequestId, Uid};
use crate::value::Value;
use crate::version::hlc::{Counter, HybridClock, is_far_ahead};
use crate::version::object::{DotSource, Object, Outline, Rank, Record, WriteIntent};
use crate::version::vector::{Actor, Dot};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use test_support::tier::by_tier;

const REPLICAS: usize = 3;
const NODES: usize = REPLICAS + 1;
const KEYS: usize = 3;
const KEYSPACE: KeyspaceId = KeyspaceId(1);
const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
const GRACE_PERIODS_MS: [u64; 3] = [MINUTE_MS, 10 * MINUTE_MS, 60 * MINUTE_MS];
const STEPS: usize = 150;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Rule {
    /// The rule that kvd uses.
    ExactHorizon,
    /// The rule of release 0.11.0.
    Estimate,
    /// Needs no clock. If the reference has collected since the snapshot, the versions in the snapshot
    /// are suspect.
    InSnapshot,
    /// Like `InSnapshot`, but only the versions that were written since the loss are not suspect.
    BeforeLoss,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Violation {
    Resurrection,
    LostWrite,
}

#[derive(Clone)]
struct Disk {
    /// A fallback stores these as hints.
    copies: [Object; KEYS],
    horizon: Horizon,
    estimate: Horizon,
    /// The real time of the latest collection or recovery.
    collected_ms: u64,
    ceiling: Counter,
}

#[derive(Clone)]
struct Loss {
    at_ms: u64,
    /// The disk at that time.
    disk: Disk,
}

struct Node {
    disk: Disk,
    snapshot: Disk,
    clock: HybridClock,
    incarnation: Incarnation,
    grace_period_ms: u64,
    /// Whether the node has been rolled back without knowing it.
    is_unaware: bool,
    loss: Option<Loss>,
}

struct Cluster {
    rng: SmallRng,
    rule: Rule,
    is_ranked: bool,
    common_error_ms: u64,
    /// Whether all clocks are sometimes ahead together, instead of one at a time. Only the correctly dated
    /// writes since a loss are then protected.
    has_common_errors: bool,
    now_ms: u64,
    nodes: [Node; NODES],
    /// The real time of each write, by request ID.
    written_ms: Vec<u64>,
    /// The collected tombstones, each with its key and the number of writes before its collection.
    collected: Vec<(usize, usize, Object)>,
    /// Whether every replica has been rolled back, so that deleted keys may return.
    is_restored: bool,
    removed_count: usize,
    violations: BTreeSet<Violation>,
}

impl Cluster {
    fn new(seed: u64, rule: Rule) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let disk = Disk {
            copies: Default::default(),
            horizon: Horizon::EMPTY,
            estimate: Horizon::EMPTY,
            collected_ms: 0,
            ceiling: Counter::default(),
        };
        let nodes = [(); NODES].map(|()| Node {
            disk: disk.clone(),
            snapshot: disk.clone(),
            clock: HybridClock::resume(Counter::default()),
            incarnation: Incarnation(rng.random()),
            grace_period_ms: GRACE_PERIODS_MS[1],
            is_unaware: false,
            loss: None,
        });
        Self {
            rule,
            is_ranked: rng.random_bool(0.5),
            common_error_ms: 0,
            has_common_errors: rng.random_bool(0.2),
            now_ms: 1000 * DAY_MS,
            nodes,
            written_ms: Vec::new(),
            collected: Vec::new(),
            is_restored: false,
            removed_count: 0,
            violations: BTreeSet::new(),
            rng,
        }
    }

    fn run(mut self) -> Self {
        let changes_settings = self.rng.random_bool(0.5);
        for _ in 0..STEPS {
            let [at, other] = [(); 2].map(|()| self.rng.random_range(0..NODES));
            let key = self.rng.random_range(0..KEYS);
            match self.rng.random_range(0..100) {
                0..20 => self.write(at, key, true),
                20..30 => self.write(at, key, false),
                30..45 => self.synchronize(at, other),
                45..55 => self.delete_and_collect(at % REPLICAS, key),
                55..60 => self.collect_in_another_partition(at),
                60..72 => self.nodes[at].snapshot = self.nodes[at].disk.clone(),
                72..80 if at > 0 => self.restore(at),
                80..84 => self.detect_loss(at),
                84..92 => self.recover(at),
                92..97 if changes_settings => {
                    self.nodes[at].grace_period_ms = GRACE_PERIODS_MS[other % 3];
                }
                97..99 if self.has_common_errors && self.are_all_intact() => {
                    self.common_error_ms = 100 * DAY_MS;
                    self.write(at, key, true);
                    self.nodes[at].snapshot = self.nodes[at].disk.clone();
                    self.delete_and_collect(0, key);
                    self.common_error_ms = 0;
                }
                99 if self.rng.random_bool(0.3) => self.restore_all(),
                _ => {}
            }
            self.now_ms += self.rng.random_range(1..2 * MINUTE_MS);
        }
        (0..NODES).for_each(|at| self.recover(at));
        self
    }

    fn cluster_ms(&self) -> u64 {
        self.now_ms + self.common_error_ms
    }

    fn is_intact(&self, at: usize) -> bool {
        !self.nodes[at].is_unaware && self.nodes[at].loss.is_none()
    }

    fn are_all_intact(&self) -> bool {
        (0..NODES).all(|at| self.is_intact(at))
    }

    /// Puts or deletes. The coordinator is sometimes isolated, with a clock that is ahead.
    fn write(&mut self, at: usize, key: usize, has_value: bool) {
        let errors_ms = [5 * MINUTE_MS, 45 * MINUTE_MS, DAY_MS];
        let error_ms = errors_ms.get(self.rng.random_range(0..60)).copied();
        let error_ms = error_ms.filter(|_| !self.has_common_errors).unwrap_or(0);
        let (now_ms, node) = (self.cluster_ms() + error_ms, &mut self.nodes[at]);
        if self.rule == Rule::ExactHorizon && is_far_ahead(node.disk.ceiling, now_ms) {
            node.disk.ceiling = Counter::at_ms(now_ms);
            node.clock = HybridClock::resume(node.disk.ceiling);
            node.incarnation = Incarnation(self.rng.random());
        }

        let local = node.disk.copies[key].clone();
        let record = Record {
            value: has_value.then(|| Value::Plain("v".into())),
            request: RequestId(self.written_ms.len() as u128),
            checksum: 0,
            rank: self
                .is_ranked
                .then(|| Rank::now(now_ms, local.ranked_write().map(|(rank, _)| rank))),
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        let intent = WriteIntent::new(Some(local.clock().clone()), record);
        let (incarnation, fresh_actor) = (node.incarnation, Actor(self.rng.random()));
        let source = DotSource { incarnation, clock: &mut node.clock, now_ms, fresh_actor };
        let done = Object::coordinate(Some(local), &intent, source).unwrap();
        node.disk.ceiling = done.ceiling.unwrap_or(node.disk.ceiling);
        node.disk.copies[key] = done.object;
        self.written_ms.push(self.now_ms);
    }

    /// Exchanges the copies of two nodes. An intact node first detects a rollback of the other one, which
    /// then screens its copies. Two nodes that lost data can exchange deleted values.
    fn synchronize(&mut self, one: usize, other: usize) {
        for (intact, at) in [(one, other), (other, one)] {
            if self.is_intact(intact) {
                self.detect_loss(at);
                self.screen(at);
            }
        }
        for (from, to) in [(one, other), (other, one)].into_iter().filter(|(_, to)| *to < REPLICAS)
        {
            for key in 0..KEYS {
                let copy = self.nodes[from].disk.copies[key].clone();
                self.nodes[to].disk.copies[key].merge(&copy);
            }
        }
    }

    fn delete_and_collect(&mut self, driver: usize, key: usize) {
        if !self.are_all_intact() {
            return;
        }
        let converge = |cluster: &mut Self| {
            let mut merged = Object::default();
            cluster.nodes.iter().for_each(|node| _ = merged.merge(&node.disk.copies[key]));
            cluster.nodes.iter_mut().for_each(|node| _ = node.disk.copies[key].merge(&merged));
            cluster.nodes[REPLICAS].disk.copies[key] = Object::default();
            merged
        };
        if converge(self).has_value(0) {
            self.write(driver, key, false);
        }
        let tombstone = converge(self);

        // Other keys are written during the grace period.
        let grace_period_ms = self.nodes[driver].grace_period_ms;
        for _ in 0..4 {
            self.now_ms += grace_period_ms / 4;
            let at = self.rng.random_range(0..NODES);
            self.write(at, (key + 1) % KEYS, true);
            if self.rng.random_bool(0.2) {
                self.nodes[at].snapshot = self.nodes[at].disk.clone();
            }
        }
        self.now_ms += 1;
        let version_ms = Outline::from_object(&tombstone).superseded_until_ms();
        let needed =
            Horizon::for_collection(KEYSPACE, version_ms, self.cluster_ms(), grace_period_ms);
        if tombstone.clock().is_empty() || (needed.is_none() && self.rule == Rule::ExactHorizon) {
            return;
        }
        for at in 0..NODES {
            self.advance_horizons(at, needed.unwrap_or(Horizon::EMPTY));
            self.nodes[at].disk.copies[key] = Object::default();
        }
        self.collected.push((key, self.written_ms.len(), tombstone));
    }

    /// Collects a tombstone of which only `at` is a holder, so that other nodes need not have recovered.
    fn collect_in_another_partition(&mut self, at: usize) {
        let grace_period_ms = self.nodes[at].grace_period_ms;
        let version_ms = self.now_ms - grace_period_ms;
        let needed = Horizon::for_collection(KEYSPACE, version_ms, self.now_ms, grace_period_ms);
        if self.is_intact(at) {
            self.advance_horizons(at, needed.unwrap());
        }
    }

    fn advance_horizons(&mut self, at: usize, needed: Horizon) {
        let estimate = Horizon::estimate(self.cluster_ms(), self.nodes[at].grace_period_ms);
        let disk = &mut self.nodes[at].disk;
        (disk.horizon, disk.estimate) = (disk.horizon.merge(needed), disk.estimate.merge(estimate));
        disk.collected_ms = self.now_ms;
    }

    /// Rolls a node back, which may be its second loss during one recovery.
    fn restore(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        (node.disk, node.is_unaware, node.loss) = (node.snapshot.clone(), true, None);
        node.clock = HybridClock::resume(node.disk.ceiling);
        node.incarnation = Incarnation(self.rng.random());
    }

    /// Restores all nodes from snapshots of different times. The first one is not found to be rolled back.
    fn restore_all(&mut self) {
        (0..NODES).for_each(|at| self.restore(at));
        (self.nodes[0].is_unaware, self.is_restored) = (false, true);
    }

    fn detect_loss(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if std::mem::take(&mut node.is_unaware) {
            node.loss = Some(Loss { at_ms: self.now_ms, disk: node.disk.clone() });
        }
    }

    fn recover(&mut self, at: usize) {
        self.detect_loss(at);
        if self.nodes[at].loss.is_none() {
            return;
        }
        for peer in (0..REPLICAS).filter(|peer| *peer != at) {
            self.detect_loss(peer);
            self.screen(peer);
            self.synchronize(at, peer);
            self.advance_horizons(at, self.nodes[peer].disk.horizon);
        }
        self.nodes[at].loss = None;
    }

    fn screen(&mut self, at: usize) {
        let Some(loss) = self.nodes[at].loss.clone() else { return };
        let grace_period_ms = self.nodes[at].grace_period_ms;
        let describe = |(index, node): (usize, &Node)| {
            let horizon = match self.rule {
                Rule::ExactHorizon => node.disk.horizon,
                Rule::Estimate => Horizon { grace_period_ms, ..node.disk.estimate },
                Rule::InSnapshot | Rule::BeforeLoss => Horizon::estimate(node.disk.collected_ms, 0),
            };
            let intact = ReplicaState::Intact { horizon, is_local: true };
            (Uid(index as u128), if node.loss.is_some() { ReplicaState::LostData } else { intact })
        };
        let replicas = Vec::from_iter(self.nodes[..REPLICAS].iter().enumerate().map(describe));
        let references = choose_references(&replicas, self.now_ms);

        for key in 0..KEYS {
            let copy = self.nodes[at].disk.copies[key].clone();
            let (mut stale, mut merged) = (BTreeSet::new(), Object::default());
            for reference in &references {
                let Reference::Replica { uid, horizon } = *reference else { unreachable!() };
                let disk = self.nodes[uid.0 as usize].disk.clone();
                let actors = self.find_stale_actors(key, &copy, (&disk, horizon), &loss);
                self.check_removals(key, &copy, &actors, &disk, loss.at_ms);
                stale.extend(actors);
            }
            if !stale.is_empty() {
                self.removed_count += 1;
                self.nodes[at].disk.copies[key] = copy.without_actors(&stale).unwrap_or_default();
            }

            // The first replica is never rolled back alone, and must not receive a deleted value.
            for index in [0, at] {
                merged.merge(&self.nodes[index].disk.copies[key]);
            }
            if merged.siblings().keys().any(|dot| self.is_deleted(key, &merged, dot))
                && !self.is_restored
            {
                self.violations.insert(Violation::Resurrection);
            }
        }
    }

    fn find_stale_actors(
        &self,
        key: usize,
        copy: &Object,
        (reference, horizon): (&Disk, Horizon),
        loss: &Loss,
    ) -> BTreeSet<Actor> {
        let suspect = horizon.find_suspect_times(KEYSPACE, loss.at_ms, self.now_ms);
        let mut stale = copy.find_stale_actors(&reference.copies[key], |time| match self.rule {
            Rule::ExactHorizon | Rule::Estimate => suspect.contains(time),
            Rule::InSnapshot | Rule::BeforeLoss => reference.collected_ms > loss.disk.collected_ms,
        });
        for (dot, record) in copy.siblings() {
            let is_trusted = match self.rule {
                Rule::ExactHorizon | Rule::Estimate => false,
                Rule::InSnapshot => !loss.disk.copies[key].siblings().contains_key(dot),
                Rule::BeforeLoss => self.written_ms[record.request.0 as usize] >= loss.at_ms,
            };
            stale.retain(|actor| !is_trusted || *actor != dot.actor);
        }
        stale
    }

    /// Returns whether a sibling of `copy` is a value that a collected tombstone has superseded.
    fn is_deleted(&self, key: usize, copy: &Object, dot: &Dot) -> bool {
        let record = copy.siblings().get(dot).unwrap();
        let supersedes = |(of_key, writes_before, tombstone): &(usize, usize, Object)| {
            let mut merged = tombstone.clone();
            merged.merge(copy);
            *of_key == key
                && record.request.0 < *writes_before as u128
                && !merged.siblings().contains_key(dot)
        };
        record.value.is_some() && self.collected.iter().any(supersedes)
    }

    /// Checks that the estimate would remove the values of `stale` too, if all clocks were correct.
    fn check_removals(
        &mut self,
        key: usize,
        copy: &Object,
        stale: &BTreeSet<Actor>,
        reference: &Disk,
        loss_ms: u64,
    ) {
        let margin_ms = reference.horizon.grace_period_ms / 2;
        let old_ms = reference.collected_ms.min(loss_ms).saturating_sub(margin_ms);
        let kept_from_ms = if self.has_common_errors { loss_ms } else { old_ms + 1 };
        for (dot, record) in copy.siblings().iter().filter(|(_, record)| record.value.is_some()) {
            let is_recent = self.written_ms[record.request.0 as usize] >= kept_from_ms;
            if stale.contains(&dot.actor) && is_recent && !self.is_deleted(key, copy, dot) {
                self.violations.insert(Violation::LostWrite);
            }
        }
    }
}

#[test]
fn exact_horizon_removes_deleted_values_and_keeps_recent_writes() {
    let (seeds, mut runs_with_removals) = (by_tier(300, 20_000), 0);
    for seed in 0..seeds {
        let cluster = Cluster::new(seed, Rule::ExactHorizon).run();
        assert_eq!(cluster.violations, [].into(), "seed {seed}");
        runs_with_removals += u64::from(cluster.removed_count > 0);
    }
    assert!(runs_with_removals > seeds / 3, "{runs_with_removals}");
}

/// A version does not record its origin, so a rule without times must treat all copies from another node
/// alike, and also all versions in a snapshot.
#[test]
fn other_rules_fail() {
    for (rule, violation) in [
        (Rule::Estimate, Violation::Resurrection),
        (Rule::InSnapshot, Violation::Resurrection),
        (Rule::BeforeLoss, Violation::LostWrite),
    ] {
        let fails = |seed| Cluster::new(seed, rule).run().violations.contains(&violation);
        assert!((0..1000).any(fails), "{rule:?}");
    }
}
