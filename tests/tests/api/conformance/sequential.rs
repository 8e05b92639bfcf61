//! Runs random operation sequences on a healthy cluster. Workers run concurrently, and each worker
//! has exclusive use of one keyspace at a time.

use super::client::Clients;
use super::coverage::Coverage;
use super::generator::Generator;
use super::runner::{Runner, StepFailure};
use super::spec::Spec;
use super::step::{
    GC_AFTER_MS, HOUR_MS, Keyspace, KeyspaceKind, Op, REGIONS, RequestIdFormat, Setting, Step,
    Transport, TtlPolicy,
};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};
use tests::process::{Cluster, run_ok};
use tests::rng::{Rng, choose_test_seed};

/// The maximum number of extra operations to run, beyond the configured count, to cover the
/// remaining feature combinations. The test fails if any combination is still untested after that.
const EXTRA_OPERATIONS_MAX: usize = 50_000;

/// A node sends GOAWAY when a connection reaches its maximum age, and tonic does not resend a call
/// that starts at that moment. The client libraries retry, but the workers must see every failure.
const GRPC_RECONNECT_INTERVAL: Duration = Duration::from_secs(30);

struct RunProgress {
    idle_keyspaces: VecDeque<Keyspace>,
    untested: Coverage,
    rng: Rng,
    operations: usize,
    failure: Option<String>,
}

#[test(long)]
fn every_response_matches_the_reference_model() {
    // This is a minimum. The run continues until its coverage is complete.
    let operations = super::run_size_from_env("KVD_CONFORMANCE_OPS", 4_000);
    // More workers would starve the tests that run at the same time.
    let workers = tests::select_size(6, 12);
    let (spec, keyspaces) = (Spec::read(), Keyspace::all_in_regions());
    let gc_after = format!("{}s", GC_AFTER_MS / 1000);
    let cluster = Cluster::start_in_regions(&REGIONS, |node| {
        super::use_many_threads(node);
        node.env.push(("KVD_GC_AFTER", gc_after.clone()))
    });
    keyspaces.iter().for_each(|keyspace| _ = run_ok(cluster.kvctl(&keyspace.create_args())));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    tests::topology::wait_until_protocol_level_active(&cluster);
    let untested = Coverage::from_spec(&spec, &keyspaces);
    let size = untested.format_size();
    let progress = Mutex::new(RunProgress {
        idle_keyspaces: keyspaces.into(),
        untested,
        rng: Rng::new(choose_test_seed()),
        operations: 0,
        failure: None,
    });
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.address.clone()).collect();
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                let work =
                    || run_worker(&spec, Clients::connect(&addresses), &progress, operations);
                // Stop the other workers, which could otherwise run for hours.
                if let Err(panic) = catch_unwind(AssertUnwindSafe(work)) {
                    progress.lock().failure.get_or_insert_default();
                    resume_unwind(panic);
                }
            });
        }
    });
    let progress = progress.into_inner();
    if let Some(failure) = progress.failure {
        panic!("the cluster and the model disagree {failure}");
    }
    assert!(progress.untested.is_complete(), "never exercised: {:?}", progress.untested);
    eprintln!("{} operations covered {size}", progress.operations);
}

/// Random sequences rarely load a value that the key already has.
#[test]
fn repeated_loads_match_the_reference_model() {
    let (spec, cluster) = (Spec::read(), Cluster::start_with(3, super::use_many_threads));
    tests::topology::wait_until_protocol_level_active(&cluster);
    let addresses = Vec::from_iter(cluster.nodes.iter().map(|node| node.address.clone()));
    let mut clients = Clients::connect(&addresses);
    let steps = [Some(0), Some(0), None, None, Some(HOUR_MS / 2), Some(0)].map(|ttl_ms| Step {
        settings: Vec::from_iter(ttl_ms.map(Setting::Ttl)),
        ..Step::new(Op::Load, Transport::Kvctl)
    });
    let mut keyspaces = Keyspace::all();
    keyspaces.retain(|it| it.has_groups && it.ttl != TtlPolicy::Max);
    keyspaces.iter().for_each(|keyspace| _ = run_ok(cluster.kvctl(&keyspace.create_args())));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    for keyspace in &keyspaces {
        let mut runner = Runner { spec: &spec, keyspace, clients: &mut clients };
        if let Err(StepFailure { at, reason }) = runner.run(&steps) {
            panic!("step {at} in {keyspace:?}: {reason}");
        }
    }
}

/// Random sequences rarely use the context of a repeated put while the key has another value.
#[test]
fn context_of_a_repeated_put_does_not_cover_a_later_sibling() {
    let (spec, cluster) = (Spec::read(), Cluster::start_with(4, super::use_many_threads));
    tests::topology::wait_until_protocol_level_active(&cluster);
    let addresses = Vec::from_iter(cluster.nodes.iter().map(|node| node.address.clone()));
    let mut clients = Clients::connect(&addresses);
    let is_siblings = |it: &&Keyspace| it.kind == KeyspaceKind::Siblings;
    let keyspace = Keyspace::all().iter().find(is_siblings).unwrap().clone();
    run_ok(cluster.kvctl(&keyspace.create_args()));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    for transport in [Transport::Http, Transport::Grpc] {
        for at_replica in [true, false] {
            let steps = [
                (Op::Put, vec![Setting::RequestId(RequestIdFormat::Random)]),
                (Op::Put, vec![Setting::EmptyContext]),
                (Op::Resend, Vec::new()),
                // The newest context comes from the read that verifies the replicas.
                (Op::Delete, vec![Setting::Context(1)]),
            ];
            // This variant writes a distinct value in each put.
            let step = Step { at_replica, variant: 12, ..Step::new(Op::Put, transport) };
            let steps = steps.map(|(op, settings)| Step { op, settings, ..step.clone() });
            let mut runner = Runner { spec: &spec, keyspace: &keyspace, clients: &mut clients };
            match runner.run(&steps) {
                Ok(results) => assert_eq!(results, [Some(true); 4]),
                Err(StepFailure { at, reason }) => panic!("step {at} of {steps:?}: {reason}"),
            }
        }
    }
}

fn run_worker(spec: &Spec, mut clients: Clients, progress: &Mutex<RunProgress>, operations: usize) {
    let mut connected_at = Instant::now();
    loop {
        if connected_at.elapsed() > GRPC_RECONNECT_INTERVAL {
            clients.reconnect_grpc();
            connected_at = Instant::now();
        }
        let mut shared = progress.lock();
        let extra = if shared.untested.is_complete() { 0 } else { EXTRA_OPERATIONS_MAX };
        if shared.failure.is_some() || shared.operations >= operations + extra {
            return;
        }
        let keyspace = shared.idle_keyspaces.pop_front().unwrap();
        let (rng, untested) = (Rng::new(shared.rng.next_u64()), shared.untested.clone());
        drop(shared);

        let steps = Generator { spec, keyspace: &keyspace, rng }.generate_sequence(&untested);
        let mut runner = Runner { spec, keyspace: &keyspace, clients: &mut clients };
        let result = runner.run(&steps);

        let mut shared = progress.lock();
        match result {
            Ok(results) => {
                for (step, has_succeeded) in steps.iter().zip(results).filter(|it| it.1.is_some()) {
                    shared.untested.record(&keyspace, step, has_succeeded);
                    shared.operations += 1;
                    if shared.operations.is_multiple_of(100_000) {
                        eprintln!("{} operations", shared.operations);
                    }
                }
                shared.idle_keyspaces.push_back(keyspace);
            }
            Err(_) if shared.failure.is_some() => return,
            Err(failure) => {
                // The other workers stop. If shrinking fails, this message remains.
                eprintln!("mismatch in {keyspace:?}: {}", failure.reason);
                shared.failure = Some(failure.reason.clone());
                drop(shared);
                let shrunk = runner.shrink(&steps, failure);
                progress.lock().failure = Some(shrunk);
            }
        }
    }
}
