//! The cache of the promises that this node holds for the next Paxos round of idle keys.

use super::KnownLayouts;
use crate::observed::vary_limit;
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::paxos::deadlines::Deadline;
use kvd_core::paxos::{Ballot, Register};
use kvd_core::version::object::Object;
use kvd_runtime::sync::Mutex;
use std::collections::{BTreeMap, HashMap};

/// The maximum memory use of the cache, in bytes. A write to an uncached key needs the prepare
/// phase, and therefore two round trips.
const CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The maximum encoded size of a cached register, in bytes.
const CACHED_BYTES_MAX: usize = 64 * 1024;

/// The approximate memory use of an entry, excluding its key and register.
const ENTRY_BYTES: usize = 512;

/// The outcome of a key's last Paxos round, with promises for an unused ballot. The next round can
/// skip the prepare phase, unless another proposer has intervened. The type is not `Clone`, because a
/// ballot must never carry two values.
#[derive(Debug)]
pub(crate) struct LastDecision {
    pub(crate) decided: Register,
    pub(crate) next: Ballot,
    /// The replicas that promised `next`, each with its start count at that time.
    pub(crate) promises: BTreeMap<Uid, u64>,
    /// The layouts that the proposer used to choose the replicas.
    pub(crate) known: KnownLayouts,
}

/// A compact [`LastDecision`]. The register is encoded so that it retains no network buffer.
struct Entry {
    decided: Bytes,
    deadline: Option<Deadline>,
    next: Ballot,
    promises: Vec<(Uid, u64)>,
    known: KnownLayouts,
}

/// An approximate LRU cache. When the newer generation is full, it replaces the older one.
#[derive(Default)]
pub(crate) struct DecisionCache(Mutex<Generations>);

#[derive(Default)]
struct Generations {
    newer: HashMap<Key, Box<Entry>>,
    newer_bytes: usize,
    older: HashMap<Key, Box<Entry>>,
}

impl Entry {
    fn size(&self, key: &Key) -> usize {
        ENTRY_BYTES + key.bytes().len() + self.decided.len()
    }
}

impl DecisionCache {
    pub(crate) fn take(&self, key: &Key) -> Option<LastDecision> {
        let mut cache = self.0.lock();
        let newer = cache.newer.remove(key).inspect(|entry| cache.newer_bytes -= entry.size(key));
        let Entry { decided, deadline, next, promises, known } =
            *newer.or_else(|| cache.older.remove(key))?;
        drop(cache);
        let decided = Register::from_object(Object::decode(decided).ok()?).with_deadline(deadline);
        Some(LastDecision { decided, next, promises: promises.into_iter().collect(), known })
    }

    pub(crate) fn insert(&self, key: &Key, last: LastDecision) {
        let LastDecision { decided, next, promises, known } = last;
        if decided.object().encoded_len() > CACHED_BYTES_MAX {
            return;
        }
        let (deadline, promises) = (decided.deadline(), promises.into_iter().collect());
        let entry = Box::new(Entry {
            decided: decided.object().encode().into(),
            deadline,
            next,
            promises,
            known,
        });
        let mut cache = self.0.lock();
        cache.newer_bytes += entry.size(key);
        cache.newer.insert(key.to_detached(), entry);
        if cache.newer_bytes > vary_limit("decision cache", CACHE_BYTES_MAX, 4 * ENTRY_BYTES) / 2 {
            let full = std::mem::take(&mut *cache);
            cache.older = full.newer;
            drop(cache); // the evicted entries are freed without the lock
        }
    }
}
