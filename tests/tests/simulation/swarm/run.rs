//! Runs one plan: starts the cluster, injects the faults under load, lets the cluster heal, and waits
//! for the checkers.

use super::injector::Injector;
use super::plan::Plan;
use super::replicas::{Canaries, KeyLog, check_healed, log_layouts};
use super::report::{self, now_ms};
use super::world::{NodeState, State, World};
use super::{availability, calls, limits, operator, shadow, status, workloads};
use crate::simulation::{Simulation, harness::trace};
use futures_util::FutureExt;
use parking_lot::Mutex;
use proto::v1::{Change, ClusterSettings, RedisDatabase, change};
use std::any::Any;
use std::sync::Arc;
use std::time::Duration;
use tests::eventually;
use tests::rng::Rng;

/// The time that the cluster has to heal after the last fault.
const HEAL_MS: u64 = 180_000;

/// The time after the last fault until all delayed packets have been retransmitted.
const RETRANSMIT_MS: u64 = 4000;

const HEAL_CHECK_INTERVAL_MS: u64 = 2000;

pub(super) fn run(plan: Plan) {
    eprint!("{plan}");
    report::install();
    let mut simulation = start_cluster(&plan);
    let mut canaries = Canaries::write(&simulation, &plan.workloads);
    report::start_clock();
    let nodes = simulation.running_nodes();
    let world = Arc::new(World {
        plan,
        uids: nodes.iter().map(|node| node.uid).collect(),
        start_unix_ms: tests::time::now_ms(),
        is_healed: Default::default(),
        changed: Default::default(),
        state: Mutex::new(State {
            nodes: vec![NodeState::default(); nodes.len()],
            ..State::default()
        }),
    });
    drop(nodes);
    calls::install(world.plan.seed, world.uids.clone());

    let mut rng = Rng::new(world.plan.seed);
    let mut clients = vec![
        operator::run(Arc::clone(&world)).boxed(),
        availability::run(Arc::clone(&world), rng.fork()).boxed(),
        status::run(Arc::clone(&world), rng.fork()).boxed(),
    ];
    for workload in &world.plan.workloads {
        clients.push(workloads::run(Arc::clone(&world), workload.clone(), rng.fork()).boxed());
    }
    world.state().active_clients = clients.len();
    let clients = Vec::from_iter(clients.into_iter().map(tokio::spawn));

    let mut injector = Injector::new(&world);
    let mut key_log = KeyLog::from_env(&simulation);
    let end_ms = world
        .plan
        .faults()
        .map(|(at_ms, fault)| at_ms + fault.duration_ms)
        .fold(world.plan.run_ms, u64::max);
    let mut next_check_ms = end_ms + RETRANSMIT_MS;
    let mut problem = String::from("a client is still waiting for a response");
    while !clients.iter().all(|client| client.is_finished()) {
        injector.advance(&mut simulation, || canaries.check(&world));
        shadow::lock().check_step();
        if let Some(key_log) = &mut key_log {
            key_log.log_changes(&world);
        }
        if now_ms() >= next_check_ms
            && world.state().active_clients == 0
            && !*world.is_healed.borrow()
        {
            next_check_ms = now_ms() + HEAL_CHECK_INTERVAL_MS;
            let status = check_healed(&world);
            world.is_healed.send_replace(status.is_ok());
            problem = status.err().unwrap_or_else(|| "the final checks are running".into());
            report::log(format_args!("{problem}"));
        }
        if now_ms() > end_ms + HEAL_MS {
            log_layouts(&world);
            let operations = simulation.block_on(operator::list_operations(String::new()));
            let stuck = Vec::from_iter(operations.into_iter().flatten().flat_map(|it| it.stuck));
            report::fail("convergence", format!("{problem}; stuck transfers: {stuck:?}"));
        }
    }
    eprintln!("passed after {} ms", now_ms());
    trace::flush();
}

fn observe(event: &mut dyn Any) {
    if let Some(limit) = event.downcast_mut() {
        return limits::choose(limit);
    }
    shadow::lock().observe(event);
    if let Some(call) = event.downcast_mut() {
        calls::intercept(call);
    }
}

pub(super) fn start_cluster(plan: &Plan) -> Simulation {
    limits::install(plan.seed);
    kvd::simulation::set_observer(observe);
    let cluster = &plan.cluster;
    let gc_after = format!("{}s", cluster.gc_after_ms / 1000);
    let flags = ["--gc-after", &gc_after, "--repair-every", "30s"];
    let (members, spares) = cluster.regions.split_at(cluster.members);
    let round_trip = Duration::from_millis(cluster.round_trip_ms);
    let mut simulation = Simulation::start_in_regions(members, round_trip, plan.seed, &flags);
    simulation.create_keyspaces(plan.workloads.iter().map(|it| it.keyspace.clone()));
    let mappings = plan.workloads.iter().filter_map(|workload| {
        let (number, keyspace) = (workload.database?, workload.keyspace.name.clone());
        let scripts = workload.is_linearizable();
        Some(change::Change::MapRedisDatabase(RedisDatabase {
            number,
            keyspace,
            scripts,
            multi_key_scripts: scripts,
            non_atomic_multi: scripts,
            concurrent_keys: scripts && plan.seed.is_multiple_of(2),
            ..Default::default()
        }))
    });
    let settings = ClusterSettings {
        fallbacks_max: cluster.fallbacks_max,
        full_mesh_max: cluster.is_sparse.then_some(9),
        out_after_ms: Some(if cluster.marks_out { 10_000 } else { 0 }),
    };
    for change in mappings.chain([change::Change::SetCluster(settings)]) {
        let changes = vec![Change { change: Some(change) }];
        eventually("the protocol level to be activated", || {
            simulation.apply(changes.clone(), &[]).ok()
        });
        simulation.wait_until_settled();
    }
    spares.iter().for_each(|region| _ = simulation.start_blank_node_in(region));
    simulation
}
