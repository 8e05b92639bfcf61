//! The last stage of the write pipeline, which makes a durable commit group visible to readers.

use super::group::Group;
use super::pending::{Change, PendingWrites, Write};
use super::state::StoreInner;
use crate::error::StoreError;
use crate::observed;
use crate::record::{self, LogLocation};
use crate::wal::Namespace;
use kvd_runtime::simulation;
use std::sync::atomic::Ordering;

/// Publishes the oldest unpublished group, which was appended at `location`.
pub(super) fn publish(
    store: &StoreInner,
    pending: &mut PendingWrites,
    group: &mut Group,
    location: LogLocation,
) -> Result<(), StoreError> {
    store.check_running()?; // an earlier group may have been published only in part
    simulation::observe(|| observed::Publication);
    publish_writes(store, pending.take_oldest(group.writes), location)?;
    store.progress.published_writes.store(pending.published().0, Ordering::Release);

    let memtables = store.memtables.load();
    group.node_metadata.drain(..).for_each(|entry| memtables.active.insert(entry));
    store.retirement_candidates.add(group.retirement_candidates.drain(..));
    for (keys, change) in store.progress.keys.iter().zip(group.key_changes) {
        keys.fetch_add(change, Ordering::Relaxed);
    }
    publish_hint_counts(store, group);
    Ok(())
}

fn publish_writes(
    store: &StoreInner,
    writes: impl Iterator<Item = Write>,
    group_location: LogLocation,
) -> Result<(), StoreError> {
    let memtable = &store.memtables.load_full().active;
    let mut usage_counts = store.usage_counts.lock();
    let observer = store.rules.write_observer.read();

    for Write { space, key, record, offset, change } in writes {
        let location = LogLocation { offset: group_location.offset + offset, ..group_location };
        let value = record.into_database_entry(&key, location);
        let parsed = record::parse_key(&key).filter(|_| space == Namespace::Records);
        let Some((token, keyspace, _)) = parsed else {
            memtable.insert_record(space, &key, value);
            continue;
        };

        let read_old = || store.stored_entry(space, &key);
        usage_counts.apply(keyspace, &key, &value, read_old).map_err(|error| store.stop(&error))?;
        let is_removal = value.is_empty();
        memtable.insert_record(space, &key, value);

        if change == Change::Reported {
            store.changes.report(token, key);
        }
        if let Some(observer) = observer.as_ref().filter(|_| !is_removal) {
            observer(keyspace, token);
        }
    }
    Ok(())
}

fn publish_hint_counts(store: &StoreInner, group: &mut Group) {
    if group.hint_totals.is_empty() {
        return;
    }
    let mut totals = store.hints.totals.lock();
    totals.append(&mut group.hint_totals);
    totals.retain(|_, totals| !totals.is_empty());

    if !group.hint_changes.is_empty() {
        let mut arcs = store.hints.arcs.lock();
        group.hint_changes.iter().for_each(|change| arcs.apply(change));
        arcs.retain_targets(&totals);
    }
}
