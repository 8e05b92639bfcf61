//! Simulates the history of one key on three replicas with message loss and delay. Checks that
//! removing an expired record never resurrects a version that the record superseded, on any replica
//! or in any hint.

use super::{ExpiryReport, can_remove_expired};
use crate::id::{Incarnation, RequestId};
use crate::value::Value;
use crate::version::hlc::{Counter, HybridClock};
use crate::version::object::{
    ContextScope, DotSource, Object, Outline, ReadCoverage, RecentIncrements, Record, ReplicaRead,
    WriteAction, WriteIntent,
};
use crate::version::vector::{Actor, Clock};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use test_support::tier::by_tier;

const REPLICAS: usize = 3;
const TTL_MAX_MS: u64 = 480_000;
const TICK_MS: u64 = TTL_MAX_MS / 8;
const STEPS: usize = 32;
const SEEDS: u64 = 5_000;

/// A safety condition of the protocol that a simulation run deliberately omits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(clippy::enum_variant_names, reason = "each variant names the condition that is left out")]
enum OmittedCondition {
    /// A replica decides to remove a record without consulting the other replicas.
    NoMajorityOfReports,
    /// A replica skips the extra waiting period that is required when only a majority of the
    /// replicas have reported.
    NoLongerWait,
    /// The reported expiry horizon ignores touches (TTL updates) of overwritten versions.
    NoTouchedUntil,
    /// The reported expiry horizon ignores tombstones.
    NoTombstones,
    /// A replica that lost data still counts toward the majority of expiry reports.
    NoVotes,
    /// A touch (TTL update) reads only one replica instead of a majority.
    NoMajorityForTouch,
    /// A touch (TTL update) skips read repair on the replicas that it read.
    NoDurableRead,
    /// A touch (TTL update) may extend the lifetime of a value that only its coordinator stores.
    NoValueInRead,
}

struct Cluster {
    rng: SmallRng,
    flaw: Option<OmittedCondition>,
    now_ms: u64,
    clock: HybridClock,
    copies: [Object; REPLICAS],
    eligible: [bool; REPLICAS],
    /// The probability that a write reaches another replica.
    delivery: f64,
    /// The two replicas that cannot reach each other.
    cut: [usize; 2],
    hints: Vec<Object>,
    /// A touch that has finished its read phase but is not applied yet, as `(coordinator, intent)`.
    pending_touch: Option<(usize, WriteIntent)>,
    /// A version vector that covers every record removed so far.
    removed: Clock,
}

impl Cluster {
    fn new(seed: u64, flaw: Option<OmittedCondition>) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        Self {
            flaw,
            now_ms: 10 * TTL_MAX_MS,
            clock: HybridClock::resume(Counter::default()),
            copies: Default::default(),
            eligible: [true; REPLICAS],
            delivery: [0.0, 0.0, 0.5][rng.random_range(0..3)],
            cut: [0, [0, 2][rng.random_range(0..2)]],
            hints: Vec::new(),
            pending_touch: None,
            removed: Clock::new(),
            rng,
        }
    }

    /// Runs a random history and returns whether a removed version was resurrected.
    fn run(&mut self) -> bool {
        self.put_everywhere();
        self.write(0);
        // Failures need long periods with one kind of event and none of the others.
        let mut rates = [0.0; 5];
        let has_one_toucher = self.rng.random_bool(0.7);
        for step in 0..STEPS {
            if step == 0 || self.rng.random_bool(0.2) {
                let mut rate = |share, rate| if self.rng.random_bool(share) { rate } else { 0.0 };
                rates = [
                    rate(0.6, 0.8),
                    rate(0.1, 0.5),
                    rate(0.3, 0.8),
                    rate(0.1, 0.5),
                    rate(0.1, 0.5),
                ];
            }
            let [touches, writes, repairs, hints, wipes] = rates.map(|it| self.rng.random_bool(it));
            let [at, other] = [(); 2].map(|()| self.rng.random_range(0..REPLICAS));
            if writes {
                self.write(at);
            }
            if touches {
                let at = if has_one_toucher { 2 } else { at };
                let (read, ttl_ms) = (self.pick_responders(at), self.random_ttl_ms(0.1));
                self.start_touch(at, read, ttl_ms);
            }
            if self.rng.random_bool(0.7) {
                self.finish_touch();
            }
            if repairs {
                self.send(at, other);
            }
            if hints {
                self.keep_or_deliver_hint(at);
            }
            if wipes {
                self.wipe_or_recover(at);
            }
            for at in 0..REPLICAS {
                let responders = self.pick_responders(at);
                self.try_remove(at, &responders);
            }
            if self.has_resurrection() {
                return true;
            }
            self.now_ms += TICK_MS * self.rng.random_range(0..5);
        }
        false
    }

    fn has_resurrection(&self) -> bool {
        let mut live =
            self.copies.iter().chain(&self.hints).flat_map(|it| it.live_values(self.now_ms));
        live.any(|(dot, _)| self.removed.covers(dot))
    }

    fn random_ttl_ms(&mut self, short_share: f64) -> u64 {
        if self.rng.random_bool(short_share) { TICK_MS } else { TTL_MAX_MS }
    }

    fn make_intent(&mut self, action: WriteAction, ttl_ms: u64, merged: Object) -> WriteIntent {
        let record = Record {
            value: Some(Value::Plain("v".into())),
            request: RequestId(self.rng.random()),
            checksum: 0,
            rank: None,
            expires_at_ms: Some(self.now_ms + ttl_ms),
            attempt_tag: None,
            value_type: Default::default(),
        };
        let read = Some(Box::new(ReplicaRead { merged, coverage: ReadCoverage::Partial }));
        WriteIntent { action, read, ..WriteIntent::new(Some(Clock::new()), record) }
    }

    fn make_dot_source(&mut self) -> DotSource<'_> {
        let (now_ms, fresh_actor) = (self.now_ms, Actor(self.rng.random()));
        DotSource { incarnation: Incarnation(1), clock: &mut self.clock, now_ms, fresh_actor }
    }

    fn coordinate(&mut self, at: usize, intent: &WriteIntent) {
        let local = Some(self.copies[at].clone());
        let Ok(done) = Object::coordinate(local, intent, self.make_dot_source()) else { return };
        self.copies[at] = done.object;
        for to in 0..REPLICAS {
            if self.rng.random_bool(self.delivery) {
                self.send(at, to);
            }
        }
    }

    fn can_reach(&self, from: usize, to: usize) -> bool {
        from == to || (self.cut != [from, to] && self.cut != [to, from])
    }

    fn send(&mut self, from: usize, to: usize) {
        if self.can_reach(from, to) {
            self.copies[to].merge(&self.copies[from].clone());
        }
    }

    fn write(&mut self, at: usize) {
        let ttl_ms = self.random_ttl_ms(0.5);
        match self.rng.random_range(0..5) {
            0 => self.put(at, ttl_ms, None),
            1 => self.delete(at),
            _ => self.put(at, ttl_ms, Some(ContextScope::Everything)),
        }
    }

    fn put(&mut self, at: usize, ttl_ms: u64, replaces: Option<ContextScope>) {
        let context = replaces.map(|scope| self.copies[at].context(scope)).unwrap_or_default();
        let intent = self.make_intent(WriteAction::Write, ttl_ms, Object::default());
        self.coordinate(at, &WriteIntent { context: Some(context), ..intent });
    }

    fn put_everywhere(&mut self) {
        self.put(0, TTL_MAX_MS, None);
        self.copies = [(); REPLICAS].map(|()| self.copies[0].clone().with_local_actor(None));
    }

    /// Deletes the unexpired values through replica `at`. Expired values are left in place.
    fn delete(&mut self, at: usize) {
        let context = Some(self.copies[at].context(ContextScope::VisibleAt(self.now_ms)));
        let intent = self.make_intent(WriteAction::Write, 0, Object::default());
        let record = Record { value: None, expires_at_ms: None, ..intent.record.clone() };
        self.coordinate(at, &WriteIntent { context, record, ..intent });
    }

    /// Returns a random subset of the replicas, representing those that respond to coordinator
    /// `at`. The coordinator itself may be missing, which models a slow local read.
    fn pick_responders(&mut self, at: usize) -> Vec<usize> {
        (0..REPLICAS).filter(|it| self.can_reach(at, *it) && self.rng.random_bool(0.8)).collect()
    }

    fn start_touch(&mut self, at: usize, mut read: Vec<usize>, ttl_ms: u64) {
        read.retain(|it| self.eligible[*it]);
        if 2 * read.len() <= REPLICAS && self.flaw != Some(OmittedCondition::NoMajorityForTouch) {
            return;
        }
        let mut merged = Object::default();
        read.iter().for_each(|it| _ = merged.merge(&self.copies[*it]));
        if self.flaw != Some(OmittedCondition::NoDurableRead) {
            read.iter().for_each(|it| _ = self.copies[*it].merge(&merged));
        }
        if merged.has_value(self.now_ms) || self.flaw == Some(OmittedCondition::NoValueInRead) {
            self.pending_touch = Some((at, self.make_intent(WriteAction::Touch, ttl_ms, merged)));
        }
    }

    fn finish_touch(&mut self) {
        if let Some((at, intent)) = self.pending_touch.take() {
            self.coordinate(at, &intent);
        }
    }

    fn keep_or_deliver_hint(&mut self, at: usize) {
        if self.hints.is_empty() || self.rng.random_bool(0.6) {
            self.hints.push(self.copies[at].clone());
        } else {
            let hint = self.hints.swap_remove(self.rng.random_range(0..self.hints.len()));
            self.copies[at].merge(&hint);
        }
    }

    /// Recovers replica `at` if it was wiped. Otherwise, wipes it if all replicas are healthy. A
    /// recovered replica synchronizes with all other replicas and then counts toward quorums again.
    fn wipe_or_recover(&mut self, at: usize) {
        if self.eligible == [true; REPLICAS] {
            (self.copies[at], self.eligible[at]) = (Object::default(), false);
            (self.hints, self.pending_touch) = (Vec::new(), None);
        } else if !self.eligible[at] && (0..REPLICAS).all(|from| self.can_reach(from, at)) {
            (0..REPLICAS).for_each(|from| self.send(from, at));
            self.eligible[at] = true;
        }
    }

    fn make_expiry_report(&self, from: usize) -> ExpiryReport {
        let outline = Outline::from_object(&self.copies[from]);
        let expires_at_ms = outline.expires_at_ms().unwrap_or(u64::MAX);
        let horizon_ms = match self.flaw {
            _ if outline.clock().is_empty() => 0,
            Some(OmittedCondition::NoTouchedUntil) if !outline.has_tombstone() => expires_at_ms,
            Some(OmittedCondition::NoTombstones) => {
                expires_at_ms.max(outline.metadata().touched_until_ms())
            }
            _ => outline.horizon_ms(),
        };
        ExpiryReport {
            horizon_ms,
            is_eligible: self.eligible[from] || self.flaw == Some(OmittedCondition::NoVotes),
        }
    }

    fn try_remove(&mut self, at: usize, responders: &[usize]) {
        if self.copies[at].clock().is_empty() || self.copies[at].has_value(self.now_ms) {
            return;
        }
        let others = responders.iter().copied().filter(|from| *from != at);
        let mut reports: Vec<ExpiryReport> =
            others.chain([at]).map(|from| self.make_expiry_report(from)).collect();
        let nothing = ExpiryReport { horizon_ms: 0, is_eligible: true };
        match (self.flaw, reports.len()) {
            (Some(OmittedCondition::NoMajorityOfReports), 1)
            | (Some(OmittedCondition::NoLongerWait), 2) => {
                reports.push(nothing);
            }
            _ => {}
        }
        if can_remove_expired(&reports, REPLICAS, TTL_MAX_MS, self.now_ms) {
            self.removed.merge(std::mem::take(&mut self.copies[at]).clock());
        }
    }
}

#[test]
fn removing_expired_record_never_resurrects_older_version() {
    let mut runs_with_removals = 0;
    let seeds = by_tier(SEEDS / 20, SEEDS);
    for seed in 0..seeds {
        let mut cluster = Cluster::new(seed, None);
        assert!(!cluster.run(), "seed {seed}");
        runs_with_removals += u64::from(!cluster.removed.is_empty());
    }
    assert!(runs_with_removals > seeds / 2, "{runs_with_removals}");
}

/// Runs one tick of a scripted scenario that tries to resurrect a value when the safety condition
/// `flaw` is omitted. All replicas start with a value that expires at tick 8. Replica 2 extends the
/// value's TTL, and replica 0 removes its own record as early as the protocol allows.
fn run_exploit_tick(flaw: OmittedCondition, cluster: &mut Cluster, tick: u64) {
    use OmittedCondition::*;
    let touch_reads: &[usize] = match (flaw, tick) {
        (NoMajorityOfReports | NoDurableRead, _) => &[1, 2],
        (NoLongerWait, 7) | (NoTouchedUntil | NoVotes, ..20) => &[1, 2],
        (NoMajorityForTouch, _) => &[2],
        (NoValueInRead, _) => &[0, 1],
        _ => &[],
    };
    cluster.start_touch(2, touch_reads.to_vec(), TTL_MAX_MS);
    cluster.finish_touch();
    match (flaw, tick) {
        (NoTombstones, 24) => {
            cluster.put(0, TTL_MAX_MS, None);
            cluster.send(0, 2);
            cluster.delete(0);
        }
        (NoTombstones | NoValueInRead, _) => {}
        (_, 0) => cluster.put(0, TICK_MS, Some(ContextScope::Everything)),
        (NoLongerWait, 8) | (NoTouchedUntil, 20) => cluster.send(0, 1),
        (NoVotes, 20) => cluster.wipe_or_recover(1),
        _ => {}
    }
    cluster.try_remove(0, if flaw == NoMajorityOfReports { &[] } else { &[1] });
}

#[test]
fn omitting_any_condition_resurrects_a_value() {
    for flaw in [
        OmittedCondition::NoMajorityOfReports,
        OmittedCondition::NoLongerWait,
        OmittedCondition::NoTouchedUntil,
        OmittedCondition::NoTombstones,
        OmittedCondition::NoVotes,
        OmittedCondition::NoMajorityForTouch,
        OmittedCondition::NoDurableRead,
        OmittedCondition::NoValueInRead,
    ] {
        let resurrects = |omitted| {
            let mut cluster = Cluster { delivery: 0.0, cut: [0, 0], ..Cluster::new(0, omitted) };
            cluster.put_everywhere();
            (0..40).any(|tick| {
                run_exploit_tick(flaw, &mut cluster, tick);
                cluster.now_ms += TICK_MS;
                cluster.has_resurrection()
            })
        };
        assert_eq!((resurrects(Some(flaw)), resurrects(None)), (true, false), "{flaw:?}");
    }
}

#[test]
fn counter_with_reset_requires_cluster_confirmation_for_removal() {
    let mut cluster = Cluster::new(0, None);
    let add = |cluster: &mut Cluster| {
        let intent = cluster.make_intent(WriteAction::Add(1), TTL_MAX_MS, Object::default());
        let local = Some(cluster.copies[0].clone());
        let done =
            RecentIncrements::default().coordinate(local, &intent, 1, cluster.make_dot_source());
        cluster.copies[0] = done.unwrap().object;
        intent.record.expires_at_ms
    };
    assert_eq!(add(&mut cluster), Some(cluster.make_expiry_report(0).horizon_ms));
    cluster.put(0, TICK_MS, Some(ContextScope::Everything));
    assert_eq!(cluster.make_expiry_report(0).horizon_ms, u64::MAX);
}
