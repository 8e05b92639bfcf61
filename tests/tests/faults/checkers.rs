//! Tests the consistency checkers against a model of a correct store, and against the same model
//! with one injected bug.
//!
//! The model has one key on three replicas that store dotted version sets, with read and write
//! quorums of two. Messages are delayed or lost, nodes stop responding, and writes are retried.
//! Each run is fully determined by its seed.

use std::collections::{BTreeMap, BTreeSet};
use tests::check::{self, monotonic_reads};
use tests::history::{Action, Dot, History, Op, OpResponse, Outcome, RunInfo, Version};
use tests::rng::Rng;

const REPLICAS: usize = 3;
const QUORUM: usize = 2;
const SESSIONS: usize = 4;
const STEPS: usize = 250;

/// The number of histories to generate from the correct store. All of them must pass the checkers.
const CORRECT_RUNS: u64 = 1_000;
/// The number of histories to generate for each fault.
const FAULTY_RUNS: u64 = 200;

/// A bug injected into the model store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// The store is correct.
    None,
    /// A put is acknowledged but never stored.
    AcknowledgesWithoutStoring,
    /// A merge keeps only one of two concurrent values.
    MergeDropsASibling,
    /// A put returns a causal context that incorrectly covers values that the client has never
    /// read.
    ContextCoversUnseenValues,
    /// A put overwrites every value stored on its coordinator, even values that its causal context
    /// does not cover.
    PutReplacesAll,
    /// A read queries only one replica.
    ReadQueriesOneReplica,
    /// A strict read responds before read repair has completed.
    ReadSkipsRepair,
    /// A read returns a value that was never written.
    ReadReturnsPhantom,
    /// A put is reported as rejected but is stored anyway.
    RejectedPutIsStored,
    /// A put that timed out is reported as a definite failure.
    TimeoutReportedAsFailure,
    /// A replica garbage-collects a tombstone while other replicas still store values for the key.
    TombstoneCollectedEarly,
    /// A replica loses its data for the key, including its dot counter, and then reuses dots.
    DotsAreReused,
}

type Clock = BTreeSet<Dot>;

/// The state of the key on one replica in the model. The clock is represented as the explicit set
/// of all dots that the replica has seen.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Object {
    clock: Clock,
    /// The sibling values, keyed by dot. `None` represents a tombstone.
    siblings: BTreeMap<Dot, Option<String>>,
}

impl Object {
    fn merge(&mut self, other: &Self) {
        self.siblings
            .retain(|dot, _| other.siblings.contains_key(dot) || !other.clock.contains(dot));
        for (dot, value) in &other.siblings {
            if !self.clock.contains(dot) {
                self.siblings.insert(*dot, value.clone());
            }
        }
        self.clock.extend(&other.clock);
    }

    /// Returns the live (non-tombstone) versions. If a retried write was stored twice, only its
    /// first version is returned.
    fn live_versions(&self) -> Vec<Version> {
        let mut names = BTreeSet::new();
        let live = self.siblings.iter().filter_map(|(dot, value)| Some((*dot, value.clone()?)));
        let first = live.filter(|(_, value)| names.insert(value.clone()));
        first.map(|(dot, value)| Version { value, dot }).collect()
    }
}

#[derive(Clone, Default)]
struct Session {
    context: Clock,
    covers: Vec<Version>,
    pending: Option<PendingOp>,
}

#[derive(Clone)]
enum PendingOp {
    Write(Write),
    Read(Read),
}

#[derive(Clone)]
struct Write {
    op: usize,
    context: Clock,
    /// The dot and context of the latest attempt, or `None` until a replica has stored the write.
    stored: Option<(Dot, Clock)>,
    acks: BTreeSet<usize>,
}

#[derive(Clone)]
struct Read {
    op: usize,
    order: Vec<usize>,
    copies: BTreeMap<usize, Object>,
    holding: BTreeSet<usize>,
}

/// A message in flight to a replica.
enum Message {
    /// A message that replicates a written object to another replica.
    Merge { to: usize, object: Object, session: usize, dot: Dot },
    /// A write that reaches its coordinator after the client has timed out.
    Late { to: usize, op: usize, context: Clock },
}

struct Model {
    rng: Rng,
    fault: Fault,
    now_ns: u64,
    replicas: Vec<Object>,
    counters: Vec<u64>,
    sessions: Vec<Session>,
    messages: Vec<Message>,
    ops: Vec<Op>,
}

/// Runs the model and returns its history.
fn run_model(seed: u64, fault: Fault) -> History {
    let mut model = Model {
        rng: Rng::new(seed),
        fault,
        now_ns: 0,
        replicas: vec![Object::default(); REPLICAS],
        counters: vec![0; REPLICAS],
        sessions: vec![Session::default(); SESSIONS],
        messages: Vec::new(),
        ops: Vec::new(),
    };
    (0..STEPS).for_each(|_| model.step());
    model.finish_run();
    let run = RunInfo { seed, keyspace: "model".into(), strict: true, ..RunInfo::default() };
    History { run, ops: model.ops }
}

impl Model {
    fn step(&mut self) {
        self.now_ns += 1 + self.rng.below(5) as u64;
        if !self.messages.is_empty() && self.rng.percent_chance(40) {
            return self.deliver_random_message();
        }
        let session = self.rng.below(SESSIONS);
        match self.sessions[session].pending.take() {
            None => self.begin_op(session),
            Some(PendingOp::Write(write)) => self.advance_write(session, write),
            Some(PendingOp::Read(read)) => self.advance_read(session, read),
        }
        if self.should_inject(Fault::DotsAreReused, 2) {
            let replica = self.rng.below(REPLICAS);
            (self.replicas[replica], self.counters[replica]) = (Object::default(), 0);
        }
    }

    /// Delivers or drops all in-flight messages, and then reads all replicas.
    fn finish_run(&mut self) {
        while !self.messages.is_empty() {
            self.now_ns += 1;
            self.deliver_random_message();
        }
        let op = self.invoke(SESSIONS, Action::Final);
        let merged = merge_copies(&self.replicas);
        let answer = OpResponse { versions: merged.live_versions(), ..Default::default() };
        self.complete_op(op, Outcome::Ok(answer));
    }

    fn invoke(&mut self, session: usize, action: Action) -> usize {
        self.now_ns += 1;
        let id = self.ops.len();
        self.ops.push(Op {
            id: id as u64,
            session: session as u32,
            key: "k".into(),
            action,
            invoked_ns: self.now_ns,
            ended_ns: None,
            nodes: Vec::new(),
            outcome: Outcome::Indeterminate("no response".into()),
        });
        id
    }

    fn complete_op(&mut self, op: usize, outcome: Outcome) {
        self.now_ns += 1;
        (self.ops[op].ended_ns, self.ops[op].outcome) = (Some(self.now_ns), outcome);
    }

    fn should_inject(&mut self, fault: Fault, percent: u8) -> bool {
        self.fault == fault && self.rng.percent_chance(percent)
    }

    fn begin_op(&mut self, session: usize) {
        let Session { context, covers, .. } = self.sessions[session].clone();
        let name = format!("w{}", self.ops.len());
        let blind = self.rng.percent_chance(25);
        let (action, context) = match self.rng.below(10) {
            0..5 => {
                let op = self.invoke(session, Action::Get);
                let order = self.shuffle_replicas();
                let (copies, holding) = (BTreeMap::new(), BTreeSet::new());
                let read = Read { op, order, copies, holding };
                self.sessions[session].pending = Some(PendingOp::Read(read));
                return;
            }
            5 if !context.is_empty() => {
                (Action::Delete { covers, context: String::new() }, context)
            }
            _ => {
                let (covers, sent) = if blind { Default::default() } else { (covers, context) };
                (Action::Put { value: name, covers, context: String::new() }, sent)
            }
        };
        let op = self.invoke(session, action);
        let write = Write { op, context, stored: None, acks: BTreeSet::new() };
        self.sessions[session].pending = Some(PendingOp::Write(write));
    }

    fn shuffle_replicas(&mut self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..REPLICAS).collect();
        (1..REPLICAS).for_each(|at| order.swap(at, self.rng.below(at + 1)));
        order
    }

    // === writes ===

    fn advance_write(&mut self, session: usize, mut write: Write) {
        let to = self.rng.below(REPLICAS);
        if write.stored.is_none() && self.rng.percent_chance(5) {
            if self.should_inject(Fault::RejectedPutIsStored, 30) {
                self.coordinate(session, to, write.op, &write.context);
            }
            return self.complete_op(write.op, Outcome::DefiniteFail("refused".into()));
        }
        if self.rng.percent_chance(5) {
            if write.stored.is_none() {
                self.messages.push(Message::Late { to, op: write.op, context: write.context });
            }
            let why = "timeout".to_owned();
            let outcome = match self.should_inject(Fault::TimeoutReportedAsFailure, 100) {
                true => Outcome::DefiniteFail(why),
                false => Outcome::Indeterminate(why),
            };
            return self.complete_op(write.op, outcome);
        }
        if let Some((dot, context)) = write.stored.clone().filter(|_| write.acks.len() >= QUORUM) {
            let known = &mut self.sessions[session];
            known.context = context;
            known.covers = match self.ops[write.op].value() {
                Some(value) => vec![Version { value: value.into(), dot }],
                None => self.ops[write.op].covers().to_vec(),
            };
            let answer = OpResponse { dot: Some(dot), ..Default::default() };
            return self.complete_op(write.op, Outcome::Ok(answer));
        }
        if write.stored.is_none() || self.rng.percent_chance(10) {
            write.acks = BTreeSet::from([to]);
            if self.should_inject(Fault::AcknowledgesWithoutStoring, 10) {
                let dot = self.next_dot(to);
                write.stored = Some((dot, Clock::from([dot])));
                write.acks = (0..REPLICAS).collect();
            } else {
                write.stored = Some(self.coordinate(session, to, write.op, &write.context));
            }
        }
        self.sessions[session].pending = Some(PendingOp::Write(write));
    }

    fn next_dot(&mut self, at: usize) -> Dot {
        self.counters[at] += 1;
        Dot { actor: at as u64, counter: self.counters[at] }
    }

    /// Stores a write on one replica and sends it to the other replicas. Returns the write's dot
    /// and the context to send to the client.
    fn coordinate(
        &mut self,
        session: usize,
        at: usize,
        op: usize,
        context: &Clock,
    ) -> (Dot, Clock) {
        let value = self.ops[op].value().map(str::to_owned);
        let own = self.replicas[at].clone();
        let again = own.siblings.iter().find(|(_, held)| value.is_some() && **held == value);
        if let Some((dot, _)) = again {
            return (*dot, context.iter().copied().chain([*dot]).collect());
        }
        let dot = self.next_dot(at);
        let mut reply: Clock = context.iter().copied().chain([dot]).collect();
        let replaces_all = self.should_inject(Fault::PutReplacesAll, 10);
        if self.should_inject(Fault::ContextCoversUnseenValues, 100) {
            reply.extend(&own.clock);
        }
        let object = &mut self.replicas[at];
        object.siblings.retain(|dot, _| !context.contains(dot) && !replaces_all);
        object.siblings.insert(dot, value);
        object.clock.extend(context);
        object.clock.insert(dot);
        let object = object.clone();
        for to in (0..REPLICAS).filter(|to| *to != at) {
            self.messages.push(Message::Merge { to, object: object.clone(), session, dot });
        }
        (dot, reply)
    }

    fn deliver_random_message(&mut self) {
        let one = self.rng.below(self.messages.len());
        let lost = self.rng.percent_chance(15);
        match self.messages.swap_remove(one) {
            _ if lost => {}
            Message::Late { to, op, context } => {
                self.coordinate(SESSIONS, to, op, &context);
            }
            Message::Merge { to, object, session, dot } => {
                self.merge(to, &object);
                // The acknowledgement counts only if the client is still waiting for it.
                let waiting = self.sessions.get_mut(session).and_then(|it| it.pending.as_mut());
                if let Some(PendingOp::Write(write)) = waiting
                    && write.stored.as_ref().is_some_and(|(stored, _)| *stored == dot)
                {
                    write.acks.insert(to);
                }
            }
        }
    }

    fn merge(&mut self, to: usize, object: &Object) {
        self.replicas[to].merge(object);
        let live = self.replicas[to].live_versions();
        if live.len() > 1 && self.should_inject(Fault::MergeDropsASibling, 20) {
            self.replicas[to].siblings.remove(&live[0].dot);
        }
        let siblings = &self.replicas[to].siblings;
        let deleted = !siblings.is_empty() && siblings.values().all(Option::is_none);
        if deleted && self.should_inject(Fault::TombstoneCollectedEarly, 100) {
            self.replicas[to] = Object::default();
        }
    }

    // === reads ===

    fn advance_read(&mut self, session: usize, mut read: Read) {
        if self.rng.percent_chance(2) {
            return self.complete_op(read.op, Outcome::DefiniteFail("timeout".into()));
        }
        let needed = if self.fault == Fault::ReadQueriesOneReplica { 1 } else { QUORUM };
        if read.copies.len() < needed {
            let from = read.order[read.copies.len()];
            read.copies.insert(from, self.replicas[from].clone());
        }
        if read.copies.len() >= needed {
            let merged = merge_copies(read.copies.values());
            read.holding.extend(read.copies.iter().filter(|it| *it.1 == merged).map(|it| it.0));
            let is_in_sync =
                read.copies.len() == read.holding.len() || read.holding.len() >= QUORUM;
            if is_in_sync || self.fault == Fault::ReadSkipsRepair {
                return self.complete_read(session, read.op, &merged);
            }
            let behind = read.order.iter().copied().find(|it| !read.holding.contains(it)).unwrap();
            self.merge(behind, &merged);
            read.holding.insert(behind);
        }
        self.sessions[session].pending = Some(PendingOp::Read(read));
    }

    fn complete_read(&mut self, session: usize, op: usize, merged: &Object) {
        let mut versions = merged.live_versions();
        let known = &mut self.sessions[session];
        (known.context, known.covers) = (merged.clock.clone(), versions.clone());
        if self.should_inject(Fault::ReadReturnsPhantom, 5) {
            versions.push(Version { value: "x".into(), dot: Dot { actor: 9, counter: 9 } });
        }
        self.complete_op(op, Outcome::Ok(OpResponse { versions, ..Default::default() }));
    }
}

fn merge_copies<'a>(copies: impl IntoIterator<Item = &'a Object>) -> Object {
    let mut merged = Object::default();
    copies.into_iter().for_each(|copy| merged.merge(copy));
    merged
}

// === checker results ===

#[test]
fn correct_store_has_no_violations() {
    let (mut acked, mut unknown, mut covering) = (0, 0, 0);
    for seed in 0..CORRECT_RUNS {
        let history = run_model(seed, Fault::None);
        let mut found = check::run_all(&history);
        found.extend(monotonic_reads::check_monotonic_reads(
            &history,
            monotonic_reads::ReadScope::Session,
        ));
        assert!(found.is_empty(), "seed {seed}\n{}", check::format_violations(&found));
        let writes = history.ops.iter().filter(|op| op.is_write());
        for write in writes {
            acked += usize::from(write.succeeded_at_ns().is_some());
            unknown += usize::from(matches!(write.outcome, Outcome::Indeterminate(_)));
            covering += usize::from(!write.covers().is_empty());
        }
    }
    // Guard against a vacuous pass.
    assert!(
        acked > 8_000 && unknown > 1_000 && covering > 4_000,
        "too few writes to test the checkers: {acked} acknowledged, {unknown} indeterminate, \
         {covering} with a context"
    );
}

#[test]
fn removing_an_acknowledged_value_from_a_final_read_is_detected() {
    let mut taken = 0;
    for seed in 0..200 {
        let mut history = run_model(seed, Fault::None);
        let covered: BTreeSet<String> = history
            .ops
            .iter()
            .filter(|op| op.may_have_been_stored())
            .flat_map(|op| op.covers().iter().map(|version| version.value.clone()))
            .collect();
        let acked = history.ops.iter().filter(|op| op.succeeded_at_ns().is_some());
        let acked: BTreeSet<String> =
            acked.filter_map(|op| op.value()).map(str::to_owned).collect();
        let Some(Op { outcome: Outcome::Ok(last), .. }) = history.ops.last_mut() else {
            panic!("the last operation must be the final read")
        };
        let sure =
            |version: &Version| acked.contains(&version.value) && !covered.contains(&version.value);
        let Some(at) = last.versions.iter().position(sure) else { continue };
        let value = last.versions.remove(at).value;
        let missed = check::lost_writes::find_lost_writes(&history);
        assert!(missed.iter().any(|violation| violation.value == value), "seed {seed}: {value}");
        taken += 1;
    }
    assert!(taken > 50, "only {taken} histories had an acknowledged value to remove");
}

/// Runs the model with `fault` injected, and asserts that the expected checkers detect it. Each
/// entry in `expected_rates` is a checker name and the minimum percentage of runs in which that
/// checker must report a violation. No other checker may report a violation. The minimums are set
/// to half of the measured detection rates.
fn assert_detected(fault: Fault, expected_rates: &[(&str, u64)]) {
    let mut found_in: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in 0..FAULTY_RUNS {
        let history = run_model(seed, fault);
        let found = check::run_all(&history);
        let checks: BTreeSet<&str> = found.iter().map(|violation| violation.check).collect();
        checks.into_iter().for_each(|check| *found_in.entry(check).or_default() += 1);
    }
    found_in.values_mut().for_each(|runs| *runs = *runs * 100 / FAULTY_RUNS);
    eprintln!("{fault:?}: detection rates in percent: {found_in:?}");
    for (check, at_least) in expected_rates {
        let percent = found_in.get(check).copied().unwrap_or(0);
        assert!(percent >= *at_least, "{check} detected {fault:?} in only {percent}% of the runs");
    }
    let expected: BTreeSet<&str> = expected_rates.iter().map(|(check, _)| *check).collect();
    assert!(found_in.keys().all(|check| expected.contains(check)), "{fault:?}: {found_in:?}");
}

#[test]
fn put_acknowledged_without_being_stored_is_detected() {
    assert_detected(
        Fault::AcknowledgesWithoutStoring,
        &[("no lost writes", 30), ("regular register", 35), ("monotonic reads", 0)],
    );
}

#[test]
fn sibling_dropped_in_a_merge_is_detected() {
    assert_detected(
        Fault::MergeDropsASibling,
        &[("no lost writes", 45), ("regular register", 45), ("monotonic reads", 45)],
    );
}

#[test]
fn context_that_covers_unseen_values_is_detected() {
    assert_detected(
        Fault::ContextCoversUnseenValues,
        &[("no lost writes", 35), ("regular register", 40), ("monotonic reads", 35)],
    );
}

#[test]
fn put_that_replaces_uncovered_values_is_detected() {
    assert_detected(
        Fault::PutReplacesAll,
        &[("no lost writes", 30), ("regular register", 30), ("monotonic reads", 25)],
    );
}

#[test]
fn stale_read_is_detected_but_not_reported_as_a_lost_write() {
    assert_detected(
        Fault::ReadQueriesOneReplica,
        &[("regular register", 35), ("monotonic reads", 40)],
    );
}

#[test]
fn read_without_repair_is_regular_but_not_monotonic() {
    assert_detected(Fault::ReadSkipsRepair, &[("monotonic reads", 5)]);
}

#[test]
fn phantom_value_is_detected() {
    assert_detected(Fault::ReadReturnsPhantom, &[("no phantoms", 35), ("monotonic reads", 0)]);
}

#[test]
fn put_stored_despite_rejection_is_detected() {
    assert_detected(
        Fault::RejectedPutIsStored,
        &[
            ("no phantoms", 14),
            ("no lost writes", 0),
            ("regular register", 0),
            ("monotonic reads", 0),
        ],
    );
}

#[test]
fn indeterminate_write_reported_as_failed_is_detected() {
    assert_detected(
        Fault::TimeoutReportedAsFailure,
        &[
            ("no phantoms", 45),
            ("no lost writes", 0),
            ("regular register", 0),
            ("monotonic reads", 0),
        ],
    );
}

#[test]
fn resurrected_value_is_detected() {
    assert_detected(
        Fault::TombstoneCollectedEarly,
        &[
            ("regular register", 1),
            ("no lost writes", 0),
            ("monotonic reads", 0),
            ("no phantoms", 0),
        ],
    );
}

#[test]
fn reused_dot_is_detected() {
    assert_detected(
        Fault::DotsAreReused,
        &[
            ("no phantoms", 45),
            ("no lost writes", 40),
            ("regular register", 40),
            ("monotonic reads", 30),
        ],
    );
}
