//! Tests of the Merkle tree and the tombstone index after checkpoints.

use super::{key, let_go, open, put};
use crate::engine::Store;
use crate::locks::write;
use crate::record;
use crate::wal::{Entry, Space};
use bytes::Bytes;
use kvd_core::id::{KeyspaceId, RequestId};
use kvd_core::repair::merkle::{self, Digest, LEAVES, Leaf, Span};
use kvd_core::version::object::{Intent, Record};
use kvd_core::version::vector::Actor;
use proto_base::token::Token;
use std::collections::BTreeMap;

#[test]
fn a_damaged_copy_is_in_the_tree_as_one_unlike_all_others_and_can_be_given_up() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open(dir.path());
    put(&store, "k", "precious", 1);
    let keyspace = KeyspaceId::of("default");
    let whole = [Span { first: 0, leaves: LEAVES }];
    let checkpoint = || store.checkpoint().blocking_recv().unwrap().unwrap();
    checkpoint();
    let healthy = store.sums(keyspace, &whole).unwrap();
    let stored_key = record::stored_key(&key("k"));
    let mut bytes = store.inner.record(&stored_key).unwrap().unwrap().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    let record = Entry::Record {
        space: Space::Records,
        key: stored_key.clone().into(),
        value: bytes.into(),
    };
    write(&store.inner.memtables).active.insert(record);
    checkpoint();
    let damaged = store.sums(keyspace, &whole).unwrap();
    assert!(damaged != healthy && damaged != [0]);
    let page = store.scan(keyspace, &(Token(0), Bytes::new()), Token(u128::MAX), &[], 9).unwrap();
    let [(_, copy)] = &page.entries[..] else { panic!("{page:?}") };
    assert!(copy.is_partial() && copy.clock().is_empty());
    let given_up = store.give_up(key("k"), Digest::of(&stored_key, copy));
    given_up.blocking_recv().unwrap().unwrap();
    checkpoint();
    assert_eq!(store.sums(keyspace, &whole).unwrap(), [0]);
    assert_eq!((store.read(&key("k")), store.facts().keys), (Ok(None), 0));
}

#[test]
fn a_tombstone_is_listed_and_reaped_only_as_it_was_seen() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open(dir.path());
    let delete = |name: &str, request| {
        let record = Record {
            value: None,
            request: RequestId(request),
            checksum: 0,
            rank: None,
            ends_ms: None,
        };
        let intent = Intent::new(None, record);
        let (_, synced) = store.coordinate(key(name), intent, None, 1000, Actor(5));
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
        let mut keys = store.tombstones(None, 9).unwrap();
        keys.sort_by_key(|key| key.bytes().clone());
        keys
    };
    assert_eq!(listed(), [key("a"), key("b")]);
    let digest = |name| {
        let copy = store.read(&key(name)).unwrap().unwrap();
        Digest::of(&record::stored_key(&key(name)), &copy)
    };
    let reap = |name, digest| store.reap(key(name), digest).blocking_recv().unwrap().unwrap();
    let (a, b, c) = (digest("a"), digest("b"), digest("c"));
    put(&store, "b", "again", 20);
    reap("a", a);
    reap("b", b);
    reap("c", c);
    assert!(store.read(&key("a")).unwrap().is_none());
    assert_eq!(store.facts().keys, 2);
    assert_eq!(listed(), []);
    assert!(store.read(&key("a")).unwrap().is_none(), "the key must also be removed from the database");
    assert_eq!(store.read(&key("b")).unwrap().unwrap().live(0).len(), 1);
    assert_eq!(store.read(&key("c")).unwrap().unwrap().live(0).len(), 1);
    let whole = Span { first: 0, leaves: LEAVES };
    let rest: Vec<_> =
        ["b", "c"].map(|name| (Span::leaf_of(key(name).token()).first, digest(name))).into();
    let mut leaves: BTreeMap<u32, Leaf> = BTreeMap::new();
    rest.iter().for_each(|(place, digest)| leaves.entry(*place).or_default().add(*digest));
    let expected = merkle::sums(&[whole], leaves);
    assert_eq!(store.sums(KeyspaceId::of("default"), &[whole]).unwrap(), expected);
}

#[test]
fn the_tree_of_a_store_is_that_of_its_records() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open(dir.path());
    for round in 0..3 {
        for i in 0..40 {
            put(&store, &format!("k{i}"), "v", round * 100 + i + 1);
        }
        store.checkpoint().blocking_recv().unwrap().unwrap();
    }
    let keyspace = KeyspaceId::of("default");
    let whole = [Span { first: 0, leaves: LEAVES }];
    let reckoned = |store: &Store| {
        let mut leaves: BTreeMap<u32, Leaf> = BTreeMap::new();
        for i in 0..40 {
            let key = key(&format!("k{i}"));
            let place = Span::leaf_of(key.token()).first;
            let listed = store.digests(keyspace, place, (None, None)).unwrap();
            let (_, digest) = listed.records.iter().find(|(k, _)| k == key.bytes()).unwrap();
            leaves.entry(place).or_default().add(*digest);
        }
        merkle::sums(&whole, leaves)
    };
    assert_eq!(store.sums(keyspace, &whole).unwrap(), reckoned(&store));
    // Replaying the log over already applied records must not change the tree.
    put(&store, "k0", "more", 1000);
    let_go(directory, store);
    let (_directory, store) = open(dir.path());
    store.checkpoint().blocking_recv().unwrap().unwrap();
    assert_eq!(store.sums(keyspace, &whole).unwrap(), reckoned(&store));
    let places: Vec<u32> =
        (0..40).map(|i| Span::leaf_of(key(&format!("k{i}")).token()).first).collect();
    assert_eq!(store.set_leaves_right(keyspace, &places).unwrap(), 0);
}

#[test]
fn a_leaf_is_listed_to_its_end_and_after_a_key_beyond_it_there_is_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open(dir.path());
    let names: Vec<String> = (0..200).map(|i| format!("k{i}")).collect();
    for name in &names {
        put(&store, name, "v", 1);
    }
    let keyspace = KeyspaceId::of("default");
    for name in &names {
        let key = key(name);
        let place = Span::leaf_of(key.token()).first;
        let listed = store.digests(keyspace, place, (None, None)).unwrap();
        assert!(listed.records.iter().any(|(listed, _)| listed == key.bytes()), "{name}");
        if let Some(before) = place.checked_sub(1) {
            assert_eq!(
                store.digests(keyspace, before, (Some(&key), None)).unwrap(),
                Default::default()
            );
        }
    }
    assert_eq!(store.digests(keyspace, LEAVES - 1, (None, None)).unwrap(), Default::default());
}
