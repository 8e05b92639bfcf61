//! Collects the keys of a scan page and builds the reply.

use super::super::{register, response, value};
use super::{LIMIT_MAX, cursor};
use bytes::Bytes;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::key::{Key, compute_token};
use kvd_core::paxos::Register;
use kvd_core::placement::layout::Keyspace;
use kvd_core::quorum::scan::{ScanPosition, compute_fetch_limit};
use kvd_core::version::object::{ContextScope, Object};
use kvd_net::errors::Failure;
use prost::Message;
use proto::v1::{ScanItem, ScanReply};
use std::collections::BTreeMap;

/// Maximum encoded size of a scan page, in bytes. A page that contains only one record may be
/// larger. gRPC clients accept up to 4 MiB by default.
const PAGE_BYTES_MAX: usize = 3 * 1024 * 1024;

/// The protobuf encoding overhead of each item in a page: its field tag and length prefix.
const ITEM_HEAD_BYTES: usize = 6;

/// A builder that accumulates the keys and live values of one scan page.
pub(super) struct PageBuilder {
    pub(super) keyspace: KeyspaceId,
    /// The maximum number of keys in the page.
    pub(super) limit: usize,
    /// The time at which expiry is evaluated. Values that have expired by then are omitted.
    pub(super) now_ms: u64,
    pub(super) without_values: bool,
    pub(super) keys: Vec<(Bytes, Object)>,
    /// The number of deleted or expired keys that have been skipped so far.
    pub(super) skipped: usize,
    pub(super) bytes: usize,
    pub(super) is_full: bool,
}

/// A summary of the replica responses for a page: which replicas failed, and whether every round
/// reached its read quorum.
pub(super) struct ResponseSummary {
    /// The replicas that failed, with their errors.
    pub(super) missing: BTreeMap<Uid, String>,
    pub(super) complete: bool,
}

impl Default for ResponseSummary {
    fn default() -> Self {
        Self { missing: BTreeMap::new(), complete: true }
    }
}

impl ResponseSummary {
    /// Merges the summary of another scan round into this summary.
    pub(super) fn add(&mut self, round: Self) {
        self.missing.extend(round.missing);
        self.complete &= round.complete;
    }

    /// Returns one message for each replica that failed.
    pub(super) fn failure_messages(&self, cluster: &Cluster) -> Vec<String> {
        let why = |(uid, why): (&Uid, &String)| format!("{} {why}", cluster.name_of(*uid));
        self.missing.iter().map(why).collect()
    }
}

impl PageBuilder {
    /// Returns the number of keys that still fit in the page.
    pub(super) fn remaining_capacity(&self) -> usize {
        self.limit - self.keys.len()
    }

    /// Returns the number of records to request from each replica in the next round.
    pub(super) fn fetch_limit(&self) -> u32 {
        compute_fetch_limit(self.remaining_capacity(), self.skipped).min(LIMIT_MAX as usize) as u32
    }

    /// Adds entries to the page, skipping those without live values. Returns `None` if all entries
    /// fit. Otherwise, returns the scan position from which the next page resumes.
    ///
    /// The page size limit applies to decompressed values, so entries that fit in a replica's
    /// response may not fit in the page.
    pub(super) fn add_entries(&mut self, entries: Vec<(Bytes, Object)>) -> Option<ScanPosition> {
        for (key, object) in entries {
            if !object.has_value(self.now_ms) {
                self.skipped += 1;
                continue;
            }
            // The page retains the stored values even if the reply omits them.
            let value_bytes =
                if self.without_values { object.encoded_len() } else { object.uncompressed_len() };
            let bytes = self.bytes + key.len() + value_bytes;
            if self.keys.len() >= self.limit || (bytes > PAGE_BYTES_MAX && !self.keys.is_empty()) {
                self.is_full = true;
                return Some(self.position_before(&key, self.keys.last().map(|(last, _)| last)));
            }
            self.bytes = bytes;
            self.keys.push((key, object));
        }
        self.is_full = self.keys.len() >= self.limit || self.bytes >= PAGE_BYTES_MAX;
        None
    }

    /// Returns a scan position before `key` but after `last`. The two keys may have the same token.
    fn position_before(&self, key: &Bytes, last: Option<&Bytes>) -> ScanPosition {
        let last = last.map(|last| (compute_token(self.keyspace, last), last.clone()));
        last.into_iter().fold((compute_token(self.keyspace, key), Bytes::new()), ScanPosition::max)
    }

    /// Builds the reply, including the cursor for the next page.
    pub(super) fn into_reply(
        mut self,
        node: &Node,
        cluster: &Cluster,
        keyspace: &Keyspace,
        responses: &ResponseSummary,
        next: Option<ScanPosition>,
    ) -> Result<ScanReply, Failure> {
        let keys = std::mem::take(&mut self.keys);
        let item = |(bytes, object): (Bytes, Object)| {
            let key = Key::new(keyspace.id(), bytes.clone()).ok()?; // skip an invalid key from a peer
            if keyspace.is_linearizable() {
                return self
                    .build_register_item(cluster, &key, Register::from_object(object))
                    .transpose();
            }
            let visible = response::collect_visible_values(&key, &object, self.now_ms);
            let siblings = visible.iter().map(|it| {
                let value = match self.without_values {
                    true => Bytes::new(),
                    false => value::decode_verified(&key, &it.record)?,
                };
                Ok(response::build_sibling(node, &cluster.sealer, &key, it, value))
            });
            let siblings = siblings.collect::<Result<_, Failure>>();
            let context = object.context(ContextScope::VisibleAt(self.now_ms));
            let context = cluster.sealer.seal_context(&key, &context);
            Some(siblings.map(|siblings| ScanItem { key: bytes, siblings, context }))
        };
        let items = keys.into_iter().filter_map(item).collect::<Result<_, _>>()?;
        let (items, cut) = self.truncate_to_fit(items);
        let cursor = |position| cursor::encode(position, keyspace.generation);
        let mut missing = cluster.names_of(responses.missing.keys());
        missing.sort(); // UID order is random, so sort by name
        Ok(ScanReply {
            items,
            next: cut.or(next).map(cursor).unwrap_or_default(),
            complete: responses.complete,
            missing,
        })
    }

    fn build_register_item(
        &self,
        cluster: &Cluster,
        key: &Key,
        state: Register,
    ) -> Result<Option<ScanItem>, Failure> {
        let Some(mut sibling) = register::build_sibling(cluster, key, &state) else {
            return Ok(None);
        };
        if let Some(record) = state.value().filter(|_| !self.without_values) {
            sibling.value = value::decode_verified(key, record)?;
        }
        let (key, context) = (key.bytes().clone(), sibling.context.clone());
        Ok(Some(ScanItem { key, siblings: vec![sibling], context }))
    }

    /// Truncates `items` to the maximum encoded page size, always keeping at least one item.
    /// Returns the retained items and, if any were dropped, the scan position from which to resume.
    fn truncate_to_fit(&self, mut items: Vec<ScanItem>) -> (Vec<ScanItem>, Option<ScanPosition>) {
        let mut bytes = 0;
        let fits = |item: &&ScanItem| {
            bytes += item.encoded_len() + ITEM_HEAD_BYTES;
            bytes <= PAGE_BYTES_MAX
        };
        let count = items.iter().take_while(fits).count().max(1);
        let last = items.get(count - 1).map(|last| &last.key);
        let cut = items.get(count).map(|next| self.position_before(&next.key, last));
        items.truncate(count);
        (items, cut)
    }
}
