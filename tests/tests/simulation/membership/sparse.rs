//! Tests a sparse cluster in three regions while 1% of its nodes are down. The cluster has 100 nodes,
//! or 1,000 at full size. `KVD_SIMULATED_NODES` overrides the number.

use crate::simulation::harness::clients::start_registers;
use crate::simulation::{Simulation, make_keyspace, parse_regions};
use kvd_core::key::Key;
use kvd_core::membership::liveness::State;
use proto::v1::{
    Change, ClusterSettings, DeleteRequest, GcRequest, Keyspace, Mode, PutRequest, change,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tests::check::assert_consistent;
use tests::load::{Load, LoadOptions};
use tests::register_client::check_registers;
use tests::rng::choose_test_seed;
use tests::{eventually, select_size, time};

/// Node `i` is in region `i % 3`.
const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const ROUND_TRIP: Duration = Duration::from_millis(60);

/// The period over which idle traffic is averaged. It covers two heartbeat intervals.
const IDLE_SECONDS: u64 = 20;

const GROWTH_TIMEOUT: Duration = Duration::from_secs(600);

struct Scenario {
    simulation: Simulation,
    down: Vec<usize>,
    started: (Instant, tokio::time::Instant),
}

/// The average cost of an idle node.
#[derive(Debug)]
struct IdleCost {
    links: f64,
    messages_per_second: f64,
    bytes_per_second: f64,
}

fn count_nodes() -> usize {
    std::env::var("KVD_SIMULATED_NODES").map_or(select_size(100, 1000), |it| it.parse().unwrap())
}

impl Scenario {
    /// Starts a cluster with a fallback limit, and makes it sparse even at 100 nodes.
    fn start(nodes: usize, seed: u64) -> Self {
        let (regions, began) =
            (Vec::from_iter(REGIONS.into_iter().cycle().take(nodes)), Instant::now());
        let simulation =
            Simulation::start_in_regions(&regions, ROUND_TRIP, seed, &["--gc-after", "10s"]);
        let this = Self { simulation, down: Vec::new(), started: (began, time::now()) };
        this.report("formed");
        this.simulation.configure(ClusterSettings {
            fallbacks_max: Some(4),
            full_mesh_max: Some(32),
            out_after_ms: None,
        });
        this.report("configured");
        this
    }

    fn report(&self, phase: &str) {
        let (real, simulated) = (self.started.0.elapsed(), time::now() - self.started.1);
        let kib = self.simulation.network.peer_bytes() as usize / self.len() / 1024;
        eprintln!(
            "{phase} after {simulated:.0?} ({real:.0?} of real time), {kib} KiB sent per node"
        );
    }

    fn len(&self) -> usize {
        self.simulation.machines.len()
    }

    fn crash_one_percent(&mut self) {
        self.down = Vec::from_iter((REGIONS.len()..).take((self.len() / 100).max(1)));
        self.down.iter().for_each(|node| self.simulation.crash(*node));
    }

    /// Waits until node `observer` considers exactly `count` members down.
    fn wait_for_down_count(&self, observer: usize, count: usize) {
        let node = self.simulation.node(observer);
        eventually(&format!("node {observer} to report {count} members as down"), || {
            let cluster = node.cluster().unwrap();
            let states =
                Vec::from_iter(cluster.peers.keys().map(|uid| node.liveness.get(*uid).state));
            let total = |state| states.iter().filter(|it| **it == state).count();
            (total(State::Down) == count && total(State::Up) == states.len() - count).then_some(())
        });
    }

    fn measure_idle_cost(&self) -> IdleCost {
        self.wait_for_down_count(0, self.down.len());
        let (nodes, network) = (self.simulation.running_nodes(), &self.simulation.network);
        time::sleep(nodes[0].heartbeat_interval());
        let before = (network.peer_messages(), network.peer_bytes());
        time::sleep(Duration::from_secs(IDLE_SECONDS));
        let links: usize = nodes.iter().map(|it| it.links.counts()).map(|it| it.0 + it.1).sum();
        let rate = |count: u64| count as f64 / nodes.len() as f64 / IDLE_SECONDS as f64;
        let cost = IdleCost {
            links: links as f64 / nodes.len() as f64,
            messages_per_second: rate(network.peer_messages() - before.0),
            bytes_per_second: rate(network.peer_bytes() - before.1),
        };
        self.report(&format!("measured {cost:.1?}"));
        cost
    }

    fn grow_by_a_tenth(&mut self) {
        let add = |index: usize| {
            let member = self.simulation.start_blank_node_in(REGIONS[index % REGIONS.len()]);
            Change { change: Some(change::Change::Add(member)) }
        };
        let changes = (count_nodes()..count_nodes() * 11 / 10).map(add).collect();
        self.simulation.apply(changes, &[]).unwrap();
        let (node, began) = (self.simulation.node(0), time::now());
        while !node.cluster().unwrap().history.is_settled() {
            time::sleep(Duration::from_secs(1));
            assert!(
                time::now() - began < GROWTH_TIMEOUT,
                "{:?}",
                self.simulation.list_ops(0)[0].stuck
            );
        }
        self.simulation.wait_until_settled();
        self.report("grown");
    }

    fn restart_all_in_batches(&mut self) {
        let batches = select_size(4, 10);
        for batch in 0..batches {
            let nodes = (batch..self.len()).step_by(batches);
            let nodes = Vec::from_iter(nodes.filter(|node| !self.down.contains(node)));
            nodes.iter().for_each(|node| self.simulation.crash(*node));
            time::sleep(Duration::from_secs(2));
            nodes.iter().for_each(|node| self.simulation.restart(*node));
            let is_ready = |node: &usize| self.simulation.node(*node).rejoin.check().is_ok();
            eventually("the nodes to rejoin", || nodes.iter().all(is_ready).then_some(()));
        }
        self.report("restarted");
    }

    fn cut_off_last_region(&self) {
        let is_inside = |node: &usize| node % REGIONS.len() == 2;
        self.simulation.isolate(&Vec::from_iter((0..self.len()).filter(is_inside)));
        for observer in [0, 2] {
            let is_lost =
                |it: &usize| is_inside(it) != is_inside(&observer) || self.down.contains(it);
            self.wait_for_down_count(observer, (0..self.len()).filter(is_lost).count());
            let put = PutRequest { key: format!("cut{observer}").into(), ..Default::default() };
            self.simulation.block_on(self.simulation.client(observer).kv().put(put)).unwrap();
        }
        self.report("detected the cut");
        self.simulation.network.heal();
        (0..REGIONS.len()).for_each(|observer| self.wait_for_down_count(observer, self.down.len()));
        self.report("healed");
    }

    /// Deletes keys, and checks that exactly those tombstones are collected whose holders are all up.
    fn check_tombstone_collection(&self) {
        let (simulation, mut kv) = (&self.simulation, self.simulation.client(0).kv());
        let up = BTreeSet::from_iter(simulation.running_nodes().iter().map(|node| node.uid));
        let history = Arc::clone(&simulation.node(0).cluster().unwrap().history);
        let keys = (0..60).map(|number| simulation.stored_key("default", &format!("gone{number}")));
        let (collectable, blocked): (Vec<Key>, Vec<Key>) = keys.partition(|key| {
            history
                .holders()
                .find_tombstone_holders(key.keyspace(), key.token())
                .unwrap()
                .is_subset(&up)
        });
        for key in collectable.iter().chain(&blocked).map(Key::bytes) {
            let put = PutRequest { key: key.clone(), ..Default::default() };
            let context = simulation.block_on(kv.put(put)).unwrap().into_inner().context;
            let delete = DeleteRequest { key: key.clone(), context, ..Default::default() };
            simulation.block_on(kv.delete(delete)).unwrap();
        }
        eventually("the tombstones to be collected", || {
            // A requested pass takes a checkpoint, which adds recent deletes to the tombstone index.
            let request = GcRequest { run: true, ..Default::default() };
            simulation.block_on(simulation.client(0).admin().gc(request)).unwrap();
            time::sleep(Duration::from_secs(8));
            collectable.iter().all(|key| simulation.count_copies(key) == 0).then_some(())
        });
        assert!(collectable.len() > blocked.len() && !blocked.is_empty());
        assert!(blocked.iter().all(|key| simulation.count_copies(key) >= 6));
        self.report(&format!(
            "collected {} tombstones and kept {}",
            collectable.len(),
            blocked.len()
        ));
    }

    /// Starts checked clients: sloppy ones in all regions, and strict ones in the first region.
    fn start_loads(&self, seed: u64) -> [Load; 2] {
        [("default", 1), ("strict", REGIONS.len())].map(|(keyspace, step)| {
            let options = LoadOptions {
                seed,
                keyspace: keyspace.into(),
                strict: keyspace == "strict",
                sessions: 4,
                keys: 40,
                per_second: Some(8),
                in_batches: true,
                ..LoadOptions::default()
            };
            let nodes = self.simulation.names_and_addresses().into_iter().step_by(step);
            Load::start_on(nodes.collect(), options)
        })
    }
}

#[test(long)]
#[ignore = "slow; .ci/release runs this test"]
fn cluster_survives_growth_a_rolling_restart_and_a_region_cut() {
    let seed = choose_test_seed();
    let mut scenario = Scenario::start(count_nodes(), seed);
    scenario.crash_one_percent();
    let idle = scenario.measure_idle_cost();
    assert!(
        idle.links < 0.6 * scenario.len() as f64
            && idle.messages_per_second < 60.0
            && idle.bytes_per_second < 20_000.0,
        "{idle:?}"
    );

    for (name, mode, regions) in
        [("strict", Mode::Strict, "eu=3"), ("registers", Mode::Linearizable, "us=3")]
    {
        let keyspace =
            Keyspace { n: 0, regions: parse_regions(regions), ..make_keyspace(name, mode) };
        scenario.simulation.create_keyspace(0, keyspace);
    }
    scenario.simulation.wait_for_all_nodes("the keyspaces to be created", |node, _| {
        node.cluster().unwrap().keyspace("registers").is_ok()
    });
    let mut loads = scenario.start_loads(seed);
    let registers = start_registers(&scenario.simulation, 3);

    scenario.grow_by_a_tenth();
    scenario.restart_all_in_batches();
    scenario.cut_off_last_region();
    let registers = registers.stop();
    loads.iter_mut().for_each(Load::drain);
    scenario.check_tombstone_collection();

    let simulation = &mut scenario.simulation;
    scenario.down.iter().for_each(|node| simulation.restart(*node));
    simulation.wait_until_healed();
    for load in loads {
        assert_consistent(&load.stop_and_read_all(3), simulation.dir());
    }
    check_registers(&registers, 100);
    scenario.report("checked");
}

#[test]
fn node_that_dropped_a_partition_is_not_its_replica_after_a_crash() {
    let (nodes, seed) = (10, choose_test_seed());
    let mut simulation = Simulation::start(nodes, seed, &[]);
    simulation.configure(ClusterSettings { full_mesh_max: Some(9), ..Default::default() });
    simulation.create_keyspaces([Keyspace { r: 1, ..make_keyspace("blocker", Mode::Strict) }]);
    let mut copies = Vec::new();
    for name in (0..200).map(|number| format!("key{number}")) {
        let (key, replicas) =
            (simulation.stored_key("default", &name), simulation.preference_list("default", &name));
        let put = PutRequest { key: name.into(), w: Some(3), ..Default::default() };
        simulation.block_on(simulation.client(0).kv().put(put)).unwrap();
        copies.extend(replicas[..3].iter().map(|replica| (*replica, key.clone())));
    }
    let member = simulation.start_blank_node();
    // The deletion cannot settle without this node. Settling would persist the history anyway.
    simulation.crash(nodes - 1);
    simulation
        .apply(vec![tests::topology::make_drop_keyspace_change("blocker")], &["data-loss"])
        .unwrap();
    simulation.apply(vec![Change { change: Some(change::Change::Add(member)) }], &[]).unwrap();
    for node in 0..nodes - 1 {
        let layout = Arc::clone(&simulation.node(0).cluster().unwrap().layout);
        let (uid, table) = (simulation.node(node).uid, layout.keyspace("default").unwrap().table());
        let moves_away = |key: &&Key| {
            layout.replicas(&table, layout.partition_of(key.token())).all(|it| it.uid != uid)
        };
        let moved = Vec::from_iter(
            copies.iter().filter(|it| it.0 == node).map(|it| &it.1).filter(moves_away),
        );
        eventually("the moved keys to be dropped", || {
            moved
                .iter()
                .all(|key| simulation.node(node).store.read(key).unwrap().is_none())
                .then_some(())
        });
        simulation.crash(node);
        simulation.restart(node);
        let history = Arc::clone(&simulation.node(node).cluster().unwrap().history);
        assert!(!history.is_settled());
        assert!(moved.iter().all(|key| history.is_foreign_key(uid, key.keyspace(), key.token())));
    }
    assert!(simulation.node(nodes).store.stats().keys > 0, "no key has moved");
}
