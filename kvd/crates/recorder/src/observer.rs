//! Takes this node's samples, and notices when the cluster's state changes.
//!
//! A cluster view costs time in proportion to the members and partitions. The observer therefore builds
//! one only if its inputs have changed or it is due, and checks the inputs less often in a larger cluster.
//! The other tasks of its thread move elsewhere in the meantime, so that peer calls are not delayed.

use crate::archive::Archive;
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::{LayoutId, Uid};
use kvd_core::membership::directory::MemberStatus;
use kvd_core::membership::liveness::State;
use kvd_history::conditions::ConditionTracker;
use kvd_history::{incidents, samples};
use kvd_maintenance::admin::view;
use kvd_runtime::{blocking, clock};
use proto::error::code_name;
use proto::v1::{ClusterSnapshot, FailureCount, HintAge, Incident, Level, NodeStats, Period};
use std::time::Duration;
use tokio::time::Instant;

/// The minimum time between two checks of the inputs, for each member.
const CHECK_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(10);

/// The time after a change during which the conditions are evaluated at every check, because heartbeats
/// take that long to report its effects.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// The maximum time between evaluations of the conditions, some of which depend only on time.
const EVALUATION_INTERVAL: Duration = Duration::from_secs(30);

/// The limits of the time between snapshots, which doubles while nothing changes.
const SNAPSHOT_INTERVAL_MIN: Duration = Duration::from_secs(4);
const SNAPSHOT_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The maximum number of partition replicas in a layout that snapshots include.
const SNAPSHOT_REPLICAS_MAX: u64 = 65_536;

/// The maximum number of nodes for which a snapshot includes how each one sees every other.
const SNAPSHOT_OBSERVERS_MAX: usize = 16;

/// The largest difference between the wall clock and the monotonic clock that is not a step of the former.
const CLOCK_STEP_MS: u64 = 1_000;

/// The time without failed requests after which the next ones are a new problem.
const QUIET_PERIOD: Duration = Duration::from_millis(incidents::PAUSE_MAX_MS);

pub(crate) struct Observer {
    /// The statistics at the end of the previous sample, and its monotonic and wall-clock times.
    previous: (NodeStats, Instant, u64),
    conditions: ConditionTracker,
    inputs: Option<Inputs>,
    checked_at: Instant,
    changed_at: Instant,
    evaluated_at: Instant,
    snapshot_at: Instant,
    failed_at: Option<Instant>,
}

/// The facts that most conditions and the lag depend on.
#[derive(PartialEq)]
struct Inputs {
    layout: LayoutId,
    is_settled: bool,
    own_conditions: Vec<String>,
    /// The peers that are not up or report a problem.
    peers: Vec<(Uid, State, MemberStatus)>,
    /// The nodes for which this node has old hints.
    lagging: Vec<String>,
}

impl Observer {
    pub(crate) fn new(node: &Node) -> Self {
        let now = clock::now();
        Self {
            previous: (node.status.collect(), now, clock::now_ms()),
            conditions: ConditionTracker::default(),
            inputs: None,
            checked_at: now,
            changed_at: now,
            evaluated_at: now,
            snapshot_at: now,
            failed_at: None,
        }
    }

    /// Adds the sample since the previous call to the archive, and a snapshot if one is due.
    pub(crate) fn observe(&mut self, node: &Node, archive: &Archive) {
        let (stats, now, to_ms) = (node.status.collect(), clock::now(), clock::now_ms());
        let (before, before_at, before_ms) =
            std::mem::replace(&mut self.previous, (stats, now, to_ms));
        let elapsed_ms = (now - before_at).as_millis() as u64;
        let has_stepped =
            before_ms > to_ms || (to_ms - before_ms).abs_diff(elapsed_ms) > CLOCK_STEP_MS;
        let period = Period {
            from_ms: if has_stepped { to_ms.saturating_sub(elapsed_ms) } else { before_ms },
            to_ms,
        };

        let stats = &self.previous.0;
        let mut sample = samples::measure(&before, stats, period);
        sample.started_at_ms = node.process.started_at_ms;
        let held = stats.hints.iter().filter(|hints| hints.keys > 0 && hints.since_ms > 0);
        let ages = held.filter_map(|hints| {
            let node = node.name_of(Uid::from_slice(&hints.target_uid)?);
            Some(HintAge { node, age_ms: to_ms.saturating_sub(hints.since_ms) })
        });
        samples::add_hint_ages(&mut sample, ages);

        let failures = node.stats.recent_failures.take();
        self.report_failures(node, &failures);

        let until_now = self.conditions.find_incident(period);
        // A node that is stopping closes its links, and would never report that a condition has ended.
        if let Some(cluster) = node
            .cluster()
            .ok()
            .filter(|_| !node.stop.is_cancelled() && !node.admission.is_stopping())
        {
            self.check_cluster(node, &cluster, &sample.hint_ages, archive);
        }
        let from_now = self.conditions.find_incident(Period { from_ms: to_ms, to_ms });
        let unhealthy: [Option<Incident>; 2] = [until_now, from_now];
        incidents::complete_sample(&mut sample, failures, unhealthy.into_iter().flatten());
        archive.add_sample(sample);
    }

    /// Reports the first failures after a quiet period at once, and later ones as totals.
    fn report_failures(&mut self, node: &Node, failures: &[FailureCount]) {
        let mut is_first = false;
        for failed in failures.iter().filter(|failed| incidents::is_cluster_failure(failed.code()))
        {
            node.events.count(
                EventCode::RequestsFailed,
                Level::Degraded,
                code_name(failed.code()),
                failed.count,
            );
            is_first |=
                self.failed_at.replace(clock::now()).is_none_or(|at| at.elapsed() > QUIET_PERIOD);
        }
        if is_first {
            node.events.report_all_totals();
        }
    }

    fn check_cluster(
        &mut self,
        node: &Node,
        cluster: &Cluster,
        hint_ages: &[HintAge],
        archive: &Archive,
    ) {
        let now = clock::now();
        if self.inputs.is_some()
            && now - self.checked_at < CHECK_INTERVAL_PER_MEMBER * cluster.peers.len() as u32
        {
            return;
        }
        self.checked_at = now;
        let inputs = Some(node.offload(|| Inputs::collect(node, cluster, hint_ages)));
        if inputs != self.inputs {
            (self.inputs, self.changed_at) = (inputs, now);
        }

        let is_changing = now - self.changed_at <= SETTLING_TIME || self.conditions.is_uncertain();
        if is_changing || now - self.evaluated_at >= EVALUATION_INTERVAL {
            self.evaluated_at = now;
            let health =
                blocking::run_in_place(|| view::build_local_view(node)).health.unwrap_or_default();
            for event in self.conditions.observe(health.conditions, clock::now_ms()) {
                node.events.add_event(event);
                self.changed_at = now;
            }
        }

        let unchanged_for = self.snapshot_at.saturating_duration_since(self.changed_at);
        if self.changed_at == now
            || now - self.snapshot_at
                >= unchanged_for.clamp(SNAPSHOT_INTERVAL_MIN, SNAPSHOT_INTERVAL_MAX)
        {
            self.snapshot_at = now;
            blocking::run_in_place(|| {
                archive.add_snapshot(self.previous.2, &take_snapshot(node, cluster))
            });
        }
    }
}

impl Inputs {
    fn collect(node: &Node, cluster: &Cluster, hint_ages: &[HintAge]) -> Self {
        /// A node under load always has some hints for the latest writes.
        const LAG_MIN_MS: u64 = 2_000;
        let peers = cluster
            .peers
            .values()
            .map(|peer| (peer.uid, node.liveness.get(peer.uid).state, peer.status()));
        let lagging = hint_ages.iter().filter(|hint| hint.age_ms >= LAG_MIN_MS);
        Self {
            layout: cluster.layout.id(),
            is_settled: cluster.history.is_settled(),
            own_conditions: node
                .status
                .own_conditions()
                .starts
                .iter()
                .map(|start| start.code.clone())
                .collect(),
            peers: peers
                .filter(|(_, state, status)| {
                    *state != State::Up || *status != MemberStatus::default()
                })
                .collect(),
            lagging: lagging.map(|hint| hint.node.clone()).collect(),
        }
    }
}

fn take_snapshot(node: &Node, cluster: &Cluster) -> ClusterSnapshot {
    let mut view = view::build_first_page(node, cluster);
    let has_observers = !view.sparse && view.nodes.len() <= SNAPSHOT_OBSERVERS_MAX;
    for member in &mut view.nodes {
        if !has_observers {
            member.seen_by.clear();
        }
        if let Some(stats) = &mut member.stats {
            // Hot keys require permission to read their keyspace. The samples have the latencies.
            (stats.hot, stats.get_latency, stats.put_latency) = (None, None, None);
            stats.opinions.clear();
            stats.checks.clear();
        }
    }
    let replicas_per_partition: u64 =
        cluster.layout.tables().keys().map(|table| u64::from(table.n)).sum();
    let is_small =
        replicas_per_partition * u64::from(cluster.layout.partitions()) <= SNAPSHOT_REPLICAS_MAX;
    ClusterSnapshot {
        view: Some(view),
        layout: is_small.then(|| view::build_layout_view(node, cluster)),
    }
}
