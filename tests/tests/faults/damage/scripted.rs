//! Specific kinds of damage, whose exact outcome is known.

use super::injury::list_files;
use super::{Fixture, operator};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use tests::eventually;
use tests::faults::{Delays, Shim};
use tests::http::send_request;
use tests::process::{Cluster, Node, binary_path, run, run_ok, to_string_lossy};
use tests::topology::{assert_all_present, format_test_key, get, put_all, wait_until_all_up};

/// Inverts the bits in `mask` in the last byte of `needle`, once in each page of the files that start
/// with `prefix`.
fn corrupt_copies(node: &Node, prefix: &str, needle: &str, mask: u8) {
    let mut copies = 0;
    for path in list_files(&node.data_dir, prefix).iter().map(|file| node.data_dir.join(file)) {
        let (bytes, file) =
            (fs::read(&path).unwrap(), File::options().write(true).open(&path).unwrap());
        let mut offsets = Vec::from_iter(
            memchr::memmem::find_iter(&bytes, needle).map(|at| at + needle.len() - 1),
        );
        offsets.dedup_by_key(|at| *at / 4096);
        for at in offsets {
            file.write_all_at(&[bytes[at] ^ mask], at as u64).unwrap();
            copies += 1;
        }
    }
    assert!(copies > 0, "{needle} is in no {prefix}* file of {}", node.name);
}

fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    File::options().write(true).open(path).unwrap().write_all_at(bytes, offset).unwrap();
}

/// Starts a node that must refuse to run, and returns its error.
fn expect_refusal(node: &mut Node, exit_code: i32) -> String {
    assert_eq!(node.run_until_exit().code(), Some(exit_code), "{}", node.log());
    node.log().lines().rfind(|line| line.starts_with("kvd: ")).unwrap().to_owned()
}

#[test(slow)]
fn damaged_keys_runs_and_headers_heal_without_a_wrong_answer() {
    let mut fixture = Fixture::new(1);
    let dir = fixture.cluster.nodes[2].data_dir.clone();
    // One bit is corrected in place, whereas two bits require a rebuild and the peers.
    for (prefix, mask) in [("shard-", 1), ("shard-", 3), ("run-", 1), ("run-", 3)] {
        fixture.reset();
        corrupt_copies(&fixture.cluster.nodes[2], prefix, "g3/key-00", mask);
        fixture.assert_right_answers_without_n2();
        operator::start(&mut fixture.cluster.nodes[1]);
        fixture.assert_recovers_fully();
        assert_eq!(list_files(&dir, "damaged-"), [] as [&Path; 0]);
    }
    assert!(!fixture.cluster.nodes[2].log().contains("\nkvd: "), "n3 needed an operator");

    // Shard 0 holds the node's layout, votes and ballot bounds.
    fixture.reset();
    overwrite(&dir.join("store/shard-0.redb"), 0, &[0; 512]);
    let error = expect_refusal(&mut fixture.cluster.nodes[2], 2);
    assert!(error.contains("shard-0.redb") && error.contains("kvd salvage"), "{error}");
    fixture.assert_right_answers_without_n2();
    operator::start(&mut fixture.cluster.nodes[1]);
    fixture.assert_recovers_fully();
}

#[test]
fn only_replica_stops_until_the_loss_is_accepted() {
    let mut cluster = Cluster::start(1);
    let node = |cluster: &Cluster| cluster.nodes[0].data_dir.clone();
    for key in ["precious", "other"] {
        run_ok(cluster.kvctl(&["put", key, "value"]));
    }
    assert!(cluster.nodes[0].stop().success());
    corrupt_copies(&cluster.nodes[0], "shard-", "precious", 1);
    cluster.nodes[0].start();
    assert_eq!(run_ok(cluster.kvctl(&["get", "precious"])), b"value");

    assert!(cluster.nodes[0].stop().success());
    corrupt_copies(&cluster.nodes[0], "shard-", "precious", 3);
    cluster.nodes[0].may_fail = true;
    if cluster.nodes[0].try_start() {
        assert!(
            ![Some(0), Some(1)].contains(&run(cluster.kvctl(&["get", "precious"])).status.code())
        );
    }
    assert_eq!(cluster.nodes[0].wait_for_exit().code(), Some(2));
    let error = expect_refusal(&mut cluster.nodes[0], 2);
    assert!(error.contains(".redb is corrupt") && error.contains("only replica"), "{error}");

    operator::salvage(&cluster.nodes[0]);
    cluster.nodes[0].start();
    let status = eventually("the node to be stable", || {
        operator::fetch_settled_status(&cluster).filter(|it| !it.headline.contains("crashing"))
    });
    let command = "kvctl nodes acknowledge-loss n1";
    assert!(!operator::is_ok(&status) && status.next.ends_with(command), "{status:?}");
    assert_eq!(run_ok(cluster.kvctl(&["get", "other"])), b"value");
    let retained = list_files(&node(&cluster), "damaged-");
    assert!(retained.iter().any(|file| file.extension().is_some()), "{retained:?}");

    let acknowledge = |flags: &[&str]| {
        let output =
            run(cluster.kvctl(&[&["nodes", "acknowledge-loss", "-o", "json"], flags].concat()));
        let document: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        (output.status.code().unwrap(), document["data"][0].clone())
    };
    assert_eq!(acknowledge(&["n1"]).0, 9, "the command needs a confirmation");
    assert_eq!(acknowledge(&["n1", "n9", "--yes"]).0, 3);
    let (code, preview) = acknowledge(&["n1", "--dry-run"]);
    assert_eq!((code, &preview["state"]), (0, &json!("unacknowledged")));
    assert_eq!(preview["damaged_files"].as_array().unwrap().len(), retained.len() - 1);
    assert_eq!(list_files(&node(&cluster), "damaged-"), retained);
    for state in ["acknowledged", "none"] {
        let (code, loss) = acknowledge(&["n1", "--yes"]);
        assert_eq!((code, &loss["state"]), (0, &json!(state)));
        assert_eq!(list_files(&node(&cluster), "damaged-").len(), 0);
    }
    eventually("the status to be OK", || {
        operator::fetch_settled_status(&cluster).filter(operator::is_ok)
    });
}

/// Returns a node that is the only replica of 200 keys, each of which has its own commit group.
fn start_only_replica() -> Cluster {
    let cluster = Cluster::start(1);
    put_all(&cluster, &cluster.client(0), "default", 200, "v");
    cluster
}

#[test]
fn flipped_commit_slot_does_not_revert_the_only_replica() {
    let mut cluster = start_only_replica();
    operator::scrub(&mut cluster); // takes a checkpoint
    cluster.nodes[0].kill();
    let dir = cluster.nodes[0].data_dir.clone();
    for path in list_files(&dir, "shard-").iter().map(|file| dir.join(file)) {
        overwrite(&path, 9, &[fs::read(&path).unwrap()[9] ^ 1]);
    }
    cluster.nodes[0].start();
    assert_all_present(&cluster, "default", 200, "v", 1);
    assert_eq!(cluster.nodes[0].log().matches("corrected a flipped bit").count(), 4);
}

/// Kills the node, and returns the path and the contents of its newest WAL segment.
fn crash_and_read_wal(node: &mut Node) -> (PathBuf, Vec<u8>) {
    node.kill();
    let path = node.data_dir.join(list_files(&node.data_dir, "log-").pop().unwrap());
    let bytes = fs::read(&path).unwrap();
    (path, bytes)
}

#[test]
fn only_replica_keeps_its_keys_if_a_wal_header_is_zeroed() {
    let mut cluster = start_only_replica();
    overwrite(&crash_and_read_wal(&mut cluster.nodes[0]).0, 0, &[0; 512]);
    cluster.nodes[0].start();
    assert_all_present(&cluster, "default", 200, "v", 1);
    assert!(cluster.nodes[0].log().contains("reconstructed a damaged WAL segment header"));
}

#[test]
fn only_replica_stops_and_keeps_its_wal_if_a_commit_group_is_misplaced() {
    let mut cluster = start_only_replica();
    let (path, bytes) = crash_and_read_wal(&mut cluster.nodes[0]);
    let [from, to] = ["key-199", "key-15"]
        .map(|key| memchr::memmem::find(&bytes, key.as_bytes()).unwrap() / 4096 * 4096);
    overwrite(&path, to as u64, &bytes[from..][..4096]);
    let damaged = fs::read(&path).unwrap();

    for _ in 0..2 {
        let error = expect_refusal(&mut cluster.nodes[0], 2);
        assert!(error.contains("the WAL is corrupt") && error.contains("only replica"), "{error}");
    }
    operator::salvage(&cluster.nodes[0]);
    cluster.nodes[0].start();
    wait_for_warning(&cluster, "keys may be missing on n1");

    let client = cluster.client(0);
    let is_missing =
        |key: &String| get(&cluster, &client, "default", key, None).unwrap().is_empty();
    assert_eq!(Vec::from_iter((0..200).map(format_test_key).filter(is_missing)), ["key-15"]);
    let dir = &cluster.nodes[0].data_dir;
    let retained = list_files(dir, "damaged-").into_iter().map(|file| fs::read(dir.join(file)));
    assert_eq!(retained.flatten().filter(|bytes| *bytes == damaged).count(), 1);
}

#[test]
fn node_restarts_for_a_rebuild_after_its_program_was_replaced() {
    let mut cluster = start_filled_cluster(&["--mode", "strict", "--w", "3"]).0;
    let program = cluster.dir().join("kvd");
    let install = || {
        // A child of another test could inherit a descriptor that this process writes to.
        let mut install = Command::new("install");
        assert!(install.arg(binary_path("kvd")).arg(&program).status().unwrap().success());
    };
    install();
    let n3 = &mut cluster.nodes[2];
    assert!(n3.stop().success());
    n3.program = Some(program.clone());
    n3.start();
    install();

    let shard = n3.data_dir.join("store/shard-2.redb");
    eventually("n3 to find the damage", || {
        if cluster.nodes[2].log().contains("storage stopped") {
            return Some(());
        }
        overwrite(&shard, 0, &[0; 512]); // a commit can replace the header before a scrub reads it
        run(cluster.kvctl(&["scrub", "start"]));
        None
    });
    eventually("n3 to rebuild the shard", || {
        assert_eq!(cluster.nodes[2].exit_status(), None, "{}", cluster.nodes[2].log());
        cluster.nodes[2].log().contains("rebuilt a damaged database file").then_some(())
    });
    wait_until_all_up(&cluster);
}

#[test(needs(PRELOAD))]
fn rebuilding_node_passes_liveness_probes_and_handles_signals() {
    let mut cluster = start_filled_cluster(&["--mode", "strict", "--w", "3"]).0;
    let (shim, n3) = (Shim::build(cluster.dir()), &mut cluster.nodes[2]);
    assert!(n3.stop().success());
    overwrite(&n3.data_dir.join("store/shard-2.redb"), 0, &[0; 512]);
    n3.env = shim.adjustable_delays_env();
    shim.set_delays(Delays { read_ms: 3_600_000, ..Delays::default() });
    n3.spawn();

    eventually("n3 to listen", || TcpStream::connect(&n3.address).ok());
    let probe = |path| send_request(&n3.address, "GET", path, &[], b"").status;
    assert_eq!(["/healthz", "/readyz", "/v1/kv/data/key-1"].map(probe), [200, 503, 503]);
    n3.signal(Signal::HUP);
    assert_eq!(probe("/healthz"), 200);
    assert!(n3.stop().success());

    n3.env.clear();
    n3.start();
    assert!(n3.log().contains("rebuilt a damaged database file"));
    wait_until_all_up(&cluster);
}

#[test]
fn empty_identity_file_is_recreated_from_the_store() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "k", "v", "--w", "3"]));
    assert!(cluster.nodes[1].stop().success());
    fs::write(cluster.nodes[1].data_dir.join("identity.toml"), "").unwrap();
    let error = expect_refusal(&mut cluster.nodes[1], 1);
    assert!(error.contains("kvd salvage --data-dir") && !error.contains("backup"), "{error}");

    operator::salvage(&cluster.nodes[1]);
    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    eventually("the status to be OK", || {
        operator::fetch_settled_status(&cluster).filter(operator::is_ok)
    });
    assert!(cluster.read_copy(0, "n2", b"k").present);
    assert_eq!(to_string_lossy(&run_ok(cluster.kvctl_via(1, &["get", "k", "--r", "3"]))), "v");
}

#[test]
fn nodes_reconnect_after_every_identity_file_is_recreated() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "k", "v", "--w", "3"]));

    // The peers must have recorded a start count that a recreated file does not exceed.
    cluster.nodes.iter_mut().for_each(|node| assert!(node.stop().success()));
    tests::process::start_all(&mut cluster.nodes);
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));

    cluster.nodes.iter_mut().for_each(|node| assert!(node.stop().success()));
    for node in &mut cluster.nodes {
        fs::write(node.data_dir.join("identity.toml"), "").unwrap();
        operator::salvage(node);
        node.start();
    }

    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    let value = eventually("a get from all replicas", || {
        Some(run(cluster.kvctl(&["get", "k", "--r", "3"]))).filter(|output| output.status.success())
    });
    assert_eq!(value.stdout, b"v");
}

/// Returns a cluster of three nodes whose keys are in every shard, and those keys.
pub(super) fn start_filled_cluster(keyspace_flags: &[&str]) -> (Cluster, Vec<String>) {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&[&["keyspaces", "create", "data"], keyspace_flags].concat()));
    let keys = Vec::from_iter((0..24).map(|number| format!("key-{number}")));
    for key in &keys {
        run_ok(cluster.kvctl(&["put", "-k", "data", key, "value"]));
    }
    (cluster, keys)
}

pub(super) fn wait_for_warning(cluster: &Cluster, warning: &str) {
    eventually(warning, || {
        let status = operator::fetch_settled_status(cluster)?;
        (!operator::is_ok(&status) && status.headline.contains(warning)).then_some(())
    });
}

#[test]
fn different_shards_that_are_deleted_on_every_node_are_reported_and_recovered() {
    let (mut cluster, keys) = start_filled_cluster(&["--mode", "strict", "--w", "3"]);
    for (index, node) in cluster.nodes.iter().enumerate() {
        fs::remove_file(node.data_dir.join(format!("store/shard-{}.redb", index + 1))).unwrap();
    }
    run_ok(cluster.kvctl(&["scrub", "start"]));
    wait_for_warning(&cluster, "using a deleted data file");

    cluster.nodes.iter_mut().for_each(|node| assert!(node.stop().success()));
    for node in &mut cluster.nodes {
        let error = expect_refusal(node, 1);
        assert!(error.contains("is missing or empty") && error.contains("kvd salvage"), "{error}");
        operator::salvage(node);
    }
    tests::process::start_all(&mut cluster.nodes);
    eventually("the recovery to end", || operator::fetch_settled_status(&cluster));
    for key in &keys {
        assert_eq!(run_ok(cluster.kvctl(&["get", "-k", "data", key, "--r", "3"])), b"value");
    }
}
