//! Reports the live keys, bytes and request rates of each keyspace.
//!
//! Most keyspaces are sampled on demand, so the write path does no extra work. A few large values
//! make a sample arbitrarily inaccurate, so the store counts the keyspaces that have a size limit.

use kvd_cluster::node::quotas::QuotaStatus;
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_core::health::usage::{CountedUsage, LocalUsage, Usage, fraction_through};
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::placement::history::PartitionSet;
use kvd_core::placement::layout::Keyspace;
use kvd_net::errors::{self, Failure};
use kvd_net::stats::requests::{NAMED_MAX, RequestKind};
use kvd_runtime::sync::Mutex;
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use proto::v1::{GetKeyspaceUsageRequest, KeyspaceUsage, KeyspaceUsageReply, answer, call};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between snapshots of the request counters. A rate covers one to two intervals.
const RATE_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between updates of the rate shares and size estimates of keyspaces with limits.
const QUOTA_INTERVAL: Duration = Duration::from_secs(1);

/// The time per [`QUOTA_INTERVAL`] for counting the existing records of keyspaces with a size limit.
const COUNTING_TIME: Duration = Duration::from_millis(250);

/// The number of storage pages that the samples of all keyspaces share. Each sample has at least two.
const SAMPLED_PAGES: usize = 256;

/// The approximate number of nodes that a sparse cluster polls. The results are extrapolated.
const POLLED_NODES: usize = 256;

/// A sample is cached for this multiple of the sampling time, which limits sampling to 2% of a core
/// regardless of the polling rate.
const REUSE_FACTOR: u32 = 50;

/// The numbers of reads and writes in each keyspace at one point in time.
type RequestCounts = (Instant, BTreeMap<String, [u64; 2]>);

struct SampleCache {
    expires_at: Instant,
    /// The usage is `None` if it is unknown.
    usage: BTreeMap<KeyspaceId, Option<LocalUsage>>,
}

/// Measures the usage of each keyspace on one node, and combines the reports of all nodes.
pub struct UsageTracker {
    node: Arc<Node>,
    samples: Mutex<SampleCache>,
    /// The last two snapshots, oldest first.
    request_counts: Mutex<[RequestCounts; 2]>,
}

impl UsageTracker {
    /// Creates the tracker for a node.
    pub fn new(node: &Arc<Node>) -> Arc<Self> {
        let counts = count_requests(node);
        Arc::new(Self {
            node: Arc::clone(node),
            samples: Mutex::new(SampleCache { expires_at: clock::now(), usage: BTreeMap::new() }),
            request_counts: Mutex::new([counts.clone(), counts]),
        })
    }

    /// Takes snapshots of the request counters until the node stops.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        loop {
            clock::sleep_until_tick(RATE_INTERVAL).await;
            let mut counts = self.request_counts.lock();
            counts.swap(0, 1);
            counts[1] = count_requests(&self.node);
        }
    }

    /// Keeps the state of the keyspaces' limits up to date until the node stops.
    #[boxed]
    pub async fn run_quotas(self: Arc<Self>) {
        let (mut changes, mut was_counting) = (self.node.layouts.subscribe(), false);
        loop {
            let mut is_limited = false;
            if let Ok(cluster) = self.node.cluster() {
                let keyspaces = cluster.layout.keyspaces();
                is_limited = keyspaces.values().any(|keyspace| keyspace.quota.is_limited());
                let size_limited =
                    keyspaces.iter().filter(|(_, keyspace)| keyspace.quota.size_max_bytes > 0);
                let size_limited = BTreeMap::from_iter(size_limited.filter_map(|(id, _)| {
                    Some((*id, self.find_measured_partitions(&cluster, *id)?))
                }));
                let is_counting = !size_limited.is_empty();
                let mut local = CountedUsage::default();
                if std::mem::replace(&mut was_counting, is_counting) || is_counting {
                    local = self.count(size_limited).await;
                }
                self.node.quotas.refresh(&cluster, self.node.uid, &local);
            }
            if is_limited {
                clock::sleep_until_tick(QUOTA_INTERVAL).await;
            } else {
                let _ = changes.changed().await;
            }
        }
    }

    /// Returns the partitions from which this node measures a keyspace, if there are any.
    fn find_measured_partitions(&self, cluster: &Cluster, id: KeyspaceId) -> Option<PartitionSet> {
        Some(cluster.history.stable_partitions_of(self.node.uid, id)).filter(|set| !set.is_empty())
    }

    /// Continues to count the given keyspaces, and returns their usage.
    async fn count(
        self: &Arc<Self>,
        keyspaces: BTreeMap<KeyspaceId, PartitionSet>,
    ) -> CountedUsage {
        let mut unfinished = VecDeque::from_iter(keyspaces.keys().copied());
        let this = Arc::clone(self);
        let counted = blocking::spawn(move || {
            this.node.store.select_counted_keyspaces(keyspaces);
            this.counted_usage()
        });
        let counted = counted.await.unwrap_or_default();
        unfinished.retain(|id| !counted.complete.contains_key(id));
        if unfinished.is_empty() {
            return counted;
        }

        // The keyspaces take turns, so that a large one does not delay the others. Each step is a
        // task of its own, which lets the writer thread commit between steps.
        let deadline = clock::now() + COUNTING_TIME;
        while clock::now() < deadline
            && let Some(id) = unfinished.pop_front()
        {
            let node = Arc::clone(&self.node);
            if let Ok(Ok(true)) = blocking::spawn(move || node.store.count_next_records(id)).await {
                unfinished.push_back(id);
            }
        }
        let this = Arc::clone(self);
        blocking::spawn(move || this.counted_usage()).await.unwrap_or_default()
    }

    /// Returns the usage of the counted keyspaces. The call may wait for a disk read.
    fn counted_usage(&self) -> CountedUsage {
        // A node that lost data would understate the size of the keyspace.
        if !self.node.read_eligibility.is_eligible() {
            return CountedUsage::default();
        }
        self.node.store.counted_usage(clock::now_ms())
    }

    /// Polls the nodes, and returns the usage of one copy of each keyspace.
    pub async fn collect(self: &Arc<Self>) -> Result<KeyspaceUsageReply, Failure> {
        let (node, cluster) = (&self.node, self.node.cluster()?);
        let extract = |answer| match answer {
            answer::Body::Usage(usage) => Some(usage),
            _ => None,
        };
        let body = call::Body::Usage(GetKeyspaceUsageRequest {});
        let (polled, rate_scale) = node.offload(|| sample_members(&cluster));
        let peers = survey::call_selected(node, &cluster, &polled, body, Default::default, extract);
        let (own, peers) = tokio::join!(self.report_local(), peers);
        let mut by_keyspace: BTreeMap<String, Vec<(Option<u16>, KeyspaceUsage)>> = BTreeMap::new();
        let reports = peers.into_iter().filter_map(|(name, report)| Some((name, report.ok()?)));
        let slots: BTreeMap<String, Option<u16>> =
            polled.iter().map(|uid| (cluster.name_of(*uid), cluster.layout.slot(*uid))).collect();
        for (name, report) in reports.chain([(node.name(), own?)]) {
            let Some(&slot) = slots.get(&name) else { continue };
            for mut usage in report.keyspaces {
                usage.reads_per_second = usage.reads_per_second.map(|rate| rate * rate_scale);
                usage.writes_per_second = usage.writes_per_second.map(|rate| rate * rate_scale);
                by_keyspace.entry(usage.name.clone()).or_default().push((slot, usage));
            }
        }
        let combine = |keyspace: &Keyspace| {
            let reports = by_keyspace.get(&keyspace.name).map_or(&[][..], Vec::as_slice);
            combine_reports(&cluster, keyspace, reports)
        };
        let mut keyspaces =
            node.offload(|| Vec::from_iter(cluster.layout.keyspaces().values().map(combine)));
        keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(KeyspaceUsageReply { keyspaces })
    }

    /// Returns the usage of each keyspace on this node.
    pub async fn report_local(self: &Arc<Self>) -> Result<KeyspaceUsageReply, Failure> {
        let (this, cluster) = (Arc::clone(self), self.node.cluster()?);
        let keyspaces = blocking::spawn(move || this.measure(&cluster)).await;
        let keyspaces =
            keyspaces.map_err(|_| errors::internal_error("failed to sample the keyspaces"))?;
        Ok(KeyspaceUsageReply { keyspaces })
    }

    /// Returns the counted usage of each keyspace that has one, and the sampled usage of the others.
    fn count_or_sample_all(&self, cluster: &Cluster) -> BTreeMap<KeyspaceId, LocalUsage> {
        if !self.node.read_eligibility.is_eligible() {
            return BTreeMap::new();
        }
        let mut all = self.counted_usage().complete;
        let sampled = cluster.layout.keyspaces().iter().filter(|(id, _)| !all.contains_key(id));

        let SampleCache { expires_at, usage } = &mut *self.samples.lock();
        let started = clock::now();
        if started >= *expires_at || !usage.keys().eq(sampled.clone().map(|(id, _)| id)) {
            let pages = (SAMPLED_PAGES / sampled.clone().count().max(4)).max(2);
            *usage = sampled
                .map(|(id, keyspace)| (*id, self.sample(cluster, keyspace, pages)))
                .collect();
            *expires_at = clock::now() + started.elapsed() * REUSE_FACTOR;
        }
        all.extend(usage.iter().filter_map(|(id, usage)| Some((*id, (*usage)?))));
        all
    }

    /// Returns the usage of each keyspace on this node. The call may block on disk reads.
    pub fn measure(&self, cluster: &Cluster) -> Vec<KeyspaceUsage> {
        let layout = &cluster.layout;
        let (keyspaces, slot) = (layout.keyspaces(), layout.slot(self.node.uid));
        let samples = self.count_or_sample_all(cluster);
        let (now, current) = count_requests(&self.node);
        let (then, earlier) = self.request_counts.lock()[0].clone();
        let seconds = (now - then).as_secs_f64().max(1.0);
        let report = |keyspace: &Keyspace| {
            let is_tracked = current.contains_key(&keyspace.name) || current.len() < NAMED_MAX;
            let rates = [0, 1].map(|kind| {
                let count = |all: &BTreeMap<String, [u64; 2]>| {
                    all.get(&keyspace.name).map_or(0, |it| it[kind])
                };
                is_tracked.then(|| count(&current).saturating_sub(count(&earlier)) as f64 / seconds)
            });
            let QuotaStatus { is_full, is_throttled, .. } = self.node.quotas.status(keyspace);
            let table = &layout.tables()[&keyspace.table()];
            let copies = slot.map_or(0, |slot| table.partitions_of(slot).count() as u32);
            let measured = samples.get(&keyspace.id());
            let usage = measured.map(|usage| usage.scale_to(copies, layout.partitions()));
            let usage = usage.or((copies == 0).then(Usage::default));
            KeyspaceUsage { is_full, is_throttled, ..usage_to_wire(keyspace, usage, rates) }
        };
        keyspaces.values().map(report).collect()
    }

    fn sample(&self, cluster: &Cluster, keyspace: &Keyspace, pages: usize) -> Option<LocalUsage> {
        let (store, id) = (&self.node.store, keyspace.id());
        let partitions = self.find_measured_partitions(cluster, id)?;
        let sample = store.sample_keyspace(id, &partitions, pages, clock::now_ms()).ok()?;
        let usage = match sample.through {
            None => sample.usage,
            // All keys in a group share one token, so they cannot be extrapolated from the token range.
            Some(_) if keyspace.group_by.is_some() => {
                let records = store.merkle_record_count(id, &partitions).ok()?;
                let records = records.max(sample.records).max(1);
                sample.usage.extrapolate(sample.records as f64 / records as f64)
            }
            Some(through) => {
                let owned = Vec::from_iter(partitions.iter());
                sample.usage.extrapolate(fraction_through(&owned, partitions.bits(), through))
            }
        };
        Some(LocalUsage { usage, ring_fraction: partitions.ring_fraction() })
    }
}

/// Returns the members to poll, and the number of members that each of them represents. Every region
/// is sampled, because a keyspace may be stored in only one.
pub(super) fn sample_members(cluster: &Cluster) -> (BTreeSet<Uid>, f64) {
    let mut members = cluster.history.members();
    members.retain(|member| cluster.is_usable(member.uid));
    let step = if cluster.is_sparse { members.len().div_ceil(POLLED_NODES).max(1) } else { 1 };
    let mut polled = BTreeSet::new();
    for region in &cluster.regions {
        let inside = members.iter().filter(|member| member.region == *region);
        polled.extend(inside.step_by(step).map(|member| member.uid));
    }
    let scale = members.len() as f64 / polled.len().max(1) as f64;
    (polled, scale)
}

fn count_requests(node: &Node) -> RequestCounts {
    let all = node.stats.requests.all();
    let counts = all.iter().map(|(name, tallies)| {
        let mut counts = [0; 2];
        for (kind, tally) in RequestKind::ALL.into_iter().zip(&**tallies) {
            let is_write = matches!(kind, RequestKind::Put | RequestKind::Delete);
            counts[usize::from(is_write)] += tally.outcomes().map(|(_, count)| count).sum::<u64>();
        }
        (name.clone(), counts)
    });
    (clock::now(), counts.collect())
}

/// Combines the reports on one keyspace, each of which is paired with its node's slot in the layout.
fn combine_reports(
    cluster: &Cluster,
    keyspace: &Keyspace,
    reports: &[(Option<u16>, KeyspaceUsage)],
) -> KeyspaceUsage {
    let copies = cluster.layout.copies_by_slot(&keyspace.table());
    let is_rebalancing = cluster.history.stable_origin(keyspace.id()).is_none();
    let current = reports.iter().filter(|(_, it)| it.generation == keyspace.generation);
    let sizes = Vec::from_iter(current.filter_map(|(slot, it)| {
        let is_estimate = it.is_estimate || is_rebalancing;
        let usage = Usage {
            keys: it.live_keys?,
            expiring: it.expiring_keys,
            bytes: it.live_bytes?,
            is_estimate,
        };
        Some((usage, copies[usize::from((*slot)?)]))
    }));
    let rates = [
        reports.iter().map(|(_, it)| it.reads_per_second).sum(),
        reports.iter().map(|(_, it)| it.writes_per_second).sum(),
    ];
    let usage = Usage::combine(&sizes, cluster.layout.partitions(), keyspace.n);
    KeyspaceUsage {
        is_full: reports.iter().any(|(_, it)| it.is_full),
        is_throttled: reports.iter().any(|(_, it)| it.is_throttled),
        ..usage_to_wire(keyspace, usage, rates)
    }
}

fn usage_to_wire(
    keyspace: &Keyspace,
    usage: Option<Usage>,
    [reads_per_second, writes_per_second]: [Option<f64>; 2],
) -> KeyspaceUsage {
    KeyspaceUsage {
        name: keyspace.name.clone(),
        generation: keyspace.generation,
        live_keys: usage.map(|it| it.keys),
        expiring_keys: usage.map_or(0, |it| it.expiring),
        live_bytes: usage.map(|it| it.bytes),
        is_estimate: usage.is_some_and(|it| it.is_estimate),
        reads_per_second,
        writes_per_second,
        ..KeyspaceUsage::default()
    }
}
