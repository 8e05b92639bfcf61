//! Tests of storing, counting, dropping and rejecting hints.

use super::{drop_and_wait, make_key, open_store, put};
use crate::engine::Store;
use crate::error::StoreError;
use crate::record;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::Object;
use kvd_runtime::clock;

#[test]
fn hints_can_be_merged_listed_and_conditionally_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    for i in 0..30 {
        put(&store, &format!("k{i}"), "v", i + 1);
    }
    let (one, two) = (Uid(1), Uid(2));
    let copy = |i: u32| {
        (make_key(&format!("k{i}")), store.read(&make_key(&format!("k{i}"))).unwrap().unwrap())
    };
    let keep = |target, i| {
        let (key, object) = copy(i);
        store.store_hint(target, key, object, 7).blocking_recv().unwrap()
    };
    (0..20).for_each(|i| keep(one, i).unwrap());
    (20..30).for_each(|i| keep(two, i).unwrap());
    keep(one, 0).unwrap(); // a duplicate hint
    let totals = store.hint_totals();
    assert_eq!((totals[&one].keys, totals[&two].keys, totals[&one].since_ms), (20, 10, 7));

    let all = |store: &Store, target| {
        let (mut seen, mut after): (Vec<Key>, Option<Key>) = (Vec::new(), None);
        loop {
            let page = store.list_hints(target, after.as_ref(), 3).unwrap();
            let Some((last, _)) = page.last() else { return seen };
            after = Some(last.clone());
            seen.extend(page.into_iter().map(|(key, _)| key));
        }
    };
    assert_eq!((all(&store, one).len(), all(&store, two).len()), (20, 10));
    store.checkpoint().blocking_recv().unwrap().unwrap();

    // The hint changed after it was read for delivery, so it must not be dropped.
    let (k0, delivered) = copy(0);
    let stored = record::build_stored_key(&k0);
    put(&store, "k0", "newer", 99);
    keep(one, 0).unwrap();
    let drop_as = |key: &Key, object: &Object| {
        let digest = Digest::from_object(&record::build_stored_key(key), object);
        store.drop_hint(one, key.clone(), Some(digest)).blocking_recv().unwrap().unwrap();
    };
    drop_as(&k0, &delivered);
    assert_eq!(store.read_hint(one, &k0).unwrap().unwrap().live_values(0).len(), 2);
    for i in 1..20 {
        let (key, object) = copy(i);
        drop_as(&key, &object);
    }
    assert_eq!(all(&store, one), std::slice::from_ref(&k0));
    drop_and_wait(directory, store); // simulates kill -9
    let (_directory, store) = open_store(dir.path());
    assert_eq!(store.hint_totals()[&one].keys, 1);
    let kept = store.read_hint(one, &k0).unwrap().unwrap();
    let digest = Digest::from_object(&stored, &kept);
    store.drop_hint(one, k0, Some(digest)).blocking_recv().unwrap().unwrap();
    assert!(!store.hint_totals().contains_key(&one));
    assert_eq!(all(&store, two).len(), 10);
}

#[test]
fn hints_are_counted_by_arc_and_recounted_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    let keep = |store: &Store, target, i: u32, now_ms| {
        put(store, &format!("k{i}"), "v", i as u128 + 1);
        let key = make_key(&format!("k{i}"));
        let copy = store.read(&key).unwrap().unwrap();
        store.store_hint(target, key, copy, now_ms).blocking_recv().unwrap().unwrap();
    };
    (0..700).for_each(|i| keep(&store, Uid(1), i, 7));
    (700..720).for_each(|i| keep(&store, Uid(2), i, 8));
    store.drop_hint(Uid(1), make_key("k0"), None).blocking_recv().unwrap().unwrap();
    let sums = |store: &Store| {
        let (totals, arcs) = store.hint_counts_by_arc();
        for (target, arcs) in &arcs {
            let keys: u64 = arcs.values().map(|kept| kept.keys).sum();
            let bytes: u64 = arcs.values().map(|kept| kept.bytes).sum();
            assert_eq!((keys, bytes), (totals[target].keys, totals[target].bytes));
        }
        arcs
    };
    let before = sums(&store);
    assert_eq!(before.len(), 2);
    assert!(before[&Uid(1)].len() > 300, "the keys should be spread across the ring");

    drop_and_wait(directory, store); // simulates kill -9
    let (_directory, store) = open_store(dir.path());
    assert!(sums(&store).is_empty(), "no arcs are reported before the startup scan completes");
    let count = || store.count_hints().blocking_recv().unwrap().unwrap();
    assert!(count(), "the scan should need more than one page");
    // Add and drop hints on both sides of the scan position.
    (800..840).for_each(|i| keep(&store, Uid(1), i, 9));
    (1..40).for_each(|i| {
        let dropped = store.drop_hint(Uid(1), make_key(&format!("k{i}")), None);
        dropped.blocking_recv().unwrap().unwrap();
    });
    while count() {}
    let after = sums(&store);
    assert_eq!(after[&Uid(2)], before[&Uid(2)]);
    assert_eq!(store.hint_totals()[&Uid(1)].keys, 700);
}

#[test]
fn hint_over_the_size_limit_is_rejected_and_the_overflow_is_persisted() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    put(&store, "k", &"x".repeat(600 << 10), 1);
    let copy = store.read(&make_key("k")).unwrap().unwrap();
    let keep = |store: &Store, name| {
        store.store_hint(Uid(1), make_key(name), copy.clone(), 7).blocking_recv().unwrap()
    };
    keep(&store, "a").unwrap();
    assert_eq!(keep(&store, "b"), Err(StoreError::HintsFull));
    store.close();
    drop_and_wait(directory, store);
    let (_directory, store) = open_store(dir.path());
    let totals = store.hint_totals()[&Uid(1)];
    assert_eq!((totals.keys, totals.overflowed), (1, true));
    store.drop_hint(Uid(1), make_key("a"), None).blocking_recv().unwrap().unwrap();
    assert!(store.hint_totals()[&Uid(1)].overflowed, "the target still lacks the rejected write");
    store.clear_overflow(Uid(1)).blocking_recv().unwrap().unwrap();
    assert!(store.hint_totals().is_empty());
    // Discarding hints also sets the overflow flag.
    let before = clock::now();
    store.record_overflow(Uid(1)).blocking_recv().unwrap().unwrap();
    let totals = store.hint_totals()[&Uid(1)];
    assert_eq!((totals.keys, totals.overflowed), (0, true));
    assert!(store.overflowed_at(Uid(1)) >= before);
}

#[test]
fn node_wide_limit_covers_the_hints_of_all_targets() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    put(&store, "k", &"x".repeat(600 << 10), 1);
    let copy = store.read(&make_key("k")).unwrap().unwrap();
    let submit =
        |store: &Store, target| store.store_hint(Uid(target), make_key("k"), copy.clone(), 7);
    let results = [1, 2, 3, 4].map(|it| submit(&store, it)).map(|it| it.blocking_recv().unwrap());
    assert_eq!(results, [Ok(()), Ok(()), Ok(()), Err(StoreError::AllHintsFull)]);
    store.close();
    drop_and_wait(directory, store);
    let (_directory, store) = open_store(dir.path());
    let totals = store.hint_totals();
    assert!(totals[&Uid(4)].overflowed && !totals[&Uid(3)].overflowed);
    assert_eq!(submit(&store, 4).blocking_recv().unwrap(), Err(StoreError::AllHintsFull));
    drop(store.drop_hint(Uid(1), make_key("k"), None));
    assert_eq!(submit(&store, 4).blocking_recv().unwrap(), Ok(()));
}

#[test]
fn hint_targets_are_found_without_the_totals() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    assert_eq!(store.hint_targets(), Ok(Vec::new()));
    put(&store, "k", "v", 1);
    let copy = store.read(&make_key("k")).unwrap().unwrap();
    // Different keys put the targets in different shards.
    let key_of = |target: Uid| make_key(&format!("k{}", target.0));
    let mut targets: Vec<Uid> = (0..12).chain([u128::MAX]).map(Uid).collect();
    for &target in &targets {
        store.store_hint(target, key_of(target), copy.clone(), 7).blocking_recv().unwrap().unwrap();
        if target == Uid(8) {
            store.checkpoint().blocking_recv().unwrap().unwrap();
        }
    }
    store.inner.hints.totals.lock().clear();
    assert_eq!(store.hint_targets().unwrap(), targets);
    for target in [targets.remove(10), targets.remove(3)] {
        store.drop_hint(target, key_of(target), None).blocking_recv().unwrap().unwrap();
    }
    assert_eq!(store.hint_targets().unwrap(), targets);
    store.checkpoint().blocking_recv().unwrap().unwrap();
    assert_eq!(store.hint_targets().unwrap(), targets);
}
