//! Tests how a node handles corrupt, missing and modified files in its data directory.

use proto::client::Client;
use proto::v1::{DeleteRequest, GetReply, GetRequest, PutRequest};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use tests::eventually;
use tests::faults::SyscallFault;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::{apply_changes, make_quorum_change, make_remove_change, wait_until_op_done};

/// Returns a distinctive value that can be located in a data file. It is large enough to stay in the log.
pub(super) fn make_marker_value(i: usize) -> String {
    format!("needle-{i:04}-{}", "hay".repeat(150))
}

/// Returns whether `path` is a WAL segment or a database file. Other files in the store directory
/// are large and contain no records.
fn has_records(path: &Path) -> bool {
    let name = path.file_name().unwrap().to_string_lossy();
    name.starts_with("log-") || name.ends_with(".redb")
}

/// Flips two bits, which cannot be corrected, in every copy of value `i` in `dir`. Returns the number of
/// files changed.
pub(super) fn corrupt_value(dir: &Path, i: usize) -> usize {
    let needle = make_marker_value(i).into_bytes();
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let damage_in = |path: &Path| {
        if !has_records(path) {
            return false;
        }
        // A running node may have renamed the file since it was listed.
        let Ok(mut file) = File::options().read(true).write(true).open(path) else { return false };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        // After several checkpoints, a database file also has obsolete copies in freed pages.
        let copies = memchr::memmem::find_iter(&bytes, &needle);
        let corrupt = |at: usize| file.write_all_at(&[bytes[at + 20] ^ 6], at as u64 + 20).unwrap();
        copies.inspect(|at| corrupt(*at)).count() > 0
    };
    files.filter(|path| damage_in(path)).count()
}

#[test]
fn corrupt_value_is_never_served_and_scrub_repairs_it_from_a_replica() {
    let mut cluster = Cluster::start(3);
    for i in 0..40 {
        run_ok(cluster.kvctl_via(i % 3, &["put", &format!("k{i}"), &make_marker_value(i)]));
    }
    for i in 0..40 {
        eventually("each key to reach n2", || {
            cluster.read_copy(1, "n2", format!("k{i}").as_bytes()).present.then_some(())
        });
    }
    // A clean shutdown flushes everything to the shard files.
    assert!(cluster.nodes[1].stop().success());
    let store = cluster.nodes[1].data_dir.join("store");
    for i in 0..10 {
        assert!(corrupt_value(&store, i) >= 1, "value {i} is not on n2's disk");
    }
    cluster.nodes[1].start();
    cluster.wait_until_up(1, &["n1", "n2", "n3"]);

    // Read through the node with the corrupt copies, which queries itself first. Another replica's
    // copy is served, and the read alone repairs the key.
    for i in 0..5 {
        assert_eq!(
            run_ok(cluster.kvctl_via(1, &["get", &format!("k{i}")])),
            make_marker_value(i).as_bytes()
        );
    }
    let started = run_ok(cluster.kvctl_via(0, &["scrub", "start"]));
    assert_eq!(
        to_string_lossy(&started).matches("running").count(),
        3,
        "{}",
        to_string_lossy(&started)
    );
    let found = eventually("n2's scrub to finish", || {
        let status = run_ok(cluster.kvctl_via(0, &["scrub", "status", "-o", "json"]));
        let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
        let nodes = status["data"].as_array().unwrap().clone();
        let done = nodes.iter().all(|node| node["state"] == "done");
        done.then(|| nodes.into_iter().find(|node| node["node"] == "n2").unwrap())
    });
    assert_eq!(found["records"], "40", "{found}");
    assert_eq!(found["bad"], found["healed"], "{found}");
    assert!(["5", "6", "7", "8", "9", "10"].contains(&found["bad"].as_str().unwrap()), "{found}");
    for i in 0..40 {
        let key = format!("k{i}");
        eventually("n2's copy to match n1's", || {
            let [one, two] = ["n1", "n2"].map(|on| cluster.read_copy(0, on, key.as_bytes()));
            (two.present && one.digest == two.digest).then_some(())
        });
    }
    let shown = to_string_lossy(&run_ok(cluster.kvctl(&["nodes", "show", "n2"])));
    assert!(shown.contains("bad records"), "{shown}");
}

/// Writes the test keys, stops a node, corrupts some of its records on disk, and restarts it.
/// Returns the number of corrupted records.
fn restart_with_corrupt_copies(cluster: &mut Cluster, node: usize) -> usize {
    for i in 0..KEYS {
        let all = cluster.nodes.len().min(3).to_string();
        run_ok(
            cluster
                .kvctl_via(i % 2, &["put", &format!("k{i}"), &make_marker_value(i), "--w", &all]),
        );
    }
    assert!(cluster.nodes[node].stop().success());
    let store = cluster.nodes[node].data_dir.join("store");
    let damaged = (0..KEYS / 2).filter(|i| corrupt_value(&store, *i) > 0).count();
    cluster.nodes[node].start();
    let names: Vec<String> = cluster.nodes.iter().map(|node| node.name.clone()).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    (0..names.len()).for_each(|via| cluster.wait_until_up(via, &names));
    damaged
}

const KEYS: usize = 24;

#[test]
fn corrupt_copy_is_repaired_by_a_full_read_or_by_the_leaving_replica() {
    let mut cluster = Cluster::start(2);
    assert_eq!(restart_with_corrupt_copies(&mut cluster, 0), KEYS / 2);
    // R = N = 2, so every get reads both replicas.
    for i in 0..4 {
        assert_eq!(
            run_ok(cluster.kvctl_via(i % 2, &["get", &format!("k{i}")])),
            make_marker_value(i).as_bytes()
        );
    }
    // The remaining corrupt copies are not read before n2 leaves.
    let client = cluster.client(0);
    apply_changes(
        &cluster,
        &client,
        vec![make_quorum_change("default", 1, 1, 1), make_remove_change("n2", false)],
    );
    assert!(cluster.nodes[1].wait_for_exit().success());
    for i in 0..KEYS {
        assert_eq!(
            run_ok(cluster.kvctl_via(0, &["get", &format!("k{i}")])),
            make_marker_value(i).as_bytes()
        );
    }
}

/// A delete without a causal context removes the values that its coordinator finds. A node whose
/// record for the key is corrupt does not know its own values, so another replica must coordinate the
/// delete. The test kills the third replica, so that the corrupt record cannot be repaired first: a
/// repair needs more than one other replica.
#[test]
fn delete_sent_to_a_corrupt_replica_is_coordinated_by_another() {
    let mut cluster = Cluster::start(3);
    assert!(restart_with_corrupt_copies(&mut cluster, 0) > 4);
    cluster.nodes[2].kill();
    for i in 0..4 {
        run_ok(cluster.kvctl_via(0, &["delete", &format!("k{i}"), "--blind"]));
        let got = run(cluster.kvctl_via(1, &["get", &format!("k{i}")]));
        assert_eq!(got.status.code(), Some(3), "k{i}: {got:?}");
    }
}

#[test]
fn node_with_corrupt_copies_leaves_without_data_loss() {
    let mut cluster = Cluster::start(4);
    assert!(restart_with_corrupt_copies(&mut cluster, 1) > 0);
    let client = cluster.client(0);
    let op = apply_changes(&cluster, &client, vec![make_remove_change("n2", false)]);
    assert!(cluster.nodes[1].wait_for_exit().success());
    wait_until_op_done(&cluster, &client, &op.id);
    for i in 0..KEYS {
        let get = ["get", &format!("k{i}"), "--r", "3"];
        assert_eq!(run_ok(cluster.kvctl_via(0, &get)), make_marker_value(i).as_bytes());
    }
}

#[test]
fn value_corrupted_on_a_running_node_is_never_served() {
    let cluster = Cluster::start(3);
    for i in 0..10 {
        run_ok(cluster.kvctl_via(0, &["put", &format!("k{i}"), &make_marker_value(i), "--w", "3"]));
    }
    // Corrupt the WAL of a running node. Another replica's copy is served, and the node keeps
    // running.
    let store = cluster.nodes[2].data_dir.join("store");
    for i in 0..10 {
        assert!(corrupt_value(&store, i) >= 1);
        assert_eq!(
            run_ok(cluster.kvctl_via(2, &["get", &format!("k{i}")])),
            make_marker_value(i).as_bytes()
        );
    }
}

#[test]
fn wal_corruption_is_reported_at_startup_and_keys_are_recovered() {
    // Anti-entropy would flush the keys to the database first, and that part of the WAL would not
    // be replayed.
    let off = || vec![("KVD_REPAIR_EVERY", "off".to_owned())];
    let mut cluster = Cluster::start_with(3, |node| node.env = off());
    for i in 0..10 {
        run_ok(cluster.kvctl_via(0, &["put", &format!("k{i}"), &make_marker_value(i), "--w", "3"]));
    }
    cluster.nodes[2].kill();
    let store = cluster.nodes[2].data_dir.join("store");
    assert!(corrupt_value(&store, 3) >= 1);
    cluster.nodes[2].env.clear();
    cluster.nodes[2].start();
    eventually("n3 to report the corruption", || {
        cluster.nodes[2].log().contains("WAL corruption detected").then_some(())
    });
    cluster.wait_until_up(2, &["n1", "n2", "n3"]);
    for i in 0..10 {
        let key = format!("k{i}");
        assert_eq!(run_ok(cluster.kvctl_via(2, &["get", &key])), make_marker_value(i).as_bytes());
        eventually("n3's copy to match n1's", || {
            let [one, three] = ["n1", "n3"].map(|on| cluster.read_copy(0, on, key.as_bytes()));
            (three.present && one.digest == three.digest).then_some(())
        });
    }
}

#[test]
fn empty_or_foreign_database_file_prevents_startup() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "k", "v"]));
    assert!(cluster.nodes[1].stop().success());
    let store = cluster.nodes[1].data_dir.join("store");
    let shard = store.join("shard-1.redb");
    let healthy = std::fs::read(&shard).unwrap();
    let other = std::fs::read(cluster.nodes[0].data_dir.join("store/shard-1.redb")).unwrap();
    for (content, expected_error) in
        [(Vec::new(), "store/shard-1.redb is missing"), (other, "contains files from two nodes")]
    {
        std::fs::write(&shard, content).unwrap();
        let kvd = std::process::Command::new(tests::process::binary_path("kvd"))
            .args(["--listen", &cluster.nodes[1].address, "--data-dir"])
            .arg(&cluster.nodes[1].data_dir)
            .output()
            .unwrap();
        let error = to_string_lossy(&kvd.stderr);
        assert_eq!(kvd.status.code(), Some(1), "{error}");
        assert!(error.contains(expected_error), "{error}");
        assert_eq!(run(cluster.kvctl_via(0, &["get", "k"])).stdout, b"v");
    }
    std::fs::write(&shard, healthy).unwrap();
    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
}

#[test]
fn full_disk_rejects_puts_but_allows_gets_and_deletes() {
    // Disable anti-entropy and pause handoff, so that the writes n2 rejected do not reach it later.
    let off = || vec![("KVD_REPAIR_EVERY", "off".to_owned())];
    let mut cluster = Cluster::start_with(3, |node| node.env = off());
    for holder in ["n1", "n3"] {
        run_ok(cluster.kvctl(&["hints", "pause", "--node", holder]));
    }
    run_ok(cluster.kvctl(&["put", "before", "v", "--w", "3"]));
    run_ok(cluster.kvctl(&["put", "doomed", "v", "--w", "3"]));
    // Any disk is more than 1% full.
    cluster.nodes[1].stop();
    cluster.nodes[1].disk_full_percent = 1;
    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    eventually("n2 to reject puts", || {
        let put = run(cluster.kvctl_via(1, &["put", "k", "v", "--blind"]));
        let refused = to_string_lossy(&put.stderr).contains("DISK_FULL");
        assert!(!refused || put.status.code() == Some(5), "{}", to_string_lossy(&put.stderr));
        refused.then_some(())
    });
    assert_eq!(run_ok(cluster.kvctl_via(1, &["get", "before"])), b"v");
    run_ok(cluster.kvctl_via(1, &["delete", "doomed"]));
    assert_eq!(run(cluster.kvctl_via(0, &["get", "doomed"])).status.code(), Some(3));

    // The other nodes stop sending puts to n2, and do not count it toward the write quorum.
    eventually("n1 to learn that n2's disk is full", || {
        let all = run(cluster.kvctl_via(0, &["put", "all", "v", "--blind", "--w", "3"]));
        to_string_lossy(&all.stderr).contains("has a full disk").then_some(())
    });
    run_ok(cluster.kvctl_via(0, &["put", "two", "v"]));
    assert!(!cluster.read_copy(0, "n2", b"two").present);

    // The status also shows it: with one more node stopped, no put could reach W.
    let status = to_string_lossy(&run_ok(cluster.kvctl_via(0, &["status"])));
    let condition = status.lines().find(|line| line.contains("DISK_FULL")).expect(&status);
    assert!(condition.ends_with("n2 rejects puts because its disk is full"), "{status}");
    assert!(status.contains("up, disk full"), "{status}");
    let plan = run_ok(cluster.kvctl_via(0, &["quorum", "set", "--r", "1", "--dry-run"]));
    let plan = to_string_lossy(&plan);
    assert!(plan.contains("n2 has a full disk, so this operation may stall"), "{plan}");
    let shown =
        to_string_lossy(&run_ok(cluster.kvctl_via(0, &["nodes", "show", "n1", "-o", "tsv"])));
    let shown = shown.lines().find_map(|line| line.strip_prefix("disk\t")?.split_once('%'));
    let (shown, df) =
        (shown.unwrap().0.parse::<i64>().unwrap(), read_df_usage_percent(cluster.dir()));
    assert!((shown - df).abs() <= 1, "kvd reports {shown}% but df reports {df}%"); // other processes write concurrently
    let may_stop = |node: &str| {
        let rule = format!("safe-to-stop:{node}");
        run(cluster.kvctl_via(0, &["check", "--require", &rule])).status.code()
    };
    assert_eq!(["n1", "n2", "n3"].map(may_stop), [Some(11), Some(0), Some(11)]);

    cluster.nodes[1].stop();
    cluster.nodes[1].disk_full_percent = 101;
    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    // Use a new key, because each failed put of "all" above may have left a sibling.
    eventually("n2 to accept puts again", || {
        run(cluster.kvctl_via(0, &["put", "after", "v", "--w", "3"])).status.success().then_some(())
    });
}

#[test]
fn full_disks_reject_linearizable_puts_but_locks_can_be_released() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    let kvctl = |cluster: &Cluster, via, args: &[&str]| {
        cluster.kvctl_via(via, &[&["-k", "locks", "--timeout", "30s"], args].concat())
    };
    // Restarts a node so that its disk counts as full, and waits until its writes show it.
    let fill = |cluster: &mut Cluster, node: usize| {
        cluster.nodes[node].stop();
        cluster.nodes[node].disk_full_percent = 1;
        cluster.nodes[node].start();
        (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
        eventually("the full node to reject puts", || {
            let put = run(kvctl(cluster, node, &["put", "probe", "v"]));
            to_string_lossy(&put.stderr).contains("DISK_FULL").then_some(())
        });
    };

    // A majority has space, whichever replica is the first of a key.
    fill(&mut cluster, 2);
    let locks: Vec<String> = (0..6).map(|i| format!("lock{i}")).collect();
    for lock in &locks {
        run_ok(kvctl(&cluster, 0, &["put", lock, "held", "--if-absent"]));
    }

    fill(&mut cluster, 1);
    eventually("n1 to learn that it is the only replica with space", || {
        let put = run(kvctl(&cluster, 0, &["put", "probe", "v"]));
        (to_string_lossy(&put.stderr).matches("has a full disk").count() >= 2).then_some(())
    });
    for via in 0..3 {
        for write in [&["put", "new", "v"][..], &["incr", "new"]] {
            assert_eq!(run(kvctl(&cluster, via, write)).status.code(), Some(5));
        }
    }
    assert_eq!(run(kvctl(&cluster, 0, &["get", "new"])).status.code(), Some(3));
    let status = to_string_lossy(&run(cluster.kvctl_via(0, &["status"])).stdout);
    assert!(status.contains("a removal that reduces the replication factor"), "{status}");

    fill(&mut cluster, 0);
    for (index, lock) in locks.iter().enumerate() {
        assert_eq!(run_ok(kvctl(&cluster, index % 3, &["get", lock])), b"held");
        run_ok(kvctl(&cluster, index % 3, &["delete", lock]));
        assert_eq!(run(kvctl(&cluster, 0, &["get", lock])).status.code(), Some(3));
    }
}

/// Returns the usage of a directory's file system in percent, as reported by `df`.
fn read_df_usage_percent(dir: &Path) -> i64 {
    let df = std::process::Command::new("df").arg("-P").arg(dir).output().unwrap();
    let df_output = to_string_lossy(&df.stdout);
    let percent =
        df_output.split_whitespace().find_map(|word| word.strip_suffix('%')?.parse().ok());
    percent.unwrap_or_else(|| panic!("no percentage in the df output: {df_output}"))
}

// === compaction ===

/// Starts a single node and connects a client to it. The node has a small write buffer, so that
/// writes are flushed to its database files quickly.
fn start_single_node() -> (Cluster, Client) {
    let mut cluster = Cluster::start(1);
    assert!(cluster.nodes[0].stop().success());
    cluster.nodes[0].env = vec![("KVD_WRITE_BUFFER_MIB", "1".into())];
    cluster.nodes[0].start();
    cluster.wait_until_up(0, &["n1"]);
    let client = cluster.client(0);
    (cluster, client)
}

/// Returns a large value that is unique to this key and version.
fn make_large_value(i: usize, version: usize, length: usize) -> Vec<u8> {
    format!("<{i}:{version}>").bytes().cycle().take(length).collect()
}

fn get_by_index(cluster: &Cluster, client: &Client, i: usize) -> GetReply {
    let request =
        GetRequest { key: format!("k{i}").into(), timeout_ms: 20_000, ..Default::default() };
    cluster.block_on(async { client.kv().get(request).await }).unwrap().into_inner()
}

fn overwrite_by_index(cluster: &Cluster, client: &Client, i: usize, value: Vec<u8>) {
    let request = PutRequest {
        key: format!("k{i}").into(),
        value: value.into(),
        context: get_by_index(cluster, client, i).context,
        timeout_ms: 20_000,
        ..Default::default()
    };
    cluster.block_on(async { client.kv().put(request).await }).unwrap();
}

fn assert_value(cluster: &Cluster, client: &Client, i: usize, expected: Option<&[u8]>) {
    let found = get_by_index(cluster, client, i);
    let values: Vec<&[u8]> = found.siblings.iter().map(|sibling| &sibling.value[..]).collect();
    assert!(
        values.iter().copied().eq(expected),
        "k{i}: unexpected contents ({} values)",
        values.len()
    );
}

/// Returns n1's entry in `kvctl compact status`.
fn fetch_compaction_status(cluster: &Cluster) -> serde_json::Value {
    let status = run(cluster.kvctl(&["compact", "status", "-o", "json"]));
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    status["data"][0].clone()
}

/// Lists the temporary files that a compaction has created in the store directory.
fn list_compaction_temp_files(store: &Path) -> Vec<String> {
    let names = std::fs::read_dir(store).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.ends_with(".new")).collect()
}

#[test]
fn compaction_reclaims_space_while_the_node_serves_requests() {
    const KEYS: usize = 200;
    let (mut cluster, client) = start_single_node();
    for i in 0..KEYS {
        overwrite_by_index(&cluster, &client, i, make_large_value(i, 1, 150_000));
    }
    // Shrink a quarter of the values, keep a quarter, and delete half.
    for i in 0..KEYS / 4 {
        overwrite_by_index(&cluster, &client, i, make_large_value(i, 2, 100));
    }
    for i in KEYS / 2..KEYS {
        let request = DeleteRequest { key: format!("k{i}").into(), ..Default::default() };
        cluster.block_on(async { client.kv().delete(request).await }).unwrap();
    }
    let assert_contents = |cluster: &Cluster, client: &Client| {
        for i in 0..KEYS {
            let expected = match i {
                _ if i < KEYS / 4 => Some(make_large_value(i, 2, 100)),
                _ if i < KEYS / 2 => Some(make_large_value(i, 1, 150_000)),
                _ => None,
            };
            assert_value(cluster, client, i, expected.as_deref());
        }
    };
    assert_eq!(fetch_compaction_status(&cluster)["state"], "never");
    run_ok(cluster.kvctl(&["compact", "start"]));
    let mut round = 0;
    let done = eventually("the compaction to finish", || {
        // The node serves all of its data and accepts writes during the compaction.
        assert_contents(&cluster, &client);
        round += 1;
        overwrite_by_index(&cluster, &client, KEYS, make_large_value(KEYS, round, 50_000));
        assert_value(&cluster, &client, KEYS, Some(&make_large_value(KEYS, round, 50_000)));
        let now = fetch_compaction_status(&cluster);
        (now["state"] != "running").then_some(now)
    });
    assert_eq!((&done["state"], &done["files_done"]), (&"done".into(), &4.into()), "{done}");
    let bytes = |name: &str| done[name].as_str().unwrap().parse::<u64>().unwrap();
    assert!(bytes("bytes_after") < bytes("bytes_before"), "{done}");
    let shown = to_string_lossy(&run_ok(cluster.kvctl(&["compact", "status"])));
    assert!(shown.contains("4/4"), "{shown}");

    assert_contents(&cluster, &client);
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    let log = cluster.nodes[0].log();
    assert!(
        !log.contains("was not closed cleanly"),
        "compacted files must open without recovery: {log}"
    );
    let client = cluster.client(0);
    assert_contents(&cluster, &client);
    assert_value(&cluster, &client, KEYS, Some(&make_large_value(KEYS, round, 50_000)));
}

#[test(needs(STRACE))]
fn crash_during_compaction_loses_no_data_and_leaves_no_temp_files() {
    const KEYS: usize = 300;
    // Small values are stored in the database files, and large values in the log.
    let value = |i| make_large_value(i, 1, [100, 150_000][i % 2]);
    let (mut cluster, client) = start_single_node();
    for i in 0..KEYS {
        overwrite_by_index(&cluster, &client, i, value(i));
    }
    let store = cluster.nodes[0].data_dir.join("store");
    // Kill the node once while it syncs a temporary file, and once just before the rename.
    for (call, copy) in [("fdatasync", "shard-1.redb.new"), ("/^rename", "shard-2.redb.new")] {
        let _fault = SyscallFault::kill_at(cluster.nodes[0].pid(), call, &store.join(copy));
        run(cluster.kvctl(&["compact", "start"])); // the node may be killed before it responds
        assert_eq!(cluster.nodes[0].wait_for_exit().signal(), Some(9));
        assert_eq!(list_compaction_temp_files(&store), [copy]);

        cluster.nodes[0].start();
        cluster.wait_until_up(0, &["n1"]);
        assert!(list_compaction_temp_files(&store).is_empty());
        let status = fetch_compaction_status(&cluster);
        assert_eq!(status["state"], "never", "the compaction must not resume");
        let client = cluster.client(0);
        for i in 0..KEYS {
            assert_value(&cluster, &client, i, Some(&value(i)));
        }
    }
}

// === scheduled scrubs ===

/// Returns n1's entry in `kvctl scrub status`.
fn fetch_scrub_status(cluster: &Cluster) -> serde_json::Value {
    let status = run_ok(cluster.kvctl(&["scrub", "status", "-o", "json"]));
    let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
    status["data"][0].clone()
}

#[test]
fn scrub_runs_on_schedule_and_restart_does_not_reset_the_interval() {
    let mut cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&["put", "k", "v"]));
    let new = fetch_scrub_status(&cluster);
    assert_eq!((&new["state"], &new["full_at"]), (&"never".into(), &().into()), "{new}");
    assert!(new["due_at"].is_string(), "{new}");

    let restart = |cluster: &mut Cluster, every: &str| {
        assert!(cluster.nodes[0].stop().success());
        cluster.nodes[0].env = vec![("KVD_SCRUB_EVERY", every.into())];
        cluster.nodes[0].start();
        cluster.wait_until_up(0, &["n1"]);
    };
    restart(&mut cluster, "1s");
    eventually("a scheduled scrub to complete", || {
        let now = fetch_scrub_status(&cluster);
        (now["full_at"].is_string() && now["records"] == "1").then_some(())
    });
    restart(&mut cluster, "off");
    let last = fetch_scrub_status(&cluster);
    assert_eq!((&last["state"], &last["due_at"]), (&"idle".into(), &().into()), "{last}");
    assert!(last["full_at"].is_string(), "{last}");
    // The next scrub is due one interval after the last, however often the node restarts.
    for _ in 0..2 {
        restart(&mut cluster, "365d");
        let again = fetch_scrub_status(&cluster);
        assert_eq!((&again["state"], &again["full_at"]), (&"idle".into(), &last["full_at"]));
        let year = |at: &serde_json::Value| at.as_str().unwrap()[..4].parse::<u32>().unwrap();
        assert!(year(&again["due_at"]) <= year(&last["full_at"]) + 1, "{again}");
        assert_ne!(again["due_at"], again["full_at"]);
    }
}
