//! Runs random operation sequences through the Rust client library, with a client in each region.

use super::client::Clients;
use super::coverage::Coverage;
use super::generator::Generator;
use super::runner::Runner;
use super::spec::Spec;
use super::step::{GC_AFTER_MS, Keyspace, Op, REGIONS, Transport};
use std::collections::BTreeSet;
use tests::process::{Cluster, run_ok};
use tests::rng::{Rng, choose_test_seed};

const WORKERS: usize = 4;

#[test]
fn every_result_of_the_rust_library_matches_the_reference_model() {
    let (spec, keyspaces) = (Spec::read(), Keyspace::all_in_regions());
    let gc_after = format!("{}s", GC_AFTER_MS / 1000);
    let cluster = Cluster::start_in_regions(&REGIONS, |node| {
        super::use_many_threads(node);
        node.env.push(("KVD_GC_AFTER", gc_after.clone()))
    });
    keyspaces.iter().for_each(|keyspace| _ = run_ok(cluster.kvctl(&keyspace.create_args())));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    tests::topology::wait_until_protocol_level_active(&cluster);
    let addresses = Vec::from_iter(cluster.nodes.iter().map(|node| node.address.clone()));
    let mut rng = Rng::new(choose_test_seed());
    let succeeded: BTreeSet<Op> = std::thread::scope(|scope| {
        let shares = keyspaces.chunks(keyspaces.len().div_ceil(WORKERS)).enumerate();
        let workers = Vec::from_iter(shares.map(|(worker, keyspaces)| {
            let (spec, addresses, rng) = (&spec, &addresses, Rng::new(rng.next_u64()));
            scope.spawn(move || {
                let mut clients = Clients::connect(addresses);
                clients.use_library(&addresses[2 * worker]);
                run_worker(spec, keyspaces, clients, rng)
            })
        }));
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    for op in [Op::Get, Op::Put, Op::Delete, Op::Add, Op::Batch, Op::BatchDelete, Op::List] {
        assert!(succeeded.contains(&op), "{op:?} never succeeded");
    }
}

/// Returns the operations that succeeded.
fn run_worker(spec: &Spec, keyspaces: &[Keyspace], mut clients: Clients, mut rng: Rng) -> Vec<Op> {
    let (rounds, mut succeeded) =
        (super::run_size_from_env("KVD_CONFORMANCE_ROUNDS", 2), Vec::new());
    for keyspace in keyspaces.iter().cycle().take(rounds * keyspaces.len()) {
        let mut generator = Generator { spec, keyspace, rng: Rng::new(rng.next_u64()) };
        let mut steps = Vec::new();
        // Only the gRPC steps apply to the library, so several sequences are combined.
        for _ in 0..2 {
            steps.extend(generator.generate_sequence(&Coverage::default()));
        }
        steps.retain(|step| step.transport == Transport::Grpc || step.op == Op::Resend);
        let mut runner = Runner { spec, keyspace, clients: &mut clients };
        let results = runner.run(&steps).unwrap_or_else(|failure| {
            panic!("the library and the model disagree {}", runner.shrink(&steps, failure))
        });
        let results = steps.iter().zip(results);
        succeeded.extend(results.filter(|it| it.1 == Some(true)).map(|(step, _)| step.op));
    }
    succeeded
}
