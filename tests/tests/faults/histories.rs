//! Records histories of real clusters under load and faults, and runs the checkers on them.

use std::path::Path;
use tests::check;
use tests::eventually;
use tests::history::History;
use tests::load::{Load, Options, Summary};
use tests::process::{Cluster, ok};
use tests::rng::seed_of_run;

/// Waits until `more` additional operations have been invoked.
fn pass(load: &Load, more: usize) {
    let enough = load.begun() + more;
    eventually("the load to make progress", || (load.begun() >= enough).then_some(()));
}

/// Stops the load, checks its history, and checks that enough operations succeeded and none
/// exceeded its deadline.
fn judge(cluster: &Cluster, load: Load) -> Summary {
    let history = load.stop_and_read_all(3);
    check::expect_sound(&history, cluster.dir());
    let summary = Summary::of(&history);
    eprintln!("{}:\n{summary}", history.run.keyspace);
    for kind in ["get", "put", "delete"] {
        let counts = summary.of_kind(kind);
        assert!(counts.ok > 20, "too few successful operations\n{summary}");
        // The limit is the deadline of all attempts, plus a margin for machine stalls.
        assert!(counts.quantile_us(1.0) < 6_000_000, "an operation exceeded its deadline\n{summary}");
    }
    summary
}

#[test]
fn what_clients_saw_while_one_of_three_was_killed_twice_is_what_was_promised() {
    let seed = seed_of_run();
    let mut cluster = Cluster::start(3);
    ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    let sloppy = Options { seed, ..Options::default() };
    // Use a different seed, so that a value leaking from one keyspace into the other is detected.
    // Disable retries, so that writes through a killed node stay indeterminate.
    let strict = Options {
        seed: seed + 1,
        keyspace: "strict".into(),
        strict: true,
        tries: 1,
        ..Options::default()
    };
    let loads = [sloppy, strict].map(|options| Load::start(&cluster.nodes, options));
    let [first, _] = &loads;
    for victim in [1, 2] {
        pass(first, 400);
        cluster.nodes[victim].kill();
        pass(first, 400);
        cluster.nodes[victim].start();
    }
    pass(first, 400);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for load in loads {
        judge(&cluster, load);
    }
}

#[test]
fn a_keyspace_that_promises_less_is_caught_by_c2_and_still_loses_nothing() {
    let seed = seed_of_run();
    // Only read repair can deliver the writes that n2 missed.
    let off = || vec![("KVD_REPAIR_EVERY", "off".to_owned())];
    let mut cluster = Cluster::start_with(3, |node| node.env = off());
    ok(cluster.kvctl(&["keyspaces", "create", "one", "--r", "1", "--w", "1"]));
    let options = Options { seed, keyspace: "one".into(), keys: 60, ..Options::default() };
    let load = Load::start(&cluster.nodes, options);
    pass(&load, 400);
    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1", "n3"]);
    cluster.wait_until_up(2, &["n1", "n3"]);
    for holder in ["n1", "n3"] {
        ok(cluster.kvctl_via(0, &["hints", "pause", "--node", holder]));
    }
    pass(&load, 800);
    cluster.nodes[1].start(); // stale, and R = 1 reads may use it alone
    pass(&load, 800);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let history = load.stop_and_read_all(3);
    check::expect_sound(&history, cluster.dir());
    assert!(!check::c2::regular(&history).is_empty(), "C2 must find stale reads when R + W = 2");
}

/// Rechecks a saved history: `KVD_HISTORY=FILE cargo test --workspace --test suite -- --ignored
/// --nocapture kept_history`
#[test]
#[ignore = "requires the path of a saved history in KVD_HISTORY"]
fn a_kept_history_is_checked_again() {
    let path = std::env::var("KVD_HISTORY").expect("KVD_HISTORY must be set to a file path");
    let history = History::load(Path::new(&path)).unwrap();
    eprintln!("{:?}\n{}", history.run, Summary::of(&history));
    let found = check::all(&history);
    assert!(found.is_empty(), "\n{}", check::listed(&found));
}
