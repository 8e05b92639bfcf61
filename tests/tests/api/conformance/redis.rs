//! Runs random operation sequences that interleave Redis commands with HTTP and gRPC requests on the
//! same keys.

use super::client::Clients;
use super::client::redis::RedisDriver;
use super::coverage::Coverage;
use super::generator::Generator;
use super::runner::Runner;
use super::spec::Spec;
use super::step::{
    GC_AFTER_MS, HOUR_MS, Keyspace, KeyspaceKind, Op, REGIONS, Setting, Step, Transport,
};
use proto::v1::RedisDatabase;
use proto::v1::change::Change;
use tests::process::{Cluster, run_ok};
use tests::redis::{enable_redis, redis_address};
use tests::rng::{Rng, choose_test_seed};

const WORKERS: usize = 4;

/// The operations that Redis can express. In this order, they succeed on a missing key and leave it
/// deleted.
const OPS: [Op; 9] = [
    Op::Add,
    Op::Put,
    Op::Touch,
    Op::Get,
    Op::Head,
    Op::List,
    Op::Delete,
    Op::Batch,
    Op::BatchDelete,
];

#[test]
fn every_redis_reply_matches_the_reference_model() {
    let (spec, mut keyspaces) = (Spec::read(), Keyspace::all_in_regions());
    keyspaces.retain(|keyspace| keyspace.kind != KeyspaceKind::Siblings);
    let gc_after = format!("{}s", GC_AFTER_MS / 1000);
    let cluster = Cluster::start_in_regions(&REGIONS, |node| {
        super::use_many_threads(node);
        node.env.push(("KVD_GC_AFTER", gc_after.clone()));
        enable_redis(node);
    });
    keyspaces.iter().for_each(|keyspace| _ = run_ok(cluster.kvctl(&keyspace.create_args())));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    tests::topology::wait_until_protocol_level_active(&cluster);
    let addresses = Vec::from_iter(cluster.nodes.iter().map(|node| node.address.clone()));
    let redis = Vec::from_iter(cluster.nodes.iter().map(|node| redis_address(node).to_owned()));
    let mappings = keyspaces.iter().zip(0..).map(|(keyspace, number)| {
        let keyspace = keyspace.name.clone();
        Change::MapRedisDatabase(RedisDatabase { number, keyspace, ..Default::default() })
    });
    Clients::connect(&addresses).apply_changes(0, &Vec::from_iter(mappings));
    let mut rng = Rng::new(choose_test_seed());
    for (database, keyspace) in
        (0..).zip(&keyspaces).filter(|(_, it)| it.kind == KeyspaceKind::Linearizable)
    {
        super::collections::run(&cluster, &keyspace.name, database, &mut rng);
    }
    std::thread::scope(|scope| {
        for worker in 0..WORKERS {
            let (spec, keyspaces, addresses, redis) = (&spec, &keyspaces, &addresses, &redis);
            let mut rng = Rng::new(rng.next_u64());
            scope.spawn(move || {
                let mut clients = Clients::connect(addresses);
                for (number, keyspace) in keyspaces.iter().enumerate().skip(worker).step_by(WORKERS)
                {
                    clients.redis = Some(RedisDriver::connect(redis, number));
                    let mut runner = Runner { spec, keyspace, clients: &mut clients };
                    run_every_operation(&mut runner);
                    for _ in 0..super::run_size_from_env("KVD_CONFORMANCE_ROUNDS", 1) {
                        run_or_shrink(&mut runner, &generate_steps(spec, keyspace, &mut rng));
                    }
                }
            });
        }
    });
}

/// Asserts that every operation succeeds through Redis, at a replica and at another node. The
/// exception is an increment in a last-write-wins keyspace, which must be rejected.
fn run_every_operation(runner: &mut Runner<'_>) {
    let steps = [true, false].into_iter().flat_map(|at_replica| {
        OPS.map(|op| convert_to_redis(Step { at_replica, ..Step::new(op, Transport::Redis) }))
    });
    let (steps, keyspace) = (Vec::from_iter(steps), runner.keyspace);
    for (step, has_succeeded) in steps.iter().zip(run_or_shrink(runner, &steps)) {
        let is_supported = step.op != Op::Add || keyspace.kind == KeyspaceKind::Linearizable;
        assert_eq!(has_succeeded, Some(is_supported), "{step:?} in {keyspace:?}");
    }
}

fn run_or_shrink(runner: &mut Runner<'_>, steps: &[Step]) -> Vec<Option<bool>> {
    runner.run(steps).unwrap_or_else(|failure| {
        panic!("the cluster and the model disagree {}", runner.shrink(steps, failure))
    })
}

fn generate_steps(spec: &Spec, keyspace: &Keyspace, rng: &mut Rng) -> Vec<Step> {
    let mut generator = Generator { spec, keyspace, rng: Rng::new(rng.next_u64()) };
    let mut steps = generator.generate_sequence(&Coverage::default());
    steps.retain(|step| step.transport != Transport::Kvctl);
    let choose_transport = |step: Step| match OPS.contains(&step.op) && rng.percent_chance(60) {
        true => convert_to_redis(step),
        false => step,
    };
    steps.into_iter().map(choose_transport).collect()
}

/// Sets the transport of a step to Redis, and removes the options that Redis cannot express.
fn convert_to_redis(mut step: Step) -> Step {
    let op = step.op;
    step.settings.retain(|setting| match setting {
        Setting::Ttl(0) => op == Op::Touch,
        Setting::Ttl(_) => matches!(op, Op::Put | Op::Touch | Op::Batch),
        Setting::IfAbsent | Setting::IfPresent => op == Op::Put,
        _ => false,
    });
    if op == Op::Touch && step.settings.is_empty() {
        // Redis has no command that applies the keyspace's default TTL.
        step.settings.push(Setting::Ttl([HOUR_MS / 4, 0][step.variant % 2]));
    }
    Step { transport: Transport::Redis, header: None, ..step }
}
