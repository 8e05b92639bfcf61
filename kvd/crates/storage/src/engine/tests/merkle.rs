//! Tests of the Merkle tree and the tombstone index after checkpoints.

use super::{drop_and_wait, make_key, open_store, put};
use crate::engine::Store;
use crate::record;
use crate::wal::{Entry, Namespace};
use bytes::Bytes;
use kvd_core::id::{KeyspaceId, RequestId};
use kvd_core::repair::merkle::{self, Digest, LEAVES, Leaf, Span};
use kvd_core::version::object::{Record, WriteIntent};
use kvd_core::version::vector::Actor;
use proto_base::token::Token;
use std::collections::BTreeMap;

#[test]
fn corrupt_copy_changes_the_merkle_hash_and_can_be_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    put(&store, "k", "precious", 1);
    let keyspace = KeyspaceId::from_name("default");
    let whole = [Span { first: 0, leaves: LEAVES }];
    let checkpoint = || store.checkpoint().blocking_recv().unwrap().unwrap();
    checkpoint();
    let healthy = store.merkle_hashes(keyspace, &whole).unwrap();
    let stored_key = record::build_stored_key(&make_key("k"));
    let mut bytes = store.inner.read_record(&stored_key).unwrap().unwrap().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    let record = Entry::Record {
        space: Namespace::Records,
        key: stored_key.clone().into(),
        value: bytes.into(),
    };
    store.inner.memtables.load().active.insert(record);
    checkpoint();
    let damaged = store.merkle_hashes(keyspace, &whole).unwrap();
    assert!(damaged != healthy && damaged != [0]);
    let page = store.scan(keyspace, &(Token(0), Bytes::new()), Token(u128::MAX), &[], 9).unwrap();
    let [(_, copy)] = &page.entries[..] else { panic!("{page:?}") };
    assert!(copy.is_partial() && copy.clock().is_empty());
    let dropped = store.drop_copies(vec![(make_key("k"), Digest::from_object(&stored_key, copy))]);
    dropped.blocking_recv().unwrap().unwrap();
    checkpoint();
    assert_eq!(store.merkle_hashes(keyspace, &whole).unwrap(), [0]);
    assert_eq!((store.read(&make_key("k")), store.stats().keys), (Ok(None), 0));
}

#[test]
fn listed_tombstone_is_collected_only_if_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let delete = |name: &str, request| {
        let record = Record {
            value: None,
            request: RequestId(request),
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        let intent = WriteIntent::new(None, record);
        let (_, synced) = store.coordinate(make_key(name), intent, None, 1000, Actor(5));
        synced.blocking_recv().unwrap().unwrap();
    };
    for (i, name) in ["a", "b", "c"].into_iter().enumerate() {
        put(&store, name, "v", i as u128 + 1);
    }
    delete("a", 11);
    delete("b", 12);
    let checkpoint = || store.checkpoint().blocking_recv().unwrap().unwrap();
    let listed = || {
        checkpoint();
        let mut keys = store.list_tombstones(None, 9).unwrap();
        keys.sort_by_key(|key| key.bytes().clone());
        keys
    };
    assert_eq!(listed(), [make_key("a"), make_key("b")]);
    let digest = |name| {
        let copy = store.read(&make_key(name)).unwrap().unwrap();
        Digest::from_object(&record::build_stored_key(&make_key(name)), &copy)
    };
    let collect = |name, digest| {
        store.collect_tombstones(vec![(make_key(name), digest)]).blocking_recv().unwrap().unwrap()
    };
    let (a, b, c) = (digest("a"), digest("b"), digest("c"));
    put(&store, "b", "again", 20);
    collect("a", a);
    collect("b", b);
    collect("c", c);
    assert!(store.read(&make_key("a")).unwrap().is_none());
    assert_eq!(store.stats().keys, 2);
    assert_eq!(listed(), []);
    assert!(
        store.read(&make_key("a")).unwrap().is_none(),
        "the key must also be removed from the database"
    );
    assert_eq!(store.read(&make_key("b")).unwrap().unwrap().live_values(0).len(), 1);
    assert_eq!(store.read(&make_key("c")).unwrap().unwrap().live_values(0).len(), 1);
    let whole = Span { first: 0, leaves: LEAVES };
    let rest: Vec<_> =
        ["b", "c"].map(|name| (Span::leaf_of(make_key(name).token()).first, digest(name))).into();
    let mut leaves: BTreeMap<u32, Leaf> = BTreeMap::new();
    rest.iter()
        .for_each(|(leaf_index, digest)| leaves.entry(*leaf_index).or_default().add(*digest));
    let expected = merkle::compute_span_hashes(&[whole], leaves);
    assert_eq!(store.merkle_hashes(KeyspaceId::from_name("default"), &[whole]).unwrap(), expected);
}

#[test]
fn merkle_tree_matches_the_stored_records() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    for round in 0..3 {
        for i in 0..40 {
            put(&store, &format!("k{i}"), "v", round * 100 + i + 1);
        }
        store.checkpoint().blocking_recv().unwrap().unwrap();
    }
    let keyspace = KeyspaceId::from_name("default");
    let whole = [Span { first: 0, leaves: LEAVES }];
    let computed = |store: &Store| {
        let mut leaves: BTreeMap<u32, Leaf> = BTreeMap::new();
        for i in 0..40 {
            let key = make_key(&format!("k{i}"));
            let leaf_index = Span::leaf_of(key.token()).first;
            let listed = store.list_digests(keyspace, leaf_index, None, None).unwrap();
            let (_, digest) = listed.records.iter().find(|(k, _)| k == key.bytes()).unwrap();
            leaves.entry(leaf_index).or_default().add(*digest);
        }
        merkle::compute_span_hashes(&whole, leaves)
    };
    assert_eq!(store.merkle_hashes(keyspace, &whole).unwrap(), computed(&store));
    // Replaying the log over already applied records must not change the tree.
    put(&store, "k0", "more", 1000);
    drop_and_wait(directory, store);
    let (_directory, store) = open_store(dir.path());
    store.checkpoint().blocking_recv().unwrap().unwrap();
    assert_eq!(store.merkle_hashes(keyspace, &whole).unwrap(), computed(&store));
    let leaf_indexes: Vec<u32> =
        (0..40).map(|i| Span::leaf_of(make_key(&format!("k{i}")).token()).first).collect();
    assert_eq!(store.verify_leaves(keyspace, &leaf_indexes).unwrap(), 0);
}

#[test]
fn leaf_digests_are_complete_and_stay_within_the_leaf() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let names: Vec<String> = (0..200).map(|i| format!("k{i}")).collect();
    for name in &names {
        put(&store, name, "v", 1);
    }
    let keyspace = KeyspaceId::from_name("default");
    for name in &names {
        let key = make_key(name);
        let leaf_index = Span::leaf_of(key.token()).first;
        let listed = store.list_digests(keyspace, leaf_index, None, None).unwrap();
        assert!(listed.records.iter().any(|(listed, _)| listed == key.bytes()), "{name}");
        if let Some(before) = leaf_index.checked_sub(1) {
            assert_eq!(
                store.list_digests(keyspace, before, Some(&key), None).unwrap(),
                Default::default()
            );
        }
    }
    assert_eq!(store.list_digests(keyspace, LEAVES - 1, None, None).unwrap(), Default::default());
}

#[test]
fn hash_of_a_single_leaf_includes_unflushed_writes() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let leaf = [Span::leaf_of(make_key("k").token())];
    let hash = || store.merkle_hashes(KeyspaceId::from_name("default"), &leaf).unwrap();
    for request in 1..3 {
        let before = hash();
        put(&store, "k", "v", request);
        let unflushed = hash();
        store.checkpoint().blocking_recv().unwrap().unwrap();
        assert!(unflushed != before && unflushed == hash());
    }
}
