//! The script cache. As in Redis, a script can be used in any database. Each keyspace has its own
//! entries, however, so that its clients cannot flush or evict the scripts of another keyspace.

use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// The number of scripts that a node caches for one keyspace. The oldest one is evicted first.
const CACHED_SCRIPTS_MAX: usize = 512;

/// The total size above which the keyspace that uses the most memory loses its oldest script.
const CACHE_BYTES_MAX: usize = 40 * 1024 * 1024;

/// The approximate memory of an entry in addition to its source, in bytes.
const ENTRY_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct Cache {
    keyspaces: BTreeMap<String, Entries>,
}

#[derive(Default)]
struct Entries {
    sources: BTreeMap<String, Bytes>,
    /// The digests in insertion order.
    order: VecDeque<String>,
    bytes: usize,
}

impl Cache {
    /// Returns a script that `keyspace` has used.
    pub(super) fn find_in(&self, keyspace: &str, digest: &str) -> Option<Bytes> {
        self.keyspaces.get(keyspace)?.sources.get(digest).cloned()
    }

    /// Returns a script that any keyspace has used.
    pub(super) fn find(&self, digest: &str) -> Option<Bytes> {
        self.keyspaces.values().find_map(|entries| entries.sources.get(digest).cloned())
    }

    pub(super) fn insert(&mut self, keyspace: &str, digest: &str, source: &[u8]) {
        let entries = self.keyspaces.entry(keyspace.into()).or_default();
        if entries.sources.insert(digest.into(), Bytes::copy_from_slice(source)).is_none() {
            entries.order.push_back(digest.into());
            entries.bytes += source.len() + ENTRY_BYTES;
        }
        if entries.order.len() > CACHED_SCRIPTS_MAX {
            entries.evict_oldest();
        }
        while self.keyspaces.values().map(|it| it.bytes).sum::<usize>() > CACHE_BYTES_MAX
            && let Some(largest) = self.keyspaces.values_mut().max_by_key(|it| it.bytes)
        {
            largest.evict_oldest();
        }
        self.keyspaces.retain(|_, entries| !entries.order.is_empty());
    }

    /// Removes the scripts of all keyspaces except those in `kept`.
    pub(super) fn flush(&mut self, kept: &[String]) {
        self.keyspaces.retain(|keyspace, _| kept.contains(keyspace));
    }
}

impl Entries {
    fn evict_oldest(&mut self) {
        if let Some(source) = self.order.pop_front().and_then(|it| self.sources.remove(&it)) {
            self.bytes -= source.len() + ENTRY_BYTES;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_that_fill_the_cache_evict_only_their_own_scripts() {
        let (mut cache, large) = (Cache::default(), vec![0; 64 * 1024]);
        cache.insert("quiet", "kept", b"return 1");
        for number in 0..2000 {
            cache.insert(["one", "other"][number % 2], &number.to_string(), &large);
        }
        assert!(cache.keyspaces.values().map(|it| it.bytes).sum::<usize>() <= CACHE_BYTES_MAX);
        assert!(cache.find("kept").is_some() && cache.find("1999").is_some());
    }
}
