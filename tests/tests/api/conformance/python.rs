//! Runs random operation sequences through the Python client library. A request that the library
//! cannot express is sent over plain HTTP, so that the library also meets the states that it causes.

use super::client::Clients;
use super::client::python::PythonDriver;
use super::coverage::Coverage;
use super::generator::Generator;
use super::runner::Runner;
use super::spec::Spec;
use super::step::{GC_AFTER_MS, Keyspace, Op, REGIONS, Setting, Transport};
use std::collections::BTreeMap;
use tests::process::{Cluster, run_ok};
use tests::rng::{Rng, choose_test_seed};

const WORKERS: usize = 3;

#[test(needs(PYTHON))]
fn every_result_of_the_python_library_matches_the_reference_model() {
    check_client("blocking");
}

#[test(slow, needs(PYTHON))]
fn every_result_of_the_python_asyncio_client_matches_the_reference_model() {
    check_client("asyncio");
}

fn check_client(client: &str) {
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
    let (mut rng, mut sent) = (Rng::new(choose_test_seed()), BTreeMap::<Op, usize>::new());
    std::thread::scope(|scope| {
        let workers = keyspaces.chunks(keyspaces.len().div_ceil(WORKERS)).map(|keyspaces| {
            let (spec, addresses, seed) = (&spec, &addresses, rng.next_u64());
            scope.spawn(move || run_worker(client, spec, keyspaces, addresses, Rng::new(seed)))
        });
        for worker in Vec::from_iter(workers) {
            for (op, count) in worker.join().unwrap() {
                *sent.entry(op).or_default() += count;
            }
        }
    });
    eprintln!("the library sent {sent:?}");
    for op in
        [Op::Get, Op::Put, Op::Delete, Op::Touch, Op::Add, Op::Batch, Op::BatchDelete, Op::List]
    {
        assert!(sent.contains_key(&op), "the library never sent {op:?}");
    }
}

/// Returns the number of requests that the library sent, by operation.
fn run_worker(
    client: &str,
    spec: &Spec,
    keyspaces: &[Keyspace],
    addresses: &[String],
    mut rng: Rng,
) -> BTreeMap<Op, usize> {
    let rounds = super::run_size_from_env("KVD_CONFORMANCE_ROUNDS", 1);
    let mut clients = Clients::connect(addresses);
    clients.python = Some(PythonDriver::start(client, addresses));
    for keyspace in keyspaces.iter().cycle().take(rounds * keyspaces.len()) {
        let mut generator = Generator { spec, keyspace, rng: Rng::new(rng.next_u64()) };
        let mut steps = generator.generate_sequence(&Coverage::default());
        steps.retain(|step| step.transport != Transport::Kvctl);
        for step in &mut steps {
            step.transport = Transport::Http;
            if step.op == Op::Head {
                step.op = Op::List; // the library has no head, and listings are otherwise rare
            }
            // The library generates its own request IDs.
            step.settings.retain(|setting| !matches!(setting, Setting::RequestId(_)));
        }
        let mut runner = Runner { spec, keyspace, clients: &mut clients };
        if let Err(failure) = runner.run(&steps) {
            panic!("the library and the model disagree {}", runner.shrink(&steps, failure));
        }
    }
    clients.python.as_ref().unwrap().sent.clone()
}
