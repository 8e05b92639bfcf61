//! Derives a plan from a seed. Each seed enables only a few kinds of faults, changes and workloads,
//! which reaches deeper states than a uniform mix (Groce et al., "Swarm Testing", 2012).
//!
//! Plans stay within the assumptions in `docs/reference/guarantees.md`.

use super::directed;
use super::plan::{
    ADMIN_NODE, Action, Change, ClusterPlan, Event, Fault, FaultKind, Plan, Quorum, Workload,
    WorkloadKind,
};
use crate::simulation::{Simulation, make_keyspace, parse_regions};
use kvd_core::placement::layout::Quota;
use proto::v1::{Compression, Conflicts, Consistency, Mode, Scope};
use tests::rng::Rng;

/// The duration of the workloads of a random schedule.
const RUN_MS: u64 = 60_000;

const DAY_MS: i64 = 86_400_000;

/// The time that a starting node waits for its neighbors to check it.
const HANDSHAKE_MS: u64 = 1000;

/// The time after a fault until two nodes have exchanged heartbeats again.
const RECONNECT_MS: u64 = 5000;

/// The fault that the guarantees tolerate on only one node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hazard {
    None,
    DataLoss,
    WrongClock,
}

struct Generator {
    rng: Rng,
    hazard: Hazard,
    /// The node that the hazard affects.
    victim: usize,
    /// The times around which most events start, so that they overlap.
    incidents_ms: [u64; 3],
    plan: Plan,
}

/// The kind of schedule that a seed runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    /// Random faults and changes on a cluster of any size.
    Random,
    /// A series of permanent faults.
    Disaster,
    /// A short schedule that is aimed at one protocol, on a small cluster. `number` counts the
    /// lower seeds of this family.
    Directed { number: u64 },
}

impl Family {
    pub(super) fn of(seed: u64) -> Self {
        match seed % 8 {
            _ if std::env::var_os("KVD_DISASTERS").is_some() => Self::Disaster,
            0 => Self::Random,
            1 => Self::Disaster,
            offset => Self::Directed { number: seed / 8 * 6 + offset - 2 },
        }
    }
}

pub(super) fn generate_plan(seed: u64) -> Plan {
    let mut plan = match Family::of(seed) {
        Family::Directed { number } => directed::generate_plan(seed, number),
        Family::Random | Family::Disaster => generate_random_plan(seed),
    };
    postpone_undetectable_rollbacks(&mut plan);
    plan.events.sort_by_key(|event| event.at_ms);
    plan.events.iter_mut().enumerate().for_each(|(id, event)| event.id = id);
    plan
}

fn generate_random_plan(seed: u64) -> Plan {
    let mut rng = Rng::new(seed).fork();
    let cluster = generate_cluster(&mut rng);
    let mut generator = Generator {
        hazard: rng.pick(&[Hazard::None, Hazard::None, Hazard::DataLoss, Hazard::WrongClock]),
        victim: 1 + rng.below(cluster.members - 1),
        incidents_ms: [(); 3].map(|()| 1000 + rng.below(45_000) as u64),
        plan: Plan {
            seed,
            run_ms: RUN_MS,
            cluster,
            workloads: Vec::new(),
            events: Vec::new(),
            has_busy_keys: false,
            is_disaster: Family::of(seed) == Family::Disaster,
        },
        rng,
    };
    for _ in 0..3 {
        generator.add_workload();
    }
    generator.add_changes();
    generator.add_faults();
    if generator.rng.percent_chance(20) {
        generator.add_rolling_restart();
    }
    if generator.rng.percent_chance(30) {
        generator.schedule(Change::RaceQuorums { workload: 0 });
    }
    generator.plan.cluster.marks_out = generator.rng.percent_chance(50);
    if generator.rng.percent_chance(40) {
        generator.add_long_outage();
    }
    generator.plan.has_busy_keys = generator.rng.percent_chance(30);
    if generator.rng.percent_chance(25) {
        generator.add_limit();
    }
    let mut plan = generator.plan;
    plan.events.retain(|_| !plan.is_disaster);
    plan
}

/// The guarantees assume that a restored node can reach a neighbor with a later record of it. A
/// snapshot is therefore restored only while the node exchanges heartbeats with the admin node.
fn postpone_undetectable_rollbacks(plan: &mut Plan) {
    use FaultKind::{BlockCalls, Calls, CutRequests, CutResponses, FullDisk, Lag, RollBack};
    let mut outages = Vec::from_iter(plan.faults().map(|(at_ms, fault)| (at_ms, fault.clone())));
    outages.retain(|(_, it)| {
        !matches!(
            it.kind,
            BlockCalls(_) | Calls { .. } | CutRequests | CutResponses | FullDisk | Lag | RollBack
        )
    });
    outages.sort_by_key(|(at_ms, _)| *at_ms);
    for event in &mut plan.events {
        let Action::Fault(rollback @ Fault { kind: RollBack, .. }) = &mut event.action else {
            continue;
        };
        for (at_ms, Fault { nodes, duration_ms, .. }) in &outages {
            let period = at_ms.saturating_sub(HANDSHAKE_MS)..at_ms + duration_ms + RECONNECT_MS;
            if (nodes.contains(&ADMIN_NODE) || nodes.contains(&rollback.nodes[0]))
                && period.contains(&(event.at_ms + rollback.duration_ms))
            {
                rollback.duration_ms = period.end - event.at_ms;
            }
        }
    }
}

fn generate_cluster(rng: &mut Rng) -> ClusterPlan {
    let mut regions = match rng.below(32) {
        0 => Simulation::SPARSE_REGIONS.to_vec(),
        1 => vec![""; 10],
        2 => ["eu", "us", "ap"].repeat(3),
        3..=9 => ["eu", "us"].repeat(4)[..6 + rng.below(3)].to_vec(),
        _ => vec![""; 3 + rng.below(5)],
    };
    let members = regions.len();
    let is_sparse = members > 9;
    regions.extend([rng.pick(&regions), rng.pick(&regions)]);
    ClusterPlan {
        round_trip_ms: if regions[0].is_empty() { 0 } else { rng.pick(&[20, 80]) },
        regions,
        members,
        fallbacks_max: (is_sparse || rng.percent_chance(25)).then(|| rng.pick(&[1, 2])),
        is_sparse,
        gc_after_ms: rng.pick(&[12_000, 20_000, 600_000]),
        marks_out: false,
        disk_latency_ms: rng.pick(&[0, 1, 8]),
        later_gc_after_ms: rng.pick(&[12_000, 600_000]),
    }
}

impl Generator {
    fn add_workload(&mut self) {
        use WorkloadKind::{
            Churn, Counters, Expiry, Locks, OwnedValues, Registers, SharedValues, Truncation,
        };
        let rng = &mut self.rng;
        let kind = match rng.below(32) {
            _ if self.plan.is_disaster && self.plan.workloads.is_empty() => Locks,
            _ if self.hazard == Hazard::WrongClock && self.plan.workloads.is_empty() => Expiry,
            0..8 => SharedValues,
            8..13 => OwnedValues,
            13..17 => Registers,
            17..21 => Counters,
            21..23 => Locks,
            23..28 => Expiry,
            28..31 => Truncation,
            _ => Churn,
        };
        let mode = match kind {
            Registers | Locks => Mode::Linearizable,
            SharedValues | OwnedValues | Churn => rng.pick(&[Mode::Sloppy, Mode::Strict]),
            _ => rng.pick(&[Mode::Sloppy, Mode::Strict, Mode::Linearizable]),
        };
        let index = self.plan.workloads.len();
        let mut workload = Workload {
            kind,
            keyspace: make_keyspace(&format!("k{index}"), mode),
            consistency: Consistency::Unspecified,
            database: None,
            pause_ms: rng.pick(&[300, 600]),
            timeout_ms: rng.pick(&[2000, 5000, 10_000]),
        };
        self.choose_replicas(&mut workload);
        self.choose_options(&mut workload);
        let has_one_value = workload.is_linearizable() || workload.is_last_write_wins();
        if has_one_value && !workload.is_regional() && workload.keyspace.group_by.is_empty() {
            workload.database = Some(index as u32);
        }
        self.plan.workloads.push(workload);
    }

    fn choose_replicas(&mut self, workload: &mut Workload) {
        let is_linearizable = workload.is_linearizable();
        let (keyspace, rng) = (&mut workload.keyspace, &mut self.rng);
        if !self.plan.cluster.regions[0].is_empty() {
            let (regions, scope) = match rng.below(if is_linearizable { 2 } else { 5 }) {
                0 => ("eu=3", Scope::Unspecified),
                1 => ("eu=2,us=1", Scope::Global),
                _ => ("eu=3,us=3", Scope::Regional),
            };
            keyspace.n = 0;
            keyspace.regions = parse_regions(regions);
            keyspace.set_scope(scope);
            if scope == Scope::Regional {
                workload.consistency = rng.pick(&[Consistency::Local, Consistency::Each]);
            }
        }
        match (keyspace.mode(), rng.below(8)) {
            (Mode::Strict, 0) => (keyspace.r, keyspace.w) = (1, 3),
            (Mode::Strict, 1) if self.hazard == Hazard::None => (keyspace.r, keyspace.w) = (3, 1),
            (Mode::Sloppy, 0 | 1) if self.hazard != Hazard::DataLoss => {
                (keyspace.r, keyspace.w) = (1, 1)
            }
            _ => {}
        }
    }

    fn choose_options(&mut self, workload: &mut Workload) {
        let rng = &mut self.rng;
        // Without overlapping write quorums, last write wins relies on the clocks.
        let can_order = self.hazard != Hazard::WrongClock || workload.has_overlapping_quorums();
        let needs_siblings = workload.kind.needs_siblings();
        if can_order && !needs_siblings && !workload.is_linearizable() && rng.percent_chance(40) {
            workload.keyspace.set_conflicts(Conflicts::Newest);
        }
        if workload.kind == WorkloadKind::Expiry
            && !workload.is_regional()
            && rng.percent_chance(40)
        {
            workload.keyspace.ttl_max_ms = rng.pick(&[5000, 30_000]);
        }
        if rng.percent_chance(30) {
            workload.keyspace.group_by = "/".into();
        }
        if rng.percent_chance(20) {
            workload.keyspace.set_compression(Compression::Lz4);
        }
    }

    fn add_faults(&mut self) {
        let enabled = Vec::from_iter((0..1 + self.rng.below(4)).map(|_| self.rng.below(20)));
        let changes = Vec::from_iter(self.plan.changes());
        for number in 0..3 + self.rng.below(12) {
            let rng = &mut self.rng;
            let kind = match rng.pick(&enabled) {
                0 | 1 => FaultKind::Crash,
                2 => FaultKind::Stop,
                3 | 4 => FaultKind::Pause,
                5..=7 => FaultKind::Isolate,
                8 => FaultKind::CutOutbound,
                9 => FaultKind::CutInbound,
                10 => FaultKind::CutTo(rng.below(self.plan.cluster.members)),
                11 => FaultKind::CutRequests,
                12 => FaultKind::CutResponses,
                13 => FaultKind::ResetConnections,
                14 => FaultKind::SlowNetwork { delay_ms: rng.pick(&[150, 400, 1500]) },
                15 => FaultKind::SlowDisk { latency_ms: rng.pick(&[50, 500, 2000]) },
                16 => FaultKind::FullDisk,
                17 | 18 => FaultKind::HungDisk,
                _ => FaultKind::DiskError { after_syncs: rng.below(10) as u32 },
            };
            // Each change is interrupted by one fault, often on the node that it changes.
            let nodes = match changes.get(number).filter(|_| rng.percent_chance(50)) {
                Some((
                    _,
                    Change::Add(node) | Change::Remove(node) | Change::Reweight { node, .. },
                )) => vec![*node],
                _ => self.choose_nodes(),
            };
            let at_ms = match changes.get(number) {
                Some((at_ms, Change::Truncate { .. })) => at_ms - self.rng.below(1000) as u64,
                Some((at_ms, _)) => at_ms + self.rng.pick(&[20, 50, 150, 400, 1500]),
                None => self.choose_time(),
            };
            self.add_fault(at_ms, kind, nodes);
        }
        for _ in 0..self.rng.below(4) {
            let (at_ms, node) = (self.choose_time(), self.rng.below(self.plan.cluster.members));
            self.add_fault(at_ms, FaultKind::Lag, vec![node]);
        }
        for _ in 0..1 + self.rng.below(2) {
            let offset_ms = self.rng.pick(&[-DAY_MS, -20_000, -2000, 2000, 20_000, DAY_MS, DAY_MS]);
            let kind = match self.hazard {
                Hazard::None => return,
                Hazard::DataLoss => {
                    self.rng.pick(&[FaultKind::Wipe, FaultKind::RollBack, FaultKind::ReadErrors])
                }
                Hazard::WrongClock => FaultKind::ClockStep { offset_ms },
            };
            let at_ms = self.choose_time();
            self.add_fault(at_ms, kind, vec![self.victim]);
        }
    }

    /// Adds an outage that lasts long enough for changes to complete without the node.
    fn add_long_outage(&mut self) {
        let node = 1 + self.rng.below(self.plan.cluster.members - 1);
        let kind = self.rng.pick(&[
            FaultKind::Crash,
            FaultKind::Isolate,
            FaultKind::Isolate,
            FaultKind::Pause,
            FaultKind::HungDisk,
        ]);
        let (at_ms, duration_ms) =
            (500 + self.rng.below(8000) as u64, 30_000 + self.rng.below(20_000) as u64);
        let action = Action::Fault(Fault { kind, nodes: vec![node], duration_ms });
        self.plan.events.push(Event { id: 0, at_ms, action });
        if kind == FaultKind::Isolate && self.rng.percent_chance(40) {
            self.schedule(Change::ForceWeight { node });
        }
    }

    fn add_limit(&mut self) {
        let quota = self.rng.pick(&[
            Quota { rate_max: 3, size_max_bytes: 0 },
            Quota { rate_max: 0, size_max_bytes: 500 },
        ]);
        let workload = self.rng.below(self.plan.workloads.len());
        self.schedule(Change::Limit { workload, quota });
    }

    fn add_rolling_restart(&mut self) {
        let (start_ms, kind) =
            (self.choose_time(), self.rng.pick(&[FaultKind::Stop, FaultKind::Crash]));
        let step_ms = self.rng.pick(&[0, 500]);
        for node in 0..self.plan.cluster.members {
            let action = Action::Fault(Fault { kind, nodes: vec![node], duration_ms: 200 });
            self.plan.events.push(Event { id: 0, at_ms: start_ms + node as u64 * step_ms, action });
        }
    }

    fn choose_nodes(&mut self) -> Vec<usize> {
        let regions = &self.plan.cluster.regions;
        let all = 0..regions.len();
        // Faults favor the nodes that join or leave.
        let changing = self.plan.changes().filter_map(|(_, change)| match change {
            Change::Add(node) | Change::Remove(node) | Change::ReplaceDead { with: node, .. } => {
                Some([node; 2])
            }
            _ => None,
        });
        let candidates = Vec::from_iter((0..self.plan.cluster.members).chain(changing.flatten()));
        let chosen = [(); 3].map(|()| self.rng.pick(&candidates));
        match self.rng.below(10) {
            0 => all.collect(),
            1..=3 if !regions[0].is_empty() => {
                all.filter(|it| regions[*it] == regions[chosen[0]]).collect()
            }
            3 => all.filter(|node| chosen.contains(node)).collect(),
            4 | 5 => all.filter(|node| chosen[..2].contains(node)).collect(),
            _ => vec![chosen[0]],
        }
    }

    fn add_fault(&mut self, at_ms: u64, kind: FaultKind, nodes: Vec<usize>) {
        // Some faults end before the failure detector notices them, and some outlast every timeout.
        let typical_ms = self.rng.pick(&[200, 1000, 3000, 8000, 25_000]);
        let mut duration_ms =
            ((typical_ms / 2 + self.rng.below(typical_ms)) as u64).min(RUN_MS - at_ms);
        if kind == FaultKind::RollBack {
            // Only a heartbeat may report the last write that the node coordinated. A late rollback
            // restores values whose tombstones have been collected.
            duration_ms = self.rng.pick(&[3000 + duration_ms, RUN_MS + 45_000 - at_ms]);
        }
        let action = Action::Fault(Fault { kind, nodes, duration_ms });
        self.plan.events.push(Event { id: 0, at_ms, action });
    }

    fn add_changes(&mut self) {
        let members = self.plan.cluster.members;
        for _ in 0..self.rng.pick(&[0, 0, 1, 1, 2, 3]) {
            let node = 1 + self.rng.below(members - 1);
            let change = match self.rng.below(7) {
                0 | 1 => Change::Add(members),
                2 | 3 => Change::Remove(node),
                4 => Change::Reweight { node, weight: 2 },
                _ => {
                    self.add_quorum_change();
                    continue;
                }
            };
            let at_ms = self.schedule(change) + self.rng.pick(&[100, 1000, 4000]);
            // A cancellation can remove a failed joiner as dead, which is a second loss of data.
            if self.hazard != Hazard::DataLoss && self.rng.percent_chance(30) {
                self.plan.events.push(Event {
                    id: 0,
                    at_ms,
                    action: Action::Change(Change::Cancel),
                });
            }
        }
        if self.hazard == Hazard::DataLoss && self.rng.percent_chance(25) {
            self.plan.cluster.regions[members + 1] = self.plan.cluster.regions[self.victim];
            self.schedule(Change::ReplaceDead { node: self.victim, with: members + 1 });
        }
        for workload in 0..self.plan.workloads.len() {
            if self.plan.workloads[workload].kind == WorkloadKind::Truncation {
                (0..3).for_each(|_| _ = self.schedule(Change::Truncate { workload }));
            }
        }
    }

    fn add_quorum_change(&mut self) {
        let workload = self.rng.below(self.plan.workloads.len());
        let can_grow = self.plan.workloads[workload].keyspace.regions.is_empty();
        let quorums = [[3, 2, 2], [3, 3, 2], [3, 2, 3], [4, 3, 3], [5, 3, 3]];
        let [n, r, w] = self.rng.pick(if can_grow { &quorums } else { &quorums[..3] });
        self.schedule(Change::SetQuorum { workload, quorum: Quorum { n, r, w } });
    }

    fn schedule(&mut self, change: Change) -> u64 {
        let at_ms = self.choose_time();
        self.plan.events.push(Event { id: 0, at_ms, action: Action::Change(change) });
        at_ms
    }

    fn choose_time(&mut self) -> u64 {
        if self.rng.percent_chance(25) {
            return 1000 + self.rng.below(50_000) as u64;
        }
        let spread_ms = self.rng.pick(&[100, 2000, 8000]);
        self.rng.pick(&self.incidents_ms) + self.rng.below(spread_ms) as u64
    }
}
