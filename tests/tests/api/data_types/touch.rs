//! Tests that a touch changes only the expiry of a value.

use super::fixture::{
    BLIND, HOUR_MS, Key, SINGLE_REPLICA_QUORUM, configure, create_keyspace, heal, isolate_n3,
    now_ms, race, start, start_in, ttl, wait_until_past, wait_until_ready,
};
use tests::faults::Shim;
use tests::process::{Cluster, Node};
use tests::{random_bytes, try_three_times};

const KEYSPACES: [(&str, &str); 3] =
    [("siblings", ""), ("newest", "--conflicts newest"), ("bounded", "--ttl-max 12h")];

fn with_keyspaces(cluster: Cluster) -> Cluster {
    KEYSPACES.iter().for_each(|(name, flags)| create_keyspace(&cluster, name, flags));
    cluster
}

/// Calls `run` 30 times per keyspace, each time with a new key and a different pair of
/// coordinators. The cluster has four nodes, so one node is not a replica of the key.
fn repeat_race(run: impl Fn(&Key, usize, usize)) {
    let cluster = with_keyspaces(start(4));
    for ((keyspace, _), round) in KEYSPACES.iter().flat_map(|it| (0..30).map(move |n| (it, n))) {
        let key = Key::new(&cluster, keyspace, &format!("{keyspace}-{round}"));
        key.put_all(0, "old", &[ttl("1h")]);
        run(&key, round % 4, round / 4 % 4);
    }
}

#[test]
fn touch_racing_a_delete_never_resurrects_the_value() {
    repeat_race(|key, one, other| {
        let (touch, _) = race(|| key.touch(one, "2h"), || key.delete(other, &[]));
        assert!(matches!(touch.status(), 204 | 404), "{touch:?}");
        assert_eq!(key.get_all(0).status(), 404, "{}", key.name);
    });
}

#[test]
fn a_touch_that_races_a_put_leaves_only_the_new_value() {
    repeat_race(|key, one, other| {
        let seen = key.get(other);
        let put = || key.put(other, "new", &[seen.context(), ttl("1h")]);
        race(|| key.touch(one, "2h").expect(204), put);
        assert_eq!(key.get_all(0).values(), ["new"], "{}", key.name);
    });
}

#[test]
fn two_racing_touches_leave_one_value_with_one_of_their_expiries() {
    repeat_race(|key, one, other| {
        let sent_ms = now_ms();
        race(|| key.touch(one, "2h").expect(204), || key.touch(other, "3h").expect(204));
        let read = key.get_all(0);
        assert_eq!(read.values(), ["old"], "{}", key.name);
        let is_of =
            |hours| (sent_ms..=now_ms()).contains(&(read.expiry_ms().unwrap() - hours * HOUR_MS));
        assert!(is_of(2) || is_of(3), "{read:?}");
    });
}

#[test]
fn touch_keeps_the_version_and_may_shorten_its_ttl() {
    let cluster = with_keyspaces(start(3));
    for (keyspace, _) in KEYSPACES {
        let key = Key::new(&cluster, keyspace, "session");
        let written = key.put(0, "old", &[ttl("1h")]);
        let before = key.siblings(&cluster).remove(0);
        key.touch(1, "2h").expect(204);
        let after = key.siblings(&cluster).remove(0);
        assert_eq!(
            (after.dot, after.written_at_ms, after.value),
            (before.dot, before.written_at_ms, before.value)
        );
        assert!(after.expires_at_ms >= before.expires_at_ms + HOUR_MS);

        key.put(2, "new", &[written.context(), ttl("1h")]);
        let replaced = key.get_all(0);
        assert_eq!(replaced.values(), ["new"]);
        assert!(replaced.expiry_ms() <= Some(now_ms() + HOUR_MS), "the new value has its own TTL");

        key.touch(0, "3h").expect(204);
        key.touch(1, "200ms").expect(204);
        wait_until_past(now_ms() + 200);
        key.get_all(2).expect(404);
        assert_eq!(key.touch(2, "1h").expect(404).0.json()["code"], "KEY_UNKNOWN");
    }
    let key = Key::new(&cluster, "siblings", "conflict");
    key.put(0, "one", &[BLIND, ttl("1h")]);
    key.touch(1, "0").expect(204);
    assert_eq!(key.get_all(2).expiry_ms(), None);
    key.put(1, "other", &[BLIND]);
    assert_eq!(key.touch(2, "1h").expect(409).0.json()["code"], "TOO_MANY_SIBLINGS");
}

#[test(needs(PRELOAD))]
fn touch_on_a_node_with_a_fast_clock_does_not_override_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path());
    let cluster = with_keyspaces(wait_until_ready(Cluster::start_with(3, |node| {
        configure(node);
        if node.name == "n1" {
            node.env.extend(shim.clock_ahead_seconds(2));
        }
    })));
    for round in 0..60 {
        let key = Key::new(&cluster, "newest", &format!("race-{round}"));
        key.put(round % 3, "old", &[]);
        race(|| key.touch(0, "1h").expect(204), || key.put(1 + round % 2, "new", &[]));
        assert_eq!(key.get_all(2).values(), ["new"], "round {round}");
    }
    for (keyspace, _) in KEYSPACES {
        let key = Key::new(&cluster, keyspace, "shortened");
        key.put(0, "value", &[]);
        key.touch(0, "2h").expect(204);
        key.touch(1, "1m").expect(204);
        assert!(key.get_all(2).expiry_ms().unwrap() < now_ms() + HOUR_MS, "{keyspace}");
    }
}

#[test(needs(NETWORK))]
fn write_overrides_a_later_touch_from_the_other_side_of_a_partition() {
    tests::net::with_private_network(|net| {
        let cluster = start_in(net, 3);
        create_keyspace(&cluster, "siblings", SINGLE_REPLICA_QUORUM);
        create_keyspace(&cluster, "newest", &format!("{SINGLE_REPLICA_QUORUM} --conflicts newest"));
        let keys = ["siblings", "newest"].map(|keyspace| {
            ["deleted", "replaced", "touched"].map(|name| Key::new(&cluster, keyspace, name))
        });
        keys.iter().flatten().for_each(|key| _ = key.put_all(0, "old", &[ttl("1h")]));
        isolate_n3(net, &cluster);
        for [deleted, replaced, touched] in &keys {
            deleted.delete(0, &[]);
            replaced.put(0, "new", &[]);
            touched.touch(0, "3h").expect(204);
        }
        wait_until_past(now_ms());
        keys.iter().flatten().for_each(|key| _ = key.touch(2, "10m").expect(204));
        heal(net, &cluster);
        for [deleted, replaced, touched] in &keys {
            deleted.get_all(1).expect(404);
            let read = replaced.get_all(1);
            assert_eq!((read.value(), read.expiry_ms()), ("new".into(), None));
            assert!(touched.get_all(1).expiry_ms().unwrap() < now_ms() + HOUR_MS);
        }
    });
}

#[test(needs(NETWORK))]
fn a_replica_that_missed_a_touch_does_not_erase_the_extended_value() {
    tests::net::with_private_network(|net| {
        let cluster = start_in(net, 3);
        create_keyspace(&cluster, "siblings", SINGLE_REPLICA_QUORUM);
        create_keyspace(&cluster, "newest", &format!("{SINGLE_REPLICA_QUORUM} --conflicts newest"));
        create_keyspace(&cluster, "bounded", &format!("{SINGLE_REPLICA_QUORUM} --ttl-max 12h"));
        let merged = ["siblings", "newest", "bounded"].map(|it| Key::new(&cluster, it, "merged"));
        let [blind, informed, counter] =
            ["blind", "context-of-404", "counter"].map(|it| Key::new(&cluster, "siblings", it));
        let values = || merged.iter().chain([&blind, &informed]);
        let all = || values().chain([&counter]);

        let expired_ms = try_three_times("touching the values before they expire", || {
            heal(net, &cluster);
            values().for_each(|key| _ = key.put_all(0, "old", &[ttl("5s")]));
            counter.delete(0, &[]);
            counter.add(0, 10, &[ttl("5s")]).expect(200);
            counter.get_all(0); // repairs the replicas that lack the add
            let expired_ms = now_ms() + 5000;
            net.split(&[0, 1], &[2]);
            let statuses: Vec<u16> = all().map(|key| key.touch(0, "1h").status()).collect();
            (statuses == [204; 6]).then_some(expired_ms).ok_or(format!("{statuses:?}"))
        });
        isolate_n3(net, &cluster);
        wait_until_past(expired_ms);
        all().for_each(|key| _ = key.get(2).expect(404));
        blind.put(2, "new", &[BLIND]);
        informed.put(2, "new", &[informed.get(2).context()]);

        heal(net, &cluster);
        for key in &merged {
            assert_eq!(key.get_all(2).values(), ["old"], "{}", key.keyspace);
            assert!(key.get(2).expiry_ms() > Some(expired_ms), "{}", key.keyspace);
        }
        assert_eq!(blind.get_all(2).values(), ["new", "old"]);
        assert_eq!(informed.get_all(2).values(), ["new", "old"]);
        assert_eq!(counter.get_all(2).values(), ["10"]);
    });
}

#[test]
fn touch_requires_a_majority_in_a_max_ttl_keyspace() {
    let mut cluster = start(4);
    create_keyspace(&cluster, "bounded", "--r 1 --w 1 --ttl-max 12h");
    let key = Key::new(&cluster, "bounded", "session");
    key.put_all(0, "value", &[ttl("1h")]);
    let (replicas, others) = key.locate(&cluster);
    cluster.nodes[replicas[2]].kill();
    key.touch(replicas[0], "2h").expect(204);
    let expiry_ms = key.get(replicas[0]).expiry_ms();

    cluster.nodes[replicas[1]].kill();
    let mut up = [replicas[0], others[0]].map(|at| &cluster.nodes[at].name[..]);
    up.sort_unstable();
    cluster.wait_until_up(replicas[0], &up);
    key.send(replicas[0], ("PATCH", "timeout=1s"), &[ttl("3h")], b"").expect(503);
    assert_eq!(key.get(replicas[0]).expiry_ms(), expiry_ms);
}

/// In a keyspace with `--ttl-max`, each replica removes an expired record without consulting the
/// others once the maximum TTL plus one minute has passed.
#[test(needs(NETWORK))]
#[ignore = "waits for more than a minute; .ci/release runs it"]
fn max_ttl_cleanup_neither_loses_nor_resurrects_a_touched_value() {
    tests::net::with_private_network(|net| {
        let cluster = start_in(net, 3);
        create_keyspace(&cluster, "bounded", "--mode strict --ttl-max 10s");
        let [extended, replaced] =
            ["extended", "replaced"].map(|it| Key::new(&cluster, "bounded", it));
        let keep_alive = |what, is_done: &dyn Fn() -> bool| {
            tests::eventually(what, || {
                extended.touch(0, "10s").expect(204);
                is_done().then_some(())
            });
        };
        extended.put_all(0, "value", &[]);
        replaced.put_all(0, "old", &[ttl("5s")]);
        replaced.touch(2, "10s").expect(204);
        net.split(&[0, 1], &[2]);
        replaced.put(0, "new", &[ttl("100ms")]);
        let is_removed =
            |key: &Key| !cluster.read_copy_in("bounded", 0, "n1", key.name.as_bytes()).present;
        let removable_ms = now_ms() + 85_000;
        keep_alive("the grace period to pass", &|| now_ms() > removable_ms);

        net.heal();
        let is_linked = || extended.send(2, ("GET", "r=3&timeout=1s"), &[], b"").status() < 500;
        keep_alive("n3 to return", &is_linked);
        assert_eq!(extended.get_all(2).values(), ["value"]);
        keep_alive("the expired record to be removed", &|| {
            replaced.get_all(2).expect(404);
            is_removed(&replaced)
        });
        assert_eq!(extended.get_all(2).values(), ["value"]);
    });
}

#[test]
fn touch_updates_the_expiry_of_a_whole_counter() {
    let cluster = start(3);
    let key = Key::new(&cluster, "default", "n");
    (0..3).for_each(|via| _ = key.add(via, 10, &[]).expect(200));
    for round in 0..30 {
        race(|| key.touch(round % 3, "1h").expect(204), || key.add(round / 3 % 3, 1, &[]).sum());
    }
    let touched = key.get_all(0);
    assert_eq!((touched.sum(), touched.expiry_ms().is_some()), (60, true));
    assert_eq!(key.add(1, 1, &[ttl("2h")]).sum(), 61);
    assert_eq!(key.get_all(2).expiry_ms(), touched.expiry_ms());

    key.touch(2, "200ms").expect(204);
    wait_until_past(now_ms() + 200);
    key.get_all(0).expect(404);
    assert_eq!(key.add(0, 1, &[]).sum(), 1);
    assert_eq!(key.get_all(1).expiry_ms(), None, "the touch was for the earlier window");
}

#[test(needs(PROCFS))]
fn a_touch_does_not_rewrite_a_large_value() {
    const VALUE_BYTES: usize = 4 << 20;
    const TOUCHES: usize = 40;
    let cluster = with_keyspaces(start(3));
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
        let (key, value) = (Key::new(&cluster, keyspace, "large"), random_bytes(VALUE_BYTES));
        key.send(0, ("PUT", "w=3"), &[], &value).expect(204);
        let before = written();
        (0..TOUCHES).for_each(|touch| _ = key.touch(touch % 3, "1h").expect(204));
        // The margin is for segments that are only partly filled when they are counted.
        let bytes = written() - before;
        assert!(
            bytes < (TOUCHES * VALUE_BYTES / 2) as i64,
            "{keyspace}: the nodes wrote {bytes} bytes"
        );
        assert!(key.get_all(1).expect(200).0.body == value);
    }
}
