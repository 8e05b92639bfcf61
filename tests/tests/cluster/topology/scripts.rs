//! Tests that a script can change the cluster while relying only on kvctl's exit codes.

use proto::v1::OpsAction;
use std::process::Output;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::scenario::configure_fast_repair;
use tests::topology::{
    assert_all_present, assert_exit_code, control_transfers, get_node_weight, parse_json_output,
    put_all, wait_until_settled,
};

#[test]
fn script_can_change_the_cluster_using_only_exit_codes() {
    let mut cluster = Cluster::start_with(3, configure_fast_repair);
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 40, "v");
    let new = cluster.start_spare_node();
    let joins = format!("n4={}", cluster.nodes[new].address);
    let add_it = ["nodes", "add", &joins, "--op-id", "deploy-1", "-o", "json"];
    let yes = ["--yes", "--timeout", "60s"];
    assert_exit_code(&run(cluster.kvctl_via(0, &add_it)), 9);
    let dry = run(cluster.kvctl_via(0, &[&add_it[..], &["--dry-run"]].concat()));
    assert_exit_code(&dry, 0);
    assert_eq!(parse_json_output(&dry.stdout)["schema"], "kvctl.plan/v1");
    let added = run(cluster.kvctl_via(0, &[&add_it[..], &yes].concat()));
    assert_exit_code(&added, 0);
    let added = parse_json_output(&added.stdout);
    assert_eq!(added["schema"], "kvctl.ops.show/v1");
    assert_eq!(
        (&added["data"]["state"], &added["data"]["op_id"]),
        (&"done".into(), &"deploy-1".into())
    );
    // Repeat the same job through another node.
    let again = run(cluster.kvctl_via(2, &[&add_it[..], &yes].concat()));
    assert_exit_code(&again, 0);
    assert_eq!(parse_json_output(&again.stdout)["data"]["op"], added["data"]["op"]);
    let waits = ["nodes", "wait", "n4", "--for", "in-sync", "--timeout", "60s"];
    assert_exit_code(&run(cluster.kvctl(&waits)), 0);
    let gate = ["check", "--require", "healthy,no-ops,ring-agreed", "--wait", "--timeout", "60s"];
    assert_exit_code(&run(cluster.kvctl(&gate)), 0);

    // A stalled operation. A pause applies to the next transfers only once every node knows that
    // the layout has settled.
    let settled = || {
        for via in 0..cluster.nodes.len() {
            let check = ["check", "--require", "no-ops", "--wait", "--timeout", "60s"];
            assert_exit_code(&run(cluster.kvctl_via(via, &check)), 0);
        }
    };
    settled();
    control_transfers(&cluster, &client, OpsAction::Pause);
    let set = ["nodes", "set", "n1", "--weight", "3", "--op-id", "deploy-2", "-o", "json", "--yes"];
    let late = run(cluster.kvctl(&[&set[..], &["--timeout", "2s"]].concat()));
    assert_exit_code(&late, 7);
    assert_eq!(parse_json_output(&late.last_stderr_line())["error"]["code"], "WAIT_TIMED_OUT");
    let stalls = ["ops", "wait", "deploy-2", "--stall-timeout", "1s", "-o", "json"];
    let stalled = run(cluster.kvctl(&stalls));
    assert_exit_code(&stalled, 7);
    assert_eq!(parse_json_output(&stalled.last_stderr_line())["error"]["code"], "WAIT_STALLED");
    assert_exit_code(&run(cluster.kvctl(&["check", "--require", "no-ops"])), 11);
    // Transfers are paused, so every view must report the same progress.
    let progress = |args: &[&str], at: &str| {
        let output = parse_json_output(&run_ok(cluster.kvctl(&[args, &["-o", "json"]].concat())));
        output.pointer(at).and_then(|op| op["progress_ratio"].as_f64()).unwrap()
    };
    let shown = progress(&["ops", "show", "deploy-2"], "/data");
    assert!(shown < 1.0);
    assert_eq!(progress(&["ops", "list"], "/data/0"), shown);
    assert_eq!(progress(&["status"], "/data/ops/0"), shown);
    run_ok(cluster.kvctl(&["ops", "resume", "deploy-2"]));
    assert_exit_code(&run(cluster.kvctl(&["ops", "wait", "deploy-2", "--timeout", "60s"])), 0);
    assert_exit_code(&run(cluster.kvctl(&[&set[..], &["--timeout", "60s"]].concat())), 0);

    // A cancelled operation.
    settled();
    control_transfers(&cluster, &client, OpsAction::Pause);
    let set = ["nodes", "set", "n2", "--weight", "5", "--op-id", "deploy-3", "--no-wait", "--yes"];
    let started = run(cluster.kvctl(&set));
    assert_exit_code(&started, 0);
    let id = to_string_lossy(&started.stdout).trim().to_owned();
    let cancel = ["ops", "cancel", "deploy-3", "--op-id", "back", "--yes", "--no-wait"];
    assert_exit_code(&run(cluster.kvctl(&cancel)), 0);
    let status = parse_json_output(&run_ok(cluster.kvctl(&["status", "-o", "json"])));
    let in_progress = status["data"]["ops"].as_array().unwrap();
    assert!(
        in_progress.iter().all(|op| op["op"] != id.as_str()),
        "a cancelled operation must not be listed: {in_progress:#?}"
    );
    // The cancellation completes without a resume, although the operation was paused.
    assert_exit_code(&run(cluster.kvctl(&["ops", "wait", "back", "--timeout", "60s"])), 0);
    assert_exit_code(&run(cluster.kvctl(&["ops", "wait", "deploy-3", "--timeout", "60s"])), 11);
    wait_until_settled(&cluster, "n2 at its original weight", |layout| {
        get_node_weight(layout, "n2") == 1
    });
    assert_exit_code(&run(cluster.kvctl(&["ops", "cancel", "deploy-2", "--yes"])), 8);
    assert_all_present(&cluster, "default", 40, "v", 3);
}

/// An extension trait for reading the last line of a command's standard error. With JSON output,
/// that line contains the error document.
trait OutputExt {
    fn last_stderr_line(&self) -> Vec<u8>;
}

impl OutputExt for Output {
    fn last_stderr_line(&self) -> Vec<u8> {
        to_string_lossy(&self.stderr).lines().last().unwrap_or_default().as_bytes().to_vec()
    }
}
