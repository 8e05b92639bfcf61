//! Collects the scan pages that several replicas return for one range of a keyspace. Most copies
//! are identical, so only one replica sends the values. The other replicas send outlines, which are
//! objects without their values.

use super::scan::{Order, Page};
use crate::id::{KeyspaceId, Uid};
use crate::key::compute_token;
use crate::version::object::{Object, Outline};
use bytes::Bytes;

/// One replica's copy of a key in a scan page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PageEntry {
    /// The complete object, including its values.
    Full(Object),
    /// The object without its values.
    Outline(Outline),
}

impl PageEntry {
    /// Returns whether the entry is a partial copy: one that replaced a corrupt record and may be
    /// missing writes.
    pub fn is_partial(&self) -> bool {
        matches!(self, Self::Full(object) if object.is_partial())
    }
}

impl Page<PageEntry> {
    /// Returns the approximate memory usage of the entries, in bytes.
    pub fn size(&self) -> usize {
        let mut buffer: Vec<u8> = Vec::new();
        let size = |(key, copy): &(Bytes, PageEntry)| {
            let encoded_len = match copy {
                PageEntry::Full(object) => object.encoded_len(),
                PageEntry::Outline(outline) => {
                    buffer.clear();
                    outline.encode_into(&mut buffer);
                    buffer.len()
                }
            };
            size_of::<(Bytes, PageEntry)>() + key.len() + encoded_len
        };
        self.entries.iter().map(size).sum()
    }
}

impl From<Page> for Page<PageEntry> {
    fn from(page: Page) -> Self {
        let entries = page.entries.into_iter().map(|(key, object)| (key, PageEntry::Full(object)));
        Self { entries: entries.collect(), through: page.through }
    }
}

/// A collector for the scan pages received from the replicas of one range.
#[derive(Debug)]
pub struct PageCollector {
    keyspace: KeyspaceId,
    order: Order,
    full: Vec<Page>,
    outlined: Vec<(Uid, Page<PageEntry>)>,
}

impl PageCollector {
    /// Creates an empty collector for a scan in the given order.
    pub fn new(keyspace: KeyspaceId, order: Order) -> Self {
        Self { keyspace, order, full: Vec::new(), outlined: Vec::new() }
    }

    /// Adds the page received from a replica.
    pub fn add(&mut self, from: Uid, page: Page<PageEntry>) {
        if page.entries.iter().any(|(_, copy)| matches!(copy, PageEntry::Outline(_))) {
            return self.outlined.push((from, page));
        }
        let full = |(key, copy)| match copy {
            PageEntry::Full(object) => Some((key, object)),
            PageEntry::Outline(_) => None,
        };
        let entries = page.entries.into_iter().filter_map(full).collect();
        self.full.push(Page { entries, through: page.through });
    }

    /// Fills in the values missing from outline (metadata-only) pages by copying them from full
    /// pages. Call this only when no requests are in flight. Returns the replicas that must be
    /// queried again for values, either because their data differs or because no replica has sent
    /// values.
    pub fn fill_values(&mut self) -> Vec<Uid> {
        let mut again = Vec::new();
        for (from, page) in std::mem::take(&mut self.outlined) {
            match self.full.iter().find_map(|full| self.with_values(&page, full)) {
                Some(page) => self.full.push(page),
                // Ask only one replica for values, since they may be sufficient for the others.
                None if self.full.is_empty() && !again.is_empty() => {
                    self.outlined.push((from, page));
                }
                None => again.push(from),
            }
        }
        again
    }

    /// Returns `page` with its values filled in from `full`. The result ends where the shorter of
    /// the two pages ends. Returns `None` if `full` lacks a required value.
    fn with_values(&self, page: &Page<PageEntry>, full: &Page) -> Option<Page> {
        let through = [&page.through, &full.through].into_iter().flatten().cloned();
        let through = through.reduce(|one, other| self.order.earlier(one, other));
        let is_reached = |(key, _): &(Bytes, PageEntry)| {
            let position = (compute_token(self.keyspace, key), key.clone());
            through.as_ref().is_none_or(|end| self.order.reaches(end, &position))
        };
        let reached = page.entries.partition_point(is_reached);
        let mut values = full.entries.iter(); // both pages are in the same order
        let mut entries = Vec::with_capacity(reached);
        for (key, copy) in &page.entries[..reached] {
            let object = match copy {
                PageEntry::Full(object) => object.clone(),
                PageEntry::Outline(outline) => {
                    outline.with_values_of(&values.find(|(other, _)| other == key)?.1)?
                }
            };
            entries.push((key.clone(), object));
        }
        Some(Page { entries, through })
    }

    /// Consumes the collector and returns the pages whose values are complete.
    pub fn into_full_pages(self) -> Vec<Page> {
        self.full
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::RequestId;
    use crate::quorum::scan::merge_pages;
    use crate::value::Value;
    use crate::version::hlc::Counter;
    use crate::version::object::Record;
    use crate::version::vector::{Actor, Clock, Dot};
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    const KEYSPACE: KeyspaceId = KeyspaceId(7);

    fn make_object(write: u64) -> Object {
        let dot = Dot { actor: Actor(write), counter: Counter(1) };
        let (value, request) = (Some(Value::Plain("v".into())), RequestId(write.into()));
        let record = Record {
            value,
            request,
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        Object::from_parts(Clock::from_dots([dot]), [(dot, record)])
    }

    /// Builds the scan page that a replica storing `copies` would return, with at most `limit`
    /// keys.
    fn make_page(copies: &BTreeMap<u8, u64>, limit: usize, outlined: bool) -> Page<PageEntry> {
        let key = |number: &u8| Bytes::from(vec![*number]);
        let mut entries: Vec<_> =
            copies.iter().map(|(it, write)| (key(it), make_object(*write))).collect();
        entries.sort_by_key(|(key, _)| (compute_token(KEYSPACE, key), key.clone()));
        let through =
            entries.get(limit - 1).map(|(key, _)| (compute_token(KEYSPACE, key), key.clone()));
        entries.truncate(limit);
        let copied =
            |(number, (key, object)): (usize, (Bytes, Object))| match outlined && number % 4 > 0 {
                true => (key, PageEntry::Outline(Outline::from_object(&object))),
                false => (key, PageEntry::Full(object)), // a small object is sent in full
            };
        Page { entries: entries.into_iter().enumerate().map(copied).collect(), through }
    }

    fn arbitrary_copies() -> impl Strategy<Value = BTreeMap<u8, u64>> {
        prop::collection::btree_map(0..40_u8, prop_oneof![8 => Just(1_u64), 1 => 2..4_u64], 0..30)
    }

    proptest! {
        #[test]
        fn outlines_give_the_same_result_as_full_objects(
            replicas in prop::collection::vec((arbitrary_copies(), 1..30_usize, any::<bool>()), 1..4)
        ) {
            let mut pages = PageCollector::new(KEYSPACE, Order::Ascending);
            let sent = |at: u128, outlined| {
                let (copies, limit, _) = &replicas[at as usize];
                make_page(copies, *limit, outlined)
            };
            let mut full = PageCollector::new(KEYSPACE, Order::Ascending);
            for (at, (.., outlined)) in (0..).zip(&replicas) {
                pages.add(Uid(at), sent(at, *outlined));
                full.add(Uid(at), sent(at, false));
            }
            for round in 0.. {
                let again = pages.fill_values();
                if again.is_empty() {
                    break;
                }
                prop_assert!(round < replicas.len(), "replicas are asked again without end");
                again.into_iter().for_each(|uid| pages.add(uid, sent(uid.0, false)));
            }
            let [found, expected] = [pages, full].map(|pages| {
                let joined = merge_pages(KEYSPACE, pages.into_full_pages(), Order::Ascending);
                (joined.page.entries, joined.page.through, joined.divergent)
            });
            prop_assert_eq!(found, expected);
        }
    }
}
