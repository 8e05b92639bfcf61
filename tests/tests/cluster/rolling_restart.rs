//! Tests `kvctl nodes restart` on real processes.

use rustix::process::Signal;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};
use tests::eventually;
use tests::net::with_private_network;
use tests::process::{Cluster, Kvctl, binary_path, run, run_ok, to_string_lossy};
use tests::requirements::old_release_path;
use tests::topology::{assert_exit_code, parse_json_output, wait_until_protocol_level_active};

/// Asks the test to restart the node, and returns before the old process has stopped.
const REQUEST: &str = r#"touch "$REQUESTS/$KVD_NODE_NAME.restart""#;

/// Runs a rolling restart while acting as the nodes' supervisor. Returns the restarted nodes in order.
fn supervise(cluster: &mut Cluster, flags: &[&str], command: &str) -> (Output, String) {
    let dir = cluster.dir().to_owned();
    let kvctl = cluster
        .kvctl(&[&["nodes", "restart", "--yes", "--exec", command], flags].concat())
        .with_env("REQUESTS", dir.to_str().unwrap());
    let kvctl = thread::spawn(|| run(kvctl));
    let mut restarted = Vec::new();
    while let Some(at) = eventually("a restart request or the end", || {
        let requested = cluster
            .nodes
            .iter()
            .position(|node| fs::remove_file(dir.join(format!("{}.restart", node.name))).is_ok());
        (requested.is_some() || kvctl.is_finished()).then_some(requested)
    }) {
        let rival =
            run(cluster
                .kvctl_via(at, &["nodes", "restart", "--resume", "--yes", "--exec", "false"]));
        assert_exit_code(&rival, 4);
        cluster.nodes[at].stop();
        cluster.nodes[at].start();
        restarted.push(cluster.nodes[at].name.clone());
    }
    (kvctl.join().unwrap(), restarted.join(" "))
}

/// Writes and verifies values until `stop` is set. Any failed request panics.
async fn run_checked_load(endpoints: Vec<String>, stop: Arc<AtomicBool>) -> i64 {
    let client = kvd_client::Client::connect(endpoints).await.unwrap();
    let (strict, counters) = (client.keyspace("strict"), client.keyspace("counters"));
    let mut rounds = 0;
    while !stop.load(Ordering::Relaxed) {
        let key = rounds.to_string();
        strict.put(&key, key.clone()).await.unwrap();
        assert_eq!(strict.get(&key).await.unwrap().value().unwrap().unwrap(), &key);
        assert_eq!(counters.incr((rounds % 8).to_string(), 1).await.unwrap(), rounds / 8 + 1);
        rounds += 1;
    }
    rounds
}

#[test(slow)]
fn restart_stops_at_a_failure_and_resumes_without_a_failed_request() {
    let mut cluster = Cluster::start(3);
    wait_until_protocol_level_active(&cluster);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    run_ok(cluster.kvctl(&["keyspaces", "create", "counters", "--mode", "linearizable"]));
    eventually("re-replication to be enabled", || {
        run(cluster.kvctl(&["cluster", "set", "--out-after", "1m", "--yes"]))
            .status
            .success()
            .then_some(())
    });
    let (runtime, stop) =
        (tokio::runtime::Runtime::new().unwrap(), Arc::new(AtomicBool::new(false)));
    let load = runtime.spawn(run_checked_load(
        cluster.nodes.iter().map(|it| it.address.clone()).collect(),
        Arc::clone(&stop),
    ));
    let status = |cluster: &Cluster| to_string_lossy(&run_ok(cluster.kvctl_via(1, &["status"])));

    let (output, restarted) =
        supervise(&mut cluster, &["--all"], &format!("[ $KVD_NODE_NAME != n2 ] && {REQUEST}"));
    assert_exit_code(&output, 12);
    assert_eq!(restarted, "n1");
    let text = status(&cluster);
    assert!(text.contains("n2 is on a maintenance hold") && !text.contains("drained"), "{text}");
    assert_exit_code(&supervise(&mut cluster, &["--all"], REQUEST).0, 4);

    // An interrupted run leaves the node drained.
    assert!(!supervise(&mut cluster, &["--resume"], "kill -KILL $PPID").0.status.success());
    let (output, _) = supervise(&mut cluster, &["--resume", "--timeout", "5s"], "true");
    assert_exit_code(&output, 7);
    assert!(
        to_string_lossy(&output.stderr).contains("the old process of n2 is still running"),
        "{output:?}"
    );

    eventually("n2 to be undrained", || (!status(&cluster).contains("drained")).then_some(()));
    let (output, restarted) = supervise(&mut cluster, &["--resume"], REQUEST);
    assert_exit_code(&output, 0);
    assert_eq!(restarted, "n2 n3");
    eventually("the holds to be released", || (!status(&cluster).contains("hold")).then_some(()));
    stop.store(true, Ordering::Relaxed);
    assert!(runtime.block_on(load).unwrap() > 8);
}

#[test]
fn restart_of_all_nodes_is_partial_if_one_is_down() {
    let mut cluster = Cluster::start_blank(3).init_with(&["--n", "3", "--r", "1", "--w", "1"]);
    cluster.nodes[2].kill();
    // A node that is only suspect is not skipped.
    for via in [0, 1] {
        eventually("n3 to be down", || {
            let shown = run(cluster.kvctl_via(via, &["nodes", "show", "n3", "-o", "json"]));
            (parse_json_output(&shown.stdout)["data"]["state"] == "down").then_some(())
        });
    }
    let (output, restarted) = supervise(&mut cluster, &["--all"], REQUEST);
    assert_exit_code(&output, 12);
    assert!(restarted.contains("n1") && restarted.contains("n2"), "{restarted}");
}

#[test(long)]
fn dead_node_blocks_only_the_nodes_that_its_partitions_need() {
    let mut cluster = Cluster::start_blank(5).init_with(&["--zone", "a,a,a,b,c"]);
    let topology = cluster.dir().join("topology.toml");
    fs::write(&topology, "spread = 9").unwrap();
    assert_exit_code(
        &run(cluster.kvctl(&["plan", "diff", "--file", topology.to_str().unwrap()])),
        8,
    );
    tests::topology::apply_changes(
        &cluster,
        &cluster.client(0),
        vec![tests::topology::make_zone_spread_change(3)],
    );
    run_ok(cluster.kvctl(&[
        "check",
        "--require",
        "no-ops,zone-spread",
        "--wait",
        "--timeout",
        "60s",
    ]));
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2", "n4", "n5"]);
    let (output, restarted) =
        supervise(&mut cluster, &["--all", "--by-zone", "--dry-run", "-o", "json"], REQUEST);
    assert_exit_code(&output, 11);
    let nodes = parse_json_output(&output.stdout)["data"].clone();
    let states =
        Vec::from_iter(nodes.as_array().unwrap().iter().map(|it| it["state"].as_str().unwrap()));
    assert_eq!(
        (states.join(" ").as_str(), restarted.as_str()),
        ("skipped ready ready blocked blocked", "")
    );
    assert_exit_code(&supervise(&mut cluster, &["n4", "--timeout", "1s"], "false").0, 7);
    let (output, restarted) = supervise(&mut cluster, &["n1", "n2", "--by-zone"], REQUEST);
    assert_exit_code(&output, 0);
    assert!(["n1 n2", "n2 n1"].contains(&restarted.as_str()));
}

/// Builds a restart command that connects to the node at index `via`. Each node has its own state
/// file, as if the commands ran on different machines.
fn restart_via(cluster: &Cluster, via: usize, flags: &[&str], command: &str) -> Kvctl {
    let state = cluster.dir().join(format!("state-{via}.json"));
    let args = ["nodes", "restart", "--yes", "--state-file", state.to_str().unwrap(), "--exec"];
    cluster
        .kvctl_via(via, &[&args[..], &[command], flags].concat())
        .with_env("REQUESTS", cluster.dir().to_str().unwrap())
}

/// Removes the pending restart requests, and returns the indexes of their nodes.
fn take_requests(cluster: &Cluster) -> Vec<usize> {
    let path = |at: &usize| cluster.dir().join(format!("{}.restart", cluster.nodes[*at].name));
    Vec::from_iter((0..cluster.nodes.len()).filter(|at| fs::remove_file(path(at)).is_ok()))
}

#[test(long)]
fn concurrent_commands_stop_one_node_at_a_time() {
    let mut cluster = Cluster::start(3);
    let commands = [(0, "n1"), (1, "n2"), (2, "n3")].map(|(via, node)| {
        let kvctl = restart_via(&cluster, via, &[node], REQUEST);
        thread::spawn(|| run(kvctl))
    });
    for _ in 0..commands.len() {
        let requests = eventually("a restart request", || {
            Some(take_requests(&cluster)).filter(|requests| !requests.is_empty())
        });
        cluster.nodes[requests[0]].stop();
        assert_eq!((requests.len(), take_requests(&cluster)), (1, Vec::new()));
        cluster.nodes[requests[0]].start();
    }
    commands.into_iter().for_each(|kvctl| assert_exit_code(&kvctl.join().unwrap(), 0));
}

#[test(long)]
fn reservation_is_renewed_survives_restarts_and_expires() {
    let mut cluster = Cluster::start(3);
    let assert_is_blocked = |cluster: &Cluster, timeout| {
        let rival = run(restart_via(cluster, 1, &["n2", "--timeout", timeout], "false"));
        assert_exit_code(&rival, 7);
        let error = to_string_lossy(&rival.stderr);
        assert!(error.contains("reserved for the restart of n1 by "), "{error}");
    };
    // The command runs until the test removes its request, and then kills kvctl.
    let request = cluster.dir().join("n1.restart");
    let command = format!(
        r#"{REQUEST}; while [ -e "$REQUESTS/n1.restart" ]; do sleep 0.1; done; kill -KILL $PPID"#
    );
    let kvctl = restart_via(&cluster, 0, &["n1"], &command);
    let kvctl = thread::spawn(|| run(kvctl));
    eventually("the restart request", || request.exists().then_some(()));
    // The restart undrains n1, so from here on, only the reservation blocks the rival.
    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    let status = |cluster: &Cluster| to_string_lossy(&run_ok(cluster.kvctl_via(2, &["status"])));
    assert!(status(&cluster).contains("reserved for the restart of n1"), "{}", status(&cluster));
    assert_is_blocked(&cluster, "40s"); // longer than an unrenewed reservation lasts

    fs::remove_file(request).unwrap();
    assert!(!kvctl.join().unwrap().status.success());
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start());
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    assert_is_blocked(&cluster, "5s");
    assert_exit_code(&run(restart_via(&cluster, 1, &["n2", "--timeout", "2m"], "false")), 12);
    eventually("the release", || (!status(&cluster).contains("reserved")).then_some(()));
}

#[test]
fn drained_node_does_not_count_as_available() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["nodes", "drain", "n1", "--yes"]));
    let check = |node: &str| {
        let rule = format!("safe-to-stop:{node}");
        run(cluster.kvctl_via(2, &["check", "--require", &rule])).status.code()
    };
    assert_eq!(["n1", "n2", "n3"].map(check), [Some(0), Some(11), Some(11)]);
    assert_exit_code(&run(restart_via(&cluster, 2, &["n1", "--dry-run"], "false")), 0);
    assert_exit_code(&run(restart_via(&cluster, 2, &["n2", "--dry-run"], "false")), 11);
}

#[test(long)]
fn restart_resumes_after_a_named_node_has_left() {
    let cluster = Cluster::start(4);
    wait_until_protocol_level_active(&cluster);
    assert_exit_code(&run(restart_via(&cluster, 0, &["n4"], "false")), 12);
    run_ok(cluster.kvctl(&["nodes", "remove", "n4", "--yes"]));
    run_ok(cluster.kvctl(&["nodes", "wait", "n4", "--for", "left", "--timeout", "60s"]));
    assert_exit_code(&run(restart_via(&cluster, 0, &["n4", "--resume"], "false")), 0);
    assert_exit_code(&run(restart_via(&cluster, 0, &["n4"], "false")), 3);
}

/// Asserts the exit code of both safety checks for n2, with kvctl connected to n1.
fn assert_checks_of_n2_exit_with(cluster: &Cluster, code: i32) {
    assert_exit_code(&run(cluster.kvctl_via(0, &["check", "--require", "safe-to-stop:n2"])), code);
    assert_exit_code(&run(restart_via(cluster, 0, &["n2", "--dry-run"], "false")), code);
}

#[test(long)]
fn restarted_node_does_not_treat_its_peers_as_stopped() {
    let mut cluster = Cluster::start_blank(11).init_with(&["--mode", "strict", "--w", "3"]);
    wait_until_protocol_level_active(&cluster);
    for full_mesh_max in ["11", "9"] {
        run_ok(cluster.kvctl(&["cluster", "set", "--full-mesh-max", full_mesh_max, "--yes"]));
        run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait", "--timeout", "60s"]));
        cluster.nodes[0].kill();
        cluster.nodes[0].start();
        assert_checks_of_n2_exit_with(&cluster, 11);
    }
}

#[test(long)]
fn unreachable_majority_counts_as_stopped_only_if_it_refuses_connections() {
    let mut cluster = Cluster::start(3);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    cluster.nodes[1..].iter().for_each(|node| node.signal(Signal::STOP));
    cluster.wait_until_up(0, &["n1"]);
    assert_checks_of_n2_exit_with(&cluster, 11);
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    assert_checks_of_n2_exit_with(&cluster, 0);
}

#[test(long)]
fn unreachable_node_is_not_safe_to_stop_if_the_other_side_may_need_it() {
    let cluster = Cluster::start_blank(3).init_with(&["--r", "1", "--w", "1"]);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    cluster.nodes[1].signal(Signal::STOP);
    cluster.wait_until_up(0, &["n1", "n3"]);
    assert_checks_of_n2_exit_with(&cluster, 0);
    cluster.nodes[2].signal(Signal::STOP);
    cluster.wait_until_up(0, &["n1"]);
    assert_checks_of_n2_exit_with(&cluster, 11);
}

#[test(long, needs(NETWORK))]
fn node_behind_a_rejecting_firewall_is_down_only_once_it_has_stopped() {
    with_private_network(|net| {
        let mut cluster = net.start_cluster(3);
        cluster.wait_until_up(0, &["n1", "n2", "n3"]);
        net.reject_between(&[0], &[1, 2]);
        cluster.wait_until_up(0, &["n1"]);
        assert_checks_of_n2_exit_with(&cluster, 11);

        // A node that rejects kvctl's requests is still running.
        let (token, access) = (cluster.dir().join("token"), cluster.dir().join("access.toml"));
        let mut create = Command::new(binary_path("kvd"));
        create.args(["token", "create", "ops", "--grant", "*=admin", "--out"]).arg(token);
        fs::write(&access, create.output().unwrap().stdout).unwrap();
        cluster.nodes[1].kill();
        cluster.nodes[1].env.push(("KVD_INSECURE", "true".into()));
        cluster.nodes[1].env.push(("KVD_ACCESS", access.display().to_string()));
        cluster.nodes[1].start();
        assert_exit_code(&run(cluster.kvctl_via(1, &["status"])), 10);
        assert_checks_of_n2_exit_with(&cluster, 11);

        cluster.nodes[1].kill();
        assert_checks_of_n2_exit_with(&cluster, 0);
    });
}

#[test(long, needs(OLD_RELEASE))]
fn rolling_restart_upgrades_the_previous_release() {
    let mut cluster = Cluster::start_with(3, |node| node.program = Some(old_release_path()));
    run_ok(cluster.kvctl(&["nodes", "drain", "n1", "--yes"]));
    assert_exit_code(&run(restart_via(&cluster, 2, &["n2", "--dry-run"], "false")), 11);
    // The first restart keeps the previous release, and the second upgrades it.
    for _ in 0..2 {
        let (output, restarted) = supervise(&mut cluster, &["--all"], REQUEST);
        assert_exit_code(&output, 0);
        assert_eq!(restarted, "n1 n2 n3");
        cluster.nodes.iter_mut().for_each(|node| node.program = None);
    }
}
