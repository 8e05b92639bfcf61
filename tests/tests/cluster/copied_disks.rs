//! Tests that a copy of a node's disk cannot displace the node, and that copies can form a separate
//! cluster.

use rustix::process::Signal;
use std::process::{Command, Output};
use tests::eventually;
use tests::process::{
    Cluster, Kvctl, Node, binary_path, reserve_address, run, run_ok, to_string_lossy,
};
use tests::snapshots::copy_node;
use tests::topology::{
    assert_all_present, assert_exit_code, fetch_layout_view, put_all, wait_until_all_up,
};

fn fetch_address_of_n2(cluster: &Cluster) -> String {
    let layout = fetch_layout_view(cluster, &cluster.client(0)).unwrap();
    layout.members.into_iter().find(|member| member.name == "n2").unwrap().address
}

fn wait_for_report(cluster: &Cluster, address: &str) {
    eventually("the status to report the copy", || {
        let status = to_string_lossy(&run(cluster.kvctl_via(0, &["status"])).stdout);
        let is_reported = status.contains(&format!("at {address} that claims to be n2"));
        (is_reported && status.contains("DEGRADED")).then_some(())
    });
    assert_eq!(fetch_address_of_n2(cluster), cluster.nodes[1].address);
}

fn assert_rejected(copy: &mut Node) {
    assert_eq!(copy.run_until_exit().code(), Some(2));
    assert!(copy.log().contains("this data directory is a copy of n"), "{}", copy.log());
}

#[test]
fn copy_of_a_running_node_is_rejected_until_an_operator_promotes_it() {
    let mut cluster = Cluster::start_tls_with(3, |_| {});
    put_all(&cluster, &cluster.client(0), "default", 10, "v");
    let mut copy = copy_node(&cluster, 1);
    assert_rejected(&mut copy);
    wait_for_report(&cluster, &copy.address);
    wait_until_all_up(&cluster);
    assert_all_present(&cluster, "default", 10, "v", 3);
    assert!(!cluster.nodes[1].log().contains("older copy"));

    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1", "n3"]);
    assert_rejected(&mut copy);
    let promote = ["nodes", "set", "n2", "--address", &copy.address, "--yes", "--no-wait"];
    run_ok(cluster.kvctl_via(0, &promote));
    copy.start();
    eventually("the cluster to be healthy", || {
        run(cluster.kvctl_via(0, &["check", "--require", "healthy"])).status.success().then_some(())
    });
}

#[test]
fn copy_that_advertises_the_address_of_its_original_is_rejected() {
    let cluster = Cluster::start(3);
    let mut copy = copy_node(&cluster, 1);
    wait_until_all_up(&cluster);
    copy.env.push(("KVD_ADVERTISE", cluster.nodes[1].address.clone()));
    assert_rejected(&mut copy);
    wait_for_report(&cluster, &cluster.nodes[1].address);
}

#[test]
fn copy_does_not_displace_a_paused_node() {
    let cluster = Cluster::start(3);
    let mut copy = copy_node(&cluster, 1);
    cluster.nodes[1].signal(Signal::STOP);
    cluster.wait_until_up(0, &["n1", "n3"]);
    copy.start();
    wait_for_report(&cluster, &copy.address);
    cluster.nodes[1].signal(Signal::CONT);
    assert_eq!(copy.wait_for_exit().code(), Some(2));
    wait_until_all_up(&cluster);
}

#[test]
fn old_copy_does_not_displace_a_stopped_node_but_the_node_itself_can_move() {
    let mut cluster = Cluster::start(3);
    let mut copy = copy_node(&cluster, 1);
    cluster.nodes[1].kill();
    cluster.nodes[1].start();
    wait_until_all_up(&cluster);
    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1", "n3"]);
    copy.start();
    wait_for_report(&cluster, &copy.address);
    copy.kill();
    cluster.nodes[1].address = reserve_address();
    cluster.nodes[1].start();
    wait_until_all_up(&cluster);
    // The peers can mark n2 up before the layout with its new address is committed.
    eventually("the layout to have n2's new address", || {
        (fetch_address_of_n2(&cluster) == cluster.nodes[1].address).then_some(())
    });
}

#[test]
fn suspected_copy_rejects_clients_until_it_is_accepted() {
    let mut cluster = Cluster::start(3);
    let mut copy = copy_node(&cluster, 1);
    cluster.nodes[1].kill();
    cluster.nodes[1].start();
    wait_until_all_up(&cluster);
    cluster.nodes[1].kill();
    copy.start();
    eventually("the rejection", || copy.log().contains("cannot confirm").then_some(()));
    cluster.nodes[1] = copy;
    let put = || run(cluster.kvctl_via(1, &["put", "k", "v", "--blind", "--w", "1"]));
    let error = to_string_lossy(&put().stderr);
    assert!(error.contains("this process may be a copy"), "{error}");
    let address = &cluster.nodes[1].address;
    run_ok(
        cluster.kvctl_via(0, &["nodes", "set", "n2", "--address", address, "--yes", "--no-wait"]),
    );
    eventually("the copy to accept a write", || put().status.success().then_some(()));
}

fn build_fork_command(node: &Node, members: &[String]) -> Command {
    let mut command = Command::new(binary_path("kvd"));
    command.args(["fork", "--name", "staging", "--data-dir"]).arg(&node.data_dir).args(members);
    command
}

fn fork(node: &Node, members: &[String]) -> Output {
    build_fork_command(node, members).arg("--force=irreversible").output().unwrap()
}

#[test]
fn fork_changes_nothing_unless_its_risk_is_named() {
    let mut cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&["put", "k", "v"]));
    let node = &mut cluster.nodes[0];
    node.stop();
    let read_identity = || std::fs::read(node.data_dir.join("identity.toml")).unwrap();
    let identity = read_identity();

    let output = build_fork_command(node, &[format!("n1={}", node.address)]).output().unwrap();

    assert_exit_code(&output, 1);
    assert!(to_string_lossy(&output.stderr).contains("add --force=irreversible"));
    assert_eq!(read_identity(), identity);
    node.start();
    assert_eq!(run_ok(cluster.kvctl(&["get", "k"])), b"v");
    assert!(!to_string_lossy(&run(cluster.kvctl(&["status"])).stdout).contains("staging"));
}

#[test]
fn forked_copies_form_a_separate_cluster() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "shared", "v", "--w", "3"]));
    let mut copies = [0, 1, 2].map(|position| copy_node(&cluster, position));
    assert_rejected(&mut copies[0]);
    let members = [0, 1, 2].map(|at| format!("n{}={}", at + 1, copies[at].address));
    assert!(to_string_lossy(&fork(&cluster.nodes[0], &members).stderr).contains("is locked"));
    assert!(to_string_lossy(&fork(&copies[0], &members[..2]).stderr).contains("n3 has no new"));
    for position in [0, 1, 2, 2] {
        assert_exit_code(&fork(&copies[position], &members), 0);
    }
    copies.iter_mut().for_each(Node::start);
    let staging = |args: &[&str]| Kvctl::new(cluster.dir(), &copies[0].address, args);
    eventually("the staging cluster to be healthy", || {
        run(staging(&["check", "--require", "healthy"])).status.success().then_some(())
    });
    assert!(to_string_lossy(&run_ok(staging(&["status"]))).contains("staging"));
    assert_eq!(run_ok(staging(&["get", "shared"])), b"v");
    run_ok(staging(&["put", "shared", "changed"]));
    run_ok(staging(&["quorum", "set", "--r", "1", "--yes"]));
    assert_eq!(run_ok(cluster.kvctl(&["get", "shared", "--r", "3"])), b"v");
    assert_eq!(fetch_address_of_n2(&cluster), cluster.nodes[1].address);
}
