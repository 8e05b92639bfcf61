//! Applies random sequences of changes to a cluster. Checks that every resulting table is valid and
//! balanced, and that it moves the minimum number of replicas.

use super::super::target::band;
use super::super::{Plan, mix, plan, required_partition_bits, scramble};
use super::{count_moves, loads, zone_cap};
use crate::id::Uid;
use crate::placement::layout::{Member, Table, samples};
use crate::placement::planner::fair_shares;
use std::collections::VecDeque;

/// A deterministic pseudo-random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(1);
        (scramble(scramble(self.0)) % end as u64) as usize
    }

    fn within(&mut self, least: usize, most: usize) -> usize {
        least + self.below(most + 1 - least)
    }
}

/// A cluster that undergoes random changes.
struct Cluster {
    rng: Rng,
    members: Vec<Member>,
    /// The seed for the next member's UID, incremented for each member added.
    next_member_seed: u64,
    zones: usize,
    n: u8,
    bits: u32,
    spread: u8,
    /// Whether partitions are split as the cluster grows.
    grows: bool,
    table: Table,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Add,
    Remove,
    ChangeWeight,
    ChangeZone,
    AddTenth,
    ChangeN,
    Double,
    Spread,
}

const STEPS: [Step; 8] = [
    Step::Add,
    Step::Remove,
    Step::ChangeWeight,
    Step::ChangeZone,
    Step::AddTenth,
    Step::ChangeN,
    Step::Double,
    Step::Spread,
];

impl Cluster {
    fn new(seed: u64, nodes: usize, bits: Option<u32>) -> Self {
        let mut rng = Rng(scramble(seed));
        let (zones, n) = (rng.within(1, 5), [3, 3, 3, 1, 2, 5][rng.below(6)]);
        let n = (n as usize).min(nodes) as u8;
        let spread = [7, 7, 1, 2, 3][rng.below(5)];
        let grows = bits.is_none();
        let bits = bits.unwrap_or_else(|| required_partition_bits(nodes, n, 8));
        let table = Table::new(n, vec![0; usize::from(n) << bits]);
        let (members, next_member_seed) = (Vec::new(), seed << 20);
        let mut cluster =
            Self { rng, members, next_member_seed, zones, n, bits, spread, grows, table };
        (0..nodes).for_each(|_| cluster.add());
        cluster.table = cluster.plan(None);
        cluster.check(None);
        cluster
    }

    fn plan(&self, previous: Option<&Table>) -> Table {
        plan(previous, &self.members, self.n, self.bits, self.spread).unwrap()
    }

    fn add(&mut self) {
        self.next_member_seed += 1;
        let weight = self.rng.within(1, 8) as u32;
        let mut member = samples::members(&[weight], 1, self.next_member_seed).remove(0);
        member.zone = self.zone();
        self.members.push(member);
        self.members.sort_by_key(|member| member.uid);
    }

    /// Returns a random zone, biased toward the lower-numbered zones.
    fn zone(&mut self) -> String {
        let (a, b) = (self.rng.below(self.zones), self.rng.below(self.zones));
        format!("z{}", a.min(b))
    }

    /// Applies a change and returns the previous table, relabelled with the new slots.
    fn change(&mut self, step: Step) -> Table {
        let before = self.members.clone();
        let some = self.rng.below(before.len());
        match step {
            Step::Add => self.add(),
            Step::Remove if before.len() > usize::from(self.n) => drop(self.members.remove(some)),
            Step::Remove => {}
            Step::ChangeWeight => self.members[some].weight = self.rng.within(1, 8) as u32,
            Step::ChangeZone => self.members[some].zone = self.zone(),
            Step::AddTenth => (0..before.len().div_ceil(10)).for_each(|_| self.add()),
            Step::ChangeN => self.n = self.rng.within(1, before.len().min(5)) as u8,
            Step::Double => {}
            Step::Spread => self.spread = self.rng.within(1, 4) as u8,
        }
        let required = required_partition_bits(self.members.len(), self.n, self.bits);
        let finer = self.bits + u32::from(step == Step::Double);
        let finer = finer.max(if self.grows { required } else { 0 });
        let mut table = self.table.relabelled(&before, &self.members);
        for _ in self.bits..finer {
            table = doubled(&table);
        }
        self.bits = finer;
        table
    }

    /// Applies, plans and checks one change. Returns the number of replicas moved.
    fn step(&mut self, step: Step, exact: bool) -> usize {
        let before = self.change(step);
        self.table = self.plan(Some(&before));
        self.check(Some(&before));
        let moved = count_moves(&before, &self.table);
        if exact {
            let start = Plan::start(Some(&before), &self.members, self.n, self.bits, self.spread);
            let least = exact_moves(&start, &before);
            assert_eq!(moved, least, "{step:?} of {} nodes, N={}", self.members.len(), self.n);
        }
        moved
    }

    fn check(&self, before: Option<&Table>) {
        let (table, members) = (&self.table, &self.members);
        let cap = zone_cap(members, self.n, self.spread);
        let zone = |slot: u16| members[usize::from(slot)].zone.as_str();
        for partition in 0..table.partitions() {
            let row = table.row(partition as u32);
            for (place, &slot) in row.iter().enumerate() {
                assert!(!row[..place].contains(&slot), "{row:?}");
                assert!(row.iter().filter(|&&s| zone(s) == zone(slot)).count() <= cap, "{row:?}");
            }
        }
        self.check_loads();
        assert_eq!(*table, self.plan(before), "planning should be deterministic");
        assert_eq!(
            *table,
            self.plan(Some(table)),
            "replanning a planned table should move nothing"
        );
    }

    /// Asserts that all loads are within the bands that `target.rs` guarantees.
    fn check_loads(&self) {
        let fair = fair_shares(&self.members, self.n, self.bits, self.spread).unwrap();
        for (load, fair) in loads(&self.table, self.members.len()).into_iter().zip(fair) {
            let (low, high) = band(fair, 1 << self.bits);
            assert!((low..=high).contains(&(load as usize)), "{load} of {fair:?}");
            let ppm = fair.load_ppm(load);
            assert!(ppm <= 1_025_000 || u64::from(load) <= fair.ceil(), "{load} of {fair:?}");
            assert!(ppm >= 920_000 || fair.num < 13 * fair.den, "{load} of {fair:?}");
            if self.grows && self.members.len() >= 50 {
                assert!(ppm <= 1_025_000, "{load} of {fair:?}");
            }
        }
    }
}

/// Returns the table with each partition split in two.
fn doubled(table: &Table) -> Table {
    let rows = (0..table.partitions() as u32).flat_map(|p| [table.row(p), table.row(p)]);
    Table::new(table.n(), rows.flatten().copied().collect())
}

fn random_steps(cluster: &mut Cluster, steps: usize, exact: bool) {
    for _ in 0..steps {
        let step = STEPS[cluster.rng.below(STEPS.len())];
        if step != Step::Double || cluster.bits < 8 {
            cluster.step(step, exact);
        }
    }
}

#[test]
fn small_clusters_move_the_minimum_number_of_replicas() {
    for seed in 0..900 {
        let mut rng = Rng(seed);
        let bits = rng.within(2, 4) as u32;
        let mut cluster = Cluster::new(seed, rng.within(3, 12), Some(bits));
        random_steps(&mut cluster, 6, true);
    }
}

#[test]
fn clusters_of_up_to_40_nodes_move_the_minimum_number_of_replicas() {
    for seed in 1_000..1_010 {
        let mut cluster = Cluster::new(seed, 12 + seed as usize % 29, Some(6));
        random_steps(&mut cluster, 3, true);
    }
}

#[test]
fn tables_stay_valid_and_balanced_at_all_cluster_sizes() {
    for seed in 2_000..2_120 {
        let mut cluster = Cluster::new(seed, 3 + seed as usize % 38, None);
        random_steps(&mut cluster, 8, false);
    }
    for seed in 3_000..3_020 {
        let mut cluster = Cluster::new(seed, 200, None);
        random_steps(&mut cluster, 4, false);
    }
    let mut cluster = Cluster::new(4_000, 1_000, None);
    random_steps(&mut cluster, 2, false);
}

/// Computes the minimum number of replica moves needed to get from `before` to any table with the
/// targets of `plan`. This reference implementation solves min-cost flow on the explicit network,
/// using successive shortest paths with a queue-based Bellman-Ford search.
fn exact_moves(plan: &Plan<'_>, before: &Table) -> usize {
    let (nodes, zones, q) = (plan.members.len(), plan.zones.sizes.len(), plan.q);
    let (source, sink) = (0, 1);
    let node = |slot: usize| 2 + slot;
    let zone_of = |partition: usize, zone: usize| 2 + nodes + partition * zones + zone;
    let row = |partition: usize| 2 + nodes + q * zones + partition;
    let mut flow = Flow::new(2 + nodes + q * zones + q);
    for slot in 0..nodes {
        flow.arc(source, node(slot), plan.target[slot], 0);
        for partition in 0..q {
            let moves = !before.row(partition as u32).contains(&(slot as u16));
            let zone = zone_of(partition, plan.zones.zone_of(slot));
            flow.arc(node(slot), zone, 1, i64::from(moves));
        }
    }
    for partition in 0..q {
        for zone in 0..zones {
            flow.arc(zone_of(partition, zone), row(partition), plan.zones.cap, 0);
        }
        flow.arc(row(partition), sink, plan.n, 0);
    }
    let (sent, cost) = flow.send_all(source, sink);
    assert_eq!(sent, plan.n * q, "the targets should be feasible");
    cost as usize
}

struct Arc {
    to: usize,
    residual: usize,
    cost: i64,
}

/// A flow network. Arcs are stored in pairs, each followed by its reverse.
struct Flow {
    arcs: Vec<Arc>,
    outgoing: Vec<Vec<usize>>,
}

impl Flow {
    fn new(vertices: usize) -> Self {
        Self { arcs: Vec::new(), outgoing: vec![Vec::new(); vertices] }
    }

    fn arc(&mut self, from: usize, to: usize, most: usize, cost: i64) {
        self.outgoing[from].push(self.arcs.len());
        self.arcs.push(Arc { to, residual: most, cost });
        self.outgoing[to].push(self.arcs.len());
        self.arcs.push(Arc { to: from, residual: 0, cost: -cost });
    }

    fn send_all(&mut self, source: usize, sink: usize) -> (usize, i64) {
        let (mut sent, mut cost) = (0, 0);
        while let Some((path, length)) = self.shortest_path(source, sink) {
            let most = path.iter().map(|&arc| self.arcs[arc].residual).min().unwrap();
            for arc in path {
                self.arcs[arc].residual -= most;
                self.arcs[arc ^ 1].residual += most;
            }
            sent += most;
            cost += most as i64 * length;
        }
        (sent, cost)
    }

    fn shortest_path(&self, source: usize, sink: usize) -> Option<(Vec<usize>, i64)> {
        let mut length = vec![i64::MAX; self.outgoing.len()];
        let mut by = vec![usize::MAX; self.outgoing.len()];
        let (mut queue, mut queued) = (VecDeque::from([source]), vec![false; self.outgoing.len()]);
        length[source] = 0;
        while let Some(at) = queue.pop_front() {
            queued[at] = false;
            for &index in &self.outgoing[at] {
                let arc = &self.arcs[index];
                if arc.residual > 0 && length[at] + arc.cost < length[arc.to] {
                    (length[arc.to], by[arc.to]) = (length[at] + arc.cost, index);
                    if !std::mem::replace(&mut queued[arc.to], true) {
                        queue.push_back(arc.to);
                    }
                }
            }
        }
        let mut path = Vec::new();
        let mut at = sink;
        while by[at] != usize::MAX {
            path.push(by[at]);
            at = self.arcs[by[at] ^ 1].to;
        }
        (length[sink] < i64::MAX).then_some((path, length[sink]))
    }
}

#[test]
fn splitting_partitions_moves_few_replicas() {
    for (seed, nodes) in [(5_000, 12), (5_001, 30), (5_002, 60), (5_003, 200)] {
        let mut cluster = Cluster::new(seed, nodes, None);
        let moved = cluster.step(Step::Double, false);
        // A node whose share was rounded up may have one replica too many after the split.
        assert!(moved <= nodes, "{moved} moved");
    }
}

#[test]
fn tables_are_the_same_in_every_release() {
    let mut digest = 0;
    for (seed, nodes) in [(6_000, 5), (6_001, 12), (6_002, 40)] {
        let mut cluster = Cluster::new(seed, nodes, None);
        random_steps(&mut cluster, 10, false);
        for partition in 0..cluster.table.partitions() {
            for &slot in cluster.table.row(partition as u32) {
                digest = mix(Uid(u128::from(slot)), digest);
            }
        }
    }
    assert_eq!(digest, 3_981_773_271_579_165_998);
}
