//! Client requests this node takes, and how many at once: no more than it answers in time, which
//! [`kvd_core::admission`] judges by what it has answered.
//!
//! A request is judged as its headers come, so that what is refused need not be read, and once more
//! when it is whole: only then does it take a place. Else clients that send slowly would hold them all.

use super::slow::SlowRequests;
use crate::errors::{self, Failure};
use arc_swap::ArcSwapOption;
use kvd_core::admission::{self, Admission};
use kvd_runtime::{clock, preemption};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// Client requests this node works on at once, at most. One more is refused as overload; so it is
/// before, where it would wait for too long.
const REQUESTS_MAX: usize = 4096;

/// With so many under way the node is busy, and what it does in the background lets them go first.
const REQUESTS_BUSY: usize = 256;

/// Before each piece of such work it lets them go first for so long, at most: it gets slow, and does
/// not stand still.
const YIELD_MAX: Duration = Duration::from_millis(500);
const YIELD_STEP: Duration = Duration::from_millis(25);

/// How often the limit follows what was answered.
const ADJUST_EVERY: Duration = Duration::from_millis(250);

/// A node is under load, for [`preemption`], once this many requests within [`ADJUST_EVERY`] have each found
/// [`LOADED_AT_ONCE`] others under way.
const LOADED_REQUESTS: u64 = 256;
const LOADED_AT_ONCE: u32 = 8;

/// That state is reset after this many intervals: requests may be piling up only because threads wait their turn.
const LOADED_LOOKS: u64 = 8;

/// Which client requests a node takes.
pub struct Intake {
    places: Semaphore,
    /// How many of them are given out now.
    limit: AtomicUsize,
    /// Requests seen through.
    answered: AtomicU64,
    /// Requests that found [`LOADED_AT_ONCE`] under way, since the limit was last adjusted.
    crowded: AtomicU64,
    /// The node is on its way out: requests under way go on.
    stopping: AtomicBool,
    /// An operator wants it to take none; its name, for the refusal. It stays a replica.
    drained: ArcSwapOption<String>,
    disk_full: AtomicBool,
    /// Notified when it may have begun or ceased to take requests.
    pub changed: Notify,
    /// Tells of those that take long.
    pub slow: SlowRequests,
}

/// A place among the requests under way.
pub struct Admitted<'a> {
    /// When it was taken.
    pub since: Instant,
    intake: &'a Intake,
    _place: SemaphorePermit<'a>,
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.intake.answered.fetch_add(1, Ordering::Relaxed);
    }
}

impl Default for Intake {
    fn default() -> Self {
        Self {
            places: Semaphore::new(REQUESTS_MAX),
            limit: AtomicUsize::new(admission::AT_LEAST),
            answered: AtomicU64::new(0),
            crowded: AtomicU64::new(0),
            stopping: AtomicBool::new(false),
            drained: ArcSwapOption::empty(),
            disk_full: AtomicBool::new(false),
            changed: Notify::new(),
            slow: SlowRequests::default(),
        }
    }
}

impl Intake {
    /// A place among the requests under way, or the refusal of one too many.
    pub fn admit(&self) -> Result<Admitted<'_>, Failure> {
        self.has_place()?;
        let place = self.places.try_acquire().map_err(|_| overloaded())?;
        if self.under_way() > LOADED_AT_ONCE
            && self.crowded.fetch_add(1, Ordering::Relaxed) + 1 == LOADED_REQUESTS
        {
            preemption::set_loaded(true);
        }
        Ok(Admitted { since: clock::now(), intake: self, _place: place })
    }

    /// Whether there is a place now; why not.
    pub fn has_place(&self) -> Result<(), Failure> {
        self.is_open()?;
        match self.under_way() as usize >= self.limit.load(Ordering::Relaxed) {
            true => Err(overloaded()),
            false => Ok(()),
        }
    }

    /// Whether it takes client requests, however many there are; why not.
    pub fn is_open(&self) -> Result<(), Failure> {
        if self.is_stopping() {
            return Err(errors::draining());
        }
        match &*self.drained.load() {
            Some(name) => Err(errors::drained(name)),
            None => Ok(()),
        }
    }

    /// Requests under way.
    pub fn under_way(&self) -> u32 {
        (REQUESTS_MAX - self.places.available_permits()) as u32
    }

    /// Whether the node is on its way out.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Whether it takes no requests, for whichever reason.
    pub fn is_closed(&self) -> bool {
        self.is_stopping() || self.drained.load().is_some()
    }

    /// Whether the disk is past its watermark: puts are refused, and all else goes on.
    pub fn is_disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Relaxed)
    }

    /// The disk is past its watermark, or is not any more.
    pub fn set_disk_full(&self, is_full: bool) {
        self.disk_full.store(is_full, Ordering::Relaxed);
    }

    /// Has a node, `named` so, take no requests any more, or with no name take them again. Says whether
    /// that changed anything.
    pub fn set_drained(&self, named: Option<String>) -> bool {
        let drains = named.is_some();
        let changed = self.drained.swap(named.map(Arc::new)).is_some() != drains;
        if changed {
            self.changed.notify_one();
        }
        changed
    }

    /// Refuses new requests from now on.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Waits for the requests under way, at most `patience`.
    pub async fn finish(&self, patience: Duration) {
        let all = self.places.acquire_many(REQUESTS_MAX as u32);
        if tokio::time::timeout(patience, all).await.is_err() {
            tracing::warn!("requests are still under way and will be cut off");
        }
    }

    /// Whether many requests are under way.
    pub fn is_busy(&self) -> bool {
        self.under_way() as usize >= REQUESTS_BUSY
    }

    /// Waits as long as many requests are under way, and no longer than half a second.
    pub async fn yield_to_requests(&self) {
        let until = clock::now() + YIELD_MAX;
        while self.is_busy() && clock::now() < until {
            tokio::time::sleep(YIELD_STEP).await;
        }
    }

    /// Has the limit follow what is answered, as long as the node runs.
    pub async fn adjust(self: Arc<Self>) {
        let mut admission = Admission::new(REQUESTS_MAX);
        let (mut before, mut looked) = (0, clock::now());
        let mut look = tokio::time::interval(ADJUST_EVERY);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for looks in 1.. {
            look.tick().await;
            let now = self.answered.load(Ordering::Relaxed);
            let ms = looked.elapsed().as_millis() as u64;
            if ms == 0 {
                continue;
            }
            let is_loaded = self.crowded.swap(0, Ordering::Relaxed) >= LOADED_REQUESTS;
            preemption::set_loaded(is_loaded && looks % LOADED_LOOKS != 0);
            admission.answered(now.saturating_sub(before), ms);
            self.limit.store(admission.limit(), Ordering::Relaxed);
            (before, looked) = (now, clock::now());
        }
    }
}

fn overloaded() -> Failure {
    errors::overloaded("more requests are under way than it answers in time")
}
