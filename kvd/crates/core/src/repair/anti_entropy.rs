//! The steps of one anti-entropy round between two replicas. A round starts with the token ranges
//! that both replicas store and descends the Merkle tree to find the leaves whose hashes differ. It
//! then compares the record digests in those leaves to find the divergent keys.

use crate::id::{KeyspaceId, Uid};
use crate::key::Key;
use crate::placement::layout::{Layout, TableKey};
use crate::repair::merkle::{self, Digest, Span};
use bytes::Bytes;
use proto_base::token::Token;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of Merkle leaf ranges (spans) in one anti-entropy request.
pub const SPANS_MAX: usize = 4096;

/// The maximum number of divergent Merkle spans to split per request. The limit ensures that the
/// resulting sub-spans fit in one request.
const SPLIT_MAX: usize = SPANS_MAX / merkle::FAN_OUT as usize;

/// The maximum number of divergent keys that are tracked individually.
const DIVERGENT_KEYS_MAX: usize = 1024;

/// Returns the Merkle leaf ranges of the partitions that both nodes store in `table`.
/// The ranges are sorted and contain no duplicates.
pub fn find_shared_spans(layout: &Layout, table: &TableKey, one: Uid, other: Uid) -> Vec<Span> {
    let (Some(one), Some(other)) = (layout.slot(one), layout.slot(other)) else {
        return Vec::new();
    };
    let (table, partitions) = (&layout.tables()[table], layout.partitions());
    let mut spans: Vec<Span> = table
        .partitions_of(one)
        .filter(|partition| table.row(*partition).contains(&other))
        .map(|partition| Span::for_partition(partition, partitions))
        .collect();
    spans.dedup(); // several partitions may share one leaf
    spans
}

/// The differences left unrepaired after an anti-entropy round. Individual keys and failed work
/// items are tracked, so that one unrepairable key or failed comparison does not mark unrelated
/// partitions as out of sync.
#[derive(Debug)]
pub struct Divergence<Work: Ord> {
    /// The keyspace and token of each divergent key.
    keys: BTreeSet<(KeyspaceId, Token)>,
    /// Whether there are more divergent keys than `keys` can hold.
    has_overflowed: bool,
    /// The anti-entropy work items whose comparison failed.
    failed_work: BTreeSet<Work>,
}

impl<Work: Ord> Default for Divergence<Work> {
    fn default() -> Self {
        Self { keys: BTreeSet::new(), has_overflowed: false, failed_work: BTreeSet::new() }
    }
}

impl<Work: Ord> Divergence<Work> {
    /// Records a divergent key.
    pub fn add_key(&mut self, keyspace: KeyspaceId, token: Token) {
        match self.keys.len() < DIVERGENT_KEYS_MAX {
            true => _ = self.keys.insert((keyspace, token)),
            false => self.has_overflowed = true,
        }
    }

    /// Records that the comparison for a work item failed. All partitions covered by the item are
    /// then treated as possibly divergent.
    pub fn add_failed_work(&mut self, work: Work) {
        self.failed_work.insert(work);
    }

    /// Returns whether the anti-entropy round left a partition in sync. `work` is the work item
    /// that covers the partition. The ring has 2^`bits` partitions.
    pub fn is_in_sync(&self, work: &Work, keyspace: KeyspaceId, partition: u32, bits: u32) -> bool {
        self.is_compared(work) && self.divergent_keys_in(keyspace, partition, bits).next().is_none()
    }

    fn is_compared(&self, work: &Work) -> bool {
        !self.has_overflowed && !self.failed_work.contains(work)
    }

    fn divergent_keys_in(
        &self,
        keyspace: KeyspaceId,
        partition: u32,
        bits: u32,
    ) -> impl Iterator<Item = &(KeyspaceId, Token)> {
        let (first, last) = Token::range(partition, bits);
        self.keys.range((keyspace, first)..=(keyspace, last))
    }
}

/// A traversal of the Merkle tree that finds the leaves whose hashes differ. The traversal is
/// depth-first, so its memory use stays small regardless of how many leaves differ.
#[derive(Debug)]
pub struct MerkleDescent {
    /// A stack of Merkle leaf ranges that have not been compared yet.
    to_compare: Vec<Span>,
    /// A stack of divergent Merkle leaf ranges that have not been split yet.
    to_split: Vec<Span>,
}

impl MerkleDescent {
    /// Starts a Merkle tree traversal from `spans`, which must be disjoint and in ascending order.
    pub fn new(mut spans: Vec<Span>) -> Self {
        spans.reverse();
        Self { to_compare: spans, to_split: Vec::new() }
    }

    /// Returns the next batch of at most [`SPANS_MAX`] spans to compare, in ascending order.
    /// Returns an empty list when the traversal is complete.
    pub fn next_spans(&mut self) -> Vec<Span> {
        let mut next = match self.to_split.is_empty() {
            false => {
                let cut = self.to_split.split_off(self.to_split.len().saturating_sub(SPLIT_MAX));
                cut.into_iter().flat_map(Span::split).collect()
            }
            true => self.to_compare.split_off(self.to_compare.len().saturating_sub(SPANS_MAX)),
        };
        next.sort_unstable();
        next
    }

    /// Compares both replicas' hashes for the requested spans, and returns the leaves that differ.
    pub fn compare_hashes(
        &mut self,
        requested: &[Span],
        ours: &[u128],
        theirs: &[u128],
    ) -> Vec<u32> {
        let differing = merkle::find_divergent_spans(requested, ours, theirs);
        let (leaves, wider): (Vec<Span>, Vec<Span>) =
            differing.into_iter().partition(|span| span.is_leaf());
        self.to_split.extend(wider.into_iter().rev());
        leaves.into_iter().map(|leaf| leaf.first).collect()
    }
}

/// Groups sorted Merkle leaves into ranges that are worth copying as a whole. Each range lies
/// within one of the 2^`partition_bits` partitions, and has no gap of more than [`merkle::FAN_OUT`]
/// leaves.
pub fn find_dense_ranges(leaves: &[u32], partition_bits: u32) -> Vec<Span> {
    const LEAVES_MIN: usize = 8;
    let partition = |leaf: &u32| leaf >> (merkle::LEAF_BITS - partition_bits);
    let groups = leaves.chunk_by(|a, b| b - a <= merkle::FAN_OUT && partition(a) == partition(b));
    let to_span =
        |group: &[u32]| Span { first: group[0], leaves: group[group.len() - 1] + 1 - group[0] };
    groups.filter(|group| group.len() >= LEAVES_MIN).map(to_span).collect()
}

/// The number of consecutive records that are hashed together as one run. Comparing run hashes
/// finds a few differences in a very large Merkle leaf without comparing every record. A leaf can
/// be very large if, for example, it contains a large key group.
pub const RUN_RECORDS: usize = 256;

/// A hash summary of a run of consecutive records in a Merkle leaf.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordRun {
    /// The key of the last record in the run.
    pub last: Bytes,
    /// The sum of the records' digests, modulo 2^128.
    pub sum: u128,
}

/// Splits `records` into runs of at most [`RUN_RECORDS`] consecutive records and returns a hash
/// summary of each run.
pub fn split_into_runs(records: &[(Bytes, Digest)]) -> Vec<RecordRun> {
    let run = |records: &[(Bytes, Digest)]| RecordRun {
        last: records[records.len() - 1].0.clone(),
        sum: records.iter().fold(0, |sum, (_, digest)| sum.wrapping_add(digest.0)),
    };
    records.chunks(RUN_RECORDS).map(run).collect()
}

/// A key range within a Merkle leaf, as `(exclusive start, inclusive end)`. A bound of `None`
/// extends the range to that end of the leaf.
pub type KeyRange = (Option<Key>, Option<Key>);

/// Compares the peer's hashes for runs of consecutive records in a Merkle leaf with the local
/// records, and returns the key ranges that differ. The first run starts just after the key given
/// in `after`. If `more` is `false`, the last run extends to the end of the leaf.
pub fn find_divergent_runs(
    keyspace: KeyspaceId,
    after: Option<&Key>,
    runs: &[RecordRun],
    more: bool,
    ours: &[(Bytes, Digest)],
) -> Vec<KeyRange> {
    let key = |bytes: &Bytes| Key::new(keyspace, bytes.clone()).ok();
    let ends: Vec<Option<Key>> = runs.iter().map(|run| key(&run.last)).collect();
    let mut sums = vec![0_u128; runs.len()];
    let last = runs.len().saturating_sub(1);
    for (bytes, digest) in ours {
        let key = key(bytes);
        let at = ends.partition_point(|end| *end < key);
        let at = if more { at } else { at.min(last) };
        if let Some(sum) = sums.get_mut(at) {
            *sum = sum.wrapping_add(digest.0);
        }
    }
    let key_range = |(at, _): (usize, (&RecordRun, &u128))| {
        let start = match at.checked_sub(1) {
            Some(before) => ends[before].clone(),
            None => after.cloned(),
        };
        (start, ends[at].clone().filter(|_| more || at < last))
    };
    let differs = |(_, (run, sum)): &(usize, (&RecordRun, &u128))| run.sum != **sum;
    runs.iter().zip(&sums).enumerate().filter(differs).map(key_range).collect()
}

/// Returns the keys that appear in only one of `ours` and `theirs`, or that appear in both with
/// different digests.
pub fn find_divergent_keys(ours: &[(Bytes, Digest)], theirs: &[(Bytes, Digest)]) -> Vec<Bytes> {
    let map = |side: &[(Bytes, Digest)]| side.iter().cloned().collect::<BTreeMap<_, _>>();
    let (ours, theirs) = (map(ours), map(theirs));
    let all: BTreeSet<&Bytes> = ours.keys().chain(theirs.keys()).collect();
    all.into_iter().filter(|key| ours.get(*key) != theirs.get(*key)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::samples::sample_layout;
    use crate::repair::merkle::{LEAVES, Leaf, compute_span_hashes};
    use proptest::prelude::*;

    #[test]
    fn dense_ranges_stay_within_a_partition() {
        // With 12 bits, a partition has 64 leaves.
        let leaves = Vec::from_iter((50..80).chain([120, 121]).chain((200..216).step_by(2)));
        let ranges =
            find_dense_ranges(&leaves, 12).into_iter().map(|span| (span.first, span.end()));
        assert_eq!(Vec::from_iter(ranges), [(50, 64), (64, 80), (200, 215)]);
    }

    #[test]
    fn divergence_in_one_partition_does_not_affect_another() {
        let (one, other) = (KeyspaceId(1), KeyspaceId(2));
        let mut divergence: Divergence<u8> = Divergence::default();
        divergence.add_key(one, Token::range(3, 8).1);
        divergence.add_failed_work(7);
        assert!(!divergence.is_in_sync(&0, one, 3, 8) && !divergence.is_in_sync(&0, one, 7, 9));
        assert!(divergence.is_in_sync(&0, one, 6, 9) && divergence.is_in_sync(&0, one, 4, 8));
        assert!(divergence.is_in_sync(&0, other, 3, 8) && !divergence.is_in_sync(&7, other, 3, 8));
        (0..DIVERGENT_KEYS_MAX as u128).for_each(|at| divergence.add_key(other, Token(at)));
        assert!(
            !divergence.is_in_sync(&0, one, 4, 8),
            "after an overflow, any partition may have divergent keys"
        );
    }

    #[test]
    fn shared_spans_cover_ring_for_full_replicas_and_are_empty_for_non_members() {
        let layout = sample_layout(&[1, 1, 1], 1);
        let [one, other] = [0, 1].map(|at: usize| layout.members()[at].uid);
        let spans = find_shared_spans(&layout, &TableKey::with_n(3), one, other);
        let leaves: u32 = spans.iter().map(|span| span.leaves).sum();
        assert_eq!(leaves, LEAVES);
        assert!(spans.is_sorted_by(|a, b| a.end() <= b.first));
        assert_eq!(find_shared_spans(&layout, &TableKey::with_n(3), one, Uid(0)), []);
    }

    #[test]
    fn shared_spans_are_the_partitions_that_both_nodes_replicate() {
        let layout = sample_layout(&[1; 8], 4);
        let [one, other] = [0, 5].map(|at: usize| layout.members()[at].uid);
        let spans = find_shared_spans(&layout, &TableKey::with_n(3), one, other);
        assert!(!spans.is_empty() && (spans.len() as u32) < layout.partitions());
        for partition in 0..layout.partitions() {
            let row: Vec<Uid> =
                layout.replicas(&TableKey::with_n(3), partition).map(|member| member.uid).collect();
            let span = Span::for_partition(partition, layout.partitions());
            assert_eq!(row.contains(&one) && row.contains(&other), spans.contains(&span));
        }
    }

    #[test]
    fn missing_and_changed_keys_are_reported_as_differing() {
        let list = |text: &str| -> Vec<(Bytes, Digest)> {
            let record = |word: &str| {
                let (key, digest) = word.split_once('=').unwrap();
                (Bytes::from(key.to_owned()), Digest(digest.parse().unwrap()))
            };
            text.split_whitespace().map(record).collect()
        };
        let differing = |ours: &str, theirs: &str| find_divergent_keys(&list(ours), &list(theirs));
        assert_eq!(differing("a=1 c=3", "a=1 c=3"), Vec::<Bytes>::new());
        assert_eq!(differing("a=1 b=2 c=3", "a=1 c=4 d=5"), ["b", "c", "d"]);
        assert_eq!(differing("", "z=1"), ["z"]);
        // Keys are listed in token order, not in key order.
        assert_eq!(differing("c=3 a=1", "c=3 a=1 b=2"), ["b"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn descent_finds_exactly_the_differing_leaves_within_the_span_limit(
            common in prop::collection::btree_set(0..LEAVES, 0..40),
            differ in prop::collection::btree_set(0..LEAVES, 0..40),
            dense: bool,
            partitions in prop::sample::select(vec![1_u32, 256, LEAVES]),
        ) {
            let differ: BTreeSet<u32> =
                if dense { (0..6_000).collect() } else { differ };
            let leaf = |sum: u128| Leaf { sum, records: 1 };
            let side = |own: u128| -> BTreeMap<u32, Leaf> {
                let common = common.iter().map(|place| (*place, leaf(7)));
                common.chain(differ.iter().map(|place| (*place, leaf(own)))).collect()
            };
            let (a, b) = (side(1), side(2));
            let spans = (0..partitions).map(|p| Span::for_partition(p, partitions)).collect();
            let mut descent = MerkleDescent::new(spans);
            let mut found = Vec::new();
            loop {
                let requested = descent.next_spans();
                if requested.is_empty() {
                    break;
                }
                prop_assert!(requested.len() <= SPANS_MAX);
                prop_assert!(requested.is_sorted_by(|a, b| a.end() <= b.first));
                let of = |side: &BTreeMap<u32, Leaf>| {
                    compute_span_hashes(&requested, side.iter().map(|(at, leaf)| (*at, *leaf)))
                };
                found.extend(descent.compare_hashes(&requested, &of(&a), &of(&b)));
            }
            prop_assert_eq!(found.len(), differ.len(), "each leaf should be reported once");
            prop_assert_eq!(found.into_iter().collect::<BTreeSet<u32>>(), differ);
        }
    }

    proptest! {
        /// Checks that comparing run hashes narrows a difference down to the run of records that
        /// contains it. Records are modelled as numbers, each with a distinct digest.
        #[test]
        fn difference_is_narrowed_to_its_run(
            common in prop::collection::btree_set(0..5_000_u32, 0..900),
            mine in prop::collection::btree_set(5_000..5_010_u32, 0..3),
            theirs in prop::collection::btree_set(0..5_000_u32, 0..3),
            page in 1..5_usize,
        ) {
            let keyspace = KeyspaceId::with_marker("events", Some(b'/'), false);
            let record = |number: &u32| (Bytes::from(format!("g/{number:04}")), Digest(u128::from(*number) + 1));
            let ours: Vec<_> = (&common | &mine).iter().map(record).collect();
            let all: Vec<_> = (&common | &theirs).iter().map(record).collect();
            let all = split_into_runs(&all);
            let (mut after, mut found) = (None, Vec::new());
            let mut pages = all.chunks(page).peekable();
            while let Some(runs) = pages.next() {
                let more = pages.peek().is_some();
                let key = |bytes: &Bytes| Key::new(keyspace, bytes.clone()).unwrap();
                let end = runs.last().filter(|_| more).map(|run| key(&run.last));
                let is_in = |(bytes, _): &&(Bytes, Digest)| {
                    after.as_ref().is_none_or(|after| *after < key(bytes))
                        && end.as_ref().is_none_or(|end| key(bytes) <= *end)
                };
                let window: Vec<_> = ours.iter().filter(is_in).cloned().collect();
                found.extend(find_divergent_runs(keyspace, after.as_ref(),runs, more, &window));
                after = end;
            }
            let is_found = |number: &u32| {
                let key = Key::new(keyspace, record(number).0).unwrap();
                let has = |(after, through): &KeyRange| {
                    after.as_ref().is_none_or(|after| *after < key)
                        && through.as_ref().is_none_or(|end| key <= *end)
                };
                found.iter().any(has)
            };
            let differing: BTreeSet<u32> = &mine | &(&theirs - &common);
            prop_assert!(all.is_empty() || differing.iter().all(is_found));
            prop_assert!(found.len() <= differing.len());
        }
    }
}
