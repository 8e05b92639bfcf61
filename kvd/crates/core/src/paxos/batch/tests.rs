//! Tests for request deduplication and for counter leases.

use super::super::history::{REFUSALS_MAX, WRITES_MAX};
use super::*;
use crate::paxos::UNWRITTEN;
use crate::paxos::change::{Condition, ProgramOutput, encode_ttl};
use crate::paxos::history::EVICTED_CLIENTS_MAX;
use crate::paxos::sessions::{FUTURE_SESSIONS_MAX, REPLY_BYTES_MAX, SESSIONS_MAX};
use crate::value::Value;
use crate::version::object;
use crate::version::object::Object;
use crate::version::vector::Clock;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

/// A register and the proposer that changes it.
#[derive(Clone)]
struct TestRegister {
    register: Register,
    proposer: Proposer,
    sent: Option<PriorProposal>,
}

impl TestRegister {
    fn new() -> Self {
        Self { register: Register::default(), proposer: Proposer::default(), sent: None }
    }

    /// Returns the register that protocol level 2 stored after `changes`, which has a client table
    /// instead of a request history.
    fn from_level_2(changes: &[Change]) -> Self {
        let (mut key, mut clients) = (Self::new(), legacy::ClientTable::new());
        for change in changes {
            key.apply(change);
            clients = legacy::record_request(&clients, change.request);
        }
        let (version, ballot) = (key.register.version().unwrap(), key.proposer.ballot);
        let record = key.register.value().unwrap().clone();
        Self {
            register: Register::from_parts(clients, Bytes::new(), version, record, ballot),
            ..key
        }
    }

    fn apply(&mut self, change: &Change) -> Outcome {
        self.apply_all(std::slice::from_ref(change)).remove(0)
    }

    /// Applies requests in one round, and round-trips the new state through its encoding.
    fn apply_all(&mut self, changes: &[Change]) -> Vec<Outcome> {
        self.proposer.ballot = Ballot { time: self.proposer.ballot.time + 1, tag: 1 };
        let mut batch = Batch::new(self.proposer, &self.register);
        let outcomes =
            changes.iter().map(|it| batch.apply(it, &mut self.sent.clone(), |_| 0)).collect();
        let applied = batch.finish();
        let stored = Object::decode(applied.register.object().encode().into()).unwrap();
        assert_eq!(&stored, applied.register.object());
        self.register = Register::from_object(stored);
        outcomes
    }

    fn apply_increment(&mut self, change: &Change) -> Result<i64, Outcome> {
        match self.apply(change) {
            Outcome::Added(_, sum) => Ok(sum),
            other => Err(other),
        }
    }
}

fn make_request_id(client: u64, sequence: u64) -> RequestId {
    RequestId(u128::from(client) << 64 | u128::from(sequence))
}

fn make_increment(request: RequestId) -> Change {
    let operation = Operation::Increment { delta: 1, ends_ms: None };
    Change {
        request,
        session: None,
        attempt: Attempt::First,
        condition: Condition::None,
        operation,
    }
}

fn make_write(request: RequestId, value: Option<&'static str>, condition: Condition) -> Change {
    let checksum = crc32fast::hash(value.unwrap_or_default().as_bytes());
    let value = value.map(|text| Value::Plain(text.into()));
    let record = Record {
        value,
        request,
        checksum,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    Change {
        request,
        session: None,
        attempt: Attempt::First,
        condition,
        operation: Operation::Write(record),
    }
}

fn make_retry(change: &Change) -> Change {
    Change { attempt: Attempt::Retry, ..change.clone() }
}

#[test]
fn busy_client_does_not_evict_requests_of_other_clients() {
    let mut key = TestRegister::new();
    let first = make_write(make_request_id(1, 1), Some("0"), Condition::None);
    key.apply(&first);
    (1..=1000).for_each(|sequence| {
        _ = key.apply(&make_increment(make_request_id(2 + sequence % 7, sequence)))
    });
    assert_eq!(key.apply(&make_retry(&first)), Outcome::Written(SUPERSEDED));
    assert_eq!(key.apply(&make_increment(make_request_id(2, 7))), Outcome::Fenced);
    assert_eq!(
        key.apply_increment(&make_retry(&make_increment(make_request_id(2, 1001)))),
        Ok(1001)
    );
}

#[test]
fn history_keeps_most_recent_random_request_ids() {
    let random = |n: u128| RequestId(n.wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645));
    let mut key = TestRegister::new();
    (1..=1000).for_each(|n| _ = key.apply(&make_increment(random(n))));
    for n in 1..=1000 {
        let is_recorded = n > 1000 - WRITES_MAX as u128;
        let expected = if is_recorded { Ok(n as i64) } else { Err(Outcome::Evicted) };
        assert_eq!(key.apply_increment(&make_retry(&make_increment(random(n)))), expected);
    }
}

#[test]
fn superseded_retry_returns_context_that_fails_preconditions() {
    let mut key = TestRegister::new();
    let first = make_write(make_request_id(0, 1), Some("a"), Condition::None);
    let outcome = key.apply(&first);
    assert_eq!(key.apply(&make_retry(&first)), outcome);
    key.apply(&make_write(make_request_id(2, 1), Some("b"), Condition::None));
    assert_eq!(key.apply(&make_retry(&first)), Outcome::Written(SUPERSEDED));
    let stale = make_write(
        make_request_id(3, 1),
        Some("c"),
        Condition::Unchanged(Clock::from_dots([SUPERSEDED])),
    );
    assert_eq!(key.apply(&stale), Outcome::ConditionFailed);
    assert_eq!(TestRegister::new().apply(&stale), Outcome::ConditionFailed);
}

#[test]
fn uuid_v7_ids_from_one_millisecond_are_distinct_requests() {
    let uuid = |random: u64| make_request_id(0x0190_0000_0000_7abc, 1 << 63 | random);
    let mut key = TestRegister::new();
    assert_eq!(
        (
            key.apply_increment(&make_increment(uuid(9))),
            key.apply_increment(&make_increment(uuid(3)))
        ),
        (Ok(1), Ok(2))
    );
}

#[test]
fn rejection_of_retry_is_not_evicted_by_other_requests() {
    let mut key = TestRegister::new();
    let holder = make_write(make_request_id(1, 1), Some("holder"), Condition::Absent);
    let contender = make_write(make_request_id(2, 1), Some("contender"), Condition::Absent);
    let held = key.apply(&holder);
    assert_eq!(key.apply(&make_retry(&contender)), Outcome::ConditionFailed);
    for client in 10..10 + 4 * REFUSALS_MAX as u64 {
        assert_eq!(
            key.apply(&make_write(make_request_id(client, 1), Some("x"), Condition::Absent)),
            Outcome::ConditionFailed
        );
    }
    assert_eq!(key.apply(&make_retry(&holder)), held, "refusals do not evict writes");
    key.apply(&make_write(make_request_id(1, 2), None, Condition::None));
    assert_eq!(
        key.apply(&contender),
        Outcome::ConditionFailed,
        "the delayed first attempt should also fail"
    );
    assert!(key.register.value().is_none());
}

#[test]
fn a_recorded_no_op_does_not_change_the_version() {
    let mut key = TestRegister::new();
    let unwritten = Condition::Unchanged(key.register.context());
    let delete = make_write(make_request_id(1, 1), None, Condition::None);
    assert_eq!(key.apply(&delete), Outcome::Read);
    assert!(matches!(
        key.apply(&make_write(make_request_id(2, 1), Some("v"), unwritten)),
        Outcome::Written(_)
    ));
    assert_eq!(key.apply(&delete), Outcome::Written(SUPERSEDED));
    assert!(key.register.value().is_some());
}

#[test]
fn retry_has_unknown_outcome_if_history_may_have_been_collected() {
    let mut key = TestRegister::new();
    (key.proposer.now_ms, key.proposer.collected) = (RETRY_WINDOW_MS, Counter::at_ms(5).0);
    assert_eq!(
        key.apply_increment(&make_retry(&make_increment(make_request_id(1, 1)))),
        Err(Outcome::Evicted)
    );
    assert_eq!(key.apply_increment(&make_increment(make_request_id(2, 1))), Ok(1));
    key.proposer.now_ms += 5;
    assert_eq!(key.apply_increment(&make_retry(&make_increment(make_request_id(3, 1)))), Ok(2));
}

#[test]
fn retry_after_a_migration_is_not_applied_twice() {
    let earlier = [1, 2].map(|client| make_increment(make_request_id(client, 1)));
    let mut key = TestRegister::from_level_2(&earlier);
    assert_eq!(key.apply(&make_increment(make_request_id(1, 0))), Outcome::Fenced);
    assert_eq!(key.apply_increment(&make_retry(&make_increment(make_request_id(2, 1)))), Ok(2));
    assert_eq!(key.apply_increment(&make_increment(make_request_id(3, 1))), Ok(3));
    assert_eq!(
        key.apply_increment(&make_retry(&make_increment(make_request_id(1, 1)))),
        Err(Outcome::Evicted),
        "the client table should not record the sum"
    );
}

#[test]
fn reproposal_has_unknown_outcome_only_if_first_proposal_may_be_evicted() {
    let mut before = TestRegister::new();
    (1..100).for_each(|client| _ = before.apply(&make_increment(make_request_id(client, 0))));
    // Cover both cases: the first round was decided, and it was not.
    for first in [100, 101] {
        for others in 0..2 * WRITES_MAX as u64 {
            let mut key = before.clone();
            (first..101 + others)
                .for_each(|client| _ = key.apply(&make_increment(make_request_id(client, 0))));
            key.sent = Some(PriorProposal { after: before.register.last_request() });
            match key.apply(&make_increment(make_request_id(100, 0))) {
                Outcome::Evicted => assert!(others >= WRITES_MAX as u64),
                _ => assert_eq!(read_integer_value(&key.register), Some(100 + others as i64)),
            }
        }
    }
}

fn make_increment_with_ttl(request: RequestId, ttl_ms: u64) -> Change {
    Change {
        operation: Operation::Increment { delta: 1, ends_ms: Some(encode_ttl(ttl_ms)) },
        ..make_increment(request)
    }
}

fn make_put_with_ttl(request: RequestId, ttl_ms: u64) -> Change {
    let mut put = make_write(request, Some("100"), Condition::None);
    if let Operation::Write(record) = &mut put.operation {
        record.expires_at_ms = Some(encode_ttl(ttl_ms));
    }
    put
}

fn make_expiry(request: RequestId, origin: Dot) -> Change {
    let tombstone = Record {
        value: None,
        request,
        checksum: 0,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    Change {
        operation: Operation::Expire(tombstone),
        condition: Condition::Leased(origin),
        ..make_increment(request)
    }
}

#[test]
fn increment_does_not_restart_the_ttl() {
    let mut key = TestRegister::new();
    let expiry_after_add = |key: &mut TestRegister, now_ms| {
        key.proposer.now_ms = now_ms;
        key.apply(&make_increment_with_ttl(make_request_id(1, now_ms), 1000));
        key.register.lease().unwrap().expires_at_ms()
    };
    assert_eq!([10, 20].map(|now_ms| expiry_after_add(&mut key, now_ms)), [1010, 1010]);
}

/// Checks a random sequence of operations against a reference model that numbers the leases. Expiry
/// requests and proposer deadlines may refer to any current or past lease, which simulates delays.
/// The wall clock jumps both forward and backward.
#[test]
fn lease_survives_increments_and_stale_expiry_is_ignored() {
    let step = (0..9_u8, 0..3_usize, 1..5_u64, 0..1_000_000_u64);
    proptest!(|(steps in prop::collection::vec(step, 1..60))| {
        let mut key = TestRegister::new();
        let (mut leases, mut adds) = (Vec::<Lease>::new(), Vec::new());
        // The model holds the counter's value and the index of its lease.
        let mut model: Option<(i64, Option<usize>)> = None;
        for (client, (operation, age, ttl_ms, now_ms)) in (1..).zip(steps) {
            let (request, named) = (make_request_id(client, 1), leases.len().checked_sub(1 + age));
            let is_named = named.is_some() && model.is_some_and(|(_, lease)| lease == named);
            let origin = named.map(|at| leases[at].origin);
            (key.proposer.now_ms, key.proposer.expired) = (now_ms, None);
            match operation {
                0..=3 => {
                    if operation == 0 {
                        key.proposer.expired = origin;
                        model = model.filter(|_| !is_named);
                    }
                    let has_ttl = operation != 1;
                    let change = if has_ttl { make_increment_with_ttl(request, ttl_ms) } else { make_increment(request) };
                    let (sum, _) = model.get_or_insert((0, has_ttl.then_some(leases.len())));
                    *sum += 1;
                    prop_assert_eq!(key.apply_increment(&change), Ok(*sum));
                    adds.push((change, *sum));
                }
                4 => {
                    key.apply(&make_put_with_ttl(request, ttl_ms));
                    model = Some((100, Some(leases.len())));
                }
                5 => {
                    key.apply(&make_expiry(request, origin.unwrap_or(UNWRITTEN)));
                    model = model.filter(|_| !is_named);
                }
                6 => {
                    key.apply(&make_write(request, None, Condition::None));
                    model = None;
                }
                7 => {
                    key.proposer.expired = origin;
                    let put = make_put_with_ttl(request, ttl_ms);
                    let Operation::Write(record) = put.operation else { unreachable!() };
                    key.apply(&Change { operation: Operation::Update(record), ..put });
                    let live = model.filter(|_| !is_named);
                    model = Some((100, live.map_or(Some(leases.len()), |(_, lease)| lease)));
                }
                _ => {
                    key.proposer.expired = origin;
                    if let Some((change, sum)) = adds.iter().rev().nth(age) {
                        prop_assert_eq!(key.apply_increment(&make_retry(change)), Ok(*sum));
                    }
                }
            }
            let lease = model.and_then(|(_, lease)| lease);
            if lease == Some(leases.len()) {
                let origin = key.register.version().unwrap();
                leases.push(Lease { origin, ttl_ms, started_ms: now_ms, is_start_confirmed: false });
            } else if let Some(at) = lease
                && matches!(operation, 0..=3 | 7)
                && is_in_future(leases[at].started_ms, now_ms)
            {
                // A write that keeps the lease corrects a start time that is ahead of the clock.
                leases[at].started_ms = now_ms;
            }
            prop_assert_eq!(key.register.lease(), lease.map(|at| leases[at]));
            let stored = key.register.value().and_then(object::parse_integer);
            prop_assert_eq!(stored, model.map(|(sum, _)| sum));
        }
    });
}

#[test]
fn only_a_confirmed_lease_becomes_overdue_and_a_slow_clock_cannot_move_it() {
    const START_MS: u64 = 9_000_000;
    for is_confirmed in [true, false] {
        let mut key = TestRegister::new();
        key.proposer =
            Proposer { now_ms: START_MS, confirms_lease_start: is_confirmed, ..key.proposer };
        key.apply(&make_put_with_ttl(make_request_id(1, 1), 8000));
        (key.proposer.now_ms, key.proposer.confirms_lease_start) = (1000, false);
        key.apply_increment(&make_increment(make_request_id(1, 2))).unwrap();

        let lease = key.register.lease().unwrap();
        let times = [None, Some(START_MS + 17_999), Some(START_MS + 18_000)];
        assert_eq!(times.map(|now_ms| lease.is_overdue(now_ms)), [false, false, is_confirmed]);
    }
}

fn in_session(session: u64, time_ms: u64) -> Change {
    let request = RequestId(proto_base::session::build_request_id(session, time_ms * 1000));
    Change { session: Some(request), ..make_increment(request) }
}

fn make_failover(change: &Change) -> Change {
    Change { attempt: Attempt::Failover, ..change.clone() }
}

#[test]
fn each_write_in_a_batch_has_its_own_result_and_revision() {
    let mut key = TestRegister::new();
    let changes = Vec::from_iter((1..=200).map(|session| in_session(session, 1)));
    let describe = |outcomes: Vec<Outcome>| {
        Vec::from_iter(outcomes.into_iter().map(|it| match it {
            Outcome::Added(version, sum) => (version.counter, sum),
            other => panic!("{other:?}"),
        }))
    };
    let results = describe(key.apply_all(&changes));
    assert!(results.is_sorted_by(|a, b| a.0 < b.0 && a.1 + 1 == b.1));
    let failovers = Vec::from_iter(changes.iter().map(make_failover));
    assert_eq!(describe(key.apply_all(&failovers)), results);
    assert_eq!(read_integer_value(&key.register), Some(200));
}

#[test]
fn recent_retry_is_resolved_after_any_number_of_writers() {
    let mut key = TestRegister::new();
    let writers = 10 * SESSIONS_MAX as u64;
    let changes = Vec::from_iter((1..=writers).map(|it| in_session(it, it)));
    changes.chunks(500).for_each(|chunk| _ = key.apply_all(chunk));
    assert!(key.register.object().encoded_len() < 40 * SESSIONS_MAX);
    assert_eq!(key.apply(&make_retry(&changes[0])), Outcome::Evicted);
    let first = in_session(0, writers);
    for attempt in [make_retry(&first), make_failover(&first), first] {
        assert_eq!(key.apply_increment(&attempt), Ok(writers as i64 + 1));
    }
    (key.proposer.now_ms, key.proposer.is_clock_verified) = (100_000, true);
    key.apply(&in_session(1, 100_000));
    assert!(key.register.object().encoded_len() < 3000, "idle sessions should be evicted");
}

#[test]
fn opaque_id_limits_client_retries_but_not_failovers() {
    let mut key = TestRegister::new();
    let opaque = |number| Change { request: make_request_id(number, 0), ..in_session(1, number) };
    let limit = (WRITES_MAX + EVICTED_CLIENTS_MAX) as u64;
    key.apply_all(&Vec::from_iter((1..=limit).map(opaque)));
    let evicted = Change { request: opaque(1).request, ..in_session(2, 1) };
    assert_eq!(key.apply(&make_retry(&evicted)), Outcome::Evicted);
    assert_eq!(key.apply_increment(&make_retry(&opaque(limit + 1))), Ok(limit as i64 + 1));
    assert_eq!(key.apply(&make_retry(&opaque(limit + 2))), Outcome::Evicted);
    assert_eq!(key.apply_increment(&make_failover(&opaque(limit + 3))), Ok(limit as i64 + 2));
}

/// Timestamps and the proposer's clock are arbitrary, and a first attempt can arrive after its retries.
#[test]
fn session_request_takes_effect_at_most_once_with_any_clocks() {
    let attempt = (0..200_u64, 1..4_u64, any::<bool>());
    let round = (prop::collection::vec(attempt, 0..60), 0..5 * RETRY_WINDOW_MS);
    proptest!(|(rounds in prop::collection::vec(round, 1..20))| {
        let mut key = TestRegister::new();
        let (mut firsts, mut sums) = (BTreeSet::new(), BTreeMap::new());
        for (attempts, now_ms) in rounds {
            (key.proposer.now_ms, key.proposer.is_clock_verified) = (now_ms, true);
            let changes = Vec::from_iter(attempts.into_iter().map(|(session, step, is_first)| {
                let change = in_session(session, step * RETRY_WINDOW_MS + session);
                if is_first && firsts.insert(change.request) { change } else { make_retry(&change) }
            }));
            for (change, outcome) in changes.iter().zip(key.apply_all(&changes)) {
                if let Outcome::Added(_, sum) = outcome {
                    prop_assert_eq!(*sums.entry(change.request).or_insert(sum), sum);
                }
            }
        }
        prop_assert_eq!(read_integer_value(&key.register), Some(sums.len() as i64));
    });
}

#[test]
fn repeated_program_returns_its_first_reply_or_none() {
    for length in [REPLY_BYTES_MAX, REPLY_BYTES_MAX + 1] {
        let (mut key, reply) = (TestRegister::new(), Bytes::from(vec![1; length]));
        let program = |value, reply| {
            let change = in_session(1, 1);
            let Operation::Write(record) =
                make_write(change.request, Some(value), Condition::None).operation
            else {
                unreachable!()
            };
            let output = ProgramOutput { record: Some(record), keeps_lease: false, reply };
            Change { operation: Operation::Program(output), ..change }
        };
        key.apply(&program("1", reply.clone()));
        let Outcome::Computed(recorded) = key.apply(&make_failover(&program("2", "other".into())))
        else {
            panic!()
        };
        assert_eq!(
            recorded.recover(&["other".into()]),
            (length <= REPLY_BYTES_MAX).then(|| reply.clone())
        );
        assert_eq!(recorded.recover(std::slice::from_ref(&reply)), Some(reply));
        assert_eq!(read_integer_value(&key.register), Some(1));
    }
}

#[test]
fn client_with_a_clock_that_is_ahead_does_not_block_other_sessions() {
    let mut key = TestRegister::new();
    (key.proposer.now_ms, key.proposer.is_clock_verified) = (5000, true);
    let outcomes =
        key.apply_all(&Vec::from_iter((0..2000).map(|it| make_retry(&in_session(it, 86_400_000)))));
    assert!(outcomes[FUTURE_SESSIONS_MAX..].iter().all(|it| *it == Outcome::TimestampAhead));
    key.apply_all(&Vec::from_iter((2000..4000).map(|it| make_retry(&in_session(it, it)))));
    assert_eq!(
        key.apply_increment(&make_retry(&in_session(5000, 5000))),
        Ok(FUTURE_SESSIONS_MAX as i64 + 2001)
    );
}
