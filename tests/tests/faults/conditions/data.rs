//! Conditions of lost, damaged and restored data.

use super::observer::observe;
use super::{ALL_THREE, kvctl};
use crate::faults::data_directory::{corrupt_value, make_marker_value};
use kvd_conditions::Kind;
use std::fs;
use std::path::Path;
use tests::eventually;
use tests::process::{Cluster, Node, run, start_all};
use tests::snapshots::{collect_tombstones, copy_node, roll_back};
use tests::topology::{assert_exit_code, wait_until_all_up};

fn stop(node: &mut Node) {
    assert!(node.stop().success());
}

fn wipe_store(node: &mut Node) {
    stop(node);
    fs::remove_dir_all(node.data_dir.join("store")).unwrap();
}

/// The number of values that a test writes, so that every node replicates some of them.
const MARKERS: usize = 16;

fn put_markers(cluster: &Cluster) {
    for number in 0..MARKERS {
        kvctl(cluster, 0, &format!("put k{number} {} --w 3", make_marker_value(number)));
    }
    wait_until_all_up(cluster);
}

fn corrupt_markers(node: &mut Node) {
    stop(node);
    assert!((0..MARKERS).all(|number| corrupt_value(&node.data_dir.join("store"), number) > 0));
}

#[test(long, needs(PROMTOOL))]
fn node_with_a_deleted_file_is_not_safe_to_stop() {
    let cluster = Cluster::start(3);
    kvctl(&cluster, 0, "put k v --w 3");
    fs::remove_file(cluster.nodes[2].data_dir.join("store/shard-3.redb")).unwrap();
    let deleted =
        observe(&cluster, 0).expect(Kind::DataFileDeleted, "n3", "degraded", &["n1", "n2"]);
    assert_eq!(deleted["remedy"]["action"], "replace");
    assert!(kvctl(&cluster, 0, "status").contains("no: DATA_FILE_DELETED"));
    assert_exit_code(&run(cluster.kvctl(&["nodes", "restart", "n3", "--dry-run"])), 11);
    // Accepting the condition must not make the node safe to stop.
    let check = ["check", "--require", "healthy,safe-to-stop:n3", "--ignore", "DATA_FILE_DELETED"];
    assert_exit_code(&run(cluster.kvctl(&check)), 11);
}

#[test(needs(PROMTOOL))]
fn recovery_waits_for_a_replica() {
    let mut cluster = Cluster::start(3);
    kvctl(&cluster, 0, "put k v --w 3");
    wait_until_all_up(&cluster);
    cluster.nodes[2].kill();
    wipe_store(&mut cluster.nodes[1]);
    cluster.nodes[1].start();
    observe(&cluster, 1).expect(Kind::NodeRecovering, "n2", "degraded", &[]);
    observe(&cluster, 0).expect(Kind::RecoveryBlocked, "n2", "degraded", &[]);
    cluster.nodes[2].start();
    observe(&cluster, 0).expect_cleared(Kind::NodeRecovering);
}

#[test(needs(PROMTOOL))]
fn two_of_three_replicas_are_wiped() {
    let mut cluster = Cluster::start(3);
    kvctl(&cluster, 0, "put k v");
    wait_until_all_up(&cluster);
    cluster.nodes[1..].iter_mut().for_each(wipe_store);
    start_all(&mut cluster.nodes[1..]);
    let missing = observe(&cluster, 0).expect(Kind::KeysMayBeMissing, "n2", "critical", ALL_THREE);
    assert_eq!(missing["remedy"]["action"], "restore_backup");
}

#[test(needs(PROMTOOL))]
fn values_are_corrupt_on_every_replica() {
    let mut cluster = Cluster::start(3);
    put_markers(&cluster);
    cluster.nodes.iter_mut().for_each(corrupt_markers);
    start_all(&mut cluster.nodes);
    wait_until_all_up(&cluster);
    kvctl(&cluster, 0, "scrub start");
    observe(&cluster, 0).expect(Kind::KeysLost, "n1", "critical", ALL_THREE);

    // A new replica cannot confirm the loss while another one is down.
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    let mut n4 = Node::new(cluster.dir(), "n4");
    n4.start();
    kvctl(&cluster, 0, &format!("nodes add n4={} --yes --no-wait", n4.address));
    observe(&cluster, 0).expect(Kind::CheckingLostKeys, "n4", "critical", &[]);
}

fn is_in_newest_segment(store: &Path, value: &str) -> bool {
    let files = fs::read_dir(store).unwrap().map(|entry| entry.unwrap().file_name());
    let newest = files.filter(|name| name.to_string_lossy().starts_with("log-")).max().unwrap();
    memchr::memmem::find(&fs::read(store.join(newest)).unwrap(), value.as_bytes()).is_some()
}

/// The node's first scrape already includes the damage, so its counter never increases.
#[test(needs(PROMTOOL))]
fn damage_is_found_at_startup() {
    let mut cluster = Cluster::start(3);
    let store = cluster.nodes[1].data_dir.join("store");
    // A node verifies only the values that it replays, and anti-entropy can cause a checkpoint.
    eventually("a crash before the next checkpoint", || {
        put_markers(&cluster);
        cluster.nodes[1].kill();
        if is_in_newest_segment(&store, &make_marker_value(0)) {
            return Some(());
        }
        cluster.nodes[1].start();
        wait_until_all_up(&cluster);
        None
    });
    assert!(corrupt_value(&store, 0) > 0);
    cluster.nodes[1].start();
    observe(&cluster, 1).expect(Kind::CorruptionFound, "n2", "ok", ALL_THREE);
}

#[test(long, needs(PROMTOOL))]
fn restored_node_cannot_write_its_directory() {
    let mut cluster = Cluster::start_with(3, |node| node.env.push(("KVD_GC_AFTER", "2s".into())));
    kvctl(&cluster, 0, "put k v --w 3");
    let snapshot = copy_node(&cluster, 1);
    kvctl(&cluster, 0, "delete k");
    collect_tombstones(&cluster, 0);
    cluster.nodes.iter_mut().for_each(stop);
    roll_back(&mut cluster.nodes[1], &snapshot);
    cluster.nodes[1].start();
    // A directory in place of the temporary file keeps n2 from updating its identity file.
    let obstacle = cluster.nodes[1].data_dir.join("identity.toml.new");
    fs::create_dir(&obstacle).unwrap();
    [0, 2].into_iter().for_each(|at| cluster.nodes[at].start());

    let n2 = observe(&cluster, 1);
    n2.expect(Kind::DirectoryUnwritable, "n2", "degraded", &[]);
    n2.expect(Kind::NodeScreening, "n2", "degraded", &[]);
    n2.expect(Kind::NodeStateUnknown, "n1", "degraded", &[]);
    let status = n2.json(&["status"]).unwrap();
    assert!(!status.to_string().contains("--dead"), "{status:#}");
    assert!(status["verdict"]["next"].as_str().unwrap().contains("keep n2 running"), "{status:#}");

    // The peers reject n2, so they must infer the condition, and must not treat n2 as dead.
    let n1 = observe(&cluster, 0);
    n1.expect(Kind::DirectoryUnwritable, "n2", "degraded", &[]);
    let status = n1.json(&["status"]).unwrap();
    assert!(status["verdict"]["next"].as_str().unwrap().contains("keep n2 running"), "{status:#}");
    assert!(!status.to_string().contains("--dead"), "{status:#}");

    fs::remove_dir(obstacle).unwrap();
    observe(&cluster, 0).expect(Kind::ValuesQuarantined, "n2", "ok", ALL_THREE);
    fs::remove_dir_all(cluster.nodes[1].data_dir.join("quarantine")).unwrap();
    observe(&cluster, 0).expect_cleared(Kind::ValuesQuarantined);
}
