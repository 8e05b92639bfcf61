//! Delivers a write to several replicas in another region with one message. One of those replicas,
//! the relay, passes the write on to the others and returns each replica's own response.

use super::selection::rank_node;
use super::{find_peer, handlers, many};
use crate::node::lane::{CallError, Lane};
use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_core::id::Uid;
use kvd_core::placement::layout::REPLICAS_MAX;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::relay_call::Write;
use proto::v1::{Answer, RelayAnswer, RelayCall, answer, call};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time beyond two round trips after which the coordinator bypasses a relay that has not responded.
const RELAY_TIMEOUT: Duration = Duration::from_millis(750);

/// The longest time that a relay waits for the other replicas. The coordinator then sends the write
/// directly to the replicas that have not responded.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);

/// Time that a relay waits for the remaining replicas once enough have acknowledged the write.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(50);

/// A replica's response to a write. For each key, it holds the last-write-wins rank of the
/// replica's value if that is newer than the value sent, and 0 otherwise.
pub type WriteResponse = BoxFuture<'static, Result<Vec<u64>, CallError>>;

/// A write for the replicas in one region.
pub struct RegionWrite<'a> {
    pub write: Write,
    pub replicas: &'a [Uid],
    /// The number of acknowledgements from `replicas` that a client is waiting for.
    pub needed: u8,
}

/// Sends a write to a region, and returns a response for each replica. If there are several, the
/// write crosses the network once.
///
/// Merging is idempotent, so a replica whose result the relay does not report is sent the write
/// directly.
pub fn send_to_region(
    node: &Node,
    cluster: &Arc<Cluster>,
    RegionWrite { write, replicas, needed }: RegionWrite<'_>,
    deadline: Instant,
) -> Vec<WriteResponse> {
    let direct = |target| send_directly(Arc::clone(cluster), target, write.clone(), deadline);
    if let [only] = replicas {
        return vec![direct(*only).boxed()];
    }
    let relay = choose_relay(node, cluster, replicas);
    let bypass_at = clock::now() + RELAY_TIMEOUT + 2 * cluster.longest_round_trip([&relay]);
    let targets = replicas.iter().map(|uid| uid.to_bytes().to_vec().into()).collect();
    let request = RelayCall { write: Some(write.clone()), targets, needed: needed.into() };
    let call = call_peer(
        Arc::clone(cluster),
        relay,
        call::Body::Relay(request),
        payload_bytes(&write),
        deadline,
    );
    let call = call.map(|response| response.map(Arc::new)).boxed().shared();
    let respond = |(index, &target): (u64, &Uid)| {
        let call = call.clone();
        let direct = direct(target);
        async move {
            let until = if target == relay { deadline } else { bypass_at };
            let response = tokio::time::timeout_at(until, call).await;
            match response.as_ref().map(Result::as_deref) {
                Ok(Ok(answer::Body::Relay(RelayAnswer { answers }))) => {
                    match answers.iter().find(|it| it.id == index).and_then(|it| it.body.clone()) {
                        Some(body) => extract_ranks(body),
                        None => direct.await,
                    }
                }
                Ok(Err(error)) if target == relay => Err(error.clone()),
                _ => direct.await,
            }
        }
        .boxed()
    };
    (0..).zip(replicas).map(respond).collect()
}

fn choose_relay(node: &Node, cluster: &Cluster, replicas: &[Uid]) -> Uid {
    // Start at a random replica, so that the relays share the load.
    let start = clock::random_u64() as usize % replicas.len();
    let candidates = replicas.iter().cycle().skip(start).take(replicas.len());
    let rank = |uid: &&Uid| rank_node(node, cluster, **uid, |_: &Peer| 0);
    *candidates.min_by_key(rank).expect("a region has replicas")
}

async fn send_directly(
    cluster: Arc<Cluster>,
    target: Uid,
    write: Write,
    deadline: Instant,
) -> Result<Vec<u64>, CallError> {
    let bytes = payload_bytes(&write);
    extract_ranks(call_peer(cluster, target, into_call(write), bytes, deadline).await?)
}

async fn call_peer(
    cluster: Arc<Cluster>,
    target: Uid,
    body: call::Body,
    bytes: usize,
    deadline: Instant,
) -> Result<answer::Body, CallError> {
    find_peer(&cluster, target)?.call(body, bytes, deadline).await
}

fn into_call(write: Write) -> call::Body {
    match write {
        Write::Merge(merge) => call::Body::Merge(merge),
        Write::MergeMany(merge) => call::Body::MergeMany(merge),
    }
}

fn payload_bytes(write: &Write) -> usize {
    match write {
        Write::Merge(merge) => merge.object.len(),
        Write::MergeMany(merge) => merge.objects.iter().map(|object| object.len()).sum(),
    }
}

fn extract_ranks(body: answer::Body) -> Result<Vec<u64>, CallError> {
    match body {
        answer::Body::Merge(merged) => Ok(vec![merged.newest]),
        answer::Body::MergeMany(merged) => Ok(merged.newest),
        answer::Body::Refused(failure) => Err(CallError::Refused(failure)),
        _ => Err(CallError::Lost("sent an unexpected response type".into())),
    }
}

/// Handles a relay RPC from the coordinator `from`. Replicas that do not respond in time are left
/// out of the response.
pub async fn handle_call(
    node: &Arc<Node>,
    from: Uid,
    RelayCall { write, targets, needed }: RelayCall,
) -> Result<answer::Body, Failure> {
    let invalid = |reason: &str| errors::invalid_argument("invalid relay request", reason);
    let write = write.ok_or_else(|| invalid("the write is missing"))?;
    let targets: Option<Vec<Uid>> = targets.iter().map(|uid| Uid::from_slice(uid)).collect();
    let targets = targets.filter(|it| it.len() <= 2 * usize::from(REPLICAS_MAX));
    let targets = targets.ok_or_else(|| invalid("the list of replicas is malformed"))?;
    let (cluster, deadline) =
        (node.cluster()?, clock::now() + node.process.scale_timeout(REPLICA_TIMEOUT));
    let store = |(id, target): (u64, Uid)| {
        let (cluster, write) = (Arc::clone(&cluster), write.clone());
        async move {
            let bytes = payload_bytes(&write);
            let result = match target == node.uid {
                true => merge_locally(node, from, write).await.map_err(CallError::Refused),
                false => call_peer(cluster, target, into_call(write), bytes, deadline).await,
            };
            match result {
                Ok(body) => Some(Answer { id, body: Some(body) }),
                Err(CallError::Refused(it)) => {
                    Some(Answer { id, body: Some(answer::Body::Refused(it)) })
                }
                Err(_) => None,
            }
        }
    };
    let mut pending: FuturesUnordered<_> = (0..).zip(targets).map(store).collect();
    let (mut answers, mut until) = (Vec::<Answer>::new(), None);
    loop {
        let next = match until {
            Some(until) => tokio::time::timeout_at(until, pending.next()).await.ok().flatten(),
            None => pending.next().await,
        };
        let Some(answer) = next else { return Ok(answer::Body::Relay(RelayAnswer { answers })) };
        answers.extend(answer);
        let stored = answers.iter().filter(|it| !matches!(it.body, Some(answer::Body::Refused(_))));
        if needed > 0 && stored.count() >= needed as usize {
            until.get_or_insert_with(|| clock::now() + STRAGGLER_TIMEOUT);
        }
    }
}

async fn merge_locally(node: &Arc<Node>, from: Uid, write: Write) -> Result<answer::Body, Failure> {
    match write {
        Write::Merge(merge) => {
            let mut results =
                handlers::merge_all(node, from, vec![(0, merge)], Lane::Requests).await;
            results.pop().expect("each merge should have a result").1
        }
        Write::MergeMany(merge) => many::merge(node, merge).await,
    }
}
