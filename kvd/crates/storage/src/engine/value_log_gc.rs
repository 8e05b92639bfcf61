//! The value-log garbage collection thread.
//!
//! Large records stay in the log, so overwrites and deletes leave dead bytes in its segments. When
//! there are too many, this thread rewrites the live records of the emptiest segments, and the next
//! checkpoint recycles those segments.

use super::job::{Job, Moved};
use super::state::Inner;
use crate::error::StoreError;
use crate::locks::lock;
use crate::shards::{self, DatabaseError};
use crate::wal::{self, Entry, Space};
use crate::{record, sorted_map};
use bytes::Bytes;
use kvd_runtime::clock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::sync::{PoisonError, Weak};
use std::time::Duration;
use tokio::sync::oneshot;

/// Garbage collection starts when the dead bytes reach both `DEAD_SEGMENTS_MIN` segments and the
/// live bytes divided by `DEAD_TO_LIVE_DIVISOR`.
const DEAD_SEGMENTS_MIN: u64 = 2;
const DEAD_TO_LIVE_DIVISOR: u64 = 6;

/// A segment is collected only if its dead bytes reach its length divided by this value.
const SEGMENT_DEAD_DIVISOR: u64 = 8;

/// The maximum number of segments collected in one round. Their live records use disk space twice
/// until a checkpoint has flushed the new locations.
const SEGMENTS_MAX: usize = 16;
/// The maximum number of segments collected in one round when the disk is full.
const SEGMENTS_MAX_IF_FULL: usize = 4;

/// The rewrite rate when the dead bytes have just reached the threshold. It is low so that requests
/// take priority.
///
/// The rate grows with the cube of the dead bytes: twice as many are reclaimed eight times as fast.
/// A store with fewer overwrites therefore uses less disk space.
const BYTES_PER_SECOND: f64 = 2.0 * 1024.0 * 1024.0;
/// The rewrite rate when an operator has asked to reclaim all space.
const BYTES_PER_SECOND_IF_ASKED: f64 = 64.0 * 1024.0 * 1024.0;

/// The target size of one batch of rewritten records. A client write may have to wait for one such
/// batch.
const MOVED_BYTES_MAX: usize = 256 * 1024;

/// The delay before a retry when the write queue is full.
const OVERLOAD_BACKOFF: Duration = Duration::from_secs(1);

/// The reason for a garbage collection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum GcReason {
    /// The dead bytes may have reached the threshold.
    DeadBytes,
    /// An operator asked to reclaim all space.
    All,
    /// The disk is full.
    DiskSpace,
}

impl GcReason {
    /// Returns the reason that currently applies to a store.
    pub(super) fn of(store: &Inner) -> Self {
        match () {
            () if !store.reserve.is_whole() || store.is_full.load(Ordering::Relaxed) => {
                Self::DiskSpace
            }
            () if store.wants_all.load(Ordering::Relaxed) => Self::All,
            () => Self::DeadBytes,
        }
    }
}

/// The garbage collector's state, which tracks segments that earlier rounds selected.
#[derive(Default)]
struct Collector {
    /// Maps each collected segment to the last log segment that received its rewritten records.
    emptied: BTreeMap<u64, u64>,
    /// Segments that still had live records after collection. The next attempt finds their records
    /// by scanning the database.
    hiding: BTreeSet<u64>,
    /// Segments that cannot be emptied because they contain a corrupt record, with their live
    /// bytes.
    stuck: BTreeMap<u64, u64>,
}

/// Runs one garbage collection round for each request from the checkpoint thread, and exits when
/// that thread does. Holds only a weak reference between rounds, so that the store can be dropped.
pub(super) fn run(store: &Weak<Inner>, asked: &Receiver<()>) {
    let mut collector = Collector::default();
    while asked.recv().is_ok() {
        let Some(store) = store.upgrade() else { return };
        let need = GcReason::of(&store);
        if collector.collect(&store, need).is_err() {
            return;
        }
    }
}

impl Collector {
    /// Runs one round of garbage collection, which rewrites the live records of the selected
    /// segments.
    fn collect(&mut self, store: &Inner, need: GcReason) -> Result<(), StoreError> {
        if need != GcReason::DeadBytes {
            checkpoint(store)?; // count the dead bytes of recent deletes too
        }
        let as_of = store.brought_in.load(Ordering::Acquire);
        let last = last_applied(store);
        let lying = store.shards.lying().map_err(|error| store.stop(&error))?;
        let written = self.candidates(store.segments.written(last), &lying, last);
        let segment_bytes = store.options.segment_bytes;
        // Rewritten records use disk space before the old segments are recycled.
        let fit = match store.disk.room() {
            room if room.total_bytes == 0 => usize::MAX,
            room => (room.free_bytes / segment_bytes) as usize,
        };
        let choice = choose(&written, &lying, (segment_bytes, need), fit);
        if choice.segments.is_empty() {
            store.wants_all.store(false, Ordering::Relaxed);
            return Ok(());
        }
        // A slow round could take minutes to react to a full disk or to a burst of overwrites. It
        // therefore ends early in those cases, and the checkpoint thread triggers the next round.
        let is_urgent = || need == GcReason::DeadBytes && GcReason::of(store) != need;
        let is_outdated =
            || need == GcReason::DeadBytes && store.brought_in.load(Ordering::Acquire) != as_of;
        for segment in choice.segments {
            let lying = match self.hiding.contains(&segment) {
                true => whole_lying_in(store, segment),
                false => lying_in(store, segment),
            };
            let lying = lying.map_err(|error| store.stop(&error))?;
            let (mut moving, mut through) = (&lying[..], 0);
            while !moving.is_empty() {
                let bytes = write_again(store, &mut moving)?;
                through = wal::segment_at(store.position.load(Ordering::Acquire));
                let least = if is_urgent() { BYTES_PER_SECOND_IF_ASKED } else { 0.0 };
                let rate = choice.bytes_per_second.max(least);
                pause(store, Duration::from_secs_f64(bytes as f64 / rate))?;
            }
            self.emptied.insert(segment, through);
            if is_urgent() || is_outdated() {
                break;
            }
        }
        if need == GcReason::DeadBytes { Ok(()) } else { checkpoint(store) }
    }

    /// Returns the segments in `written` that are eligible for collection. All segments up to and
    /// including `last` must have been flushed.
    fn candidates(
        &mut self,
        mut written: BTreeMap<u64, u64>,
        lying: &BTreeMap<u64, u64>,
        last: u64,
    ) -> BTreeMap<u64, u64> {
        self.stuck.retain(|segment, bytes| lying.get(segment) == Some(bytes)); // or repaired
        for (segment, _) in self.emptied.extract_if(.., |_, through| *through <= last) {
            match lying.get(&segment) {
                Some(_) if self.hiding.insert(segment) => {} // retry with a database scan
                Some(bytes) => _ = self.stuck.insert(segment, *bytes),
                None => _ = self.hiding.remove(&segment),
            }
        }
        written.retain(|segment, _| {
            !self.stuck.contains_key(segment) && !self.emptied.contains_key(segment)
        });
        written
    }
}

/// Sleeps for `duration`. Returns an error early if the store closes or stops.
fn pause(store: &Inner, duration: Duration) -> Result<(), StoreError> {
    let until = clock::now() + duration;
    let mut checkpoint = lock(&store.checkpoint);
    loop {
        store.working()?;
        if checkpoint.closing {
            return Err(StoreError::Stopped("the node is shutting down".into()));
        }
        let left = until.saturating_duration_since(clock::now());
        if left.is_zero() {
            return Ok(());
        }
        let waited = store.checkpoint_changed.wait_timeout(checkpoint, left);
        checkpoint = waited.unwrap_or_else(PoisonError::into_inner).0;
    }
}

/// Runs a checkpoint and waits for it. A full write queue is not an error, because that load
/// triggers a checkpoint anyway.
fn checkpoint(store: &Inner) -> Result<(), StoreError> {
    match store.ask_for_checkpoint().blocking_recv() {
        Ok(Err(StoreError::Overloaded)) => Ok(()),
        Ok(outcome) => outcome,
        Err(_) => Err(StoreError::Stopped("the writer thread has exited".into())),
    }
}

/// Returns the last fully flushed segment. Live byte counts are accurate only up to that segment.
fn last_applied(store: &Inner) -> u64 {
    let checkpoint = lock(&store.checkpoint);
    let under_way = checkpoint.segments.as_ref().and_then(|segments| segments.iter().min());
    let first = under_way.copied().unwrap_or(u64::MAX);
    let first = first.min(store.first_recent.load(Ordering::Acquire));
    first.saturating_sub(1)
}

/// The segments to collect, emptiest first, and the rewrite rate.
#[derive(PartialEq, Debug)]
struct Choice {
    segments: Vec<u64>,
    bytes_per_second: f64,
}

/// Selects the segments to collect, given the bytes `written` to each segment and the bytes that
/// are still `live`.
///
/// Selects enough segments to bring the dead bytes well below the threshold, or to meet the goal of
/// a more urgent reason. `fit` is the number of additional segments that fit on the disk. Selects
/// nothing if less than one segment would be reclaimed.
fn choose(
    written: &BTreeMap<u64, u64>,
    lying: &BTreeMap<u64, u64>,
    (segment_bytes, need): (u64, GcReason),
    fit: usize,
) -> Choice {
    let lies = |segment: &u64| lying.get(segment).copied().unwrap_or(0);
    let gaps_in = |segment: &u64| written[segment].saturating_sub(lies(segment));
    let (used, gaps): (u64, u64) =
        (written.keys().map(lies).sum(), written.keys().map(gaps_in).sum());
    let allowed = (DEAD_SEGMENTS_MIN * segment_bytes).max(used / DEAD_TO_LIVE_DIVISOR);
    let (goal, max, bytes_per_second) = match need {
        GcReason::DeadBytes if gaps < allowed => (0, 0, 0.0),
        GcReason::DeadBytes => {
            let hurry = (gaps as f64 / allowed as f64).powi(3);
            (gaps - allowed * 3 / 4, SEGMENTS_MAX, BYTES_PER_SECOND * hurry)
        }
        GcReason::All => (u64::MAX, SEGMENTS_MAX, BYTES_PER_SECOND_IF_ASKED),
        GcReason::DiskSpace => (segment_bytes, SEGMENTS_MAX_IF_FULL, f64::INFINITY),
    };
    let is_worth_it = |segment: &u64| gaps_in(segment) * SEGMENT_DEAD_DIVISOR >= written[segment];
    let mut worth: Vec<u64> = written.keys().copied().filter(is_worth_it).collect();
    worth.sort_by_key(|segment| lies(segment) * 1000 / written[segment].max(1));
    let (mut segments, mut won, mut taken) = (Vec::new(), 0, 0);
    for segment in worth {
        // Limit the rounded total size, not the segment count. An idle node produces one short
        // segment per minute, and those are the emptiest.
        taken += written[&segment].min(segment_bytes);
        if won >= goal || (taken + segment_bytes / 2) / segment_bytes > max.min(fit) as u64 {
            break;
        }
        won += gaps_in(&segment);
        segments.push(segment);
    }
    if won < segment_bytes {
        segments.clear();
    }
    Choice { segments, bytes_per_second }
}

/// Returns the live records of a segment by reading the segment and checking which entries the
/// database still points to.
pub(super) fn lying_in(store: &Inner, segment: u64) -> Result<Vec<Moved>, DatabaseError> {
    let as_of = store.brought_in.load(Ordering::Acquire);
    let mut there = Vec::new();
    let reading = store.segments.reading();
    let read = match store.segments.has(segment) {
        true => wal::entries(&*store.disk, segment, |at, entry| match entry {
            Entry::Record { space, key, value } if !value.is_empty() => {
                there.push((space, key, value, at));
            }
            _ => {}
        }),
        false => Ok(()), // the segment has been recycled in the meantime
    };
    drop(reading);
    if let Err(error) = read {
        // The unreadable part may contain no live records. The next attempt reads each live record
        // individually.
        tracing::warn!(segment, %error, "failed to read a WAL segment during garbage collection");
        return Ok(Vec::new());
    }
    there.sort_by_cached_key(|(_, key, ..)| sorted_map::head(key)); // for page locality
    let mut lying = Vec::new();
    for of in [Space::Records, Space::Hints] {
        let there = || there.iter().filter(|(space, ..)| *space == of);
        let current = store.shards.records_at(of, there().map(|(_, key, ..)| &key[..]))?;
        for ((space, key, record, at), stored) in there().zip(current) {
            let Some(stored) = stored else { continue };
            let place = record::place(key, &stored);
            if let Some(place) = place.filter(|it| (it.segment, it.offset.into()) == *at) {
                let key = Bytes::copy_from_slice(key); // release the segment's buffer
                let as_of = (!record::is_amended(&stored)).then_some(as_of);
                lying.push(Moved { space: *space, key, place, record: record.clone(), as_of });
            }
        }
    }
    Ok(lying)
}

/// Returns the intact live records of a segment by scanning every record in the database. Unlike
/// [`live_records`], this finds records whose commit group contains a corrupt entry.
pub(super) fn whole_lying_in(store: &Inner, segment: u64) -> Result<Vec<Moved>, DatabaseError> {
    let mut lying = Vec::new();
    for (space, index) in shards::all_tables() {
        let found = store.shards.lying_in((space, index), &[segment].into(), (&[], usize::MAX))?;
        for (key, place) in found {
            let _reading = store.segments.reading();
            let record = store.segments.read(place).ok().flatten();
            let record = record.filter(|record| record::open(&key, record.clone()).is_ok());
            lying.extend(record.map(|record| Moved { space, key, place, record, as_of: None }));
        }
    }
    Ok(lying)
}

/// Rewrites one batch of records from the front of `moving`, and returns its size in bytes.
fn write_again(store: &Inner, moving: &mut &[Moved]) -> Result<usize, StoreError> {
    let mut bytes = 0;
    let is_full = |it: &Moved| {
        bytes += it.record.len();
        bytes >= MOVED_BYTES_MAX
    };
    let group = moving.iter().position(is_full).map_or(moving.len(), |last| last + 1);
    loop {
        let moved = moving[..group].to_vec();
        let (done, when_done) = oneshot::channel();
        store.submit(Job::Move { moved, done }, bytes);
        match when_done.blocking_recv() {
            Ok(Err(StoreError::Overloaded)) => pause(store, OVERLOAD_BACKOFF)?,
            Ok(outcome) => {
                outcome?;
                *moving = &moving[group..];
                return Ok(bytes);
            }
            Err(_) => return Err(StoreError::Stopped("the writer thread has exited".into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn the_emptiest_segments_are_chosen_as_many_as_are_needed() {
        let lengths: BTreeMap<u64, u64> = (1..=20).map(|segment| (segment, 16 * MIB)).collect();
        let lying = |empty: u64| -> BTreeMap<u64, u64> {
            let lies = |segment| if segment <= empty { segment * MIB } else { 15 * MIB };
            (1..=20).map(|segment| (segment, lies(segment))).collect()
        };
        let chosen = |empty, need| choose(&lengths, &lying(empty), (16 * MIB, need), 16);
        assert!(chosen(1, GcReason::DeadBytes).segments.is_empty());
        let choice = chosen(8, GcReason::DeadBytes);
        assert_eq!(
            choice.segments,
            [1, 2, 3, 4, 5, 6, 7],
            "with 104 MiB dead and a threshold of 36 MiB, the goal is 27 MiB"
        );
        assert!(choice.bytes_per_second > BYTES_PER_SECOND);
        assert!(chosen(1, GcReason::All).segments.is_empty(), "less than one segment would be reclaimed");
        assert_eq!(chosen(4, GcReason::All).segments, [1, 2, 3, 4]);
        assert_eq!(
            chosen(4, GcReason::DiskSpace).segments,
            [1, 2],
            "a full disk allows only a small round"
        );
        let squeezed =
            |fit| choose(&lengths, &lying(4), (16 * MIB, GcReason::DiskSpace), fit).segments;
        assert_eq!((squeezed(2), squeezed(1)), (vec![1, 2], vec![]));
    }

    #[test]
    fn short_segments_of_a_quiet_hour_do_not_keep_long_ones_from_being_emptied() {
        let all =
            |short, long| (1..=80).map(|it| (it, if it <= 60 { short } else { long })).collect();
        let (written, lying) = (all(8192, 16 * MIB), all(1024, 8 * MIB));
        for need in [GcReason::DeadBytes, GcReason::All, GcReason::DiskSpace] {
            let chosen = choose(&written, &lying, (16 * MIB, need), 4).segments;
            let long = chosen.iter().filter(|segment| **segment > 60).count();
            assert!((2..=4).contains(&long), "{need:?}: {chosen:?}");
        }
    }

    #[test]
    fn what_was_emptied_is_let_alone_until_it_is_known_whether_it_could_be() {
        let mut collector = Collector::default();
        let lengths = || (1..=4).map(|segment| (segment, 16)).collect();
        let mut candidates = |lying: &[(u64, u64)], last| -> Vec<u64> {
            let lying = lying.iter().copied().collect();
            collector.emptied.entry(2).or_insert(6);
            collector.candidates(lengths(), &lying, last).into_keys().collect()
        };
        assert_eq!(candidates(&[(1, 9), (2, 9)], 5), [1, 3, 4]);
        assert_eq!(candidates(&[(1, 9), (2, 2)], 6), [1, 2, 3, 4], "a segment with remaining live bytes is retried");
        assert_eq!(candidates(&[(1, 9), (2, 1)], 6), [1, 3, 4], "a segment with a corrupt record is skipped");
        assert_eq!(candidates(&[(1, 9), (2, 1)], 7), [1, 3, 4]);
    }
}
