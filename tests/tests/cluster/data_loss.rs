//! Tests that a node that has lost data does not count toward read quorums until it has caught up.

use proto::v1::PutRequest;
use rustix::process::Signal;
use serde_json::Value;
use std::path::Path;
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};

const KEY_COUNT: usize = 40;

/// Starts a three-node cluster with a strict-quorum keyspace, and writes values so that only n1 and
/// n2 have the latest versions. When the function returns, n1 and n3 are down.
fn start_with_values_on_two_nodes() -> Cluster {
    // Periodic anti-entropy is off, so only data-loss recovery makes n2 synchronize.
    let mut cluster = start_without_anti_entropy();
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    put_all_keys(&cluster, "old");
    cluster.nodes[2].kill();
    put_all_keys(&cluster, "new");
    cluster.nodes[0].kill();
    cluster
}

fn put_all_keys(cluster: &Cluster, value: &str) {
    for i in 0..KEY_COUNT {
        run_ok(cluster.kvctl_via(1, &["put", "-k", "strict", &format!("k{i}"), value]));
    }
}

fn run_get(cluster: &Cluster, via: usize, i: usize) -> (Option<i32>, Vec<u8>) {
    let get = ["get", "-k", "strict", &format!("k{i}"), "--timeout", "2s"];
    let got = run(cluster.kvctl_via(via, &get));
    (got.status.code(), got.stdout)
}

/// Asserts that n2 serves no stale or missing values after losing data, and that it eventually
/// recovers.
///
/// First starts n2 and n3, neither of which has the latest values, and checks every read. Then
/// starts n1, which has the latest values, and waits for n2 to catch up.
fn assert_no_stale_reads_until_recovered(cluster: &mut Cluster) {
    cluster.nodes[2].start();
    cluster.nodes[1].start();
    cluster.wait_until_up(1, &["n2", "n3"]);
    // Read through n2 itself and through a node that queries it.
    for (i, via) in (0..KEY_COUNT).flat_map(|i| [(i, 1), (i, 2)]) {
        let (code, output) = run_get(cluster, via, i);
        // The get is rejected, or times out if the machine stalls.
        let none = [Some(5), Some(7)].contains(&code) && output.is_empty();
        assert!(none || output == b"new", "k{i}: {code:?} {}", to_string_lossy(&output));
    }
    for via in [1, 2] {
        let dump = run(cluster.kvctl_via(via, &["dump", "-k", "strict", "--timeout", "5s"]));
        assert_ne!(dump.status.code(), Some(0), "an incomplete dump must fail");
    }
    let status = to_string_lossy(&run_ok(cluster.kvctl_via(1, &["status"])));
    assert!(
        status.contains("n2 lost data and is excluded from read quorums until it is in sync"),
        "{status}"
    );
    // n2 still coordinates puts if no other node can.
    run_ok(cluster.kvctl_via(1, &["nodes", "drain", "n3", "--yes"]));
    run_ok(cluster.kvctl_via(1, &["put", "-k", "strict", "besides", "v", "--blind"]));
    run_ok(cluster.kvctl_via(1, &["nodes", "undrain", "n3", "--yes"]));

    cluster.nodes[0].start();
    eventually("n2 to count toward read quorums again", || {
        let output = run(cluster.kvctl_via(2, &["nodes", "show", "n2", "-o", "json"]));
        let output: Value = serde_json::from_slice(&output.stdout).ok()?;
        (output["data"]["lost_data"] == false).then_some(())
    });
    // n2 now has the data that it lost, so reads succeed without n1.
    cluster.nodes[0].kill();
    for i in 0..KEY_COUNT {
        let output = eventually("a get through n2 and n3", || {
            let (code, output) = run_get(cluster, 1, i);
            (code == Some(0)).then_some(output)
        });
        assert_eq!(to_string_lossy(&output), "new", "k{i}");
    }
    let log = cluster.nodes[1].log();
    assert!(log.contains("this node counts toward read quorums again"), "{log}");
}

#[test]
fn wiped_node_is_excluded_from_reads_until_in_sync() {
    let mut cluster = start_with_values_on_two_nodes();
    assert!(cluster.nodes[1].stop().success());
    std::fs::remove_dir_all(cluster.nodes[1].data_dir.join("store")).unwrap();
    assert_no_stale_reads_until_recovered(&mut cluster);
}

#[test(slow)]
fn node_with_an_older_database_is_excluded_from_reads_until_in_sync() {
    let mut cluster = start_without_anti_entropy();
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    put_all_keys(&cluster, "old");
    let store = cluster.nodes[1].data_dir.join("store");
    let backup = tempfile::tempdir().unwrap();
    assert!(cluster.nodes[1].stop().success());
    copy_files(&store, backup.path());
    cluster.nodes[1].start();
    cluster.wait_until_up(1, &["n1", "n2", "n3"]);
    cluster.nodes[2].kill();
    put_all_keys(&cluster, "new");
    cluster.nodes[0].kill();
    // Restore only the store, so that peers cannot detect the rollback from the start count.
    cluster.nodes[1].kill();
    std::fs::remove_dir_all(&store).unwrap();
    copy_files(backup.path(), &store);
    assert_no_stale_reads_until_recovered(&mut cluster);
}

#[test]
fn node_restored_from_a_live_copy_is_excluded_from_reads_until_in_sync() {
    let mut cluster = start_without_anti_entropy();
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    put_all_keys(&cluster, "old");
    let (data, backup) = (cluster.nodes[1].data_dir.clone(), tempfile::tempdir().unwrap());
    copy_data_dir(&data, backup.path());
    put_all_keys(&cluster, "newer");
    // n3 learns n2's write position, and persists it when its connection to n2 is lost.
    eventually("n3 to learn n2's write position", || {
        let output = run(cluster.kvctl_via(2, &["nodes", "show", "n2", "-o", "json"]));
        let output: Value = serde_json::from_slice(&output.stdout).ok()?;
        let puts: usize = output["data"]["stats"]["puts"].as_str()?.parse().ok()?;
        (puts == 2 * KEY_COUNT).then_some(())
    });
    cluster.nodes[1].signal(Signal::STOP);
    cluster.wait_until_up(2, &["n1", "n3"]);
    cluster.nodes[1].signal(Signal::CONT);
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    cluster.nodes[2].kill();
    put_all_keys(&cluster, "new");
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    std::fs::remove_dir_all(&data).unwrap();
    copy_data_dir(backup.path(), &data);
    assert_no_stale_reads_until_recovered(&mut cluster);
    let log = cluster.nodes[1].log();
    assert!(
        log.contains(
            "this node lost writes that were on its disk: n3 has seen a later WAL position"
        ),
        "{log}"
    );
}

#[test]
fn node_with_a_corrupt_wal_is_excluded_from_reads_until_in_sync() {
    let mut cluster = start_with_values_on_two_nodes();
    cluster.nodes[1].kill();
    let store = cluster.nodes[1].data_dir.join("store");
    let mut damaged = 0;
    for entry in std::fs::read_dir(&store).unwrap() {
        let path = entry.unwrap().path();
        if !path.file_name().unwrap().to_string_lossy().starts_with("log-") {
            continue;
        }
        let mut bytes = std::fs::read(&path).unwrap();
        // Corrupt every commit group with a new value, so that no intact group may follow them.
        let new: Vec<usize> = memchr::memmem::find_iter(&bytes, b"new").collect();
        for at in new {
            bytes[at] ^= 3; // a single flipped bit would be corrected
            damaged += 1;
        }
        std::fs::write(&path, bytes).unwrap();
    }
    assert!(damaged > KEY_COUNT / 2, "too few values found in the WAL: {damaged}");
    assert_no_stale_reads_until_recovered(&mut cluster);
}

/// Wipes n2's data and stops all other nodes. When the function returns, n2 has received the
/// cluster layout but has not yet recovered the key `k`.
fn wipe_and_isolate_n2(cluster: &mut Cluster) {
    for node in [0, 2] {
        assert!(cluster.nodes[node].stop().success());
    }
    // n2 recovers its data within about a second. Retry if n1 was not killed in time.
    eventually("n2 to have the layout but no data", || {
        cluster.nodes[1].kill();
        std::fs::remove_dir_all(cluster.nodes[1].data_dir.join("store")).unwrap();
        cluster.nodes[1].start();
        cluster.nodes[0].start();
        // kvctl could fail over to n1, so the request goes directly to n2.
        let client = cluster.client(1);
        eventually("n2 to receive the layout", || {
            let request = proto::v1::ReadCopyRequest {
                node: "n2".into(),
                key: "k".into(),
                ..Default::default()
            };
            cluster.block_on(client.admin().read_copy(request)).ok()
        });
        cluster.nodes[0].kill();
        (!cluster.read_copy(1, "n2", b"k").present).then_some(())
    });
}

/// Writes the key `k` through n2 with W = 1, retrying until n2 has detected that the other nodes
/// are down.
fn put_on_n2_only(cluster: &Cluster, value: &str) {
    eventually("n2 to accept a write alone", || {
        let put = ["put", "k", value, "--blind", "--w", "1"];
        run(cluster.kvctl_via(1, &put)).status.success().then_some(())
    });
    assert!(cluster.read_copy(1, "n2", b"k").present);
}

fn restart_other_nodes(cluster: &mut Cluster) {
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    for via in 0..3 {
        let read = || tests::topology::get(cluster, &cluster.client(via), "", "absent", Some(3));
        eventually("n2 to screen its records", || read().ok());
    }
}

fn start_without_anti_entropy() -> Cluster {
    Cluster::start_with(3, |node| node.env = vec![("KVD_REPAIR_EVERY", "off".into())])
}

/// Guards against the bug described in riak_kv#679. If a coordinator that lost its data reused a
/// dot, every replica would treat the new write as already seen and discard it.
#[test]
fn wiped_coordinator_does_not_reuse_dots() {
    let mut cluster = start_without_anti_entropy();
    let seen = cluster.dir().join("seen").display().to_string();
    run_ok(cluster.kvctl_via(1, &["put", "k", "first", "--w", "3"]));
    run_ok(cluster.kvctl_via(1, &["get", "k", "--context-out", &seen]));
    let context = format!("@{seen}");
    run_ok(cluster.kvctl_via(1, &["put", "k", "second", "--w", "3", "--context", &context]));
    wipe_and_isolate_n2(&mut cluster);
    put_on_n2_only(&cluster, "third");
    restart_other_nodes(&mut cluster);
    for via in 0..3 {
        eventually("both values", || {
            let got = run(cluster.kvctl_via(via, &["get", "k", "--r", "3", "-o", "json"]));
            let got: Value = serde_json::from_slice(&got.stdout).ok()?;
            (got["siblings"].as_array()?.len() == 2).then_some(())
        });
    }
}

/// A coordinator loses a key's tombstone and then recreates the key. The tombstone still exists on
/// the other replicas, and must not delete the new value.
#[test]
fn old_tombstone_does_not_delete_a_recreated_key() {
    let mut cluster = start_without_anti_entropy();
    run_ok(cluster.kvctl_via(1, &["put", "k", "first", "--w", "3"]));
    run_ok(cluster.kvctl_via(1, &["delete", "k", "--w", "3"]));
    wipe_and_isolate_n2(&mut cluster);
    put_on_n2_only(&cluster, "second");
    restart_other_nodes(&mut cluster);
    for via in 0..3 {
        assert_eq!(run_ok(cluster.kvctl_via(via, &["get", "k", "--r", "3"])), b"second");
    }
}

/// A replica that has lost data sees too few siblings to enforce the sibling limit. It must not
/// accept a put that an up-to-date replica would reject.
#[test]
fn replica_that_lost_data_does_not_bypass_the_sibling_limit() {
    let mut cluster = start_without_anti_entropy();
    let client = cluster.client(2);
    let put = |value: usize| {
        let (key, value) = (b"k".as_slice().into(), value.to_string().into_bytes().into());
        let request = PutRequest { key, value, w: Some(3), ..Default::default() };
        let mut kv = client.kv();
        cluster.block_on(async { kv.put(request).await })
    };
    let stored = (0..1000).take_while(|value| put(*value).is_ok()).count();
    assert!((2..1000).contains(&stored), "{stored} siblings");
    cluster.nodes[0].kill();
    assert!(cluster.nodes[1].stop().success());
    std::fs::remove_dir_all(cluster.nodes[1].data_dir.join("store")).unwrap();
    cluster.nodes[1].start();
    cluster.wait_until_up(1, &["n2", "n3"]);
    let put = ["put", "k", "one more", "--blind", "-o", "json"];
    let put = run(cluster.kvctl_via(1, &put));
    assert!(to_string_lossy(&put.stderr).contains("TOO_MANY_SIBLINGS"), "{put:?}");
}

fn copy_data_dir(from: &Path, to: &Path) {
    copy_files(&from.join("store"), &to.join("store"));
    std::fs::copy(from.join("identity.toml"), to.join("identity.toml")).unwrap();
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}
