//! Tests that hinted handoff delivers missed writes to a restarted node without the help of read
//! repair.

use futures_util::future::join_all;
use proto::v1::{GetClusterRequest, LocateRequest, PutRequest};
use rustix::process::Signal;
use std::time::Duration;
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::wait_until_all_up;

fn list_hints(cluster: &Cluster, via: usize) -> Vec<serde_json::Value> {
    // The command exits with 12 if a node is down, and lists that node as unreachable.
    let listed = run(cluster.kvctl_via(via, &["hints", "list", "-o", "json"]));
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
    listed["data"].as_array().unwrap().clone()
}

/// Returns the number of hints that the node at index `position` stores for the node named
/// `target`.
fn count_pending_hints(cluster: &Cluster, position: usize, target: &str) -> u64 {
    let name = format!("n{}", position + 1);
    let hints = list_hints(cluster, position);
    let of = hints.iter().filter(|hint| hint["node"] == name && hint["target"] == target);
    of.map(|hint| hint["keys"].as_str().unwrap().parse::<u64>().unwrap()).sum()
}

/// Returns n3's replication lag as reported by `kvctl nodes show`.
fn fetch_n3_lag(cluster: &Cluster) -> serde_json::Value {
    let output = run_ok(cluster.kvctl_via(0, &["nodes", "show", "n3", "-o", "json"]));
    let output: serde_json::Value = serde_json::from_slice(&output).unwrap();
    output["data"]["lag"].clone()
}

/// Returns n3's replication lag according to `kvctl ring show`: the total number of keys that n3 is
/// missing, and whether the lag is known for every partition.
fn sum_n3_partition_lag(cluster: &Cluster) -> (u64, bool) {
    let output = run_ok(cluster.kvctl_via(0, &["ring", "show", "-o", "json"]));
    let output: serde_json::Value = serde_json::from_slice(&output).unwrap();
    let partitions = output["data"]["partitions"].as_array().unwrap();
    assert_eq!(partitions.len(), 256);
    let replicas = partitions.iter().flat_map(|it| it["replicas"].as_array().unwrap());
    let of: Vec<_> = replicas.filter(|replica| replica["node"] == "n3").collect();
    let keys = of.iter().map(|it| it["keys"].as_str().unwrap().parse::<u64>().unwrap()).sum();
    (keys, of.iter().all(|replica| replica["lag_known"] == true))
}

/// Returns a key whose primary replicas are exactly the nodes at the indexes in `primaries`.
fn find_key_with_primaries(cluster: &Cluster, primaries: &[usize]) -> String {
    let client = cluster.client(primaries[0]);
    let mut expected_names: Vec<String> =
        primaries.iter().map(|primary| format!("n{}", primary + 1)).collect();
    expected_names.sort();
    (0..)
        .map(|i| format!("key-{i}"))
        .find(|key| {
            let request = LocateRequest { key: key.clone().into(), ..Default::default() };
            let located = cluster.block_on(async { client.admin().locate(request).await });
            let located = located.unwrap().into_inner().preference.into_iter();
            let mut found: Vec<String> =
                located.filter(|it| !it.fallback).map(|it| it.node).collect();
            found.sort();
            found == expected_names
        })
        .unwrap()
}

fn wait_for_down_node_count(cluster: &Cluster, via: usize, count: usize) {
    eventually("the failed nodes to be detected", || {
        let down = run(cluster.kvctl_via(via, &["nodes", "list", "--state", "down", "-o", "name"]));
        (to_string_lossy(&down.stdout).split_whitespace().count() == count).then_some(())
    });
}

#[test]
fn sloppy_put_uses_fallbacks_if_its_replicas_hang_after_it_starts() {
    let cluster = Cluster::start(5);
    let key = find_key_with_primaries(&cluster, &[0, 1, 2]);
    // First a replica coordinates, and then another node forwards to replicas that all hang.
    for (via, hung) in [(0, 1..3), (3, 0..3)] {
        wait_until_all_up(&cluster);
        let mut kv = cluster.client(via).kv();
        let put = PutRequest { key: key.clone().into(), timeout_ms: 20_000, ..Default::default() };
        cluster.nodes[hung.clone()].iter().for_each(|node| node.signal(Signal::STOP));
        let reply = cluster.block_on(kv.put(put));
        cluster.nodes[hung].iter().for_each(|node| node.signal(Signal::CONT));
        assert!(!reply.unwrap().into_inner().quorum.unwrap().hinted.is_empty());
    }
}

#[test]
fn restarted_node_receives_missed_writes_without_reads() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[2].kill();
    wait_for_down_node_count(&cluster, 0, 1);
    for i in 0..40 {
        run_ok(cluster.kvctl_via(i % 2, &["put", &format!("k{i}"), &format!("v{i}")]));
    }
    run_ok(cluster.kvctl_via(0, &["delete", "k0"]));
    // Each write's coordinator stores its hint. Handoff is paused below, so that a hint holder can
    // be killed before delivery.
    eventually("a hint for every write", || {
        (count_pending_hints(&cluster, 0, "n3") + count_pending_hints(&cluster, 1, "n3") == 40)
            .then_some(())
    });
    eventually("n3's lag to be reported", || {
        let lag = fetch_n3_lag(&cluster);
        (lag["keys"] == "40" && lag["since"].is_string()).then_some(())
    });
    assert_eq!(sum_n3_partition_lag(&cluster), (40, true));
    for holder in ["n1", "n2"] {
        run_ok(cluster.kvctl_via(0, &["hints", "pause", "--node", holder]));
    }
    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    assert_eq!(count_pending_hints(&cluster, 0, "n3") + count_pending_hints(&cluster, 1, "n3"), 40);
    // Hints survive a crash of their holder, which resumes delivery automatically.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.wait_until_up(1, &["n1", "n2", "n3"]);
    eventually("n1 to deliver its hints", || {
        (count_pending_hints(&cluster, 0, "n3") == 0).then_some(())
    });
    assert!(count_pending_hints(&cluster, 1, "n3") > 0, "handoff on n2 is still paused");
    run_ok(cluster.kvctl_via(0, &["hints", "resume"]));
    eventually("all hints to be delivered", || list_hints(&cluster, 0).is_empty().then_some(()));
    eventually("n3 to be reported as in sync", || {
        let lag = fetch_n3_lag(&cluster);
        let level = lag["since"].is_null() && lag["unheard"] == serde_json::json!([]);
        level.then_some(())
    });
    eventually("no partition to lag", || {
        (sum_n3_partition_lag(&cluster) == (0, true)).then_some(())
    });
    for i in 0..40 {
        let key = format!("k{i}");
        let [one, three] = ["n1", "n3"].map(|on| cluster.read_copy(0, on, key.as_bytes()));
        assert!(three.present, "{key}");
        assert_eq!(one.digest, three.digest, "{key}");
    }
}

#[test]
fn fallbacks_serve_requests_and_deliver_hints_after_two_primaries_fail() {
    let mut cluster = Cluster::start(5);
    let key = find_key_with_primaries(&cluster, &[0, 1, 2]);
    run_ok(cluster.kvctl_via(0, &["put", &key, "before"]));
    for dead in [1, 2] {
        cluster.nodes[dead].kill();
    }
    [0, 3, 4].into_iter().for_each(|via| wait_for_down_node_count(&cluster, via, 2));
    // W = 2 is met by the remaining primary and a fallback, or by both fallbacks if they respond
    // before the primary has synced the write.
    let put = run_ok(cluster.kvctl_via(3, &["put", &key, "after", "-o", "json"]));
    let put: serde_json::Value = serde_json::from_slice(&put).unwrap();
    let [replied, hinted] = ["replied", "hinted"].map(|it| put["quorum"][it].as_array().unwrap());
    assert!(replied.iter().all(|node| node == "n1"), "{put}");
    assert!(!hinted.is_empty() && hinted.iter().all(|node| node == "n4" || node == "n5"), "{put}");
    assert!(replied.len() + hinted.len() >= 2, "{put}");
    for via in [0, 3, 4] {
        assert_eq!(run_ok(cluster.kvctl_via(via, &["get", &key])), b"after");
    }
    for dead in [1, 2] {
        cluster.nodes[dead].start();
    }
    eventually("all hints to be delivered", || list_hints(&cluster, 0).is_empty().then_some(()));
    let copies = ["n1", "n2", "n3"].map(|on| cluster.read_copy(0, on, key.as_bytes()).digest);
    assert!(copies.iter().all(|copy| *copy == copies[0] && !copy.is_empty()));
}

/// Returns the number of keys on each node, as reported by n1.
fn fetch_key_counts(cluster: &Cluster) -> Vec<u64> {
    let ask = GetClusterRequest::default();
    let client = cluster.client(0);
    let view = cluster.block_on(async { client.admin().get_cluster(ask).await }).unwrap();
    view.into_inner().nodes.iter().map(|node| node.stats.as_ref().map_or(0, |it| it.keys)).collect()
}

#[test]
fn in_flight_write_reaches_every_replica_despite_a_timeout() {
    let mut cluster =
        Cluster::start_with(4, |node| node.env = vec![("KVD_REPAIR_EVERY", "off".into())]);
    run_ok(cluster.kvctl(&["keyspaces", "create", "everywhere", "--n", "4", "--w", "1"]));
    let clients = [0, 1, 3].map(|via| cluster.client(via));
    let put = |number: usize, request: PutRequest, timeout: Option<Duration>| {
        let (key, value) = (format!("k{number}").into(), "v".into());
        let mut request = tonic::Request::new(PutRequest { key, value, ..request });
        timeout.into_iter().for_each(|timeout| request.set_timeout(timeout));
        let mut kv = clients[number % 3].kv();
        async move { kv.put(request).await }
    };
    let everywhere =
        PutRequest { keyspace: "everywhere".into(), timeout_ms: 1, ..Default::default() };
    let mut numbers = 0..;
    eventually("a put to time out before it reaches the disk", || {
        let some: Vec<usize> = numbers.by_ref().take(200).collect();
        let short = some.into_iter().map(|number| put(number, everywhere.clone(), None));
        cluster.block_on(join_all(short)).iter().any(Result::is_err).then_some(())
    });
    eventually("all nodes to have the same number of keys", || {
        let keys = fetch_key_counts(&cluster);
        (keys.len() == 4 && keys[0] > 0 && keys.iter().all(|of| *of == keys[0])).then_some(())
    });

    // One replica is unresponsive but not yet known to be down. Some clients wait until it is. On a
    // busy machine a short timeout can also expire before the write has begun, so the round is
    // repeated until a timeout expires during a write.
    eventually("a client to time out during its write", || {
        (0..4).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3", "n4"]));
        let round: Vec<usize> = numbers.by_ref().take(36).collect();
        cluster.nodes[2].signal(Signal::STOP);
        let (short, long) = cluster.block_on(async {
            let all = PutRequest { w: Some(3), ..Default::default() };
            // A sloppy put usually reaches a fallback before it times out, so half of them are strict.
            let short = |number: &usize| {
                let request = PutRequest { strict: Some(number.is_multiple_of(2)), ..all.clone() };
                put(*number, request, Some(Duration::from_millis(300)))
            };
            let long = |number: &usize| put(*number, all.clone(), Some(Duration::from_secs(30)));
            tokio::join!(
                join_all(round[..30].iter().map(short)),
                join_all(round[30..].iter().map(long))
            )
        });
        for unmet in long.iter().filter_map(|done| done.as_ref().err()) {
            assert!(
                !unmet.message().contains("did not respond within"),
                "the put must not reach its deadline: {unmet}"
            );
        }
        cluster.nodes[2].kill(); // discards the writes queued for it
        cluster.nodes[2].start();
        let mut was_interrupted = false;
        for (index, number) in round.iter().enumerate() {
            let key = format!("k{number}");
            let ask = LocateRequest { key: key.clone().into(), ..Default::default() };
            let located = cluster.block_on(async { clients[0].admin().locate(ask).await }).unwrap();
            let preference = located.into_inner().preference.into_iter();
            let replicas: Vec<String> =
                preference.filter(|it| !it.fallback).map(|it| it.node).collect();
            let has_key = |node: &String| cluster.read_copy(0, node, key.as_bytes()).present;
            let has_timed_out = short.get(index).is_some_and(Result::is_err);
            if has_timed_out && !replicas.iter().any(has_key) {
                continue; // the write never began
            }
            was_interrupted |= has_timed_out && replicas.iter().any(|node| node == "n3");
            for node in &replicas {
                eventually(&format!("{node} to have {key}"), || has_key(node).then_some(()));
            }
        }
        was_interrupted.then_some(())
    });
}

#[test(quick)]
fn only_sloppy_quorums_accept_writes_when_all_primaries_are_down() {
    let mut cluster = Cluster::start(5);
    run_ok(cluster.kvctl(&["keyspaces", "create", "exact", "--mode", "strict"]));
    let key = find_key_with_primaries(&cluster, &[0, 1, 2]);
    for dead in 0..3 {
        cluster.nodes[dead].kill();
    }
    [3, 4].into_iter().for_each(|via| wait_for_down_node_count(&cluster, via, 3));
    run_ok(cluster.kvctl_via(3, &["put", &key, "sloppy", "--blind", "--w", "1"]));
    run_ok(cluster.kvctl_via(4, &["put", &key, "both", "--blind", "--w", "2"]));
    let read = run(cluster.kvctl_via(4, &["get", &key, "--sibling", "all", "-o", "json"]));
    assert!(to_string_lossy(&read.stdout).contains("value"), "{}", to_string_lossy(&read.stderr));
    let refused =
        run(cluster.kvctl_via(3, &["put", &key, "v", "--blind", "--w", "1", "-k", "exact"]));
    assert_eq!(refused.status.code(), Some(5), "{}", to_string_lossy(&refused.stderr));
    let missing = run(cluster.kvctl_via(3, &["get", "never-written", "--r", "1"]));
    assert!(!missing.status.success());
    for dead in 0..3 {
        cluster.nodes[dead].start();
    }
    eventually("all hints to be delivered", || list_hints(&cluster, 3).is_empty().then_some(()));
    // Each blind put becomes a sibling on every primary replica.
    let copies = ["n1", "n2", "n3"].map(|on| cluster.read_copy(3, on, key.as_bytes()));
    for copy in &copies {
        assert_eq!((copy.copies.len(), &copy.digest), (2, &copies[0].digest));
    }
}

#[test]
fn writes_succeed_when_hint_store_is_full_and_are_repaired_later() {
    const KEYS: usize = 60;
    let mut cluster = Cluster::start_with(3, |node| {
        node.env = vec![("KVD_HINT_MIB", "1".into()), ("KVD_REPAIR_EVERY", "off".into())];
    });
    cluster.nodes[2].kill();
    wait_for_down_node_count(&cluster, 0, 1);
    wait_for_down_node_count(&cluster, 1, 1);
    let value = "v".repeat(100_000);
    for i in 0..KEYS {
        run_ok(cluster.kvctl_via(i % 2, &["put", &format!("k{i}"), &value]));
    }
    let overflowed = |hint: &serde_json::Value| hint["overflowed"] == true;
    eventually("both hint stores to be full", || {
        (list_hints(&cluster, 0).iter().filter(|hint| overflowed(hint)).count() == 2).then_some(())
    });
    assert!(
        count_pending_hints(&cluster, 0, "n3") < KEYS as u64 / 2,
        "some hints must have been dropped"
    );
    assert_eq!(fetch_n3_lag(&cluster)["more"], true);

    cluster.nodes[2].start();
    eventually("the stored hints to be delivered", || {
        (count_pending_hints(&cluster, 0, "n3") + count_pending_hints(&cluster, 1, "n3") == 0)
            .then_some(())
    });
    // The lag is reported as incomplete until anti-entropy has compared the replicas.
    assert_eq!(fetch_n3_lag(&cluster)["more"], true);
    let missing = |key: usize| !cluster.read_copy(0, "n3", format!("k{key}").as_bytes()).present;
    assert!((0..KEYS).any(missing));
    run_ok(cluster.kvctl_via(0, &["repair", "start"]));
    eventually("the remaining keys to be repaired", || {
        (list_hints(&cluster, 0).is_empty() && fetch_n3_lag(&cluster)["more"] == false)
            .then_some(())
    });
    assert!(!(0..KEYS).any(missing));
}
