//! Takes a large cluster through failures, growth, shrinking and a rolling restart under a light,
//! checked load. Prints the duration of each step, and fails if an acknowledged write is lost.
//!
//! `cargo build --release --workspace && cargo bench --workspace --bench lifecycle`
//!
//! `KVD_BENCH_NODES` is the initial number of nodes, and defaults to 100.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use proto::v1::{ClusterView, GetClusterRequest, NodeState};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tests::check::assert_consistent;
use tests::host;
use tests::load::{Load, LoadOptions, Summary};
use tests::process::{Cluster, Node, run_ok, start_all};
use tests::rng::choose_test_seed;
use tests::topology::{apply_changes, make_add_change, make_remove_change};

/// Interval between status requests. Each request makes a node poll all of its peers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const STEP_TIMEOUT: Duration = Duration::from_secs(600);

fn main() {
    let size = host::number_from_env("KVD_BENCH_NODES", 100) as usize;
    println!("{}", host::describe_machine());
    let mut began = Instant::now();
    let mut report = |step: &str| {
        println!("{step:<16} {:>5.0} s", began.elapsed().as_secs_f64());
        began = Instant::now();
    };
    let mut cluster = Cluster::start(size);
    wait_until_quiet(&cluster, size);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    wait_until_quiet(&cluster, size);
    report("form");
    let start_load = |keyspace: &str| {
        let options = LoadOptions {
            seed: choose_test_seed(),
            keyspace: keyspace.into(),
            strict: keyspace == "strict",
            sessions: 2,
            keys: 200,
            per_second: Some(10),
            ..LoadOptions::default()
        };
        Load::start(&cluster.nodes, options)
    };
    let loads = ["default", "strict"].map(start_load);

    cluster.nodes[1..6].iter_mut().for_each(Node::kill);
    wait_until(&cluster, "five nodes to be down", |view| count_up(view) == size - 5);
    report("lose 5");
    start_all(&mut cluster.nodes[1..6]);
    wait_until_quiet(&cluster, size);
    report("heal");

    let spare = |number| Node::new(cluster.dir(), &format!("n{}", size + number));
    let mut spares: Vec<Node> = (1..=10).map(spare).collect();
    start_all(&mut spares);
    let additions = spares.iter().map(|node| make_add_change(node, "", 0)).collect();
    cluster.nodes.extend(spares);
    apply_changes(&cluster, &cluster.client(0), additions);
    wait_until_quiet(&cluster, size + 10);
    report("add 10");

    let removals = cluster.nodes[6..11].iter().map(|node| make_remove_change(&node.name, false));
    apply_changes(&cluster, &cluster.client(0), removals.collect());
    wait_until_quiet(&cluster, size + 5);
    cluster.nodes.drain(6..11).for_each(|mut node| assert!(node.wait_for_exit().success()));
    report("remove 5");

    for position in 0..cluster.nodes.len() {
        assert!(cluster.nodes[position].stop().success());
        cluster.nodes[position].start();
        let name = &cluster.nodes[position].name;
        let is_linked = |view: &ClusterView| {
            let node = view.nodes.iter().find(|node| node.name == *name).unwrap();
            node.seen_by.iter().all(|observer| observer.linked)
        };
        wait_until(&cluster, "a restarted node to reconnect", is_linked);
    }
    wait_until_quiet(&cluster, size + 5);
    report("rolling restart");

    for load in loads {
        let history = load.stop_and_read_all(3);
        println!("keyspace {}\n{}", history.run.keyspace, Summary::from_history(&history));
        assert_consistent(&history, cluster.dir());
    }
}

fn count_up(view: &ClusterView) -> usize {
    view.nodes.iter().filter(|node| node.state() == NodeState::Up).count()
}

/// Waits until the cluster has `size` members that are all up, and no pending hints or operations.
fn wait_until_quiet(cluster: &Cluster, size: usize) {
    wait_until(cluster, "a quiet cluster", |view| {
        let has_no_hints =
            view.nodes.iter().all(|it| it.lag.as_ref().is_some_and(|lag| lag.keys == 0));
        (view.nodes.len(), count_up(view)) == (size, size) && view.ops.is_empty() && has_no_hints
    });
}

fn wait_until(cluster: &Cluster, description: &str, is_done: impl Fn(&ClusterView) -> bool) {
    let (client, deadline) = (cluster.client(0), Instant::now() + STEP_TIMEOUT);
    loop {
        sleep(POLL_INTERVAL);
        let request = GetClusterRequest { events_since: u64::MAX, ask: false };
        let view = cluster.block_on(async { client.admin().get_cluster(request).await });
        if view.is_ok_and(|view| is_done(view.get_ref())) {
            return;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
    }
}
