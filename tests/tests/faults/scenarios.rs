//! Injects faults into real clusters under load, and checks that they converge afterwards without
//! losing data.

use rustix::process::Signal;
use std::path::Path;
use std::time::{Duration, Instant};
use tests::eventually;
use tests::load::LoadOptions;
use tests::net::{self, Net};
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::scenario::Scenario;

fn assert_no_failed_requests(report: &tests::scenario::ScenarioReport) {
    for summary in [&report.sloppy, &report.strict] {
        for kind in ["get", "put", "delete"] {
            let counts = summary.stats_for(kind);
            assert!(counts.ok > 20, "too few successful operations\n{summary}");
            assert_eq!(counts.failed + counts.indeterminate, 0, "{kind}s failed\n{summary}");
        }
    }
}

#[test(long)]
fn three_nodes_converge_after_two_crashes() {
    let mut scenario = Scenario::start(3);
    for victim in [1, 2] {
        scenario.cluster.nodes[victim].kill();
        scenario.run_operations(400);
        scenario.cluster.nodes[victim].start();
        scenario.run_operations(200);
    }
    scenario.finish();
}

#[test(long)]
fn five_nodes_converge_after_one_crash() {
    let mut scenario = Scenario::start(5);
    scenario.cluster.nodes[3].kill();
    scenario.run_operations(600);
    scenario.cluster.nodes[3].start();
    scenario.run_operations(200);
    scenario.finish();
}

#[test(long)]
fn only_sloppy_keyspace_accepts_writes_with_two_of_three_nodes_down() {
    let mut scenario = Scenario::start(3);
    scenario.cluster.nodes[1].kill();
    scenario.cluster.nodes[2].kill();
    let cluster = &scenario.cluster;
    eventually("a strict put to be rejected immediately", || {
        let put = ["put", "-k", "strict", "refused", "v", "--blind"];
        let put = run(cluster.kvctl_via(0, &put));
        let stderr = to_string_lossy(&put.stderr);
        assert_eq!(put.status.code(), Some(5), "{stderr}");
        stderr.contains("no data was written or sent to any replica").then_some(())
    });
    for i in 0..20 {
        let key = format!("alone{i}");
        run_ok(cluster.kvctl_via(0, &["put", &key, "v", "--blind", "--w", "1"]));
        assert_eq!(run_ok(cluster.kvctl_via(0, &["get", &key, "--r", "1"])), b"v");
    }
    (0..20).for_each(|i| scenario.add_extra_key(&format!("alone{i}")));
    scenario.run_operations(100);
    // The last node is not safe to stop, even though the quorums are already lost.
    let cluster = &scenario.cluster;
    cluster.wait_until_up(0, &["n1"]);
    let check = run(cluster.kvctl_via(0, &["check", "--require", "safe-to-stop:n1"]));
    assert_eq!(check.status.code(), Some(11), "{}", to_string_lossy(&check.stdout));
    scenario.cluster.nodes[1].start();
    scenario.cluster.nodes[2].start();
    scenario.run_operations(300);
    scenario.finish();
}

#[test(long)]
fn cluster_converges_after_all_nodes_crash() {
    let mut scenario = Scenario::start(3);
    scenario.run_operations(300);
    scenario.cluster.nodes.iter_mut().for_each(tests::process::Node::kill);
    scenario.cluster.nodes.iter_mut().for_each(tests::process::Node::start);
    scenario.run_operations(300);
    scenario.finish();
}

#[test(long)]
fn no_request_fails_while_a_node_is_paused_for_ten_seconds() {
    let scenario = Scenario::start(3);
    scenario.cluster.nodes[1].signal(Signal::STOP);
    let until = Instant::now() + Duration::from_secs(10);
    while Instant::now() < until {
        scenario.run_operations(50);
    }
    scenario.cluster.nodes[1].signal(Signal::CONT);
    scenario.run_operations(300);
    assert_no_failed_requests(&scenario.finish());
}

#[test(long)]
fn cluster_converges_after_a_crash_during_hinted_handoff() {
    let mut scenario = Scenario::start_with(3, |options| LoadOptions { keys: 300, ..options });
    scenario.cluster.nodes[2].kill();
    scenario.run_operations(800);
    let cluster = &scenario.cluster;
    eventually("n1 to store hints for n3", || {
        (count_pending_hints(cluster, "n1", "n3") > 0).then_some(())
    });
    run_ok(cluster.kvctl_via(0, &["hints", "pause", "--node", "n1"]));
    scenario.cluster.nodes[2].start();
    let cluster = &scenario.cluster;
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let before = count_pending_hints(cluster, "n1", "n3");
    run_ok(cluster.kvctl_via(0, &["hints", "resume", "--node", "n1"]));
    let left = eventually("a hint to be delivered", || {
        let left = count_pending_hints(cluster, "n1", "n3");
        (left < before).then_some(left)
    });
    eprintln!("killed with {left} of {before} hints left");
    scenario.cluster.nodes[0].kill();
    scenario.run_operations(100);
    scenario.cluster.nodes[0].start();
    scenario.run_operations(200);
    scenario.finish();
}

/// Returns the number of hints that `node` stores for `target`.
fn count_pending_hints(cluster: &Cluster, node: &str, target: &str) -> u64 {
    let listed = run(cluster.kvctl_via(0, &["hints", "list", "--node", node, "-o", "json"]));
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
    let hints = listed["data"].as_array().unwrap().iter();
    let of = hints.filter(|hint| hint["target"] == target);
    of.map(|hint| hint["keys"].as_str().unwrap().parse::<u64>().unwrap()).sum()
}

#[test(long)]
fn cluster_converges_after_a_node_is_wiped() {
    let mut scenario = Scenario::start(3);
    scenario.run_operations(200);
    scenario.cluster.nodes[1].kill();
    std::fs::remove_dir_all(scenario.cluster.nodes[1].data_dir.join("store")).unwrap();
    scenario.run_operations(200);
    scenario.cluster.nodes[1].start();
    scenario.run_operations(400);
    scenario.finish();
}

#[test(long)]
fn cluster_converges_after_a_node_is_restored_from_an_older_copy() {
    // Use no deletes. If a key was deleted and its tombstone collected after the copy was made, the
    // copy resurrects it as a write that only this node has.
    let change = |options| LoadOptions { delete_percent: 0, ..options };
    let mut scenario = Scenario::start_with(3, change);
    let data = scenario.cluster.nodes[1].data_dir.clone();
    let backup = tempfile::tempdir().unwrap();
    assert!(scenario.cluster.nodes[1].stop().success());
    copy_dir(&data, backup.path());
    scenario.cluster.nodes[1].start();
    scenario.run_operations(400);
    scenario.cluster.nodes[1].kill();
    std::fs::remove_dir_all(&data).unwrap();
    copy_dir(backup.path(), &data);
    scenario.cluster.nodes[1].start();
    scenario.run_operations(400);
    scenario.finish();
}

#[test(long)]
fn deletes_are_not_undone_by_a_replica_that_was_down() {
    let change = |options| LoadOptions { delete_percent: 60, keys: 60, ..options };
    let mut scenario = Scenario::start_with(3, change);
    scenario.run_operations(200);
    scenario.cluster.nodes[2].kill();
    scenario.run_operations(800);
    scenario.cluster.nodes[2].start();
    scenario.run_operations(200);
    scenario.finish();
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy_dir(&entry.path(), &target),
            false => drop(std::fs::copy(entry.path(), target).unwrap()),
        }
    }
}

// === network faults ===

/// Starts a scenario in a private network.
fn start_scenario_in_network(net: &Net, nodes: usize) -> Scenario {
    Scenario::from_cluster(
        net.start_cluster_with(nodes, tests::scenario::configure_fast_repair),
        |options| options,
    )
}

#[test(long, needs(NETWORK))]
fn both_sides_of_a_partition_accept_writes_and_converge() {
    net::with_private_network(|net| {
        let mut scenario = start_scenario_in_network(net, 4);
        scenario.add_extra_key("both");
        net.split(&[0, 1], &[2, 3]);
        for (via, value) in [(0, "one side"), (2, "the other")] {
            // Any two nodes can meet W for any key, whichever nodes are its primaries.
            eventually("a write on each side", || {
                let put = ["put", "both", value, "--blind", "--w", "2"];
                run(scenario.cluster.kvctl_via(via, &put)).status.success().then_some(())
            });
        }
        scenario.run_operations(800);
        net.heal();
        scenario.run_operations(200);
        eventually("both values to be readable after healing", || {
            let got =
                run(scenario.cluster.kvctl_via(3, &["get", "both", "--r", "3", "-o", "json"]));
            let got: serde_json::Value = serde_json::from_slice(&got.stdout).ok()?;
            (got["siblings"].as_array()?.len() >= 2).then_some(())
        });
        let report = scenario.finish();
        let kept = report.sloppy.stats_for("put");
        assert!(kept.ok > 50 * (kept.failed + kept.indeterminate), "{}", report.sloppy);
    });
}

#[test(long, needs(NETWORK))]
fn no_request_fails_during_one_way_packet_loss() {
    net::with_private_network(|net| {
        let scenario = start_scenario_in_network(net, 3);
        net.cut_one_way(0, 1);
        scenario.run_operations(1200);
        net.heal();
        scenario.run_operations(200);
        assert_no_failed_requests(&scenario.finish());
    });
}

#[test(long, needs(NETWORK))]
fn cluster_converges_after_a_partition_bridged_by_one_node() {
    net::with_private_network(|net| {
        let scenario = start_scenario_in_network(net, 5);
        net.split(&[0, 1], &[3, 4]);
        scenario.run_operations(800);
        net.heal();
        scenario.run_operations(200);
        scenario.finish();
    });
}

#[test(long, needs(NETWORK))]
fn cluster_converges_after_20_percent_packet_loss() {
    net::with_private_network(|net| {
        let scenario = start_scenario_in_network(net, 3);
        net.set_packet_loss(20);
        scenario.run_operations(400);
        net.heal();
        scenario.run_operations(200);
        scenario.finish();
    });
}
