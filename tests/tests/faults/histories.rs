//! Records client operation histories on real clusters under load and faults, and runs the
//! consistency checkers on the histories.

use std::path::Path;
use tests::check;
use tests::eventually;
use tests::history::History;
use tests::load::{Load, LoadOptions, Summary};
use tests::process::{Cluster, run_ok};
use tests::rng::choose_test_seed;

/// Waits until `more` additional operations have been invoked.
fn run_operations(load: &Load, more: usize) {
    let enough = load.invoked_count() + more;
    eventually("the load to make progress", || (load.invoked_count() >= enough).then_some(()));
}

/// Stops the load and asserts that its history is consistent, that enough operations succeeded, and
/// that no operation exceeded its deadline.
fn stop_load_and_check_history(cluster: &Cluster, load: Load) -> Summary {
    let history = load.stop_and_read_all(3);
    check::assert_consistent(&history, cluster.dir());
    let summary = Summary::from_history(&history);
    eprintln!("{}:\n{summary}", history.run.keyspace);
    for kind in ["get", "put", "delete"] {
        let counts = summary.stats_for(kind);
        assert!(counts.ok > 20, "too few successful operations\n{summary}");
        // The limit is the deadline of all attempts, plus a margin for machine stalls.
        assert!(
            counts.quantile_us(1.0) < 6_000_000,
            "an operation exceeded its deadline\n{summary}"
        );
    }
    summary
}

#[test]
fn histories_stay_consistent_across_two_node_crashes() {
    let seed = choose_test_seed();
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    let sloppy = LoadOptions { seed, ..LoadOptions::default() };
    // Use a different seed, so that a value leaking from one keyspace into the other is detected.
    // Disable retries, so that writes through a killed node stay indeterminate.
    let strict = LoadOptions {
        seed: seed + 1,
        keyspace: "strict".into(),
        strict: true,
        tries: 1,
        ..LoadOptions::default()
    };
    let loads = [sloppy, strict].map(|options| Load::start(&cluster.nodes, options));
    let [first, _] = &loads;
    for victim in [1, 2] {
        run_operations(first, 400);
        cluster.nodes[victim].kill();
        run_operations(first, 400);
        cluster.nodes[victim].start();
    }
    run_operations(first, 400);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for load in loads {
        stop_load_and_check_history(&cluster, load);
    }
}

#[test]
fn weak_quorum_allows_stale_reads_but_loses_no_writes() {
    let seed = choose_test_seed();
    // Only read repair can deliver the writes that n2 missed.
    let off = || vec![("KVD_REPAIR_EVERY", "off".to_owned())];
    let mut cluster = Cluster::start_with(3, |node| node.env = off());
    run_ok(cluster.kvctl(&["keyspaces", "create", "one", "--r", "1", "--w", "1"]));
    let options = LoadOptions { seed, keyspace: "one".into(), keys: 60, ..LoadOptions::default() };
    let load = Load::start(&cluster.nodes, options);
    run_operations(&load, 400);
    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1", "n3"]);
    cluster.wait_until_up(2, &["n1", "n3"]);
    for holder in ["n1", "n3"] {
        run_ok(cluster.kvctl_via(0, &["hints", "pause", "--node", holder]));
    }
    run_operations(&load, 800);
    cluster.nodes[1].start(); // stale, and R = 1 reads may use it alone
    run_operations(&load, 800);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let history = load.stop_and_read_all(3);
    check::assert_consistent(&history, cluster.dir());
    assert!(
        !check::c2::check_regular_register(&history).is_empty(),
        "C2 must find stale reads when R + W = 2"
    );
}

/// Runs the consistency checkers on a history file saved by an earlier test run.
///
/// Usage: `KVD_HISTORY=FILE cargo test --workspace --test suite -- --ignored --nocapture
/// kept_history`
#[test]
#[ignore = "requires the path of a saved history in KVD_HISTORY"]
fn kept_history_passes_consistency_checks() {
    let path = std::env::var("KVD_HISTORY").expect("KVD_HISTORY must be set to a file path");
    let history = History::load(Path::new(&path)).unwrap();
    eprintln!("{:?}\n{}", history.run, Summary::from_history(&history));
    let found = check::run_all(&history);
    assert!(found.is_empty(), "\n{}", check::format_violations(&found));
}
