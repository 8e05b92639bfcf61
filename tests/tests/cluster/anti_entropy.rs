//! Tests that anti-entropy delivers missed writes to replicas without the help of read repair.

use proto::v1::ReadCopyRequest;
use serde_json::Value;
use tests::eventually;
use tests::process::{Cluster, run, run_ok};

/// Starts a three-node cluster that runs anti-entropy every second, and creates a keyspace named
/// `strict` with strict quorums.
fn start_cluster() -> Cluster {
    let cluster = Cluster::start_with(3, |node| node.env = vec![("KVD_REPAIR_EVERY", "1s".into())]);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    cluster
}

/// Runs `kvctl repair status` and returns one entry per node and peer, each paired with the node's
/// name.
fn fetch_repair_status(cluster: &Cluster, via: usize) -> Vec<(String, Value)> {
    let status = run(cluster.kvctl_via(via, &["repair", "status", "-o", "json"]));
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    let nodes = status["data"].as_array().unwrap().clone();
    let of = |node: Value| {
        let name = node["node"].as_str().unwrap().to_owned();
        let pairs = node["pairs"].as_array().unwrap().clone();
        pairs.into_iter().map(move |pair| (name.clone(), pair)).collect::<Vec<_>>()
    };
    nodes.into_iter().flat_map(of).collect()
}

fn parse_count(pair: &Value, name: &str) -> u64 {
    pair[name].as_str().unwrap().parse().unwrap()
}

/// Waits until every pair of nodes has completed an anti-entropy round that started after this
/// call. Returns the number of keys that were repaired during the wait.
fn wait_for_full_round(cluster: &Cluster) -> u64 {
    let before = fetch_repair_status(cluster, 0);
    eventually("every pair to complete two more rounds", || {
        let now = fetch_repair_status(cluster, 0);
        let done = before.iter().zip(&now).all(|((_, before), (_, now))| {
            // The first of the two rounds may have started earlier.
            parse_count(now, "rounds") >= parse_count(before, "rounds") + 2
                && now["state"] != "failed"
        });
        let repaired = |pairs: &[(String, Value)]| -> u64 {
            pairs.iter().map(|(_, pair)| parse_count(pair, "repaired")).sum()
        };
        (done && now.len() == 6).then(|| repaired(&now) - repaired(&before))
    })
}

/// Returns whether all three nodes store identical copies of a key. Returns false if a node is
/// unreachable, for example because it has just started.
fn is_identical_on_all_nodes(cluster: &Cluster, keyspace: &str, key: &str) -> bool {
    let client = cluster.client(0);
    let copy = |on: &str| {
        let (node, keyspace) = (on.into(), keyspace.into());
        let request = ReadCopyRequest { node, keyspace, key: key.as_bytes().to_vec().into() };
        let copy = cluster.block_on(async { client.admin().read_copy(request).await });
        copy.ok().map(|copy| copy.into_inner()).filter(|copy| copy.present)
    };
    let [one, two, three] = ["n1", "n2", "n3"].map(|on| copy(on).map(|copy| copy.digest));
    one.is_some() && one == two && two == three
}

/// Pauses hinted handoff on `nodes`, so that only anti-entropy can repair missed writes.
fn pause_handoff(cluster: &Cluster, via: usize, nodes: &[&str]) {
    for node in nodes {
        run_ok(cluster.kvctl_via(via, &["hints", "pause", "--node", node]));
    }
}

#[test]
fn anti_entropy_repairs_missed_writes_without_reads() {
    let mut cluster = start_cluster();
    let keyspaces = ["default", "strict"];
    // Write values before n3 goes down, so that it also misses overwrites and deletes.
    let lines = |range: std::ops::Range<usize>, text: &str| -> Vec<u8> {
        let line = |i| format!("{{\"key\":\"k{i}\",\"value\":\"{text} {i}\"}}\n");
        range.map(line).collect::<String>().into_bytes()
    };
    for keyspace in keyspaces {
        run_ok(cluster.kvctl(&["load", "-", "-k", keyspace]).stdin(&lines(0..60, "old")));
        for key in ["k0", "k59"] {
            eventually("the old values to reach all replicas", || {
                is_identical_on_all_nodes(&cluster, keyspace, key).then_some(())
            });
        }
    }
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    cluster.wait_until_up(1, &["n1", "n2"]);
    pause_handoff(&cluster, 0, &["n1", "n2"]);
    for (via, keyspace) in keyspaces.into_iter().enumerate() {
        run_ok(
            cluster.kvctl_via(via, &["load", "-", "-k", keyspace]).stdin(&lines(20..200, "new")),
        );
        let keys: Vec<String> = (40..80).map(|i| format!("k{i}")).collect();
        run_ok(cluster.kvctl_via(via, &["delete", "-k", keyspace]).with_args(&keys));
    }
    eventually("n1 to report a failed round with n3", || {
        let down = fetch_repair_status(&cluster, 0);
        let to_n3 = down.iter().find(|(node, pair)| node == "n1" && pair["peer"] == "n3")?;
        (to_n3.1["state"] == "failed").then_some(())
    });

    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for keyspace in keyspaces {
        for i in 0..200 {
            let key = format!("k{i}");
            eventually(&format!("{keyspace}/{key} to be identical on all replicas"), || {
                is_identical_on_all_nodes(&cluster, keyspace, &key).then_some(())
            });
        }
        let gone = cluster.read_copy_in(keyspace, 0, "n3", b"k50");
        assert!(gone.copies.iter().all(|copy| copy.tombstone), "{gone:?}");
        let new = cluster.read_copy_in(keyspace, 0, "n3", b"k150");
        assert_eq!(new.copies[0].value, "new 150");
    }
    let repaired: u64 = fetch_repair_status(&cluster, 0)
        .iter()
        .map(|(_, pair)| parse_count(pair, "repaired"))
        .sum();
    assert!(repaired > 0, "anti-entropy must report the repairs");

    wait_for_full_round(&cluster); // let in-progress rounds finish
    assert_eq!(wait_for_full_round(&cluster), 0, "replicas in sync need no repair");
    for (node, pair) in fetch_repair_status(&cluster, 0) {
        assert!(pair["matched_at"].is_string(), "{node} {pair}");
        assert_eq!(pair["error"], Value::Null, "{node} {pair}");
        assert_eq!(pair["leaves_set_right"], "0", "{node} {pair}");
    }
}

#[test(quick)]
fn value_on_a_single_replica_propagates_to_all_replicas() {
    let mut cluster = start_cluster();
    run_ok(cluster.kvctl(&["keyspaces", "create", "loose", "--w", "1", "--r", "1"]));
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.wait_until_up(2, &["n3"]);
    pause_handoff(&cluster, 2, &["n3"]);
    run_ok(cluster.kvctl_via(2, &["put", "lone", "value", "-k", "loose", "--blind"]));
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    eventually("the value to reach all replicas", || {
        is_identical_on_all_nodes(&cluster, "loose", "lone").then_some(())
    });
}

#[test]
fn manual_repair_works_when_periodic_repair_is_disabled() {
    let mut cluster =
        Cluster::start_with(3, |node| node.env = vec![("KVD_REPAIR_EVERY", "off".into())]);
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    pause_handoff(&cluster, 0, &["n1", "n2"]);
    run_ok(cluster.kvctl_via(0, &["put", "k", "v", "--blind"]));
    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for (node, pair) in fetch_repair_status(&cluster, 0) {
        assert_eq!(pair["state"], "never", "{node} {pair}");
        assert_eq!(pair["matched_at"], Value::Null, "{node} {pair}");
    }
    assert!(!cluster.read_copy(0, "n3", b"k").present);
    run_ok(cluster.kvctl(&["repair", "start", "--node", "n1"]));
    eventually("n1 to synchronize n3", || {
        let now = fetch_repair_status(&cluster, 0);
        let to_n3 = now.iter().find(|(node, pair)| node == "n1" && pair["peer"] == "n3").unwrap();
        (to_n3.1["state"] == "matched").then(|| assert_eq!(to_n3.1["repaired"], "1"))
    });
    assert!(is_identical_on_all_nodes(&cluster, "default", "k"));
}

#[test(long, needs(STRACE))]
fn round_succeeds_when_peer_checkpoint_exceeds_the_rpc_timeout() {
    let cluster =
        Cluster::start_with(2, |node| node.env = vec![("KVD_REPAIR_EVERY", "off".into())]);
    cluster.wait_until_up(0, &["n1", "n2"]);
    let (pid, file) =
        (cluster.nodes[1].pid(), cluster.nodes[1].data_dir.join("store/shard-0.redb"));
    let _slow = tests::faults::SyscallFault::delay_once(pid, "fdatasync", 35, &file);
    run_ok(cluster.kvctl(&["put", "key", "value", "--w", "2"]));
    run_ok(cluster.kvctl(&["repair", "start", "--node", "n1"]));
    let (_, pair) = eventually("the round to finish", || {
        fetch_repair_status(&cluster, 0)
            .into_iter()
            .find(|(_, pair)| parse_count(pair, "rounds") > 0)
    });
    assert_eq!(pair["state"], "matched", "{pair}");
}
