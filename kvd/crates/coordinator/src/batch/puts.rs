//! The puts of a batch: which of them go together, and where.

use super::forward::{Forwarded, forward};
use super::sending::{Ready, put_together};
use super::{ALONE_AT_ONCE, TOGETHER_MAX, gets};
use crate::put::{self, above_all};
use crate::response::Purpose;
use crate::write::{Checked, ClientWrite, Order};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Node, deadline};
use kvd_cluster::replica::selection::rank;
use kvd_cluster::store_errors::store_failure;
use kvd_core::id::{KeyspaceId, RequestId, Uid};
use kvd_core::placement::layout::Conflicts;
use kvd_core::placement::preference::Parties;
use kvd_core::quorum::route::Coordinator;
use kvd_core::quorum::write::{Write, WriteStep};
use kvd_core::value::Value;
use kvd_core::version::object::WriteRefused;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::StoreError;
use proto::v1::{
    CoordinateCall, GetManyRequest, PutRequest, WriteReply, coordinate_call, get_outcome,
};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

/// Larger values go by themselves: what they cost is their bytes, and they would hold up the others.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// Bytes of values that go together, at most.
const TOGETHER_BYTES_MAX: usize = 512 * 1024;

/// What became of the put in this place of the batch.
pub(super) type Ended = (usize, Result<WriteReply, Failure>);

/// One put of a batch, and its place there.
pub(super) struct Asked {
    pub(super) at: usize,
    pub(super) put: PutRequest,
    /// How new it is, as the node says that forwarded it; `None`: it came from a client.
    pub(super) order: Option<Order>,
}

/// The same, once it is known that it goes with others: what its outcome needs.
pub(super) struct OnePut {
    at: usize,
    pub(super) request: ClientWrite,
    id: RequestId,
    started: Instant,
    /// Another node sent it here: that one sees to what follows.
    is_forwarded: bool,
}

impl OnePut {
    /// Its outcome, for a client once it is above all that was acknowledged before it began.
    pub(super) async fn ends(
        self,
        node: &Arc<Node>,
        mut outcome: Result<WriteReply, Failure>,
    ) -> Ended {
        if !self.is_forwarded {
            outcome = above_all(node, &self.request, self.id, outcome, self.started).await;
        }
        match outcome {
            Err(failure) => self.failed(node, failure),
            Ok(reply) => {
                if !self.is_forwarded {
                    node.stats.puts.add();
                    node.stats.put_latency.add(self.started.elapsed());
                }
                (self.at, Ok(reply))
            }
        }
    }

    /// It came to nothing, or nobody knows.
    pub(super) fn failed(self, node: &Node, failure: Failure) -> Ended {
        let failure = self.request.may_be_repeated(failure);
        if !self.is_forwarded {
            node.stats.puts.add();
            node.stats.count_failure(&failure);
        }
        (self.at, Err(failure))
    }

    /// Handles a refusal by this node's store. A put that needs a read of the replicas is retried on its
    /// own, by the node that received it from the client.
    pub(super) async fn refused(self, node: &Arc<Node>, error: StoreError) -> Ended {
        match error {
            StoreError::Refused(WriteRefused::NeedsRead) if !self.is_forwarded => {
                Box::pin(self.goes_alone(node, false)).await
            }
            error => self.failed(node, store_failure(&error)),
        }
    }

    /// Sends it on as any other request, which may be the second time if `was_sent`.
    pub(super) async fn goes_alone(self, node: &Arc<Node>, was_sent: bool) -> Ended {
        let ClientWrite::Put(again) = &self.request else { unreachable!("it is a put") };
        let outcome = put::put(node, again.clone(), self.started).await;
        let in_doubt = |failure| match was_sent {
            true => self.request.may_be_repeated(errors::in_doubt(failure)),
            false => failure,
        };
        (self.at, outcome.map_err(in_doubt))
    }
}

enum Way {
    /// This node makes it, with others.
    Here(Box<Ready>),
    /// A replica does, with others: this node is none.
    There(Uid, Box<Forwarded>),
    Alone(Box<Asked>),
}

/// Puts of one key are made in their order, each when the one before it has ended.
pub(super) async fn put_all(
    node: &Arc<Node>,
    mut rest: Vec<Asked>,
    started: Instant,
) -> Vec<Result<WriteReply, Failure>> {
    let mut ended: Vec<Ended> = Vec::with_capacity(rest.len());
    while !rest.is_empty() {
        let mut keys = HashSet::new();
        let is_first = |Asked { put, .. }: &Asked| {
            // The default keyspace has two names.
            let keyspace = if put.keyspace == "default" { "" } else { &put.keyspace };
            keys.insert((keyspace.to_owned(), put.key.clone()))
        };
        let (round, later) = rest.into_iter().partition(is_first);
        ended.extend(put_round(node, round, started).await);
        rest = later;
    }
    ended.sort_by_key(|(at, _)| *at);
    ended.into_iter().map(|(_, outcome)| outcome).collect()
}

/// Puts of as many keys.
async fn put_round(node: &Arc<Node>, mut puts: Vec<Asked>, started: Instant) -> Vec<Ended> {
    see_first(node, &mut puts, started).await;
    let mut ended: Vec<Ended> = Vec::with_capacity(puts.len());
    let (mut here, mut there) = (BTreeMap::<KeyspaceId, _>::new(), BTreeMap::<Uid, _>::new());
    let mut alone = Vec::new();
    for asked in puts {
        let at = asked.at;
        match way(node, asked, started) {
            Ok(Way::Here(ready)) => {
                here.entry(ready.checked.key.keyspace()).or_insert_with(Vec::new).push(*ready);
            }
            Ok(Way::There(to, put)) => there.entry(to).or_insert_with(Vec::new).push(*put),
            Ok(Way::Alone(asked)) => alone.push(*asked),
            Err(failure) => ended.push((at, Err(failure))),
        }
    }
    let here = here.into_values().flat_map(|group| in_parts(group, |ready| &ready.checked));
    let here = join_all(here.map(|part| Box::pin(put_together(node, part))));
    let there = there.into_iter().flat_map(|(to, group)| {
        in_parts(group, |put| &put.checked).into_iter().map(move |part| (to, part))
    });
    let there = join_all(there.map(|(to, part)| Box::pin(forward(node, to, part))));
    let alone = stream::iter(alone)
        .map(|asked| put_alone(node, asked, started))
        .buffer_unordered(ALONE_AT_ONCE)
        .collect::<Vec<Ended>>();
    let (here, there, alone) = tokio::join!(here, there, alone);
    ended.extend(here.into_iter().chain(there).flatten());
    ended.extend(alone);
    ended
}

/// As any other request.
async fn put_alone(node: &Arc<Node>, Asked { at, put, order }: Asked, started: Instant) -> Ended {
    let outcome = match order {
        None => put::put(node, put, started).await,
        Some(Order { rank, is_above }) => {
            let write = Some(coordinate_call::Write::Put(put));
            put::coordinate(node, CoordinateCall { write, rank, is_above }).await
        }
    };
    (at, outcome)
}

/// Puts that are to replace what a get shows get the context of that, read together. Whatever cannot be read so
/// stays as it is, and is read by itself. Who forwards a put has looked already.
async fn see_first(node: &Arc<Node>, puts: &mut [Asked], started: Instant) {
    let Ok(cluster) = node.cluster() else { return };
    let mut keyspaces = BTreeMap::<String, Vec<usize>>::new();
    for (place, Asked { put, order, .. }) in puts.iter().enumerate() {
        if !put.replace || !put.context.is_empty() || order.is_some() {
            continue;
        }
        let keyspace = cluster.keyspace(&put.keyspace);
        if keyspace.is_ok_and(|it| it.conflicts == Conflicts::Siblings) {
            keyspaces.entry(put.keyspace.clone()).or_default().push(place);
        }
    }
    for (keyspace, mut places) in keyspaces {
        // A reply tells of some of them, at least one.
        while !places.is_empty() {
            let keys = places.iter().map(|place| puts[*place].put.key.clone()).collect();
            // Half of what is left, so that there is time for the put.
            let until = deadline(started, puts[places[0]].put.timeout_ms);
            let left = until.saturating_duration_since(clock::now()) / 2;
            let (timeout_ms, started) = (left.as_millis().max(1) as u32, clock::now());
            let request = GetManyRequest { keyspace: keyspace.clone(), keys, r: None, timeout_ms };
            let Ok(found) = gets::get_all(Purpose::Replace, node, request, started).await else {
                break;
            };
            if found.outcomes.is_empty() {
                break;
            }
            for (place, outcome) in places.drain(..found.outcomes.len()).zip(found.outcomes) {
                // A counter's context can become stale, and only a single put reads the key again.
                if let Some(get_outcome::Outcome::Found(reply)) = outcome.outcome
                    && !reply.siblings.iter().any(|sibling| sibling.is_counter)
                {
                    let put = &mut puts[place].put;
                    (put.replace, put.context) = (false, reply.context);
                }
            }
        }
    }
}

/// It goes with others as long as no copies move, and nobody stands in for a replica.
fn way(node: &Arc<Node>, asked: Asked, started: Instant) -> Result<Way, Failure> {
    let Asked { at, put, order } = asked;
    let is_linearizable = node.cluster()?.keyspace(&put.keyspace)?.is_linearizable();
    if is_linearizable || put.value.len() > VALUE_BYTES_MAX {
        return Ok(Way::Alone(Box::new(Asked { at, put, order })));
    }
    let (mut request, is_forwarded) = (ClientWrite::Put(put), order.is_some());
    let id = request.settle_id()?;
    let its_order = order.unwrap_or_else(|| Order::above(None));
    let checked = request.check(node, id, its_order, started)?;
    let newest_wins = checked.intent.record.rank.is_some();
    let reads_first = !is_forwarded && !newest_wins && request.is_to_replace();
    if !reads_first && !checked.intent.needs_read() && checked.cluster.history.is_settled() {
        let parties = checked.parties()?;
        let writer = checked.writer(node, &parties, is_forwarded);
        match writer.coordinator(|uid| checked.reaches(uid)) {
            Coordinator::Here if !node.intake.is_disk_full() => {
                if let Some(set_out) = set_out(node, &checked, &parties) {
                    let put = OnePut { at, request, id, started, is_forwarded };
                    return Ok(Way::Here(Box::new(Ready { put, checked, parties, set_out })));
                }
            }
            Coordinator::Replica => {
                let order = writer.order(|uid| rank(node, &checked.cluster, uid, Peer::write_us));
                let takes = |uid: &Uid| {
                    let peer = checked.cluster.peers.get(uid);
                    peer.is_some_and(|peer| peer.takes_puts() && !peer.is_draining())
                };
                if let Some(to) = order.first().copied().filter(takes) {
                    let put = OnePut { at, request, id, started, is_forwarded };
                    return Ok(Way::There(to, Box::new(Forwarded { put, checked })));
                }
            }
            Coordinator::Here | Coordinator::Elsewhere => {}
        }
    }
    let ClientWrite::Put(put) = request else { unreachable!("it is a put") };
    Ok(Way::Alone(Box::new(Asked { at, put, order })))
}

/// `None`: too few replicas are up, or another node is to stand in for one.
pub(super) fn set_out(
    node: &Node,
    checked: &Checked,
    parties: &Parties,
) -> Option<(Write, Vec<WriteStep>)> {
    let set_out = Write::start(checked.spec(node, parties)).ok()?;
    let stands_in = |step: &WriteStep| matches!(step, WriteStep::SendHinted { .. });
    (!set_out.1.iter().any(stands_in)).then_some(set_out)
}

/// In pieces, none of which is large.
fn in_parts<T>(group: Vec<T>, checked: impl Fn(&T) -> &Checked) -> Vec<Vec<T>> {
    let (mut parts, mut bytes) = (vec![Vec::new()], 0);
    for put in group {
        let length = checked(&put).intent.record.value.as_ref().map_or(0, Value::length);
        let last = parts.last().map_or(0, Vec::len);
        if last == TOGETHER_MAX || (last > 0 && bytes + length > TOGETHER_BYTES_MAX) {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += length;
        parts.last_mut().expect("there is one").push(put);
    }
    parts
}
