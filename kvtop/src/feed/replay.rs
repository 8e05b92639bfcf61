//! Replays a recorded session instead of fetching data from a live cluster.

use super::FeedHandle;
use crate::event::{Event, ReplayEnd};
use crate::record::RecordingReader;
use crate::state::{DetailQuery, Millis, PageQuery};
use std::fs::File;
use std::io::{self, BufReader};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};

/// A playback clock that maps wall-clock time to timestamps in the recording. It advances at
/// `speed` times real time.
#[derive(Clone, Copy, Debug)]
pub struct ReplayClock {
    started_at: Instant,
    first: Millis,
    speed: f64,
}

impl ReplayClock {
    /// Converts the wall-clock instant `at` to the corresponding timestamp in the recording.
    pub fn now(&self, at: Instant) -> Millis {
        let passed = at.saturating_duration_since(self.started_at).mul_f64(self.speed);
        self.first.saturating_add(passed.as_millis() as Millis)
    }

    fn delay_until(&self, then: Millis) -> Duration {
        let wait = Duration::from_millis(then.saturating_sub(self.first)).div_f64(self.speed);
        (self.started_at + wait).saturating_duration_since(Instant::now())
    }
}

/// Starts replaying the recording at `path` at `speed` times its original speed.
///
/// # Errors
///
/// Fails if the file cannot be read, is not a recording, or is empty.
pub fn start_replay(path: &Path, speed: f64) -> io::Result<(FeedHandle, ReplayClock)> {
    let mut recording = RecordingReader::new(BufReader::new(File::open(path)?))?;
    let Some(first) = recording.read_record()? else {
        return Err(io::Error::other("the recording is empty"));
    };
    let clock = ReplayClock { started_at: Instant::now(), first: first.0, speed };
    let (sender, events) = mpsc::channel(super::EVENTS_MAX);
    let answers = sender.downgrade();
    // Use a thread, because file reads block and playback mostly sleeps.
    let playback = thread::spawn(move || {
        let mut next = Ok(Some(first));
        while let Ok(Some((at, feed))) = next {
            thread::sleep(clock.delay_until(at));
            if sender.blocking_send(Event::Replayed(feed, at)).is_err() {
                return; // The dashboard has exited.
            }
            next = recording.read_record();
        }
        let end = if next.is_ok() { ReplayEnd::Complete } else { ReplayEnd::UnreadableRecord };
        _ = sender.blocking_send(Event::ReplayEnded(end));
        // Keep the channel open so that the last frame stays on screen until the user quits.
        while !sender.is_closed() {
            thread::sleep(Duration::from_millis(100));
        }
    });
    // Detaching a thread that is exiting can crash the process (glibc bug 19951).
    std::mem::forget(playback);
    let handle = FeedHandle {
        events,
        interval: watch::channel(0).0,
        details: watch::channel(DetailQuery::default()).0,
        page: watch::channel(PageQuery::default()).0,
        history: watch::channel(Default::default()).0,
        node: watch::channel(None).1,
        responses: answers,
    };
    Ok((handle, clock))
}
