//! Tests that scans return every record of a keyspace, even when other keyspaces are interleaved
//! with it.

use super::{make_key, open_store, put};
use bytes::Bytes;
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::quorum::scan::Page;
use proto_base::token::Token;

#[test]
fn scan_pages_through_one_keyspace_in_token_order() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let names: Vec<String> = (0..50).map(|i| format!("key{i}")).collect();
    for (i, name) in names.iter().enumerate() {
        put(&store, name, "v", i as u128 + 1);
    }
    let elsewhere = Key::new(KeyspaceId::from_name("other"), Bytes::from_static(b"key1")).unwrap();
    let copy = store.read(&make_key("key1")).unwrap().unwrap();
    store.merge(elsewhere, copy).blocking_recv().unwrap().unwrap();

    let keyspace = KeyspaceId::from_name("default");
    let (mut from, mut seen) = ((Token(0), Bytes::new()), Vec::new());
    loop {
        let page = store.scan(keyspace, &from, Token(u128::MAX), b"key", 7).unwrap();
        assert!(page.entries.len() <= 7);
        seen.extend(page.entries.into_iter().map(|(key, _)| key));
        match page.through {
            Some(position) => from = position,
            None => break,
        }
    }
    let mut expected: Vec<Bytes> = names.into_iter().map(Bytes::from).collect();
    expected.sort_by_key(|key| Token::of(key));
    assert_eq!(seen, expected);
    assert_eq!(
        store
            .scan(keyspace, &(Token(0), Bytes::new()), Token(u128::MAX), b"key4", 99)
            .unwrap()
            .entries
            .len(),
        11
    );
}

#[test]
fn page_ending_in_another_keyspace_does_not_skip_keys() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let ids = [KeyspaceId(1), KeyspaceId(u64::MAX)];
    put(&store, "seed", "v", 1);
    let copy = store.read(&make_key("seed")).unwrap().unwrap();
    for i in 0..20 {
        for id in ids {
            let key = Key::new(id, Bytes::from(format!("k{i}"))).unwrap();
            store.merge(key, copy.clone()).blocking_recv().unwrap().unwrap();
        }
    }
    for id in ids {
        let (mut from, mut seen) = ((Token(0), Bytes::new()), 0);
        loop {
            let page = store.scan(id, &from, Token(u128::MAX), b"", 1).unwrap();
            seen += page.entries.len();
            match page.through {
                Some(position) => from = position,
                None => break,
            }
        }
        assert_eq!(seen, 20);
    }
}

#[test]
fn scan_finds_a_small_keyspace_among_large_ones() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    put(&store, "seed", "v", 1);
    let copy = store.read(&make_key("seed")).unwrap().unwrap();
    let fill = |id: KeyspaceId, numbers: std::ops::Range<u32>| {
        let key = |number| Key::new(id, Bytes::from(format!("k{number}"))).unwrap();
        let stored = numbers.map(|number| store.merge(key(number), copy.clone()));
        let stored: Vec<_> = stored.collect();
        stored.into_iter().for_each(|stored| stored.blocking_recv().unwrap().unwrap());
    };
    let [before, ours, after, none] = [1, 5, 9, 7].map(KeyspaceId);
    fill(before, 0..1500);
    fill(ours, 0..8);
    store.checkpoint().blocking_recv().unwrap().unwrap();
    fill(after, 0..1500);
    fill(ours, 8..16);

    let mut expected: Vec<Bytes> = (0..16).map(|number| format!("k{number}").into()).collect();
    expected.sort_by_key(|key| Token::of(key));
    for (bits, limit) in [(1, 100), (1, 1), (8, 3)] {
        let mut seen = Vec::new();
        for partition in 0..1 << bits {
            let (first, last) = Token::range(partition, bits);
            let mut from = (first, Bytes::new());
            loop {
                let page = store.scan(ours, &from, last, b"", limit).unwrap();
                seen.extend(page.entries.into_iter().map(|(key, _)| key));
                let Some(position) = page.through else { break };
                assert!(position > from && position.0 <= last);
                from = position;
            }
            let through = store.find_end_of_empty_range(ours, last).unwrap();
            let next = expected.iter().map(|key| Token::of(key)).find(|token| *token > last);
            assert!(through >= last && next.is_none_or(|next| through < next));
            assert_eq!(through == Token(u128::MAX), next.is_none(), "{partition} of 2^{bits}");
        }
        assert_eq!(seen, expected);
    }
    let page = store.scan(none, &(Token(0), Bytes::new()), Token(u128::MAX), b"", 9).unwrap();
    assert!(page.entries.is_empty() && page.through.is_none());
    assert_eq!(store.find_end_of_empty_range(none, Token(0)), Ok(Token(u128::MAX)));
}

#[test]
fn scan_continues_past_a_value_larger_than_a_page() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let large = "x".repeat(3 << 20);
    for i in 0..6 {
        put(&store, &format!("k{i}"), if i % 2 == 0 { &large } else { "small" }, i + 1);
    }
    // Store the same keys and values in a keyspace that sorts later.
    for i in 0..6 {
        let copy = store.read(&make_key(&format!("k{i}"))).unwrap().unwrap();
        let other = Key::new(KeyspaceId(u64::MAX), Bytes::from(format!("k{i}"))).unwrap();
        store.merge(other, copy).blocking_recv().unwrap().unwrap();
    }
    store.checkpoint().blocking_recv().unwrap().unwrap();
    for id in [KeyspaceId::from_name("default"), KeyspaceId(u64::MAX)] {
        let (mut from, mut seen) = ((Token(0), Bytes::new()), 0);
        while let Page { entries, through: Some(position) } =
            store.scan(id, &from, Token(u128::MAX), b"", 100).unwrap()
        {
            assert!(position > from, "the scan made no progress");
            seen += entries.len();
            from = position;
        }
        let rest = store.scan(id, &from, Token(u128::MAX), b"", 100).unwrap();
        assert_eq!(seen + rest.entries.len(), 6);
    }
}
