//! Which groups, or keys, take most of this node's requests: those of clients and those of other nodes. One of
//! every few is looked at, which costs the others next to nothing.
//!
//! A group lies on its replicas alone, and so does a key: what takes most of them all is not helped by more nodes.

use super::heavy_hitters::Heavy;
use bytes::Bytes;
use kvd_cluster::node::Cluster;
use kvd_core::id::KeyspaceId;
use kvd_core::key;
use kvd_runtime::{clock, platform};
use proto::v1::{self, HotGroup};
use std::cell::Cell;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// One of so many requests is looked at, by chance: were it each so many-th, a client that asks for its keys in
/// turn would be seen to ask for one.
const LOOKED_AT: u64 = 8;

/// Groups and keys that are counted.
const GROUPS_MAX: usize = 64;

/// What was counted so long ago counts for half.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// So many groups are told of at most, from this share of a node's requests on: they go out with every beat.
const TOLD_MAX: usize = 8;
const SHARE_TOLD: f64 = 0.02;

/// A group limits a node that takes this share of its requests, while the node has work for its processors for this
/// share of the time.
const SHARE_LIMITS: f64 = 0.5;
const BUSY_LIMITS: f64 = 0.6;

/// Between two looks at how busy it is, and at what has faded.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A group of a keyspace, or a key where there are no groups.
type Group = (KeyspaceId, Bytes);

/// A process is one node.
static HOT: LazyLock<Mutex<Hot>> = LazyLock::new(|| {
    let (counts, now) = (Heavy::new(GROUPS_MAX), clock::now());
    Mutex::new(Hot {
        counts,
        faded: now,
        busy: Busy { at: now, used: platform::busy_time(), ratio: 0.0 },
    })
});

struct Hot {
    counts: Heavy<Group>,
    faded: Instant,
    busy: Busy,
}

/// How busy the process is.
struct Busy {
    at: Instant,
    /// What its threads had done until then.
    used: Option<Duration>,
    /// Of what all its processors can do; lately, as counts.
    ratio: f64,
}

/// Notes a request for a key, or for those that begin so. Which one it is, is asked of the few that are looked at.
pub fn note(key: impl FnOnce() -> Option<(KeyspaceId, Bytes)>) {
    thread_local! {
        /// Requests that are still passed over.
        static PASSED: Cell<u64> = const { Cell::new(0) };
    }
    match PASSED.get() {
        0 => PASSED.set(clock::random_u64() % (2 * LOOKED_AT - 1)),
        passed => return PASSED.set(passed - 1),
    }
    if let Some((keyspace, key)) = key().filter(|(_, key)| !key.is_empty()) {
        let name = key::group(keyspace, &key).unwrap_or(&key);
        // A copy: else the whole message that it came in would stay in memory.
        hot().counts.add((keyspace, Bytes::copy_from_slice(name)));
    }
}

/// As of now.
fn hot() -> MutexGuard<'static, Hot> {
    let (now, mut hot) = (clock::now(), HOT.lock().unwrap_or_else(PoisonError::into_inner));
    let since = now.saturating_duration_since(hot.faded);
    if since >= LOOK_EVERY {
        hot.counts.fade(since.as_secs_f64(), HALF_LIFE.as_secs_f64());
        hot.faded = now;
    }
    hot
}

impl Busy {
    /// It reads files: not for a request to do.
    fn look(&mut self) {
        let now = clock::now();
        let since = now.saturating_duration_since(self.at);
        if since < LOOK_EVERY {
            return;
        }
        let (took, since) = (platform::busy_time(), since.as_secs_f64());
        let before = std::mem::replace(&mut self.used, took);
        self.at = now;
        if let (Some(took), Some(before)) = (took, before) {
            let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
            let ratio = took.saturating_sub(before).as_secs_f64() / since / processors as f64;
            let old = (-since / HALF_LIFE.as_secs_f64()).exp2();
            self.ratio = self.ratio * old + ratio.min(1.0) * (1.0 - old);
        }
    }
}

/// What the others are told of it.
pub fn told(cluster: &Cluster) -> v1::Hot {
    let mut hot = hot();
    hot.busy.look();
    let all = hot.counts.all();
    let groups = hot.counts.above(SHARE_TOLD).into_iter().filter_map(|count| {
        let (keyspace, name) = &count.name;
        Some(HotGroup {
            keyspace: cluster.layout.keyspace_by_id(*keyspace)?.name.clone(),
            name: name.clone(),
            is_group: keyspace.separator().is_some(),
            share_ratio: count.least() / all,
        })
    });
    let groups: Vec<HotGroup> = groups.take(TOLD_MAX).collect();
    let is_heavy = groups.first().is_some_and(|first| first.share_ratio >= SHARE_LIMITS);
    v1::Hot {
        groups,
        requests_per_second: hot.counts.per_second() * LOOKED_AT as f64,
        busy_ratio: hot.busy.ratio,
        limits: is_heavy && hot.busy.ratio >= BUSY_LIMITS,
    }
}
