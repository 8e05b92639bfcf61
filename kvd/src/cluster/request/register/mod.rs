//! Requests of linearizable keyspaces. One replica of a key, the first that is up, sees to all of them, one at a
//! time: so they do not get in each other's way. Who takes over when it is gone needs nobody's leave.

mod decide;

use super::hedge_after;
use super::value;
use crate::clock;
use crate::cluster::node::lane::{CallError, Lane};
use crate::cluster::node::peer::Peer;
use crate::cluster::node::turns::Turn;
use crate::cluster::node::{Cluster, Node, deadline};
use crate::cluster::replica::decide::{encoded, register};
use crate::cluster::replica::read_copy;
use crate::dynamo::key::Key;
use crate::dynamo::layout::Keyspace;
use crate::dynamo::node::{RequestId, Uid};
use crate::dynamo::object::Record;
use crate::dynamo::preference::{self, Parties};
use crate::dynamo::register::change::{Change, Condition, Done, What, end_after, ttl_of};
use crate::dynamo::register::{Ballot, Register};
use crate::dynamo::value::Value;
use crate::dynamo::version::{Clock, Dot};
use crate::errors::{self, Failure};
use crate::storage::record::value_checksum;
use bytes::Bytes;
use decide::{Decided, Wanted, decide};
use futures_util::stream::{FuturesUnordered, StreamExt};
use proto::v1::{
    self, AddRequest, CoordinateCall, DecideAnswer, DecideCall, DeleteRequest, GetReply,
    GetRequest, OnlyIf, Outcome, PutRequest, Quorum, Sibling, WriteReply, answer, call,
    coordinate_call,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A longer value is not told with the reason why a write was not made.
const TOLD_BYTES_MAX: usize = 1024;

/// Whoever is asked to see to a request has so much of the time for it: the rest is for others.
const SHARE_OF_ONE: u32 = 2;

/// What a client wants changed.
#[derive(Clone, Debug)]
pub enum Write {
    /// A value there.
    Put(PutRequest),
    /// None there.
    Delete(DeleteRequest),
    /// A number greater.
    Add(AddRequest),
}

impl Write {
    fn keyspace(&self) -> &str {
        match self {
            Self::Put(it) => &it.keyspace,
            Self::Delete(it) => &it.keyspace,
            Self::Add(it) => &it.keyspace,
        }
    }

    fn key(&self) -> &Bytes {
        match self {
            Self::Put(it) => &it.key,
            Self::Delete(it) => &it.key,
            Self::Add(it) => &it.key,
        }
    }

    fn timeout_ms(&self) -> u32 {
        match self {
            Self::Put(it) => it.timeout_ms,
            Self::Delete(it) => it.timeout_ms,
            Self::Add(it) => it.timeout_ms,
        }
    }

    fn context(&self) -> Bytes {
        match self {
            Self::Put(it) => it.context.clone(),
            Self::Delete(it) => it.context.clone(),
            Self::Add(_) => Bytes::new(),
        }
    }

    /// Names it, if it has no name yet: so it is the same however often it is sent.
    fn settle_id(&mut self) -> Result<RequestId, Failure> {
        let id = match self {
            Self::Put(it) => &mut it.request_id,
            Self::Delete(it) => &mut it.request_id,
            Self::Add(it) => &mut it.request_id,
        };
        if id.is_empty() {
            *id = clock::random_u128().to_be_bytes().to_vec().into();
        }
        RequestId::from_slice(id).ok_or_else(|| {
            errors::argument("the request id is not allowed", "it has 16 bytes, or none")
        })
    }

    fn forwarded(&self, timeout: Duration, is_retry: bool) -> CoordinateCall {
        use coordinate_call::Write as Sent;
        let timeout_ms = timeout.as_millis().max(1) as u32;
        let write = match self.clone() {
            Self::Put(it) => {
                Sent::Put(PutRequest { timeout_ms, retry: it.retry || is_retry, ..it })
            }
            Self::Delete(it) => {
                Sent::Delete(DeleteRequest { timeout_ms, retry: it.retry || is_retry, ..it })
            }
            Self::Add(it) => {
                Sent::Add(AddRequest { timeout_ms, retry: it.retry || is_retry, ..it })
            }
        };
        CoordinateCall { write: Some(write), ..CoordinateCall::default() }
    }

    async fn change(
        &self,
        (cluster, keyspace): (&Cluster, &Keyspace),
        key: &Key,
        request: RequestId,
        until: Instant,
    ) -> Result<Change, Failure> {
        let condition = |only_if: i32, context: &Bytes| match OnlyIf::try_from(only_if) {
            Ok(OnlyIf::Unspecified) if context.is_empty() => Ok(Condition::None),
            Ok(OnlyIf::Absent) => Ok(Condition::Absent),
            // Who says what it has seen wants nothing else replaced.
            Ok(OnlyIf::Unspecified | OnlyIf::Unchanged) => {
                let seen = cluster.sealer.open(key, context);
                Ok(Condition::Unchanged(seen.map_err(|error| errors::context(&error))?))
            }
            Err(_) => Err(errors::argument("the condition is unknown", "a newer client sent it")),
        };
        let nothing =
            |checksum| Record { value: None, request, checksum, rank: None, ends_ms: None };
        let (is_retry, condition, what) = match self {
            Self::Put(it) => {
                if it.value.len() > keyspace.value_bytes_max as usize {
                    let most = keyspace.value_bytes_max;
                    return Err(errors::value_too_large(it.value.len(), most, &keyspace.name));
                }
                let ttl_ms = keyspace.ttl_of(it.ttl_ms);
                let ttl_ms = ttl_ms.ok_or_else(|| errors::ttl_too_long(keyspace))?;
                let checksum = value_checksum(key.bytes(), Some(&it.value));
                let value = value::keep(keyspace.compression, it.value.clone(), until).await?;
                let ends_ms = (ttl_ms > 0).then(|| end_after(ttl_ms));
                let record = Record { value: Some(value), ends_ms, ..nothing(checksum) };
                (it.retry, condition(it.only_if, &it.context)?, What::This(record))
            }
            Self::Delete(it) => {
                let record = nothing(value_checksum(key.bytes(), None));
                (it.retry, condition(it.only_if, &it.context)?, What::This(record))
            }
            Self::Add(it) => (it.retry, Condition::None, What::More(it.by)),
        };
        Ok(Change { request, is_retry, condition, what })
    }
}

/// Makes a client's write, or sees to it that another replica does. One that was forwarded is made here.
pub async fn write(
    node: &Arc<Node>,
    mut write: Write,
    may_forward: bool,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let request = write.settle_id()?;
    write_somewhere(node, (&write, request), may_forward, started).await.map_err(|failure| {
        errors::to_be_repeated(failure, write.context(), request.to_bytes().to_vec().into())
    })
}

async fn write_somewhere(
    node: &Arc<Node>,
    (write, request): (&Write, RequestId),
    may_forward: bool,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let until = deadline(started, write.timeout_ms());
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(write.keyspace())?.clone();
    if !keyspace.is_linearizable() {
        return Err(errors::not_linearizable(&keyspace.name));
    }
    let key = Key::new(keyspace.id(), write.key().clone()).map_err(|error| errors::key(&error))?;
    let mut is_in_doubt = false;
    let mut change = write.change((&cluster, &keyspace), &key, request, until).await?;
    if may_forward && let Some(on) = first_up(node, &cluster, &key) {
        let peer = cluster.peers.get(&on).ok_or_else(errors::layout_stale)?;
        let patience = until.saturating_duration_since(clock::now()) / SHARE_OF_ONE;
        let body = call::Body::Coordinate(Box::new(write.forwarded(patience, change.is_retry)));
        let bytes = write.key().len() + change.bytes();
        match peer.call(body, bytes, clock::now() + patience).await {
            Ok(answer::Body::Coordinate(reply)) => return Ok(*reply),
            Err(CallError::Refused(detail)) if !may_be_made_elsewhere(&detail) => {
                return Err(detail);
            }
            Err(error) => is_in_doubt = error.may_have_been_applied(),
            Ok(_) => {}
        }
    }
    // If it was made there, here it finds itself. If it fails here, it may yet be made there.
    change.is_retry |= is_in_doubt;
    let decided = async {
        let mut turn = turn(node, &key, until).await?;
        decide(node, &mut turn, &key, change, Wanted::Majority, (started, until)).await
    };
    let in_doubt = |failure| if is_in_doubt { errors::in_doubt(failure) } else { failure };
    let decided = decided.await.map_err(in_doubt)?;
    if is_in_doubt && decided.done.leaves_other_tries_open() {
        return Err(errors::still_held(key.bytes()));
    }
    reply(&cluster, &key, decided, node)
}

/// Whether what one replica refused another may take.
fn may_be_made_elsewhere(detail: &v1::ErrorDetail) -> bool {
    use v1::ErrorCode::{
        ConditionFailed, ContextInvalid, ContextMismatch, KeyInvalid, NotANumber, ValueTooLarge,
    };
    let judged =
        [ConditionFailed, ContextInvalid, ContextMismatch, KeyInvalid, NotANumber, ValueTooLarge];
    detail.outcome() != Outcome::Unknown && !judged.contains(&detail.code())
}

async fn turn<'a>(node: &'a Node, key: &Key, until: Instant) -> Result<Turn<'a>, Failure> {
    let turn = tokio::time::timeout_at(until.into(), node.turns.of(key.token())).await;
    turn.map_err(|_| errors::overloaded("too many requests of this key wait for their turn"))
}

/// The replica that sees to a key, if that is another node.
fn first_up(node: &Node, cluster: &Cluster, key: &Key) -> Option<Uid> {
    let parties = parties(cluster, key).ok()?;
    let is_up = |uid: &&Uid| {
        let peer = cluster.peers.get(uid);
        match **uid == node.uid {
            true => node.vote.is_given(),
            false => {
                peer.is_some_and(|it| it.is_usable() && !it.is_draining() && !it.has_lost_data())
            }
        }
    };
    parties.homes.iter().find(is_up).copied().filter(|uid| *uid != node.uid)
}

fn parties(cluster: &Cluster, key: &Key) -> Result<Parties, Failure> {
    let parties = preference::parties(&cluster.history, key.keyspace(), key.token(), None);
    parties.ok_or_else(errors::layout_stale)
}

fn reply(
    cluster: &Cluster,
    key: &Key,
    decided: Decided,
    node: &Node,
) -> Result<WriteReply, Failure> {
    let Decided { register, done, holders, .. } = decided;
    let name = match done {
        Done::Written(name) => Some(name),
        Done::Read => register.name(),
        Done::Otherwise => {
            return Err(errors::condition_failed(key.bytes(), current(cluster, key, &register)?));
        }
        Done::NoNumber => return Err(errors::not_a_number(key.bytes())),
        Done::Forgotten => return Err(errors::forgotten(key.bytes())),
    };
    let number = crate::dynamo::register::change::number(&register);
    Ok(WriteReply {
        context: name.map(|name| seal(cluster, key, name)).unwrap_or_default(),
        dot: name.map(super::wire_dot),
        quorum: Some(quorum(cluster, key, &holders)?),
        siblings: register.value().is_some().into(),
        coordinator: cluster.name_of(node.uid),
        number: number.unwrap_or_default(),
        revision: name.map_or(0, |name| name.counter.0),
        ..WriteReply::default()
    })
}

fn quorum(cluster: &Cluster, key: &Key, holders: &[Uid]) -> Result<Quorum, Failure> {
    let parties = parties(cluster, key)?;
    let missing = parties.homes.iter().filter(|uid| !holders.contains(uid));
    Ok(Quorum {
        n: parties.homes.len() as u32,
        needed: parties.write[0].needed.into(),
        replied: cluster.names_of(holders),
        missing: cluster.names_of(missing),
        ..Quorum::default()
    })
}

fn seal(cluster: &Cluster, key: &Key, name: Dot) -> Bytes {
    cluster.sealer.seal(key, &Clock::of_dots([name])).into()
}

/// The value of a register as a client sees it; its bytes are for the caller to add.
pub(super) fn sibling(cluster: &Cluster, key: &Key, register: &Register) -> Option<Sibling> {
    let (record, name) = (register.value()?, register.name()?);
    let written_at_ms = name.counter.ms();
    Some(Sibling {
        value: Bytes::new(),
        dot: Some(super::wire_dot(name)),
        written_at_ms,
        checksum: record.checksum,
        context: seal(cluster, key, name),
        expires_at_ms: ttl_of(record).map_or(0, |ttl_ms| written_at_ms + ttl_ms),
        size: record.value.as_ref().map_or(0, Value::length) as u64,
        revision: name.counter.0,
    })
}

/// What is there, for whom wanted something else to be there.
fn current(cluster: &Cluster, key: &Key, register: &Register) -> Result<Option<Sibling>, Failure> {
    let Some(mut there) = sibling(cluster, key, register) else { return Ok(None) };
    if let Some(record) = register.value().filter(|_| there.size <= TOLD_BYTES_MAX as u64) {
        there.value = value::prove(key, record)?;
    }
    Ok(Some(there))
}

/// The value of a key, as it was at one moment of the get.
pub async fn get(
    node: &Arc<Node>,
    request: GetRequest,
    started: Instant,
) -> Result<GetReply, Failure> {
    let until = deadline(started, request.timeout_ms);
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?;
    let key = Key::new(keyspace.id(), request.key).map_err(|error| errors::key(&error))?;
    let (register, holders) = read(node, &cluster, &key, (started, until)).await?;
    let mut siblings = Vec::from_iter(sibling(&cluster, &key, &register));
    if let (Some(shown), Some(record), false) =
        (siblings.first_mut(), register.value(), request.without_values)
    {
        let values = value::show(&key, vec![record.clone()], until).await?;
        shown.value = values.into_iter().next().unwrap_or_default();
    }
    Ok(GetReply {
        siblings,
        context: register.name().map(|name| seal(&cluster, &key, name)).unwrap_or_default(),
        quorum: Some(quorum(&cluster, &key, &holders)?),
        replicas: Vec::new(),
        coordinator: cluster.name_of(node.uid),
    })
}

/// What is decided. If a majority has the same that is it, and nothing has to be written.
pub(super) async fn read(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    key: &Key,
    (started, until): (Instant, Instant),
) -> Result<(Register, Vec<Uid>), Failure> {
    if let Some(found) = agreed(node, cluster, key, until).await {
        return Ok(found);
    }
    if let Some(on) = first_up(node, cluster, key)
        && let Some(peer) = cluster.peers.get(&on)
    {
        let patience = until.saturating_duration_since(clock::now()) / SHARE_OF_ONE;
        let (keyspace, bytes) = (key.keyspace().0, key.bytes().clone());
        let ask = DecideCall { keyspace, key: bytes, settle: true, ..DecideCall::default() };
        let answer = peer.call(call::Body::Decide(ask), 0, clock::now() + patience).await;
        if let Ok(answer::Body::Decide(DecideAnswer { object, .. })) = answer {
            return Ok((register(object)?, vec![on]));
        }
    }
    let mut turn = turn(node, key, until).await.map_err(errors::of_a_read)?;
    let decided =
        decide(node, &mut turn, key, Change::read(), Wanted::Majority, (started, until)).await?;
    Ok((decided.register, decided.holders))
}

/// What a majority has, if it has the same and no copies move. As many as that takes are asked, and the others
/// when one of these has something else, fails, or is slow.
async fn agreed(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    key: &Key,
    until: Instant,
) -> Option<(Register, Vec<Uid>)> {
    let parties = parties(cluster, key).ok()?;
    if !cluster.history.is_settled() {
        return None;
    }
    let rank = |uid: &Uid| super::rank(node, cluster, *uid, Peer::read_us);
    let mut whom = parties.read.clone();
    whom.sort_by_cached_key(rank);
    let needed = usize::from(parties.write[0].needed);
    let mut later = whom.split_off(needed.min(whom.len()));
    let under = Some(parties.under);
    let patience = clock::now() + until.saturating_duration_since(clock::now()) / SHARE_OF_ONE;
    let ask = |on: Uid| async move {
        let copy = read_copy(node, cluster, (Lane::Requests, on), key, under, patience).await;
        (on, copy.ok().filter(|copy| copy.votes))
    };
    let hedge = tokio::time::sleep(hedge_after(cluster, &whom, Peer::read_us));
    tokio::pin!(hedge);
    let mut answers: FuturesUnordered<_> = whom.into_iter().map(ask).collect();
    let mut found: BTreeMap<Ballot, (Register, Vec<Uid>)> = BTreeMap::new();
    loop {
        tokio::select! {
            biased;
            answered = answers.next() => {
                let (from, copy) = answered?;
                if let Some(copy) = copy {
                    let register = Register::of(copy.object);
                    let same = found.entry(register.taken()).or_insert((register, Vec::new()));
                    same.1.push(from);
                    if same.1.len() >= needed {
                        return Some(same.clone());
                    }
                }
                if answers.is_empty() {
                    answers.extend(later.drain(..).map(ask));
                }
            }
            () = &mut hedge, if !later.is_empty() => answers.extend(later.drain(..).map(ask)),
        }
    }
}

/// Sees to it that a key is decided, and says what it holds, for a peer that found its replicas differ.
pub async fn settle(
    node: &Arc<Node>,
    ask: DecideCall,
    patience: Duration,
) -> Result<answer::Body, Failure> {
    let key = crate::cluster::node::wire::key_from_peer(ask.keyspace, ask.key)?;
    let started = clock::now();
    let until = started + patience;
    let mut turn = turn(node, &key, until).await?;
    let decided =
        decide(node, &mut turn, &key, Change::read(), Wanted::Majority, (started, until)).await?;
    let object = encoded(&decided.register);
    Ok(answer::Body::Decide(DecideAnswer { object, ..DecideAnswer::default() }))
}

/// Brings all replicas that answer to the same.
///
/// # Errors
/// Why they could not be.
pub async fn level(node: &Arc<Node>, key: &Key, until: Instant) -> Result<(), Failure> {
    let started = clock::now();
    let mut turn = turn(node, key, until).await?;
    decide(node, &mut turn, key, Change::read(), Wanted::All, (started, until)).await.map(drop)
}

/// Takes away a value whose time is over, if it is still the one that this write put there.
///
/// # Errors
/// Why nobody knows whether it is gone.
pub async fn end(node: &Arc<Node>, key: &Key, name: Dot, until: Instant) -> Result<(), Failure> {
    let started = clock::now();
    let request = RequestId(clock::random_u128());
    let checksum = value_checksum(key.bytes(), None);
    let nothing = Record { value: None, request, checksum, rank: None, ends_ms: None };
    let condition = Condition::Unchanged(Clock::of_dots([name]));
    let change = Change { request, is_retry: false, condition, what: What::This(nothing) };
    let mut turn = turn(node, key, until).await?;
    decide(node, &mut turn, key, change, Wanted::Majority, (started, until)).await.map(drop)
}
