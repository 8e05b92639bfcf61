//! Tests that kvctl can throttle, pause and resume data transfers without an operation's ID.

use super::plan_figures::{kvctl, kvctl_json};
use serde_json::json;
use tests::process::{Cluster, run, to_string_lossy};
use tests::topology::{assert_all_present, assert_exit_code, put_all, wait_until_settled};

const KEYS: usize = 300;

fn start_spare_member(cluster: &mut Cluster) -> String {
    let index = cluster.start_spare_node();
    format!("{}={}", cluster.nodes[index].name, cluster.nodes[index].address)
}

#[test(slow)]
fn join_replacement_and_removal_start_throttled_and_can_be_controlled() {
    let mut cluster = Cluster::start(3);
    let value = "v".repeat(10_000);
    put_all(&cluster, &cluster.client(0), "default", KEYS, &value);
    let [n4, n5] = [(); 2].map(|()| start_spare_member(&mut cluster));

    for change in [
        format!("nodes add {n4}"),
        format!("nodes replace n4 --with {n5}"),
        "nodes remove n5".into(),
    ] {
        let plan = kvctl_json(&cluster, &format!("{change} --throttle 1KiB/s --dry-run"));
        assert!(plan["duration_s"].as_u64().unwrap() > 500, "{plan}");
        let started = kvctl_json(&cluster, &format!("{change} --throttle 1KiB/s --yes --no-wait"));
        assert_eq!(started["throttle_bytes_per_second"], "1024");
        let id = started["op"].as_str().unwrap();
        // Without a limit, the transfer takes less than a second.
        assert_exit_code(&run(cluster.kvctl(&["ops", "wait", id, "--timeout", "3s"])), 7);

        for (command, state, limit) in [
            ("rebalance pause", "paused", json!("1024")),
            ("rebalance throttle 2KiB/s", "paused", json!("2048")),
            ("ops resume", "running", json!("2048")),
            ("ops pause", "paused", json!("2048")),
            ("ops throttle none", "paused", json!(null)),
        ] {
            kvctl(&cluster, command);
            let running = kvctl_json(&cluster, "rebalance status");
            assert_eq!(running.as_array().unwrap().len(), 1, "{running}");
            assert_eq!((&running[0]["op"], &running[0]["state"]), (&json!(id), &json!(state)));
            assert_eq!(running[0]["throttle_bytes_per_second"], limit, "{command}");
        }
        let other = kvctl(&cluster, "keyspaces set default --ttl 1h --throttle 9MiB/s --dry-run");
        assert!(other.contains(&format!("the rate limit also applies to {id}")), "{other}");

        kvctl(&cluster, "rebalance resume");
        kvctl(&cluster, &format!("ops wait {id}"));
        assert_eq!(kvctl_json(&cluster, "rebalance status"), json!([]));
        if !change.contains(" add ") {
            let gone = change.split(' ').nth(2).unwrap();
            assert!(cluster.take_node(gone).wait_for_exit().success());
        }
    }
    wait_until_settled(&cluster, "three members", |layout| layout.members.len() == 3);
    assert_all_present(&cluster, "default", KEYS, &value, 3);
}

#[test]
fn command_that_changes_nothing_leaves_no_pause_or_limit() {
    let mut cluster = Cluster::start(3);
    let plan_weight = |cluster: &Cluster| kvctl_json(cluster, "nodes set n1 --weight 2 --dry-run");
    let default_rate = plan_weight(&cluster)["bytes_per_second"].take();

    for command in [&["rebalance", "pause"][..], &["rebalance", "throttle", "1KiB/s"]] {
        assert_exit_code(&run(cluster.kvctl(command)), 3);
    }
    assert_exit_code(&run(cluster.kvctl(&["rebalance", "--dry-run", "resume"])), 2);
    kvctl(&cluster, "rebalance resume");
    assert!(!kvctl(&cluster, "quorum set --w 3 --dry-run").contains("paused"));

    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.wait_until_up(0, &["n1"]);
    let change = ["nodes", "set", "n1", "--weight", "2", "--throttle", "1KiB/s", "--yes"];
    let refused = run(cluster.kvctl(&change));
    assert!(to_string_lossy(&refused.stderr).contains("--force=minority"), "{refused:?}");
    assert_eq!(plan_weight(&cluster)["bytes_per_second"], default_rate);
}
