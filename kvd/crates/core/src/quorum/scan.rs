//! Merges the scan pages of several replicas into one page.

use crate::id::KeyspaceId;
use crate::key::{compute_token, extract_group_prefix};
use crate::paxos::Register;
use crate::version::object::Object;
use bytes::Bytes;
use proto_base::token::Token;
use std::collections::{BTreeMap, BTreeSet};

/// A position in the scan order of a keyspace: a token and a key.
pub type ScanPosition = (Token, Bytes);

/// One page of scan results: the entries that a replica returns, starting at a given scan position.
#[derive(Clone, Debug)]
pub struct Page<Copy = Object> {
    /// The keys and their stored objects, sorted by token and then by key.
    pub entries: Vec<(Bytes, Copy)>,
    /// The last position scanned, inclusive, or `None` if the scan reached the end.
    pub through: Option<ScanPosition>,
}

impl<Copy> Default for Page<Copy> {
    fn default() -> Self {
        Self { entries: Vec::new(), through: None }
    }
}

/// A token range in which a replica stores no keys for the scanned keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EmptyRange {
    /// The exclusive start of the range. Tokens up to and including this one were covered by the
    /// request and may contain keys.
    pub after: Token,
    /// The inclusive end of the range.
    pub through: Token,
}

impl EmptyRange {
    /// Returns whether the empty range fully contains the scan interval from `from` to `to`,
    /// inclusive.
    pub fn covers(self, from: &ScanPosition, to: Token) -> bool {
        from.0 > self.after && to <= self.through
    }
}

/// The direction of a scan.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Order {
    /// Keys are returned in increasing order.
    #[default]
    Ascending,
    /// Keys are returned in decreasing order.
    Descending,
}

impl Order {
    /// Returns whichever of two positions comes first in this scan direction.
    pub fn earlier<T: Ord>(self, one: T, other: T) -> T {
        match self {
            Self::Ascending => one.min(other),
            Self::Descending => one.max(other),
        }
    }

    /// Returns whether a scan in this direction that stops at `end` includes `position`.
    pub fn reaches<T: Ord + ?Sized>(self, end: &T, position: &T) -> bool {
        match self {
            Self::Ascending => position <= end,
            Self::Descending => position >= end,
        }
    }
}

/// A range of keys within one key group. The keys of a group are stored in sorted order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Range {
    /// The inclusive lower bound.
    pub low: Bytes,
    /// The exclusive upper bound.
    pub high: Bytes,
    /// The direction of the scan.
    pub order: Order,
}

impl Range {
    /// Creates the range of keys from `prefix + from` (inclusive) to `prefix + to` (exclusive). If
    /// `to` is empty, the range extends to the last key that starts with `prefix`. Returns `None`
    /// if `prefix` is not confined to a single key group.
    pub fn from_prefix(
        keyspace: KeyspaceId,
        prefix: &[u8],
        from: &[u8],
        to: &[u8],
        order: Order,
    ) -> Option<Self> {
        extract_group_prefix(keyspace, prefix)?;
        let low = [prefix, from].concat().into();
        let high = match to {
            [] => prefix_successor(prefix),
            to => [prefix, to].concat(),
        };
        Some(Self { low, high: high.into(), order })
    }

    /// Returns the part of the range that remains to be scanned after `key`.
    pub fn after(mut self, key: &Bytes) -> Self {
        match self.order {
            Order::Ascending => {
                let next = Bytes::from([&key[..], &[0]].concat());
                self.low = self.low.max(next);
            }
            Order::Descending => self.high = self.high.min(key.clone()),
        }
        self
    }

    /// Returns whether the range contains no keys.
    pub fn is_empty(&self) -> bool {
        self.low >= self.high
    }
}

/// Returns the smallest byte string that is greater than every string starting with `prefix`. Such
/// a string always exists, because the prefix contains a group separator, which is less than 0xff.
fn prefix_successor(prefix: &[u8]) -> Vec<u8> {
    let length = prefix.iter().rposition(|byte| *byte < u8::MAX).map_or(0, |last| last + 1);
    let mut above = prefix[..length].to_vec();
    if let Some(last) = above.last_mut() {
        *last += 1;
    }
    above
}

/// Computes the number of records to request from each replica. `remaining` is the number of keys
/// still needed to fill the page, and `skipped` is the number of deleted or expired keys skipped so
/// far.
///
/// Replicas also return deleted and expired records, which count against the fetch limit. With a
/// fixed limit, a scan with a small page size would need many round trips to get past a long
/// sequence of such records. The limit therefore increases with `skipped`, so that it grows
/// geometrically from one round trip to the next.
pub fn compute_fetch_limit(remaining: usize, skipped: usize) -> usize {
    const GROWTH: usize = 16;
    remaining.saturating_add(skipped.saturating_mul(GROWTH))
}

/// The result of merging several replicas' pages.
#[derive(Default, Clone, Debug)]
pub struct MergedPage {
    /// The merged entries.
    pub page: Page,
    /// The keys that differ between replicas or are missing from at least one replica.
    pub divergent: Vec<Bytes>,
}

/// The maximum number of expired registers in one page. Each of them can require a Paxos round.
const EXPIRED_LEASES_MAX: usize = 32;

impl MergedPage {
    /// Marks the registers whose leases may have expired as divergent, so that they are read again.
    /// Truncates the page if there are too many of them.
    pub fn mark_expired_leases(&mut self, keyspace: KeyspaceId, now_ms: u64) {
        let live = self.page.entries.iter().filter(|(_, object)| object.has_value(now_ms));
        let expired = live.enumerate().filter(|(_, (_, object))| {
            let lease = Register::from_object(object.clone()).lease();
            lease.is_some_and(|lease| lease.may_have_expired(now_ms))
        });
        let mut expired = expired.map(|(index, (key, _))| (index, key.clone()));
        self.divergent.extend(expired.by_ref().take(EXPIRED_LEASES_MAX).map(|(_, key)| key));
        if let Some((index, _)) = expired.next() {
            self.truncate(keyspace, index, now_ms);
        }
        self.divergent.sort_unstable();
        self.divergent.dedup();
    }

    /// Truncates the page after `remaining` live keys, to avoid rereading divergent keys that will
    /// not be returned.
    pub fn truncate(&mut self, keyspace: KeyspaceId, remaining: usize, now_ms: u64) {
        let entries = &mut self.page.entries;
        let mut live = entries.iter().enumerate().filter(|(_, (_, it))| it.has_value(now_ms));
        let Some((last, (key, _))) = live.nth(remaining.saturating_sub(1)) else { return };
        if last + 1 < entries.len() {
            self.page.through = Some((compute_token(keyspace, key), key.clone()));
            let dropped: BTreeSet<Bytes> = entries.drain(last + 1..).map(|(key, _)| key).collect();
            self.divergent.retain(|key| !dropped.contains(key));
        }
    }
}

/// Merges the pages that several replicas returned for the same scan position.
///
/// The merged page ends where the shortest page ends. Later keys are dropped, because at least one
/// replica has not returned them yet.
pub fn merge_pages(keyspace: KeyspaceId, pages: Vec<Page>, order: Order) -> MergedPage {
    /// The merge state of one key: the merged object, the number of replicas that returned the key,
    /// and whether they all agree.
    type Copies = (Object, usize, bool);
    let page_count = pages.len();
    let through = pages.iter().filter_map(|page| page.through.clone());
    let through = through.reduce(|one, other| order.earlier(one, other));
    let mut merged: BTreeMap<ScanPosition, Copies> = BTreeMap::new();
    for (key, copy) in pages.into_iter().flat_map(|page| page.entries) {
        let position = (compute_token(keyspace, &key), key);
        if through.as_ref().is_none_or(|end| order.reaches(end, &position)) {
            let (object, count, identical) =
                merged.entry(position).or_insert((Object::default(), 0, true));
            *identical &= *count == 0 || object.agrees_with(&copy);
            *count += 1;
            object.merge(&copy);
        }
    }
    let mut divergent = Vec::new();
    let mut entries: Vec<(Bytes, Object)> = Vec::with_capacity(merged.len());
    for ((_, key), (object, count, identical)) in merged {
        if !identical || count < page_count {
            divergent.push(key.clone());
        }
        entries.push((key, object));
    }
    if order == Order::Descending {
        entries.reverse();
    }
    MergedPage { page: Page { entries, through }, divergent }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn scan_position_of(key: &Bytes) -> ScanPosition {
        (Token::of(key), key.clone())
    }

    fn make_page(keys: &[&Bytes], more: bool) -> Page {
        let entries = keys.iter().map(|k| ((*k).clone(), Object::default())).collect();
        let last = keys.last().map(|key| scan_position_of(key));
        Page { entries, through: last.filter(|_| more) }
    }

    #[test]
    fn merged_page_ends_with_the_shortest_page() {
        let keyspace = KeyspaceId::from_name("default");
        let join = |pages| merge_pages(keyspace, pages, Order::Ascending);
        let mut keys: Vec<Bytes> = (0..6).map(|i| Bytes::from(format!("k{i}"))).collect();
        keys.sort_by_key(|key| Token::of(key));
        let [a, b, c, d, e, f] = [0, 1, 2, 3, 4, 5].map(|i| &keys[i]);
        let merged = join(vec![make_page(&[a, c, e], true), make_page(&[b, c, d, e, f], true)]);
        let found: Vec<&Bytes> = merged.page.entries.iter().map(|(key, _)| key).collect();
        assert_eq!(found, [a, b, c, d, e]);
        assert_eq!(merged.page.through, Some(scan_position_of(e)));
        assert_eq!(
            merged.divergent,
            [a, b, d].map(Bytes::clone),
            "the other keys should be in both pages"
        );

        let merged = join(vec![make_page(&[a, c], false), make_page(&[b, f], false)]);
        assert_eq!((merged.page.entries.len(), merged.page.through), (4, None));
        assert!(join(vec![]).page.entries.is_empty());
    }

    #[test]
    fn empty_range_does_not_cover_the_requested_tokens() {
        let nothing = EmptyRange { after: Token(20), through: Token(60) };
        let covers = |from, to| nothing.covers(&(Token(from), Bytes::new()), Token(to));
        assert!(!covers(11, 20) && !covers(15, 20) && !covers(20, 20));
        assert!(covers(21, 40) && covers(41, 60) && !covers(41, 61));
    }

    #[test]
    fn descending_scan_merges_like_an_ascending_one() {
        let keyspace = KeyspaceId::with_marker("events", Some(b'/'), false);
        let [a, b, c] = ["g/a", "g/b", "g/c"].map(|key| Bytes::from_static(key.as_bytes()));
        let at = |key: &Bytes| (compute_token(keyspace, key), key.clone());
        let down = |keys: &[&Bytes], through: Option<&Bytes>| Page {
            entries: keys.iter().map(|key| ((*key).clone(), Object::default())).collect(),
            through: through.map(at),
        };
        let pages = vec![down(&[&c, &b], Some(&b)), down(&[&c, &b, &a], None)];
        let merged = merge_pages(keyspace, pages, Order::Descending);
        let found: Vec<Bytes> = merged.page.entries.into_iter().map(|(key, _)| key).collect();
        assert_eq!((found, merged.page.through), (vec![c, b.clone()], Some(at(&b))));
    }

    #[test]
    fn skipping_deleted_keys_takes_few_rounds_even_with_small_pages() {
        let rounds = |remaining, dead| {
            let next = |skipped: &usize| {
                Some(skipped + compute_fetch_limit(remaining, *skipped).min(1024))
            };
            std::iter::successors(Some(0), next).take_while(|skipped| *skipped <= dead).count()
        };
        assert_eq!(
            compute_fetch_limit(1, 0),
            1,
            "no extra records should be read if none were skipped"
        );
        for dead in [0, 1, 1_000, 10_000, 100_000] {
            assert!(rounds(1, dead) <= rounds(1024, dead) + 3, "{dead}");
        }
    }

    #[test]
    fn range_requires_a_key_group() {
        let of = |keyspace, prefix: &[u8]| {
            Range::from_prefix(keyspace, prefix, b"", b"", Order::Ascending)
        };
        let grouped = KeyspaceId::with_marker("events", Some(b'/'), false);
        assert_eq!(of(grouped, b"ann"), None);
        assert_eq!(of(KeyspaceId::from_name("events"), b"ann/"), None);
        let ann = of(grouped, b"ann/").unwrap();
        assert_eq!((&ann.low[..], &ann.high[..]), (&b"ann/"[..], &b"ann0"[..]));
    }

    proptest! {
        /// Checks range membership against a naive reference implementation, using short keys over
        /// a small alphabet that includes 0xff.
        #[test]
        fn range_contains_exactly_the_keys_within_its_bounds(
            (prefix, from, to, rest) in (arbitrary_bytes(), arbitrary_bytes(), arbitrary_bytes(), arbitrary_bytes()),
            down: bool,
        ) {
            let keyspace = KeyspaceId::with_marker("events", Some(b'/'), false);
            let order = if down { Order::Descending } else { Order::Ascending };
            let prefix = [b"g/", &prefix[..]].concat();
            let range = Range::from_prefix(keyspace, &prefix,&from, &to, order).unwrap();
            let has = |range: &Range, key: &[u8]| range.low <= key && key < range.high;
            let key = Bytes::from([&prefix[..], &rest].concat());
            let expected = rest >= from && (to.is_empty() || rest < to);
            prop_assert_eq!(has(&range, &key), expected);
            prop_assert!(!has(&range, b"g."));
            prop_assert!(!expected || !range.is_empty());
            let after = range.clone().after(&key);
            prop_assert!(!has(&after, &key));
            let next = Bytes::from([&key[..], &[0]].concat());
            prop_assert_eq!(has(&after, &next), !down && has(&range, &next));
        }
    }

    fn arbitrary_bytes() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, b'/', 254, 255]), 0..4)
    }
}
