//! The journals of one node. Every record is a protobuf message, and a snapshot is compressed with zstd.
//!
//! The functions that read or write block on disk I/O. Those that add a record do not.

use crate::journal::{Journal, Retention};
use kvd_history::events::EVENTS_MAX;
use kvd_history::incidents;
use kvd_history::samples::{self, COARSE_STEP_MS};
use kvd_runtime::sync::Mutex;
use prost::Message;
use proto::v1::{ClusterSnapshot, Event, NodeHistory, Period, Sample};
use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

const RETENTION_MS: u64 = 30 * 24 * 60 * 60 * 1000;
const FINE_RETENTION_MS: u64 = 60 * 60 * 1000;

const EVENT_BYTES: u64 = 16 * 1024 * 1024;
const FINE_SAMPLE_BYTES: u64 = 8 * 1024 * 1024;
const COARSE_SAMPLE_BYTES: u64 = 24 * 1024 * 1024;
const SNAPSHOT_BYTES: u64 = 16 * 1024 * 1024;

/// The maximum age of a snapshot that still describes the cluster. A running node takes them more often.
const SNAPSHOT_AGE_MAX_MS: u64 = 30 * 60 * 1000;

/// The maximum number of incidents, and of recorded periods, in a response.
const INCIDENTS_MAX: usize = 1000;

const COMPRESSION_LEVEL: i32 = 1;

pub(crate) struct Archive {
    events: Journal,
    fine: Journal,
    coarse: Journal,
    snapshots: Journal,
    /// The coarse sample of the current minute, if there is one.
    open: Mutex<Vec<Sample>>,
}

impl Archive {
    pub(crate) fn new(dir: &Path) -> Self {
        let journal =
            |name, age_ms, bytes| Journal::new(dir.to_owned(), Retention { name, age_ms, bytes });
        Self {
            events: journal("events", RETENTION_MS, EVENT_BYTES),
            fine: journal("seconds", FINE_RETENTION_MS, FINE_SAMPLE_BYTES),
            coarse: journal("minutes", RETENTION_MS, COARSE_SAMPLE_BYTES),
            snapshots: journal("snapshots", RETENTION_MS, SNAPSHOT_BYTES),
            open: Mutex::default(),
        }
    }

    fn journals(&self) -> [&Journal; 4] {
        [&self.events, &self.coarse, &self.fine, &self.snapshots]
    }

    /// Finds the existing files, and returns the number of their bytes that are unreadable.
    pub(crate) fn load(&self) -> u64 {
        let unreadable = self.journals().map(Journal::load).iter().sum();

        // The previous process did not complete its last minute, but its fine samples cover it.
        let since_ms =
            self.coarse.latest_written_ms().map_or(0, |latest_ms| latest_ms.saturating_add(1));
        let until_ms = self.fine.latest_written_ms().unwrap_or(0);
        let mut remaining: Vec<Sample> = Vec::new();
        decode_each(&self.fine, &(since_ms..=until_ms), |sample: Sample| {
            if remaining.last().is_some_and(|last| last.started_at_ms != sample.started_at_ms) {
                remaining.push(sample);
            } else {
                samples::append_merged(&mut remaining, sample, COARSE_STEP_MS);
            }
        });
        for sample in remaining {
            self.coarse.append(sample.to_ms, &sample.encode_to_vec());
        }
        unreadable
    }

    /// Writes the records that were added.
    pub(crate) fn write(&self, now_ms: u64) -> io::Result<()> {
        self.journals().into_iter().map(|journal| journal.write(now_ms)).fold(Ok(()), Result::and)
    }

    /// Deletes the records that exceed the retention limits.
    pub(crate) fn expire(&self, now_ms: u64) {
        for journal in self.journals() {
            journal.expire(now_ms);
        }
    }

    pub(crate) fn add_event(&self, event: &Event) {
        self.events.append(event.at_ms, &event.encode_to_vec());
    }

    pub(crate) fn add_sample(&self, sample: Sample) {
        self.fine.append(sample.to_ms, &sample.encode_to_vec());
        let mut open = self.open.lock();
        samples::append_merged(&mut open, sample, COARSE_STEP_MS);
        if open.len() > 1 {
            let completed = open.remove(0);
            self.coarse.append(completed.to_ms, &completed.encode_to_vec());
        }
    }

    pub(crate) fn add_snapshot(&self, at_ms: u64, snapshot: &ClusterSnapshot) {
        if let Ok(compressed) = zstd::bulk::compress(&snapshot.encode_to_vec(), COMPRESSION_LEVEL) {
            self.snapshots.append(at_ms, &compressed);
        }
    }

    /// Returns the newest events that `is_wanted` accepts, and whether there are older ones.
    pub(crate) fn read_events(
        &self,
        times_ms: &RangeInclusive<u64>,
        is_wanted: impl Fn(&Event) -> bool,
    ) -> (Vec<Event>, bool) {
        let (mut newest, mut is_truncated) = (VecDeque::new(), false);
        decode_each(&self.events, times_ms, |event| {
            newest.extend(Some(event).filter(&is_wanted));
            if newest.len() > EVENTS_MAX {
                is_truncated = newest.pop_front().is_some();
            }
        });
        (newest.into(), is_truncated)
    }

    /// Returns the samples that overlap `period`, merged into intervals of `step_ms` where they are finer.
    pub(crate) fn read_samples(&self, period: Period, step_ms: u64) -> Vec<Sample> {
        let mut fine = Vec::new();
        if step_ms < COARSE_STEP_MS {
            decode_overlapping(&self.fine, period, |sample| fine.push(sample));
        }

        // Coarse samples cover the time for which the fine ones have expired.
        let fine_since_ms = fine.first().map_or(u64::MAX, |first| first.from_ms);
        let (mut merged, mut covered_ms) = (Vec::new(), 0);
        if fine_since_ms > period.from_ms {
            self.visit_coarse(period, |sample| {
                if sample.from_ms < fine_since_ms {
                    covered_ms = covered_ms.max(sample.to_ms);
                    samples::append_merged(&mut merged, sample, step_ms);
                }
            });
        }
        for sample in fine.into_iter().filter(|sample| sample.from_ms >= covered_ms) {
            samples::append_merged(&mut merged, sample, step_ms);
        }
        merged
    }

    /// Returns the incidents that overlap `period`, and the parts of it that have samples.
    pub(crate) fn read_incidents(&self, period: Period) -> NodeHistory {
        let (mut found, mut recorded) = (Vec::new(), Vec::new());
        self.visit_coarse(period, |sample| {
            incidents::append_period(
                &mut recorded,
                Period { from_ms: sample.from_ms, to_ms: sample.to_ms },
            );
            if let Some(incident) = incidents::extract(sample) {
                incidents::append_merged(&mut found, incident);
            }
        });
        let omitted_incident = found.drain(..found.len().saturating_sub(INCIDENTS_MAX)).next_back();
        let omitted_period =
            recorded.drain(..recorded.len().saturating_sub(INCIDENTS_MAX)).next_back();
        let omitted_until_ms = omitted_incident
            .map(|incident| incident.to_ms)
            .max(omitted_period.map(|period| period.to_ms));
        NodeHistory {
            incidents: found,
            recorded,
            complete_since_ms: omitted_until_ms.map_or(0, |until_ms| until_ms + 1),
            ..NodeHistory::default()
        }
    }

    /// Returns the cluster as this node saw it at `at_ms`, unless the node was not recording then.
    pub(crate) fn read_snapshot(&self, at_ms: u64) -> Option<ClusterSnapshot> {
        let mut started_at_ms = None;
        let moment = Period { from_ms: at_ms.saturating_sub(1), to_ms: at_ms };
        self.visit_coarse(moment, |sample| started_at_ms = Some(sample.started_at_ms));

        // An earlier process does not know what happened after it stopped.
        let since_ms = started_at_ms?.max(at_ms.saturating_sub(SNAPSHOT_AGE_MAX_MS));
        let mut latest = Vec::new();
        self.snapshots.read(&(since_ms..=at_ms), &mut |record| record.clone_into(&mut latest));
        let encoded = zstd::decode_all(&latest[..]).ok().filter(|_| !latest.is_empty())?;
        ClusterSnapshot::decode(&encoded[..]).ok()
    }

    fn visit_coarse(&self, period: Period, mut visit: impl FnMut(Sample)) {
        // The minute may be completed while the journal is read, and must not be counted twice.
        let open = self.open.lock().first().cloned().filter(|sample| overlaps(sample, period));
        let mut is_completed = false;
        decode_overlapping(&self.coarse, period, |sample| {
            is_completed |= open.as_ref().is_some_and(|open| open.from_ms == sample.from_ms);
            visit(sample);
        });
        if let Some(sample) = open.filter(|_| !is_completed) {
            visit(sample);
        }
    }
}

fn overlaps(sample: &Sample, period: Period) -> bool {
    sample.from_ms < period.to_ms && sample.to_ms > period.from_ms
}

fn decode_overlapping(journal: &Journal, period: Period, mut visit: impl FnMut(Sample)) {
    // A sample is stored under the time of its end.
    let times_ms = period.from_ms..=period.to_ms.saturating_add(2 * COARSE_STEP_MS);
    decode_each(journal, &times_ms, |sample| {
        if overlaps(&sample, period) {
            visit(sample);
        }
    });
}

fn decode_each<M: Message + Default>(
    journal: &Journal,
    times_ms: &RangeInclusive<u64>,
    mut visit: impl FnMut(M),
) {
    journal.read(times_ms, &mut |record| M::decode(record).into_iter().for_each(&mut visit));
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{ClusterView, ErrorCode, FailureCount};
    use std::ops::Range;

    const START_MS: u64 = 1_800_000_000_000;
    const ALWAYS: Period = Period { from_ms: 0, to_ms: u64::MAX };

    fn at(second: u64) -> u64 {
        START_MS + second * 1_000
    }

    /// Runs a process that serves 10 gets per second, of which 7 fail during `outage`. It ends as in a crash.
    fn run(dir: &Path, seconds: Range<u64>, outage: Range<u64>) -> Archive {
        let archive = Archive::new(dir);
        archive.load();
        let view = ClusterView { observed_at_ms: at(seconds.start + 1), ..ClusterView::default() };
        archive
            .add_snapshot(view.observed_at_ms, &ClusterSnapshot { view: Some(view), layout: None });
        for second in seconds.clone() {
            let (from_ms, to_ms) = (at(second), at(second + 1));
            let code = ErrorCode::QuorumUnmet.into();
            let failures = FailureCount {
                keyspace: "a".into(),
                code,
                count: 7,
                first_ms: from_ms,
                last_ms: to_ms,
            };
            let mut sample = Sample {
                from_ms,
                to_ms,
                started_at_ms: at(seconds.start),
                gets: 10,
                ..Sample::default()
            };
            incidents::complete_sample(
                &mut sample,
                Vec::from_iter(outage.contains(&second).then_some(failures)),
                None,
            );
            archive.add_sample(sample);
            if second % 100 == 0 || second + 1 == seconds.end {
                archive.write(to_ms).unwrap();
                archive.expire(to_ms);
            }
        }
        archive
    }

    #[test]
    fn short_outage_is_exact_a_week_after_the_node_crashed_in_it() {
        const WEEK: u64 = 7 * 86_400;
        let dir = tempfile::tempdir().unwrap();
        run(dir.path(), 0..130, 110..130);
        run(dir.path(), 135..140, 135..136);
        let archive = run(dir.path(), WEEK..WEEK + 10, 0..0);

        let found = archive.read_incidents(ALWAYS);
        let [incident] = &found.incidents[..] else { panic!("{found:?}") };
        assert_eq!(
            (incident.from_ms, incident.to_ms, incidents::count_failures(incident)),
            (at(110), at(136), 147)
        );
        let recorded =
            Vec::from_iter(found.recorded.iter().map(|period| (period.from_ms, period.to_ms)));
        assert_eq!(recorded, [(at(0), at(130)), (at(135), at(140)), (at(WEEK), at(WEEK + 10))]);
        let samples = archive.read_samples(ALWAYS, 3_600_000);
        assert_eq!(samples.iter().map(samples::count_failures).sum::<u64>(), 147);
    }

    #[test]
    fn each_second_is_counted_once_at_every_resolution() {
        let dir = tempfile::tempdir().unwrap();
        let archive = run(dir.path(), 0..6_010, 0..0);
        for step_ms in [1_000, 10_000, 60_000, 600_000] {
            let samples = archive.read_samples(ALWAYS, step_ms);
            assert_eq!(samples.iter().map(|sample| sample.gets).sum::<u64>(), 60_100, "{step_ms}");
        }
        let count = |from, to| {
            archive.read_samples(Period { from_ms: at(from), to_ms: at(to) }, 1_000).len()
        };
        assert_eq!((count(6_010 - 3_600, 6_010), count(0, 600)), (3_600, 10));
    }

    #[test]
    fn snapshot_is_valid_only_while_its_process_was_running() {
        let dir = tempfile::tempdir().unwrap();
        run(dir.path(), 0..100, 0..0);
        let archive = run(dir.path(), 110..120, 0..0);
        let taken_at = |at_ms| {
            archive.read_snapshot(at_ms).map(|snapshot| snapshot.view.unwrap().observed_at_ms)
        };
        let moments = [at(50), at(105), at(110) + 500, at(115), at(125)];
        assert_eq!(moments.map(taken_at), [Some(at(1)), None, None, Some(at(111)), None]);
    }

    #[test]
    fn only_the_newest_matching_events_are_returned() {
        let dir = tempfile::tempdir().unwrap();
        let archive = Archive::new(dir.path());
        (0..3_000).for_each(|at_ms| archive.add_event(&Event { at_ms, ..Event::default() }));
        let read = |until_ms| {
            let (events, is_truncated) =
                archive.read_events(&(0..=until_ms), |event| event.at_ms % 2 == 0);
            (events.len(), events[0].at_ms, is_truncated)
        };
        assert_eq!([read(2_046), read(2_048)], [(1_024, 0, false), (1_024, 2, true)]);
    }
}
