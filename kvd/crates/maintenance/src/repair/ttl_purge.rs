//! Removes expired records from keyspaces that have a maximum TTL. Unlike tombstone collection,
//! this does not require confirmation from all members. The decision logic is in
//! `kvd_core::repair::reap`.

use super::merkle_tree::MerkleTree;
use futures_util::future::join_all;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::wire::key_from_peer;
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::observed::vary_limit;
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::key::Key;
use kvd_core::placement::layout::Keyspace;
use kvd_core::placement::preference;
use kvd_core::repair::merkle::Digest;
use kvd_core::repair::reap::{self, ExpiryReport};
use kvd_net::errors::{self, Failure};
use kvd_runtime::task::boxed;
use kvd_runtime::{backoff, clock};
use kvd_storage::{Store, StoreError};
use proto::v1::{ReapAnswer, ReapCall, Tombstone, answer, call};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The interval between TTL purge rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The pause before a round is repeated with the same cutoffs, as a multiple of its duration. Such
/// a round finds only the records that arrived late, but must skip all recently removed index
/// entries.
const REPEAT_PAUSE_FACTOR: u32 = 50;

/// Maximum number of expired keys that are processed in one batch.
const KEYS_MAX: usize = 2048;

/// Maximum number of keys in one expiry report request to another replica.
pub(super) const CALL_KEYS_MAX: usize = 512;

/// Timeout for a replica's expiry report. A replica that times out is not queried again in the same
/// round.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The conditions under which expired records may be purged from one keyspace.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PurgeRule {
    ttl_max_ms: u64,
    replicas: u8,
    /// The expiry cutoff, in Unix milliseconds. Only records that expired at or before the cutoff
    /// can be purged.
    through_ms: u64,
    /// Whether expiry reports from the other replicas are required before purging. Reports are
    /// required if a touch may have extended a record's TTL on some replicas but not on others.
    needs_reports: bool,
}

/// An expired record that is eligible for removal, based on this node's data alone.
struct PurgeCandidate {
    key: Key,
    digest: Digest,
    rule: PurgeRule,
    reports: Vec<ExpiryReport>,
}

/// The state of one purge round, which scans the expiry index once.
struct PurgeRound<'a> {
    node: &'a Node,
    tree: &'a MerkleTree,
    cluster: &'a Cluster,
    rules: &'a BTreeMap<KeyspaceId, PurgeRule>,
    /// The start time of the purge round, in Unix milliseconds. The time is captured before any
    /// replica is queried.
    now_ms: u64,
    /// The members that failed to respond. They are not queried again in this round.
    unresponsive: BTreeSet<Uid>,
    has_kept_records: bool,
}

/// Purges expired records until the node stops.
#[boxed]
pub async fn run_ttl_purge(node: Arc<Node>, tree: Arc<MerkleTree>) {
    let mut postponed = None;
    loop {
        clock::sleep_until_tick(ROUND_INTERVAL).await;
        let Ok(cluster) = node.cluster() else { continue };
        let now_ms = clock::now_ms();
        // In a sparse cluster, a member that is down affects few keys. Each key is checked anyway.
        let is_complete = cluster.is_sparse || cluster.peers.values().all(|peer| peer.is_usable());
        let all_members_can_report = is_complete && node.read_eligibility.is_eligible();
        let rules = cluster.layout.keyspaces().iter().filter_map(|(id, keyspace)| {
            Some((
                *id,
                PurgeRule::for_keyspace(keyspace, &cluster, now_ms, all_members_can_report)?,
            ))
        });
        let rules: BTreeMap<KeyspaceId, PurgeRule> = rules.collect();
        if postponed.as_ref().is_some_and(|(last, until)| *last == rules && clock::now() < *until) {
            continue;
        }
        let mut round = PurgeRound {
            node: &node,
            tree: &tree,
            cluster: &cluster,
            rules: &rules,
            now_ms,
            unresponsive: BTreeSet::new(),
            has_kept_records: false,
        };
        // A storage error stops the node.
        let began = clock::now();
        let _ = round.run().await;
        let pause = if round.has_kept_records { backoff::PURGE_ROUND } else { Duration::ZERO };
        postponed = Some((rules, clock::now() + pause.max(began.elapsed() * REPEAT_PAUSE_FACTOR)));
    }
}

/// Handles another replica's request for expiry reports. Returns each key's expiry horizon, which
/// is an upper bound on the record's write timestamps and on any expiry time set by a touch (TTL
/// update).
///
/// Fails if the layout changes during the read, because a record could then be missing only because
/// it has moved to another node.
pub(super) async fn report_horizons(
    node: &Node,
    tree: &MerkleTree,
    cluster: &Cluster,
    keys: Vec<Tombstone>,
) -> Result<ReapAnswer, Failure> {
    let keys = keys.into_iter().map(|it| key_from_peer(it.keyspace, it.key));
    let keys = keys.collect::<Result<Vec<Key>, Failure>>()?;
    let was_read_eligible = node.read_eligibility.is_eligible();
    let horizons = tree.run_blocking_read(move |store| {
        store.prefetch(&keys);
        let horizon = |key| Ok(store.horizon(key)?.map_or(0, |(horizon_ms, _)| horizon_ms));
        keys.iter().map(horizon).collect::<Result<Vec<u64>, StoreError>>()
    });
    let horizons_ms = horizons.await?;
    // Under a newer layout, a record may be missing because it has moved.
    if node.cluster()?.layout.id() != cluster.layout.id() {
        return Err(errors::layout_stale());
    }
    let no_vote = !(was_read_eligible && node.read_eligibility.is_eligible());
    Ok(ReapAnswer { horizons_ms, no_vote, ..ReapAnswer::default() })
}

impl PurgeRule {
    /// Returns the purge rule for a keyspace, or `None` if nothing can be removed from it now.
    fn for_keyspace(
        keyspace: &Keyspace,
        cluster: &Cluster,
        now_ms: u64,
        all_members_can_report: bool,
    ) -> Option<Self> {
        let ttl_max_ms = keyspace.ttl_max_ms;
        let margin = Duration::from_millis(reap::max_clock_skew_ms(ttl_max_ms));
        if ttl_max_ms == 0 || !is_clock_in_sync_with_majority(cluster, margin) {
            return None;
        }
        let needs_reports = !keyspace.is_linearizable();
        let through_ms = match needs_reports {
            false => reap::removal_cutoff_ms(ttl_max_ms, now_ms)?,
            // While data moves, a majority of one replica set need not overlap a majority of the other.
            true if cluster.history.stable_origin(keyspace.id()).is_none() => return None,
            true => reap::horizon_limit_ms(ttl_max_ms, now_ms, all_members_can_report)?,
        };
        Some(Self { ttl_max_ms, replicas: keyspace.n, through_ms, needs_reports })
    }
}

impl PurgeRound<'_> {
    async fn run(&mut self) -> Result<(), Failure> {
        let Some(through_ms) = self.rules.values().map(|rule| rule.through_ms).max() else {
            return Ok(());
        };
        let mut after: Option<(u64, Key)> = None;
        loop {
            self.node.admission.yield_to_requests().await;
            if self.node.admission.is_stopping() {
                return Ok(());
            }
            let read = move |store: &Store| {
                store.expired_keys(
                    after.as_ref(),
                    through_ms,
                    vary_limit("expiry page", KEYS_MAX, 2),
                )
            };
            let page = self.tree.run_blocking_read(read).await?;
            let Some(last) = page.last().cloned() else { return Ok(()) };
            after = Some(last);
            let mut candidates = self.select_candidates(page).await?;
            self.collect_reports(&mut candidates).await;
            let mut removals = Vec::with_capacity(candidates.len());
            for PurgeCandidate { key, digest, rule, reports } in candidates {
                if !rule.needs_reports
                    || reap::can_remove_expired(
                        &reports,
                        rule.replicas.into(),
                        rule.ttl_max_ms,
                        self.now_ms,
                    )
                {
                    removals.push((key, digest));
                } else {
                    self.has_kept_records = true;
                }
            }
            if !removals.is_empty() {
                let _ = self.node.store.collect_tombstones(removals).await; // the next round retries
            }
        }
    }

    /// Selects the removable records from one page of the expiry index.
    ///
    /// The index reflects only the last checkpoint, so a listed key may since have been overwritten
    /// with a value that has not expired. Removing that value could resurrect an older one. This
    /// function therefore rechecks each key's current record and captures its digest, so that the
    /// record is removed only if it is still unchanged.
    async fn select_candidates(
        &mut self,
        page: Vec<(u64, Key)>,
    ) -> Result<Vec<PurgeCandidate>, Failure> {
        let due = page.into_iter().filter_map(|(ends_ms, key)| {
            let rule = *self.rules.get(&key.keyspace())?;
            (ends_ms <= rule.through_ms).then_some((key, rule))
        });
        let due: Vec<(Key, PurgeRule)> = due.collect();
        let was_read_eligible = self.node.read_eligibility.is_eligible();
        let current = self.tree.run_blocking_read(move |store| {
            store.prefetch(due.iter().map(|(key, _)| key));
            let current = due.into_iter().map(|(key, rule)| match rule.needs_reports {
                true => Ok((store.horizon(&key)?, key, rule)),
                false => Ok((store.expiry(&key)?, key, rule)),
            });
            current.collect::<Result<Vec<_>, StoreError>>()
        });
        let current = current.await?;
        let is_read_eligible = was_read_eligible && self.node.read_eligibility.is_eligible();
        let mut candidates = Vec::with_capacity(current.len());
        for (record, key, rule) in current {
            match record {
                Some((horizon_ms, digest)) if horizon_ms <= rule.through_ms => {
                    let reports = vec![ExpiryReport { horizon_ms, is_eligible: is_read_eligible }];
                    candidates.push(PurgeCandidate { key, digest, rule, reports });
                }
                Some(_) => self.has_kept_records = true,
                None => {}
            }
        }
        Ok(candidates)
    }

    /// Requests expiry reports from the other replicas of each candidate key, and attaches them to
    /// the candidates.
    async fn collect_reports(&mut self, candidates: &mut [PurgeCandidate]) {
        let mut indexes_by_peer: BTreeMap<Uid, Vec<usize>> = BTreeMap::new();
        for (index, it) in candidates.iter_mut().enumerate().filter(|(_, it)| it.rule.needs_reports)
        {
            let layout = &self.cluster.layout;
            let table = layout.keyspace_by_id(it.key.keyspace()).map(Keyspace::table);
            let replicas =
                table.map(|table| preference::find_primaries(layout, &table, it.key.token()));
            let replicas = replicas.unwrap_or_default();
            if !replicas.contains(&self.node.uid) {
                it.reports.clear(); // a stray copy is handed over to the replicas instead
                continue;
            }
            let is_responsive = |uid: &Uid| {
                let peer = self.cluster.peers.get(uid);
                peer.is_some_and(|peer| peer.is_usable()) && !self.unresponsive.contains(uid)
            };
            for peer in replicas.into_iter().filter(is_responsive) {
                indexes_by_peer.entry(peer).or_default().push(index);
            }
        }
        let calls = indexes_by_peer.iter().flat_map(|(peer, indexes)| {
            indexes.chunks(CALL_KEYS_MAX).map(move |indexes| (*peer, indexes))
        });
        let calls: Vec<(Uid, &[usize])> = calls.collect();
        let requests = calls.iter().map(|(peer, indexes)| {
            let keys = indexes.iter().map(|index| &candidates[*index].key);
            let keys = keys.map(|key| Tombstone {
                keyspace: key.keyspace().0,
                key: key.bytes().clone(),
                ..Tombstone::default()
            });
            request_expiry_reports(self.cluster, *peer, keys.collect())
        });
        let responses = join_all(requests.collect::<Vec<_>>()).await;
        for ((peer, indexes), response) in calls.into_iter().zip(responses) {
            let Some(ReapAnswer { horizons_ms, no_vote, .. }) = response else {
                self.unresponsive.insert(peer);
                continue;
            };
            for (index, horizon_ms) in indexes.iter().zip(horizons_ms) {
                candidates[*index].reports.push(ExpiryReport { horizon_ms, is_eligible: !no_vote });
            }
        }
    }
}

async fn request_expiry_reports(
    cluster: &Cluster,
    from: Uid,
    keys: Vec<Tombstone>,
) -> Option<ReapAnswer> {
    let (count, bytes) = (keys.len(), keys.iter().map(|it| it.key.len()).sum());
    let layout_id = cluster.layout.id().to_bytes().to_vec().into();
    let request = ReapCall { tombstones: keys, horizons: true, layout_id, ..ReapCall::default() };
    let (body, deadline) = (call::Body::Reap(request), clock::now() + REPORT_TIMEOUT);
    match cluster.peers.get(&from)?.call_on(Lane::Bulk, body, bytes, deadline).await {
        Ok(answer::Body::Reap(answer)) if answer.horizons_ms.len() == count => Some(answer),
        _ => None,
    }
}

/// Returns whether a majority of this node and its neighbors have clocks within `margin / 2` of
/// this node's clock.
fn is_clock_in_sync_with_majority(cluster: &Cluster, margin: Duration) -> bool {
    let differs = cluster.neighbor_peers().map(|peer| peer.clock_skew());
    let agree = 1 + differs.flatten().filter(|by| *by <= margin / 2).count();
    // A node without neighbors in a sparse cluster has no evidence that its clock is correct.
    2 * agree > cluster.neighbors.len() + 1 && (agree > 1 || cluster.peers.is_empty())
}
