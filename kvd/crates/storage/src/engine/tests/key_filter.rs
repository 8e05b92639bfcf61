//! Tests of the filter that restricts which keys the store accepts.

use super::{make_key, open_store, put, repair};
use crate::engine::{Completion, EncodedCopy};
use crate::error::StoreError;
use kvd_core::id::{RequestId, Uid};
use kvd_core::key::Key;
use kvd_core::paxos::{AcceptorRequest, Ballot};
use kvd_core::value::Value;
use kvd_core::version::object::{Object, Outline, Record, WriteIntent};
use kvd_core::version::vector::{Actor, Clock};
use std::sync::Arc;

#[track_caller]
fn assert_rejected<T>(completion: Completion<T>) {
    assert_eq!(completion.blocking_recv().unwrap().err(), Some(StoreError::NotHolder));
}

#[test]
fn job_with_a_rejected_key_stores_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    put(&store, "k", &"x".repeat(20_000), 1);
    let copy = store.read(&make_key("k")).unwrap().unwrap();
    let Ok(Some(EncodedCopy::Outline(outline))) = store.read_outline_or_full(&make_key("k")) else {
        panic!("a large record should have an outline");
    };
    let record = Record {
        value: Some(Value::Plain("v".into())),
        request: RequestId(2),
        checksum: 0,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    let intent = WriteIntent::new(Some(Clock::new()), record);
    let (held, other) = (|| make_key("held"), || make_key("other"));
    store.set_key_filter(Some(Arc::new(|key: &Key| *key == make_key("held"))));

    for fallback_for in [None, Some(Uid(1))] {
        assert_rejected(store.coordinate(other(), intent.clone(), fallback_for, 7, Actor(2)).0);
    }
    let writes = [held(), other()].map(|key| (key, intent.clone(), Actor(2)));
    assert_rejected(store.coordinate_all(writes.into(), 7).0);
    assert_rejected(store.merge_all(vec![(held(), copy.clone()), (other(), copy.clone())]));
    assert_rejected(store.merge_outline(other(), Outline::decode(outline).unwrap()).0);
    let promise = AcceptorRequest::Promise(Ballot { time: 1, tag: 1 });
    assert_rejected(store.apply_paxos_request(other(), promise).0);
    assert_rejected(store.store_hint(Uid(1), other(), copy.clone(), 7));
    store.checkpoint().blocking_recv().unwrap().unwrap();
    assert_eq!((store.stats().keys, store.hint_totals().len()), (1, 0));

    put(&store, "held", "v", 3);
    store.set_key_filter(None);
    store.merge(other(), copy).blocking_recv().unwrap().unwrap();
    assert_eq!(store.stats().keys, 3);
}

#[test]
fn repair_passes_the_filter_but_creates_no_record() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    put(&store, "k", "v", 1);
    let copy = store.read(&make_key("k")).unwrap().unwrap();
    store.merge(make_key("k"), Object::corrupt()).blocking_recv().unwrap().unwrap();
    store.set_key_filter(Some(Arc::new(|_: &Key| false)));
    for name in ["k", "absent"] {
        repair(&store, make_key(name), copy.clone());
    }
    assert!(!store.read(&make_key("k")).unwrap().unwrap().is_partial());
    assert_eq!(store.read(&make_key("absent")), Ok(None));
}

#[test]
fn no_rejected_write_becomes_visible_after_a_later_job() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    put(&store, "k", "v", 1);
    let copy = store.read(&make_key("k")).unwrap().unwrap();
    let merge = |number| store.merge(make_key(&format!("k{number}")), copy.clone());
    let queued: Vec<_> = (0..1000).map(merge).collect();
    store.set_key_filter(Some(Arc::new(|_: &Key| false)));
    store.merge_all(Vec::new()).blocking_recv().unwrap().unwrap();
    let visible = store.stats().keys;
    let stored = queued.into_iter().filter_map(|it| it.blocking_recv().unwrap().ok()).count();
    assert_eq!(visible, 1 + stored as u64);
}
