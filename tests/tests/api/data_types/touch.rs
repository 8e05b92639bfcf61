//! Tests that a touch (TTL refresh) changes a value's expiry time and nothing else.

use super::fixture::{
    EMPTY_CONTEXT_HEADER, HOUR_MS, KeyHandle, SINGLE_REPLICA_QUORUM, configure_node,
    create_keyspace, heal_network_and_wait, isolate_n3, now_ms, run_concurrently, start_cluster,
    start_cluster_in_network, ttl_header, wait_until_past, wait_until_ready,
};
use tests::faults::Shim;
use tests::process::{Cluster, Node};
use tests::{random_bytes, try_three_times};

const KEYSPACES: [(&str, &str); 3] =
    [("siblings", ""), ("newest", "--conflicts newest"), ("bounded", "--ttl-max 12h")];

fn create_test_keyspaces(cluster: Cluster) -> Cluster {
    KEYSPACES.iter().for_each(|(name, flags)| create_keyspace(&cluster, name, flags));
    cluster
}

/// Calls `run` 30 times per keyspace, each time with a new key and a different pair of
/// coordinators. The cluster has four nodes, so one node is not a replica of the key.
fn repeat_race(run: impl Fn(&KeyHandle, usize, usize)) {
    let cluster = create_test_keyspaces(start_cluster(4));
    for ((keyspace, _), round) in KEYSPACES.iter().flat_map(|it| (0..30).map(move |n| (it, n))) {
        let key = KeyHandle::new(&cluster, keyspace, &format!("{keyspace}-{round}"));
        key.put_to_all_replicas(0, "old", &[ttl_header("1h")]);
        run(&key, round % 4, round / 4 % 4);
    }
}

#[test]
fn touch_racing_a_delete_never_resurrects_the_value() {
    repeat_race(|key, one, other| {
        let (touch, _) = run_concurrently(|| key.touch(one, "2h"), || key.delete(other, &[]));
        assert!(matches!(touch.status(), 204 | 404), "{touch:?}");
        assert_eq!(key.get_from_all_replicas(0).status(), 404, "{}", key.name);
    });
}

#[test]
fn touch_racing_a_put_leaves_only_the_new_value() {
    repeat_race(|key, one, other| {
        let seen = key.get(other);
        let put = || key.put(other, "new", &[seen.context(), ttl_header("1h")]);
        run_concurrently(|| key.touch(one, "2h").expect_status(204), put);
        assert_eq!(key.get_from_all_replicas(0).values(), ["new"], "{}", key.name);
    });
}

#[test]
fn concurrent_touches_leave_one_value_with_either_expiry() {
    repeat_race(|key, one, other| {
        let sent_ms = now_ms();
        run_concurrently(
            || key.touch(one, "2h").expect_status(204),
            || key.touch(other, "3h").expect_status(204),
        );
        let read = key.get_from_all_replicas(0);
        assert_eq!(read.values(), ["old"], "{}", key.name);
        let is_of =
            |hours| (sent_ms..=now_ms()).contains(&(read.expiry_ms().unwrap() - hours * HOUR_MS));
        assert!(is_of(2) || is_of(3), "{read:?}");
    });
}

#[test]
fn touch_keeps_the_version_and_can_shorten_the_ttl() {
    let cluster = create_test_keyspaces(start_cluster(3));
    for (keyspace, _) in KEYSPACES {
        let key = KeyHandle::new(&cluster, keyspace, "session");
        let written = key.put(0, "old", &[ttl_header("1h")]);
        let before = key.get_siblings(&cluster).remove(0);
        key.touch(1, "2h").expect_status(204);
        let after = key.get_siblings(&cluster).remove(0);
        assert_eq!(
            (after.dot, after.written_at_ms, after.value),
            (before.dot, before.written_at_ms, before.value)
        );
        assert!(after.expires_at_ms >= before.expires_at_ms + HOUR_MS);

        key.put(2, "new", &[written.context(), ttl_header("1h")]);
        let replaced = key.get_from_all_replicas(0);
        assert_eq!(replaced.values(), ["new"]);
        assert!(replaced.expiry_ms() <= Some(now_ms() + HOUR_MS), "the new value has its own TTL");

        key.touch(0, "3h").expect_status(204);
        key.touch(1, "200ms").expect_status(204);
        wait_until_past(now_ms() + 200);
        key.get_from_all_replicas(2).expect_status(404);
        assert_eq!(key.touch(2, "1h").expect_status(404).0.json()["code"], "KEY_UNKNOWN");
    }
    let key = KeyHandle::new(&cluster, "siblings", "conflict");
    key.put(0, "one", &[EMPTY_CONTEXT_HEADER, ttl_header("1h")]);
    key.touch(1, "0").expect_status(204);
    assert_eq!(key.get_from_all_replicas(2).expiry_ms(), None);
    key.put(1, "other", &[EMPTY_CONTEXT_HEADER]);
    assert_eq!(key.touch(2, "1h").expect_status(409).0.json()["code"], "TOO_MANY_SIBLINGS");
}

#[test(needs(PRELOAD))]
fn touch_on_a_node_with_a_fast_clock_does_not_override_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path());
    let cluster = create_test_keyspaces(wait_until_ready(Cluster::start_with(3, |node| {
        configure_node(node);
        if node.name == "n1" {
            node.env.extend(shim.clock_offset_seconds_env(2));
        }
    })));
    for round in 0..60 {
        let key = KeyHandle::new(&cluster, "newest", &format!("race-{round}"));
        key.put(round % 3, "old", &[]);
        run_concurrently(
            || key.touch(0, "1h").expect_status(204),
            || key.put(1 + round % 2, "new", &[]),
        );
        assert_eq!(key.get_from_all_replicas(2).values(), ["new"], "round {round}");
    }
    for (keyspace, _) in KEYSPACES {
        let key = KeyHandle::new(&cluster, keyspace, "shortened");
        key.put(0, "value", &[]);
        key.touch(0, "2h").expect_status(204);
        key.touch(1, "1m").expect_status(204);
        assert!(
            key.get_from_all_replicas(2).expiry_ms().unwrap() < now_ms() + HOUR_MS,
            "{keyspace}"
        );
    }
}

#[test(needs(NETWORK))]
fn write_overrides_a_later_touch_from_the_other_side_of_a_partition() {
    tests::net::with_private_network(|net| {
        let cluster = start_cluster_in_network(net, 3);
        create_keyspace(&cluster, "siblings", SINGLE_REPLICA_QUORUM);
        create_keyspace(&cluster, "newest", &format!("{SINGLE_REPLICA_QUORUM} --conflicts newest"));
        let keys = ["siblings", "newest"].map(|keyspace| {
            ["deleted", "replaced", "touched"].map(|name| KeyHandle::new(&cluster, keyspace, name))
        });
        keys.iter()
            .flatten()
            .for_each(|key| _ = key.put_to_all_replicas(0, "old", &[ttl_header("1h")]));
        isolate_n3(net, &cluster);
        for [deleted, replaced, touched] in &keys {
            deleted.delete(0, &[]);
            replaced.put(0, "new", &[]);
            touched.touch(0, "3h").expect_status(204);
        }
        wait_until_past(now_ms());
        keys.iter().flatten().for_each(|key| _ = key.touch(2, "10m").expect_status(204));
        heal_network_and_wait(net, &cluster);
        for [deleted, replaced, touched] in &keys {
            deleted.get_from_all_replicas(1).expect_status(404);
            let read = replaced.get_from_all_replicas(1);
            assert_eq!((read.value(), read.expiry_ms()), ("new".into(), None));
            assert!(touched.get_from_all_replicas(1).expiry_ms().unwrap() < now_ms() + HOUR_MS);
        }
    });
}

#[test(needs(NETWORK))]
fn a_replica_that_missed_a_touch_does_not_erase_the_extended_value() {
    tests::net::with_private_network(|net| {
        let cluster = start_cluster_in_network(net, 3);
        create_keyspace(&cluster, "siblings", SINGLE_REPLICA_QUORUM);
        create_keyspace(&cluster, "newest", &format!("{SINGLE_REPLICA_QUORUM} --conflicts newest"));
        create_keyspace(&cluster, "bounded", &format!("{SINGLE_REPLICA_QUORUM} --ttl-max 12h"));
        let merged =
            ["siblings", "newest", "bounded"].map(|it| KeyHandle::new(&cluster, it, "merged"));
        let [blind, informed, counter] = ["blind", "context-of-404", "counter"]
            .map(|it| KeyHandle::new(&cluster, "siblings", it));
        let values = || merged.iter().chain([&blind, &informed]);
        let all = || values().chain([&counter]);

        let expired_ms = try_three_times("touching the values before they expire", || {
            heal_network_and_wait(net, &cluster);
            values().for_each(|key| _ = key.put_to_all_replicas(0, "old", &[ttl_header("5s")]));
            counter.delete(0, &[]);
            counter.add(0, 10, &[ttl_header("5s")]).expect_status(200);
            counter.get_from_all_replicas(0); // repairs the replicas that lack the add
            let expired_ms = now_ms() + 5000;
            net.split(&[0, 1], &[2]);
            let statuses: Vec<u16> = all().map(|key| key.touch(0, "1h").status()).collect();
            (statuses == [204; 6]).then_some(expired_ms).ok_or(format!("{statuses:?}"))
        });
        isolate_n3(net, &cluster);
        wait_until_past(expired_ms);
        all().for_each(|key| _ = key.get(2).expect_status(404));
        blind.put(2, "new", &[EMPTY_CONTEXT_HEADER]);
        informed.put(2, "new", &[informed.get(2).context()]);

        heal_network_and_wait(net, &cluster);
        for key in &merged {
            assert_eq!(key.get_from_all_replicas(2).values(), ["old"], "{}", key.keyspace);
            assert!(key.get(2).expiry_ms() > Some(expired_ms), "{}", key.keyspace);
        }
        assert_eq!(blind.get_from_all_replicas(2).values(), ["new", "old"]);
        assert_eq!(informed.get_from_all_replicas(2).values(), ["new", "old"]);
        assert_eq!(counter.get_from_all_replicas(2).values(), ["10"]);
    });
}

#[test]
fn touch_requires_a_majority_in_a_max_ttl_keyspace() {
    let mut cluster = start_cluster(4);
    create_keyspace(&cluster, "bounded", "--r 1 --w 1 --ttl-max 12h");
    let key = KeyHandle::new(&cluster, "bounded", "session");
    key.put_to_all_replicas(0, "value", &[ttl_header("1h")]);
    let (replicas, others) = key.locate(&cluster);
    cluster.nodes[replicas[2]].kill();
    key.touch(replicas[0], "2h").expect_status(204);
    let expiry_ms = key.get(replicas[0]).expiry_ms();

    cluster.nodes[replicas[1]].kill();
    let mut up = [replicas[0], others[0]].map(|at| &cluster.nodes[at].name[..]);
    up.sort_unstable();
    cluster.wait_until_up(replicas[0], &up);
    key.send(replicas[0], "PATCH", "timeout=1s", &[ttl_header("3h")], b"").expect_status(503);
    assert_eq!(key.get(replicas[0]).expiry_ms(), expiry_ms);
}

/// In a keyspace with `--ttl-max`, each replica deletes an expired record on its own once the
/// maximum TTL plus one minute has passed. This cleanup must neither lose nor resurrect a value
/// whose TTL was refreshed by a touch.
#[test(needs(NETWORK))]
#[ignore = "waits for more than a minute; .ci/release runs it"]
fn max_ttl_cleanup_neither_loses_nor_resurrects_a_touched_value() {
    tests::net::with_private_network(|net| {
        let cluster = start_cluster_in_network(net, 3);
        create_keyspace(&cluster, "bounded", "--mode strict --ttl-max 10s");
        let [extended, replaced] =
            ["extended", "replaced"].map(|it| KeyHandle::new(&cluster, "bounded", it));
        let keep_alive = |description, is_done: &dyn Fn() -> bool| {
            tests::eventually(description, || {
                extended.touch(0, "10s").expect_status(204);
                is_done().then_some(())
            });
        };
        extended.put_to_all_replicas(0, "value", &[]);
        replaced.put_to_all_replicas(0, "old", &[ttl_header("5s")]);
        replaced.touch(2, "10s").expect_status(204);
        net.split(&[0, 1], &[2]);
        replaced.put(0, "new", &[ttl_header("100ms")]);
        let is_removed = |key: &KeyHandle| {
            !cluster.read_copy_in("bounded", 0, "n1", key.name.as_bytes()).present
        };
        let removable_ms = now_ms() + 85_000;
        keep_alive("the grace period to pass", &|| now_ms() > removable_ms);

        net.heal();
        let is_linked = || extended.send(2, "GET", "r=3&timeout=1s", &[], b"").status() < 500;
        keep_alive("n3 to return", &is_linked);
        assert_eq!(extended.get_from_all_replicas(2).values(), ["value"]);
        keep_alive("the expired record to be removed", &|| {
            replaced.get_from_all_replicas(2).expect_status(404);
            is_removed(&replaced)
        });
        assert_eq!(extended.get_from_all_replicas(2).values(), ["value"]);
    });
}

#[test]
fn touch_updates_the_expiry_of_a_whole_counter() {
    let cluster = start_cluster(3);
    let key = KeyHandle::new(&cluster, "default", "n");
    (0..3).for_each(|via| _ = key.add(via, 10, &[]).expect_status(200));
    for round in 0..30 {
        run_concurrently(
            || key.touch(round % 3, "1h").expect_status(204),
            || key.add(round / 3 % 3, 1, &[]).sum(),
        );
    }
    let touched = key.get_from_all_replicas(0);
    assert_eq!((touched.sum(), touched.expiry_ms().is_some()), (60, true));
    assert_eq!(key.add(1, 1, &[ttl_header("2h")]).sum(), 61);
    assert_eq!(key.get_from_all_replicas(2).expiry_ms(), touched.expiry_ms());

    key.touch(2, "200ms").expect_status(204);
    wait_until_past(now_ms() + 200);
    key.get_from_all_replicas(0).expect_status(404);
    assert_eq!(key.add(0, 1, &[]).sum(), 1);
    assert_eq!(
        key.get_from_all_replicas(1).expiry_ms(),
        None,
        "the touch was for the earlier window"
    );
}

#[test(needs(PROCFS))]
fn a_touch_does_not_rewrite_a_large_value() {
    const VALUE_BYTES: usize = 4 << 20;
    const TOUCHES: usize = 40;
    let cluster = create_test_keyspaces(start_cluster(3));
    let written_by = |node: &Node| -> usize {
        let io = std::fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
        io.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
    };
    // Nodes fill new log segments with zeros in the background, at times that the test cannot control.
    let preallocated_by = |node: &Node| -> usize {
        let files = std::fs::read_dir(node.data_dir.join("store")).unwrap().map(Result::unwrap);
        let segments = files.filter(|file| {
            let name = file.file_name().into_string().unwrap();
            name.starts_with("log-") || name.starts_with("spare-")
        });
        // A spare may be renamed during the listing.
        segments.filter_map(|file| file.metadata().ok()).map(|it| it.len() as usize).sum()
    };
    let net = |node: &Node| written_by(node) as i64 - preallocated_by(node) as i64;
    let written = || cluster.nodes.iter().map(net).sum::<i64>();
    for (keyspace, _) in KEYSPACES {
        let (key, value) = (KeyHandle::new(&cluster, keyspace, "large"), random_bytes(VALUE_BYTES));
        key.send(0, "PUT", "w=3", &[], &value).expect_status(204);
        let before = written();
        (0..TOUCHES).for_each(|touch| _ = key.touch(touch % 3, "1h").expect_status(204));
        // The margin is for segments that are only partly filled when they are counted.
        let bytes = written() - before;
        assert!(
            bytes < (TOUCHES * VALUE_BYTES / 2) as i64,
            "{keyspace}: the nodes wrote {bytes} bytes"
        );
        assert!(key.get_from_all_replicas(1).expect_status(200).0.body == value);
    }
}
