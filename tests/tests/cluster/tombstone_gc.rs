//! Tests for tombstone garbage collection.

use proto::v1::{BatchWrite, DeleteRequest, WriteManyRequest, batch_write};
use serde_json::Value;
use tests::eventually;
use tests::process::{Cluster, run, run_ok};

/// Starts a cluster that scans for tombstones every second and has a one-second grace period, so
/// that tests finish quickly. `repair_every` is the anti-entropy interval.
fn start_cluster(nodes: usize, repair_every: &str) -> Cluster {
    Cluster::start_with(nodes, |node| {
        node.env =
            vec![("KVD_GC_AFTER", "1s".into()), ("KVD_REPAIR_EVERY", repair_every.to_owned())];
    })
}

/// Returns the `kvctl gc status` entry of every node.
fn fetch_gc_status(cluster: &Cluster) -> Vec<Value> {
    let status = run(cluster.kvctl(&["gc", "status", "-o", "json"]));
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    status["data"].as_array().unwrap().clone()
}

fn parse_count(entry: &Value, name: &str) -> u64 {
    entry[name].as_str().unwrap().parse().unwrap()
}

/// Runs two tombstone collection passes on every node, and returns each node's status after the
/// second pass.
fn run_two_gc_passes(cluster: &Cluster) -> Vec<Value> {
    let ended =
        |status: &[Value]| status.iter().map(|it| it["ended_at"].clone()).collect::<Vec<_>>();
    let mut last = ended(&fetch_gc_status(cluster));
    for _ in 0..2 {
        run_ok(cluster.kvctl(&["gc", "run"]));
        last = eventually("every node to finish a collection pass", || {
            let now = ended(&fetch_gc_status(cluster));
            now.iter().zip(&last).all(|(now, last)| now != last).then_some(now)
        });
    }
    fetch_gc_status(cluster)
}

/// Waits until no node stores a value or tombstone for any of `keys`.
fn wait_until_collected(cluster: &Cluster, keys: &[String]) {
    let nodes: Vec<String> = (1..=cluster.nodes.len()).map(|i| format!("n{i}")).collect();
    let held =
        |key: &String| nodes.iter().any(|node| cluster.read_copy(0, node, key.as_bytes()).present);
    eventually("every tombstone to be collected", || {
        run_ok(cluster.kvctl(&["gc", "run"]));
        (!keys.iter().any(held)).then_some(())
    });
    let status = run_two_gc_passes(cluster);
    assert!(status.iter().all(|node| parse_count(node, "tombstones") == 0), "{status:?}");
}

fn make_key_names(count: usize) -> Vec<String> {
    (0..count).map(|i| format!("k{i}")).collect()
}

#[test]
fn collected_tombstones_are_not_restored_by_anti_entropy() {
    let cluster = start_cluster(3, "1s");
    let keys = make_key_names(30);
    for key in &keys {
        run_ok(cluster.kvctl(&["put", key, "v", "--w", "3"]));
        run_ok(cluster.kvctl(&["delete", key]));
    }
    wait_until_collected(&cluster, &keys);
    let reaped: u64 =
        fetch_gc_status(&cluster).iter().map(|node| parse_count(node, "reaped")).sum();
    assert_eq!(reaped, 30, "each key must be collected by exactly one node");

    let rounds = || {
        let status = run(cluster.kvctl(&["repair", "status", "-o", "json"]));
        let status: Value = serde_json::from_slice(&status.stdout).unwrap();
        let nodes = status["data"].as_array().unwrap().clone();
        let pairs: Vec<Value> =
            nodes.iter().flat_map(|node| node["pairs"].as_array().unwrap().clone()).collect();
        let sum = |name: &str| -> u64 { pairs.iter().map(|pair| parse_count(pair, name)).sum() };
        (pairs.iter().map(|pair| parse_count(pair, "rounds")).min().unwrap(), sum("repaired"))
    };
    let (before, _) = rounds();
    let (before, repaired) = eventually("every pair to complete a round", || {
        let now = rounds();
        (now.0 >= before + 2).then_some(now)
    });
    let after = eventually("two more rounds", || {
        let (now, repaired) = rounds();
        (now >= before + 2).then_some(repaired)
    });
    assert_eq!(after, repaired, "nothing is left to repair");
    for key in &keys {
        assert!(!cluster.read_copy(0, "n2", key.as_bytes()).present, "{key} was resurrected");
    }
}

#[test]
fn stale_node_never_resurrects_a_deleted_key() {
    let mut cluster = start_cluster(3, "off");
    let keys = make_key_names(20);
    for key in &keys {
        run_ok(cluster.kvctl(&["put", key, "v", "--w", "3"]));
    }
    cluster.nodes[2].kill();
    eventually("a put to succeed without n3", || {
        run(cluster.kvctl(&["put", "probe", "v", "--blind", "--w", "2"]))
            .status
            .success()
            .then_some(())
    });
    for key in &keys {
        run_ok(cluster.kvctl(&["delete", key]));
    }
    let away = run_gc_and_collect_errors(&cluster);
    assert!(away.iter().all(|error| error.contains("waiting for n3")), "{away:?}");

    // n3 returns with the old values. Its hints are dropped, so only anti-entropy can deliver the
    // deletes.
    for holder in ["n1", "n2"] {
        run_ok(cluster.kvctl(&["hints", "drop", "--for", "n3", "--node", holder, "--yes"]));
    }
    cluster.nodes[2].start();
    for via in 0..3 {
        cluster.wait_until_up(via, &["n1", "n2", "n3"]);
    }
    let status = run_two_gc_passes(&cluster);
    let stays = status.iter().map(|node| node["stays"].to_string()).collect::<String>();
    assert!(stays.contains("n3 does not hold the same tombstone"), "{stays}");
    assert_eq!(status.iter().map(|node| parse_count(node, "reaped")).sum::<u64>(), 0);

    run_ok(cluster.kvctl(&["repair", "start"]));
    wait_until_collected(&cluster, &keys);
    for key in &keys {
        assert_eq!(run(cluster.kvctl(&["get", key, "--r", "3"])).status.code(), Some(3), "{key}");
    }
}

/// Triggers a tombstone collection pass on n1 and n2, and returns the error that each node reports.
/// n3 must be down.
fn run_gc_and_collect_errors(cluster: &Cluster) -> Vec<String> {
    ["n1", "n2"]
        .map(|name| {
            run(cluster.kvctl(&["gc", "run", "--node", name]));
            eventually("the collection pass to be blocked", || {
                let status = run(cluster.kvctl(&["gc", "status", "--node", name, "-o", "json"]));
                let status: Value = serde_json::from_slice(&status.stdout).ok()?;
                status["data"][0]["error"].as_str().map(str::to_owned)
            })
        })
        .to_vec()
}

#[test]
fn pending_hint_older_than_the_delete_blocks_tombstone_collection() {
    let mut cluster = start_cluster(4, "off");
    let located = run_ok(cluster.kvctl(&["locate", "k", "-o", "json"]));
    let located: Value = serde_json::from_slice(&located).unwrap();
    let preference = located["data"]["preference"].as_array().unwrap();
    let position = |at: usize| -> usize {
        preference[at]["node"].as_str().unwrap()[1..].parse::<usize>().unwrap() - 1
    };
    let (primary, other) = (position(1), position(0));
    let name = format!("n{}", primary + 1);
    cluster.nodes[primary].kill();
    let via = |args: &[&str]| run(cluster.kvctl_via(other, args));
    eventually("a fallback to store the value", || {
        via(&["put", "k", "old", "--blind"]);
        let hints = via(&["hints", "list", "-o", "json"]);
        let hints: Value = serde_json::from_slice(&hints.stdout).ok()?;
        hints["data"].as_array()?.iter().any(|hint| hint["target"] == name.as_str()).then_some(())
    });
    assert!(via(&["hints", "pause"]).status.code().is_some_and(|code| code == 0 || code == 12));
    cluster.nodes[primary].start();
    for at in 0..4 {
        cluster.wait_until_up(at, &["n1", "n2", "n3", "n4"]);
    }
    // Every primary replica gets the delete, while the fallback still has the value.
    eventually("the delete to reach every primary replica", || {
        let delete = run(cluster.kvctl_via(other, &["delete", "k", "--w", "3"]));
        delete.status.success().then_some(())
    });
    let status = run_two_gc_passes(&cluster);
    let stays = status.iter().map(|node| node["stays"].to_string()).collect::<String>();
    assert!(stays.contains("has pending hints for these keys"), "{stays}");
    assert_eq!(status.iter().map(|node| parse_count(node, "reaped")).sum::<u64>(), 0);

    run_ok(cluster.kvctl(&["hints", "resume"]));
    wait_until_collected(&cluster, &["k".to_owned()]);
    for node in ["n1", "n2", "n3", "n4"] {
        assert!(!cluster.read_copy(0, node, b"k").present, "the value was resurrected on {node}");
    }
    assert_eq!(run(cluster.kvctl(&["get", "k", "--r", "3"])).status.code(), Some(3));
}

#[test(slow)]
fn tombstones_beyond_the_memory_limit_are_tracked_in_a_temporary_file() {
    const KEYS: usize = 60_000; // a write buffer of 1 MiB has space for 43,690
    let mut cluster = Cluster::start_with(1, |node| {
        node.env = vec![("KVD_WRITE_BUFFER_MIB", "1".into()), ("KVD_GC_AFTER", "off".into())];
    });
    run_ok(cluster.kvctl(&["keyspaces", "create", "data", "--conflicts", "newest", "--n", "1"]));
    let (client, keys) = (cluster.client(0), make_key_names(KEYS));
    let delete = |key: &String| {
        let (keyspace, key) = ("data".into(), key.clone().into());
        let request = DeleteRequest { keyspace, key, replace: true, ..Default::default() };
        BatchWrite { write: Some(batch_write::Write::Delete(request)) }
    };
    for batch in keys.chunks(250) {
        let request =
            WriteManyRequest { writes: batch.iter().map(delete).collect(), timeout_ms: 30_000 };
        cluster.block_on(client.kv().write_many(request)).unwrap();
    }
    drop(client);

    let node = &mut cluster.nodes[0];
    node.stop();
    node.env[1].1 = "6s".into();
    node.start();
    let descriptors = format!("/proc/{}/fd", node.pid());
    let has_file = || {
        let links = std::fs::read_dir(&descriptors).unwrap().flatten();
        let mut paths = links.filter_map(|link| std::fs::read_link(link.path()).ok());
        paths.any(|path| path.ends_with("tombstones.tmp (deleted)"))
    };
    eventually("the temporary file to be opened", || has_file().then_some(()));
    eventually("every tombstone to be collected", || {
        (parse_count(&fetch_gc_status(&cluster)[0], "reaped") == KEYS as u64).then_some(())
    });
    assert!(!has_file());
    for key in keys.iter().step_by(500) {
        assert!(!cluster.read_copy_in("data", 0, "n1", key.as_bytes()).present, "{key}");
    }
}
