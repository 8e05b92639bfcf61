//! Injects faults into real clusters under load, and checks that they converge afterwards without
//! losing data.

use tests::eventually;
use tests::net::{self, Net};
use tests::process::{run, run_ok, to_string_lossy};
use tests::scenario::Scenario;

#[test(slow)]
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
