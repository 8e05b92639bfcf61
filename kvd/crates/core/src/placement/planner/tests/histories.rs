//! Randomized planner tests that apply sequences of changes to a cluster. Each resulting partition
//! table must be valid and balanced, and must move the minimum number of replicas.

use super::super::target::compute_tolerance_band;
use super::super::{Plan, hash_uid, plan_table, required_partition_bits, splitmix64};
use super::{compute_zone_cap, count_loads, count_moves};
use crate::id::Uid;
use crate::placement::layout::{Member, Table, samples};
use crate::placement::planner::compute_fair_shares;
use std::collections::VecDeque;
use test_support::tier::by_tier;

/// A generator whose sequence must never change, because the expected hashes in
/// `planner_output_is_stable_across_releases` depend on it.
struct Rng(u64);

impl Rng {
    fn next_below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(1);
        (splitmix64(splitmix64(self.0)) % end as u64) as usize
    }

    fn next_in_range(&mut self, least: usize, most: usize) -> usize {
        least + self.next_below(most + 1 - least)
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
enum ClusterChange {
    Add,
    Remove,
    ChangeWeight,
    ChangeZone,
    AddTenth,
    ChangeN,
    Double,
    Spread,
}

const STEPS: [ClusterChange; 8] = [
    ClusterChange::Add,
    ClusterChange::Remove,
    ClusterChange::ChangeWeight,
    ClusterChange::ChangeZone,
    ClusterChange::AddTenth,
    ClusterChange::ChangeN,
    ClusterChange::Double,
    ClusterChange::Spread,
];

impl Cluster {
    fn new(seed: u64, nodes: usize, bits: Option<u32>) -> Self {
        let mut rng = Rng(splitmix64(seed));
        let (zones, n) = (rng.next_in_range(1, 5), [3, 3, 3, 1, 2, 5][rng.next_below(6)]);
        let n = (n as usize).min(nodes) as u8;
        let spread = [7, 7, 1, 2, 3][rng.next_below(5)];
        let grows = bits.is_none();
        let bits = bits.unwrap_or_else(|| required_partition_bits(nodes, n, 8));
        let table = Table::new(n, vec![0; usize::from(n) << bits]);
        let (members, next_member_seed) = (Vec::new(), seed << 20);
        let mut cluster =
            Self { rng, members, next_member_seed, zones, n, bits, spread, grows, table };
        (0..nodes).for_each(|_| cluster.add_member());
        cluster.table = cluster.plan(None);
        cluster.assert_table_valid(None);
        cluster
    }

    fn plan(&self, previous: Option<&Table>) -> Table {
        plan_table(previous, &self.members, self.n, self.bits, self.spread).unwrap()
    }

    fn add_member(&mut self) {
        self.next_member_seed += 1;
        let weight = self.rng.next_in_range(1, 8) as u32;
        let mut member = samples::sample_members(&[weight], 1, self.next_member_seed).remove(0);
        member.zone = self.random_zone();
        self.members.push(member);
        self.members.sort_by_key(|member| member.uid);
    }

    /// Returns a random zone, biased toward the lower-numbered zones.
    fn random_zone(&mut self) -> String {
        let (a, b) = (self.rng.next_below(self.zones), self.rng.next_below(self.zones));
        format!("z{}", a.min(b))
    }

    /// Applies `step` to the cluster. Returns the previous partition table, translated to the new
    /// member indexes and partition count.
    fn apply_change(&mut self, step: ClusterChange) -> Table {
        let before = self.members.clone();
        let some = self.rng.next_below(before.len());
        match step {
            ClusterChange::Add => self.add_member(),
            ClusterChange::Remove if before.len() > usize::from(self.n) => {
                drop(self.members.remove(some))
            }
            ClusterChange::Remove => {}
            ClusterChange::ChangeWeight => {
                self.members[some].weight = self.rng.next_in_range(1, 8) as u32
            }
            ClusterChange::ChangeZone => self.members[some].zone = self.random_zone(),
            ClusterChange::AddTenth => {
                (0..before.len().div_ceil(10)).for_each(|_| self.add_member())
            }
            ClusterChange::ChangeN => self.n = self.rng.next_in_range(1, before.len().min(5)) as u8,
            ClusterChange::Double => {}
            ClusterChange::Spread => self.spread = self.rng.next_in_range(1, 4) as u8,
        }
        let required = required_partition_bits(self.members.len(), self.n, self.bits);
        let finer = self.bits + u32::from(step == ClusterChange::Double);
        let finer = finer.max(if self.grows { required } else { 0 });
        let mut table = self.table.relabelled(&before, &self.members);
        for _ in self.bits..finer {
            table = split_partitions(&table);
        }
        self.bits = finer;
        table
    }

    /// Applies `step` to the cluster, replans the partition table and validates the result. Returns
    /// the number of replicas moved. If `exact` is set, also asserts that this number is the
    /// minimum possible.
    fn apply_and_check_change(&mut self, step: ClusterChange, exact: bool) -> usize {
        let before = self.apply_change(step);
        self.table = self.plan(Some(&before));
        self.assert_table_valid(Some(&before));
        let moved = count_moves(&before, &self.table);
        if exact {
            let start = Plan::start(Some(&before), &self.members, self.n, self.bits, self.spread);
            let least = compute_min_moves(&start, &before);
            assert_eq!(moved, least, "{step:?} of {} nodes, N={}", self.members.len(), self.n);
        }
        moved
    }

    fn assert_table_valid(&self, before: Option<&Table>) {
        let (table, members) = (&self.table, &self.members);
        let cap = compute_zone_cap(members, self.n, self.spread);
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

    /// Asserts that each node's replica count is within the tolerance band around its fair share
    /// (see `target.rs`).
    fn check_loads(&self) {
        let fair = compute_fair_shares(&self.members, self.n, self.bits, self.spread).unwrap();
        for (load, fair) in count_loads(&self.table, self.members.len()).into_iter().zip(fair) {
            let (low, high) = compute_tolerance_band(fair, 1 << self.bits);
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
fn split_partitions(table: &Table) -> Table {
    let rows = (0..table.partitions() as u32).flat_map(|p| [table.row(p), table.row(p)]);
    Table::new(table.n(), rows.flatten().copied().collect())
}

fn apply_random_steps(cluster: &mut Cluster, steps: usize, exact: bool) {
    for _ in 0..steps {
        let step = STEPS[cluster.rng.next_below(STEPS.len())];
        if step != ClusterChange::Double || cluster.bits < 8 {
            cluster.apply_and_check_change(step, exact);
        }
    }
}

#[test]
fn small_clusters_move_the_minimum_number_of_replicas() {
    for seed in 0..by_tier(50, 900) {
        let mut rng = Rng(seed);
        let bits = rng.next_in_range(2, 4) as u32;
        let mut cluster = Cluster::new(seed, rng.next_in_range(3, 12), Some(bits));
        apply_random_steps(&mut cluster, 6, true);
    }
}

#[test]
fn clusters_of_up_to_40_nodes_move_the_minimum_number_of_replicas() {
    for seed in 1_000..1_010 {
        let mut cluster = Cluster::new(seed, 12 + seed as usize % 29, Some(6));
        apply_random_steps(&mut cluster, 3, true);
    }
}

#[test]
fn tables_stay_valid_and_balanced_at_all_cluster_sizes() {
    for seed in 2_000..by_tier(2_005, 2_120) {
        let mut cluster = Cluster::new(seed, 3 + seed as usize % 38, None);
        apply_random_steps(&mut cluster, 8, false);
    }
    for seed in 3_000..by_tier(3_001, 3_020) {
        let mut cluster = Cluster::new(seed, 200, None);
        apply_random_steps(&mut cluster, 4, false);
    }
    let mut cluster = Cluster::new(4_000, by_tier(100, 1_000), None);
    apply_random_steps(&mut cluster, 2, false);
}

/// Computes the minimum number of replica moves needed to turn `before` into a table that meets the
/// per-node load targets of `plan`. This reference implementation builds the full flow network and
/// solves min-cost flow by successive shortest paths, using a queue-based Bellman-Ford search.
fn compute_min_moves(plan: &Plan<'_>, before: &Table) -> usize {
    let (nodes, zones, q) = (plan.members.len(), plan.zones.sizes.len(), plan.q);
    let (source, sink) = (0, 1);
    let node = |slot: usize| 2 + slot;
    let zone_of = |partition: usize, zone: usize| 2 + nodes + partition * zones + zone;
    let row = |partition: usize| 2 + nodes + q * zones + partition;
    let mut flow = FlowNetwork::new(2 + nodes + q * zones + q);
    for slot in 0..nodes {
        flow.add_arc(source, node(slot), plan.target[slot], 0);
        for partition in 0..q {
            let moves = !before.row(partition as u32).contains(&(slot as u16));
            let zone = zone_of(partition, plan.zones.zone_of(slot));
            flow.add_arc(node(slot), zone, 1, i64::from(moves));
        }
    }
    for partition in 0..q {
        for zone in 0..zones {
            flow.add_arc(zone_of(partition, zone), row(partition), plan.zones.cap, 0);
        }
        flow.add_arc(row(partition), sink, plan.n, 0);
    }
    let (sent, cost) = flow.send_max_flow(source, sink);
    assert_eq!(sent, plan.n * q, "the targets should be feasible");
    cost as usize
}

struct Arc {
    to: usize,
    residual: usize,
    cost: i64,
}

/// A flow network. Edges are stored in pairs: a forward edge, then its reverse edge.
struct FlowNetwork {
    arcs: Vec<Arc>,
    outgoing: Vec<Vec<usize>>,
}

impl FlowNetwork {
    fn new(vertices: usize) -> Self {
        Self { arcs: Vec::new(), outgoing: vec![Vec::new(); vertices] }
    }

    fn add_arc(&mut self, from: usize, to: usize, most: usize, cost: i64) {
        self.outgoing[from].push(self.arcs.len());
        self.arcs.push(Arc { to, residual: most, cost });
        self.outgoing[to].push(self.arcs.len());
        self.arcs.push(Arc { to: from, residual: 0, cost: -cost });
    }

    fn send_max_flow(&mut self, source: usize, sink: usize) -> (usize, i64) {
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
        let moved = cluster.apply_and_check_change(ClusterChange::Double, false);
        // A node whose share was rounded up may have one replica too many after the split.
        assert!(moved <= nodes, "{moved} moved");
    }
}

#[test]
fn planner_output_is_stable_across_releases() {
    let mut digest = 0;
    for (seed, nodes) in [(6_000, 5), (6_001, 12), (6_002, 40)] {
        let mut cluster = Cluster::new(seed, nodes, None);
        apply_random_steps(&mut cluster, 10, false);
        for partition in 0..cluster.table.partitions() {
            for &slot in cluster.table.row(partition as u32) {
                digest = hash_uid(Uid(u128::from(slot)), digest);
            }
        }
    }
    assert_eq!(digest, 3_981_773_271_579_165_998);
}
