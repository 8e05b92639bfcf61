//! Tests that nodes that are restored from old snapshots do not resurrect deleted keys.

use std::fs;
use std::process::Command;
use tests::eventually;
use tests::faults::Shim;
use tests::process::{Cluster, Node, binary_path, run, run_ok, to_string_lossy};
use tests::snapshots::{collect_tombstones, copy_node, roll_back};
use tests::topology::{
    assert_all_present, format_test_key, get, put_all, wait_until_all_up, wait_until_healed,
    wait_until_protocol_level_active,
};

const KEYSPACES: [&str; 3] = ["default", "newest", "locks"];

fn start_cluster() -> Cluster {
    Cluster::start_with(3, |node| node.env.push(("KVD_GC_AFTER", "4s".into())))
}

fn read(cluster: &Cluster, keyspace: &str, key: &str) -> Vec<String> {
    let r = (keyspace != "locks").then_some(3);
    let values = eventually("a get", || get(cluster, &cluster.client(1), keyspace, key, r).ok());
    values.iter().map(|value| to_string_lossy(value)).collect()
}

fn wait_until_recovered(node: &Node) {
    eventually("the node to recover", || node.log().contains("read quorums again").then_some(()));
}

fn wait_for_notice(cluster: &Cluster, is_expected: bool) {
    eventually("the status to reflect the quarantine", || {
        let status = to_string_lossy(&run_ok(cluster.kvctl_via(0, &["status"])));
        (status.contains("n2 has quarantined values") == is_expected).then_some(())
    });
}

#[test(long)]
fn deleted_values_are_quarantined_and_can_be_recovered() {
    let mut cluster = start_cluster();
    let create =
        ["keyspaces", "create", "newest", "--conflicts", "newest", "--compression", "zstd"];
    run_ok(cluster.kvctl(&create));
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    // With n3 down, n2 stores every write both as a record and as a hint.
    cluster.nodes[2].kill();
    cluster.wait_until_up(1, &["n1", "n2"]);
    let old = "old".repeat(200);
    for keyspace in KEYSPACES {
        for key in ["kept", "deleted", "recreated"] {
            run_ok(cluster.kvctl_via(1, &["put", "-k", keyspace, key, &old, "--ttl", "1h"]));
        }
    }
    run_ok(cluster.kvctl_via(1, &["incr", "counter"]));
    let snapshot = copy_node(&cluster, 1);
    cluster.nodes[2].start();
    wait_until_all_up(&cluster);
    wait_until_healed(&cluster);
    for keyspace in KEYSPACES {
        for key in ["deleted", "recreated"] {
            run_ok(cluster.kvctl(&["delete", "-k", keyspace, key]));
        }
    }
    run_ok(cluster.kvctl(&["delete", "counter"]));
    collect_tombstones(&cluster, 3);
    for keyspace in KEYSPACES {
        run_ok(cluster.kvctl(&["put", "-k", keyspace, "recreated", "new"]));
    }
    run_ok(cluster.kvctl(&["incr", "counter"]));

    roll_back(&mut cluster.nodes[1], &snapshot);
    cluster.nodes[1].start();
    assert_eq!(read(&cluster, "default", "deleted"), [""; 0]);
    wait_until_recovered(&cluster.nodes[1]);
    wait_until_healed(&cluster);
    assert_eq!(read(&cluster, "default", "counter"), ["1"]);
    wait_for_notice(&cluster, true);
    let quarantine = cluster.nodes[1].data_dir.join("quarantine");
    for keyspace in KEYSPACES {
        assert_eq!(read(&cluster, keyspace, "deleted"), [""; 0], "{keyspace}");
        let file = quarantine.join(format!("{keyspace}.jsonl"));
        // The counter's record may have received the later increment, and then differs from its hint.
        let lines = fs::read_to_string(file).unwrap();
        let is_wanted = |line: &&str| !line.contains(r#""key_b64":"Y291bnRlcg==""#);
        let wanted = String::from_iter(lines.split_inclusive('\n').filter(is_wanted));
        let load = cluster.kvctl(&["load", "-k", keyspace, "-", "--on-conflict", "skip"]);
        run_ok(load.stdin(wanted.as_bytes()));
        for (key, value) in [("kept", &old[..]), ("deleted", &old), ("recreated", "new")] {
            assert_eq!(read(&cluster, keyspace, key), [value], "{keyspace}/{key}");
        }
    }
    fs::remove_dir_all(quarantine).unwrap();
    wait_for_notice(&cluster, false);
}

/// The restored nodes confirm each other's starts and serve requests until n1 returns.
#[test(long)]
fn writes_survive_when_a_rollback_of_two_nodes_is_detected_late() {
    let mut cluster = start_cluster();
    for key in ["deleted", "rewritten"] {
        run_ok(cluster.kvctl(&["put", key, "old", "--w", "3"]));
    }
    run_ok(cluster.kvctl_via(1, &["incr", "counter"]));
    let snapshots = [1, 2].map(|position| copy_node(&cluster, position));
    for key in ["deleted", "rewritten", "counter"] {
        run_ok(cluster.kvctl(&["delete", key]));
    }
    collect_tombstones(&cluster, 0);
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (node, snapshot) in cluster.nodes[1..].iter_mut().zip(&snapshots) {
        roll_back(node, snapshot);
        node.start();
    }
    cluster.wait_until_up(1, &["n2", "n3"]);
    run_ok(cluster.kvctl_via(1, &["put", "rewritten", "new", "--blind"]));
    run_ok(cluster.kvctl_via(1, &["incr", "counter"]));
    cluster.nodes[0].start();
    cluster.nodes[1..].iter().for_each(wait_until_recovered);
    wait_until_healed(&cluster);
    assert_eq!(read(&cluster, "default", "deleted"), [""; 0]);
    assert_eq!(read(&cluster, "default", "rewritten"), ["new"]);
    assert_eq!(read(&cluster, "default", "counter"), ["1"]);
}

#[test(long)]
fn status_reports_nodes_that_wait_for_an_intact_replica() {
    let mut cluster = Cluster::start_with(4, |node| node.env.push(("KVD_GC_AFTER", "4s".into())));
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    put_all(&cluster, &cluster.client(0), "default", 60, "v");
    let snapshots = [1, 2].map(|position| copy_node(&cluster, position));
    run_ok(cluster.kvctl(&["delete", "--prefix", "k", "--yes"]));
    collect_tombstones(&cluster, 0);
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    for (node, snapshot) in cluster.nodes[1..].iter_mut().zip(&snapshots) {
        roll_back(node, snapshot);
        node.start();
    }
    eventually("the status to report the failing requests", || {
        let status = to_string_lossy(&run(cluster.kvctl_via(0, &["status", "-o", "json"])).stdout);
        let expected = ["n2 and n3 reject client requests", "writes of locks fail"];
        expected.iter().all(|text| status.contains(text)).then_some(())
    });
    cluster.nodes[3].start();
    cluster.nodes[1..3].iter().for_each(wait_until_recovered);
}

/// Returns a stopped cluster in which n2 has been restored to before the deletion of the key `k`.
fn stop_with_n2_rolled_back() -> Cluster {
    let mut cluster = start_cluster();
    run_ok(cluster.kvctl(&["put", "k", "v", "--w", "3"]));
    let snapshot = copy_node(&cluster, 1);
    run_ok(cluster.kvctl(&["delete", "k"]));
    collect_tombstones(&cluster, 0);
    cluster.nodes.iter_mut().for_each(Node::kill);
    roll_back(&mut cluster.nodes[1], &snapshot);
    cluster
}

/// Writes keys through n1, restores n2 to before their deletion, and checks that they stay deleted.
/// `remaining` records are not collected. `reconfigure` runs before n2 starts again.
fn check_deletes_survive_a_rollback(
    cluster: &mut Cluster,
    remaining: u64,
    reconfigure: impl FnOnce(&mut Node),
) {
    wait_until_protocol_level_active(cluster);
    put_all(cluster, &cluster.client(0), "default", 20, "v");
    assert_all_present(cluster, "default", 20, "v", 3);
    let snapshot = copy_node(cluster, 1);
    run_ok(cluster.kvctl(&["delete", "--prefix", "k", "--yes"]));
    collect_tombstones(cluster, remaining);

    roll_back(&mut cluster.nodes[1], &snapshot);
    reconfigure(&mut cluster.nodes[1]);
    cluster.nodes[1].start();
    wait_until_recovered(&cluster.nodes[1]);
    wait_until_healed(cluster);
    for key in (0..20).map(format_test_key) {
        assert_eq!(read(cluster, "default", &key), [""; 0], "{key}");
    }
}

#[test(long, needs(PRELOAD))]
fn past_clock_error_does_not_resurrect_deleted_keys() {
    let mut cluster = start_cluster();
    let shim = Shim::build(cluster.dir());
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[0].env.extend(shim.adjustable_clock_env());
    shim.set_clock_offset(86_400);
    cluster.nodes[0].start();
    eventually("n1 to accept a write alone", || {
        let put = run(cluster.kvctl_via(0, &["put", "key-ahead", "v", "--blind", "--w", "1"]));
        put.status.success().then_some(())
    });
    shim.set_clock_offset(0);
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    wait_until_all_up(&cluster);
    wait_until_healed(&cluster);
    eventually("n1 to rewind its version clock", || {
        cluster.nodes[0].log().contains("new versions were dated in the future").then_some(())
    });

    // Only the key that is dated in the future keeps its tombstone.
    check_deletes_survive_a_rollback(&mut cluster, 1, |_| ());
    assert_eq!(read(&cluster, "default", "key-ahead"), [""; 0]);
}

#[test(long)]
fn longer_grace_period_does_not_resurrect_deleted_keys() {
    check_deletes_survive_a_rollback(&mut start_cluster(), 0, |node| {
        node.env.push(("KVD_GC_AFTER", "1h".into()));
    });
}

/// Releases before 0.11.0 recorded a loss only with the flag in the identity file.
#[test(long)]
fn recovery_that_has_only_its_flag_is_completed() {
    let mut cluster = stop_with_n2_rolled_back();
    let identity = cluster.nodes[1].data_dir.join("identity.toml");
    fs::write(&identity, fs::read_to_string(&identity).unwrap() + "lost_data = true\n").unwrap();
    cluster.nodes.iter_mut().for_each(Node::start);
    wait_until_recovered(&cluster.nodes[1]);
    assert_eq!(read(&cluster, "default", "k"), [""; 0]);
}

#[test(long)]
fn restarts_in_isolation_do_not_hide_a_rollback() {
    let mut cluster = stop_with_n2_rolled_back();
    for _ in 0..8 {
        cluster.nodes[1].start();
        assert!(cluster.nodes[1].stop().success());
    }
    cluster.nodes.iter_mut().for_each(Node::start);
    assert_eq!(read(&cluster, "default", "k"), [""; 0]);
}

#[test(long)]
fn starts_that_end_after_opening_the_store_do_not_hide_a_rollback() {
    let mut cluster = stop_with_n2_rolled_back();
    // Like a start that is killed early, this command creates a WAL segment and runs no node.
    for _ in 0..12 {
        let mut salvage = Command::new(binary_path("kvd"));
        salvage.args(["salvage", "--data-dir"]).arg(&cluster.nodes[1].data_dir);
        assert!(salvage.output().unwrap().status.success());
    }
    cluster.nodes.iter_mut().for_each(Node::start);
    assert_eq!(read(&cluster, "default", "k"), [""; 0]);
    wait_until_recovered(&cluster.nodes[1]);
}

#[test(long)]
fn rollback_is_recorded_after_a_failed_attempt_although_the_reporting_peer_is_gone() {
    for is_start_count_outdated in [false, true] {
        let mut cluster = start_cluster();
        run_ok(cluster.kvctl(&["put", "k", "v", "--w", "3"]));
        let snapshot = copy_node(&cluster, 1);
        if is_start_count_outdated {
            assert!(cluster.nodes[1].stop().success());
            cluster.nodes[1].start();
            wait_until_all_up(&cluster);
        }
        run_ok(cluster.kvctl(&["delete", "k"]));
        collect_tombstones(&cluster, 0);
        cluster.nodes.iter_mut().for_each(|node| assert!(node.stop().success()));
        roll_back(&mut cluster.nodes[1], &snapshot);
        cluster.nodes[1].start();

        // A directory in place of the temporary file keeps n2 from updating its identity file.
        let identity = cluster.nodes[1].data_dir.join("identity.toml");
        let obstacle = identity.with_extension("toml.new");
        fs::create_dir(&obstacle).unwrap();
        cluster.nodes[0].start();
        eventually("the write to fail", || {
            cluster.nodes[1].log().contains("failed to write").then_some(())
        });
        cluster.nodes[0].kill();
        let get = run(cluster.kvctl_via(1, &["get", "k", "--r", "1"]));
        assert!(to_string_lossy(&get.stderr).contains("checking its records"), "{get:?}");
        eventually("the status to name the cause", || {
            let status = to_string_lossy(&run(cluster.kvctl_via(1, &["status"])).stdout);
            status.contains("n2 cannot record a data loss").then_some(())
        });

        fs::remove_dir(obstacle).unwrap();
        eventually("n2 to record the loss without any peer", || {
            fs::read_to_string(&identity).unwrap().contains("lost_data = true").then_some(())
        });
        cluster.nodes[0].start();
        cluster.nodes[2].start();
        wait_until_recovered(&cluster.nodes[1]);
        assert_eq!(read(&cluster, "default", "k"), [""; 0]);
    }
}

#[test(long)]
fn wiped_node_does_not_spread_values_from_an_undetected_rollback() {
    let mut cluster = stop_with_n2_rolled_back();
    fs::remove_dir_all(cluster.nodes[2].data_dir.join("store")).unwrap();
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    eventually("n3 to fetch the value", || cluster.read_copy(1, "n3", b"k").present.then_some(()));
    cluster.nodes[0].start();
    cluster.nodes[1..].iter().for_each(wait_until_recovered);
    assert_eq!(read(&cluster, "default", "k"), [""; 0]);
}

#[test(long)]
fn rollback_is_detected_after_the_other_nodes_were_shut_down() {
    let mut cluster = start_cluster();
    cluster.nodes[2].kill();
    let snapshot = copy_node(&cluster, 1);
    run_ok(cluster.kvctl_via(0, &["put", "latest", "v"]));

    // n1 stops first, so it never sees its link to n2 fail.
    cluster.nodes[0].stop();
    roll_back(&mut cluster.nodes[1], &snapshot);
    cluster.nodes.iter_mut().for_each(Node::start);

    wait_until_recovered(&cluster.nodes[1]);
    assert_eq!(read(&cluster, "default", "latest"), ["v"]);
}

#[test(long)]
fn cluster_restored_from_snapshots_of_different_ages_keeps_every_key() {
    let mut cluster = start_cluster();
    let oldest = copy_node(&cluster, 2);
    put_all(&cluster, &cluster.client(0), "default", 20, "v");
    run_ok(cluster.kvctl(&["put", "deleted", "v", "--w", "3"]));
    let middle = copy_node(&cluster, 1);
    run_ok(cluster.kvctl(&["delete", "deleted"]));
    collect_tombstones(&cluster, 20);
    run_ok(cluster.kvctl(&["put", "latest", "v", "--w", "3"]));
    let newest = copy_node(&cluster, 0);
    for (node, snapshot) in cluster.nodes.iter_mut().zip([newest, middle, oldest]) {
        roll_back(node, &snapshot);
    }
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.nodes[1..].iter().for_each(wait_until_recovered);
    assert_eq!(read(&cluster, "default", "latest"), ["v"]);
    assert_eq!(read(&cluster, "default", "deleted"), [""; 0]);
    assert_all_present(&cluster, "default", 20, "v", 2);

    // The restored nodes cannot tell whether a write had reached only the two of them.
    eventually("the status to warn about missing keys", || {
        let status = to_string_lossy(&run(cluster.kvctl_via(0, &["status"])).stdout);
        status.contains("keys may be missing").then_some(())
    });
}

#[test(long)]
fn write_that_only_an_absent_node_holds_is_not_quarantined() {
    let mut cluster = Cluster::start_with(3, |node| node.env.push(("KVD_GC_AFTER", "1s".into())));
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    eventually("n1 to accept a write alone", || {
        let put = run(cluster.kvctl_via(0, &["put", "k", "v", "--blind", "--w", "1"]));
        put.status.success().then_some(())
    });
    cluster.nodes[0].kill();
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    cluster.wait_until_up(1, &["n2", "n3"]);
    cluster.nodes[0].start();
    assert_eq!(read(&cluster, "default", "k"), ["v"]);
    assert!(!cluster.nodes[0].data_dir.join("quarantine").exists());
}

/// The nodes of a region in a sparse cluster form quorums only with each other.
#[test(slow)]
fn whole_region_of_a_sparse_cluster_can_be_restored_or_moved() {
    let init = ["--region", "eu,eu,eu,eu,eu,eu,us,us,us,ap", "--regions", "eu=3,us=3,ap=1"];
    let blank = Cluster::start_blank_with(10, |node| node.env.push(("KVD_GC_AFTER", "4s".into())));
    let mut cluster = blank.init_with(&init);
    run_ok(cluster.kvctl(&["cluster", "set", "--full-mesh-max", "9", "--yes"]));
    run_ok(cluster.kvctl(&["put", "k", "v", "--consistency", "each"]));
    let snapshots = [6, 7, 8].map(|position| copy_node(&cluster, position));
    let only_node = copy_node(&cluster, 9);
    run_ok(cluster.kvctl(&["delete", "k", "--consistency", "each"]));
    collect_tombstones(&cluster, 0);
    for (positions, snapshots) in [(6..9, &snapshots[..]), (9..10, &[only_node][..])] {
        let restored = &mut cluster.nodes[positions];
        restored.iter_mut().zip(snapshots).for_each(|(node, snapshot)| roll_back(node, snapshot));
        restored.iter_mut().for_each(Node::start);
        restored.iter().for_each(wait_until_recovered);
        wait_until_all_up(&cluster);
        // A region that was rolled back as a whole reports that keys may be missing.
        let dump = run(cluster.kvctl(&["dump", "--consistency", "each"]));
        assert!(to_string_lossy(&dump.stderr).contains("after a data loss"), "{dump:?}");
        assert!(!to_string_lossy(&dump.stdout).contains("key_b64"), "{dump:?}");
    }

    assert!(cluster.nodes[9].stop().success());
    let mut moved = Node::new(cluster.dir(), "moved");
    fs::rename(&cluster.nodes[9].data_dir, &moved.data_dir).unwrap();
    moved.start();
    eventually("the new address to be recorded", || {
        let nodes = run_ok(cluster.kvctl_via(0, &["nodes", "list", "-o", "json"]));
        to_string_lossy(&nodes).contains(&moved.address).then_some(())
    });
}
