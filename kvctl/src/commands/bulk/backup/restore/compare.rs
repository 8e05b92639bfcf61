//! Compares a backed-up keyspace with the cluster to find out what a restore would change. The
//! comparison writes nothing to the cluster.

use super::changes::{Change, Changes};
use super::selection::KeySelection;
use super::spool::{Deletion, DeletionList, SurplusFinder};
use crate::commands::bulk::backup::storage::run_blocking;
use crate::commands::bulk::load::{
    Expiry, ItemValues, Items, LoadEffect, LoadItem, LoadOptions, TargetKeyspace, predict_effect,
};
use crate::commands::data::scan::{FullScan, ScanFilter};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, Route, server_timeout_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::progress::{Progress, ProgressTotals};
use bytes::Bytes;
use futures_util::future::try_join_all;
use proto::v1::{ErrorDetail, GetManyRequest, GetReply, get_outcome};
use std::collections::BTreeSet;

/// Maximum number of keys, and of value bytes, that are read from the backup at a time.
const CHUNK_KEYS: usize = 2048;
const CHUNK_BYTES: u64 = 16 << 20;

/// Maximum number of keys per batch get.
const GET_KEYS: usize = 256;

/// Number of keys per scan page.
const PAGE_KEYS: u32 = 1024;

/// The inputs of the comparison of one keyspace.
pub(super) struct Comparer<'a> {
    /// The settings, whose `keyspace` field names the destination.
    pub settings: &'a Settings,
    pub connection: &'a Connection,
    pub options: &'a LoadOptions,
    pub target: &'a TargetKeyspace,
    /// Whether the destination keyspace exists.
    pub exists: bool,
    pub selection: &'a KeySelection,
    pub is_exact: bool,
}

/// The result of the comparison of one keyspace.
pub(super) struct Comparison {
    pub changes: Changes,
    /// The keys that an exact restore deletes. The list is empty for other restores.
    pub deletions: DeletionList,
    /// The keys named with `--key` that are not in the backup.
    pub missing_keys: BTreeSet<Bytes>,
}

/// The outcome of comparing one backed-up key.
enum KeyOutcome {
    /// `context` is the key's causal context if the key currently has a value.
    Compared {
        effect: LoadEffect,
        context: Option<Bytes>,
    },
    Failed(Change, Failure),
}

impl Comparer<'_> {
    /// Compares the selected `items` with the cluster. `key_count` is the number of keys that the
    /// backup has in this keyspace.
    pub(super) async fn compare(
        &self,
        items: Items,
        key_count: u64,
    ) -> Result<Comparison, Failure> {
        let missing_keys = match self.selection {
            KeySelection::Keys(keys) => keys.clone(),
            _ => BTreeSet::new(),
        };
        let mut found = Comparison {
            changes: Changes::default(),
            deletions: DeletionList::new(),
            missing_keys,
        };
        let mut surplus = (self.is_exact && self.exists).then(|| SurplusFinder::new(key_count));
        let mut progress = Progress::new(self.settings, "compare", None);
        let compared = self.compare_items(items, &mut found, surplus.as_mut(), &mut progress).await;
        progress.finish();
        compared?;
        let Some(mut surplus) = surplus else { return Ok(found) };
        match self.selection {
            KeySelection::All => self.scan_stored(Bytes::new(), &mut surplus).await?,
            KeySelection::Prefix(prefix) => self.scan_stored(prefix.clone(), &mut surplus).await?,
            KeySelection::Keys(_) => self.get_stored(&found.missing_keys, &mut surplus).await?,
        }
        run_blocking(move || {
            surplus.finish(|deletion| {
                found.changes.record(Change::Delete, &deletion.key);
                found.deletions.push(&deletion)
            })?;
            Ok(found)
        })
        .await
    }

    async fn compare_items(
        &self,
        mut items: Items,
        found: &mut Comparison,
        mut surplus: Option<&mut SurplusFinder>,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let mut totals = ProgressTotals::default();
        loop {
            let chunk;
            (chunk, items) = run_blocking(move || Ok((read_chunk(&mut items)?, items))).await?;
            if chunk.is_empty() {
                return Ok(());
            }
            let batches = Vec::from_iter(chunk.chunks(GET_KEYS).map(|it| self.compare_batch(it)));
            let outcomes = try_join_all(batches).await?;
            for (item, outcome) in chunk.iter().zip(outcomes.into_iter().flatten()) {
                if let Some(surplus) = &mut surplus {
                    surplus.add_backed_up(&item.key)?;
                }
                self.record(item, outcome, found)?;
                totals.keys += 1;
                totals.bytes += item.source_bytes;
                totals.source_bytes += item.source_bytes;
            }
            progress.show(&totals);
        }
    }

    fn record(
        &self,
        item: &LoadItem,
        outcome: KeyOutcome,
        found: &mut Comparison,
    ) -> Result<(), Failure> {
        found.missing_keys.remove(&item.key);
        let (effect, context) = match outcome {
            KeyOutcome::Compared { effect, context } => (effect, context),
            KeyOutcome::Failed(change, failure) => {
                found.changes.record(change, &item.key);
                found.changes.first_failure.get_or_insert(failure);
                return Ok(());
            }
        };
        // The loader skips a key whose backed-up values have expired, which can also happen after
        // this comparison. An exact restore must then delete the values that were written since.
        let is_differing = matches!(effect, LoadEffect::Overwrite | LoadEffect::Expired);
        let context = context.filter(|_| self.is_exact && is_differing);
        let is_deleted = effect == LoadEffect::Expired && context.is_some();
        found.changes.record(if is_deleted { Change::Delete } else { effect.into() }, &item.key);
        match (context, find_last_expiry(item)) {
            (Some(context), Some(not_before_ms)) => {
                found.deletions.push(&Deletion { key: item.key.clone(), context, not_before_ms })
            }
            _ => Ok(()),
        }
    }

    async fn compare_batch(&self, items: &[LoadItem]) -> Result<Vec<KeyOutcome>, Failure> {
        let mut outcomes = Vec::with_capacity(items.len());
        while outcomes.len() < items.len() {
            let rest = &items[outcomes.len()..];
            let keys = Vec::from_iter(rest.iter().map(|item| item.key.clone()));
            for (item, current) in rest.iter().zip(self.get_many(&keys).await?) {
                outcomes.push(match current {
                    Ok(current) => self.compare_key(item, current),
                    Err(failure) if failure.code() == "KEY_LOST" => {
                        self.compare_key(item, GetReply::default())
                    }
                    Err(failure) => KeyOutcome::Failed(Change::Unknown, failure),
                });
            }
        }
        Ok(outcomes)
    }

    fn compare_key(&self, item: &LoadItem, current: GetReply) -> KeyOutcome {
        match predict_effect(self.target, self.options, item, &current) {
            Ok(effect) => {
                // A copy, because a slice would keep the whole response in memory.
                let context = Bytes::copy_from_slice(&current.context);
                let context = (!current.siblings.is_empty()).then_some(context);
                KeyOutcome::Compared { effect, context }
            }
            Err(failure) => KeyOutcome::Failed(Change::Reject, failure),
        }
    }

    /// Reads at least the first key, and as many of the following keys as fit in one response.
    async fn get_many(&self, keys: &[Bytes]) -> Result<Vec<Result<GetReply, Failure>>, Failure> {
        if !self.exists {
            return Ok(keys.iter().map(|_| Ok(GetReply::default())).collect());
        }
        self.connection.enable_routing().await?;
        // A backup is ordered by partition, so most of the keys have the same replicas.
        let key = keys.first().map_or(&[][..], |key| key);
        let route = Route::Key { keyspace: &self.settings.keyspace, key };
        let reply =
            self.connection.call_routed("get many keys", RetryPolicy::Read, route, |budget| {
                GetManyRequest {
                    keyspace: self.settings.keyspace.clone(),
                    keys: keys.to_vec(),
                    timeout_ms: server_timeout_ms(budget),
                    ..Default::default()
                }
            });
        let outcomes = match reply.await {
            Ok(reply) if reply.outcomes.is_empty() => {
                return Err(Failure::internal("a batch get returned no results"));
            }
            Ok(reply) => reply.outcomes,
            Err(failure) if failure.exit == Exit::Unreachable => return Err(failure),
            // The loader retries such keys individually, so the restore may still succeed.
            Err(failure) => {
                let copy = |_| Err(Failure::new(failure.exit, failure.code(), failure.summary()));
                return Ok(keys.iter().map(copy).collect());
            }
        };
        let to_failure = |key: &[u8], detail: &ErrorDetail| {
            let action = format!("get {}", key::to_display_string(key));
            Failure::from_status(&proto::error::status(detail), &action)
        };
        let replies = keys.iter().zip(outcomes).map(|(key, outcome)| match outcome.outcome {
            Some(get_outcome::Outcome::Found(reply)) => Ok(reply),
            Some(get_outcome::Outcome::Failed(detail)) => Err(to_failure(key, &detail)),
            None => Err(to_failure(key, &ErrorDetail::default())),
        });
        Ok(replies.collect())
    }

    async fn get_stored(
        &self,
        keys: &BTreeSet<Bytes>,
        surplus: &mut SurplusFinder,
    ) -> Result<(), Failure> {
        let mut keys = Vec::from_iter(keys.iter().cloned());
        while !keys.is_empty() {
            let replies = self.get_many(&keys[..keys.len().min(GET_KEYS)]).await?;
            for (key, reply) in keys.drain(..replies.len()).zip(replies) {
                let GetReply { siblings, context, .. } = reply?;
                if !siblings.is_empty() {
                    surplus.add_stored(key, context)?;
                }
            }
        }
        Ok(())
    }

    async fn scan_stored(&self, prefix: Bytes, surplus: &mut SurplusFinder) -> Result<(), Failure> {
        let filter = ScanFilter { prefix, limit: PAGE_KEYS, keys_only: true, ..Default::default() };
        let (scan, mut cursor) = (FullScan::new(self.connection), Bytes::new());
        loop {
            let page = scan.fetch_page(self.settings, &filter, &cursor).await?;
            if !page.complete {
                let message =
                    format!("cannot list all keys of keyspace {}", self.settings.keyspace);
                let missing = page.missing.join(", ");
                return Err(Failure::new(Exit::QuorumUnmet, "QUORUM_UNMET", message)
                    .why(format!(
                        "--exact needs R replicas of every key; damaged or unavailable nodes: {missing}"
                    ))
                    .advice("repeat the command after the nodes recover\nif keys are lost, first restore without \
                         --exact, and delete the lost keys that remain\nkvctl status"));
            }
            for item in page.items.into_iter().filter(|item| !item.siblings.is_empty()) {
                surplus.add_stored(item.key, item.context)?;
            }
            if page.next.is_empty() {
                return Ok(());
            }
            cursor = page.next;
        }
    }
}

fn read_chunk(items: &mut Items) -> Result<Vec<LoadItem>, Failure> {
    let (mut chunk, mut bytes) = (Vec::new(), 0);
    while chunk.len() < CHUNK_KEYS && bytes < CHUNK_BYTES {
        let Some(item) = items.next().transpose()? else { break };
        bytes += item.source_bytes;
        chunk.push(item);
    }
    Ok(chunk)
}

/// Returns the time at which the item's last value expires, or `None` if a value never expires.
fn find_last_expiry(item: &LoadItem) -> Option<u64> {
    let ItemValues::InMemory(values) = &item.values else { return None };
    match values.iter().map(|value| value.expiry).max()? {
        Expiry::At(at_ms) => Some(at_ms),
        _ => None,
    }
}
