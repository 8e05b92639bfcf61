//! Tests of damage in pages whose checksums are valid, as an older release leaves it after copying a
//! damaged page. The tests create it through redb.

use super::{drop_and_wait, make_key, open_store, put};
use crate::engine::Store;
use crate::error::StoreError;
use crate::record::build_stored_key;
use crate::shards::{shard_file_name, shard_index};
use crate::wal::Namespace;
use kvd_core::membership::data_loss::Marker;
use kvd_core::repair::merkle::Span;
use redb::{Database, ReadableTable, Table, TableDefinition};
use std::path::Path;

type ByteTable<'a> = Table<'a, &'static [u8], &'static [u8]>;

/// Creates a store with the key `k`, and lets `change` modify a table of that key's shard.
fn make_changed_store(
    dir: &Path,
    table: &str,
    change: impl FnOnce(&mut ByteTable<'_>, Vec<u8>, Vec<u8>),
) {
    let (mut directory, store) = open_store(dir);
    put(&store, "k", "precious", 1);
    directory.record_clean_shutdown(store.close().unwrap()).unwrap();
    drop_and_wait(directory, store);

    let shard = shard_file_name(shard_index(Namespace::Records, &build_stored_key(&make_key("k"))));
    let database = Database::open(dir.join("store").join(shard)).unwrap();
    let transaction = database.begin_write().unwrap();
    let mut table: ByteTable<'_> = transaction.open_table(TableDefinition::new(table)).unwrap();
    let first =
        table.first().unwrap().map(|(key, value)| (key.value().to_vec(), value.value().to_vec()));
    let (key, value) = first.unwrap();
    change(&mut table, key, value);
    drop(table);
    transaction.commit().unwrap();
}

fn verify(store: &Store) -> Result<u64, StoreError> {
    Ok(store.verify_span(Span::leaf_of(make_key("k").token()))?.corrected_leaves)
}

#[test]
fn missing_record_or_damaged_key_is_recorded_as_a_loss() {
    for keeps_damaged_key in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        make_changed_store(dir.path(), "records", |table, mut key, value| {
            table.remove(&key[..]).unwrap();
            *key.last_mut().unwrap() ^= 1;
            if keeps_damaged_key {
                table.insert(&key[..], &value[..]).unwrap();
            }
        });
        let (directory, store) = open_store(dir.path());
        assert!(!directory.has_lost_data());
        assert!(matches!(verify(&store), Err(StoreError::Stopped(_))));
        drop_and_wait(directory, store);

        let (directory, store) = open_store(dir.path());
        assert!(directory.has_lost_data() && store.damage().is_set(Marker::Unconfirmed));
        assert_eq!((verify(&store), store.stats().keys), (Ok(0), 0));
    }
}

#[test]
fn flipped_bit_in_a_leaf_is_corrected_without_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    make_changed_store(dir.path(), "tree", |table, key, mut value| {
        value[5] ^= 8;
        table.insert(&key[..], &value[..]).unwrap();
    });
    let (_directory, store) = open_store(dir.path());
    assert_eq!([verify(&store), verify(&store)], [Ok(1), Ok(0)]);
}
