//! Runs random operation sequences on simulated nodes, where waiting for a TTL or for tombstone
//! collection takes no real time.

use super::client::Clients;
use super::coverage::Coverage;
use super::generator::Generator;
use super::runner::Runner;
use super::spec::Spec;
use super::step::{GC_AFTER_MS, Keyspace, Op, Placement, REGIONS, Transport};
use crate::simulation::Simulation;
use std::time::Duration;
use tests::rng::{Rng, choose_test_seed};

/// The round-trip time between regions. It is short so that a value with the shortest TTL is still
/// live when the response to its write arrives.
const ROUND_TRIP: Duration = Duration::from_millis(10);

#[test]
fn every_response_of_simulated_nodes_matches_the_reference_model() {
    compare_with_model(&[""; 5], &Keyspace::all());
}

#[test]
fn every_response_of_simulated_regions_matches_the_reference_model() {
    compare_with_model(&REGIONS, &Keyspace::all_in_regions());
}

#[test(slow)]
fn every_response_of_a_simulated_sparse_cluster_matches_the_reference_model() {
    let rounds = super::run_size_from_env("KVD_CONFORMANCE_ROUNDS", tests::select_size(1, 4));
    let (all, mut rng) = (Keyspace::all_in_regions(), Rng::new(choose_test_seed()));
    // Opening a link takes several round trips, which must also fit into the shortest TTL.
    let mut simulation = start_simulation(&Simulation::SPARSE_REGIONS, ROUND_TRIP / 4, &mut rng);
    simulation.make_sparse();
    // Global keyspaces come last, because they make the links between their regions permanent.
    for is_global in [false, true] {
        let mut keyspaces = all.clone();
        keyspaces.retain(|it| (it.placement == Placement::Global) == is_global);
        simulation.create_keyspaces(keyspaces.iter().map(Keyspace::to_proto));
        run_sequences(&simulation.addresses(), &keyspaces, rounds, &[], &mut rng);
        simulation.assert_has_on_demand_links();
    }

    let last = Simulation::SPARSE_REGIONS.len() - 1;
    simulation.crash(last);
    simulation.wait_until_connected();
    // Layout changes wait for every node, and tombstone collection waits for every holder.
    let blocked = [Op::Truncate, Op::Reconfigure, Op::Collect];
    run_sequences(&simulation.addresses()[..last], &all, rounds, &blocked, &mut rng);
}

fn compare_with_model(regions: &[&str], keyspaces: &[Keyspace]) {
    let rounds = super::run_size_from_env("KVD_CONFORMANCE_ROUNDS", 2);
    let mut rng = Rng::new(choose_test_seed());
    let simulation = start_simulation(regions, ROUND_TRIP, &mut rng);
    simulation.create_keyspaces(keyspaces.iter().map(Keyspace::to_proto));
    run_sequences(&simulation.addresses(), keyspaces, rounds, &[], &mut rng);
}

fn start_simulation(regions: &[&str], round_trip: Duration, rng: &mut Rng) -> Simulation {
    let gc_after = format!("{}s", GC_AFTER_MS / 1000);
    Simulation::start_in_regions(regions, round_trip, rng.next_u64(), &["--gc-after", &gc_after])
}

/// Runs `rounds` sequences in each keyspace, without the operations in `skipped`.
fn run_sequences(
    addresses: &[String],
    keyspaces: &[Keyspace],
    rounds: usize,
    skipped: &[Op],
    rng: &mut Rng,
) {
    let (spec, mut clients, mut requests) = (Spec::read(), Clients::connect(addresses), 0);
    for keyspace in keyspaces.iter().cycle().take(rounds * keyspaces.len()) {
        let mut generator = Generator { spec: &spec, keyspace, rng: Rng::new(rng.next_u64()) };
        let mut steps = generator.generate_sequence(&Coverage::default());
        steps.retain(|step| step.transport != Transport::Kvctl && !skipped.contains(&step.op));
        let mut runner = Runner { spec: &spec, keyspace, clients: &mut clients };
        match runner.run(&steps) {
            Ok(results) => requests += results.iter().flatten().count(),
            Err(failure) => {
                panic!("the cluster and the model disagree {}", runner.shrink(&steps, failure));
            }
        }
    }
    assert!(requests >= rounds * keyspaces.len() * 28, "only {requests} requests were sent");
}
