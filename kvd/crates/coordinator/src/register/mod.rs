//! Handles requests to linearizable keyspaces.
//!
//! Each key has a preferred Paxos proposer among its replicas. Writes are forwarded to that node,
//! which decides them in batches so that proposals do not compete. Any other node may take over as
//! the proposer without coordination.

mod change;
mod program;
mod script_lease;

pub use change::merge_contexts;
pub use program::{Interpreter, KeyState, ProgramResult, ProgramWrite};
pub use script_lease::ScriptLease;

use super::forward::{ForwardResult, Forwarder};
use super::value;
use super::write::{ClientWrite, ForwardAttempt, Precedence, WriteFields, describe_availability};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_cluster::node::lane::CallError;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Locality, Node, compute_deadline, presence};
use kvd_cluster::proposer::{Decision, Program, Proposal, QuorumRequirement, decide};
use kvd_cluster::replica::acceptor::decode_register;
use kvd_cluster::replica::selection::compute_hedge_delay;
use kvd_cluster::replica::{ReplicaTarget, read_copy};
use kvd_core::id::{RequestId, Uid};
use kvd_core::key::Key;
use kvd_core::paxos::change::{Attempt, Change, Outcome};
use kvd_core::paxos::{Ballot, Lease, Register};
use kvd_core::placement::preference::{self, ReplicaSets};
use kvd_core::quorum::forward::ForwardPolicy;
use kvd_core::quorum::route;
use kvd_core::value::Value;
use kvd_core::version::vector::Clock;
use kvd_net::errors::{self, Failure, UnmetQuorum};
use kvd_runtime::clock;
use proto::session::{SessionLease, is_session_request};
use proto::v1::{
    DecideAnswer, DecideCall, ErrorCode, GetReply, GetRequest, Quorum, ReplicaAnswer, Sibling,
    WriteReply, answer, call, replica_answer,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum size, in bytes, of a value that is included in a failed-precondition error.
const ERROR_VALUE_BYTES_MAX: usize = 1024;

/// Divisor applied to a request's remaining time to obtain the timeout of one read attempt. The
/// rest of the time is reserved for another attempt.
const READ_TIMEOUT_DIVISOR: u32 = 2;

/// The number of proposers to which a node forwards a request before it runs a round itself. All
/// nodes then fail over to the same proposer, instead of preempting each other.
const REMOTE_PROPOSERS_MAX: usize = 2;

/// The circumstances in which a write reached this node.
pub(crate) struct WriteOrigin {
    /// The sender's attempt, if another node forwarded the write.
    pub(crate) forwarded: Option<ForwardAttempt>,
    /// The sender's generation of the keyspace. The sender assumes that the write cannot reach a later one.
    pub(crate) generation: Option<u32>,
    pub(crate) started: Instant,
    /// The interpreter, if the write is a program.
    pub(crate) interpreter: Option<Arc<dyn Interpreter>>,
}

/// A validated read or write of one key's register.
struct RegisterRequest<'a> {
    node: &'a Arc<Node>,
    cluster: &'a Arc<Cluster>,
    key: &'a Key,
    required: QuorumRequirement,
    started: Instant,
    until: Instant,
}

/// Commits a client's write through Paxos, or forwards it to the key's preferred proposer.
pub(crate) async fn write(
    node: &Arc<Node>,
    mut request: ClientWrite,
    origin: WriteOrigin,
) -> Result<WriteReply, Failure> {
    // A session deduplicates retries. If the write has none yet, this node lends it one of its own.
    let fields = request.fields();
    let session = find_session(&fields, &origin);
    let lease = session
        .is_none()
        .then(|| node.paxos.sessions.lease(fields.key, clock::now_ms(), clock::random_u64));
    let leased = lease.as_ref().map(SessionLease::id);
    let session = session.or(leased.map(RequestId));
    request.ensure_request_id(|| leased.unwrap_or_else(clock::random_u128));

    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(request.fields().keyspace)?;
    if origin.generation.is_some_and(|generation| generation != keyspace.generation) {
        return Err(errors::keyspace_dropped());
    }
    let keyspace = keyspace.id();

    let mut failure = match forward_or_propose(node, cluster, &request, session, origin).await {
        Err(failure) if failure.outcome() == proto::v1::Outcome::Unknown => failure,
        result => return result,
    };

    // The client may retry with this request ID, so the session cannot be lent again.
    lease.iter().for_each(SessionLease::end_session);
    failure.is_discarded |= node.cluster().is_ok_and(|now| now.layout.has_dropped(keyspace));
    let request_id = request.fields().request_id.clone();
    Err(errors::with_retry_info(failure, change::build_retry_context(node, &request), request_id))
}

/// Returns the session that the client or the forwarding node has chosen, if any.
fn find_session(fields: &WriteFields<'_>, origin: &WriteOrigin) -> Option<RequestId> {
    let of_client = RequestId::from_slice(fields.request_id).filter(|id| is_session_request(id.0));
    of_client.or(origin.forwarded.and_then(|attempt| attempt.session))
}

/// Validates a write and offers it to the preferred proposers. If none of them returns a result,
/// this node proposes the write.
async fn forward_or_propose(
    node: &Arc<Node>,
    cluster: Arc<Cluster>,
    write: &ClientWrite,
    session: Option<RequestId>,
    origin: WriteOrigin,
) -> Result<WriteReply, Failure> {
    let WriteOrigin { forwarded, started, interpreter, .. } = origin;
    let fields = write.fields();
    let until = compute_deadline(started, fields.timeout_ms);
    let keyspace = cluster.keyspace(fields.keyspace)?;
    if !keyspace.is_linearizable() {
        return Err(errors::keyspace_not_linearizable(&keyspace.name));
    }
    cluster.resolve_consistency(keyspace, fields.locality)?;
    let key = fields.validate_key_and_value(keyspace)?;
    if fields.strict == Some(false) {
        return Err(errors::sloppy_quorum_unsupported(&keyspace.name));
    }
    let required = change::resolve_quorum_requirement(keyspace, "W", fields.w)?;

    let mut change = change::build_change(&cluster, keyspace, write, &key, until).await?;
    let request = RegisterRequest { node, cluster: &cluster, key: &key, required, started, until };
    let replica_sets = request.replica_sets()?;
    // A delete is always admitted, so that locks can be released and space reclaimed.
    if fields.value.is_some() {
        request.check_disk_space(&replica_sets, fields.verb)?;
    }

    let proposers_max = if forwarded.is_some() { 0 } else { REMOTE_PROPOSERS_MAX };
    let mut forwarder = Forwarder::new(ForwardPolicy::Linearizable);
    if let Some(result) =
        request.forward(&mut forwarder, &replica_sets, write, session, proposers_max).await
    {
        return result;
    }

    change.session = session;
    if forwarder.is_in_doubt() || forwarded.is_some_and(|attempt| attempt.is_retry) {
        // If the earlier attempt was applied, this one finds it in the register's history.
        change.attempt = change.attempt.max(Attempt::Failover);
    }

    let mut program: Option<Box<dyn Program>> = None;
    let mut _script_lock = None;
    if let (ClientWrite::Program(call), Some(interpreter)) = (write, interpreter) {
        if call.may_be_slow {
            // The wait precedes the round, and leaves time for it.
            let halfway = started + (until - started) / 2;
            _script_lock = Box::pin(node.paxos.script_locks.share(&key, halfway)).await;
        }
        program = Some(Box::new(program::BoundProgram {
            call: call.clone(),
            interpreter,
            cluster: Arc::clone(&cluster),
            key: key.clone(),
            request: change.request,
            space: request.check_disk_space(&replica_sets, fields.verb),
            quota: node.quotas.check_size(keyspace),
            until,
        }));
    }

    let decided = request.propose(change, program).await;
    let decided = decided.map_err(|failure| forwarder.mark_unknown_if_in_doubt(failure))?;
    // Without a request history the rejection is not recorded, so the forwarded attempt may still
    // be applied.
    if forwarder.is_in_doubt()
        && decided.done.is_decided_without_write()
        && !decided.register.has_history()
    {
        return Err(errors::write_still_pending(key.bytes()));
    }
    request.build_write_reply(decided, &fields)
}

impl RegisterRequest<'_> {
    fn replica_sets(&self) -> Result<ReplicaSets, Failure> {
        let Self { cluster, key, required, .. } = *self;
        let replica_sets = preference::compute_replica_sets(
            &cluster.history,
            key.keyspace(),
            key.token(),
            required.quorum(),
        );
        replica_sets.ok_or_else(errors::keyspace_dropped)
    }

    /// Fails if this node is a replica with a full disk, or if full disks prevent a write quorum.
    fn check_disk_space(&self, replica_sets: &ReplicaSets, verb: &str) -> Result<(), Failure> {
        let Self { node, cluster, .. } = *self;
        if node.admission.is_disk_full() && replica_sets.primaries.contains(&node.uid) {
            return Err(errors::disk_full(&cluster.name_of(node.uid)));
        }
        let is_full = |uid| cluster.peers.get(&uid).is_some_and(|peer| peer.is_disk_full());
        let is_up = |uid| uid == node.uid || cluster.is_usable(uid);
        if route::lacks_disk_space(replica_sets, is_up, is_full) {
            return Err(errors::quorum_unmet(UnmetQuorum {
                verb,
                key: self.key.bytes(),
                quorum: ("W", replica_sets.write[0].needed),
                acks: Vec::new(),
                replicas: describe_availability(cluster, replica_sets),
                waited_ms: self.started.elapsed().as_millis(),
                outcome: Some(proto::v1::Outcome::NotApplied),
            }));
        }
        Ok(())
    }

    /// Forwards a write to at most `proposers_max` other nodes, until one returns a final result.
    async fn forward(
        &self,
        forwarder: &mut Forwarder,
        replica_sets: &ReplicaSets,
        write: &ClientWrite,
        session: Option<RequestId>,
        proposers_max: usize,
    ) -> ForwardResult {
        let mut precedence = Precedence::default();
        precedence.attempt.session = session;
        let mut tried = Vec::new();
        while tried.len() < proposers_max
            && let Some(proposer) = self.find_remote_proposer(replica_sets, &tried)
        {
            let proposers = [proposer];
            if let Some(result) =
                Box::pin(forwarder.send(self.cluster, &proposers, write, precedence, self.until))
                    .await
            {
                return Some(result);
            }
            tried.push(proposer);
        }
        None
    }

    /// Returns the preferred proposer for a key, or `None` if the proposal should run on this node.
    fn find_remote_proposer(&self, replica_sets: &ReplicaSets, excluded: &[Uid]) -> Option<Uid> {
        let Self { node, cluster, .. } = *self;
        let peer = |uid| cluster.peers.get(&uid);
        let is_ready = |uid| match uid == node.uid {
            _ if excluded.contains(&uid) => false,
            true => node.read_eligibility.is_eligible(),
            false => peer(uid)
                .is_some_and(|it| it.is_usable() && !it.is_draining() && !it.has_lost_data()),
        };
        let is_full =
            |uid| peer(uid).map_or_else(|| node.admission.is_disk_full(), |it| it.is_disk_full());
        // This node's own measurements are ignored, because all nodes must choose the same proposer.
        let is_sick = |uid| presence::get_sickness(node, cluster, uid).is_some();
        route::select_proposer(replica_sets, is_ready, is_full, is_sick)
            .filter(|uid| *uid != node.uid)
    }

    /// Decides a write in a Paxos round on this node.
    async fn propose(
        &self,
        change: Change,
        program: Option<Box<dyn Program>>,
    ) -> Result<Decision, Failure> {
        let Self { node, key, required, started, until, .. } = *self;
        // Even for a small write, every acceptor returns the current value.
        let _memory =
            node.admission.reads.reserve_object(node.store.record_size(key), until).await?;
        decide(node, key, Proposal { change, program, required, started, until }).await
    }

    fn build_write_reply(
        &self,
        decided: Decision,
        fields: &WriteFields<'_>,
    ) -> Result<WriteReply, Failure> {
        let Self { node, cluster, key, .. } = *self;
        let Decision { register, done, holders, replies } = decided;
        let (name, number) = match done {
            Outcome::Written(name) => (Some(name), 0),
            Outcome::Added(name, sum) => (Some(name), sum),
            Outcome::Read => (register.version(), 0),
            Outcome::ConditionFailed => {
                return Err(errors::condition_failed(
                    key.bytes(),
                    decode_current_value(cluster, key, &register)?,
                ));
            }
            Outcome::Computed(recorded) => {
                let program_reply = recorded
                    .recover(&replies)
                    .ok_or_else(|| errors::program_reply_lost(key.bytes()))?;
                return Ok(WriteReply { program_reply, ..WriteReply::default() });
            }
            Outcome::NotANumber => return Err(errors::value_not_a_number(key.bytes())),
            Outcome::Evicted => return Err(errors::request_history_expired(key.bytes())),
            Outcome::TimestampAhead => return Err(errors::session_timestamp_ahead()),
            Outcome::Fenced => return Err(errors::write_fenced(key.bytes())),
        };
        let context =
            if name == register.version() { register.context() } else { Clock::from_dots(name) };
        // The write is decided, so a concurrent layout change must not turn it into an error.
        let quorum =
            self.replica_sets().map(|replica_sets| build_quorum(&replica_sets, cluster, &holders));
        let quorum = quorum.unwrap_or_default();
        Ok(WriteReply {
            context: seal_context(cluster, key, &context),
            dot: name.map(super::dot_to_wire),
            replicas: build_replica_statuses(
                &quorum,
                replica_answer::Verdict::Acked,
                fields.explain,
            ),
            quorum: Some(quorum),
            siblings: register.value().is_some().into(),
            coordinator: cluster.name_of(node.uid),
            number,
            revision: name.map_or(0, |name| name.counter.0),
            ..WriteReply::default()
        })
    }
}

fn build_quorum(replica_sets: &ReplicaSets, cluster: &Cluster, holders: &[Uid]) -> Quorum {
    let missing = replica_sets.primaries.iter().filter(|uid| !holders.contains(uid));
    Quorum {
        n: replica_sets.primaries.len() as u32,
        needed: replica_sets.write[0].needed.into(),
        replied: cluster.names_of(holders),
        missing: cluster.names_of(missing),
        ..Quorum::default()
    }
}

/// Returns the per-replica status report, or an empty list if `explain` is false. Each replica in
/// the quorum is given the status `verdict`.
fn build_replica_statuses(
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

fn seal_context(cluster: &Cluster, key: &Key, seen: &Clock) -> Bytes {
    cluster.sealer.seal(key, seen).into()
}

/// Builds the `Sibling` message for a register's current value. The value bytes are left empty for
/// the caller to fill in.
pub(super) fn build_sibling(cluster: &Cluster, key: &Key, register: &Register) -> Option<Sibling> {
    let (record, name) = (register.value()?, register.version()?);
    let written_at_ms = register.written_at_ms()?;
    Some(Sibling {
        value: Bytes::new(),
        dot: Some(super::dot_to_wire(name)),
        written_at_ms,
        checksum: record.checksum,
        context: seal_context(cluster, key, &register.context()),
        expires_at_ms: register.lease().map_or(0, Lease::expires_at_ms),
        size: record.value.as_ref().map_or(0, Value::length) as u64,
        revision: name.counter.0,
        is_counter: false,
        is_from_put: false,
        value_type: record.value_type as i32,
    })
}

/// Returns the register's current value, for inclusion in a precondition failure.
fn decode_current_value(
    cluster: &Cluster,
    key: &Key,
    register: &Register,
) -> Result<Option<Sibling>, Failure> {
    let Some(mut sibling_value) = build_sibling(cluster, key, register) else { return Ok(None) };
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
    request: &GetRequest,
    started: Instant,
) -> Result<GetReply, Failure> {
    let until = compute_deadline(started, request.timeout_ms);
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?;
    cluster.resolve_consistency(keyspace, Locality::new(request.consistency, &request.region))?;
    let key = Key::new(keyspace.id(), request.key.clone())
        .map_err(|error| errors::invalid_key(&error))?;
    let required = change::resolve_quorum_requirement(keyspace, "R", request.r)?;
    let read = RegisterRequest { node, cluster: &cluster, key: &key, required, started, until };
    let (register, holders) = read.read_register().await?;
    let mut siblings = Vec::from_iter(build_sibling(&cluster, &key, &register));
    if let (Some(first_sibling), Some(record), false) =
        (siblings.first_mut(), register.value(), request.without_values)
    {
        let values = value::decode_all(&key, vec![record.clone()], until).await?;
        first_sibling.value = values.into_iter().next().unwrap_or_default();
    }
    let quorum = build_quorum(&read.replica_sets()?, &cluster, &holders);
    Ok(GetReply {
        siblings,
        // Never empty: a write without a context is unconditional.
        context: seal_context(&cluster, &key, &register.context()),
        replicas: build_replica_statuses(&quorum, replica_answer::Verdict::Match, request.explain),
        quorum: Some(quorum),
        coordinator: cluster.name_of(node.uid),
    })
}

/// Returns the state of a key as decided by Paxos. Scans call this function for keys whose replicas
/// disagree.
pub(super) async fn read_decided(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    key: &Key,
    started: Instant,
    until: Instant,
) -> Result<Register, Failure> {
    let required = QuorumRequirement::Majority;
    let read = RegisterRequest { node, cluster, key, required, started, until };
    Ok(read.read_register().await?.0)
}

impl RegisterRequest<'_> {
    /// Reads the state of a key as decided by Paxos. If a quorum of replicas already agrees on the
    /// state, no Paxos round is run, so the read causes no disk writes.
    async fn read_register(&self) -> Result<(Register, Vec<Uid>), Failure> {
        let Self { node, cluster, key, required, started, until } = *self;
        if let Some(found) = self.read_if_quorum_agrees().await
            && !is_expiry_pending(node, &found.0)
        {
            return Ok(found);
        }
        let mut tried = Vec::new();
        while required.quorum().is_none()
            && tried.len() < REMOTE_PROPOSERS_MAX
            && let Ok(replica_sets) = self.replica_sets()
            && let Some(on) = self.find_remote_proposer(&replica_sets, &tried)
            && let Some(peer) = cluster.peers.get(&on)
        {
            let time_limit = until.saturating_duration_since(clock::now()) / READ_TIMEOUT_DIVISOR;
            let (keyspace, bytes) = (key.keyspace().0, key.bytes().clone());
            let ask = DecideCall { keyspace, key: bytes, settle: true, ..DecideCall::default() };
            let answer = peer.call(call::Body::Decide(ask), 0, clock::now() + time_limit).await;
            match answer {
                Ok(answer::Body::Decide(DecideAnswer { object, .. })) => {
                    return Ok((decode_register(object)?, vec![on]));
                }
                // A round on this node would only preempt the busy proposer.
                Err(CallError::Refused(failure)) if failure.code() == ErrorCode::Overloaded => {
                    return Err(errors::into_read_failure(failure));
                }
                _ => tried.push(on),
            }
        }
        let decided = decide(
            node,
            key,
            Proposal { required, ..Proposal::new(Change::read(), started, until) },
        )
        .await?;
        Ok((decided.register, decided.holders.to_vec()))
    }

    /// Returns the register state if a quorum of replicas agrees on it. Returns `None` if no quorum
    /// agrees or the key's partition is in transition. Initially only a quorum is queried. The
    /// remaining replicas are queried if a replica disagrees, fails or is slow.
    async fn read_if_quorum_agrees(&self) -> Option<(Register, Vec<Uid>)> {
        let Self { node, cluster, key, until, .. } = *self;
        let replica_sets = self.replica_sets().ok()?;
        let is_in_transition = !cluster.history.has_single_config(key.keyspace(), key.token());
        let rank = |uid: &Uid| {
            kvd_cluster::replica::selection::rank_node(node, cluster, *uid, Peer::read_latency_us)
        };
        let mut targets = replica_sets.read.clone();
        targets.sort_by_cached_key(rank);
        let needed = usize::from(replica_sets.write[0].needed);
        let mut later = targets.split_off(needed.min(targets.len()));
        let under = Some(replica_sets.read_layout);
        let time_limit =
            clock::now() + until.saturating_duration_since(clock::now()) / READ_TIMEOUT_DIVISOR;
        let ask = |on: Uid| async move {
            let copy =
                read_copy(node, cluster, ReplicaTarget::request(on), key, under, time_limit).await;
            (on, copy.ok().filter(|copy| copy.counts_for_quorum))
        };
        let hedge =
            tokio::time::sleep(compute_hedge_delay(cluster, &targets, Peer::read_latency_us));
        tokio::pin!(hedge);
        let mut responses: FuturesUnordered<_> = targets.into_iter().map(ask).collect();
        let mut found: BTreeMap<Ballot, (Register, Vec<Uid>)> = BTreeMap::new();
        loop {
            tokio::select! {
                biased;
                response = responses.next() => {
                    let (from, copy) = response?;
                    if let Some(copy) = copy {
                        if is_in_transition {
                            return None; // this read only served to size the lease for the Paxos round
                        }
                        let register = Register::from_object(copy.object);
                        let same = found.entry(register.accepted_ballot()).or_default();
                        same.0 = register.with_deadline(same.0.deadline());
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
}

/// Returns whether a value appears to have expired. The read then needs a Paxos round, which deletes
/// the value if a replica's deadline has passed or the lease is overdue.
fn is_expiry_pending(node: &Node, register: &Register) -> bool {
    match register.deadline() {
        Some(_) => node.paxos.leases.find_expired(register, &node.clock).is_some(),
        // A lease that an older release stored has no deadline yet.
        None => register.lease().is_some_and(|lease| lease.may_have_expired(clock::now_ms())),
    }
}
