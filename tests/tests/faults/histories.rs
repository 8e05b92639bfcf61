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

#[test(slow)]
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
        !check::regular_register::check_regular_register(&history).is_empty(),
        "the checker must find stale reads when R + W = 2"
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
