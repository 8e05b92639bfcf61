//! The writer's view of the store, which includes the writes that have not been published. Each job
//! sees the effects of all earlier jobs, and adds its own to the open commit group.

use super::early_read::{EarlyRead, StoredEntry};
use super::group::Group;
use super::hint_totals::{self, HintTotals};
use super::pending::{Change, PendingWrites, Write};
use super::state::StoreInner;
use crate::error::StoreError;
use crate::observed;
use crate::record::{self, LogRecord, PointerRecord};
use crate::shards::shard_index;
use crate::wal::{CommitGroup, Entry, Namespace};
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::version::object::Object;
use kvd_runtime::simulation;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Batch {
    /// The open commit group.
    pub(super) group: Group,
    /// The writes of the open group, and of the sealed groups that have not been published.
    pub(super) pending: PendingWrites,
    /// The published records that were read ahead for the current jobs. An empty record means an
    /// absent key.
    pub(super) prefetched: BTreeMap<Bytes, Bytes>,
    hint_totals: BTreeMap<Uid, HintTotals>,
    /// The target nodes whose hint totals the open group may have changed.
    changed_targets: BTreeSet<Uid>,
    /// The sum of the sizes in `hint_totals`, computed when a group first needs it.
    all_hint_bytes: Option<u64>,
}

impl Batch {
    pub(super) fn new(hint_totals: BTreeMap<Uid, HintTotals>) -> Self {
        Self {
            group: Group::default(),
            pending: PendingWrites::new(),
            prefetched: BTreeMap::new(),
            hint_totals,
            changed_targets: BTreeSet::new(),
            all_hint_bytes: None,
        }
    }

    /// Completes and returns the open group. The next group uses the empty `buffer`.
    pub(super) fn seal(&mut self, store: &StoreInner, buffer: CommitGroup) -> Group {
        for target in std::mem::take(&mut self.changed_targets) {
            let totals = self.hint_totals[&target];
            let (name, value) = hint_totals::encode_entry(target, totals);
            self.put_node_metadata(&name, value);
            self.group.hint_totals.insert(target, totals);
            if totals.is_empty() {
                self.hint_totals.remove(&target);
            }
        }
        self.all_hint_bytes = None;

        self.group.observed = simulation::is_active().then(|| self.describe_group(store));
        std::mem::replace(&mut self.group, Group { log: buffer, ..Group::default() })
    }

    fn describe_group(&self, store: &StoreInner) -> observed::Commit {
        let records = self.pending.newest(self.group.writes).map(|write| Entry::Record {
            space: write.space,
            key: write.key.clone(),
            value: write.record.bytes().clone(),
        });
        observed::Commit {
            entries: records.chain(self.group.node_metadata.iter().cloned()).collect(),
            ballot_floor: store.ballots.lock().floor,
        }
    }

    /// Returns the latest entry for a key in stored form: the record itself, or a pointer into the
    /// value log.
    pub(super) fn stored_entry(
        &self,
        store: &StoreInner,
        space: Namespace,
        key: &Bytes,
    ) -> Result<StoredEntry, StoreError> {
        let prefetched = || self.prefetched.get(key).filter(|_| space == Namespace::Records);
        match self.pending.get(space, key).or_else(prefetched) {
            Some(bytes) => Ok(Some(bytes.clone()).filter(|bytes| !bytes.is_empty())),
            None => store.stored_entry(space, key).map_err(|error| store.stop(&error)),
        }
    }

    /// Returns a record's stored key and latest entry. Reads the entry again if `read` is outdated.
    pub(super) fn complete_read(
        &self,
        store: &StoreInner,
        read: EarlyRead,
    ) -> Result<(Bytes, StoredEntry), StoreError> {
        let (key, entry) = read.validate(&self.pending);
        let entry = entry.map_or_else(|| self.stored_entry(store, Namespace::Records, &key), Ok)?;
        Ok((key, entry))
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

    /// Returns the latest object for a key, with its values. See [`load_object`].
    pub(super) fn current_object(
        &self,
        store: &StoreInner,
        key: &Bytes,
    ) -> Result<Option<Object>, StoreError> {
        load_object(store, key, self.stored_entry(store, Namespace::Records, key)?.as_ref(), |_| {
            None
        })
    }

    pub(super) fn put_record(
        &mut self,
        key: Bytes,
        record: LogRecord,
        is_new: bool,
        change: Change,
    ) {
        assert!(!record.bytes().is_empty(), "an empty record would remove its key");
        if is_new {
            let keys = &mut self.group.key_changes[shard_index(Namespace::Records, &key)];
            *keys = keys.wrapping_add(1);
        }
        self.push(Namespace::Records, key, record, change);
    }

    /// Removes the record of `key`, which must exist.
    pub(super) fn remove_record(&mut self, key: Bytes, change: Change) {
        let keys = &mut self.group.key_changes[shard_index(Namespace::Records, &key)];
        *keys = keys.wrapping_sub(1);
        self.push(Namespace::Records, key, LogRecord::default(), change);
    }

    /// Writes a hint, or removes it if `record` is empty.
    pub(super) fn put_hint(&mut self, key: Bytes, record: LogRecord) {
        self.push(Namespace::Hints, key, record, Change::Unreported);
    }

    /// Appends an existing record or hint to the log again.
    pub(super) fn rewrite(&mut self, space: Namespace, key: Bytes, bytes: Bytes) {
        let record = LogRecord::from_bytes(&key, bytes);
        self.push(space, key, record, Change::Unreported);
    }

    fn push(&mut self, space: Namespace, key: Bytes, record: LogRecord, change: Change) {
        let offset = self.group.log.push_record(space, &key, record.bytes());
        self.group.writes += 1;
        self.pending.push(Write { space, key, record, offset, change });
    }

    pub(super) fn put_node_metadata(&mut self, name: &str, value: Bytes) {
        self.group.log.push_node_metadata(name, &value);
        self.group.node_metadata.push(Entry::NodeMetadata { name: name.to_owned(), value });
    }

    /// Returns the hint totals for `target`, which the open group will persist.
    pub(super) fn hint_totals(&mut self, target: Uid) -> &mut HintTotals {
        self.changed_targets.insert(target);
        self.hint_totals.entry(target).or_default()
    }

    /// Returns the size of the hints for all target nodes. Every change to a target's size must
    /// also be applied to this sum.
    pub(super) fn all_hint_bytes(&mut self) -> &mut u64 {
        let sum = || self.hint_totals.values().map(|totals| totals.bytes).sum::<u64>();
        self.all_hint_bytes.get_or_insert_with(sum)
    }
}

/// Decodes the object of a key's latest entry. The entry is live, so its log segment cannot be recycled.
///
/// If the record is stored in the value log, `without_values` is called first to try to build the
/// object from the pointer record alone, which avoids reading the values.
///
/// A corrupt record is returned as an empty object that is marked as partial. A write applied to that
/// object uses a new actor ID, and its result is also marked as partial.
pub(super) fn load_object(
    store: &StoreInner,
    key: &Bytes,
    entry: Option<&Bytes>,
    without_values: impl FnOnce(&PointerRecord) -> Option<Object>,
) -> Result<Option<Object>, StoreError> {
    let Some(entry) = entry else { return Ok(None) };
    if let Some(object) =
        record::decode_pointer_record(key, entry).as_ref().and_then(without_values)
    {
        return Ok(Some(object));
    }

    let found = store.resolve_entry(key, entry.clone()).map_err(|error| store.stop(&error))?;
    Ok(Some(record::decode(key, found).unwrap_or_else(|reason| {
        store.report_corrupt_record(key, &reason);
        store.corruption.unreadable.lock().record(key, entry);
        Object::corrupt()
    })))
}
