//! Tests of the usage counts, which must match a full scan however writes and scan steps interleave.

use super::{make_key, open_store, put};
use kvd_core::id::KeyspaceId;
use kvd_core::placement::history::PartitionSet;
use kvd_runtime::clock;

#[test]
fn count_matches_a_full_scan_if_records_change_while_they_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let keyspace = KeyspaceId::from_name("default");
    let mut request = 0;
    let mut write = |key: usize| {
        request += 1;
        put(
            &store,
            &key.to_string(),
            &"v".repeat(if key.is_multiple_of(9) { 5000 } else { 9 }),
            request,
        );
    };
    (0..100).for_each(&mut write);
    store.inner.request_checkpoint().blocking_recv().unwrap().unwrap();

    let partitions = PartitionSet::from_sorted(3, [0, 1, 2, 3, 4, 6, 7]).unwrap();
    store.select_counted_keyspaces([(keyspace, partitions.clone())].into());
    let mut keys = (0..).map(|step| step * 7 % 150);
    while store.count_next_records(keyspace).unwrap() {
        let counted = store.counted_usage(clock::now_ms());
        let scanned =
            store.sample_keyspace(keyspace, &partitions, usize::MAX, clock::now_ms()).unwrap();
        assert!(counted.complete.is_empty());
        assert!((1..=scanned.usage.bytes).contains(&counted.partial[&keyspace].usage.bytes));
        keys.by_ref().take(10).for_each(&mut write);
    }
    keys.take(20).for_each(&mut write);
    let removed = make_key("9");
    let (_, digest) = store.horizon(&removed).unwrap().unwrap();
    store.drop_copies(vec![(removed, digest)]).blocking_recv().unwrap().unwrap();

    let scanned =
        store.sample_keyspace(keyspace, &partitions, usize::MAX, clock::now_ms()).unwrap();
    assert!(scanned.through.is_none() && scanned.usage.keys > 100);
    assert_eq!(store.counted_usage(clock::now_ms()).complete[&keyspace].usage, scanned.usage);
}
