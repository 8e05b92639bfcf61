//! Tests for the replica placement planner.

mod histories;

use super::*;
use crate::placement::layout::samples::sample_members;
use proptest::prelude::*;

const BITS: u32 = 8;
/// A zone spread large enough to place a partition's replicas in all available zones.
const MAX_SPREAD: u8 = 7;

/// Returns the maximum number of replicas that a partition may have in a single zone.
fn compute_zone_cap(members: &[Member], n: u8, spread: u8) -> usize {
    Zones::new(members, n, spread).cap
}

fn plan_from_scratch(members: &[Member], n: u8) -> Table {
    plan_table(None, members, n, BITS, MAX_SPREAD).unwrap()
}

fn count_loads(table: &Table, members: usize) -> Vec<u32> {
    let mut loads = vec![0; members];
    for partition in 0..table.partitions() {
        for &slot in table.row(partition as u32).iter().filter(|&&slot| slot != EMPTY) {
            loads[usize::from(slot)] += 1;
        }
    }
    loads
}

/// Asserts that every partition has `n` distinct replicas and respects the per-zone replica limit.
/// Returns the highest ratio of a node's replica count to its fair share, in parts per million.
fn validate_and_measure_max_load(table: &Table, members: &[Member], n: u8) -> u64 {
    let cap = compute_zone_cap(members, n, MAX_SPREAD);
    for partition in 0..table.partitions() {
        let row = table.row(partition as u32);
        assert_eq!(row.len(), usize::from(n));
        for (place, &slot) in row.iter().enumerate() {
            assert!(!row[..place].contains(&slot), "{row:?}");
            let zone = &members[usize::from(slot)].zone;
            let beside = row.iter().filter(|&&s| members[usize::from(s)].zone == *zone);
            assert!(beside.count() <= cap, "{row:?}");
        }
    }
    let fair = compute_fair_shares(members, n, BITS, MAX_SPREAD).unwrap();
    let loads = count_loads(table, members.len());
    loads.iter().zip(fair).map(|(&load, fair)| fair.load_ppm(load)).max().unwrap()
}

fn count_moves(before: &Table, after: &Table) -> usize {
    let rows = 0..before.partitions() as u32;
    rows.map(|p| after.row(p).iter().filter(|s| !before.row(p).contains(s)).count()).sum()
}

/// Asserts that replanning after a membership change yields a balanced table and moves close to the
/// minimum number of replicas.
fn assert_few_moves(from: &[Member], to: &[Member]) {
    // A different zone cap invalidates rows that were valid before.
    let few = from.len().min(to.len()) < 3;
    if few || compute_zone_cap(from, 3, MAX_SPREAD) != compute_zone_cap(to, 3, MAX_SPREAD) {
        return;
    }
    let before = plan_from_scratch(from, 3).relabelled(from, to);
    let after = plan_table(Some(&before), to, 3, BITS, MAX_SPREAD).unwrap();
    assert!(validate_and_measure_max_load(&after, to, 3) <= 1_050_000);
    let mut must = 0;
    let fair = compute_fair_shares(to, 3, BITS, MAX_SPREAD).unwrap();
    for (load, fair) in count_loads(&before, to.len()).into_iter().zip(fair) {
        must += fair.ceil().saturating_sub(u64::from(load)) as usize;
    }
    let moved = count_moves(&before, &after);
    assert!(moved <= must + must / 2 + 16, "{moved} replicas moved, but only {must} had to");
}

fn compute_rounded_shares(weights: &[u32], zones: &[&str], n: u8) -> Vec<(u64, u64)> {
    let mut members = sample_members(weights, 1, 7);
    for (member, zone) in members.iter_mut().zip(zones) {
        member.zone = (*zone).to_owned();
    }
    let shares = compute_fair_shares(&members, n, BITS, MAX_SPREAD).unwrap();
    shares.iter().map(|share| (share.floor(), share.ceil())).collect()
}

#[test]
fn shares_follow_weights_until_a_node_or_a_zone_is_full() {
    // 768 replicas over 4 nodes in separate zones: no node reaches its cap.
    let zones = ["a", "b", "c", "d"];
    assert_eq!(compute_rounded_shares(&[1, 1, 1, 1], &zones, 3), vec![(192, 192); 4]);
    // The heavy node cannot store a partition twice, so the others share the remaining 512.
    let full = (256, 256);
    assert_eq!(
        compute_rounded_shares(&[9, 1, 1, 1], &zones, 3),
        [full, (170, 171), (170, 171), (170, 171)]
    );
    // With three zones and three replicas, each zone stores 256 regardless of its weight.
    let zones = ["a", "a", "b", "c"];
    assert_eq!(
        compute_rounded_shares(&[3, 1, 1, 1], &zones, 3),
        [(192, 192), (64, 64), full, full]
    );
    // With two zones and three replicas, zone b stores only two of them although its weight would
    // allow more.
    let zones = ["a", "b", "b", "b"];
    assert_eq!(
        compute_rounded_shares(&[1, 1, 1, 1], &zones, 3),
        [full, (170, 171), (170, 171), (170, 171)]
    );
}

#[test]
fn single_node_zone_raises_the_zone_cap() {
    let mut cluster = sample_members(&[1; 5], 1, 3);
    cluster[0].zone = "alone".into();
    assert_eq!(compute_zone_cap(&cluster, 5, MAX_SPREAD), 4);
    assert_eq!(
        validate_and_measure_max_load(&plan_from_scratch(&cluster, 5), &cluster, 5),
        1_000_000
    );
}

#[test]
fn invalid_parameters_are_rejected() {
    let cluster = sample_members(&[1, 1], 1, 1);
    let refused =
        |previous, n, bits| plan_table(previous, &cluster, n, bits, MAX_SPREAD).unwrap_err();
    assert_eq!(refused(None, 0, BITS), PlanError::NoCopies);
    assert_eq!(refused(None, 3, BITS), PlanError::TooFewMembers { n: 3, members: 2 });
    assert_eq!(refused(None, 1, 21), PlanError::Bits { bits: 21 });
    let coarse = plan_table(None, &cluster, 1, 4, MAX_SPREAD).unwrap();
    let other = PlanError::PreviousPartitions { found: 16, expected: 256 };
    assert_eq!(refused(Some(&coarse), 1, BITS), other);
}

#[test]
fn replicas_span_the_requested_number_of_zones() {
    let cap = |zones, n, spread| compute_zone_cap(&sample_members(&[1; 10], zones, 1), n, spread);
    assert_eq!([1, 2, 3, 7].map(|spread| cap(5, 3, spread)), [3, 2, 1, 1]);
    assert_eq!([1, 2, 3, 7].map(|spread| cap(2, 3, spread)), [3, 2, 2, 2]);
    assert_eq!([1, 2, 3, 7].map(|spread| cap(5, 5, spread)), [5, 3, 2, 1]);
    let refused = plan_table(None, &sample_members(&[1; 10], 5, 1), 3, BITS, 0).unwrap_err();
    assert_eq!((refused.clone(), refused.to_string()), {
        (PlanError::NoSpread, "invalid spread=0: replicas must span at least one zone".into())
    });
}

#[test]
fn single_node_zone_is_reported_as_imbalance() {
    let mut cluster = sample_members(&[1; 12], 2, 1);
    cluster[0].zone = "new".into();
    // With a cap of two replicas per zone, all nodes store the same amount. With a cap of one, the
    // new node stores all 256 partitions although its share by weight is 64.
    assert_eq!(max_imbalance_ppm(&cluster, 3, BITS, 2).unwrap(), 1_000_000);
    assert_eq!(max_imbalance_ppm(&cluster, 3, BITS, 3).unwrap(), 4_000_000);
}

#[test]
fn partition_count_grows_with_the_cluster() {
    let grown = |members| required_partition_bits(members, 3, 8);
    assert_eq!([1, 12, 13, 24, 25, 48, 49].map(grown), [8, 8, 9, 9, 10, 10, 11]);
    assert_eq!([1_000, 10_000, 65_535].map(grown), [15, 18, 18]);
    assert_eq!(required_partition_bits(3, 3, 12), 12, "the partition count should never decrease");
    // The cap must not change the tables of a cluster that may contain nodes of earlier releases.
    let ungated = 4096;
    assert!(super::REPLICAS_PER_NODE_MIN * ungated <= 1 << BITS_MAX);
    assert_eq!(required_partition_bits(65_535, 1, 8), BITS_MAX);
    assert_eq!(required_partition_bits(65_535, 1, 31), 31);
}

#[test]
fn cluster_of_100_nodes_is_balanced() {
    let weights: Vec<u32> = (0..100).map(|i| 1 + splitmix64(i) as u32 % 8).collect();
    for zones in [1, 3, 5, 100] {
        let cluster = sample_members(&weights, zones, 11);
        let table = plan_from_scratch(&cluster, 3);
        // The lightest node's share is about 1.6, so rounding dominates the imbalance.
        assert!(validate_and_measure_max_load(&table, &cluster, 3) < 1_700_000);
        let fair = compute_fair_shares(&cluster, 3, BITS, MAX_SPREAD).unwrap();
        for (load, fair) in count_loads(&table, 100).into_iter().zip(fair) {
            assert!((fair.floor()..=fair.ceil()).contains(&u64::from(load)));
        }
    }
}

#[test]
fn replanning_a_balanced_table_moves_nothing() {
    let cluster = sample_members(&[1, 5, 8, 2, 2, 7], 3, 5);
    let table = plan_from_scratch(&cluster, 3);
    assert_eq!(plan_table(Some(&table), &cluster, 3, BITS, MAX_SPREAD).unwrap(), table);
}

#[test]
fn plan_produces_many_distinct_replica_sets() {
    let cluster = sample_members(&[1, 1, 1, 1, 1, 1, 8, 8, 8, 8, 8, 8], 3, 2);
    let table = plan_from_scratch(&cluster, 3);
    let mut sets: Vec<Vec<u16>> = (0..256).map(|p| table.row(p).to_vec()).collect();
    sets.iter_mut().for_each(|set| set.sort_unstable());
    sets.sort_unstable();
    sets.dedup();
    assert!(sets.len() > 24, "{} distinct replica sets", sets.len());
}

prop_compose! {
    /// Generates a cluster of 3 to 12 nodes spread over 1 to 5 zones. Node weights range from 1
    /// to 8.
    fn clusters()(
        weights in prop::collection::vec(1u32..=8, 3..=12),
        zones in 1usize..=5,
        seed: u64,
    ) -> Vec<Member> {
        sample_members(&weights, zones, seed)
    }
}

proptest! {
    #[test]
    fn any_small_cluster_gets_a_valid_balanced_table(cluster in clusters()) {
        let table = plan_from_scratch(&cluster, 3);
        prop_assert!(validate_and_measure_max_load(&table, &cluster, 3) <= 1_050_000);
        prop_assert_eq!(&table, &plan_from_scratch(&cluster, 3));
    }

    #[test]
    fn any_replication_factor_gives_a_valid_table(cluster in clusters(), n in 1u8..=7) {
        let n = n.min(cluster.len() as u8);
        validate_and_measure_max_load(&plan_from_scratch(&cluster, n), &cluster, n);
    }

    #[test]
    fn shares_sum_to_the_total_replica_count(
        weights in prop::collection::vec(1u32..=1_000_000, 3..=40),
        zones in 1usize..=6,
    ) {
        let cluster = sample_members(&weights, zones, 4);
        // The shares have no common denominator, so compare them in millionths of a replica,
        // rounded down.
        let shares = compute_fair_shares(&cluster, 3, BITS, MAX_SPREAD).unwrap();
        let micro = |s: Share| 1_000_000 * u128::from(s.num) / u128::from(s.den);
        let sum: u128 = shares.iter().map(|&share| micro(share)).sum();
        let all = 3 * 256 * 1_000_000;
        prop_assert!((all - shares.len() as u128..=all).contains(&sum), "{}", sum);
        validate_and_measure_max_load(&plan_from_scratch(&cluster, 3), &cluster, 3);
    }

    #[test]
    fn adding_a_node_moves_roughly_its_fair_share(cluster in clusters(), new in 0usize..12) {
        let mut fewer = cluster.clone();
        fewer.remove(new % cluster.len());
        assert_few_moves(&fewer, &cluster);
    }

    #[test]
    fn removing_a_node_moves_roughly_its_load(cluster in clusters(), old in 0usize..12) {
        let mut fewer = cluster.clone();
        fewer.remove(old % cluster.len());
        assert_few_moves(&cluster, &fewer);
    }

    #[test]
    fn weight_change_moves_roughly_the_difference_in_shares(
        cluster in clusters(),
        slot in 0usize..12,
        weight in 1u32..=8,
    ) {
        let mut other = cluster.clone();
        other[slot % cluster.len()].weight = weight;
        assert_few_moves(&cluster, &other);
    }
}
