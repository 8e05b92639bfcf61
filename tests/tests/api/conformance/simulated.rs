//! Runs random operation sequences on simulated nodes, where waiting for a TTL or for tombstone
//! collection takes no real time.

use super::client::Clients;
use super::coverage::Coverage;
use super::generator::Generator;
use super::runner::Runner;
use super::spec::Spec;
use super::step::{GC_AFTER_MS, Keyspace, REGIONS, Transport};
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

fn compare_with_model(regions: &[&str], keyspaces: &[Keyspace]) {
    let rounds = super::run_size_from_env("KVD_CONFORMANCE_ROUNDS", 2);
    let (spec, mut rng) = (Spec::read(), Rng::new(choose_test_seed()));
    let gc_after = format!("{}s", GC_AFTER_MS / 1000);
    let simulation = Simulation::start_in_regions(
        regions,
        ROUND_TRIP,
        rng.next_u64(),
        &["--gc-after", &gc_after],
    );
    keyspaces.iter().for_each(|keyspace| simulation.create_keyspace(0, keyspace.to_proto()));
    simulation.wait_until_settled();
    let (mut clients, mut requests) = (Clients::connect(&simulation.addresses()), 0);
    for keyspace in keyspaces.iter().cycle().take(rounds * keyspaces.len()) {
        let mut generator = Generator { spec: &spec, keyspace, rng: Rng::new(rng.next_u64()) };
        let mut steps = generator.generate_sequence(&Coverage::default());
        steps.retain(|step| step.transport != Transport::Kvctl);
        let mut runner = Runner { spec: &spec, keyspace, clients: &mut clients };
        match runner.run(&steps) {
            Ok(results) => requests += results.iter().flatten().count(),
            Err(failure) => {
                panic!("the cluster and the model disagree {}", runner.shrink(&steps, failure));
            }
        }
    }
    assert!(requests >= rounds * 500, "only {requests} requests were sent");
}
