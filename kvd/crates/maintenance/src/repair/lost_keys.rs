//! Keeps this node's lists of lost and damaged keys up to date, persists them, and reports them to
//! operators.

use kvd_cluster::node::lost_keys::{LossState, LossSummary};
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_cluster::replica::corrupt;
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_net::errors::Failure;
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use proto::format::counted;
use proto::v1::lost_key::State;
use proto::v1::{Level, ListLostKeysReply, ListLostKeysRequest, LostKey, answer, call};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The node metadata key under which the list is persisted.
const METADATA_KEY: &str = "lost_keys";

/// The node metadata key under which the keys that may be outdated are persisted.
const OUTDATED_METADATA_KEY: &str = "outdated_keys";

/// Interval between checks, while any key is lost or suspected.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between attempts to repair unchanged lost keys. The attempts are needed because a
/// read error can be temporary, and because this node may have missed the replacement of a key.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The interval between those attempts grows with the number of keys, which bounds their cost.
const RETRY_INTERVAL_PER_KEY: Duration = Duration::from_millis(100);

/// The number of repaired objects that are held in memory at a time.
const BATCH_KEYS: usize = 16;

/// The number of keys that are listed if the request sets no limit.
const LIMIT_DEFAULT: usize = 1000;

/// The maximum size of a listing, which stays below the gRPC message limit.
const LISTING_BYTES_MAX: usize = 3 << 20;

/// Loads the persisted lists and starts the tasks that maintain them.
pub fn start(node: &Arc<Node>) {
    let saved = node.store.node_metadata(METADATA_KEY).ok().flatten().unwrap_or_default();
    node.lost_keys.restore(&saved);
    if !node.read_eligibility.is_eligible() {
        node.lost_keys.request_search(); // the store may have marked records as lost
    }
    node.spawn(Monitor { node: Arc::clone(node), saved, cursor: Vec::new() }.run());

    let saved = node.store.node_metadata(OUTDATED_METADATA_KEY).ok().flatten().unwrap_or_default();
    node.damaged_keys.restore(&saved);
    node.spawn(persist_outdated_keys(Arc::clone(node), saved));
}

/// Persists the keys that may be outdated, until an operator has acknowledged their loss.
#[boxed]
async fn persist_outdated_keys(node: Arc<Node>, mut saved: Vec<u8>) {
    loop {
        node.damaged_keys.forget_outdated_if(|| !node.store.damage().is_unrecovered());
        let encoded = node.damaged_keys.encode();
        if encoded.is_empty() && saved.is_empty() {
            node.damaged_keys.outdated_added().await;
            continue;
        }
        if encoded != saved
            && node.has_feature(Feature::DamagedKeys)
            && let Ok(Ok(())) =
                node.store.put_node_metadata(OUTDATED_METADATA_KEY, encoded.clone()).await
        {
            saved = encoded;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

struct Monitor {
    node: Arc<Node>,
    /// The list as it was last persisted.
    saved: Vec<u8>,
    /// The stored key at which the search for unreadable records continues.
    cursor: Vec<u8>,
}

impl Monitor {
    #[boxed]
    async fn run(mut self) {
        let mut retried_at = clock::now();
        loop {
            self.save().await;
            let summary = self.node.lost_keys.summary();
            if summary == LossSummary::default() {
                self.node.lost_keys.changed().await;
                retried_at = clock::now();
                continue;
            }

            self.search().await;
            let interval =
                RETRY_INTERVAL_MIN.max(RETRY_INTERVAL_PER_KEY * summary.confirmed as u32);
            let is_retry_due = retried_at.elapsed() >= interval;
            self.check_keys(is_retry_due).await;
            if is_retry_due {
                retried_at = clock::now();
            }
            self.save().await;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Continues the search for unreadable records, if one is needed.
    async fn search(&mut self) {
        let lost_keys = &self.node.lost_keys;
        while lost_keys.should_search() {
            if self.cursor.is_empty() {
                lost_keys.begin_search();
            }
            self.node.admission.yield_to_requests().await;
            let (store, from) = (self.node.store.clone(), self.cursor.clone());
            let page = blocking::spawn(move || store.find_unreadable_keys(&from)).await;
            let Ok(Ok((keys, next))) = page else { return }; // the node is stopping
            keys.iter().for_each(|key| lost_keys.suspect(key));
            self.cursor = next.unwrap_or_default();
            if self.cursor.is_empty() {
                return lost_keys.end_search();
            }
        }
    }

    /// Tries to repair the suspects and the lost keys that have been written, or else every key. Each
    /// repair updates the list.
    async fn check_keys(&self, is_retry_due: bool) {
        let node = Arc::clone(&self.node);
        let due = blocking::spawn(move || select_keys_to_check(&node, is_retry_due)).await;
        if self.node.fence().check().is_ok() {
            for keys in due.unwrap_or_default().chunks(BATCH_KEYS) {
                corrupt::repair_in_background(&self.node, keys).await;
            }
        }
    }

    async fn save(&mut self) {
        let encoded = self.node.lost_keys.encode();
        if encoded != self.saved
            && let Ok(Ok(())) =
                self.node.store.put_node_metadata(METADATA_KEY, encoded.clone()).await
        {
            self.saved = encoded;
        }
    }
}

/// Returns the tracked keys that need a check, and forgets those of dropped keyspaces.
fn select_keys_to_check(node: &Node, is_retry_due: bool) -> Vec<Key> {
    let Ok(cluster) = node.cluster() else { return Vec::new() };
    let mut due = Vec::new();
    for (key, loss) in node.lost_keys.list() {
        if cluster.layout.keyspace_by_id(key.keyspace()).is_none() {
            node.lost_keys.forget(&key);
        } else if is_retry_due || node.store.fingerprint(&key).map(LossState::Confirmed) != Ok(loss)
        {
            due.push(key);
        }
    }
    due
}

/// Returns the event for a node that has synchronized with the peers `with` after a data loss.
pub(super) fn describe_recovery(node: &Node, with: &str) -> (Level, String) {
    // Anti-entropy may have repaired some keys since they were last checked.
    for (key, _) in node.lost_keys.list() {
        if node.store.begin_repair(&key).is_ok_and(|start| !start.copy.is_lost()) {
            node.lost_keys.forget(&key);
        }
    }
    const ELIGIBLE: &str = "this node counts toward read quorums again";
    if node.lost_keys.summary() == LossSummary::default() {
        return (Level::Ok, format!("recovered lost data from {with}; {ELIGIBLE}"));
    }
    let remainder = match node.lost_keys.list().len() as u64 {
        0 => "the check for lost keys is still running".to_owned(),
        keys => format!("at least {} could not be recovered", counted(keys, "key")),
    };
    let text =
        format!("synchronized with {with}, and {ELIGIBLE}, but {remainder}; run kvctl lost-keys");
    (Level::Degraded, text)
}

/// Handles an admin request for the lost keys of all nodes.
#[boxed]
pub async fn handle_request(
    node: &Arc<Node>,
    request: ListLostKeysRequest,
) -> Result<ListLostKeysReply, Failure> {
    if request.include_damaged {
        node.require_feature(Feature::DamagedKeys)?;
    }
    let cluster = node.cluster()?;
    let extract = |answer| match answer {
        answer::Body::LostKeys(listing) => Some(listing),
        _ => None,
    };
    let here = || list_local(node, &cluster, request);
    let answers =
        survey::call_members(node, "", call::Body::LostKeys(request), here, extract).await?;

    let (mut keys, mut truncated, mut incomplete_nodes) = (Vec::new(), false, Vec::new());
    for (name, answer) in answers {
        let Ok(listing) = answer else {
            incomplete_nodes.push(name);
            continue;
        };
        keys.extend(listing.keys);
        truncated |= listing.truncated;
        incomplete_nodes.extend(listing.incomplete_nodes);
    }
    let listing = build_listing(keys, request);
    Ok(ListLostKeysReply { truncated: truncated || listing.truncated, incomplete_nodes, ..listing })
}

/// Lists the lost keys that this node stores, and on request its other damaged keys.
pub fn list_local(
    node: &Node,
    cluster: &Cluster,
    request: ListLostKeysRequest,
) -> ListLostKeysReply {
    let is_incomplete = node.lost_keys.summary().has_unchecked
        || !node.read_eligibility.is_eligible()
        || node.store.damage().is_unrecovered();
    let tracked = node.lost_keys.list().into_iter();
    let lost = tracked.filter(|(_, loss)| *loss != LossState::Suspected);
    let damaged = if request.include_damaged { node.damaged_keys.list() } else { Vec::new() };
    let keys = lost.map(|(key, _)| (key, State::Lost)).chain(damaged).filter_map(|(key, state)| {
        let keyspace = cluster.layout.keyspace_by_id(key.keyspace())?.name.clone();
        Some(LostKey { keyspace, key: key.bytes().clone(), state: state.into() })
    });
    let incomplete_nodes = Vec::from_iter(is_incomplete.then(|| node.name()));
    ListLostKeysReply { incomplete_nodes, ..build_listing(keys.collect(), request) }
}

/// Sorts `keys`, keeps the most severe state of each, and returns as many as the limits allow.
fn build_listing(mut keys: Vec<LostKey>, request: ListLostKeysRequest) -> ListLostKeysReply {
    let limit = if request.limit == 0 { LIMIT_DEFAULT } else { request.limit as usize };
    keys.sort_by(|a, b| (a.state, &a.keyspace, &a.key).cmp(&(b.state, &b.keyspace, &b.key)));
    let mut seen = BTreeSet::new();
    keys.retain(|listed| seen.insert((listed.keyspace.clone(), listed.key.clone())));

    let includes_damaged = request.include_damaged;
    let (mut listing, mut bytes) =
        (ListLostKeysReply { includes_damaged, ..Default::default() }, 0);
    for listed in keys {
        bytes += size_of::<LostKey>() + listed.keyspace.len() + listed.key.len();
        if listing.keys.len() == limit || bytes > LISTING_BYTES_MAX {
            listing.truncated = true;
            break;
        }
        listing.keys.push(listed);
    }
    listing
}
