//! Anti-entropy: replicas receive the writes that they missed, without read repair.

use proto::v1::ReadCopyRequest;
use serde_json::Value;
use tests::eventually;
use tests::process::{Cluster, ok, run};

/// Starts three nodes that run anti-entropy every second, with a strict keyspace in addition to
/// `default`.
fn start() -> Cluster {
    let cluster = Cluster::start_with(3, |node| node.env = vec![("KVD_REPAIR_EVERY", "1s".into())]);
    ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    cluster
}

/// Returns the `kvctl repair status` entry of each node and peer.
fn pairs(cluster: &Cluster, via: usize) -> Vec<(String, Value)> {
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

fn number(pair: &Value, name: &str) -> u64 {
    pair[name].as_str().unwrap().parse().unwrap()
}

/// Waits until every pair of the three nodes has completed a full round that started after this
/// call. Returns the number of keys repaired in those rounds.
fn a_round_of_all(cluster: &Cluster) -> u64 {
    let before = pairs(cluster, 0);
    eventually("every pair to complete two more rounds", || {
        let now = pairs(cluster, 0);
        let done = before.iter().zip(&now).all(|((_, before), (_, now))| {
            // The first of the two rounds may have started earlier.
            number(now, "rounds") >= number(before, "rounds") + 2 && now["state"] != "failed"
        });
        let repaired = |pairs: &[(String, Value)]| -> u64 {
            pairs.iter().map(|(_, pair)| number(pair, "repaired")).sum()
        };
        (done && now.len() == 6).then(|| repaired(&now) - repaired(&before))
    })
}

/// Returns whether every node has the same copy of a key. Returns false if a node that just started
/// is not reachable yet.
fn all_alike(cluster: &Cluster, keyspace: &str, key: &str) -> bool {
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

/// Pauses hinted handoff on these nodes, so that only anti-entropy can repair missed writes.
fn without_handoff(cluster: &Cluster, via: usize, nodes: &[&str]) {
    for node in nodes {
        ok(cluster.kvctl_via(via, &["hints", "pause", "--node", node]));
    }
}

#[test]
fn a_node_that_missed_writes_gets_them_though_nobody_reads() {
    let mut cluster = start();
    let keyspaces = ["default", "strict"];
    // Write values before n3 goes down, so that it also misses overwrites and deletes.
    let lines = |range: std::ops::Range<usize>, text: &str| -> Vec<u8> {
        let line = |i| format!("{{\"key\":\"k{i}\",\"value\":\"{text} {i}\"}}\n");
        range.map(line).collect::<String>().into_bytes()
    };
    for keyspace in keyspaces {
        ok(cluster.kvctl(&["load", "-", "-k", keyspace]).stdin(&lines(0..60, "old")));
        for key in ["k0", "k59"] {
            eventually("the old values to reach all replicas", || {
                all_alike(&cluster, keyspace, key).then_some(())
            });
        }
    }
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    cluster.wait_until_up(1, &["n1", "n2"]);
    without_handoff(&cluster, 0, &["n1", "n2"]);
    for (via, keyspace) in keyspaces.into_iter().enumerate() {
        ok(cluster.kvctl_via(via, &["load", "-", "-k", keyspace]).stdin(&lines(20..200, "new")));
        let keys: Vec<String> = (40..80).map(|i| format!("k{i}")).collect();
        ok(cluster.kvctl_via(via, &["delete", "-k", keyspace]).args_of(&keys));
    }
    eventually("n1 to report a failed round with n3", || {
        let down = pairs(&cluster, 0);
        let to_n3 = down.iter().find(|(node, pair)| node == "n1" && pair["peer"] == "n3")?;
        (to_n3.1["state"] == "failed").then_some(())
    });

    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for keyspace in keyspaces {
        for i in 0..200 {
            let key = format!("k{i}");
            eventually(&format!("{keyspace}/{key} to be identical on all replicas"), || {
                all_alike(&cluster, keyspace, &key).then_some(())
            });
        }
        let gone = cluster.copy_in(keyspace, 0, "n3", b"k50");
        assert!(gone.copies.iter().all(|copy| copy.tombstone), "{gone:?}");
        let new = cluster.copy_in(keyspace, 0, "n3", b"k150");
        assert_eq!(new.copies[0].value, "new 150");
    }
    let repaired: u64 = pairs(&cluster, 0).iter().map(|(_, pair)| number(pair, "repaired")).sum();
    assert!(repaired > 0, "anti-entropy must report the repairs");

    a_round_of_all(&cluster); // let in-progress rounds finish
    assert_eq!(a_round_of_all(&cluster), 0, "replicas in sync need no repair");
    for (node, pair) in pairs(&cluster, 0) {
        assert!(pair["matched_at"].is_string(), "{node} {pair}");
        assert_eq!(pair["error"], Value::Null, "{node} {pair}");
        assert_eq!(pair["leaves_set_right"], "0", "{node} {pair}");
    }
}

#[test]
fn a_value_that_one_node_alone_has_spreads_to_all() {
    let mut cluster = start();
    ok(cluster.kvctl(&["keyspaces", "create", "loose", "--w", "1", "--r", "1"]));
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.wait_until_up(2, &["n3"]);
    without_handoff(&cluster, 2, &["n3"]);
    ok(cluster.kvctl_via(2, &["put", "lone", "value", "-k", "loose", "--blind"]));
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    eventually("the value to reach all replicas", || {
        all_alike(&cluster, "loose", "lone").then_some(())
    });
}

#[test]
fn repair_can_be_off_and_asked_for() {
    let mut cluster =
        Cluster::start_with(3, |node| node.env = vec![("KVD_REPAIR_EVERY", "off".into())]);
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    without_handoff(&cluster, 0, &["n1", "n2"]);
    ok(cluster.kvctl_via(0, &["put", "k", "v", "--blind"]));
    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for (node, pair) in pairs(&cluster, 0) {
        assert_eq!(pair["state"], "never", "{node} {pair}");
        assert_eq!(pair["matched_at"], Value::Null, "{node} {pair}");
    }
    assert!(!cluster.copy(0, "n3", b"k").present);
    ok(cluster.kvctl(&["repair", "start", "--node", "n1"]));
    eventually("n1 to synchronize n3", || {
        let now = pairs(&cluster, 0);
        let to_n3 = now.iter().find(|(node, pair)| node == "n1" && pair["peer"] == "n3").unwrap();
        (to_n3.1["state"] == "matched").then(|| assert_eq!(to_n3.1["repaired"], "1"))
    });
    assert!(all_alike(&cluster, "default", "k"));
}

#[test(long, needs(STRACE))]
fn a_round_waits_for_a_peer_whose_checkpoint_takes_longer_than_a_call_may() {
    let cluster =
        Cluster::start_with(2, |node| node.env = vec![("KVD_REPAIR_EVERY", "off".into())]);
    cluster.wait_until_up(0, &["n1", "n2"]);
    let (pid, file) =
        (cluster.nodes[1].pid(), cluster.nodes[1].data_dir.join("store/shard-0.redb"));
    let _slow = tests::faults::Failing::hangs_once(pid, "fdatasync", 35, &file);
    ok(cluster.kvctl(&["put", "key", "value", "--w", "2"]));
    ok(cluster.kvctl(&["repair", "start", "--node", "n1"]));
    let (_, pair) = eventually("the round to finish", || {
        pairs(&cluster, 0).into_iter().find(|(_, pair)| number(pair, "rounds") > 0)
    });
    assert_eq!(pair["state"], "matched", "{pair}");
}
