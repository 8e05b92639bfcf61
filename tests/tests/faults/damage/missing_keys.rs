//! Losses that no replica can repair, which the status must report whatever their cause.

use super::injury::list_files;
use super::operator;
use super::scripted::{start_filled_cluster, wait_for_warning};
use crate::faults::lost_keys::{delete_segments, make_large_value};
use std::fs;
use tests::eventually;
use tests::process::{Cluster, Node, run, run_ok};
use tests::snapshots::{copy_dir, copy_node, roll_back};
use tests::topology::wait_until_all_up;

#[test]
fn missing_keys_make_backups_incomplete_and_outlast_the_damaged_node() {
    let (mut cluster, keys) = start_filled_cluster(&["--mode", "strict", "--n", "1"]);
    assert!(cluster.nodes[2].stop().success());
    fs::remove_dir_all(cluster.nodes[2].data_dir.join("store")).unwrap();
    cluster.nodes[2].start();
    wait_for_warning(&cluster, "keys may be missing on n3");
    let is_missing =
        |key: &String| run(cluster.kvctl(&["get", "-k", "data", key])).status.code() == Some(3);
    assert!(keys.iter().any(is_missing));

    let backups = cluster.dir().join("backups").display().to_string();
    assert_eq!(run(cluster.kvctl(&["backup", "create", &backups])).status.code(), Some(12));
    assert_eq!(run(cluster.kvctl(&["backup", "verify", &backups])).status.code(), Some(11));
    assert_eq!(run(cluster.kvctl(&["dump", "-k", "data"])).status.code(), Some(12));

    let mut replacement = Node::new(cluster.dir(), "n4");
    replacement.start();
    let with = format!("n4={}", replacement.address);
    run_ok(cluster.kvctl(&["nodes", "replace", "n3", "--with", &with, "--yes"]));
    wait_for_warning(&cluster, "keys may be missing on n4");
}

#[test]
fn only_replica_reports_missing_keys_if_its_store_is_outdated() {
    let mut cluster = lose_a_write_by_restoring_the_store();
    cluster.nodes[0].start();
    assert_only_replica_reports_the_loss(&cluster);
}

#[test]
fn only_replica_reports_missing_keys_if_its_identity_file_is_recreated() {
    let mut cluster = lose_a_write_by_restoring_the_store();
    fs::write(cluster.nodes[0].data_dir.join("identity.toml"), "").unwrap();
    operator::salvage(&cluster.nodes[0]);
    cluster.nodes[0].start();
    assert_only_replica_reports_the_loss(&cluster);
}

/// Releases up to 0.10 set the data-loss flag without recording its cause.
#[test]
fn only_replica_reports_missing_keys_if_an_earlier_release_flagged_a_loss() {
    let mut cluster = Cluster::start(1);
    assert!(cluster.nodes[0].stop().success());
    let identity = cluster.nodes[0].data_dir.join("identity.toml");
    fs::write(&identity, fs::read_to_string(&identity).unwrap() + "lost_data = true\n").unwrap();

    cluster.nodes[0].start();
    wait_for_warning(&cluster, "keys may be missing on n1");
}

/// Returns a stopped node whose `store/` predates the write of the key `lost`.
fn lose_a_write_by_restoring_the_store() -> Cluster {
    let mut cluster = Cluster::start(1);
    let (store, copy) = (cluster.nodes[0].data_dir.join("store"), cluster.dir().join("copy"));
    assert!(cluster.nodes[0].stop().success());
    copy_dir(&store, &copy);

    cluster.nodes[0].start();
    run_ok(cluster.kvctl(&["put", "lost", "value"]));
    assert!(cluster.nodes[0].stop().success());

    fs::remove_dir_all(&store).unwrap();
    fs::rename(&copy, &store).unwrap();
    cluster
}

fn assert_only_replica_reports_the_loss(cluster: &Cluster) {
    wait_for_warning(cluster, "keys may be missing on n1");
    assert_eq!(run(cluster.kvctl(&["get", "lost"])).status.code(), Some(3));
}

#[test]
fn wiped_node_reports_missing_keys_if_the_other_copy_was_on_a_dead_node() {
    let (mut cluster, _) = start_filled_cluster(&["--mode", "strict"]);
    write_to_two_nodes_and_kill_them(&mut cluster);
    fs::remove_dir_all(cluster.nodes[0].data_dir.join("store")).unwrap();

    start_n3_and_n1(&mut cluster);
    assert_loss_is_reported_after_replacing_n2(&cluster);
}

#[test]
fn rolled_back_node_reports_missing_keys_if_the_other_copy_was_on_a_dead_node() {
    let (mut cluster, _) = start_filled_cluster(&["--mode", "strict"]);
    let snapshot = copy_node(&cluster, 0);
    // Every peer records the later start, so n3 can detect the rollback without n2.
    restart_n1(&mut cluster);
    write_to_two_nodes_and_kill_them(&mut cluster);
    roll_back(&mut cluster.nodes[0], &snapshot);

    start_n3_and_n1(&mut cluster);
    assert_loss_is_reported_after_replacing_n2(&cluster);
}

#[test]
fn rolled_back_node_reports_missing_keys_after_it_failed_to_record_the_loss() {
    let (mut cluster, _) = start_filled_cluster(&["--mode", "strict"]);
    lose_a_write_by_rolling_back_the_wal(&mut cluster);
    cluster.nodes[0].start();

    // A directory in place of the temporary file keeps n1 from updating its identity file.
    let obstacle = cluster.nodes[0].data_dir.join("identity.toml.new");
    fs::create_dir(&obstacle).unwrap();
    cluster.nodes[2].start();
    eventually("the write to fail", || {
        cluster.nodes[0].log().contains("failed to write").then_some(())
    });

    fs::remove_dir(obstacle).unwrap();
    assert_loss_is_reported_after_replacing_n2(&cluster);
}

/// The node can list the keys of a missing segment, but not the keys that the snapshot lacks.
#[test]
fn missing_segment_does_not_hide_a_rollback() {
    for starts_alone_first in [false, true] {
        let (mut cluster, _) = start_filled_cluster(&["--mode", "strict"]);
        run_ok(cluster.kvctl(&["put", "-k", "data", "large", &"value".repeat(200), "--w", "3"]));
        restart_n1(&mut cluster);
        lose_a_write_by_rolling_back_the_wal(&mut cluster);

        let n1 = &mut cluster.nodes[0];
        let oldest_segment = list_files(&n1.data_dir, "log-").into_iter().min().unwrap();
        fs::remove_file(n1.data_dir.join(oldest_segment)).unwrap();
        if starts_alone_first {
            n1.start();
            assert!(n1.stop().success());
        }

        start_n3_and_n1(&mut cluster);
        assert!(cluster.nodes[0].log().contains("a WAL segment is missing"));
        assert_loss_is_reported_after_replacing_n2(&cluster);
    }
}

#[test]
fn key_that_reverts_because_its_other_copy_was_on_a_dead_node_is_reported() {
    let (mut cluster, _) = start_filled_cluster(&["--mode", "strict"]);
    run_ok(cluster.kvctl(&["put", "-k", "data", "key", "earlier", "--w", "3"]));
    assert!(cluster.nodes[2].stop().success());
    run_ok(cluster.kvctl(&["put", "-k", "data", "key", &make_large_value()]));
    cluster.nodes[1].kill();

    // After a restart, the value's segment is no longer replayed, so n1 can list its keys.
    assert!(cluster.nodes[0].stop().success());
    cluster.nodes[0].start();
    assert!(cluster.nodes[0].stop().success());
    delete_segments(&cluster.nodes[0].data_dir.join("store"));

    start_n3_and_n1(&mut cluster);
    let _replacement = replace_n2_as_dead(&cluster);
    let get = run_ok(cluster.kvctl(&["get", "-k", "data", "key", "--r", "3"]));
    assert_eq!(get, b"earlier");
    wait_for_warning(&cluster, "keys may be missing on n1");
}

/// Stops the cluster, and restores n1 from a snapshot that has its latest start count. Only its WAL
/// position then reveals the rollback.
fn lose_a_write_by_rolling_back_the_wal(cluster: &mut Cluster) {
    let snapshot = copy_node(cluster, 0);
    run_ok(cluster.kvctl_via(2, &["put", "-k", "data", "later", "value", "--w", "3"]));
    write_to_two_nodes_and_kill_them(cluster);
    roll_back(&mut cluster.nodes[0], &snapshot);
}

fn restart_n1(cluster: &mut Cluster) {
    assert!(cluster.nodes[0].stop().success());
    cluster.nodes[0].start();
    wait_until_all_up(cluster);
}

fn write_to_two_nodes_and_kill_them(cluster: &mut Cluster) {
    assert!(cluster.nodes[2].stop().success());
    run_ok(cluster.kvctl(&["put", "-k", "data", "on-n1-and-n2", "value"]));
    cluster.nodes[..2].iter_mut().for_each(|node| node.kill());
}

fn start_n3_and_n1(cluster: &mut Cluster) {
    cluster.nodes[2].start();
    cluster.nodes[0].start();
}

fn replace_n2_as_dead(cluster: &Cluster) -> Node {
    cluster.wait_until_up(2, &["n1", "n3"]);
    let mut replacement = Node::new(cluster.dir(), "n4");
    replacement.start();
    let with = format!("n4={}", replacement.address);
    let force = "--force=data-loss,minority";
    let replace = ["nodes", "replace", "n2", "--with", &with, "--dead", force, "--yes"];
    eventually("n2 to be replaced", || {
        run(cluster.kvctl_via(2, &replace)).status.success().then_some(())
    });
    replacement
}

fn assert_loss_is_reported_after_replacing_n2(cluster: &Cluster) {
    let _replacement = replace_n2_as_dead(cluster);
    let get = run(cluster.kvctl(&["get", "-k", "data", "on-n1-and-n2", "--r", "3"]));
    assert_eq!(get.status.code(), Some(3), "{get:?}");
    wait_for_warning(cluster, "keys may be missing on n1");
}
