//! Validates a write against its keyspace, and derives the nodes that may store it.

use super::arrival::{ForwardAttempt, Origin, Precedence};
use super::request::{AttemptIdentity, ClientWrite, WriteFields};
use crate::ttl::{request_ttl_ms, resolve_ttl_ms};
use bytes::Bytes;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, KnownLayouts, Node, compute_deadline};
use kvd_cluster::replica::corrupt;
use kvd_cluster::replica::selection::rank_node;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::membership::sickness::Sickness;
use kvd_core::placement::layout::{ConflictPolicy, Keyspace, Mode};
use kvd_core::placement::preference::{self, ReplicaSets};
use kvd_core::placement::region::Consistency;
use kvd_core::quorum::forward::attempt_lifetime;
use kvd_core::quorum::route::{self, NodeRank, WriteRouting};
use kvd_core::quorum::sizes::Quorum;
use kvd_core::quorum::write::{Fallbacks, WriteSpec};
use kvd_core::value::{Codec, Value};
use kvd_core::version::object::{Record, WriteAction, WriteIntent};
use kvd_net::errors::{self, Failure, UnmetQuorum};
use kvd_net::listener::window::WriteWindow;
use kvd_runtime::clock;
use kvd_storage::record::compute_value_checksum;
use proto::v1::{Outcome, ReplicaAnswer, replica_answer};
use std::sync::Arc;
use tokio::time::Instant;

/// A validated write to a keyspace that is not linearizable.
#[derive(Clone)]
pub(crate) struct ValidatedWrite {
    pub(crate) verb: &'static str,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) keyspace: String,
    pub(crate) key: Key,
    pub(crate) quorum: Quorum,
    pub(crate) consistency: Consistency,
    /// The region that the request came from or named. Empty means this node's region.
    pub(crate) region: String,
    /// The write quorum W, if the request overrides it.
    pub(crate) w: Option<u8>,
    pub(crate) mode: Mode,
    /// The request's override of the keyspace's quorum mode: `true` for strict and `false` for
    /// sloppy.
    strict: Option<bool>,
    pub(crate) compression: Option<Codec>,
    pub(crate) intent: WriteIntent,
    /// Whether the write's last-write-wins rank is known to exceed the rank of every earlier write
    /// to the key. See [`Precedence::is_above`].
    pub(crate) is_above: bool,
    pub(crate) forward_attempt: ForwardAttempt,
    /// Limits when the coordinator may apply the write. Only a touch and a blind delete need this limit,
    /// because they change whichever value the coordinator finds.
    pub(crate) window: WriteWindow,
    pub(crate) explain: bool,
    pub(crate) started: Instant,
    pub(crate) deadline: Instant,
}

impl ClientWrite {
    /// Stores `context` in both the request and the validated write, so that retries reuse the same
    /// causal context. If a retry read the context again, it could wrongly overwrite values written
    /// since the first read.
    pub(crate) fn pin_context(
        &mut self,
        context: Bytes,
        write: &mut ValidatedWrite,
    ) -> Result<(), Failure> {
        let seen = write.cluster.sealer.open_context(&write.key, &context);
        write.intent.context = Some(seen.map_err(|error| errors::invalid_context(&error))?);
        self.set_context(context);
        Ok(())
    }

    /// Validates the write against its keyspace and the cluster's protocol level.
    pub(crate) fn validate(
        &self,
        node: &Node,
        precedence: Precedence,
        started: Instant,
    ) -> Result<ValidatedWrite, Failure> {
        let cluster = node.cluster()?;
        let fields = self.fields();
        let WriteFields { verb, action, value, context, mut w, mut strict, explain, .. } = fields;
        let keyspace = cluster.keyspace(fields.keyspace)?.clone();
        let request = fields.parse_request_id()?;
        self.reject_linearizable_options(&fields, &keyspace)?;
        let key = fields.validate_key_and_value(&keyspace)?;

        let mut consistency = cluster.resolve_consistency(&keyspace, fields.locality)?;
        if action == WriteAction::Touch && keyspace.ttl_max_ms > 0 {
            let majority = require_majority_for_touch(&fields, &keyspace)?;
            (w, strict, consistency) = (Some(majority.into()), Some(true), Consistency::Each);
        }
        let n = keyspace.quorum_n_at(&consistency);
        let quorum = Quorum::new(n, "W", w, keyspace.w.min(n));
        let quorum = quorum.map_err(|error| errors::invalid_quorum(&error))?;

        let seen = cluster.sealer.open_context(&key, context);
        let seen = seen.map_err(|error| errors::invalid_context(&error))?;
        let is_lww = keyspace.conflicts == ConflictPolicy::LastWriteWins;
        if is_lww && matches!(action, WriteAction::Add(_)) {
            return Err(errors::counters_unsupported(&keyspace.name));
        }
        let now_ms = clock::now_ms();
        let requested_ttl = match self {
            Self::Put(put) => request_ttl_ms(put, &keyspace, now_ms),
            _ => fields.ttl_ms,
        };
        let ttl = value.map_or(Ok(None), |_| resolve_ttl_ms(&keyspace, requested_ttl))?;

        // A duplicate tombstone is harmless, and a last-write-wins object has only one sibling.
        let is_sibling = action == WriteAction::Write && value.is_some() && !is_lww;
        let AttemptIdentity { tag, is_retry } =
            fields.identify_attempt(request, precedence.attempt);
        let record = Record {
            value: value.cloned().map(Value::Plain),
            request,
            checksum: compute_value_checksum(key.bytes(), value.map(|value| &value[..])),
            rank: is_lww.then(|| fields.choose_rank(precedence)).transpose()?,
            expires_at_ms: ttl.map(|ttl_ms| now_ms + ttl_ms),
            attempt_tag: tag.filter(|_| is_sibling),
            value_type: Default::default(),
        };

        let blind_delete = value.is_none() && context.is_empty() && !is_lww;
        let applies_to_current_value = blind_delete || action == WriteAction::Touch;
        let deadline = compute_deadline(started, fields.timeout_ms);
        let intent = WriteIntent {
            action,
            context: (!blind_delete).then_some(seen),
            record,
            skew_repair: crate::ttl::permit_skew_repair(node, &keyspace, action),
            read: None,
            can_read_quorum: true,
            is_retry,
            is_duplicate: precedence.attempt.is_retry,
            marks_initial_value: node.has_feature(Feature::InitialValues),
        };

        Ok(ValidatedWrite {
            verb,
            cluster,
            key,
            quorum,
            consistency,
            region: fields.locality.region.to_owned(),
            w: w.map(|_| quorum.needed),
            mode: resolve_mode(strict, &keyspace),
            strict,
            compression: keyspace.compression,
            keyspace: keyspace.name,
            intent,
            // A touch has no rank of its own, so a newer write simply wins.
            is_above: precedence.is_above || action == WriteAction::Touch,
            forward_attempt: precedence.attempt,
            window: if applies_to_current_value {
                precedence.window
            } else {
                WriteWindow::Unlimited
            },
            explain,
            started,
            deadline,
        })
    }

    fn reject_linearizable_options(
        &self,
        fields: &WriteFields<'_>,
        keyspace: &Keyspace,
    ) -> Result<(), Failure> {
        if fields.only_if != 0 || matches!(self, Self::Program(_)) {
            return Err(errors::keyspace_not_linearizable(&keyspace.name));
        }
        let Self::Put(put) = self else { return Ok(()) };

        if put.value_type != 0 {
            return Err(errors::invalid_argument(
                "a hash, set or sorted set requires a linearizable keyspace",
                "concurrent updates would be lost in other keyspaces",
            ));
        }
        if put.keep_ttl {
            return Err(errors::invalid_argument(
                "keep_ttl requires a linearizable keyspace",
                "in other keyspaces, read the value and send its expiry time with the put",
            ));
        }
        Ok(())
    }
}

/// Returns the W of a touch in a keyspace with a maximum TTL. With less than a majority, a minority could
/// keep a replaced value alive until its replacement has been removed.
fn require_majority_for_touch(
    fields: &WriteFields<'_>,
    keyspace: &Keyspace,
) -> Result<u8, Failure> {
    if keyspace.is_regional() && fields.locality.consistency == proto::v1::Consistency::Local as i32
    {
        return Err(errors::invalid_argument(
            "a touch requires consistency level each in this keyspace",
            "the keyspace has a maximum TTL, so a touch needs a majority in every region",
        ));
    }
    Ok(keyspace.w.max(keyspace.quorum_n() / 2 + 1))
}

fn resolve_mode(strict: Option<bool>, keyspace: &Keyspace) -> Mode {
    match strict {
        Some(true) => Mode::Strict,
        Some(false) => Mode::Sloppy,
        None => keyspace.mode,
    }
}

impl ValidatedWrite {
    /// Updates the write to use a newer layout, which may change N, W and the quorum mode. A
    /// client-specified W is capped at the new N.
    pub(crate) fn adopt_layout(&mut self, cluster: Arc<Cluster>) {
        if let Some(keyspace) = cluster.layout.keyspace_by_id(self.key.keyspace()) {
            let n = keyspace.quorum_n_at(&self.consistency);
            self.quorum = Quorum { n, needed: self.w.unwrap_or(keyspace.w).min(n) };
            self.mode = resolve_mode(self.strict, keyspace);
        }
        self.cluster = cluster;
    }

    pub(crate) fn precedence(&self) -> Precedence {
        let rank = self.intent.record.rank.map_or(0, |rank| rank.0);
        let attempt = self.forward_attempt;
        Precedence { rank, is_above: self.is_above, attempt, window: self.window }
    }

    /// Returns whether the write is a blind delete. A blind delete has no context and removes
    /// whichever versions the coordinator stores or reads from a quorum.
    pub(crate) fn is_blind_delete(&self) -> bool {
        self.intent.context.is_none()
    }

    /// Returns whether the node that forwarded this write may already have completed it elsewhere.
    pub(crate) fn is_too_late_to_apply(&self) -> bool {
        let timeout = self.deadline.saturating_duration_since(self.started);
        self.started.elapsed() > attempt_lifetime(timeout, self.is_blind_delete())
    }

    /// Returns whether a new member is still connecting and there is time to wait for it.
    pub(crate) fn may_wait_for_new_members(&self) -> bool {
        self.has_half_timeout_left() && self.cluster.is_connecting_to_new_member()
    }

    /// Returns whether more than half of the timeout remains.
    pub(crate) fn has_half_timeout_left(&self) -> bool {
        self.deadline.saturating_duration_since(clock::now()) > self.started.elapsed()
    }

    /// Returns the replica sets of the key under the active layouts.
    pub(crate) fn replica_sets(&self) -> Result<ReplicaSets, Failure> {
        let (keyspace, token) = (self.key.keyspace(), self.key.token());
        let replica_sets = preference::compute_replica_sets_at(
            &self.cluster.history,
            keyspace,
            token,
            self.w,
            &self.consistency,
        );
        replica_sets.ok_or_else(errors::keyspace_dropped)
    }

    /// Returns the layouts from which `replica_sets` was computed.
    pub(crate) fn known_layouts(&self, replica_sets: &ReplicaSets) -> KnownLayouts {
        KnownLayouts { newest: self.cluster.layout.id(), sets: replica_sets.origins.clone().into() }
    }

    /// Returns the routing state that is used to choose the write's coordinator.
    pub(crate) fn routing<'a>(
        &self,
        node: &Node,
        replica_sets: &'a ReplicaSets,
        origin: Origin,
    ) -> WriteRouting<'a> {
        let is_healthy = |uid: &Uid| {
            matches!(rank_node(node, &self.cluster, *uid, Peer::write_latency_us), NodeRank::Up(_))
        };
        WriteRouting {
            me: node.uid,
            replica_sets,
            mode: self.mode,
            is_blind: self.is_blind_delete(),
            is_forwarded: origin == Origin::Peer,
            is_read_eligible: node.read_eligibility.covers(&self.key),
            refuses_hints: self.cluster.layout.member(node.uid).is_none()
                || !replica_sets.has_primary_in(&self.cluster.region)
                || !self.may_be_stored_on(node.uid, replica_sets),
            prefers_forwarding: node.vitals.should_avoid_disk()
                && replica_sets.read.iter().any(is_healthy),
            defers_to_fallbacks: origin == Origin::Client
                && node.vitals.health().sickness >= Some(Sickness::StalledDisk)
                && self.intent.action == WriteAction::Write
                && !self.is_blind_delete()
                && !self.find_fallbacks().nodes.is_empty(),
        }
    }

    /// Returns whether the cluster's fallback limit, if any, allows node `uid` to store the write.
    fn may_be_stored_on(&self, uid: Uid, replica_sets: &ReplicaSets) -> bool {
        replica_sets.primaries.contains(&uid)
            || self.cluster.history.holders().may_store(uid, self.key.keyspace(), self.key.token())
    }

    /// Returns the peers that can currently act as fallbacks for the write.
    pub(crate) fn find_fallbacks(&self) -> Fallbacks {
        let may_use_fallbacks = self.mode == Mode::Sloppy && clock::now() < self.deadline;
        let Some(sets) = self.replica_sets().ok().filter(|_| may_use_fallbacks) else {
            return Fallbacks::default();
        };
        let (layout, key) = (&self.cluster.layout, &self.key);
        let candidates =
            preference::find_fallbacks(layout, key.keyspace(), key.token(), &sets.primaries);
        route::select_fallbacks(layout, &sets, candidates, |uid| self.can_be_sent_to(uid, &sets))
    }

    fn can_be_sent_to(&self, peer: Uid, replica_sets: &ReplicaSets) -> bool {
        self.cluster.peers.get(&peer).is_some_and(|it| self.is_accepted_by(it))
            && self.may_be_stored_on(peer, replica_sets)
    }

    /// Returns the replicas to forward the write to, in order of preference.
    pub(crate) fn rank_coordinators(&self, node: &Node, replica_sets: &ReplicaSets) -> Vec<Uid> {
        self.routing(node, replica_sets, Origin::Client)
            .forward_order(|uid| rank_node(node, &self.cluster, uid, Peer::write_latency_us))
    }

    /// Returns whether the peer `uid` is reachable.
    pub(crate) fn is_reachable(&self, uid: Uid) -> bool {
        self.cluster.peers.get(&uid).is_some_and(|peer| peer.is_usable())
    }

    /// Repairs a corrupt local record before a blind delete (a delete without a causal context).
    /// If the delete's read misses its quorum, that record may be the only evidence of the values
    /// on the other replicas.
    pub(crate) async fn repair_before_blind_delete(&self, node: &Arc<Node>) -> Result<(), Failure> {
        if self.is_blind_delete() {
            let until = corrupt::compute_repair_deadline(self.deadline);
            Box::pin(corrupt::repair_copy(node, &self.key, Lane::Requests, until)).await?;
        }
        Ok(())
    }

    /// Returns whether a replica accepts this write. A replica with a full disk accepts only
    /// deletes.
    pub(crate) fn is_accepted_by(&self, peer: &Peer) -> bool {
        if self.is_put() { peer.accepts_puts() } else { peer.is_usable() }
    }

    pub(crate) fn is_put(&self) -> bool {
        self.intent.record.value.is_some()
    }

    /// Builds the specification for the replication state machine, with this node as the
    /// coordinator.
    pub(crate) fn build_write_spec(&self, node: &Node, replica_sets: &ReplicaSets) -> WriteSpec {
        let placement = route::KeyPlacement {
            layout: &self.cluster.layout,
            keyspace: self.key.keyspace(),
            token: self.key.token(),
            replica_sets,
            mode: self.mode,
        };
        route::build_write_spec(placement, node.uid, |uid| self.can_be_sent_to(uid, replica_sets))
    }

    /// Returns whether the write waits for several regions of a regional keyspace.
    pub(crate) fn needs_each_region(&self) -> bool {
        self.consistency == Consistency::Each
            && self.cluster.keyspace(&self.keyspace).is_ok_and(|it| it.is_regional())
    }

    /// Adds the cluster's fallback limit to a quorum error if the write is sloppy.
    pub(crate) fn explain_fallback_limit(&self, failure: Failure) -> Failure {
        match self.mode {
            Mode::Sloppy => crate::fallback_limit::explain(&self.cluster.history, failure),
            Mode::Strict => failure,
        }
    }

    /// Returns the name and the size of the write quorum, for an error message.
    pub(crate) fn named_quorum(&self) -> (&'static str, u8) {
        (if self.needs_each_region() { errors::EACH_REGION } else { "W" }, self.quorum.needed)
    }

    /// Returns the error for a write that is rejected up front because too few replicas are available
    /// to reach the write quorum.
    pub(crate) fn too_few_replicas_error(&self, replica_sets: &ReplicaSets) -> Failure {
        self.explain_fallback_limit(errors::quorum_unmet(UnmetQuorum {
            verb: self.verb,
            key: self.key.bytes(),
            quorum: self.named_quorum(),
            acks: Vec::new(),
            replicas: describe_availability(&self.cluster, replica_sets),
            waited_ms: self.started.elapsed().as_millis(),
            outcome: Some(Outcome::NotApplied),
        }))
    }
}

/// Returns the status of each primary replica for a write that was not sent to any of them.
pub(crate) fn describe_availability(
    cluster: &Cluster,
    replica_sets: &ReplicaSets,
) -> Vec<ReplicaAnswer> {
    let replicas = replica_sets.primaries.iter().map(|uid| {
        let peer = cluster.peers.get(uid).filter(|peer| !peer.accepts_puts());
        ReplicaAnswer {
            node: cluster.name_of(*uid),
            verdict: replica_answer::Verdict::NotAsked.into(),
            error: peer.map(|peer| peer.unavailable_reason()).unwrap_or_default(),
            ..Default::default()
        }
    });
    replicas.collect()
}
