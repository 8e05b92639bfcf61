//! Tests the procedures in `docs/operations/failures.md` and the changes that are forced without a
//! majority, through kvctl.

use proto::v1::OpsAction;
use serde_json::Value;
use std::process::Output;
use std::time::Duration;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::scenario::configure_fast_repair;
use tests::topology::{
    assert_all_present, assert_exit_code, control_transfers, format_test_key, get,
    parse_json_output, put, put_all,
};
use tests::{assert_throughout, eventually};

const KEYS: usize = 30;

/// Runs a command against the node at `via`.
fn try_kvctl(cluster: &Cluster, via: usize, command: &str) -> Output {
    run(cluster.kvctl_via(via, &Vec::from_iter(command.split(' '))))
}

fn kvctl(cluster: &Cluster, via: usize, command: &str) -> String {
    to_string_lossy(&run_ok(cluster.kvctl_via(via, &Vec::from_iter(command.split(' ')))))
}

fn show(cluster: &Cluster, via: usize, command: &str) -> Value {
    parse_json_output(kvctl(cluster, via, &format!("{command} -o json")).as_bytes())["data"].take()
}

fn wait_for_status(cluster: &Cluster, via: usize, text: &str) -> String {
    eventually(&format!("the status to contain {text:?}"), || {
        Some(kvctl(cluster, via, "status")).filter(|status| status.contains(text))
    })
}

fn wait_until_healthy(cluster: &Cluster, via: usize) {
    kvctl(cluster, via, "check --require healthy,no-ops,ring-agreed --wait --timeout 90s");
}

/// Starts three nodes, and kills all but n1.
fn start_with_lone_survivor(prepare: impl FnOnce(&Cluster)) -> Cluster {
    let mut cluster = Cluster::start_with(3, configure_fast_repair);
    prepare(&cluster);
    wait_until_healthy(&cluster, 0);
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.wait_until_up(0, &["n1"]);
    cluster
}

/// Stops n1, and starts n2 and n3.
fn switch_to_majority(cluster: &mut Cluster) {
    cluster.nodes[0].kill();
    cluster.nodes[1..].iter_mut().for_each(|node| node.start());
    (1..3).for_each(|via| cluster.wait_until_up(via, &["n2", "n3"]));
}

#[test]
fn op_id_is_rejected_for_a_different_change_and_accepted_for_a_rerun() {
    let cluster = Cluster::start(4);
    let first = "quorum set --r 3 --op-id deploy --yes";
    kvctl(&cluster, 0, first);
    let reused = try_kvctl(&cluster, 1, "nodes remove n4 --op-id deploy --yes");
    assert_exit_code(&reused, 8);
    assert!(to_string_lossy(&reused.stderr).contains("already used"));
    kvctl(&cluster, 1, first);

    let (topology, plan) = (cluster.dir().join("topology.toml"), cluster.dir().join("plan.json"));
    let (topology, plan) = (topology.to_str().unwrap(), plan.to_str().unwrap());
    let nodes = cluster
        .nodes
        .iter()
        .map(|node| format!("[[nodes]]\nname = {:?}\naddress = {:?}\n", node.name, node.address));
    let keyspace = "[[keyspaces]]\nname = \"default\"\nn = 3\nr = 1\nw = 3\n";
    std::fs::write(topology, String::from_iter(nodes) + keyspace).unwrap();
    kvctl(&cluster, 0, &format!("plan create --file {topology} --out {plan}"));
    assert_exit_code(
        &try_kvctl(&cluster, 0, &format!("plan apply {plan} --op-id deploy --yes")),
        8,
    );
    let apply = format!("plan apply {plan} --op-id pipeline --yes");
    let op = show(&cluster, 0, &apply)["op"].take();
    assert_eq!(show(&cluster, 0, &apply)["op"], op);
    kvctl(&cluster, 0, &format!("plan create --file {topology} --out {plan}"));
    assert_eq!(show(&cluster, 0, &apply)["op"], op, "the plan is now empty");
}

#[test(slow)]
fn wiped_node_recovers_the_partitions_that_a_dead_node_does_not_share() {
    let mut cluster = Cluster::start_with(5, configure_fast_repair);
    kvctl(&cluster, 0, "keyspaces create strict --mode strict");
    kvctl(&cluster, 0, "keyspaces create locks --mode linearizable");
    let client = cluster.client(0);
    ["strict", "locks"].iter().for_each(|name| put_all(&cluster, &client, name, KEYS, "v"));
    let list_keys = |keyspace: &str, replicas: &[&str]| {
        let keys = Vec::from_iter((0..KEYS).map(format_test_key).filter(|key| {
            let located = kvctl(&cluster, 0, &format!("locate {key} -k {keyspace} -o name"));
            let primaries = Vec::from_iter(located.lines().take(3));
            replicas.iter().all(|name| primaries.contains(name)) && !primaries.contains(&"n5")
        }));
        assert!(!keys.is_empty());
        keys
    };
    let (strict, locks) = (list_keys("strict", &["n2"]), list_keys("locks", &["n2", "n3"]));
    cluster.nodes[4].kill();
    cluster.nodes[1].kill();
    std::fs::remove_dir_all(cluster.nodes[1].data_dir.join("store")).unwrap();
    cluster.nodes[1].start();
    for key in &strict {
        let values =
            eventually("n2 to count", || get(&cluster, &client, "strict", key, Some(3)).ok());
        assert_eq!(values.len(), 1);
    }
    let status = wait_for_status(&cluster, 0, "n2 needs n5 to recover");
    assert!(status.contains("nodes remove n5 --dead"), "{status}");
    for (name, cause) in [("n2", "is still recovering"), ("n5", "n5: ")] {
        let refused = try_kvctl(&cluster, 0, &format!("nodes acknowledge-loss n1 {name} --yes"));
        assert_exit_code(&refused, 8);
        assert!(to_string_lossy(&refused.stderr).contains(cause), "{refused:?}");
    }
    cluster.nodes[2].kill();
    for key in &locks {
        let values = eventually("n2 to vote", || get(&cluster, &client, "locks", key, None).ok());
        assert_eq!(values.len(), 1);
    }
    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3", "n4"]);
    kvctl(&cluster, 0, "nodes remove n5 --dead --force=data-loss,second-majority --yes");
    cluster.take_node("n5");
    kvctl(&cluster, 0, "check --require no-ops,ring-agreed --wait --timeout 90s");

    // A write could have reached only n2 and n5. The nodes that copy from n2 inherit its warning.
    wait_for_status(&cluster, 0, "keys may be missing on");
    let warned = kvctl(&cluster, 0, "nodes acknowledge-loss n1 n2 n3 n4 --yes -o name");
    assert!(warned.contains("n2\n"), "{warned}");
    wait_until_healthy(&cluster, 0);
    assert_all_present(&cluster, "strict", KEYS, "v", 3);
}

#[test(long)]
fn sloppy_puts_succeed_while_all_joining_nodes_are_down() {
    let mut cluster = Cluster::start_with(3, configure_fast_repair);
    let client = cluster.client(0);
    control_transfers(&cluster, &client, OpsAction::Pause);
    (0..3).for_each(|_| _ = cluster.start_spare_node());
    let joining = cluster.nodes[3..].iter().map(|node| format!("{}={}", node.name, node.address));
    kvctl(&cluster, 0, &format!("nodes add {} --yes --no-wait", Vec::from_iter(joining).join(" ")));
    cluster.wait_until_up(0, &["n1", "n2", "n3", "n4", "n5", "n6"]);
    // A frozen node is not known to be down until a request to it is overdue.
    cluster.nodes[3].kill();
    cluster.nodes[4..].iter().for_each(|node| node.signal(rustix::process::Signal::STOP));
    for key in (0..KEYS).map(format_test_key) {
        put(&cluster, &client, "default", &key, b"v".to_vec(), None).unwrap();
        assert_eq!(get(&cluster, &client, "default", &key, None).unwrap().len(), 1);
    }
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    assert!(kvctl(&cluster, 0, "status").contains("reads ok, writes ok"));
}

#[test]
fn advice_after_the_loss_of_a_majority_ends_in_a_serving_cluster() {
    let cluster = start_with_lone_survivor(|cluster| {
        kvctl(cluster, 0, "keyspaces create locks --mode linearizable");
        put(cluster, &cluster.client(0), "default", "key", b"v".to_vec(), Some(3)).unwrap();
    });
    wait_for_status(&cluster, 0, "nodes remove n2 n3 --dead --dry-run");
    let plan = kvctl(&cluster, 0, "nodes remove n2 n3 --dead --dry-run");
    assert!(plan.contains("will be lost") && plan.contains("to 1 replica"), "{plan}");
    let mut command = "nodes remove n2 n3 --dead --yes".to_owned();
    for force in ["--force=data-loss,second-majority", "--force=minority"] {
        let refused = try_kvctl(&cluster, 0, &command);
        assert_exit_code(&refused, 8);
        assert!(to_string_lossy(&refused.stderr).contains(force));
        command += &format!(" {force}");
    }
    kvctl(&cluster, 0, &command);
    wait_until_healthy(&cluster, 0);
    assert_eq!(kvctl(&cluster, 0, "get key").trim(), "v");
    ["default", "locks"]
        .iter()
        .for_each(|name| put_all(&cluster, &cluster.client(0), name, KEYS, "v"));
}

#[test(long)]
fn provisional_quorums_serve_at_once_and_yield_to_a_later_decision() {
    let mut cluster = start_with_lone_survivor(|cluster| {
        kvctl(cluster, 0, "keyspaces create strict --mode strict");
    });
    assert_exit_code(&try_kvctl(&cluster, 0, "put key v -k strict"), 5);
    let lower = "quorum set -k strict --r 1 --w 1 --force=minority";
    assert!(kvctl(&cluster, 0, &format!("{lower} --dry-run")).contains("overlap is suspended"));
    kvctl(&cluster, 0, &format!("{lower} --op-id lower --yes --no-wait"));
    kvctl(&cluster, 0, "put key v -k strict");
    assert_eq!(kvctl(&cluster, 0, "get key -k strict").trim(), "v");
    assert_eq!(kvctl(&cluster, 0, "ls -k strict -o name").trim(), "key");
    assert_eq!(show(&cluster, 0, "quorum show -k strict")["now"]["puts_fail"], 0);

    switch_to_majority(&mut cluster);
    kvctl(&cluster, 1, "quorum set -k strict --r 3 --yes");
    cluster.nodes[0].start();
    assert_exit_code(&try_kvctl(&cluster, 0, "ops wait lower --timeout 90s"), 11);
    let quorum = show(&cluster, 0, "quorum show -k strict")["now"].take();
    assert!(quorum["r"] == 3 && quorum["w"] == 2, "{quorum}");
}

#[test(long)]
fn removed_node_is_not_advised_to_form_a_second_cluster() {
    let mut cluster = start_with_lone_survivor(|_| ());
    let forces = "--dead --force=data-loss,minority --yes";
    kvctl(&cluster, 0, &format!("nodes remove n2 n3 {forces}"));
    cluster.nodes[1].start();
    wait_for_status(&cluster, 1, "stop this node");
    assert_exit_code(&try_kvctl(&cluster, 1, &format!("nodes remove n1 n3 {forces}")), 8);
}

#[test(long)]
fn provisional_truncation_needs_a_command_that_is_still_waiting() {
    let mut cluster = start_with_lone_survivor(|_| ());
    let truncate = "keyspaces truncate default --force=data-loss,minority --op-id wipe --yes";
    assert_exit_code(&try_kvctl(&cluster, 0, &format!("{truncate} --timeout 2s")), 7);
    switch_to_majority(&mut cluster);
    kvctl(&cluster, 1, "put later v");
    cluster.nodes[0].start();
    wait_for_status(&cluster, 1, "this change needs confirmation");
    assert_throughout(Duration::from_secs(5), || {
        assert_eq!(show(&cluster, 0, "ops show wipe")["state"], "running");
    });
    kvctl(&cluster, 1, "quorum set --r 3 --yes");
    assert_eq!(kvctl(&cluster, 1, "get later").trim(), "v");
    let unconfirmed = "keyspaces truncate default --op-id wipe --yes";
    assert_exit_code(&try_kvctl(&cluster, 2, unconfirmed), 8);
    kvctl(&cluster, 2, truncate);
    assert_exit_code(&try_kvctl(&cluster, 1, "get later"), 3);
}

/// Makes n1 miss `changes`, loses n2, and replaces it through n1 while n3 is down. Then restarts n3.
fn split_cluster(changes: &[&str]) -> Cluster {
    let mut cluster = Cluster::start_with(3, configure_fast_repair);
    cluster.nodes[0].kill();
    cluster.wait_until_up(1, &["n2", "n3"]);
    changes.iter().for_each(|change| _ = kvctl(&cluster, 1, change));
    put_all(&cluster, &cluster.client(1), "default", KEYS, "v");
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.nodes[0].start();
    let spare = cluster.start_spare_node();
    cluster.wait_until_up(0, &["n1"]);
    let replace = format!("nodes replace n2 --dead --with n4={}", cluster.nodes[spare].address);
    let plan = kvctl(&cluster, 0, &format!("{replace} --dry-run"));
    assert!(plan.contains("does not remove n3"), "{plan}");
    kvctl(&cluster, 0, &format!("{replace} --force=data-loss,minority --yes --no-wait"));
    cluster.take_node("n2");
    cluster.nodes[1].start();
    cluster
}

#[test(long)]
fn node_that_a_forced_recovery_lists_rejoins_with_its_writes() {
    let changes = ["quorum set --r 1 --yes", "keyspaces create new", "put key v -k new"];
    let cluster = split_cluster(&changes);
    (0..3).for_each(|via| wait_until_healthy(&cluster, via));
    assert_all_present(&cluster, "default", KEYS, "v", 2);
    assert_eq!(kvctl(&cluster, 0, "get key -k new --r 3").trim(), "v");
    assert!(kvctl(&cluster, 1, "events").contains("R=1"), "the discarded change must be reported");
}

#[test(long)]
fn split_that_cannot_heal_is_resolved_without_losing_writes() {
    let changes = ["keyspaces create old", "keyspaces delete old --force=data-loss --yes"];
    let mut cluster = split_cluster(&changes);
    let advice = format!("--endpoint {} backup create", cluster.nodes[1].address);
    wait_for_status(&cluster, 1, "n3 cannot rejoin because its side has moved or deleted data");
    (0..2).for_each(|via| _ = wait_for_status(&cluster, via, &advice));
    let backup = cluster.dir().join("split-backup").display().to_string();
    assert_exit_code(&try_kvctl(&cluster, 1, &format!("backup create {backup} --timeout 2s")), 12);
    cluster.take_node("n3").kill();
    kvctl(&cluster, 0, "nodes remove n3 --dead --force=data-loss --yes");
    kvctl(
        &cluster,
        0,
        &format!("backup restore {backup} --force=incomplete --on-conflict sibling --yes"),
    );
    wait_until_healthy(&cluster, 0);
    assert_all_present(&cluster, "default", KEYS, "v", 2);
}
