//! The value-log garbage collection thread.
//!
//! Large records remain in the log, so overwrites and deletes leave dead bytes in its segments.
//! When the dead bytes exceed a threshold, this thread rewrites the live records of the segments
//! with the least live data. The next checkpoint then recycles those segments.

use super::job::{Job, Relocation};
use super::state::StoreInner;
use crate::error::StoreError;
use crate::segments::{LiveBytes, WrittenBytes};
use crate::shards::{self, DatabaseError};
use crate::wal::{self, Entry, Namespace};
use crate::{record, sorted_map};
use bytes::Bytes;
use kvd_runtime::{backoff, clock, worker};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;

/// The minimum amount of dead data that triggers value-log garbage collection, as a multiple of the
/// segment size. Garbage collection also requires `dead_bytes >= live_bytes /
/// DEAD_TO_LIVE_DIVISOR`.
const DEAD_SEGMENTS_MIN: u64 = 2;
const DEAD_TO_LIVE_DIVISOR: u64 = 6;

/// A segment is eligible for garbage collection only if at least `1 / SEGMENT_DEAD_DIVISOR` of its
/// bytes are dead.
const SEGMENT_DEAD_DIVISOR: u64 = 8;

/// The maximum number of segments garbage-collected in one round. The limit bounds the extra disk
/// usage, because each rewritten record exists twice until a checkpoint has persisted its new
/// location.
const SEGMENTS_MAX: usize = 16;
/// The maximum number of segments garbage-collected in one round when the disk is full.
const SEGMENTS_MAX_IF_FULL: usize = 4;

/// The base rate at which garbage collection rewrites live records, in bytes per second. This rate
/// applies when the amount of dead data is at the trigger threshold, and is low so that client
/// requests take priority.
///
/// The rate grows with the cube of the amount of dead data, so twice as much dead data gives eight
/// times the rate. Dead data therefore accumulates only until garbage collection keeps pace with
/// overwrites, and a store with a lower overwrite rate stabilizes at a lower disk usage.
const BYTES_PER_SECOND: f64 = 2.0 * 1024.0 * 1024.0;
/// The garbage collection rewrite rate, in bytes per second, when an operator has requested that
/// all dead space be reclaimed.
const URGENT_BYTES_PER_SECOND: f64 = 64.0 * 1024.0 * 1024.0;

/// The target size of a batch of records rewritten by garbage collection, in bytes. A client write
/// may have to wait for one such batch.
const RELOCATION_BATCH_BYTES: usize = 256 * 1024;

/// The trigger for a round of value-log garbage collection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum GcReason {
    /// Routine garbage collection, which runs once the amount of dead data reaches the threshold.
    DeadBytes,
    /// An operator asked to reclaim all space.
    All,
    /// The disk is full, or so nearly full that incoming copies are paused.
    DiskSpace,
}

impl GcReason {
    /// Returns the garbage collection reason that matches the store's current state.
    pub(super) fn current(store: &StoreInner) -> Self {
        let is_full = store.reclamation.is_full.load(Ordering::Relaxed);
        if !store.reserve.is_allocated() || is_full || !store.has_headroom() {
            Self::DiskSpace
        } else if store.reclamation.reclaim_all.load(Ordering::Relaxed) {
            Self::All
        } else {
            Self::DeadBytes
        }
    }
}

/// The state of the garbage collector, which tracks the segments that were selected in earlier
/// rounds.
#[derive(Default)]
struct Collector {
    /// The garbage-collected segments whose relocated records may not have been flushed yet.
    emptied: BTreeMap<u64, EmptiedSegment>,
    /// Segments that still had live records after being garbage-collected. The next attempt locates
    /// those records with a full database scan.
    needs_full_scan: BTreeSet<u64>,
    /// The segments that cannot be emptied because they contain a corrupt record.
    stuck: BTreeMap<u64, StuckSegment>,
}

struct EmptiedSegment {
    /// The newest log segment that the live records were moved to.
    moved_to: u64,
}

struct StuckSegment {
    /// The live bytes after the last attempt. If they change, the corrupt record may have been
    /// repaired, so the segment becomes a candidate again.
    live_bytes: u64,
}

/// Runs the garbage collection thread, which performs one round for each request from the
/// checkpoint thread and exits when the checkpoint thread exits. Between rounds it holds only a
/// weak reference to the store, so that the store can be dropped.
pub(super) async fn run_gc_thread(store: Weak<StoreInner>, mut requests: mpsc::Receiver<()>) {
    let mut collector = Collector::default();
    while requests.recv().await.is_some() {
        let Some(store) = store.upgrade() else { return };
        let reason = GcReason::current(&store);
        if collector.collect(&store, reason).await.is_err() {
            return;
        }
    }
}

impl Collector {
    /// Runs one round of garbage collection, which rewrites the live records of the selected
    /// segments.
    async fn collect(&mut self, store: &StoreInner, reason: GcReason) -> Result<(), StoreError> {
        if reason != GcReason::DeadBytes {
            checkpoint_and_wait(store).await?; // count the dead bytes of recent deletes too
        }

        let flush_count = store.checkpoints.flush_count.load(Ordering::Acquire);
        let plan = self.plan_round(store, reason)?;
        if plan.segments.is_empty() {
            store.reclamation.reclaim_all.store(false, Ordering::Relaxed);
            return Ok(());
        }

        for segment in plan.segments {
            self.empty_segment(store, segment, plan.bytes_per_second, reason).await?;

            // A slow round could take minutes to react to a full disk or to a burst of overwrites. It
            // therefore ends early in those cases, and the checkpoint thread triggers the next round.
            let has_flushed = store.checkpoints.flush_count.load(Ordering::Acquire) != flush_count;
            if has_become_urgent(store, reason) || (reason == GcReason::DeadBytes && has_flushed) {
                break;
            }
        }

        // The space is freed only by the next checkpoint.
        if reason == GcReason::DeadBytes { Ok(()) } else { checkpoint_and_wait(store).await }
    }

    fn plan_round(&mut self, store: &StoreInner, reason: GcReason) -> Result<GcPlan, StoreError> {
        let last = last_flushed_segment(store);
        let live = store.shards.live_bytes_by_segment().map_err(|error| store.stop(&error))?;
        let written = self.select_candidates(store.segments.written_bytes(last), &live, last);

        let dead_in =
            |(segment, bytes): (&u64, &u64)| bytes.saturating_sub(live.get(*segment).unwrap_or(0));
        store
            .reclamation
            .dead_log_bytes
            .store(written.0.iter().map(dead_in).sum(), Ordering::Relaxed);

        // Rewritten records use disk space before the old segments are recycled. A spare segment is
        // already allocated, and may hold all the space that the previous round reclaimed.
        let segment_bytes = store.options.segment_bytes;
        let usable_bytes =
            store.free_bytes().saturating_add(store.spares.bytes().min(segment_bytes));
        Ok(plan_gc(&written, &live, segment_bytes, reason, usable_bytes))
    }

    /// Rewrites the live records of a segment at the end of the log, at a limited rate.
    async fn empty_segment(
        &mut self,
        store: &StoreInner,
        segment: u64,
        bytes_per_second: f64,
        reason: GcReason,
    ) -> Result<(), StoreError> {
        let live = if self.needs_full_scan.contains(&segment) {
            find_live_records_by_full_scan(store, segment)
        } else {
            find_live_records(store, segment)
        };
        let live = live.map_err(|error| store.stop(&error))?;

        let mut remaining = &live[..];
        let mut moved_to = 0;
        while !remaining.is_empty() {
            let bytes = relocate_batch(store, &mut remaining).await?;
            moved_to =
                wal::segment_of_position(store.progress.log_position.load(Ordering::Acquire));

            let rate_min =
                if has_become_urgent(store, reason) { URGENT_BYTES_PER_SECOND } else { 0.0 };
            let pause = Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(rate_min));
            sleep_unless_stopped(store, pause).await?;
        }

        self.emptied.insert(segment, EmptiedSegment { moved_to });
        Ok(())
    }

    /// Returns the segments in `written` that are eligible for garbage collection. All segments up
    /// to and including `last` must have been flushed.
    fn select_candidates(
        &mut self,
        WrittenBytes(mut written): WrittenBytes,
        live: &LiveBytes,
        last: u64,
    ) -> WrittenBytes {
        self.stuck.retain(|segment, stuck| live.get(*segment) == Some(stuck.live_bytes));
        for (segment, _) in self.emptied.extract_if(.., |_, emptied| emptied.moved_to <= last) {
            match live.get(segment) {
                Some(_) if self.needs_full_scan.insert(segment) => {} // retry with a database scan
                Some(live_bytes) => _ = self.stuck.insert(segment, StuckSegment { live_bytes }),
                None => {}
            }
        }
        self.needs_full_scan.retain(|segment| live.get(*segment).is_some());
        written.retain(|segment, _| {
            !self.stuck.contains_key(segment) && !self.emptied.contains_key(segment)
        });
        WrittenBytes(written)
    }
}

/// Returns whether a routine round has been overtaken by a full disk or an operator's request.
fn has_become_urgent(store: &StoreInner, reason: GcReason) -> bool {
    reason == GcReason::DeadBytes && GcReason::current(store) != reason
}

/// Sleeps for `duration`. Returns an error early if the store closes or stops.
async fn sleep_unless_stopped(store: &StoreInner, duration: Duration) -> Result<(), StoreError> {
    let until = clock::now() + duration;
    loop {
        let changed = store.checkpoints.changed.notified();
        store.check_running()?;
        if store.checkpoints.state.lock().closing {
            return Err(StoreError::Stopped("the node is shutting down".into()));
        }
        let left = until.saturating_duration_since(clock::now());
        if left.is_zero() {
            return Ok(());
        }
        worker::timeout(left, changed).await;
    }
}

/// Requests a checkpoint and waits for it to complete. A full write queue is not treated as an
/// error, because such a heavy load triggers a checkpoint anyway.
async fn checkpoint_and_wait(store: &StoreInner) -> Result<(), StoreError> {
    match store.request_checkpoint().await {
        Ok(Err(StoreError::Overloaded)) => Ok(()),
        Ok(outcome) => outcome,
        Err(_) => Err(StoreError::Stopped("the writer thread has exited".into())),
    }
}

/// Returns the number of the newest log segment whose records have all been flushed to the
/// database. Live byte counts are not accurate for later segments.
fn last_flushed_segment(store: &StoreInner) -> u64 {
    let checkpoint = store.checkpoints.state.lock();
    let flushing = checkpoint.segments.as_ref().and_then(|segments| segments.iter().min());
    let first = flushing.copied().unwrap_or(u64::MAX);
    let first = first.min(store.checkpoints.first_active_segment.load(Ordering::Acquire));
    first.saturating_sub(1)
}

/// The plan for one garbage collection round: the segments to collect, starting with those that
/// have the least live data, and the rate at which to rewrite their records.
#[derive(PartialEq, Debug)]
struct GcPlan {
    segments: Vec<u64>,
    bytes_per_second: f64,
}

/// The space that one segment uses.
#[derive(Clone, Copy)]
struct SegmentUsage {
    segment: u64,
    written: u64,
    live: u64,
}

impl SegmentUsage {
    fn dead(self) -> u64 {
        self.written.saturating_sub(self.live)
    }
}

/// How much a round of garbage collection should do, and how fast.
struct GcGoal {
    reclaimed_bytes: u64,
    segments_max: usize,
    bytes_per_second: f64,
}

/// Selects the segments to garbage-collect from those in `written`.
fn plan_gc(
    WrittenBytes(written): &WrittenBytes,
    live: &LiveBytes,
    segment_bytes: u64,
    reason: GcReason,
    free_bytes: u64,
) -> GcPlan {
    let measure = |(&segment, &written)| SegmentUsage {
        segment,
        written,
        live: live.get(segment).unwrap_or(0),
    };
    let mut candidates = Vec::from_iter(written.iter().map(measure));
    let goal = choose_goal(reason, &candidates, segment_bytes);

    // The emptiest segments reclaim the most space for each rewritten byte.
    candidates.retain(|usage| usage.dead() * SEGMENT_DEAD_DIVISOR >= usage.written);
    candidates.sort_by_key(|usage| usage.live * 1000 / usage.written.max(1));

    let segments = select_segments(&candidates, &goal, segment_bytes, free_bytes);
    GcPlan { segments, bytes_per_second: goal.bytes_per_second }
}

fn choose_goal(reason: GcReason, segments: &[SegmentUsage], segment_bytes: u64) -> GcGoal {
    match reason {
        GcReason::DeadBytes => choose_routine_goal(segments, segment_bytes),
        GcReason::All => GcGoal {
            reclaimed_bytes: u64::MAX,
            segments_max: SEGMENTS_MAX,
            bytes_per_second: URGENT_BYTES_PER_SECOND,
        },
        GcReason::DiskSpace => GcGoal {
            reclaimed_bytes: segment_bytes,
            segments_max: SEGMENTS_MAX_IF_FULL,
            bytes_per_second: f64::INFINITY,
        },
    }
}

/// Aims to reduce the dead bytes to 75% of the threshold, once they have reached it.
fn choose_routine_goal(segments: &[SegmentUsage], segment_bytes: u64) -> GcGoal {
    let live_bytes: u64 = segments.iter().map(|usage| usage.live).sum();
    let dead_bytes: u64 = segments.iter().map(|usage| usage.dead()).sum();
    let threshold = (DEAD_SEGMENTS_MIN * segment_bytes).max(live_bytes / DEAD_TO_LIVE_DIVISOR);
    if dead_bytes < threshold {
        return GcGoal { reclaimed_bytes: 0, segments_max: 0, bytes_per_second: 0.0 };
    }

    let urgency = (dead_bytes as f64 / threshold as f64).powi(3);
    GcGoal {
        reclaimed_bytes: dead_bytes - threshold * 3 / 4,
        segments_max: SEGMENTS_MAX,
        bytes_per_second: BYTES_PER_SECOND * urgency,
    }
}

/// Takes `candidates` in order until the goal is met. Returns none of them if that would reclaim too
/// little to be worth a round.
fn select_segments(
    candidates: &[SegmentUsage],
    goal: &GcGoal,
    segment_bytes: u64,
    free_bytes: u64,
) -> Vec<u64> {
    let mut selected = Vec::new();
    let (mut taken, mut rewritten, mut reclaimed) = (0, 0, 0);
    let mut reclaimed_min = segment_bytes;

    for usage in candidates {
        // Limit the rounded total size, not the segment count. An idle node produces one short
        // segment per minute, and those are the emptiest.
        taken += usage.written.min(segment_bytes);
        let full_segments = (taken + segment_bytes / 2) / segment_bytes;
        if reclaimed >= goal.reclaimed_bytes || full_segments > goal.segments_max as u64 {
            break;
        }

        // Leave half of the free space for checkpoints and deletes. A smaller gain is then worthwhile.
        rewritten += usage.live;
        if rewritten > free_bytes / 2 {
            reclaimed_min = segment_bytes / SEGMENT_DEAD_DIVISOR;
            break;
        }

        reclaimed += usage.dead();
        selected.push(usage.segment);
    }

    if reclaimed < reclaimed_min { Vec::new() } else { selected }
}

/// Returns the live records of a segment by reading the segment and checking which entries the
/// database still points to.
pub(super) fn find_live_records(
    store: &StoreInner,
    segment: u64,
) -> Result<Vec<Relocation>, DatabaseError> {
    let flush_count = store.checkpoints.flush_count.load(Ordering::Acquire);
    let mut logged = Vec::new();
    let reading = store.segments.read_guard();
    let read = match store.segments.contains(segment) {
        true => wal::read_entries(&*store.disk, segment, |at, entry| match entry {
            Entry::Record { space, key, value } if !value.is_empty() => {
                logged.push((space, key, value, at));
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
    logged.sort_by_cached_key(|(_, key, ..)| sorted_map::key_prefix(key)); // for page locality
    let mut live = Vec::new();
    for namespace in [Namespace::Records, Namespace::Hints] {
        let logged = || logged.iter().filter(|(space, ..)| *space == namespace);
        let keys = Vec::from_iter(logged().map(|(_, key, ..)| &key[..]));
        let current = store.shards.get_many(namespace, &keys)?;
        for ((space, key, record, at), stored) in logged().zip(current) {
            let Some(stored) = stored else { continue };
            if let Some(location) = record::parse_value_pointer(key, &stored)
                && location.segment == at.segment
                && u64::from(location.offset) == at.offset
            {
                let key = Bytes::copy_from_slice(key); // release the segment's buffer
                let flush_count = (!record::is_amended(&stored)).then_some(flush_count);
                live.push(Relocation {
                    space: *space,
                    key,
                    location,
                    record: record.clone(),
                    flush_count,
                });
            }
        }
    }
    Ok(live)
}

/// Returns the intact live records of a segment by scanning every record in the database. Unlike
/// [`find_live_records`], this also finds records whose commit group contains a corrupt entry.
pub(super) fn find_live_records_by_full_scan(
    store: &StoreInner,
    segment: u64,
) -> Result<Vec<Relocation>, DatabaseError> {
    let mut live = Vec::new();
    for (space, index) in shards::all_tables() {
        let found = store.shards.find_records_in_segments(
            space,
            index,
            &[segment].into(),
            &[],
            usize::MAX,
        )?;
        for (key, location) in found {
            let _reading = store.segments.read_guard();
            let Some(pointer) = store.shards.record(space, &key)? else { continue };
            // Relocating a corrupt record or another version would make it appear intact.
            let is_intact = |record: &Bytes| {
                let resolved = record::resolve_pointer(&key, pointer.clone(), Some(record.clone()));
                record::verify(&key, resolved).is_ok()
            };
            let record = store.segments.read(location).ok().flatten().filter(is_intact);
            live.extend(record.map(|record| Relocation {
                space,
                key,
                location,
                record,
                flush_count: None,
            }));
        }
    }
    Ok(live)
}

/// Rewrites the next batch of records in `moving` and advances the slice past them. Returns the
/// size of the batch in bytes.
async fn relocate_batch(
    store: &StoreInner,
    moving: &mut &[Relocation],
) -> Result<usize, StoreError> {
    let mut bytes = 0;
    let is_full = |it: &Relocation| {
        bytes += it.record.len();
        bytes >= RELOCATION_BATCH_BYTES
    };
    let group = moving.iter().position(is_full).map_or(moving.len(), |last| last + 1);
    loop {
        let relocations = moving[..group].to_vec();
        match store.submit(Job::Relocate { relocations }, bytes).await {
            Ok(Err(StoreError::Overloaded)) => {
                sleep_unless_stopped(store, backoff::FULL_WRITE_QUEUE).await?
            }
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
    fn emptiest_segments_are_selected_until_the_goal_is_met() {
        let lengths = WrittenBytes((1..=20).map(|segment| (segment, 16 * MIB)).collect());
        let live = |empty: u64| {
            let live_in = |segment| if segment <= empty { segment * MIB } else { 15 * MIB };
            LiveBytes((1..=20).map(|segment| (segment, live_in(segment))).collect())
        };
        let chosen = |empty, reason| plan_gc(&lengths, &live(empty), 16 * MIB, reason, u64::MAX);
        assert!(chosen(1, GcReason::DeadBytes).segments.is_empty());
        let plan = chosen(8, GcReason::DeadBytes);
        assert_eq!(
            plan.segments,
            [1, 2, 3, 4, 5, 6, 7],
            "with 104 MiB dead and a threshold of 36 MiB, the goal is 27 MiB"
        );
        assert!(plan.bytes_per_second > BYTES_PER_SECOND);
        assert!(
            chosen(1, GcReason::All).segments.is_empty(),
            "less than one segment would be reclaimed"
        );
        assert_eq!(chosen(4, GcReason::All).segments, [1, 2, 3, 4]);
        assert_eq!(
            chosen(4, GcReason::DiskSpace).segments,
            [1, 2],
            "fewer segments should be collected when the disk is full"
        );
        let squeezed =
            |mib| plan_gc(&lengths, &live(4), 16 * MIB, GcReason::DiskSpace, mib * MIB).segments;
        assert_eq!([6, 2, 1].map(squeezed), [vec![1, 2], vec![1], vec![]]);
    }

    #[test]
    fn short_segments_do_not_starve_collection_of_full_length_segments() {
        let all =
            |short, long| (1..=80).map(|it| (it, if it <= 60 { short } else { long })).collect();
        let written = WrittenBytes(all(8192, 16 * MIB));
        let live = LiveBytes(all(1024, 8 * MIB));
        for reason in [GcReason::DeadBytes, GcReason::All, GcReason::DiskSpace] {
            let chosen = plan_gc(&written, &live, 16 * MIB, reason, 65 * MIB).segments;
            let long = chosen.iter().filter(|segment| **segment > 60).count();
            assert!((2..=4).contains(&long), "{reason:?}: {chosen:?}");
        }
    }

    #[test]
    fn collected_segment_is_skipped_until_its_relocations_are_flushed() {
        let mut collector = Collector::default();
        let lengths = || WrittenBytes((1..=4).map(|segment| (segment, 16)).collect());
        let mut candidates = |live: &[(u64, u64)], last| -> Vec<u64> {
            let live = LiveBytes(live.iter().copied().collect());
            collector.emptied.entry(2).or_insert(EmptiedSegment { moved_to: 6 });
            collector.select_candidates(lengths(), &live, last).0.into_keys().collect()
        };
        assert_eq!(candidates(&[(1, 9), (2, 9)], 5), [1, 3, 4]);
        assert_eq!(
            candidates(&[(1, 9), (2, 2)], 6),
            [1, 2, 3, 4],
            "a segment with remaining live bytes is retried"
        );
        assert_eq!(
            candidates(&[(1, 9), (2, 1)], 6),
            [1, 3, 4],
            "a segment with a corrupt record is skipped"
        );
        assert_eq!(candidates(&[(1, 9), (2, 1)], 7), [1, 3, 4]);
        collector.select_candidates(lengths(), &LiveBytes([(1, 9)].into()), 8);
        assert!(collector.needs_full_scan.is_empty(), "a repaired segment is forgotten");
    }
}
