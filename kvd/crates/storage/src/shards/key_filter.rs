//! A Bloom filter over the keys in a shard's record table.
//!
//! Every put looks up the record that it replaces. Without the filter, a put of a new key would read a
//! page only to find nothing, and all writes would wait for that if the table exceeds memory.
//!
//! The filter is not stored. Each checkpoint extends it by scanning a few times as many records as it
//! flushes, so startup does not wait for it and a node without writes reads nothing. A larger filter is
//! built the same way once the number of keys has doubled.

use super::{DatabaseError, OpenTable};
use crate::locks::lock;
use crate::record;
use crate::run::{SharedFilter, hash};
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use redb::ReadableTableMetadata;
use std::ops::Bound;
use std::sync::{Arc, Mutex};

/// A filter takes one part in so many of the cache, at most; so does the next one, while it is made.
pub(super) const CACHE_PART: usize = 16;

/// Records of the table that are read for each that a checkpoint brings. They lie a dozen to a page.
const READ_A_RECORD: usize = 4;

/// The keys of one table. Changed by the thread that writes the table, and by no other.
#[derive(Default)]
pub(super) struct Keys {
    bytes_max: usize,
    /// It has every key of the table; `None`: none is finished yet.
    filter: ArcSwapOption<SharedFilter>,
    next: Mutex<Next>,
}

/// The filter that is to follow.
enum Next {
    /// The last one was made for so many keys, and so many were added since: others may have gone meanwhile.
    Later { made_for: usize, added: usize },
    /// It has the keys up to this one, and all that were added since it was begun.
    Begun { filter: Arc<SharedFilter>, made_for: usize, through: Option<Vec<u8>> },
}

impl Default for Next {
    fn default() -> Self {
        Self::Later { made_for: 0, added: 0 }
    }
}

impl Keys {
    /// Nothing is known of them yet.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// To be had after a transaction has begun: an earlier filter may lack what that sees.
    pub(super) fn filter(&self) -> Option<Arc<SharedFilter>> {
        self.filter.load_full()
    }

    /// A key goes into the table. To be told before that is committed.
    pub(super) fn add(&self, key: &[u8]) {
        let hash = hash(key);
        let is_new = self.filter.load().as_ref().is_some_and(|filter| filter.add(hash));
        match &mut *lock(&self.next) {
            Next::Later { added, .. } => *added += usize::from(is_new),
            Next::Begun { filter, .. } => _ = filter.add(hash),
        }
    }

    /// Works at the next filter, if one is due, before so many records are `brought`. All that was added is in
    /// this table.
    pub(super) fn read_on(&self, table: &OpenTable, brought: usize) -> Result<(), DatabaseError> {
        let (mut next, keys) = (lock(&self.next), table.len()? as usize + brought);
        // By the table too: to a filter that is overfull no key seems new.
        if matches!(*next, Next::Later { made_for, added } if added.max(keys / 2) >= made_for) {
            let filter = Arc::new(SharedFilter::new(keys, self.bytes_max));
            *next = Next::Begun { filter, made_for: keys, through: None };
        }
        let Next::Begun { filter, made_for, through } = &mut *next else { return Ok(()) };
        let start = through.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        for (read, entry) in table.range::<&[u8]>((start, Bound::Unbounded))?.enumerate() {
            let (key, value) = entry?;
            filter.add(hash(key.value()));
            // Going on after a key with a flipped bit would pass over others, and hide them.
            let is_whole =
                || !record::derive(key.value(), &Bytes::copy_from_slice(value.value())).is_damaged;
            if read >= READ_A_RECORD * brought && is_whole() {
                *through = Some(key.value().to_vec());
                return Ok(());
            }
        }
        self.filter.store(Some(Arc::clone(filter)));
        *next = Next::Later { made_for: *made_for, added: 0 };
        Ok(())
    }
}
