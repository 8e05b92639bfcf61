//! Model-based tests that check the database shards against an in-memory map.

use super::{Merges, OpenMode, SHARDS, ShardCopy, Shards, shard_index};
use crate::disk::{Disk, RealDisk};
use crate::memtable::Memtable;
use crate::reserve::Reserve;
use crate::run::policy::MergeSpace;
use crate::run::policy::TIER_RUNS;
use crate::scan_chunk::{ScanFilter, ScanLimits};
use crate::segments::LiveBytes;
use crate::wal::{Entry, Namespace, encoded_entry_size};
use crate::{record, run};
use bytes::Bytes;
use kvd_core::id::{KeyspaceId, RequestId};
use kvd_core::key::Key;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::{LEAVES, Leaf, Span};
use kvd_core::value::Value;
use kvd_core::version::hlc::Counter;
use kvd_core::version::object::{Object, Record};
use kvd_core::version::vector::{Actor, Clock, Dot};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use tempfile::TempDir;
use test_support::tier::by_tier;

const KEYSPACES: [KeyspaceId; 2] = [KeyspaceId(1), KeyspaceId(2)];

/// The number of keys in the model. Every eighth key is in a second keyspace.
const KEYS: u16 = 600;

#[derive(Clone, Debug)]
enum Step {
    /// Flushes a memtable that contains the given writes. Each write is a key number and a value
    /// length, where a length of `None` removes the key.
    Checkpoint(Vec<(u16, Option<u16>)>),
    Merge {
        pieces: usize,
    },
    /// Flushes enough memtables to fill a tier of runs.
    FillTier(u16),
    /// Compacts every database shard while flushing the given writes.
    Compact(Vec<(u16, Option<u16>)>),
    Reopen,
}

fn arbitrary_step() -> impl Strategy<Value = Step> {
    let length = prop_oneof![3 => (0..600_u16).prop_map(Some), 1 => Just(None)];
    let writes = prop::collection::vec((0..KEYS, length), 1..30);
    prop_oneof![
        6 => writes.clone().prop_map(Step::Checkpoint),
        1 => writes.prop_map(Step::Compact),
        2 => (1..20_usize).prop_map(|pieces| Step::Merge { pieces }),
        1 => (0..KEYS).prop_map(Step::FillTier),
        1 => Just(Step::Reopen),
    ]
}

fn make_stored_key(number: u16) -> Bytes {
    let keyspace = KEYSPACES[usize::from(number.is_multiple_of(8))];
    let key = Key::new(keyspace, Bytes::from(format!("key-{number}"))).unwrap();
    record::build_stored_key(&key).into()
}

/// Builds the database entry for a write to `key` with the sequence number `version`.
fn make_database_entry(key: &Bytes, version: u64, length: u16) -> Bytes {
    let dot = Dot { actor: Actor(7), counter: Counter(version) };
    let mut clock = Clock::new();
    clock.advance(dot);
    let value = Value::Plain(vec![version as u8; length.into()].into());
    let value = (!length.is_multiple_of(5)).then_some(value);
    let record = Record {
        value: value.clone(),
        request: RequestId(1),
        checksum: 0,
        rank: None,
        expires_at_ms: value.as_ref().filter(|_| length.is_multiple_of(3)).map(|_| version % 7 + 1),
        attempt_tag: None,
        value_type: Default::default(),
    };
    let record = record::encode(key, &Object::from_parts(clock, [(dot, record)]));
    let location = record::LogLocation { segment: version, offset: 4096 };
    record::to_database_entry(key, &record.into(), location)
}

struct Model {
    dir: TempDir,
    shards: Shards,
    merges: Merges,
    records: BTreeMap<Bytes, Bytes>,
    writes: u64,
    memtables: u64,
    /// The number of test steps that ended with at least one unmerged sorted run.
    had_runs: usize,
}

fn open_shards(dir: &TempDir, mode: OpenMode) -> Shards {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new(dir.path()).unwrap());
    let reserve = Arc::new(Reserve::open(Arc::clone(&disk), 0).unwrap());
    let damage = crate::damage::DamageLog::open(Arc::clone(&disk)).unwrap();
    let files = super::ShardFiles::new(&disk, &reserve, &damage, 1 << 20);
    let shards = Shards::open(files, mode).unwrap_or_else(|error| panic!("{error:?}"));
    shards.remove_unlisted_runs(&*disk).unwrap();
    shards
}

impl Model {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let shards = open_shards(&dir, OpenMode::Create);
        let records = BTreeMap::new();
        let mut model = Self {
            dir,
            shards,
            merges: Merges::default(),
            records,
            writes: 0,
            memtables: 0,
            had_runs: 0,
        };
        model.flush((0..KEYS).map(|key| (key, Some(9))), None);
        model.shards.enable_run_files().unwrap();
        model
    }

    fn counts(&self) -> [u64; SHARDS] {
        let mut counts = [0; SHARDS];
        self.records.keys().for_each(|key| counts[shard_index(Namespace::Records, key)] += 1);
        counts
    }

    fn flush(
        &mut self,
        writes: impl Iterator<Item = (u16, Option<u16>)>,
        mut copy: Option<&mut ShardCopy>,
    ) {
        let memtable = Memtable::default();
        for (key, length) in writes {
            self.writes += 1;
            let key = make_stored_key(key);
            let value =
                length.map_or_else(Bytes::new, |it| make_database_entry(&key, self.writes, it));
            match value.is_empty() {
                true => drop(self.records.remove(&key)),
                false => drop(self.records.insert(key.clone(), value.clone())),
            }
            memtable.insert(Entry::Record { space: Namespace::Records, key, value });
        }
        self.memtables += 1;
        let copied = copy.as_ref().map(|copy| copy.index());
        for changes in self.shards.checkpoint(&memtable.into(), self.memtables, copied).unwrap() {
            copy.as_mut().unwrap().apply(&changes).unwrap();
        }
    }

    fn apply_step(&mut self, step: Step) {
        match step {
            Step::Checkpoint(writes) => self.flush(writes.into_iter(), None),
            Step::Compact(writes) => {
                for index in 0..SHARDS {
                    let mut copy = ShardCopy::begin(&self.shards, index).unwrap();
                    copy.copy_next_chunk(&self.shards, 4096).unwrap();
                    self.flush(writes.iter().copied(), Some(&mut copy));
                    while !copy.is_complete() {
                        copy.copy_next_chunk(&self.shards, 1 << 20).unwrap();
                        self.flush(writes.iter().copied().take(4), Some(&mut copy));
                        self.merge(1, u64::MAX);
                    }
                    assert_eq!(copy.find_mismatch(&self.shards).unwrap(), None);
                    copy.finish(&self.shards).unwrap();
                }
            }
            Step::Merge { pieces } => {
                self.merge(pieces, if pieces % 3 == 0 { 0 } else { u64::MAX })
            }
            Step::FillTier(first) => {
                for length in 0..TIER_RUNS as u16 {
                    self.flush(
                        [first, (first + length) % KEYS].map(|key| (key, Some(length))).into_iter(),
                        None,
                    );
                }
            }
            Step::Reopen => {
                self.merges = Merges::default();
                let elsewhere = tempfile::tempdir().unwrap();
                // Close the files before reopening them.
                self.shards = open_shards(&elsewhere, OpenMode::Create);
                self.shards = open_shards(&self.dir, OpenMode::Clean);
            }
        }
        self.had_runs += usize::from(self.count_runs() > 0);
    }

    fn count_runs(&self) -> usize {
        (0..SHARDS).map(|index| self.shards.usage(index).unwrap().runs).sum()
    }

    /// Performs up to `steps` merge steps. Without free space, all runs are merged into the tables.
    fn merge(&mut self, steps: usize, free_bytes: u64) {
        for _ in 0..steps {
            self.merges
                .update(&self.shards, MergeSpace { free_bytes, headroom_bytes: u64::MAX })
                .unwrap();
            if !self.merges.has_work() {
                return;
            }
            self.merges.step(&self.shards, SHARDS).unwrap();
        }
    }

    fn assert_matches_model(&self) {
        self.assert_derived_columns_match();
        for number in 0..KEYS {
            let key = make_stored_key(number);
            let found = self.shards.record(Namespace::Records, &key).unwrap();
            assert_eq!(found.as_ref(), self.records.get(&key));
        }
        assert_eq!(self.shards.record_counts().unwrap(), self.counts());
        let mut live_bytes: BTreeMap<u64, u64> = BTreeMap::new();
        for (key, stored) in &self.records {
            if let Some(place) = record::parse_value_pointer(key, stored) {
                *live_bytes.entry(place.segment).or_default() +=
                    encoded_entry_size(key.len(), place.full_length);
            }
        }
        assert_eq!(
            self.shards.live_bytes_by_segment().unwrap(),
            LiveBytes(live_bytes),
            "incorrect live byte counts would cause a segment to be recycled too early or never"
        );
        for filter in [ScanFilter::All, ScanFilter::Prefix(KEYSPACES[1], b"")] {
            let (mut from, mut found) = (Vec::new(), Vec::new());
            loop {
                let limits = ScanLimits { records: 50, bytes: 1 << 20 };
                let page = self
                    .shards
                    .scan_chunk(Namespace::Records, &from, Bound::Unbounded, filter, limits)
                    .unwrap();
                let next = page.next_start();
                found.extend(page.records.into_iter().filter(|(_, value)| !value.is_empty()));
                let Some(next) = next else { break };
                from = next;
            }
            let expected = self.records.iter().filter(|(key, _)| filter.matches(key));
            assert!(expected.eq(found.iter().map(|(key, value)| (key, value))));
        }
        for (start, keyspace) in self.records.keys().step_by(50).zip(KEYSPACES.iter().cycle()) {
            let filter = ScanFilter::Prefix(*keyspace, b"");
            let first = self.records.range(start.clone()..).find(|(key, _)| filter.matches(key));
            let (token, ..) = record::parse_key(start).unwrap();
            let leaf = self.shards.next_leaf(keyspace.0, Span::leaf_of(token).first).unwrap();
            let leaf =
                leaf.map(|first| Span { first, leaves: 1 }.first_token().to_bytes().to_vec());
            let is_known =
                first.is_none_or(|(key, _)| leaf.is_some_and(|next| next[..] <= key[..]));
            assert!(is_known, "a scan would skip this record");
        }
        let keys = (self.records.keys().next().unwrap(), self.records.keys().nth(40).unwrap());
        let limits = ScanLimits { records: 99, bytes: 1 << 20 };
        let down = self.shards.scan_ordered(keys.0, keys.1, Order::Descending, limits).unwrap();
        let found = down.records.iter().filter(|(_, value)| !value.is_empty());
        let expected = self.records.range::<Bytes, _>(keys.0..keys.1).rev();
        assert!(expected.eq(found.map(|(key, value)| (key, value))));
    }

    fn assert_derived_columns_match(&self) {
        let summaries =
            self.records.iter().map(|(key, value)| (key, record::summarize(key, value)));
        let tombstones =
            summaries.clone().filter(|(_, it)| it.is_tombstone).map(|(key, _)| key.clone());
        let tombstones = Vec::from_iter(tombstones);
        assert_eq!(self.shards.tombstones(&[], usize::MAX).unwrap(), tombstones);
        assert_eq!(self.shards.tombstone_count().unwrap(), tombstones.len() as u64);
        let mut expiries =
            Vec::from_iter(summaries.filter_map(|(key, it)| Some((it.expiry_ms?, key.clone()))));
        expiries.sort();
        assert_eq!(self.shards.expired_keys(None, 1000, usize::MAX).unwrap(), expiries);
        for keyspace in KEYSPACES {
            let mut expected: BTreeMap<u32, Leaf> = BTreeMap::new();
            for (key, value) in &self.records {
                let (token, of, _) = record::parse_key(key).unwrap();
                if of == keyspace {
                    let leaf = expected.entry(Span::leaf_of(token).first).or_default();
                    leaf.add(record::summarize(key, value).digest);
                }
            }
            let leaves =
                self.shards.leaves(keyspace.0, Span { first: 0, leaves: LEAVES }, &[]).unwrap();
            assert!(leaves.into_iter().eq(expected));
        }
    }
}

#[test]
fn repeated_flush_changes_nothing() {
    let mut model = Model::new();
    model.flush((0..50).map(|key| (key, Some(10 * key))), None);
    // WAL replay after a crash flushes records that a shard already has.
    for keys in [20, usize::from(KEYS)] {
        let memtable = Memtable::default();
        for (key, value) in model.records.clone().into_iter().take(keys) {
            memtable.insert(Entry::Record { space: Namespace::Records, key, value });
        }
        model.shards.checkpoint(&memtable.into(), 9, None).unwrap();
        model.assert_matches_model();
    }
}

#[test]
fn full_tier_is_merged_into_one_run() {
    let mut model = Model::new();
    (0..TIER_RUNS).for_each(|_| model.flush([(1, Some(8))].into_iter(), None));
    // The first write also removes the key's expiry.
    assert_eq!(model.count_runs(), 2 * TIER_RUNS + 1);
    model.merge(usize::MAX, u64::MAX);
    assert_eq!(model.count_runs(), 3, "expected one run each of records, leaves and expiries");
    model.assert_matches_model();
}

#[test]
fn key_filter_stays_accurate_as_the_table_grows() {
    let mut model = Model::new();
    model.apply_step(Step::Reopen);
    // Each filter takes several checkpoints to build, and new keys arrive behind its scan position.
    for first in (KEYS..8 * KEYS).step_by(100) {
        model.flush((first..first + 100).map(|key| (key, Some(9))), None);
        model.merge(usize::MAX, 0);
        for key in model.records.keys() {
            assert!(model.shards.record(Namespace::Records, key).unwrap().is_some());
        }
    }
    assert_few_false_positives(&model);
}

#[test]
fn overfull_key_filter_is_rebuilt() {
    let mut model = Model::new();
    model.apply_step(Step::Reopen);
    for keys in [0..20, KEYS..20_000, 0..6000] {
        model.flush(keys.map(|key| (key, Some(9))), None);
    }
    assert_few_false_positives(&model);
}

fn assert_few_false_positives(model: &Model) {
    let may_be_present = |key: &Bytes| {
        let filter = model.shards.shard(shard_index(Namespace::Records, key)).key_filter.filter();
        filter.unwrap().may_contain(run::hash_key(key))
    };
    let wrongly = (50_000..51_000).map(make_stored_key).filter(may_be_present).count();
    assert!(wrongly < 150, "{wrongly} false positives in 1,000 lookups");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: by_tier(2, 12), ..ProptestConfig::default() })]
    #[test]
    fn runs_and_table_behave_like_a_single_map(steps in prop::collection::vec(arbitrary_step(), 10..20)) {
        let mut model = Model::new();
        for step in steps {
            model.apply_step(step);
            model.assert_matches_model();
        }
        prop_assert!(model.had_runs > 0);
        model.merge(usize::MAX, 0);
        model.assert_matches_model();
        let files = std::fs::read_dir(model.dir.path()).unwrap().count();
        prop_assert_eq!((model.count_runs(), files), (0, SHARDS));
    }
}
