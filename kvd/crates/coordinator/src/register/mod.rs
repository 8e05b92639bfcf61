//! Requests to linearizable keyspaces. Writes to a key are forwarded to one of its replicas, the
//! preferred proposer, which runs them sequentially so that proposals do not compete. Any other
//! node may take over as the proposer without coordination.

mod change;

pub use change::union_of_contexts;

use super::forward::Forwarder;
use super::value;
use super::write::{ClientWrite, Precedence, too_few_replicas};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Node, deadline};
use kvd_cluster::proposer::{Decision, QuorumRequirement, decide, lock_key};
use kvd_cluster::replica::acceptor::decode_register;
use kvd_cluster::replica::read_copy;
use kvd_cluster::replica::selection::hedge_delay;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::paxos::change::{Attempt, Change, Outcome};
use kvd_core::paxos::{Ballot, Lease, Register};
use kvd_core::placement::preference::{self, ReplicaSets};
use kvd_core::quorum::forward::Policy;
use kvd_core::quorum::route;
use kvd_core::value::Value;
use kvd_core::version::vector::Clock;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{
    DecideAnswer, DecideCall, GetReply, GetRequest, Quorum, ReplicaAnswer, Sibling, WriteReply,
    answer, call, replica_answer,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// Maximum size of the current value that is included in a failed precondition error.
const ERROR_VALUE_BYTES_MAX: usize = 1024;

/// Divisor applied to the remaining time to obtain the timeout of one read attempt, so that time is
/// left for another attempt.
const READ_TIMEOUT_DIVISOR: u32 = 2;

/// Commits a client's write through Paxos, or forwards it to the key's preferred proposer.
pub(crate) async fn write(
    node: &Arc<Node>,
    request: &ClientWrite,
    may_forward: bool,
    started: Instant,
) -> Result<WriteReply, Failure> {
    forward_or_propose(node, request, may_forward, started).await.map_err(|failure| {
        let request_id = request.fields().request_id.clone();
        errors::with_retry_info(failure, change::retry_context(node, request), request_id)
    })
}

async fn forward_or_propose(
    node: &Arc<Node>,
    request: &ClientWrite,
    may_forward: bool,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let fields = request.fields();
    let until = deadline(started, fields.timeout_ms);
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(fields.keyspace)?;
    if !keyspace.is_linearizable() {
        return Err(errors::not_linearizable(&keyspace.name));
    }
    let key = fields.validate_record(keyspace)?;
    if fields.strict == Some(false) {
        return Err(errors::sloppy_in_linearizable(&keyspace.name));
    }
    let required = change::quorum(keyspace, "W", fields.w)?;
    let mut change = change::to_change((node, &cluster, keyspace), request, &key, until).await?;
    let parties = replica_sets(&cluster, &key, required)?;
    // A delete is always admitted, so that locks can be released and space reclaimed.
    if fields.value.is_some() {
        if node.admission.is_disk_full() && parties.primaries.contains(&node.uid) {
            return Err(errors::disk_full(&cluster.name_of(node.uid)));
        }
        let is_full = |uid| cluster.peers.get(&uid).is_some_and(|peer| peer.is_full());
        let is_up = |uid| uid == node.uid || cluster.is_usable(uid);
        if route::lacks_disk_space(&parties, is_up, is_full) {
            let needed = parties.write[0].needed;
            return Err(too_few_replicas(&cluster, (fields.verb, &key), &parties, needed, started));
        }
    }
    let mut forwarder = Forwarder::new(Policy::Linearizable);
    if may_forward && let Some(proposer) = remote_proposer(node, &cluster, &parties) {
        let request = (request, Precedence::default());
        if let Some(result) = forwarder.send(&cluster, &[proposer], request, until).await {
            return result;
        }
    }
    if forwarder.is_in_doubt() {
        // If the forwarded attempt was applied, this one finds it in the register's history.
        change.attempt = change.attempt.max(Attempt::Failover);
    }
    let decided = async {
        let mut guard = lock_key(node, &key, until).await?;
        decide(node, &mut guard, &key, change, required, (started, until)).await
    };
    let decided = decided.await.map_err(|failure| forwarder.qualify(failure))?;
    // Without a request history the rejection is not recorded, so the forwarded attempt may still
    // be applied.
    if forwarder.is_in_doubt() && decided.done.is_refusal() && !decided.register.has_history() {
        return Err(errors::write_still_pending(key.bytes()));
    }
    reply((node, &cluster), &key, decided, (required, fields.explain))
}

/// Returns the preferred proposer for a key, or `None` if the proposal should run on this node.
fn remote_proposer(node: &Node, cluster: &Cluster, parties: &ReplicaSets) -> Option<Uid> {
    let peer = |uid| cluster.peers.get(&uid);
    let is_ready = |uid| match uid == node.uid {
        true => node.read_eligibility.is_eligible(),
        false => {
            peer(uid).is_some_and(|it| it.is_usable() && !it.is_draining() && !it.has_lost_data())
        }
    };
    let is_full = |uid| peer(uid).map_or_else(|| node.admission.is_disk_full(), |it| it.is_full());
    route::proposer(parties, is_ready, is_full).filter(|uid| *uid != node.uid)
}

fn replica_sets(
    cluster: &Cluster,
    key: &Key,
    required: QuorumRequirement,
) -> Result<ReplicaSets, Failure> {
    let parties =
        preference::replica_sets(&cluster.history, key.keyspace(), key.token(), required.quorum());
    parties.ok_or_else(errors::layout_stale)
}

fn reply(
    (node, cluster): (&Node, &Cluster),
    key: &Key,
    decided: Decision,
    (required, explain): (QuorumRequirement, bool),
) -> Result<WriteReply, Failure> {
    let Decision { register, done, holders, .. } = decided;
    let (name, number) = match done {
        Outcome::Written(name) => (Some(name), 0),
        Outcome::Added(name, sum) => (Some(name), sum),
        Outcome::Read => (register.version(), 0),
        Outcome::ConditionFailed => {
            return Err(errors::condition_failed(
                key.bytes(),
                current_value(cluster, key, &register)?,
            ));
        }
        Outcome::NotANumber => return Err(errors::not_a_number(key.bytes())),
        Outcome::Evicted => return Err(errors::request_history_expired(key.bytes())),
        Outcome::Fenced => return Err(errors::fenced(key.bytes())),
    };
    let context =
        if name == register.version() { register.context() } else { Clock::from_dots(name) };
    // The write is decided, so a concurrent layout change must not turn it into an error.
    let quorum =
        replica_sets(cluster, key, required).map(|parties| quorum(&parties, cluster, &holders));
    let quorum = quorum.unwrap_or_default();
    Ok(WriteReply {
        context: seal(cluster, key, &context),
        dot: name.map(super::wire_dot),
        replicas: replica_statuses(&quorum, replica_answer::Verdict::Acked, explain),
        quorum: Some(quorum),
        siblings: register.value().is_some().into(),
        coordinator: cluster.name_of(node.uid),
        number,
        revision: name.map_or(0, |name| name.counter.0),
        ..WriteReply::default()
    })
}

fn quorum(parties: &ReplicaSets, cluster: &Cluster, holders: &[Uid]) -> Quorum {
    let missing = parties.primaries.iter().filter(|uid| !holders.contains(uid));
    Quorum {
        n: parties.primaries.len() as u32,
        needed: parties.write[0].needed.into(),
        replied: cluster.names_of(holders),
        missing: cluster.names_of(missing),
        ..Quorum::default()
    }
}

/// Returns the status of each replica if `explain` is set, and an empty list otherwise. The
/// replicas that formed the quorum are reported with `verdict`.
fn replica_statuses(
    quorum: &Quorum,
    verdict: replica_answer::Verdict,
    explain: bool,
) -> Vec<ReplicaAnswer> {
    let replied = quorum.replied.iter().map(|node| (node, verdict));
    let others = quorum.missing.iter().map(|node| (node, replica_answer::Verdict::NotAsked));
    let answer = |(node, verdict): (&String, replica_answer::Verdict)| ReplicaAnswer {
        node: node.clone(),
        verdict: verdict.into(),
        ..ReplicaAnswer::default()
    };
    replied.chain(others).filter(|_| explain).map(answer).collect()
}

fn seal(cluster: &Cluster, key: &Key, seen: &Clock) -> Bytes {
    cluster.sealer.seal(key, seen).into()
}

/// Builds the `Sibling` message for a register's current value. The value bytes are left empty for
/// the caller to fill in.
pub(super) fn sibling(cluster: &Cluster, key: &Key, register: &Register) -> Option<Sibling> {
    let (record, name) = (register.value()?, register.version()?);
    let written_at_ms = name.counter.ms();
    Some(Sibling {
        value: Bytes::new(),
        dot: Some(super::wire_dot(name)),
        written_at_ms,
        checksum: record.checksum,
        context: seal(cluster, key, &register.context()),
        expires_at_ms: register.lease().map_or(0, Lease::expires_at_ms),
        size: record.value.as_ref().map_or(0, Value::length) as u64,
        revision: name.counter.0,
        is_counter: false,
        is_from_put: false,
    })
}

/// Returns the register's current value, for inclusion in a precondition failure.
fn current_value(
    cluster: &Cluster,
    key: &Key,
    register: &Register,
) -> Result<Option<Sibling>, Failure> {
    let Some(mut sibling_value) = sibling(cluster, key, register) else { return Ok(None) };
    if let Some(record) =
        register.value().filter(|_| sibling_value.size <= ERROR_VALUE_BYTES_MAX as u64)
    {
        sibling_value.value = value::decode_verified(key, record)?;
    }
    Ok(Some(sibling_value))
}

/// Performs a linearizable get, which returns the value that the key had at some instant during the
/// request.
pub async fn get(
    node: &Arc<Node>,
    request: GetRequest,
    started: Instant,
) -> Result<GetReply, Failure> {
    let until = deadline(started, request.timeout_ms);
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?;
    let key = Key::new(keyspace.id(), request.key).map_err(|error| errors::invalid_key(&error))?;
    let required = change::quorum(keyspace, "R", request.r)?;
    let (register, holders) = read(node, &cluster, (&key, required), (started, until)).await?;
    let mut siblings = Vec::from_iter(sibling(&cluster, &key, &register));
    if let (Some(shown), Some(record), false) =
        (siblings.first_mut(), register.value(), request.without_values)
    {
        let values = value::decode_all(&key, vec![record.clone()], until).await?;
        shown.value = values.into_iter().next().unwrap_or_default();
    }
    let quorum = quorum(&replica_sets(&cluster, &key, required)?, &cluster, &holders);
    Ok(GetReply {
        siblings,
        // Never empty: a write without a context is unconditional.
        context: seal(&cluster, &key, &register.context()),
        replicas: replica_statuses(&quorum, replica_answer::Verdict::Match, request.explain),
        quorum: Some(quorum),
        coordinator: cluster.name_of(node.uid),
    })
}

/// Returns the decided state of a key. Scans use this to resolve keys on which the replicas
/// diverge.
pub(super) async fn read_decided(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    key: &Key,
    times: (Instant, Instant),
) -> Result<Register, Failure> {
    Ok(read(node, cluster, (key, QuorumRequirement::Majority), times).await?.0)
}

/// Reads the decided state of a key. If a majority already agrees, no Paxos round or write is
/// needed.
async fn read(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    (key, required): (&Key, QuorumRequirement),
    (started, until): (Instant, Instant),
) -> Result<(Register, Vec<Uid>), Failure> {
    if let Some(found) = read_if_quorum_agrees(node, cluster, (key, required), until).await {
        return Ok(found);
    }
    if required.quorum().is_none()
        && let Ok(parties) = replica_sets(cluster, key, required)
        && let Some(on) = remote_proposer(node, cluster, &parties)
        && let Some(peer) = cluster.peers.get(&on)
    {
        let time_limit = until.saturating_duration_since(clock::now()) / READ_TIMEOUT_DIVISOR;
        let (keyspace, bytes) = (key.keyspace().0, key.bytes().clone());
        let ask = DecideCall { keyspace, key: bytes, settle: true, ..DecideCall::default() };
        let answer = peer.call(call::Body::Decide(ask), 0, clock::now() + time_limit).await;
        if let Ok(answer::Body::Decide(DecideAnswer { object, .. })) = answer {
            return Ok((decode_register(object)?, vec![on]));
        }
    }
    let mut guard = lock_key(node, key, until).await.map_err(errors::into_read_failure)?;
    let decided = decide(node, &mut guard, key, Change::read(), required, (started, until)).await?;
    Ok((decided.register, decided.holders))
}

/// Returns the register state if a quorum of replicas agrees on it. Returns `None` if no quorum
/// agrees or a layout transition is in progress. Initially only a quorum is queried. The remaining
/// replicas are queried if a replica disagrees, fails or is slow.
async fn read_if_quorum_agrees(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    (key, required): (&Key, QuorumRequirement),
    until: Instant,
) -> Option<(Register, Vec<Uid>)> {
    let parties = replica_sets(cluster, key, required).ok()?;
    if !cluster.history.is_settled() {
        return None;
    }
    let rank =
        |uid: &Uid| kvd_cluster::replica::selection::rank(node, cluster, *uid, Peer::read_us);
    let mut targets = parties.read.clone();
    targets.sort_by_cached_key(rank);
    let needed = usize::from(parties.write[0].needed);
    let mut later = targets.split_off(needed.min(targets.len()));
    let under = Some(parties.read_layout);
    let time_limit =
        clock::now() + until.saturating_duration_since(clock::now()) / READ_TIMEOUT_DIVISOR;
    let ask = |on: Uid| async move {
        let copy = read_copy(node, cluster, (Lane::Requests, on), key, under, time_limit).await;
        (on, copy.ok().filter(|copy| copy.counts_for_quorum))
    };
    let hedge = tokio::time::sleep(hedge_delay(cluster, &targets, Peer::read_us));
    tokio::pin!(hedge);
    let mut responses: FuturesUnordered<_> = targets.into_iter().map(ask).collect();
    let mut found: BTreeMap<Ballot, (Register, Vec<Uid>)> = BTreeMap::new();
    loop {
        tokio::select! {
            biased;
            response = responses.next() => {
                let (from, copy) = response?;
                if let Some(copy) = copy {
                    let register = Register::from_object(copy.object);
                    let same = found.entry(register.accepted_ballot()).or_insert((register, Vec::new()));
                    same.1.push(from);
                    if same.1.len() >= needed {
                        return Some(same.clone());
                    }
                }
                if responses.is_empty() {
                    responses.extend(later.drain(..).map(ask));
                }
            }
            () = &mut hedge, if !later.is_empty() => responses.extend(later.drain(..).map(ask)),
        }
    }
}
