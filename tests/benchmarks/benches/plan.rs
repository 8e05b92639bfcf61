//! Measures the planner's load balance, data movement and running time.
//!
//! `cargo bench -p benchmarks --bench plan`
//!
//! The arguments are cluster sizes (default 12 50 200 1000 10000). The output has one row for each
//! kind of cluster change, applied to the initial partition table, and one row for twenty
//! consecutive changes. The columns are:
//!
//! - `max` and `min`: load divided by fair share, for the most and least loaded nodes.
//! - `moved/LB`: the number of replicas moved, divided by the theoretical lower bound. The bound
//!   ignores rounding and is the sum over all nodes of max(0, fair share after - fair share
//!   before).
//! - `ms`: the median planning time.
//! - `table` and `delta`: the size in bytes of the partition table encoded as u16 slots, and of its
//!   changes encoded as varint(gap), varint(slot) pairs.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use kvd_core::id::Uid;
use kvd_core::placement::layout::{Member, Table};
use kvd_core::placement::planner::{compute_fair_shares, plan_table, required_partition_bits};
use std::collections::BTreeMap;
use std::time::Instant;

const N: u8 = 3;
/// The number of zones to spread each partition's replicas across. The value is large enough to use
/// every zone.
const SPREAD: u8 = 7;

fn main() {
    let args = std::env::args().skip(1).filter(|arg| !arg.starts_with('-'));
    let mut sizes: Vec<usize> =
        args.map(|arg| arg.parse().expect("each argument must be a number of nodes")).collect();
    if sizes.is_empty() {
        sizes = vec![12, 50, 200, 1_000, 10_000];
    }
    println!(
        "{:>6} {:>7} {:>5} {:>7} {:>9} {:>6} {:>6} {:>9} {:>8} {:>8} {:>8} {:>8} {:>8}",
        "nodes",
        "Q",
        "zones",
        "weights",
        "change",
        "max",
        "min",
        "moved",
        "moved/LB",
        "ms",
        "ms max",
        "table",
        "delta"
    );
    for nodes in sizes {
        for zones in [1, 3, 5] {
            for max_weight in [1, 8] {
                measure_cluster_shape(nodes, zones, max_weight);
            }
        }
    }
}

/// Measures the initial plan for a new cluster, a plan for each kind of change, and a sequence of
/// changes.
fn measure_cluster_shape(nodes: usize, zones: usize, max_weight: u32) {
    let bits = required_partition_bits(nodes, N, 8);
    let members = sort_by_uid((0..nodes).map(|i| make_member(i, zones, max_weight)).collect());
    let joined = |more: usize| {
        let new = (nodes..nodes + more).map(|i| make_member(i, zones, max_weight));
        sort_by_uid(members.iter().cloned().chain(new).collect())
    };
    let mut left = members.clone();
    left.remove(nodes / 2);
    let mut reweighed = members.clone();
    let weight = &mut reweighed[nodes / 3].weight;
    *weight = if *weight > 4 { *weight / 2 } else { *weight * 2 };
    let label = format!(
        "{nodes:>6} {:>7} {zones:>5} {:>7}",
        1 << bits,
        if max_weight == 1 { "equal" } else { "1..8" }
    );
    let first = measure_and_print(&label, "bootstrap", None, &members, bits);
    let changes = [("+1", joined(1)), ("-1", left), ("reweight", reweighed)];
    for (change, to) in changes.into_iter().chain([("+10%", joined(nodes.div_ceil(10)))]) {
        measure_and_print(&label, change, Some((&first, &members)), &to, bits);
    }
    measure_sequence(&label, first, &members, bits, |i| make_member(i, zones, max_weight));
}

/// Plans twenty consecutive cluster changes: 50% joins, 25% removals and 25% weight changes. Prints
/// the total data movement, the worst ratio of movement to its lower bound in any step, and the
/// maximum and minimum node load.
fn measure_sequence(
    label: &str,
    mut table: Table,
    members: &[Member],
    bits: u32,
    member: impl Fn(usize) -> Member,
) {
    let (mut members, mut all, mut worst) = (members.to_vec(), PlanCost::default(), 0.0_f64);
    for step in 0..20 {
        let mut to = members.clone();
        let some = (step * 7 + 3) % to.len();
        match step % 4 {
            0 | 2 => to.push(member(1_000_000 + step)),
            1 => drop(to.remove(some)),
            _ => to[some].weight = 1 + to[some].weight % 8,
        }
        let to = sort_by_uid(to);
        let (line, next) = measure_change(Some((&table, &members)), &to, bits, 1);
        worst = worst.max(line.moved as f64 / line.lower_bound);
        all.add(&line);
        (table, members) = (next, to);
    }
    all.print(label, "20 steps");
    println!("{label}  worst step moved/LB {worst:.3}");
}

/// Measures one plan and prints its table row.
fn measure_and_print(
    label: &str,
    name: &str,
    from: Option<(&Table, &[Member])>,
    to: &[Member],
    bits: u32,
) -> Table {
    let (line, table) = measure_change(from, to, bits, if to.len() > 5_000 { 3 } else { 7 });
    line.print(label, name);
    table
}

/// The cost of one plan, or the total of several.
struct PlanCost {
    max: f64,
    min: f64,
    moved: usize,
    lower_bound: f64,
    /// The duration of each run, in milliseconds.
    times: Vec<f64>,
    table_bytes: usize,
    delta_bytes: usize,
}

impl Default for PlanCost {
    fn default() -> Self {
        let times = Vec::new();
        Self {
            max: 0.0,
            min: 9.9,
            moved: 0,
            lower_bound: 0.0,
            times,
            table_bytes: 0,
            delta_bytes: 0,
        }
    }
}

impl PlanCost {
    fn add(&mut self, other: &Self) {
        (self.max, self.min) = (self.max.max(other.max), self.min.min(other.min));
        self.moved += other.moved;
        self.lower_bound += other.lower_bound;
        self.times.extend(&other.times);
        self.table_bytes = other.table_bytes;
        self.delta_bytes += other.delta_bytes;
    }

    fn print(&self, label: &str, name: &str) {
        let mut times = self.times.clone();
        times.sort_by(f64::total_cmp);
        println!(
            "{label} {name:>9} {:>6.3} {:>6.3} {:>9} {:>8.3} {:>8.2} {:>8.2} {:>8} {:>8}",
            self.max,
            self.min,
            self.moved,
            self.moved as f64 / self.lower_bound,
            times[times.len() / 2],
            times[times.len() - 1],
            self.table_bytes,
            self.delta_bytes,
        );
    }
}

/// Plans a change `runs` times, and returns the measured cost and the resulting table.
fn measure_change(
    from: Option<(&Table, &[Member])>,
    to: &[Member],
    bits: u32,
    runs: usize,
) -> (PlanCost, Table) {
    let before = from.map(|(table, members)| table.relabelled(members, to));
    let mut times = Vec::new();
    let mut table = None;
    for _ in 0..runs {
        let start = Instant::now();
        table = Some(plan_table(before.as_ref(), to, N, bits, SPREAD).unwrap());
        times.push(start.elapsed().as_secs_f64() * 1e3);
    }
    let table = table.unwrap();
    let (fair, has) =
        (compute_fair_replica_counts(to, bits), count_replicas_per_member(&table, to));
    let ratios = has.iter().zip(&fair).map(|(&load, fair)| load as f64 / fair);
    let (max, min) = ratios.fold((0.0, f64::MAX), |(max, min), x| (x.max(max), x.min(min)));
    let had: BTreeMap<Uid, f64> = from.map_or_else(BTreeMap::new, |(_, members)| {
        members
            .iter()
            .map(|member| member.uid)
            .zip(self::compute_fair_replica_counts(members, bits))
            .collect()
    });
    let had = to.iter().map(|member| had.get(&member.uid).copied().unwrap_or_default());
    let must = fair.iter().zip(had).map(|(fair, had)| (fair - had).max(0.0)).sum();
    let moved = count_moved_replicas(before.as_ref(), &table);
    let table_bytes = 2 * usize::from(N) * table.partitions();
    let delta_bytes = encode_delta(before.as_ref(), &table).len();
    (PlanCost { max, min, moved, lower_bound: must, times, table_bytes, delta_bytes }, table)
}

fn make_member(i: usize, zones: usize, max_weight: u32) -> Member {
    Member {
        uid: Uid((i as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)),
        name: format!("n{i}"),
        address: format!("10.0.{}.{}:7400", i / 250, i % 250),
        zone: format!("z{}", i % zones),
        // Derive a pseudo-random weight from the index.
        weight: 1 + ((i as u64 + 7).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as u32 % max_weight,
        region: Default::default(),
    }
}

fn sort_by_uid(mut members: Vec<Member>) -> Vec<Member> {
    members.sort_by_key(|member| member.uid);
    members
}

/// Returns the number of replicas that each member would hold in a perfectly balanced layout.
fn compute_fair_replica_counts(members: &[Member], bits: u32) -> Vec<f64> {
    let fair = compute_fair_shares(members, N, bits, SPREAD).unwrap();
    fair.iter().map(|share| share.num as f64 / share.den as f64).collect()
}

fn iter_rows(table: &Table) -> impl Iterator<Item = &[u16]> {
    (0..table.partitions() as u32).map(|partition| table.row(partition))
}

fn count_replicas_per_member(table: &Table, members: &[Member]) -> Vec<usize> {
    let mut loads = vec![0; members.len()];
    for &slot in iter_rows(table).flatten() {
        if let Some(load) = loads.get_mut(usize::from(slot)) {
            *load += 1;
        }
    }
    loads
}

fn count_moved_replicas(before: Option<&Table>, after: &Table) -> usize {
    let Some(before) = before else { return after.partitions() * usize::from(N) };
    let pairs = iter_rows(before).zip(iter_rows(after));
    pairs.map(|(old, new)| new.iter().filter(|slot| !old.contains(slot)).count()).sum()
}

/// Encodes the entries that differ between two partition tables, to estimate the size of an
/// incremental layout update.
fn encode_delta(before: Option<&Table>, after: &Table) -> Vec<u8> {
    let mut out = Vec::new();
    let mut gap = 0;
    for (partition, row) in (0..).zip(iter_rows(after)) {
        for (place, &slot) in row.iter().enumerate() {
            if before.is_some_and(|before| before.row(partition)[place] == slot) {
                gap += 1;
                continue;
            }
            write_varint(gap, &mut out);
            write_varint(u64::from(slot), &mut out);
            gap = 0;
        }
    }
    out
}

/// Appends an unsigned LEB128 integer.
fn write_varint(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}
