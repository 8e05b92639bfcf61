//! Schedules anti-entropy rounds. In a round, this node compares its data with a peer that shares
//! partitions with it, and repairs the differences. A replica therefore receives missed writes even
//! for keys that are never read.
//!
//! Rounds run sequentially. They start periodically, soon after a peer comes up, and on an
//! operator's request. Both nodes of a pair schedule their own rounds. If both repair a key
//! concurrently, it is merged twice, which is harmless.

use super::anti_entropy::AntiEntropyRound;
use super::horizon::CollectionHorizon;
use super::merkle_tree::MerkleTree;
use kvd_cluster::membership::consensus;
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Node, data_loss, survey};
use kvd_core::id::{LayoutId, Uid};
use kvd_core::membership::data_loss::{Event, Notice, RecoveryId};
use kvd_core::membership::read_eligibility::Recovery;
use kvd_net::errors::Failure;
use kvd_runtime::sync::Mutex;
use kvd_runtime::task::boxed;
use kvd_runtime::{backoff, blocking, clock};
use proto::format::counted;
use proto::v1::{
    Level, PairCheck, PairView, RepairCall, RepairReply, RepairRequest, RepairView, answer, call,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Interval at which the scheduler checks whether an anti-entropy round is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum age of a checkpoint that an automatic round reuses in a large cluster. Otherwise each
/// of a node's many rounds would force a checkpoint. The age is also
/// limited to one tenth of the anti-entropy interval.
const TREE_AGE_MAX: Duration = Duration::from_secs(60);

/// The pause between automatic rounds in a large cluster. It spreads out the rounds that become due
/// together, as they do after a restart.
const ROUND_PAUSE: Duration = Duration::from_millis(500);

/// The maximum time between two due rounds with peers that are not neighbors.
const REMOTE_ROUND_SPACING_MAX: Duration = Duration::from_secs(5);

/// The anti-entropy scheduler of a node.
pub struct RepairScheduler {
    node: Arc<Node>,
    tree: Arc<MerkleTree>,
    pub(crate) horizon: Arc<CollectionHorizon>,
    /// The target interval between automatic anti-entropy rounds, or `None` if they are disabled.
    interval: Option<Duration>,
    pairs: Mutex<BTreeMap<Uid, PeerRepairState>>,
    wakeup: Notify,
    /// A cached list of the peers that share partitions with this node, and the ID of the layout
    /// for which it was computed.
    sharing: Mutex<Option<(LayoutId, Vec<Uid>)>>,
}

/// The anti-entropy state for one peer.
#[derive(Clone, Debug, Default)]
struct PeerRepairState {
    view: PairView,
    /// Whether an operator has requested an anti-entropy round with this peer.
    is_requested: bool,
    /// The peer's connection time as of the last anti-entropy round. If the current connection time
    /// differs, the peer has reconnected since that round.
    peer_up_since_ms: u64,
    /// The time at which the next automatic anti-entropy round is due. `None` means immediately.
    due: Option<Instant>,
    /// The start time of the last anti-entropy round.
    started_at: Option<Instant>,
    /// The start time and layout of the last anti-entropy round that left this node lacking no key.
    last_clean_round: Option<(Instant, LayoutId)>,
    /// The start time of the last anti-entropy round that left neither node lacking a key.
    matched_at: Option<Instant>,
    /// The number of keys that the last anti-entropy round failed to repair.
    unrepaired: u64,
    /// The end time of the last anti-entropy round.
    ended_at: Option<Instant>,
}

impl PeerRepairState {
    /// Returns whether an anti-entropy round that started after `at` and ran under `layout` found
    /// the peer to be in sync. A round under a different layout does not count, because it may not
    /// have covered every current keyspace.
    fn has_clean_round_since(&self, at: Instant, layout: LayoutId) -> bool {
        self.last_clean_round.is_some_and(|(matched, under)| matched > at && under == layout)
    }

    /// Returns whether an anti-entropy round with this peer is due. `up_since_ms` is the time at
    /// which the peer connected. A node that has lost data runs rounds even if automatic repair is
    /// disabled.
    fn is_due(
        &self,
        interval: Option<Duration>,
        revoked_at: Option<Instant>,
        layout: LayoutId,
        up_since_ms: u64,
        now: Instant,
    ) -> bool {
        let is_scheduled =
            self.peer_up_since_ms != up_since_ms || self.due.is_none_or(|due| due <= now);
        let needs_catch_up = revoked_at.is_some_and(|revoked_at| {
            let untried = self.started_at.is_none_or(|began| began < revoked_at)
                || self.last_clean_round.is_some_and(|(_, under)| under != layout);
            !self.has_clean_round_since(revoked_at, layout) && (untried || is_scheduled)
        });
        self.is_requested || (interval.is_some() && is_scheduled) || needs_catch_up
    }
}

/// Describes the keys that a complete round has left divergent, if there are any.
fn describe_leftovers(round: &AntiEntropyRound<'_>) -> Option<String> {
    if round.unrepaired > 0 {
        return Some(format!(
            "failed to repair {} divergent keys: {}",
            round.unrepaired, round.last_error
        ));
    }
    (round.unsent > 0)
        .then(|| format!("the peer has no disk space for {}", counted(round.unsent, "key")))
}

impl RepairScheduler {
    /// Creates the anti-entropy scheduler for a node.
    pub fn new(
        node: &Arc<Node>,
        tree: &Arc<MerkleTree>,
        horizon: &Arc<CollectionHorizon>,
        interval: Option<Duration>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            tree: Arc::clone(tree),
            horizon: Arc::clone(horizon),
            interval,
            pairs: Mutex::default(),
            wakeup: Notify::new(),
            sharing: Mutex::default(),
        })
    }

    /// Runs anti-entropy rounds until the node stops.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        // A peer stays in this set after it has caught up, because a round with it may be older.
        let mut also_lost = BTreeSet::new();
        let mut next_remote_round = clock::now();
        loop {
            tokio::select! {
                () = self.wakeup.notified() => {}
                () = clock::sleep_until_tick(POLL_INTERVAL) => {}
            }
            let Ok(cluster) = self.node.cluster() else { continue };
            if !self.node.fence().is_open() {
                continue;
            }

            let attempt = self.node.read_eligibility.attempt();
            if let Some((id, revoked_at)) = attempt {
                let matched = self.peers_in_sync_since(revoked_at, cluster.layout.id());
                let lost = cluster.neighbor_peers().filter(|peer| peer.has_lost_data());
                also_lost.extend(lost.map(|peer| peer.uid));
                self.advance_recovery(&cluster, id, &matched, &also_lost).await;
            } else {
                also_lost.clear();
            }

            let partners = self.list_partners(&cluster, attempt.map(|(_, since)| since));
            for peer in partners.iter().filter_map(|uid| cluster.peers.get(uid)) {
                // The layout may have changed during the previous round.
                let Ok(cluster) = self.node.cluster() else { break };
                self.run_round_if_due(&cluster, peer, partners.len(), &mut next_remote_round).await;
            }
        }
    }

    /// Returns the time at which this node lost data, unless it has recovered.
    fn read_revoked_at(&self) -> Option<Instant> {
        self.node.read_eligibility.attempt().map(|(_, since)| since)
    }

    /// Returns the peers to compare with, in order.
    fn list_partners(&self, cluster: &Arc<Cluster>, revoked_at: Option<Instant>) -> Vec<Uid> {
        // A node that has lost data may also need the replicas of older layouts.
        let mut partners = if revoked_at.is_none() && !cluster.is_small() {
            self.peers_sharing_partitions(cluster)
        } else if cluster.is_sparse {
            Vec::from_iter(cluster.history.topology().co_replicas(self.node.uid))
        } else {
            cluster.peers.keys().copied().collect()
        };

        if cluster.is_sparse {
            // Start with the local region, and at a different peer than the other nodes do.
            partners
                .sort_by_cached_key(|uid| (!cluster.neighbors.contains(uid), *uid < self.node.uid));
        }
        partners
    }

    async fn run_round_if_due(
        &self,
        cluster: &Arc<Cluster>,
        peer: &Arc<Peer>,
        partner_count: usize,
        next_remote_round: &mut Instant,
    ) {
        if !peer.is_usable() || self.node.admission.is_stopping() {
            return;
        }

        let (revoked_at, connected_ms) = (self.read_revoked_at(), peer.connected_ms());
        let (is_due, is_requested) = self.with_peer_state(peer.uid, |pair| {
            let layout = cluster.layout.id();
            (
                pair.is_due(self.interval, revoked_at, layout, connected_ms, clock::now()),
                pair.is_requested,
            )
        });
        let is_source = revoked_at.is_none() && self.is_recovering_from_here(peer);
        if !is_due || (is_source && !is_requested) {
            return;
        }
        if is_requested || revoked_at.is_some() || cluster.is_small() {
            return self.run_round(cluster, peer, connected_ms, Duration::ZERO).await;
        }

        // A round with a peer that is not a neighbor opens a link to another region. Spread those rounds
        // over half the interval, so that they cannot hold up the rounds with neighbors.
        let interval = self.interval.unwrap_or_default();
        let is_neighbor = cluster.neighbors.contains(&peer.uid);
        if !is_neighbor {
            if clock::now() + POLL_INTERVAL < *next_remote_round {
                return;
            }
            let remote_count = partner_count.saturating_sub(cluster.neighbors.len()).max(1);
            let spacing = (interval / (2 * remote_count as u32)).min(REMOTE_ROUND_SPACING_MAX);
            *next_remote_round = clock::now().max(*next_remote_round) + spacing;
        }

        // The round must cover the writes that the peer missed before it connected.
        let connected_for = Duration::from_millis(clock::now_ms().saturating_sub(connected_ms));
        let slack = connected_for.min(TREE_AGE_MAX).min(interval / 10);
        self.run_round(cluster, peer, connected_ms, slack).await;
        if is_neighbor {
            tokio::time::sleep(self.node.process.scale_timeout(ROUND_PAUSE.min(slack))).await;
        }
    }

    /// Returns whether `peer` is recovering from this node. It then runs its own rounds, which copy in
    /// bulk, and a concurrent round from this side would send the same keys one by one.
    fn is_recovering_from_here(&self, peer: &Peer) -> bool {
        // The peer awaits no replica until it has first reported its progress.
        peer.recovery().is_some_and(|recovery| {
            recovery.awaited.is_empty() || recovery.awaited.contains(&self.node.uid)
        })
    }

    /// Makes this node count toward the read quorums of the partitions that it has recovered.
    async fn advance_recovery(
        &self,
        cluster: &Cluster,
        id: RecoveryId,
        matched: &BTreeSet<Uid>,
        also_lost: &BTreeSet<Uid>,
    ) {
        let node = &self.node;
        // A restored node may have an old layout, in which its partitions have other replicas.
        let is_ahead = |peer: &Arc<Peer>| {
            peer.is_usable()
                && peer.layout().is_some_and(|theirs| theirs.depth > cluster.layout.depth())
        };
        let Some(before) = node.read_eligibility.recovery() else { return };
        if cluster.neighbor_peers().any(is_ahead) {
            return;
        }
        let recovery = node.offload(|| {
            Recovery::clone(&before).advance(&cluster.history, node.uid, matched, also_lost)
        });
        let has_advanced = recovery.awaited.is_empty() || recovery.recovered != before.recovered;
        if !has_advanced && recovery == *before {
            return;
        }
        if has_advanced && consensus::record_data_loss(node).await.is_err() {
            return;
        }

        let reason = "the node lost data, and too few intact replicas were available";
        match data_loss::submit(node, Event::Synchronized(id, recovery), reason).await {
            Ok(Some(Notice::Recovered)) => report_recovery(node, cluster, matched),
            Ok(_) => {}
            Err(why) => tracing::error!(why, "failed to record the progress of the recovery"),
        }
    }

    /// Runs one anti-entropy round with a peer and records its result. The round may use a
    /// checkpoint that is up to `slack` old, and then does not cover more recent writes.
    async fn run_round(
        &self,
        cluster: &Arc<Cluster>,
        peer: &Arc<Peer>,
        up_since_ms: u64,
        slack: Duration,
    ) {
        let node = &self.node;
        let began = clock::now();
        let began_ms = clock::now_ms();
        self.with_peer_state(peer.uid, |pair| {
            (pair.is_requested, pair.peer_up_since_ms) = (false, up_since_ms);
            pair.started_at = began.checked_sub(slack);
            pair.view.running = true;
            (pair.view.started_at_ms, pair.view.repaired_last) = (began_ms, 0);
        });

        let on_repaired = |keys| {
            self.with_peer_state(peer.uid, |pair| {
                pair.view.repaired += keys;
                pair.view.repaired_last += keys;
            });
        };
        let mut round = AntiEntropyRound::new(node, &self.tree, cluster, peer, Some(&on_repaired));
        round.horizon = (!slack.is_zero()).then(|| began - slack);
        let mut outcome = round.compare_and_repair().await;
        if outcome.is_ok() && !node.read_eligibility.is_eligible() {
            outcome = self.horizon.inherit_from(peer).await;
        }

        let is_clean = outcome.is_ok() && round.unrepaired == 0;
        let is_recovery_aborted = outcome.is_err() && !node.read_eligibility.is_eligible();
        let error = outcome.err().or_else(|| describe_leftovers(&round));
        let delay = if is_recovery_aborted {
            backoff::RECOVERY_ROUND
        } else {
            self.choose_delay(error.as_deref())
        };

        let (rebuilt, left) = (round.rebuilt, round.unrepaired + round.unsent);
        let repaired = self.with_peer_state(peer.uid, |pair| {
            pair.due = Some(began + delay);
            pair.view.running = false;
            pair.view.ended_at_ms = clock::now_ms();
            pair.view.rounds += 1;
            pair.view.leaves_set_right += rebuilt;
            if error.is_none() {
                // Use the start time, because writes that arrived later were not necessarily
                // compared.
                pair.view.matched_at_ms = began_ms - slack.as_millis() as u64;
                pair.matched_at = Some(began - slack);
            }
            if is_clean {
                pair.last_clean_round = Some((began - slack, cluster.layout.id()));
            }
            (pair.unrepaired, pair.ended_at) = (left, Some(clock::now()));
            pair.view.error = error.clone().unwrap_or_default();
            pair.view.repaired_last
        });

        let name = cluster.name_of(peer.uid);
        node.events.count(EventCode::KeysRepaired, Level::Ok, &name, repaired);
        if rebuilt > 0 {
            tracing::warn!(peer = name, leaves = rebuilt, "rebuilt incorrect Merkle tree leaves");
        }
        if let Some(error) = error {
            tracing::warn!(peer = name, why = error, "anti-entropy round did not complete");
        }
    }

    /// Returns the time from the start of a round that ended with `error` to the start of the next.
    fn choose_delay(&self, error: Option<&str>) -> Duration {
        let Some(interval) = self.interval else { return backoff::EXPENSIVE_WORK };
        if error.is_some() {
            return interval.min(backoff::EXPENSIVE_WORK);
        }

        // The jitter spreads the rounds out, while keeping them within the target interval.
        let jitter = interval.mul_f64(clock::random_u64() as f64 / u64::MAX as f64 / 5.0);
        interval * 3 / 4 + jitter
    }

    // === Admin commands ===

    /// Handles an admin request to start anti-entropy or report its status. The request applies to
    /// all nodes unless it names one.
    #[boxed]
    pub async fn handle_request(&self, request: RepairRequest) -> Result<RepairReply, Failure> {
        let params = RepairCall { start: request.start };
        let extract = |answer| match answer {
            answer::Body::Repair(view) => Some(view),
            _ => None,
        };
        let body = call::Body::Repair(params);
        let answers = survey::call_members(
            &self.node,
            &request.node,
            body,
            || self.handle_local_call(params),
            extract,
        )
        .await?;
        let view = |(node, outcome): (String, Result<RepairView, String>)| {
            outcome.unwrap_or_else(|error| RepairView { node, error, ..Default::default() })
        };
        Ok(RepairReply { nodes: answers.into_iter().map(view).collect() })
    }

    /// Returns the status of anti-entropy on this node. If the request asks to start repair, first
    /// schedules a round with every peer.
    pub fn handle_local_call(&self, params: RepairCall) -> RepairView {
        let node = &self.node;
        let Ok(cluster) = node.cluster() else { return RepairView::default() };
        let sharing = self.peers_sharing_partitions(&cluster);
        let peers = sharing.iter().filter_map(|uid| cluster.peers.get(uid));
        let pair = |peer: &Arc<Peer>| {
            let mut view = self.with_peer_state(peer.uid, |pair| {
                pair.is_requested |= params.start;
                pair.view.clone()
            });
            view.peer = cluster.name_of(peer.uid);
            if !peer.is_usable() {
                view.error = format!("unreachable: {}", peer.unavailable_reason());
            }
            view
        };
        let mut pairs: Vec<PairView> = peers.map(pair).collect();
        pairs.sort_by(|a, b| a.peer.cmp(&b.peer));
        if params.start {
            self.wakeup.notify_one();
        }
        RepairView { node: node.name(), pairs, error: String::new() }
    }

    /// Returns the peers found to be in sync by an anti-entropy round that started after `at` and
    /// used `layout`.
    fn peers_in_sync_since(&self, at: Instant, layout: LayoutId) -> BTreeSet<Uid> {
        let pairs = self.pairs.lock();
        let matched = pairs.iter().filter(|(_, pair)| pair.has_clean_round_since(at, layout));
        matched.map(|(uid, _)| *uid).collect()
    }

    /// Returns the latest anti-entropy result for each peer that shares partitions with this node.
    pub fn latest_results(&self) -> Vec<PairCheck> {
        let Ok(cluster) = self.node.cluster() else { return Vec::new() };
        let now = clock::now();
        let check = |uid: Uid| {
            let ago_ms = |at: Instant| now.duration_since(at).as_millis() as u64;
            self.with_peer_state(uid, |pair| PairCheck {
                peer_uid: uid.to_bytes().to_vec().into(),
                ever: pair.matched_at.is_some(),
                ago_ms: pair.matched_at.map_or(0, ago_ms),
                differing: pair.unrepaired,
                tried_ago_ms: pair.ended_at.map_or(0, |at| ago_ms(at).max(1)),
            })
        };
        self.peers_sharing_partitions(&cluster).into_iter().map(check).collect()
    }

    /// Returns the peers that share partitions with this node. The result is cached per layout,
    /// because every heartbeat needs it.
    fn peers_sharing_partitions(&self, cluster: &Cluster) -> Vec<Uid> {
        let mut known = self.sharing.lock();
        let layout = &cluster.layout;
        if let Some((id, sharing)) = &*known
            && *id == layout.id()
        {
            return sharing.clone();
        }
        let mut sharing = Vec::from_iter(layout.neighbors(self.node.uid));
        sharing.retain(|uid| cluster.peers.contains_key(uid));
        *known = Some((layout.id(), sharing.clone()));
        sharing
    }

    fn with_peer_state<T>(&self, peer: Uid, work: impl FnOnce(&mut PeerRepairState) -> T) -> T {
        work(self.pairs.lock().entry(peer).or_default())
    }
}

/// Logs the end of a recovery from the peers in `matched`.
fn report_recovery(node: &Arc<Node>, cluster: &Cluster, matched: &BTreeSet<Uid>) {
    if node.store.damage().is_unrecovered() {
        let text = "this node counts toward read quorums again, but keys may be missing, because too few \
                    intact replicas were available";
        return node.events.add(EventCode::DataLoss, Level::Degraded, text.into());
    }
    let with = cluster.names_of(matched).join(", ");
    let (level, text) = blocking::run_in_place(|| super::lost_keys::describe_recovery(node, &with));
    node.events.add(EventCode::DataLoss, level, text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_is_due_periodically_after_reconnect_and_on_request() {
        let now = clock::now();
        let (interval, layout) = (Some(Duration::from_secs(600)), LayoutId(1));
        let never = PeerRepairState::default();
        assert!(never.is_due(interval, None, layout, 7, now), "no round has run yet");
        assert!(!never.is_due(None, None, layout, 7, now), "automatic repair is disabled");
        let later = now + Duration::from_secs(60);
        let done =
            PeerRepairState { peer_up_since_ms: 7, due: Some(later), ..PeerRepairState::default() };
        assert!(!done.is_due(interval, None, layout, 7, now));
        assert!(done.is_due(interval, None, layout, 7, later));
        assert!(done.is_due(interval, None, layout, 8, now), "the peer has reconnected");
        let off = |pair: &PeerRepairState, revoked_at| {
            pair.is_due(None, Some(revoked_at), layout, 7, now)
        };
        assert!(off(&done, now), "this node lost data");
        let tried = PeerRepairState {
            started_at: Some(now),
            due: Some(later + Duration::from_secs(1)),
            ..done.clone()
        };
        assert!(!off(&tried, now), "a round was just attempted");
        let matched = PeerRepairState {
            started_at: Some(now),
            last_clean_round: Some((later, layout)),
            ..done.clone()
        };
        assert!(
            !off(&matched, now) && off(&matched, later),
            "only a clean round after the data loss counts"
        );
        let other =
            PeerRepairState { last_clean_round: Some((later, LayoutId(2))), ..matched.clone() };
        assert!(off(&other, now), "the clean round used an older layout");
        let requested = PeerRepairState { is_requested: true, ..done };
        assert!(
            requested.is_due(interval, None, layout, 7, now)
                && requested.is_due(None, None, layout, 7, now)
        );
    }
}
