//! Tests for last-write-wins (LWW) keyspaces.

use tests::check;
use tests::eventually;
use tests::faults::Shim;
use tests::load::{Load, LoadOptions, Summary};
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::rng::choose_test_seed;

fn create_keyspace(cluster: &Cluster) {
    let create = ["keyspaces", "create", "sessions", "--conflicts", "newest", "--mode", "strict"];
    run_ok(cluster.kvctl(&create));
}

#[test(quick)]
fn repeated_puts_without_a_context_leave_one_value() {
    let cluster = Cluster::start(3);
    create_keyspace(&cluster);
    for i in 0..150 {
        let value = i.to_string();
        run_ok(cluster.kvctl_via(i % 3, &["put", "-k", "sessions", "k", &value]));
    }
    for via in 0..3 {
        assert_eq!(
            to_string_lossy(&run_ok(cluster.kvctl_via(via, &["get", "-k", "sessions", "k"]))),
            "149"
        );
    }
    run_ok(cluster.kvctl_via(1, &["delete", "-k", "sessions", "k"]));
    assert_eq!(run(cluster.kvctl_via(2, &["get", "-k", "sessions", "k"])).status.code(), Some(3));
    run_ok(cluster.kvctl_via(0, &["put", "-k", "sessions", "k", "back"]));
    assert_eq!(
        to_string_lossy(&run_ok(cluster.kvctl_via(2, &["get", "-k", "sessions", "k"]))),
        "back"
    );
}

/// Covers the case in which the last replica acknowledges a batch after the coordinator has already
/// responded to the client.
#[test]
fn a_late_acknowledgement_of_a_batch_does_not_crash_the_coordinator() {
    let mut cluster = Cluster::start(3);
    create_keyspace(&cluster);
    for round in 0..50 {
        let body = format!(r#"{{"key":"k{round}","value":"1"}}"#);
        let path = "/v1/kv/sessions";
        let response = tests::http::send_request(
            &cluster.nodes[0].address,
            "POST",
            path,
            &[],
            body.as_bytes(),
        );
        assert_eq!((response.status, response.header("kvd-failed")), (200, ""));
    }
    for node in &mut cluster.nodes {
        assert!(node.stop().success(), "{}", node.log());
    }
}

/// Runs one node with its clock ten days ahead and another with its clock ten days behind. Client
/// retries are disabled, because a retry goes to a second node, and the write's timestamp would
/// then depend on both nodes' clocks.
#[test(needs(PRELOAD))]
fn last_acknowledged_put_wins_despite_clock_skew() {
    let mut cluster = Cluster::start(3);
    let shim = Shim::build(cluster.dir());
    create_keyspace(&cluster);
    shim.restart_with_clock_offsets(&mut cluster.nodes, &[10, -10, 0]);
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    check_last_write_wins_during_crashes(&mut cluster, 1);
}

#[test(slow)]
fn retried_put_does_not_override_later_writes() {
    let mut cluster = Cluster::start(3);
    create_keyspace(&cluster);
    check_last_write_wins_during_crashes(&mut cluster, 2);
}

/// Kills and restarts two nodes in sequence under load, and checks the history for last-write-wins
/// consistency.
fn check_last_write_wins_during_crashes(cluster: &mut Cluster, tries: u32) {
    let load = Load::start(
        &cluster.nodes,
        LoadOptions {
            seed: choose_test_seed(),
            keyspace: "sessions".into(),
            strict: true,
            last_write_wins: true,
            blind_percent: 50,
            tries,
            ..LoadOptions::default()
        },
    );
    let wait_for_requests = |more| {
        let enough = load.invoked_count() + more;
        eventually("the load to make progress", || (load.invoked_count() >= enough).then_some(()));
    };
    for victim in [0, 1] {
        wait_for_requests(400);
        cluster.nodes[victim].kill();
        wait_for_requests(400);
        cluster.nodes[victim].start();
    }
    wait_for_requests(400);
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    let history = load.stop_and_read_all(3);
    check::assert_consistent(&history, cluster.dir());
    let summary = Summary::from_history(&history);
    assert!(
        ["get", "put", "delete"].iter().all(|kind| summary.stats_for(kind).ok > 20),
        "{summary}"
    );
}
