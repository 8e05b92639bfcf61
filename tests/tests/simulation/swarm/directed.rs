//! Generates short schedules for small clusters, each aimed at one protocol.
//!
//! Random faults rarely leave one node as the only witness of a write, or strike at the right step of
//! a transition. Each theme here sets up such a situation, and leaves the details to the seed.

use super::plan::{
    ADMIN_NODE, Action, CallType, Change, ClusterPlan, Event, Fault, FaultKind, Plan, Quorum,
    Workload, WorkloadKind,
};
use crate::simulation::{make_keyspace, parse_regions};
use kvd_core::version::object::RETIREMENT_THRESHOLD;
use proto::v1::{Conflicts, Consistency, Mode, Scope};
use tests::rng::Rng;

/// The shortest grace period that exceeds the workloads' timeout with a margin.
const GC_AFTER_MS: u64 = 4000;
const TIMEOUT_MS: u64 = 2000;

/// The time for which the workloads continue after the last fault has ended.
const TAIL_MS: u64 = 2000;

/// The number of times that all three replicas crash, so that a key exceeds the retirement threshold.
const CRASH_ROUNDS: usize = RETIREMENT_THRESHOLD / 3 + 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Theme {
    /// A quorum is handed over, so that one node is the only witness of a write when it fails.
    Handover,
    /// A replica repairs unreadable records while it receives new writes.
    Corruption,
    /// The steps of a layout transition are delayed, lost or interrupted.
    Transition,
    /// A former replica hands its partitions off while it has writes that the new replicas lack.
    Handoff,
    /// A region is removed while the regions have different writes.
    Regions,
    /// A coordinator misses a layout change.
    StaleCoordinator,
    /// The calls of client requests are delayed and lost.
    Requests,
    /// Tombstones are collected while hints are pending and nodes restart.
    Collection,
    /// A node recovers from a loss in a partitioned cluster, whose other side collects tombstones.
    Recovery,
    /// A snapshot with deleted values and hints is restored, after a clock error or with other settings.
    Rollback,
    /// Repeated crashes add actors to a key until they are retired. The retirement's calls then fail.
    Retirement,
    /// Some nodes miss a truncation.
    Truncation,
}

struct Generator {
    rng: Rng,
    /// The members other than the admin node, in random order.
    others: Vec<usize>,
    plan: Plan,
}

/// The themes are selected round-robin, so that every hundred seeds cover each of them several times.
const THEMES: [Theme; 16] = [
    Theme::Handover,
    Theme::Transition,
    Theme::StaleCoordinator,
    Theme::Requests,
    Theme::Collection,
    Theme::Corruption,
    Theme::Handover,
    Theme::Handoff,
    Theme::Recovery,
    Theme::Transition,
    Theme::StaleCoordinator,
    Theme::Regions,
    Theme::Handover,
    Theme::Rollback,
    Theme::Retirement,
    Theme::Truncation,
];

pub(super) fn generate_plan(seed: u64, number: u64) -> Plan {
    let mut rng = Rng::new(seed).fork();
    let theme = THEMES[number as usize % THEMES.len()];
    let members = match theme {
        Theme::Handover | Theme::Corruption | Theme::Retirement => 3,
        Theme::Regions => 4,
        Theme::Requests | Theme::Handoff => rng.pick(&[4, 5]),
        Theme::Recovery | Theme::Truncation => 5,
        _ => rng.pick(&[3, 3, 4, 5]),
    };
    let regions = match theme {
        Theme::Regions => vec!["eu", "eu", "us", "us", "eu"],
        _ => vec![""; members + 1],
    };
    let cluster = ClusterPlan {
        regions,
        members,
        round_trip_ms: 0,
        fallbacks_max: rng.percent_chance(15).then_some(1),
        is_sparse: false,
        marks_out: false,
        gc_after_ms: GC_AFTER_MS,
        later_gc_after_ms: GC_AFTER_MS,
        disk_latency_ms: rng.pick(&[0, 1, 8, 30]),
    };
    let mut others = Vec::from_iter(ADMIN_NODE + 1..members);
    rng.shuffle(&mut others);
    let (workloads, events) = Default::default();
    let plan = Plan {
        seed,
        run_ms: 0,
        cluster,
        workloads,
        events,
        has_busy_keys: false,
        is_disaster: false,
    };

    let mut generator = Generator { rng, others, plan };
    match theme {
        Theme::Handover => generator.hand_over_quorum(),
        Theme::Corruption => generator.disrupt_record_repair(),
        Theme::Transition => generator.disrupt_transition(),
        Theme::Handoff => generator.disrupt_handoff(),
        Theme::Regions => generator.change_regions(),
        Theme::StaleCoordinator => generator.hide_layout_change(),
        Theme::Requests => generator.disrupt_requests(),
        Theme::Collection => generator.disrupt_collection(),
        Theme::Recovery => generator.partition_recovery(),
        Theme::Rollback => return generator.restore_deleted_values(),
        Theme::Retirement => generator.disrupt_retirement(),
        Theme::Truncation => generator.hide_truncation(),
    }

    let Generator { mut rng, mut plan, .. } = generator;
    let ends_ms = plan.faults().map(|(at_ms, fault)| at_ms + fault.duration_ms);
    plan.run_ms = ends_ms.max().unwrap() + TAIL_MS;
    if rng.percent_chance(25) {
        let at_ms = rng.below_u64(plan.run_ms);
        plan.events.push(Event { id: 0, at_ms, action: Action::Change(Change::Maintain) });
    }
    plan
}

impl Generator {
    /// One replica misses writes. When it returns, a second one fails and the third is unavailable.
    fn hand_over_quorum(&mut self) {
        use WorkloadKind::{OwnedValues, SharedValues};
        let values = self.rng.pick(&[SharedValues, SharedValues, OwnedValues]);
        self.add_workload_in(values, Mode::Strict);
        self.add_ordered_workload();
        let (witness, other) = (self.others[0], self.others[1]);
        let (absent, bystander) = self.rng.pick(&[(ADMIN_NODE, other), (other, ADMIN_NODE)]);
        let absence = self.rng.pick(&[FaultKind::Isolate, FaultKind::Crash, FaultKind::Pause]);
        let returns_ms = self.time(4000);
        self.add_fault(1000, returns_ms, absence, &[absent]);

        use FaultKind::{Crash, FlipBits, ReadErrors, RollBack, Wipe};
        let kind =
            self.rng.pick(&[Wipe, Wipe, Wipe, RollBack, Crash, FlipBits, FlipBits, ReadErrors]);
        match kind {
            RollBack => self.add_fault(500, returns_ms, kind, &[witness]),
            ReadErrors => self.add_fault(returns_ms - 2000, returns_ms + 3000, kind, &[witness]),
            _ => self.add_fault(returns_ms - 500, returns_ms, kind, &[witness]),
        }

        // A restored node must be able to reach a node that knows better.
        let outage =
            if kind == RollBack { FaultKind::BlockCalls(CallType::AntiEntropy) } else { Crash };
        let back_ms = returns_ms + self.time(3000);
        self.add_fault(returns_ms, back_ms, outage, &[bystander]);
        let step = self.rng.pick(&[CallType::AntiEntropy, CallType::Transfer, CallType::Merge]);
        if kind != RollBack && self.rng.percent_chance(40) {
            self.add_fault(back_ms, back_ms + 1500, FaultKind::CrashAt(step), &[witness]);
        }
    }

    /// A replica's values are unreadable, and its repairs are slow enough to overlap with writes.
    fn disrupt_record_repair(&mut self) {
        self.add_workload_in(WorkloadKind::SharedValues, Mode::Strict);
        let workload = &mut self.plan.workloads[0];
        (workload.keyspace.r, workload.keyspace.w) = self.rng.pick(&[(1, 3), (2, 2)]);
        workload.pause_ms = 100;

        let (damaged, ends_ms) = (self.others[0], self.time(8000));
        self.add_fault(500, ends_ms, FaultKind::ReadErrors, &[damaged]);
        self.add_fault(500, ends_ms, FaultKind::Lag, &[damaged]);
        if self.rng.percent_chance(50) {
            self.add_call_faults(500, ends_ms, &[CallType::Read, CallType::Merge], &[damaged]);
        }
    }

    /// A replica has missed writes when a change begins, and the change's own calls then fail.
    fn disrupt_transition(&mut self) {
        use CallType::{AntiEntropy, Hint, Layout, Paxos, Transfer, Verify, Vote};
        self.add_workload_in(WorkloadKind::Inserts, Mode::Strict);
        self.add_ordered_workload();
        let (starts_ms, laggard) = (self.time(3000), self.others[0]);
        let ends_ms = starts_ms + self.time(5000);
        self.block_replication(200, ends_ms, &[laggard]);
        self.add_change(starts_ms);

        if self.rng.percent_chance(50) {
            self.add_fault(
                starts_ms,
                starts_ms + 2000,
                FaultKind::CrashAt(AntiEntropy),
                &[laggard],
            );
        }

        let everyone = self.everyone();
        for _ in 0..self.rng.between(1, 3) {
            let step = self.rng.pick(&[
                AntiEntropy,
                AntiEntropy,
                Transfer,
                Verify,
                Vote,
                Layout,
                Paxos,
                Hint,
            ]);
            let node = self.rng.pick(&everyone);
            match self.rng.below(4) {
                0 => self.add_fault(starts_ms, starts_ms + 2000, FaultKind::CrashAt(step), &[node]),
                1 => self.add_fault(starts_ms, ends_ms, FaultKind::BlockCalls(step), &[node]),
                _ => self.add_call_faults(starts_ms, ends_ms, &[step], &everyone),
            }
        }
    }

    /// Replication fails during a change, so that the former replicas have writes that arrived after
    /// the new replicas had synchronized.
    fn disrupt_handoff(&mut self) {
        self.add_workload_in(WorkloadKind::Inserts, Mode::Strict);
        let (starts_ms, everyone) = (self.time(1000), self.everyone());
        let ends_ms = starts_ms + self.time(8000);
        self.add_change(starts_ms);
        self.add_fault(starts_ms, ends_ms, FaultKind::BlockCalls(CallType::Merge), &everyone);
        self.add_call_faults(starts_ms, ends_ms, &[CallType::Repair], &everyone);
    }

    /// The regions stop exchanging writes before one of them is removed from a keyspace.
    fn change_regions(&mut self) {
        self.add_workload_in(WorkloadKind::Inserts, Mode::Strict);
        let keyspace = &mut self.plan.workloads[0].keyspace;
        (keyspace.n, keyspace.r, keyspace.w) = (0, 2, 1);
        keyspace.regions = parse_regions("eu=2,us=2");
        keyspace.set_scope(Scope::Regional);

        let (starts_ms, everyone) = (self.time(2000), self.everyone());
        let ends_ms = starts_ms + self.time(4000);
        self.block_replication(200, ends_ms, &everyone);
        let regions = self.rng.pick(&["eu=2", "us=2"]);
        let action = Action::Change(Change::SetRegions { workload: 0, regions });
        self.plan.events.push(Event { id: 0, at_ms: starts_ms, action });
    }

    /// One node keeps coordinating requests under the old layout while the others complete a change.
    fn hide_layout_change(&mut self) {
        self.add_workload_in(WorkloadKind::Inserts, Mode::Strict);
        self.add_ordered_workload();
        let (starts_ms, stale) = (self.time(1500), self.others[0]);
        let ends_ms = starts_ms + self.time(6000);
        for call_type in [CallType::Layout, CallType::Vote] {
            self.add_fault(starts_ms, ends_ms, FaultKind::BlockCalls(call_type), &[stale]);
        }
        self.add_change(starts_ms + 100);
        // A replica can then learn of the change while it is storing a write.
        self.plan.cluster.disk_latency_ms = self.rng.pick(&[8, 30, 60]);
        if self.rng.percent_chance(50) {
            let everyone = self.everyone();
            self.add_call_faults(
                starts_ms,
                ends_ms,
                &[CallType::Merge, CallType::Paxos],
                &everyone,
            );
        }
    }

    fn disrupt_requests(&mut self) {
        use CallType::{Forward, Hint, Merge, Paxos, Read};
        use WorkloadKind::{Counters, Expiry, Inserts, OwnedValues, Registers, SharedValues};
        self.add_workload(Inserts);
        let kind = self.rng.pick(&[SharedValues, OwnedValues, Registers, Counters, Expiry]);
        self.add_workload(kind);
        self.plan.has_busy_keys = self.rng.percent_chance(40);
        let (ends_ms, everyone) = (self.time(8000), self.everyone());
        let types = [Forward, self.rng.pick(&[Merge, Paxos, Read, Hint])];
        self.add_call_faults(500, ends_ms, &types, &everyone);
        if self.rng.percent_chance(50) {
            let (step, node) = (self.rng.pick(&types), self.rng.pick(&everyone));
            self.add_fault(ends_ms / 2, ends_ms / 2 + 1000, FaultKind::CrashAt(step), &[node]);
        }
    }

    /// A replica misses writes, whose hints are delivered slowly or not before the keys are deleted.
    fn disrupt_collection(&mut self) {
        use WorkloadKind::{Churn, Expiry, Registers, SharedValues};
        self.add_workload(SharedValues);
        let second = self.rng.pick(&[Registers, Expiry, Churn]);
        self.add_workload(second);
        let (absent, everyone) = (self.others[0], self.everyone());
        let returns_ms = self.time(2500);
        // Churn needs an isolated replica, because a coordinator retains expired values only if it cannot
        // read every replica.
        let is_isolated = second == Churn || self.rng.percent_chance(30);
        let absence =
            if is_isolated { FaultKind::Isolate } else { FaultKind::BlockCalls(CallType::Merge) };
        self.add_fault(300, returns_ms, absence, &[absent]);

        let ends_ms = returns_ms + 3 * GC_AFTER_MS;
        let holder = self.others[1];
        self.add_fault(300, ends_ms, FaultKind::BlockCalls(CallType::Repair), &[holder]);
        self.add_call_faults(300, ends_ms, &[CallType::Repair], &everyone);
        let node = self.rng.pick(&everyone);
        self.add_fault(ends_ms, ends_ms + 2000, FaultKind::CrashAt(CallType::Collect), &[node]);
    }

    /// A wiped node recovers partially while one node is down. It then acknowledges writes on the
    /// minority side of a partition, and screens its records again when it meets the missing node.
    fn partition_recovery(&mut self) {
        self.add_workload_in(WorkloadKind::Inserts, Mode::Linearizable);
        let second = self.rng.pick(&[WorkloadKind::Locks, WorkloadKind::SharedValues]);
        self.add_workload(second);
        let [wiped, partner, absent] = [self.others[0], self.others[1], self.others[2]];
        let splits_ms = 2000 + self.time(5000);
        self.add_fault(500, splits_ms, FaultKind::Crash, &[absent]);
        self.add_fault(1000, 1200, FaultKind::Wipe, &[wiped]);

        let heals_ms = splits_ms + 3 * GC_AFTER_MS + self.time(4000);
        self.add_fault(splits_ms - 100, heals_ms, FaultKind::Isolate, &[wiped, partner]);
        let back_ms = heals_ms + self.time(4000);
        self.add_fault(heals_ms - 200, back_ms, FaultKind::Crash, &[partner]);
    }

    /// A node starts in isolation with a clock that is ahead, and misses writes. Another node is later
    /// restored to that time, when the keys that were deleted since have been collected.
    fn restore_deleted_values(mut self) -> Plan {
        use WorkloadKind::{Counters, OwnedValues, Registers, SharedValues};
        for kinds in [[SharedValues, OwnedValues], [Registers, Counters]] {
            let kind = self.rng.pick(&kinds);
            self.add_workload_in(
                kind,
                if kind == Registers { Mode::Linearizable } else { Mode::Strict },
            );
        }
        let [restored, skewed] = [self.others[0], self.others[1]];
        let (heals_ms, offset_ms) = (self.time(3000), self.rng.pick(&[0, 20_000, 86_400_000]));
        self.add_fault(300, 600, FaultKind::Crash, &[skewed]);
        self.add_fault(300, heals_ms, FaultKind::Isolate, &[skewed]);
        self.add_fault(300, heals_ms, FaultKind::ClockStep { offset_ms }, &[skewed]);

        let snapshot_ms = self.rng.pick(&[heals_ms - 200, heals_ms + 3000]);
        self.plan.run_ms = snapshot_ms + self.time(4000);
        let restores_ms = self.plan.run_ms + self.rng.pick(&[3, 8]) * GC_AFTER_MS;
        self.add_fault(snapshot_ms, restores_ms, FaultKind::RollBack, &[restored]);
        self.plan.cluster.later_gc_after_ms = self.rng.pick(&[GC_AFTER_MS, 600_000]);
        self.plan
    }

    /// All nodes crash until the keys exceed the retirement threshold. Replication then becomes
    /// unreliable, or one node is restored to a snapshot from before the retirement.
    fn disrupt_retirement(&mut self) {
        use CallType::{Collect, Merge, Repair};
        self.add_workload_in(WorkloadKind::LongLivedKeys, Mode::Strict);
        self.plan.workloads[0].pause_ms = 100;
        let members = Vec::from_iter(0..self.plan.cluster.members);
        let mut starts_ms = 0;
        for _ in 0..CRASH_ROUNDS {
            starts_ms += self.time(2000);
            self.add_fault(starts_ms, starts_ms + 100, FaultKind::Crash, &members);
        }

        let (node, ends_ms) = (self.others[0], starts_ms + 3 * GC_AFTER_MS);
        match self.rng.below(4) {
            0 => self.add_fault(starts_ms / 2, ends_ms, FaultKind::RollBack, &[node]),
            1 => self.block_replication(starts_ms / 2, ends_ms - GC_AFTER_MS, &[node]),
            2 => self.add_fault(starts_ms, ends_ms, FaultKind::CrashAt(Merge), &[node]),
            _ => self.add_call_faults(starts_ms, ends_ms, &[Merge, Repair], &members),
        }
        self.add_fault(
            ends_ms,
            ends_ms + GC_AFTER_MS,
            FaultKind::Calls { of: Collect, percent: 10 },
            &members,
        );
    }

    /// One or two nodes miss a truncation. Two nodes can still form a quorum in the old generation.
    fn hide_truncation(&mut self) {
        self.add_workload(WorkloadKind::Truncation);
        let (starts_ms, count) = (self.time(2000), self.rng.pick(&[1, 2, 2]));
        let (ends_ms, absent) = (starts_ms + self.time(6000), self.others[..count].to_vec());
        if self.rng.percent_chance(60) {
            self.add_fault(starts_ms, ends_ms, FaultKind::Isolate, &absent);
        } else {
            for call_type in [CallType::Layout, CallType::Vote] {
                self.add_fault(starts_ms, ends_ms, FaultKind::BlockCalls(call_type), &absent);
            }
        }
        let (at_ms, action) = (starts_ms + 100, Action::Change(Change::Truncate { workload: 0 }));
        self.plan.events.push(Event { id: 0, at_ms, action });
    }

    /// Adds a workload whose checker depends on the order of the writes.
    fn add_ordered_workload(&mut self) {
        use WorkloadKind::{Counters, Locks, Registers};
        let kind = self.rng.pick(&[Registers, Registers, Registers, Locks, Counters]);
        self.add_workload(kind);
    }

    fn add_workload(&mut self, kind: WorkloadKind) {
        let mode = match kind {
            WorkloadKind::Registers | WorkloadKind::Locks => Mode::Linearizable,
            WorkloadKind::SharedValues | WorkloadKind::OwnedValues | WorkloadKind::Churn => {
                self.rng.pick(&[Mode::Sloppy, Mode::Strict])
            }
            _ => self.rng.pick(&[Mode::Sloppy, Mode::Strict, Mode::Linearizable]),
        };
        self.add_workload_in(kind, mode);
    }

    fn add_workload_in(&mut self, kind: WorkloadKind, mode: Mode) {
        let index = self.plan.workloads.len();
        let mut keyspace = make_keyspace(&format!("k{index}"), mode);
        let is_last_write_wins =
            mode != Mode::Linearizable && !kind.needs_siblings() && self.rng.percent_chance(30);
        if is_last_write_wins {
            keyspace.set_conflicts(Conflicts::Newest);
        }
        if kind == WorkloadKind::Expiry && self.rng.percent_chance(50) {
            keyspace.ttl_max_ms = 5000;
        }
        // With key groups, the workload also lists and watches a group, and does not use the Redis port.
        let has_values = matches!(kind, WorkloadKind::SharedValues | WorkloadKind::OwnedValues);
        let has_groups = has_values && self.rng.percent_chance(30);
        if has_groups {
            keyspace.group_by = "/".into();
        }
        let has_one_value = is_last_write_wins || mode == Mode::Linearizable;
        self.plan.workloads.push(Workload {
            kind,
            keyspace,
            consistency: Consistency::Unspecified,
            database: (has_one_value && !has_groups).then_some(index as u32),
            pause_ms: self.rng.pick(&[100, 300]),
            timeout_ms: TIMEOUT_MS,
        });
    }

    fn add_change(&mut self, at_ms: u64) {
        let (members, last) = (self.plan.cluster.members, *self.others.last().unwrap());
        let change = match self.rng.below(if members == 3 { 1 } else { 4 }) {
            0 => Change::Add(members),
            1 => Change::Remove(last),
            2 => Change::Reweight { node: last, weight: 2 },
            _ => Change::SetQuorum { workload: 0, quorum: Quorum { n: 4, r: 2, w: 3 } },
        };
        self.plan.events.push(Event { id: 0, at_ms, action: Action::Change(change) });
    }

    /// Stops the writes, hints and repairs that `nodes` send or receive.
    fn block_replication(&mut self, from_ms: u64, to_ms: u64, nodes: &[usize]) {
        for call_type in [CallType::Merge, CallType::Repair] {
            self.add_fault(from_ms, to_ms, FaultKind::BlockCalls(call_type), nodes);
        }
    }

    fn add_call_faults(&mut self, from_ms: u64, to_ms: u64, types: &[CallType], nodes: &[usize]) {
        for &of in types {
            let percent = self.rng.pick(&[10, 30, 60, 90]);
            self.add_fault(from_ms, to_ms, FaultKind::Calls { of, percent }, nodes);
        }
    }

    fn add_fault(&mut self, from_ms: u64, to_ms: u64, kind: FaultKind, nodes: &[usize]) {
        let fault = Fault { kind, nodes: nodes.to_vec(), duration_ms: to_ms - from_ms };
        self.plan.events.push(Event { id: 0, at_ms: from_ms, action: Action::Fault(fault) });
    }

    fn everyone(&self) -> Vec<usize> {
        (0..self.plan.cluster.regions.len()).collect()
    }

    /// Returns a time within 25% of `typical_ms`.
    fn time(&mut self, typical_ms: u64) -> u64 {
        typical_ms * 3 / 4 + self.rng.below_u64(typical_ms / 2)
    }
}
