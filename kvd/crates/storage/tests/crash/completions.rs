//! Helpers that wait for the results of store operations, and fail if a result never arrives.

use crate::model::{Failure, fail};
use bytes::Bytes;
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::version::object::Object;
use kvd_storage::{CompactionProgress, Completion, Store, StoreError};
use proto_base::token::Token;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// The maximum time to wait for a result before the store is considered stuck.
const TIMEOUT: Duration = Duration::from_secs(30);

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs a future to completion on this thread. Returns `None` on timeout.
fn block_on<T>(work: impl Future<Output = T>) -> Option<T> {
    let (mut work, started) = (pin!(work), Instant::now());
    let waker = Waker::from(Arc::new(ThreadWaker(thread::current())));
    loop {
        match work.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(done) => return Some(done),
            Poll::Pending if started.elapsed() > TIMEOUT => return None,
            Poll::Pending => thread::park_timeout(TIMEOUT),
        }
    }
}

/// Waits for the result of a store operation. Fails if the store drops the request or never
/// responds.
pub(crate) fn wait_for_result<T>(result: Completion<T>) -> Result<Result<T, StoreError>, Failure> {
    match block_on(result) {
        Some(Ok(result)) => Ok(result),
        Some(Err(_)) => fail("the store dropped a request without responding"),
        None => fail("timed out waiting for the store to respond"),
    }
}

/// Waits for a compaction to end and returns its final progress, or `None` if the store stopped
/// first.
pub(crate) fn wait_for_compaction(store: &Store) -> Option<CompactionProgress> {
    let (mut compaction, mut stopped) =
        (store.subscribe_to_compaction(), store.subscribe_to_stop());
    let over = async {
        let (mut ended, mut broken) = (
            pin!(compaction.wait_for(|compaction| !compaction.running)),
            pin!(stopped.wait_for(Option::is_some)),
        );
        std::future::poll_fn(|context| {
            if let Poll::Ready(Ok(ended)) = ended.as_mut().poll(context) {
                return Poll::Ready(Some(ended.clone()));
            }
            broken.as_mut().poll(context).map(|_| None)
        })
        .await
    };
    block_on(over).expect("timed out waiting for the compaction to end")
}

pub(crate) const METADATA_NAMES: [&str; 3] = ["cluster", "layout", "colour"];

/// Checks that a stopped store reports why it stopped and rejects all operations.
pub(crate) fn check_rejects_all_operations(store: &Store, key: &Key) -> Result<(), Failure> {
    let reason = store.subscribe_to_stop().borrow().clone();
    if reason.is_none_or(|reason| reason.is_empty()) {
        return fail("the stopped store did not report a reason");
    }
    let is_rejected = |error: Option<StoreError>| matches!(error, Some(StoreError::Stopped(_)));
    let written = wait_for_result(store.merge(key.clone(), Object::default()))?;
    let fact = wait_for_result(store.put_node_metadata(METADATA_NAMES[0], vec![1]))?;
    let all = [
        store.read(key).err(),
        store.node_metadata(METADATA_NAMES[0]).err(),
        written.err(),
        fact.err(),
    ];
    if !all.into_iter().all(is_rejected) || store.close().is_some() {
        return fail("the stopped store accepted an operation");
    }
    Ok(())
}

/// Scans both test keyspaces page by page, and returns every key with its stored object.
pub(crate) fn scan_all(store: &Store, limit: usize) -> Result<BTreeMap<Key, Object>, Failure> {
    let mut found = BTreeMap::new();
    for keyspace in ["default", "other"].map(KeyspaceId::from_name) {
        let mut from = (Token(0), Bytes::new());
        loop {
            let page = store.scan(keyspace, &from, Token(u128::MAX), b"", limit);
            let page = page.map_err(|error| Failure::Incorrect(error.to_string()))?;
            for (key, object) in page.entries {
                let key = Key::new(keyspace, key).unwrap();
                if found.insert(key.clone(), object).is_some() {
                    return fail(format!("the scan returned {key:?} twice"));
                }
            }
            match page.through {
                Some(position) if position > from => from = position,
                Some(_) => return fail("the scan made no progress"),
                None => break,
            }
        }
    }
    Ok(found)
}
