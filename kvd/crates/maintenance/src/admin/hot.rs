//! Detects the keys or key groups that receive most of this node's requests, from both clients and
//! peers. Requests are sampled, so the overhead is negligible.
//!
//! A key or key group is stored only on its replicas, so adding nodes does not relieve a hot spot.

use bytes::Bytes;
use kvd_cluster::node::Cluster;
use kvd_core::health::heavy_hitters::HeavyHitters;
use kvd_core::id::KeyspaceId;
use kvd_core::key;
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::{clock, platform};
use proto::v1::{self, HotGroup};
use std::cell::Cell;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;

/// The mean sampling period: on average, one out of every `SAMPLE_PERIOD` requests is sampled. The
/// gap between samples is randomized, because a fixed gap could always select the same key when a
/// client cycles through a list of keys.
const SAMPLE_PERIOD: u64 = 8;

/// Maximum number of keys and key groups that the hot-key tracker counts at a time. The least
/// requested entry is evicted first.
const GROUPS_MAX: usize = 64;

/// Half-life of the request counts.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// Maximum number of hot key groups that a node reports. The limit keeps heartbeats small, because
/// each heartbeat includes the report. A group is reported only if it receives at least
/// `REPORTED_SHARE_MIN` of the node's requests.
const REPORTED_GROUPS_MAX: usize = 8;
const REPORTED_SHARE_MIN: f64 = 0.02;

/// The minimum fraction of a node's requests that a key group must receive to be reported as a
/// bottleneck. The node's CPU utilization must also be at least `BOTTLENECK_CPU_RATIO`.
const BOTTLENECK_SHARE: f64 = 0.5;
const BOTTLENECK_CPU_RATIO: f64 = 0.6;

/// Minimum interval between CPU utilization samples, and between applications of decay to the
/// request counts.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// A key group, or a single key in a keyspace without groups.
type Group = (KeyspaceId, Bytes);

/// The hot-key tracker. It is a global because each process runs exactly one node.
static HOT: LazyLock<Mutex<HotKeyTracker>> = LazyLock::new(|| {
    let (counts, now) = (HeavyHitters::new(GROUPS_MAX), clock::now());
    Mutex::new(HotKeyTracker {
        counts,
        decayed_at: now,
        busy: CpuUtilization { at: now, used: platform::busy_time(), ratio: 0.0 },
    })
});

struct HotKeyTracker {
    counts: HeavyHitters<Group>,
    decayed_at: Instant,
    busy: CpuUtilization,
}

/// The CPU utilization of the process.
struct CpuUtilization {
    at: Instant,
    /// The total CPU time that the process had used at the time of the last sample.
    used: Option<Duration>,
    /// CPU utilization as a fraction of all cores. It is an exponential moving average with the
    /// same half-life as the request counts.
    ratio: f64,
}

/// Records a request for a key or key prefix. The `key` closure is evaluated only if the request is
/// sampled.
pub fn record_access(key: impl FnOnce() -> Option<(KeyspaceId, Bytes)>) {
    thread_local! {
        /// The number of requests to skip before the next sample.
        static SKIP: Cell<u64> = const { Cell::new(0) };
    }
    match SKIP.get() {
        0 => SKIP.set(clock::random_u64() % (2 * SAMPLE_PERIOD - 1)),
        remaining => return SKIP.set(remaining - 1),
    }
    if let Some((keyspace, key)) = key().filter(|(_, key)| !key.is_empty()) {
        let name = key::extract_group_prefix(keyspace, &key).unwrap_or(&key);
        // Copy the name, because a slice would keep the whole request message in memory.
        lock_tracker().counts.add((keyspace, Bytes::copy_from_slice(name)));
    }
}

/// Locks the hot-key tracker and decays its counts by the time elapsed since the last update.
fn lock_tracker() -> MutexGuard<'static, HotKeyTracker> {
    let (now, mut hot) = (clock::now(), HOT.lock());
    let since = now.saturating_duration_since(hot.decayed_at);
    if since >= UPDATE_INTERVAL {
        hot.counts.decay(since.as_secs_f64(), HALF_LIFE.as_secs_f64());
        hot.decayed_at = now;
    }
    hot
}

impl CpuUtilization {
    /// Samples CPU utilization. This reads files, so it must not be called on the request path.
    fn sample(&mut self) {
        let now = clock::now();
        let since = now.saturating_duration_since(self.at);
        if since < UPDATE_INTERVAL || kvd_runtime::simulation::is_active() {
            return;
        }
        let (busy_time, since) = (platform::busy_time(), since.as_secs_f64());
        let before = std::mem::replace(&mut self.used, busy_time);
        self.at = now;
        if let (Some(busy_time), Some(before)) = (busy_time, before) {
            let processors = kvd_runtime::threads::cpu_count();
            let ratio = busy_time.saturating_sub(before).as_secs_f64() / since / processors as f64;
            let old = (-since / HALF_LIFE.as_secs_f64()).exp2();
            self.ratio = self.ratio * old + ratio.min(1.0) * (1.0 - old);
        }
    }
}

/// Builds the hot-key report that this node sends to its peers.
pub fn build_hot_key_report(cluster: &Cluster) -> v1::Hot {
    let mut hot = lock_tracker();
    hot.busy.sample();
    let all = hot.counts.total();
    let groups = hot.counts.items_above_share(REPORTED_SHARE_MIN).into_iter().filter_map(|count| {
        let (keyspace, name) = &count.name;
        Some(HotGroup {
            keyspace: cluster.layout.keyspace_by_id(*keyspace)?.name.clone(),
            name: name.clone(),
            is_group: keyspace.separator().is_some(),
            share_ratio: count.lower_bound() / all,
        })
    });
    let groups: Vec<HotGroup> = groups.take(REPORTED_GROUPS_MAX).collect();
    let is_heavy = groups.first().is_some_and(|first| first.share_ratio >= BOTTLENECK_SHARE);
    v1::Hot {
        groups,
        requests_per_second: hot.counts.rate_per_second() * SAMPLE_PERIOD as f64,
        busy_ratio: hot.busy.ratio,
        limits: is_heavy && hot.busy.ratio >= BOTTLENECK_CPU_RATIO,
    }
}
