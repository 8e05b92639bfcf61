//! Reports the committed changes of watched records. The writer tests each changed record against a
//! lock-free filter and queues the matches, so it never waits for a consumer.

use crate::record;
use bytes::Bytes;
use kvd_core::key::Key;
use kvd_runtime::sync::Mutex;
use proto_base::token::Token;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use tokio::sync::Notify;

/// The number of counters in the filter. With 10,000 watched tokens, 2% of other writes match.
const FILTER_COUNTERS: usize = 1 << 17;

/// The maximum number of queued changes. An overflow invalidates all change lists, and all watches
/// read again.
const QUEUED_CHANGES_MAX: usize = 65_536;

/// The changes to records with watched tokens.
#[derive(Default)]
pub struct ChangeQueue {
    watched: AtomicUsize,
    /// A counting Bloom filter of the watched tokens, allocated for the first one.
    filter: OnceLock<Box<[AtomicU32]>>,
    /// The stored keys of the changed records. The queue has overflowed if it exceeds its limit.
    queued: Mutex<Vec<Bytes>>,
    ready: Notify,
}

impl ChangeQueue {
    /// Starts reporting changes to keys with `token`. A change that a later read does not see is
    /// guaranteed to be reported, because that read and the commit take the same memtable lock.
    pub fn watch(&self, token: Token) {
        let new = || (0..FILTER_COUNTERS).map(|_| AtomicU32::new(0)).collect();
        for counter in select_counters(self.filter.get_or_init(new), token) {
            counter.fetch_add(1, Ordering::SeqCst);
        }
        self.watched.fetch_add(1, Ordering::SeqCst);
    }

    /// Reverts one call to [`Self::watch`].
    pub fn unwatch(&self, token: Token) {
        let Some(filter) = self.filter.get() else { return };
        for counter in select_counters(filter, token) {
            counter.fetch_sub(1, Ordering::SeqCst);
        }
        self.watched.fetch_sub(1, Ordering::SeqCst);
    }

    /// Waits until changes may be queued.
    pub async fn wait(&self) {
        self.ready.notified().await;
    }

    /// Removes and returns the changed keys, which may include some that are not watched. Returns
    /// `None` if the queue overflowed, so that any key may have changed.
    pub fn take(&self) -> Option<Vec<Key>> {
        let queued = std::mem::take(&mut *self.queued.lock());
        let to_key = |stored: &Bytes| {
            let (_, keyspace, key) = record::parse_key(stored)?;
            Key::new(keyspace, stored.slice_ref(key)).ok()
        };
        (queued.len() <= QUEUED_CHANGES_MAX).then(|| queued.iter().filter_map(to_key).collect())
    }

    /// Queues a changed record if its token is watched. The record must be durable and readable.
    pub(super) fn report(&self, token: Token, stored_key: Bytes) {
        if self.watched.load(Ordering::SeqCst) == 0 {
            return;
        }
        let Some(filter) = self.filter.get() else { return };
        if select_counters(filter, token).iter().any(|counter| counter.load(Ordering::SeqCst) == 0)
        {
            return;
        }

        let mut queued = self.queued.lock();
        if queued.len() <= QUEUED_CHANGES_MAX {
            queued.push(stored_key);
        }
        drop(queued);
        self.ready.notify_one();
    }
}

/// Returns the counters of a token. A token is a hash, so its bits serve as the filter's hashes.
fn select_counters(filter: &[AtomicU32], token: Token) -> [&AtomicU32; 2] {
    [token.0, token.0 >> 32].map(|bits| &filter[bits as usize % FILTER_COUNTERS])
}
