//! The Paxos acceptor: sends prepare and accept requests to a replica, local or remote, and handles
//! those that peers send.

use super::wire_layout;
use crate::membership::exchange;
use crate::node::lane::CallError;
use crate::node::wire::{key_from_peer, layout_id};
use crate::node::{Cluster, Known, Node};
use crate::store_errors::store_failure;
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::paxos::{Ask, Ballot, Refused, Register};
use kvd_core::placement::history::Coverage;
use kvd_core::version::object::Object;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{self, DecideAnswer, DecideCall, Promise, answer, call};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// An acceptor's response to a successful prepare or accept.
#[derive(Clone, Debug)]
pub struct Told {
    /// The state that the acceptor had previously accepted.
    pub register: Register,
    /// The number of times that the acceptor's node has started.
    pub starts: u64,
    /// See [`kvd_storage::Store::collected_through`].
    pub collected: u64,
}

/// The promises that a proposal is based on: each acceptor that promised, with its start count at
/// the time.
pub type Promises = BTreeMap<Uid, u64>;

/// Sends a prepare or accept to one replica of a key. `known` holds the proposer's layouts.
pub async fn ask(
    node: &Arc<Node>,
    (cluster, known): (&Cluster, &Known),
    on: Uid,
    key: &Key,
    (ask, promises): (Ask, &Promises),
    deadline: Instant,
) -> Result<Result<Told, Refused>, CallError> {
    if on == node.uid {
        return here(node, on, key, (ask, promises), known).await.map_err(CallError::Refused);
    }
    let peer = cluster.peers.get(&on).ok_or_else(|| CallError::NotSent("is not a cluster member".into()))?;
    let (ballot, object, next) = match &ask {
        Ask::Promise(ballot) => (ballot, Bytes::new(), None),
        Ask::Take { ballot, register, next } => {
            (ballot, register.object().encode().into(), Some(to_wire(*next)))
        }
    };
    let bytes = object.len() + key.bytes().len();
    let promise = |(uid, starts): (&Uid, &u64)| Promise {
        uid: uid.to_bytes().to_vec().into(),
        starts: *starts,
    };
    let body = call::Body::Decide(DecideCall {
        keyspace: key.keyspace().0,
        key: key.bytes().clone(),
        layout_id: wire_layout(Some(known.newest)),
        sets: known.sets.iter().map(|id| wire_layout(Some(*id))).collect(),
        ballot: Some(to_wire(*ballot)),
        object,
        promises: promises.iter().map(promise).collect(),
        next,
        settle: false,
    });
    match peer.call(body, bytes, deadline).await? {
        answer::Body::Decide(DecideAnswer { above: Some(above), .. }) => {
            Ok(Err(Refused(from_wire(&above))))
        }
        answer::Body::Decide(DecideAnswer { object, starts, collected, .. }) => {
            let register = register(object).map_err(|error| CallError::Lost(error.what))?;
            Ok(Ok(Told { register, starts, collected }))
        }
        _ => Err(CallError::Lost("sent an unexpected response type".into())),
    }
}

/// Decodes a register from a message. Empty bytes mean an unwritten register.
pub fn register(object: Bytes) -> Result<Register, Failure> {
    if object.is_empty() {
        return Ok(Register::default());
    }
    let object = Object::decode(object);
    object
        .map(Register::of)
        .map_err(|error| errors::argument("failed to decode the object", error.to_string()))
}

/// Encodes a register for a message. An unwritten register becomes empty bytes.
pub fn encoded(register: &Register) -> Bytes {
    match register.object().clock().is_empty() {
        true => Bytes::new(),
        false => register.object().encode().into(),
    }
}

/// Handles a prepare or accept from a peer.
pub async fn asked(node: &Arc<Node>, from: Uid, it: DecideCall) -> Result<answer::Body, Failure> {
    let key = key_from_peer(it.keyspace, it.key)?;
    let bad = |why: &str| errors::argument("invalid Paxos request", why);
    let ballot = from_wire(&it.ballot.ok_or_else(|| bad("the ballot is missing"))?);
    let newest = layout_id(&it.layout_id).ok_or_else(|| bad("the layout ID is missing"))?;
    let known = Known { newest, sets: it.sets.iter().filter_map(|id| layout_id(id)).collect() };
    let ask = match it.object.is_empty() {
        true => Ask::Promise(ballot),
        false => {
            let next = it.next.as_ref().map_or(ballot, from_wire);
            Ask::Take { ballot, register: register(it.object)?, next }
        }
    };
    let promise = |it: &Promise| Some((Uid::from_slice(&it.uid)?, it.starts));
    let promises = it.promises.iter().filter_map(promise).collect();
    let told = here(node, from, &key, (ask, &promises), &known).await?;
    Ok(answer::Body::Decide(match told {
        Err(Refused(above)) => {
            DecideAnswer { above: Some(to_wire(above)), ..DecideAnswer::default() }
        }
        Ok(Told { register, starts, collected }) => {
            DecideAnswer { object: encoded(&register), above: None, starts, collected }
        }
    }))
}

async fn here(
    node: &Arc<Node>,
    from: Uid,
    key: &Key,
    (ask, promises): (Ask, &Promises),
    known: &Known,
) -> Result<Result<Told, Refused>, Failure> {
    // Check the layout both before and after the write, because a write under a superseded layout
    // must not count.
    check(node, from, key, known).await?;
    if !node.vote.is_given() {
        return Err(errors::no_vote());
    }
    let cluster = node.cluster()?;
    let starts = node.identity.start().count;
    let starts_of = |uid: &Uid| match *uid == node.uid {
        true => Some(starts),
        false => Some(cluster.peers.get(uid)?.seen()?.count),
    };
    // An acceptor that has restarted since it promised may have lost that promise and made a
    // conflicting one.
    if promises.iter().any(|(uid, then)| starts_of(uid).is_some_and(|now| now > *then)) {
        return Ok(Err(Refused(Ballot::default())));
    }
    let taken = match &ask {
        Ask::Take { register, .. } => Some((register.clone(), clock::now())),
        Ask::Promise(_) => None,
    };
    let (decided, synced) = node.store.decide(key.clone(), ask);
    let decided = decided.await.map_err(|_| errors::storage_dropped())?;
    let decided = decided.map_err(|error| store_failure(&error))?;
    let synced = synced.await.map_err(|_| errors::storage_dropped())?;
    synced.map_err(|error| store_failure(&error))?;
    check(node, from, key, known).await?;
    if let (Some((taken, seen)), Ok(_)) = (taken, &decided) {
        node.leases.note(key, &taken, seen);
    }
    let collected = node.store.collected_through(key);
    Ok(decided.map(|register| Told { register, starts, collected }))
}

/// Checks that this node is a replica of the key, and that the proposer knows all the other
/// replicas.
async fn check(node: &Arc<Node>, from: Uid, key: &Key, known: &Known) -> Result<(), Failure> {
    let cluster = node.cluster()?;
    let mut covers = cluster.covers(key, known);
    if covers == Coverage::Ahead
        && from != node.uid
        && Box::pin(exchange::learn_of(node, from, known.newest)).await
    {
        covers = node.cluster()?.covers(key, known);
    }
    if covers != Coverage::Known {
        return Err(errors::write_stale());
    }
    match cluster.history.is_foreign(node.uid, key.keyspace(), key.token()) {
        true => Err(errors::layout_stale()),
        false => Ok(()),
    }
}

fn to_wire(ballot: Ballot) -> v1::Ballot {
    v1::Ballot { time: ballot.time, tag: ballot.tag }
}

fn from_wire(ballot: &v1::Ballot) -> Ballot {
    Ballot { time: ballot.time, tag: ballot.tag }
}
