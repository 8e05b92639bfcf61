//! Another member: what is known of it, and the calls to it. How they get there is for `link`.
//! While there is no link every call fails at once: a dead peer never makes a request wait.

use super::lane::{CallError, Lane, Queue, Waiting};
use super::latency::Latency;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::membership::start::Remembered;
use kvd_runtime::clock;
use proto::v1::{Beat, LayoutRef, NodeStats, Stamp, answer, call};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// What a peer said of its disk counts for so long.
const BEAT_GOOD_FOR: Duration = Duration::from_secs(5);

/// A member that was never linked to is new for so long, and after that down.
const NEW_FOR: Duration = Duration::from_secs(5);

/// What is known of a peer by its link. Whether it is up is another question: see [`super::liveness`].
#[derive(Clone, Debug)]
pub struct Health {
    /// When the connection was made, Unix milliseconds; 0: there is none.
    pub connected_ms: u64,
    /// Why it is not usable.
    pub why: String,
    /// The layout it last named.
    pub layout: Option<LayoutRef>,
    /// What it last said of itself, and when.
    pub beat: Option<(Beat, u64)>,
}

/// The ends of its lanes that links take calls from.
pub struct Ends {
    /// Of calls that somebody waits for.
    pub requests: Waiting,
    /// Of those made in the background.
    pub bulk: Waiting,
}

/// Another member.
pub struct Peer {
    /// Who it is.
    pub uid: Uid,
    /// Where it is.
    pub address: String,
    /// The newest start of it that this node has on its disk. Locked while a newer one is brought
    /// there.
    pub start: tokio::sync::Mutex<Option<Remembered>>,
    /// The same, with how far its log has got since, as it told.
    seen: Mutex<Option<Remembered>>,
    /// It has seen no later start of this node.
    confirmed: AtomicBool,
    requests: Queue,
    bulk: Queue,
    /// Until it is linked to.
    ends: Mutex<Option<Ends>>,
    usable: AtomicBool,
    /// Others were asked in its place, and it has said nothing since.
    late: AtomicBool,
    /// Of all that clients wait for, and of reads alone: these wait for no disk.
    latency: Latency,
    reads: Latency,
    /// It was just heard of: no use waiting before the next try to connect.
    pub back: Notify,
    /// The link for requests broke: that for bulk ends with it.
    pub gone: Notify,
    /// It is no member any more, or one somewhere else: its links end.
    pub retired: CancellationToken,
    /// Layouts are being exchanged with it.
    pub exchanging: AtomicBool,
    /// When it was made a member, as this node learned, and whether it was ever linked to since.
    made: Instant,
    ever_usable: AtomicBool,
    /// What tells apart what it last said to know of the layouts; 0: it has not said.
    history: AtomicU64,
    /// The layouts it last named as those that count.
    layouts: Mutex<BTreeSet<LayoutId>>,
    health: Mutex<Health>,
}

impl Peer {
    /// A member at `address`, of which this start is remembered.
    pub fn new(uid: Uid, address: String, start: Option<Remembered>) -> Arc<Self> {
        let (to_requests, requests) = Queue::new(Lane::Requests);
        let (to_bulk, bulk) = Queue::new(Lane::Bulk);
        Arc::new(Self {
            uid,
            address,
            seen: Mutex::new(start),
            start: tokio::sync::Mutex::new(start),
            confirmed: AtomicBool::new(false),
            requests: to_requests,
            bulk: to_bulk,
            ends: Mutex::new(Some(Ends { requests, bulk })),
            usable: AtomicBool::new(false),
            late: AtomicBool::new(false),
            latency: Latency::default(),
            reads: Latency::default(),
            back: Notify::new(),
            gone: Notify::new(),
            retired: CancellationToken::new(),
            exchanging: AtomicBool::new(false),
            made: clock::now(),
            ever_usable: AtomicBool::new(false),
            history: AtomicU64::new(0),
            layouts: Mutex::default(),
            health: Mutex::new(Health {
                connected_ms: 0,
                why: "not reached yet".into(),
                layout: None,
                beat: None,
            }),
        })
    }

    /// The ends of its lanes, for whoever links to it first.
    pub fn take_ends(&self) -> Option<Ends> {
        lock(&self.ends).take()
    }

    /// Whether requests should be sent its way.
    pub fn is_usable(&self) -> bool {
        self.usable.load(Ordering::Relaxed)
    }

    /// Whether others were asked in its place, and it has said nothing since.
    pub fn is_late(&self) -> bool {
        self.late.load(Ordering::Relaxed)
    }

    /// It was asked and takes long: others are asked in its place.
    pub fn takes_long(&self) {
        self.late.store(true, Ordering::Relaxed);
    }

    /// Recent round trip of requests, microseconds; 0 before the first.
    pub fn latency_us(&self) -> u64 {
        self.latency.recent_us()
    }

    /// How quick it is to be read from, by what is known; 0: not known.
    pub fn read_us(&self) -> u64 {
        self.reads.known_us()
    }

    /// The same with puts.
    pub fn write_us(&self) -> u64 {
        self.latency.known_us()
    }

    /// Whether it is busy with requests: what can wait should.
    pub fn is_busy(&self) -> bool {
        self.latency.is_busy()
    }

    /// Whether it should be sent a client's put: usable, and by its own last word not full.
    pub fn takes_puts(&self) -> bool {
        self.is_usable() && !self.is_full()
    }

    /// What it last said of itself and when, Unix milliseconds, if that was lately.
    pub fn stats(&self) -> Option<(NodeStats, u64)> {
        let health = lock(&self.health);
        let (beat, at_ms) = health.beat.as_ref()?;
        let fresh = clock::now_ms().saturating_sub(*at_ms) < BEAT_GOOD_FOR.as_millis() as u64;
        Some((beat.stats.clone().filter(|_| fresh)?, *at_ms))
    }

    /// Whether its disk is full, by its own last word: it takes no puts.
    pub fn is_full(&self) -> bool {
        self.said(|stats| stats.disk_full)
    }

    /// Whether it takes no client requests, by its own last word.
    pub fn is_draining(&self) -> bool {
        self.said(|stats| stats.draining)
    }

    /// Whether it lost data and is not level with its replicas yet, by its own last word.
    pub fn has_lost_data(&self) -> bool {
        self.said(|stats| stats.lost_data)
    }

    /// Whether it said so lately.
    fn said(&self, what: impl FnOnce(&NodeStats) -> bool) -> bool {
        let health = lock(&self.health);
        let Some((beat, at_ms)) = &health.beat else { return false };
        let fresh = clock::now_ms().saturating_sub(*at_ms) < BEAT_GOOD_FOR.as_millis() as u64;
        fresh && beat.stats.as_ref().is_some_and(what)
    }

    /// Why it is not usable, or takes no puts, in a few words.
    pub fn why_not(&self) -> String {
        if self.is_usable() && self.is_full() {
            return "its disk is full".into();
        }
        let health = lock(&self.health);
        if health.why.is_empty() { "does not answer".into() } else { health.why.clone() }
    }

    /// The newest start of it that this node remembers, and how far its log has got in it.
    pub fn seen(&self) -> Option<Remembered> {
        *lock(&self.seen)
    }

    /// This is now its newest start.
    pub fn has_started(&self, start: Remembered) {
        *lock(&self.seen) = Some(start);
    }

    /// In start `count` its log has got so far.
    pub fn has_logged(&self, count: u64, position: u64) {
        if let Some(seen) = &mut *lock(&self.seen)
            && seen.count == count
        {
            seen.position = seen.position.max(position);
        }
    }

    /// Whether it has seen no later start of this node.
    pub fn has_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Acquire)
    }

    /// It has seen no later start of this node. Returns whether that was known.
    pub fn confirms(&self) -> bool {
        self.confirmed.swap(true, Ordering::AcqRel)
    }

    /// The layout it last named.
    pub fn layout(&self) -> Option<LayoutRef> {
        lock(&self.health).layout.clone()
    }

    /// What is known of it.
    pub fn health(&self) -> Health {
        lock(&self.health).clone()
    }

    /// It has connected to this node, so it is there: connects to it at once.
    pub fn is_back(&self) {
        if !self.is_usable() {
            self.back.notify_one();
        }
    }

    /// The layouts it has, as far as is known.
    pub fn layouts(&self) -> BTreeSet<LayoutId> {
        lock(&self.layouts).clone()
    }

    /// It has these.
    pub fn has_layouts(&self, layouts: BTreeSet<LayoutId>) {
        *lock(&self.layouts) = layouts;
    }

    /// It said this of itself.
    pub fn heard(&self, beat: Beat, layout: LayoutRef) {
        let mut health = lock(&self.health);
        health.beat = Some((beat, clock::now_ms()));
        health.layout = Some(layout);
    }

    /// How far its clock is from this node's, about, as it told when it was last heard.
    pub fn clock_differs_by(&self) -> Option<Duration> {
        let health = lock(&self.health);
        let (beat, heard_ms) = health.beat.as_ref().filter(|(beat, _)| beat.now_ms > 0)?;
        Some(Duration::from_millis(beat.now_ms.abs_diff(*heard_ms)))
    }

    /// The digest of the announcements it knows, from its last heartbeat; `None`: it sent none.
    pub fn announcements_digest(&self) -> Option<u64> {
        let health = lock(&self.health);
        health.beat.as_ref().map(|(beat, _)| beat.announcements_digest).filter(|it| *it != 0)
    }

    /// It said this of itself when it was asked.
    pub fn answered(&self, beat: Beat) {
        lock(&self.health).beat = Some((beat, clock::now_ms()));
    }

    /// Sends a request that carries about `bytes`, and waits for the answer until `deadline`.
    pub async fn call(
        &self,
        body: call::Body,
        bytes: usize,
        deadline: Instant,
    ) -> Result<answer::Body, CallError> {
        self.call_on(Lane::Requests, body, bytes, deadline).await
    }

    /// The same of a call that goes by `lane`.
    pub async fn call_on(
        &self,
        lane: Lane,
        body: call::Body,
        bytes: usize,
        deadline: Instant,
    ) -> Result<answer::Body, CallError> {
        if !self.is_usable() {
            return Err(CallError::NotSent(self.why_not()));
        }
        use call::Body::{Coordinate, Hint, Merge, Read};
        // Of the others some wait for nothing and some for much: they say nothing of how quick the
        // peer is with requests.
        let is_request = lane == Lane::Requests;
        let is_telling = is_request && matches!(body, Coordinate(_) | Hint(_) | Merge(_) | Read(_));
        let is_read = is_request && matches!(body, Read(_));
        let queue = if is_request { &self.requests } else { &self.bulk };
        let started = clock::now();
        let outcome = queue.call(body, bytes, deadline).await;
        if is_telling && matches!(outcome, Ok(_) | Err(CallError::Refused(_))) {
            self.latency.note(started.elapsed());
        }
        if is_read && outcome.is_ok() {
            self.reads.note(started.elapsed());
        }
        outcome
    }

    /// Whether it has only just been made a member, and is linked to in a moment.
    pub fn is_new(&self) -> bool {
        !self.ever_usable.load(Ordering::Relaxed) && self.made.elapsed() < NEW_FOR
    }

    /// Ends its links: another has its place, or none.
    pub fn retire(&self) {
        self.usable.store(false, Ordering::Relaxed);
        self.retired.cancel();
    }

    /// It said something on the link for requests.
    pub fn came_up(&self) {
        self.ever_usable.store(true, Ordering::Relaxed);
        self.late.store(false, Ordering::Relaxed);
        if !self.usable.swap(true, Ordering::Relaxed) {
            let mut health = lock(&self.health);
            health.why.clear();
            if health.connected_ms == 0 {
                health.connected_ms = clock::now_ms();
            }
        }
    }

    /// It has been silent for so long: passed over until it says anything.
    pub fn fell_silent(&self, silent: Duration) {
        if self.usable.swap(false, Ordering::Relaxed) {
            lock(&self.health).why = format!("silent for {} ms", silent.as_millis());
        }
    }

    /// Its link for requests broke, or could not be made. Returns whether there was one.
    pub fn broke(&self, why: &str) -> bool {
        self.usable.store(false, Ordering::Relaxed);
        self.gone.notify_waiters();
        let mut health = lock(&self.health);
        why.clone_into(&mut health.why);
        std::mem::take(&mut health.connected_ms) != 0
    }

    /// What tells apart what it knows of the layouts, by its own last word.
    pub fn history(&self) -> Option<u64> {
        Some(self.history.load(Ordering::Relaxed)).filter(|digest| *digest != 0)
    }

    /// It named its layout.
    pub fn names_layout(&self, stamp: &Stamp) {
        self.history.store(stamp.history, Ordering::Relaxed);
        let mut health = lock(&self.health);
        if health.layout.as_ref().is_none_or(|known| known.id != stamp.layout_id) {
            health.layout =
                Some(LayoutRef { id: stamp.layout_id.clone(), depth: stamp.layout_depth });
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
