//! Last-write-wins keyspaces.

use tests::check;
use tests::eventually;
use tests::faults::Shim;
use tests::load::{Load, Options, Summary};
use tests::process::{Cluster, ok, run, text};
use tests::rng::seed_of_run;

fn create(cluster: &Cluster) {
    let create = ["keyspaces", "create", "sessions", "--conflicts", "newest", "--mode", "strict"];
    ok(cluster.kvctl(&create));
}

#[test]
fn a_key_put_again_and_again_without_a_context_has_one_value() {
    let cluster = Cluster::start(3);
    create(&cluster);
    for i in 0..150 {
        let value = i.to_string();
        ok(cluster.kvctl_via(i % 3, &["put", "-k", "sessions", "k", &value]));
    }
    for via in 0..3 {
        assert_eq!(text(&ok(cluster.kvctl_via(via, &["get", "-k", "sessions", "k"]))), "149");
    }
    ok(cluster.kvctl_via(1, &["delete", "-k", "sessions", "k"]));
    assert_eq!(run(cluster.kvctl_via(2, &["get", "-k", "sessions", "k"])).status.code(), Some(3));
    ok(cluster.kvctl_via(0, &["put", "-k", "sessions", "k", "back"]));
    assert_eq!(text(&ok(cluster.kvctl_via(2, &["get", "-k", "sessions", "k"]))), "back");
}

/// The last replica acknowledges a batch after the client has received its response.
#[test]
fn a_late_acknowledgement_of_a_batch_does_not_crash_the_coordinator() {
    let mut cluster = Cluster::start(3);
    create(&cluster);
    for round in 0..50 {
        let body = format!(r#"{{"key":"k{round}","value":"1"}}"#);
        let target = ("POST", "/v1/kv/sessions");
        let response = tests::http::ask(&cluster.nodes[0].address, target, &[], body.as_bytes());
        assert_eq!((response.status, response.header("kvd-failed")), (200, ""));
    }
    for node in &mut cluster.nodes {
        assert!(node.stop().success(), "{}", node.log());
    }
}

/// One node's clock is ten days ahead and another's ten days behind. Retries are disabled, because
/// the timestamp of a retried write depends on the clocks of both nodes.
#[test(needs(PRELOAD))]
fn the_last_acknowledged_put_wins_however_wrong_the_clocks_of_the_nodes_are() {
    let mut cluster = Cluster::start(3);
    let shim = Shim::build(cluster.dir());
    create(&cluster);
    for (node, days) in cluster.nodes.iter_mut().zip([10, -10, 0]) {
        assert!(node.stop().success());
        node.env = shim.clock_ahead(days);
        node.start();
    }
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    the_last_put_wins_while_nodes_are_killed(&mut cluster, 1);
}

#[test]
fn a_put_that_was_tried_twice_is_not_newer_than_what_came_after_it() {
    let mut cluster = Cluster::start(3);
    create(&cluster);
    the_last_put_wins_while_nodes_are_killed(&mut cluster, 2);
}

/// Kills and restarts nodes one at a time under load, and checks the history.
fn the_last_put_wins_while_nodes_are_killed(cluster: &mut Cluster, tries: u32) {
    let load = Load::start(
        &cluster.nodes,
        Options {
            seed: seed_of_run(),
            keyspace: "sessions".into(),
            strict: true,
            newest_wins: true,
            blind_percent: 50,
            tries,
            ..Options::default()
        },
    );
    let pass = |more| {
        let enough = load.begun() + more;
        eventually("the load to make progress", || (load.begun() >= enough).then_some(()));
    };
    for victim in [0, 1] {
        pass(400);
        cluster.nodes[victim].kill();
        pass(400);
        cluster.nodes[victim].start();
    }
    pass(400);
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    let history = load.stop_and_read_all(3);
    check::expect_sound(&history, cluster.dir());
    let summary = Summary::of(&history);
    assert!(["get", "put", "delete"].iter().all(|kind| summary.of_kind(kind).ok > 20), "{summary}");
}
