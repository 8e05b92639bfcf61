//! A client's put, delete, add or touch: as it was received, and validated.

use super::get;
use super::ttl::ttl_ms;
use bytes::Bytes;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Known, Node, deadline};
use kvd_cluster::replica::corrupt;
use kvd_core::id::{RequestId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::placement::layout::{Conflicts, Keyspace, Mode};
use kvd_core::placement::preference::{self, Parties};
use kvd_core::quorum::route::{self, Writer};
use kvd_core::quorum::sizes::Quorum;
use kvd_core::quorum::write::WriteSpec;
use kvd_core::value::{Codec, Value};
use kvd_core::version::object::{Action, Intent, Rank, Record, Seen};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::record::value_checksum;
use proto::v1::{
    CoordinateCall, DeleteRequest, GetRequest, PutRequest, TouchRequest, coordinate_call,
};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How new a write is, where the newest wins.
#[derive(Clone, Copy)]
pub(super) struct Order {
    /// Its rank, or 0.
    pub(super) rank: u64,
    /// Whether that is above all that W replicas had: whatever is newer still came later.
    pub(super) is_above: bool,
}

impl Order {
    /// Of a write that is asked for now, and known to be outranked by this, if by anything.
    pub(super) fn above(outranked_by: Option<Rank>) -> Self {
        let rank = Rank::now(clock::now_ms(), outranked_by).0;
        Self { rank, is_above: outranked_by.is_some() }
    }

    /// Of a write that is to take the place of this one, and of no other.
    pub(super) fn just_above(of: Option<Rank>) -> Self {
        Self { rank: of.map_or(0, |rank| rank.0.saturating_add(1)), is_above: true }
    }
}

/// A write as it was received. An add is a put with `adds`.
pub(super) enum ClientWrite {
    Put(PutRequest),
    Delete(DeleteRequest),
    Touch(TouchRequest),
}

/// The fields that all kinds of write have in common.
#[derive(Clone, Copy)]
struct Fields<'a> {
    verb: &'static str,
    action: Action,
    key: &'a Bytes,
    /// `None` only for a delete.
    value: Option<&'a Bytes>,
    context: &'a Bytes,
    ttl_ms: Option<u64>,
    w: Option<u32>,
    strict: Option<bool>,
    timeout_ms: u32,
    explain: bool,
}

/// A validated write.
pub(super) struct Checked {
    pub(super) verb: &'static str,
    pub(super) cluster: Arc<Cluster>,
    pub(super) keyspace: String,
    pub(super) key: Key,
    pub(super) quorum: Quorum,
    /// W, if the client says how many.
    pub(super) w: Option<u8>,
    pub(super) mode: Mode,
    /// The mode, if the client says which.
    pub(super) strict: Option<bool>,
    pub(super) compression: Option<Codec>,
    pub(super) intent: Intent,
    /// Whether it has to be told of newer writes: see [`Order::is_above`].
    pub(super) is_above: bool,
    pub(super) explain: bool,
    pub(super) started: Instant,
    pub(super) deadline: Instant,
}

impl ClientWrite {
    /// The client's id for the write, or a new one: with it a retry through another node is known
    /// as the same write.
    pub(super) fn settle_id(&mut self) -> Result<RequestId, Failure> {
        let id = match self {
            Self::Put(request) => &mut request.request_id,
            Self::Delete(request) => &mut request.request_id,
            Self::Touch(_) => return Ok(RequestId::default()),
        };
        if id.is_empty() {
            *id = clock::random_u128().to_be_bytes().to_vec().into();
        }
        RequestId::from_slice(id).ok_or_else(|| {
            errors::argument("the request id is not allowed", "it has 16 bytes, or none")
        })
    }

    pub(super) fn keyspace(&self) -> &str {
        match self {
            Self::Put(put) => &put.keyspace,
            Self::Delete(delete) => &delete.keyspace,
            Self::Touch(touch) => &touch.keyspace,
        }
    }

    fn has_condition(&self) -> bool {
        match self {
            Self::Put(put) => put.only_if != 0,
            Self::Delete(delete) => delete.only_if != 0,
            Self::Touch(_) => false,
        }
    }

    /// Whether it supersedes what a get shows: the client has no context of its own.
    pub(super) fn is_to_replace(&self) -> bool {
        match self {
            Self::Put(put) => put.replace && put.context.is_empty(),
            Self::Delete(delete) => delete.replace && delete.context.is_empty(),
            Self::Touch(_) => false,
        }
    }

    /// From here on it is a write with this context like any other, whoever gets it and however often: a
    /// second look might show, and erase, what was written after the first.
    pub(super) fn supersede(
        &mut self,
        context: Bytes,
        checked: &mut Checked,
    ) -> Result<(), Failure> {
        let seen = checked.cluster.sealer.open_seen(&checked.key, &context);
        checked.intent.context = Some(seen.map_err(|error| errors::context(&error))?);
        self.set_context(context);
        Ok(())
    }

    pub(super) fn set_context(&mut self, context: Bytes) {
        match self {
            Self::Put(put) => put.context = context,
            Self::Delete(delete) => delete.context = context,
            Self::Touch(_) => {}
        }
    }

    /// With a failure that leaves it in doubt the client is told what makes the same request the same write.
    pub(super) fn may_be_repeated(&self, failure: Failure) -> Failure {
        let (context, request_id) = match self {
            Self::Put(put) => (put.context.clone(), put.request_id.clone()),
            Self::Delete(delete) => (delete.context.clone(), delete.request_id.clone()),
            Self::Touch(_) => return failure,
        };
        errors::to_be_repeated(failure, context, request_id)
    }

    fn fields(&self) -> Fields<'_> {
        static NONE: Bytes = Bytes::new();
        match self {
            Self::Put(put) => Fields {
                verb: if put.adds.is_some() { "add" } else { "put" },
                action: put.adds.map_or(Action::Write, Action::Add),
                key: &put.key,
                value: Some(&put.value),
                context: &put.context,
                ttl_ms: put.ttl_ms,
                w: put.w,
                strict: put.strict,
                timeout_ms: put.timeout_ms,
                explain: put.explain,
            },
            Self::Delete(delete) => Fields {
                verb: "delete",
                action: Action::Write,
                key: &delete.key,
                value: None,
                context: &delete.context,
                ttl_ms: None,
                w: delete.w,
                strict: delete.strict,
                timeout_ms: delete.timeout_ms,
                explain: delete.explain,
            },
            Self::Touch(touch) => Fields {
                verb: "touch",
                action: Action::Touch,
                key: &touch.key,
                value: Some(&NONE),
                context: &NONE,
                ttl_ms: touch.ttl_ms,
                w: None,
                strict: None,
                timeout_ms: touch.timeout_ms,
                explain: false,
            },
        }
    }

    /// Validates the write against its keyspace and the cluster's protocol level.
    pub(super) fn check(
        &self,
        node: &Node,
        request: RequestId,
        order: Order,
        started: Instant,
    ) -> Result<Checked, Failure> {
        let cluster = node.cluster()?;
        let fields = self.fields();
        let Fields { verb, action, value, context, mut w, mut strict, explain, .. } = fields;
        let keyspace = cluster.keyspace(self.keyspace())?.clone();
        if self.has_condition() {
            return Err(errors::not_linearizable(&keyspace.name));
        }
        let key =
            Key::new(keyspace.id(), fields.key.clone()).map_err(|error| errors::key(&error))?;
        let bytes = value.map_or(0, Bytes::len);
        if bytes > keyspace.value_bytes_max as usize {
            return Err(errors::value_too_large(bytes, keyspace.value_bytes_max, &keyspace.name));
        }
        if action == Action::Touch && keyspace.ttl_max_ms > 0 {
            // Otherwise a minority could keep a replaced value alive until its replacement is forgotten.
            (w, strict) = (Some(keyspace.w.max(keyspace.n / 2 + 1).into()), Some(true));
        }
        let quorum = Quorum::new(keyspace.n, "W", w, keyspace.w);
        let quorum = quorum.map_err(|error| errors::quorum_invalid(&error))?;
        let seen = cluster.sealer.open_seen(&key, context);
        let seen = seen.map_err(|error| errors::context(&error))?;
        let newest_wins = keyspace.conflicts == Conflicts::Newest;
        let is_add = matches!(action, Action::Add(_));
        if is_add && newest_wins {
            return Err(errors::no_sums(&keyspace.name));
        }
        let ttl = value.map_or(Ok(None), |_| ttl_ms(&keyspace, fields.ttl_ms))?;
        let features = [
            (ttl.is_some(), Feature::Expiry),
            (is_add, Feature::Counters),
            (is_add && fields.ttl_ms.is_some(), Feature::CounterTtl),
        ];
        for (_, feature) in features.into_iter().filter(|(is_used, _)| *is_used) {
            node.require_feature(feature)?;
        }
        let record = Record {
            value: value.cloned().map(Value::Plain),
            request,
            checksum: value_checksum(key.bytes(), value.map(|value| &value[..])),
            rank: newest_wins.then_some(Rank(order.rank)),
            ends_ms: ttl.map(|ttl_ms| clock::now_ms() + ttl_ms),
        };
        let blind_delete = value.is_none() && context.is_empty() && !newest_wins;
        let intent = Intent {
            action,
            context: (!blind_delete).then_some(seen),
            record,
            uses_metadata: node.has_feature(Feature::ObjectMetadata),
            read: None,
        };
        Ok(Checked {
            verb,
            cluster,
            key,
            quorum,
            w: w.map(|_| quorum.needed),
            mode: mode(strict, &keyspace),
            strict,
            compression: keyspace.compression,
            keyspace: keyspace.name,
            intent,
            // A touch has no rank of its own, so a newer write simply wins.
            is_above: order.is_above || action == Action::Touch,
            explain,
            started,
            deadline: deadline(started, fields.timeout_ms),
        })
    }

    pub(super) fn forwarded(&self, checked: &Checked, timeout: Duration) -> CoordinateCall {
        let timeout_ms = timeout.as_millis().max(1) as u32;
        let write = match self {
            Self::Put(put) => coordinate_call::Write::Put(PutRequest { timeout_ms, ..put.clone() }),
            Self::Delete(delete) => {
                coordinate_call::Write::Delete(DeleteRequest { timeout_ms, ..delete.clone() })
            }
            Self::Touch(touch) => {
                coordinate_call::Write::Touch(TouchRequest { timeout_ms, ..touch.clone() })
            }
        };
        let rank = checked.intent.record.rank.map_or(0, |rank| rank.0);
        CoordinateCall { write: Some(write), rank, is_above: checked.is_above }
    }
}

fn mode(strict: Option<bool>, keyspace: &Keyspace) -> Mode {
    match strict {
        Some(true) => Mode::Strict,
        Some(false) => Mode::Sloppy,
        None => keyspace.mode,
    }
}

impl Checked {
    /// Goes on with what is known by now of the layouts: N, W and mode may be others there. A W that
    /// the client asked for and that has become too large is all there are.
    pub(super) fn goes_on_with(&mut self, cluster: Arc<Cluster>) {
        if let Some(keyspace) = cluster.layout.keyspace_by_id(self.key.keyspace()) {
            let needed = self.w.unwrap_or(keyspace.w).min(keyspace.n);
            self.quorum = Quorum { n: keyspace.n, needed };
            self.mode = mode(self.strict, keyspace);
        }
        self.cluster = cluster;
    }

    /// The context of what a get shows now. Half of the time is for that.
    pub(super) async fn context_to_replace(
        &self,
        node: &Arc<Node>,
    ) -> Result<Option<Bytes>, Failure> {
        let time = self.deadline.saturating_duration_since(clock::now()) / 2;
        let get = GetRequest {
            keyspace: self.keyspace.clone(),
            key: self.key.bytes().clone(),
            timeout_ms: time.as_millis().max(1) as u32,
            ..Default::default()
        };
        let shown = get::context_shown(node, &get, self.mode, clock::now()).await;
        shown.map_err(errors::not_seen)
    }

    /// Whether it covers what its coordinator holds, whatever that is.
    fn is_blind_delete(&self) -> bool {
        self.intent.context.is_none()
    }

    /// Whether it may wait for nodes that have just been made members, as long as there is time to
    /// tell the client that they did not come.
    pub(super) fn may_wait(&self) -> bool {
        self.has_time() && self.cluster.peers.values().any(|peer| peer.is_new())
    }

    /// Whether less than half of its time is over.
    pub(super) fn has_time(&self) -> bool {
        self.deadline.saturating_duration_since(clock::now()) > self.started.elapsed()
    }

    /// Who has a part in it, by the layouts as they are known.
    pub(super) fn parties(&self) -> Result<Parties, Failure> {
        let (keyspace, token) = (self.key.keyspace(), self.key.token());
        let parties = preference::parties(&self.cluster.history, keyspace, token, self.w);
        parties.ok_or_else(errors::layout_stale)
    }

    /// What it knows of the layouts, given who has a part in it.
    pub(super) fn known(&self, parties: &Parties) -> Known {
        Known { newest: self.cluster.layout.id(), sets: parties.sets.clone().into() }
    }

    /// What decides who coordinates it.
    pub(super) fn writer<'a>(
        &self,
        node: &Node,
        parties: &'a Parties,
        is_forwarded: bool,
    ) -> Writer<'a> {
        Writer {
            me: node.uid,
            parties,
            mode: self.mode,
            is_blind: self.is_blind_delete(),
            is_forwarded,
            has_vote: node.vote.is_given(),
            is_leaving: self.cluster.layout.member(node.uid).is_none(),
        }
    }

    /// Whether another member can be sent requests.
    pub(super) fn reaches(&self, uid: Uid) -> bool {
        self.cluster.peers.get(&uid).is_some_and(|peer| peer.is_usable())
    }

    /// Makes this node's copy whole first, if the write covers what that holds: of a damaged one it would
    /// cover nothing, and leave the others' values as they are.
    pub(super) async fn settle_copy(&self, node: &Arc<Node>) -> Result<(), Failure> {
        if self.is_blind_delete() {
            let until = corrupt::patience(self.deadline);
            Box::pin(corrupt::copy(node, &self.key, Lane::Requests, until)).await?;
        }
        Ok(())
    }

    /// Whether a replica takes this write: one with a full disk takes deletes.
    pub(super) fn is_taken_by(&self, peer: &Peer) -> bool {
        match self.is_put() {
            true => peer.takes_puts(),
            false => peer.is_usable(),
        }
    }

    pub(super) fn is_put(&self) -> bool {
        self.intent.record.value.is_some()
    }

    /// What the write sets out with at this node.
    pub(super) fn spec(&self, node: &Node, parties: &Parties) -> WriteSpec {
        let place = (&*self.cluster.layout, self.key.keyspace(), self.key.token());
        let takes = |uid| self.cluster.peers.get(&uid).is_some_and(|peer| self.is_taken_by(peer));
        route::write_spec(place, (node.uid, parties, self.mode), takes)
    }

    /// The context for the reply.
    pub(super) fn seal(&self, seen: &Seen) -> Bytes {
        self.cluster.sealer.seal_seen(&self.key, seen)
    }
}
