//! Simulates rebalancing under load, with layout changes on both sides of network partitions. No
//! strict get may miss a write that was acknowledged before it began, no data may be lost, and the
//! cluster must settle once all faults are healed.
//!
//! Each run is determined by a seed. `KVD_SIM_RUNS=…` sets the number of runs for strict keyspaces
//! and, separately, for linearizable ones. `KVD_SIM_SEED=…` replays one run and prints its trace if
//! it fails. A release build covers many more runs: `KVD_TIER=full cargo test --release -p kvd-core
//! --test simulation transitions`.

use crate::cluster::{Bug, ClusterSpec, RunStats, build_initial_layout, run_simulation};
use kvd_core::placement::history::History;
use std::sync::Arc;
use std::time::Instant;
use test_support::tier::by_tier;

const SETTINGS: [ClusterSpec; 6] = [
    ClusterSpec { n: 3, w: 2, r: 2, members: 5, is_linearizable: false, regions: 1 },
    ClusterSpec { n: 3, w: 3, r: 1, members: 5, is_linearizable: false, regions: 1 },
    ClusterSpec { n: 3, w: 1, r: 3, members: 5, is_linearizable: false, regions: 1 },
    ClusterSpec { n: 5, w: 3, r: 3, members: 5, is_linearizable: false, regions: 1 },
    ClusterSpec { n: 2, w: 2, r: 1, members: 5, is_linearizable: false, regions: 1 },
    // With N=1, a fifth node would cause the partitions to be split.
    ClusterSpec { n: 1, w: 1, r: 1, members: 4, is_linearizable: false, regions: 1 },
];

/// The cluster configurations that are simulated for linearizable keyspaces.
const REGISTER_SETTINGS: [ClusterSpec; 3] = [
    ClusterSpec { n: 3, w: 2, r: 2, members: 5, is_linearizable: true, regions: 1 },
    ClusterSpec { n: 5, w: 3, r: 3, members: 5, is_linearizable: true, regions: 1 },
    ClusterSpec { n: 2, w: 2, r: 2, members: 4, is_linearizable: true, regions: 1 },
];

/// The cluster configurations with several regions.
const REGION_SETTINGS: [ClusterSpec; 3] = [
    ClusterSpec { n: 3, w: 2, r: 2, members: 7, is_linearizable: false, regions: 2 },
    ClusterSpec { n: 2, w: 2, r: 2, members: 7, is_linearizable: false, regions: 3 },
    ClusterSpec { n: 2, w: 3, r: 3, members: 7, is_linearizable: true, regions: 3 },
];

/// The total number of simulation runs across all cluster configurations in the full tier. Release
/// builds perform more runs.
const RUNS: u64 = if cfg!(debug_assertions) { 750 } else { 100_000 };

/// The maximum number of simulation runs per cluster configuration when searching for a seed that
/// exposes an injected bug. The rarest bug appears only once in several thousand runs.
const BUG_RUNS: u64 = 20_000;

/// The injected bugs, each with the index of a cluster configuration and a seed that are known to
/// expose it. The known seeds keep the test fast. If a seed stops exposing its bug after a code
/// change, the test searches for a new seed and prints it.
const BUGS: [(Bug, usize, u64); 7] = [
    (Bug::ReadBeforeSync, 4, 16),
    (Bug::WriteOnlyNew, 4, 2),
    (Bug::NoClose, 4, 3),
    (Bug::DropBeforeRefusing, 4, 1465),
    (Bug::StaleAccepted, 4, 12_702),
    (Bug::SloppyCounted, 4, 3),
    (Bug::SyncWithMinimum, 4, 535),
];

/// The injected bugs for linearizable keyspaces, each with the index of a cluster configuration and
/// a seed that are known to expose it.
const REGISTER_BUGS: [(Bug, usize, u64); 2] =
    [(Bug::WriteOnlyNew, 0, 11_287), (Bug::VotesAfterDataLoss, 0, 5899)];

fn read_env_u64(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// Returns the range of seeds to run for a cluster configuration.
fn select_seeds(spec: ClusterSpec) -> std::ops::Range<u64> {
    let of_its_kind =
        if spec.is_linearizable { REGISTER_SETTINGS.len() } else { SETTINGS.len() } as u64;
    let runs = by_tier(4, RUNS / SETTINGS.len() as u64);
    match read_env_u64("KVD_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..read_env_u64("KVD_SIM_RUNS").map_or(runs, |all| all.div_ceil(of_its_kind)),
    }
}

fn run_simulations(spec: ClusterSpec) {
    let legacy = build_initial_layout(spec);
    run_from(spec, History::new(legacy.clone().into_ordered().unwrap()));
    run_from(spec, History::new(legacy));
}

fn run_from(spec: ClusterSpec, first: History) {
    let first = Arc::new(first);
    let (begun, mut counts, seeds) = (Instant::now(), RunStats::default(), select_seeds(spec));
    let runs = seeds.end - seeds.start;
    for seed in seeds {
        match run_simulation(&first, seed, None, false).0 {
            Ok(more) => counts.add(&more),
            Err(failure) => {
                let (_, trace) = run_simulation(&first, seed, None, true);
                panic!("{spec:?}: KVD_SIM_SEED={seed}: {failure:?}\n{}", trace.join("\n"));
            }
        }
    }
    println!("{spec:?}: {runs} runs in {:?}: {counts:?}", begun.elapsed());
    assert!(runs < 100 || counts.read_in_transition > runs && counts.dropped_copies > runs / 10);
    assert!(runs < 100 || spec.regions == 1 || counts.region_changes > runs / 4, "{counts:?}");
}

#[test]
fn transitions_are_safe_with_n3_w2_r2() {
    run_simulations(SETTINGS[0]);
}

#[test]
fn transitions_are_safe_with_n3_w3_r1() {
    run_simulations(SETTINGS[1]);
}

#[test]
fn transitions_are_safe_with_n3_w1_r3() {
    run_simulations(SETTINGS[2]);
}

#[test]
fn transitions_are_safe_with_n5_w3_r3() {
    run_simulations(SETTINGS[3]);
}

#[test]
fn transitions_are_safe_with_n2_w2_r1() {
    run_simulations(SETTINGS[4]);
}

#[test]
fn transitions_are_safe_with_n1_w1_r1() {
    run_simulations(SETTINGS[5]);
}

#[test]
fn registers_stay_linearizable_with_3_replicas() {
    run_simulations(REGISTER_SETTINGS[0]);
}

#[test]
fn registers_stay_linearizable_with_5_replicas() {
    run_simulations(REGISTER_SETTINGS[1]);
}

#[test]
fn registers_stay_linearizable_with_2_replicas() {
    run_simulations(REGISTER_SETTINGS[2]);
}

#[test]
fn transitions_are_safe_in_two_regions() {
    run_simulations(REGION_SETTINGS[0]);
}

#[test]
fn transitions_are_safe_in_three_regions() {
    run_simulations(REGION_SETTINGS[1]);
}

#[test]
fn registers_stay_linearizable_in_three_regions() {
    run_simulations(REGION_SETTINGS[2]);
}

#[test]
fn injected_region_bug_is_detected() {
    assert_bugs_detected(&[(Bug::SyncWithOneRegion, 1, 104)], [(1, REGION_SETTINGS[1])]);
}

/// Verifies that the simulation detects each injected bug, which shows that the other simulation
/// tests are meaningful. Configurations with R=1 are tried first, because a single stale replica is
/// then enough to cause a stale read.
#[test]
fn every_injected_bug_is_detected() {
    assert_bugs_detected(&BUGS, [4, 1, 0, 2, 3].map(|at| (at, SETTINGS[at])));
}

#[test]
fn every_injected_register_bug_is_detected() {
    assert_bugs_detected(&REGISTER_BUGS, [0, 1, 2].map(|at| (at, REGISTER_SETTINGS[at])));
}

fn assert_bugs_detected<const N: usize>(
    bugs: &[(Bug, usize, u64)],
    settings: [(usize, ClusterSpec); N],
) {
    let firsts =
        settings.map(|(at, spec)| (at, Arc::new(History::new(build_initial_layout(spec)))));
    let mut missed = Vec::new();
    for (bug, spec, seed) in bugs.iter().copied() {
        let fails =
            |first: &Arc<History>, seed| run_simulation(first, seed, Some(bug), false).0.is_err();
        let known = firsts.iter().find(|(at, _)| *at == spec);
        if known.is_some_and(|(_, first)| fails(first, seed)) {
            continue;
        }
        let caught = firsts.iter().find_map(|(at, first)| {
            (0..BUG_RUNS).find(|seed| fails(first, *seed)).map(|seed| (*at, seed))
        });
        println!("{bug:?} is now detected by a different setting and seed: {caught:?}");
        if caught.is_none() {
            missed.push(bug);
        }
    }
    assert!(missed.is_empty(), "injected bugs were not detected: {missed:?}");
}
