//! Merges the scan pages of several replicas into one page.

use crate::id::KeyspaceId;
use crate::key::{group, token};
use crate::version::object::Object;
use bytes::Bytes;
use proto_base::token::Token;
use std::collections::{BTreeMap, BTreeSet};

/// A position in the scan order of a keyspace: a token and a key.
pub type Place = (Token, Bytes);

/// The entries that one replica returns from a given scan position.
#[derive(Clone, Debug)]
pub struct Page<Copy = Object> {
    /// The keys and their copies in scan order: by token, then by key.
    pub entries: Vec<(Bytes, Copy)>,
    /// The last position scanned, inclusive, or `None` if the scan reached the end.
    pub through: Option<Place>,
}

impl<Copy> Default for Page<Copy> {
    fn default() -> Self {
        Self { entries: Vec::new(), through: None }
    }
}

/// A token range in which a replica has no keys of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Nothing {
    /// The exclusive start of the range. Tokens up to this one were part of the request and may
    /// have keys.
    pub after: Token,
    /// The inclusive end of the range.
    pub through: Token,
}

impl Nothing {
    /// Returns whether the range contains everything from `from` through `to`.
    pub fn covers(self, from: &Place, to: Token) -> bool {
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
    /// Returns whichever of two positions comes first in this order.
    pub fn nearer<T: Ord>(self, one: T, other: T) -> T {
        match self {
            Self::Ascending => one.min(other),
            Self::Descending => one.max(other),
        }
    }

    /// Returns whether `end` is at or after `position` in this order.
    pub fn reaches<T: Ord + ?Sized>(self, end: &T, place: &T) -> bool {
        match self {
            Self::Ascending => place <= end,
            Self::Descending => place >= end,
        }
    }
}

/// A range of keys within a key group. A group is stored in key order.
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
    /// Returns the range of keys that start with `prefix` and whose remainder is at least `from`
    /// and less than `to`. An empty `to` means no upper bound. Returns `None` if the prefix does
    /// not include a key group.
    pub fn of(
        keyspace: KeyspaceId,
        prefix: &[u8],
        (from, to): (&[u8], &[u8]),
        order: Order,
    ) -> Option<Self> {
        group(keyspace, prefix)?;
        let low = [prefix, from].concat().into();
        let high = match to {
            [] => above_all_with(prefix),
            to => [prefix, to].concat(),
        };
        Some(Self { low, high: high.into(), order })
    }

    /// Returns the part of the range that remains after scanning through `key`.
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

/// Returns the smallest byte string greater than every string that starts with `prefix`. One exists
/// because the prefix contains a group separator, which is less than 0xff.
fn above_all_with(prefix: &[u8]) -> Vec<u8> {
    let length = prefix.iter().rposition(|byte| *byte < u8::MAX).map_or(0, |last| last + 1);
    let mut above = prefix[..length].to_vec();
    if let Some(last) = above.last_mut() {
        *last += 1;
    }
    above
}

/// Returns the number of records to request from each replica when a page needs `remaining` more
/// keys and has passed `skipped` deleted or expired ones.
///
/// Replicas must return those records too, so they count against the limit. The limit grows
/// geometrically, so that a small page crosses a long run of them in nearly as few round trips as a
/// large page does.
pub fn fetch_limit(room: usize, skipped: usize) -> usize {
    const GROWTH: usize = 16;
    room.saturating_add(skipped.saturating_mul(GROWTH))
}

/// The result of merging several replicas' pages.
#[derive(Default, Clone, Debug)]
pub struct Joined {
    /// The merged entries.
    pub page: Page,
    /// The keys for which the replicas' copies differ or are missing.
    pub unlike: Vec<Bytes>,
}

impl Joined {
    /// Truncates the page after `remaining` live keys, so that divergent keys beyond them are not
    /// read unnecessarily.
    pub fn truncate(&mut self, keyspace: KeyspaceId, room: usize, now_ms: u64) {
        let entries = &mut self.page.entries;
        let mut live = entries.iter().enumerate().filter(|(_, (_, it))| it.has_value(now_ms));
        let Some((last, (key, _))) = live.nth(room.saturating_sub(1)) else { return };
        if last + 1 < entries.len() {
            self.page.through = Some((token(keyspace, key), key.clone()));
            let dropped: BTreeSet<Bytes> = entries.drain(last + 1..).map(|(key, _)| key).collect();
            self.unlike.retain(|key| !dropped.contains(key));
        }
    }
}

/// Merges pages that several replicas returned from the same position.
///
/// The result ends where the shortest page ends. Beyond that position one replica has not
/// responded, so a key would be returned without its copy.
pub fn join(keyspace: KeyspaceId, pages: Vec<Page>, order: Order) -> Joined {
    /// The merged copies of a key, the number of copies, and whether they are all identical.
    type Copies = (Object, usize, bool);
    let heard = pages.len();
    let through = pages.iter().filter_map(|page| page.through.clone());
    let through = through.reduce(|one, other| order.nearer(one, other));
    let mut joined: BTreeMap<Place, Copies> = BTreeMap::new();
    for (key, copy) in pages.into_iter().flat_map(|page| page.entries) {
        let place = (token(keyspace, &key), key);
        if through.as_ref().is_none_or(|end| order.reaches(end, &place)) {
            let (object, count, alike) =
                joined.entry(place).or_insert((Object::default(), 0, true));
            *alike &= *count == 0 || object.agrees_with(&copy);
            *count += 1;
            object.merge(&copy);
        }
    }
    let mut unlike = Vec::new();
    let mut entries: Vec<(Bytes, Object)> = Vec::with_capacity(joined.len());
    for ((_, key), (object, count, alike)) in joined {
        if !alike || count < heard {
            unlike.push(key.clone());
        }
        entries.push((key, object));
    }
    if order == Order::Descending {
        entries.reverse();
    }
    Joined { page: Page { entries, through }, unlike }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn place(key: &Bytes) -> Place {
        (Token::of(key), key.clone())
    }

    fn page(keys: &[&Bytes], more: bool) -> Page {
        let entries = keys.iter().map(|k| ((*k).clone(), Object::default())).collect();
        let last = keys.last().map(|key| place(key));
        Page { entries, through: last.filter(|_| more) }
    }

    #[test]
    fn a_page_ends_where_the_shortest_reply_does() {
        let keyspace = KeyspaceId::of("default");
        let join = |pages| join(keyspace, pages, Order::Ascending);
        let mut keys: Vec<Bytes> = (0..6).map(|i| Bytes::from(format!("k{i}"))).collect();
        keys.sort_by_key(|key| Token::of(key));
        let [a, b, c, d, e, f] = [0, 1, 2, 3, 4, 5].map(|i| &keys[i]);
        let joined = join(vec![page(&[a, c, e], true), page(&[b, c, d, e, f], true)]);
        let found: Vec<&Bytes> = joined.page.entries.iter().map(|(key, _)| key).collect();
        assert_eq!(found, [a, b, c, d, e]);
        assert_eq!(joined.page.through, Some(place(e)));
        assert_eq!(joined.unlike, [a, b, d].map(Bytes::clone), "the other keys should be in both pages");

        let joined = join(vec![page(&[a, c], false), page(&[b, f], false)]);
        assert_eq!((joined.page.entries.len(), joined.page.through), (4, None));
        assert!(join(vec![]).page.entries.is_empty());
    }

    #[test]
    fn who_has_nothing_further_on_is_still_asked_for_the_rest_of_what_it_has() {
        let nothing = Nothing { after: Token(20), through: Token(60) };
        let covers = |from, to| nothing.covers(&(Token(from), Bytes::new()), Token(to));
        assert!(!covers(11, 20) && !covers(15, 20) && !covers(20, 20));
        assert!(covers(21, 40) && covers(41, 60) && !covers(41, 61));
    }

    #[test]
    fn a_group_is_walked_down_as_up() {
        let keyspace = KeyspaceId::marked("events", Some(b'/'), false);
        let [a, b, c] = ["g/a", "g/b", "g/c"].map(|key| Bytes::from_static(key.as_bytes()));
        let at = |key: &Bytes| (token(keyspace, key), key.clone());
        let down = |keys: &[&Bytes], through: Option<&Bytes>| Page {
            entries: keys.iter().map(|key| ((*key).clone(), Object::default())).collect(),
            through: through.map(at),
        };
        let pages = vec![down(&[&c, &b], Some(&b)), down(&[&c, &b, &a], None)];
        let joined = join(keyspace, pages, Order::Descending);
        let found: Vec<Bytes> = joined.page.entries.into_iter().map(|(key, _)| key).collect();
        assert_eq!((found, joined.page.through), (vec![c, b.clone()], Some(at(&b))));
    }

    #[test]
    fn a_small_page_passes_dead_keys_in_nearly_as_few_rounds_as_a_large_one() {
        let rounds = |room, dead| {
            let next = |skipped: &usize| Some(skipped + fetch_limit(room, *skipped).min(1024));
            std::iter::successors(Some(0), next).take_while(|skipped| *skipped <= dead).count()
        };
        assert_eq!(fetch_limit(1, 0), 1, "no extra records should be read if none were skipped");
        for dead in [0, 1, 1_000, 10_000, 100_000] {
            assert!(rounds(1, dead) <= rounds(1024, dead) + 3, "{dead}");
        }
    }

    #[test]
    fn a_range_needs_a_group() {
        let of =
            |keyspace, prefix: &[u8]| Range::of(keyspace, prefix, (b"", b""), Order::Ascending);
        let grouped = KeyspaceId::marked("events", Some(b'/'), false);
        assert_eq!(of(grouped, b"ann"), None);
        assert_eq!(of(KeyspaceId::of("events"), b"ann/"), None);
        let ann = of(grouped, b"ann/").unwrap();
        assert_eq!((&ann.low[..], &ann.high[..]), (&b"ann/"[..], &b"ann0"[..]));
    }

    proptest! {
        /// Compares the range with its definition, using short strings over a small alphabet that
        /// includes 0xff.
        #[test]
        fn a_range_has_what_its_words_say(
            (prefix, from, to, rest) in (bytes(), bytes(), bytes(), bytes()),
            down: bool,
        ) {
            let keyspace = KeyspaceId::marked("events", Some(b'/'), false);
            let order = if down { Order::Descending } else { Order::Ascending };
            let prefix = [b"g/", &prefix[..]].concat();
            let range = Range::of(keyspace, &prefix, (&from, &to), order).unwrap();
            let has = |range: &Range, key: &[u8]| range.low <= key && key < range.high;
            let key = Bytes::from([&prefix[..], &rest].concat());
            let wanted = rest >= from && (to.is_empty() || rest < to);
            prop_assert_eq!(has(&range, &key), wanted);
            prop_assert!(!has(&range, b"g."));
            prop_assert!(!wanted || !range.is_empty());
            let after = range.clone().after(&key);
            prop_assert!(!has(&after, &key));
            let next = Bytes::from([&key[..], &[0]].concat());
            prop_assert_eq!(has(&after, &next), !down && has(&range, &next));
        }
    }

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, b'/', 254, 255]), 0..4)
    }
}
