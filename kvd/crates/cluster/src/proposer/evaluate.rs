//! Applies the requests of one round to the key's current state, and runs their programs.

use crate::node::Node;
use crate::node::proposals::QueuedProposal;
use crate::observed::vary_limit;
use kvd_core::id::RequestId;
use kvd_core::key::Key;
use kvd_core::paxos::Register;
use kvd_core::paxos::batch::Batch;
use kvd_core::paxos::change::{Attempt, Change, Condition, Operation, Outcome};
use kvd_core::value::Value;
use kvd_core::version::object::Record;
use kvd_core::version::vector::Dot;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::record::compute_value_checksum;
use std::time::Duration;

/// The maximum number of writes in a round. Their results must all fit in the session table.
const WRITES_MAX: usize = 512;

/// The time after which a round starts no further slow program. The remaining programs wait for the
/// next round.
const SLOW_PROGRAMS_TIME_MAX: Duration = Duration::from_millis(20);

/// The total size of the values and replies after which a round starts no further program of a kind.
const PROGRAM_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The number of rounds for which a request remembers the reply of its program.
const REPLIES_MAX: usize = 4;

/// The kind of a request. A round's requests are all concurrent, so they may run in any order. Slow
/// programs run first, so that the others can still be withdrawn in the meantime.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    SlowProgram,
    Write,
    Read,
}

impl Kind {
    fn of(request: &QueuedProposal) -> Self {
        match &request.proposal.program {
            Some(program) if program.may_be_slow() => Self::SlowProgram,
            _ if request.proposal.change.is_read() => Self::Read,
            _ => Self::Write,
        }
    }
}

/// A request with the result that it has if the round is decided.
pub(super) struct Evaluated {
    pub(super) request: QueuedProposal,
    pub(super) outcome: Outcome,
    pub(super) register: Register,
}

/// Applies `requests` to `batch`. Those that must wait for the next round are left in `requests`.
pub(super) async fn evaluate(
    node: &Node,
    key: &Key,
    batch: &mut Batch,
    requests: &mut Vec<QueuedProposal>,
) -> Vec<Evaluated> {
    let checksum = |value: &[u8]| compute_value_checksum(key.bytes(), Some(value));
    let (mut evaluated, started) = (Vec::with_capacity(requests.len()), clock::now());
    let mut program_bytes = [0; Kind::Read as usize + 1];
    requests.sort_by_key(Kind::of);
    for mut request in std::mem::take(requests) {
        let (kind, now) = (Kind::of(&request), clock::now());
        if now >= request.proposal.until {
            request.fail(errors::round_timed_out(key.bytes()));
            continue;
        }
        let is_round_full = match kind {
            Kind::SlowProgram => {
                evaluated.len() >= WRITES_MAX / 2 || now - started > SLOW_PROGRAMS_TIME_MAX
            }
            Kind::Write => evaluated.len() >= vary_limit("writes per round", WRITES_MAX, 2),
            Kind::Read => false,
        };
        if is_round_full
            || program_bytes[kind as usize] >= PROGRAM_BYTES_MAX
            || !batch.can_apply(&request.proposal.change)
        {
            requests.push(request);
            continue;
        }
        // Background expiry falls behind when many values expire together.
        if request.proposal.change.needs_prior_expiry()
            && let Some(origin) = batch.expired_lease()
        {
            batch.apply(&build_expiry(key, origin), &mut None, checksum);
        }
        if kind == Kind::SlowProgram {
            node.paxos.proposals.record_progress(key, request.proposal.until);
        }
        let computed = run_program(batch, &mut request).await;
        if kind == Kind::SlowProgram {
            node.paxos.proposals.record_progress(key, clock::now());
        }
        match computed {
            Err(failure) => request.fail(failure),
            Ok(None) => requests.push(request),
            Ok(Some(bytes)) if request.sent.is_some() || request.claim.try_take() => {
                program_bytes[kind as usize] += bytes;
                let outcome = batch.apply(&request.proposal.change, &mut request.sent, checksum);
                if request.sent.is_none() {
                    request.claim.release();
                }
                evaluated.push(Evaluated { request, outcome, register: batch.register().clone() });
            }
            Ok(_) => {} // withdrawn
        }
    }
    evaluated
}

/// Fills in the output of the request's program, if it has one and is not a duplicate. Returns the
/// number of bytes that the program processed, or `None` if it must wait for a later round.
async fn run_program(
    batch: &mut Batch,
    request: &mut QueuedProposal,
) -> Result<Option<usize>, Failure> {
    let Some(program) = &request.proposal.program else { return Ok(Some(0)) };
    if batch.check_duplicate(&request.proposal.change, request.sent).is_some() {
        return Ok(Some(0));
    }
    let Some(output) = program.run(batch.register()).await? else { return Ok(None) };
    batch.advance_to(clock::now_ms());
    let records = batch.register().value().into_iter().chain(&output.record);
    let value_bytes: usize = records.flat_map(|it| &it.value).map(Value::length).sum();
    let bytes = value_bytes + output.reply.len();
    if !request.replies.contains(&output.reply) {
        request.replies.truncate(REPLIES_MAX - 1);
        request.replies.insert(0, output.reply.clone());
    }
    request.proposal.change.operation = Operation::Program(output);
    Ok(Some(bytes))
}

pub(super) fn build_expiry(key: &Key, origin: Dot) -> Change {
    let request = RequestId(clock::random_u128());
    let checksum = compute_value_checksum(key.bytes(), None);
    let tombstone = Record {
        value: None,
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
        condition: Condition::Leased(origin),
        operation: Operation::Expire(tombstone),
    }
}
