//! Tests the conditions under which a restarted node keeps its incarnation. The tests use real
//! processes and data directories.

use std::path::Path;
use tests::eventually;
use tests::process::{Cluster, run_ok};
use tests::snapshots::copy_dir;

fn fetch_incarnation(cluster: &Cluster, node: &str) -> String {
    let via = usize::from(node == "n1"); // query a different node
    let reported = run_ok(cluster.kvctl_via(via, &["nodes", "show", node, "-o", "json"]));
    let reported: serde_json::Value = serde_json::from_slice(&reported).unwrap();
    reported["data"]["stats"]["incarnation"].as_str().unwrap_or_default().to_owned()
}

/// Stops the node at index `position` cleanly, calls `while_stopped` with its data directory, and
/// starts the node again.
fn restart_node(cluster: &mut Cluster, position: usize, while_stopped: impl FnOnce(&Path)) {
    assert!(cluster.nodes[position].stop().success());
    while_stopped(&cluster.nodes[position].data_dir.clone());
    cluster.nodes[position].start();
    for via in 0..3 {
        cluster.wait_until_up(via, &["n1", "n2", "n3"]);
    }
}

#[test]
fn incarnation_survives_a_clean_stop_but_not_a_kill() {
    let mut cluster = Cluster::start(3);
    let first = eventually("n2's incarnation", || {
        Some(fetch_incarnation(&cluster, "n2")).filter(|reported| !reported.is_empty())
    });
    restart_node(&mut cluster, 1, |_| {});
    eventually("n2 to keep its incarnation", || {
        (fetch_incarnation(&cluster, "n2") == first).then_some(())
    });
    cluster.nodes[1].kill();
    cluster.nodes[1].start();
    eventually("n2 to start a new incarnation", || {
        let reported = fetch_incarnation(&cluster, "n2");
        (!reported.is_empty() && reported != first).then_some(())
    });
}

#[test]
fn restoring_an_older_data_directory_loses_no_writes() {
    let mut cluster = Cluster::start(3);
    let key = &["get", "k"];
    run_ok(cluster.kvctl_via(1, &["put", "k", "first"]));
    let backup = tempfile::tempdir().unwrap();
    restart_node(&mut cluster, 1, |data| copy_dir(data, backup.path()));
    let first = eventually("n2's incarnation", || {
        Some(fetch_incarnation(&cluster, "n2")).filter(|reported| !reported.is_empty())
    });
    // n2 replaces the value, using the actor that its copy already has.
    let seen = cluster.dir().join("seen").display().to_string();
    run_ok(cluster.kvctl_via(1, &["get", "k", "--context-out", &seen]));
    run_ok(cluster.kvctl_via(1, &["put", "k", "second", "--context", &format!("@{seen}")]));
    assert_eq!(run_ok(cluster.kvctl_via(0, key)), b"second");

    // Both shutdowns were clean and the identity file matches the database, so n2 cannot detect the
    // rollback itself.
    restart_node(&mut cluster, 1, |data| {
        std::fs::remove_dir_all(data).unwrap();
        copy_dir(backup.path(), data);
    });
    run_ok(cluster.kvctl_via(1, &["put", "k", "third", "--blind"])); // coordinated on the older copy
    eventually("both values on every node", || {
        (0..3)
            .all(|via| cluster.read_copy(0, &format!("n{}", via + 1), b"k").copies.len() == 2)
            .then_some(())
    });
    eventually("n2 to start a new incarnation", || {
        let reported = fetch_incarnation(&cluster, "n2");
        (!reported.is_empty() && reported != first).then_some(())
    });
    // The first peer that n2 contacts detects the rollback. n2 then starts a new incarnation, so
    // the second peer may see only that one.
    let has_logged = |node: usize, message: &str| cluster.nodes[node].log().contains(message);
    eventually("a peer to log n2's rollback", || {
        [0, 2]
            .into_iter()
            .any(|peer| has_logged(peer, "n2 is running on an older copy"))
            .then_some(())
    });
    eventually("n2 to log its own rollback", || {
        has_logged(1, "this data directory is an older copy").then_some(())
    });
}
