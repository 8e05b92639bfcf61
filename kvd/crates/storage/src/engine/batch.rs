//! A commit group under construction. Each write in the group sees the effects of the earlier ones.
//! Readers do not see any of the writes until the group is durable.

use super::hint_arcs::HintChange;
use super::hint_totals::HintTotals;
use super::job::CompletionSender;
use super::state::StoreInner;
use crate::error::StoreError;
use crate::memtable::Memtable;
use crate::record::{self, PointerRecord};
use crate::shards::{SHARDS, shard_index};
use crate::wal::{CommitGroup, Entry, Namespace};
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::version::object::Object;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// A commit group under construction: its log entries, the resulting key states, and the callers to
/// notify.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) log: CommitGroup,
    pub(super) memtable: Memtable,
    /// The committed records that were read ahead for the jobs. An empty record means an absent
    /// key.
    pub(super) prefetched: BTreeMap<Bytes, Bytes>,
    /// All entries in write order, each with the offset of its value within the group.
    pub(super) written: Vec<(Entry, u64)>,
    /// The stored keys of the records whose values may have changed, to be reported to watches.
    pub(super) changed: Vec<Bytes>,
    /// The keys to queue for actor retirement after this group commits.
    pub(super) retirement_candidates: Vec<Key>,
    /// The change in the number of records in each database shard. Negative changes are represented
    /// with wrapping arithmetic.
    pub(super) keys: [u64; SHARDS],
    /// The hint totals that each affected target node will have after this group commits.
    pub(super) hints: BTreeMap<Uid, HintTotals>,
    /// The size of the hints for all target nodes after this group commits, computed on first use.
    pub(super) all_hint_bytes: Option<u64>,
    /// The changes to individual hints in this commit group. They are used to update the hint
    /// counts for each token range (arc).
    pub(super) hint_changes: Vec<HintChange>,
    pub(super) synced: Vec<CompletionSender>,
    /// Callers waiting for this commit group to add a page of stored hints to the hint counts.
    pub(super) hint_count_waiters: Vec<oneshot::Sender<Result<bool, StoreError>>>,
    pub(super) checkpoints: Vec<CompletionSender>,
}

impl Batch {
    /// Returns the latest object for a key, including uncommitted writes in this commit group.
    ///
    /// If the record is stored in the value log, `without_values` is called first to try to build
    /// the object from the pointer record alone, which avoids reading the values.
    ///
    /// A corrupt record is returned as an empty object that is marked as partial. A write applied
    /// to that object uses a new actor ID, and its result is also marked as partial.
    pub(super) fn current_object(
        &self,
        store: &StoreInner,
        key: &Bytes,
        without_values: impl FnOnce(&PointerRecord) -> Option<Object>,
    ) -> Result<Option<Object>, StoreError> {
        let Some(stored) = self.stored_entry(store, Namespace::Records, key)? else {
            return Ok(None);
        };
        let mut found = stored.clone();
        if let Some(pointer_record) = record::decode_pointer_record(key, &stored) {
            if !self.memtable.records.contains_key(key)
                && let Some(enough) = without_values(&pointer_record)
            {
                return Ok(Some(enough));
            }
            found = self.latest_record(store, Namespace::Records, key)?.unwrap_or_default();
        }
        Ok(Some(record::decode(key, found).unwrap_or_else(|reason| {
            store.report_corrupt_record(key, &reason);
            store.unreadable.lock().record(key, &stored);
            Object::corrupt()
        })))
    }

    /// Returns the latest entry for a key in stored form: the record itself, or a pointer into the
    /// value log.
    pub(super) fn stored_entry(
        &self,
        store: &StoreInner,
        space: Namespace,
        key: &Bytes,
    ) -> Result<Option<Bytes>, StoreError> {
        let prefetched = || self.prefetched.get(key).filter(|_| space == Namespace::Records);
        match self.memtable.entries(space).get(key).or_else(prefetched) {
            Some(bytes) => Ok(Some(bytes.clone()).filter(|bytes| !bytes.is_empty())),
            None => store.stored_entry(space, key).map_err(|error| store.stop(&error)),
        }
    }

    pub(super) fn latest_record(
        &self,
        store: &StoreInner,
        space: Namespace,
        key: &Bytes,
    ) -> Result<Option<Bytes>, StoreError> {
        let _reading = store.segments.read_guard();
        let record =
            self.stored_entry(store, space, key)?.map(|stored| store.resolve_entry(key, stored));
        record.transpose().map_err(|error| store.stop(&error))
    }

    /// Builds a metadata-only update to a key's value-log pointer record, which avoids rewriting
    /// the values in `copy`. Returns `None` unless the stored record has the same siblings as
    /// `copy`. The caller must already have verified the stored record's integrity.
    pub(super) fn build_amendment(
        &self,
        store: &StoreInner,
        space: Namespace,
        key: &Bytes,
        copy: &Object,
    ) -> Result<Option<Bytes>, StoreError> {
        if !record::is_worth_amending(copy) {
            return Ok(None);
        }
        let stored = self.stored_entry(store, space, key)?;
        Ok(stored.and_then(|stored| {
            record::decode_pointer_record(key, &stored)?.encode_amendment_for(key, copy)
        }))
    }

    pub(super) fn put_record(&mut self, key: Bytes, value: Bytes, is_new: bool) {
        self.changed.push(key.clone());
        self.put_unreported(key, value, is_new);
    }

    /// Writes a record whose change is invisible to clients, so that watches ignore it.
    pub(super) fn put_unreported(&mut self, key: Bytes, value: Bytes, is_new: bool) {
        assert!(!value.is_empty(), "an empty record would remove its key");
        if is_new {
            let keys = &mut self.keys[shard_index(Namespace::Records, &key)];
            *keys = keys.wrapping_add(1);
        }
        self.write(Namespace::Records, key, value);
    }

    /// Adds the removal of `key` to this commit group. The record must exist.
    pub(super) fn remove(&mut self, key: Bytes) {
        let keys = &mut self.keys[shard_index(Namespace::Records, &key)];
        *keys = keys.wrapping_sub(1);
        self.write(Namespace::Records, key, Bytes::new());
    }

    pub(super) fn write(&mut self, space: Namespace, key: Bytes, value: Bytes) {
        let value_offset = self.log.push_record(space, &key, &value);
        let entry = Entry::Record { space, key, value };
        self.written.push((entry.clone(), value_offset));
        self.memtable.insert(entry);
    }

    /// Returns the hint totals for `target`, including the changes made by this group.
    pub(super) fn hint_totals(&mut self, store: &StoreInner, target: Uid) -> &mut HintTotals {
        let before = || store.hints.lock().get(&target).copied().unwrap_or_default();
        self.hints.entry(target).or_insert_with(before)
    }

    /// Returns the size of the hints for all target nodes. Every change to a target's size must
    /// also be applied to this sum.
    pub(super) fn all_hint_bytes(&mut self, store: &StoreInner) -> &mut u64 {
        let before = || store.hints.lock().values().map(|totals| totals.bytes).sum::<u64>();
        self.all_hint_bytes.get_or_insert_with(before)
    }

    pub(super) fn put_node_metadata(&mut self, name: &str, value: Bytes) {
        self.log.push_node_metadata(name, &value);
        self.written.push((Entry::NodeMetadata { name: name.to_owned(), value }, 0));
    }
}
