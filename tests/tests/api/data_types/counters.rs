//! Tests for counters and sets in siblings keyspaces.

use super::fixture::{
    EMPTY_CONTEXT_HEADER, HOUR_MS, KeyHandle, SINGLE_REPLICA_QUORUM, create_keyspace,
    heal_network_and_wait, isolate_n3, kill_replicas, now_ms, start_cluster,
    start_cluster_in_network, ttl_header, wait_until_past,
};
use rustix::process::Signal;
use tests::http::send_request;
use tests::process::{run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output, wait_until_all_up, wait_until_healed};

#[test(quick)]
fn every_kind_of_read_returns_a_counter_as_one_sum() {
    let cluster = start_cluster(3);
    let key = KeyHandle::new(&cluster, "default", "hits");
    assert_eq!([key.add(0, 10, &[]).sum(), key.add(1, 20, &[]).sum()], [10, 30]);
    for via in 0..3 {
        assert_eq!(key.get(via).values(), ["30"]);
        let head = key.send(via, "HEAD", "", &[], b"").expect_status(200);
        assert_eq!(head.0.header("content-length"), "2");
    }
    let [sum] = &key.get_siblings(&cluster)[..] else { panic!("{:?}", key.get_siblings(&cluster)) };
    assert_eq!((&sum.value[..], sum.size, sum.is_counter), (&b"30"[..], 2, true));
    for (method, body) in [("GET", ""), ("POST", r#"{"key":"hits"}"#)] {
        let line =
            send_request(&cluster.nodes[2].address, method, "/v1/kv/default", &[], body.as_bytes());
        let values = line.json()["values"].as_array().unwrap().clone();
        assert_eq!(values.iter().map(|it| &it["value"]).collect::<Vec<_>>(), ["30"], "{method}");
    }
    assert_eq!(
        parse_json_output(&run_ok(cluster.kvctl(&["dump"])))["value_b64"],
        "MzA=",
        "a dump has one line"
    );
    assert_eq!(to_string_lossy(&run_ok(cluster.kvctl(&["get", "hits"]))), "30");
    assert_eq!(to_string_lossy(&run_ok(cluster.kvctl(&["siblings", "list", "-o", "name"]))), "");
}

#[test(needs(NETWORK))]
fn increment_includes_earlier_increments_despite_a_link_failure() {
    tests::net::with_private_network(|net| {
        let cluster = start_cluster_in_network(net, 3);
        create_keyspace(&cluster, "strict", "--mode strict");
        let key = KeyHandle::new(&cluster, "strict", "n");
        net.cut(0, 1);
        (1..=50).for_each(|sum| assert_eq!(key.add(0, 1, &[]).sum(), sum));
        assert_eq!(key.add(1, 0, &[]).sum(), 50);
    });
}

#[test(needs(NETWORK))]
fn increment_observes_an_earlier_delete_despite_a_link_failure() {
    tests::net::with_private_network(|net| {
        let cluster = start_cluster_in_network(net, 3);
        create_keyspace(&cluster, "strict", "--mode strict");
        net.cut(0, 1);
        let keys = [(0, 1, 0), (0, 1, 1), (0, 0, 1), (0, 2, 1)].map(|(first, deleter, second)| {
            let key = KeyHandle::new(&cluster, "strict", &format!("n-{first}-{deleter}-{second}"));
            assert_eq!(key.add(first, 100, &[]).sum(), 100);
            key.delete(deleter, &[]);
            assert_eq!(key.add(second, 1, &[]).sum(), 1, "{}", key.name);
            key
        });
        heal_network_and_wait(net, &cluster);
        keys.iter().for_each(|key| {
            assert_eq!(key.get_from_all_replicas(0).values(), ["1"], "{}", key.name)
        });
    });
}

#[test]
fn a_write_resets_only_the_increments_that_its_context_observed() {
    let cluster = start_cluster(3);
    for later in [0, 1] {
        let counter = |name: &str| {
            let key = KeyHandle::new(&cluster, "default", &format!("{name}-{later}"));
            let added = key.add(0, 1000, &[]);
            let seen = key.get(0);
            assert_eq!(key.add(later, 1, &[]).sum(), 1001);
            (key, added, seen)
        };
        let (key, _, seen) = counter("context-of-get");
        key.delete(2, &[seen.context()]);
        assert_eq!(key.get_from_all_replicas(0).values(), ["1"]);
        key.delete(1, &[seen.context()]);
        assert_eq!(key.add(0, 1, &[]).sum(), 2, "a repeated reset subtracts nothing more");

        let (key, added, _) = counter("context-of-add");
        key.delete(2, &[added.context()]);
        assert_eq!(key.get_from_all_replicas(0).values(), ["1"]);

        let (key, ..) = counter("empty-context");
        key.delete(2, &[EMPTY_CONTEXT_HEADER]);
        assert_eq!(key.get_from_all_replicas(0).values(), ["1001"]);
        key.delete(2, &[]);
        key.get_from_all_replicas(0).expect_status(404);
        assert_eq!(key.add(later, 5, &[]).sum(), 5);

        let (key, _, seen) = counter("numeric-put");
        key.put(2, "50", &[seen.context()]);
        assert_eq!(key.get_from_all_replicas(0).values(), ["1", "50"]);
        assert_eq!(key.add(1, 0, &[]).sum(), 51);
        assert_eq!(key.get_from_all_replicas(0).values(), ["51"]);

        let (key, _, seen) = counter("other-put");
        key.put(2, "text", &[seen.context()]);
        assert_eq!(key.get_from_all_replicas(0).values(), ["1", "text"]);
        assert_eq!(key.add(1, 1, &[]).expect_status(409).0.json()["code"], "NOT_A_NUMBER");
        key.put(2, "7", &[]);
        assert_eq!(key.get_from_all_replicas(0).values(), ["7"]);
    }
}

#[test]
fn increment_of_concurrent_puts_is_a_conflict() {
    let cluster = start_cluster(3);
    for (name, second) in [("equal", "100"), ("different", "20")] {
        let key = KeyHandle::new(&cluster, "default", name);
        key.put(0, "100", &[EMPTY_CONTEXT_HEADER]);
        key.put(1, second, &[EMPTY_CONTEXT_HEADER]);
        let error = key.add(2, -1, &[]).expect_status(409).0.json();
        assert_eq!([&error["code"], &error["outcome"]], ["TOO_MANY_SIBLINGS", "not_applied"]);
        let rejected = run(cluster.kvctl(&["incr", name, "--by", "0"]));
        assert_exit_code(&rejected, 4);
        assert!(to_string_lossy(&rejected.stderr).contains("--sum-integers"), "{rejected:?}");

        let seen = key.get_from_all_replicas(2);
        assert_eq!(seen.values(), ["100", second]);
        key.put(0, "100", &[seen.context()]);
        assert_eq!(key.add(1, -1, &[]).sum(), 99);
        key.put(2, "100", &[EMPTY_CONTEXT_HEADER]);
        key.add(0, -1, &[]).expect_status(409);
        assert_eq!(key.get_from_all_replicas(0).values(), ["100", "99"]);
    }
}

#[test(needs(NETWORK))]
fn puts_that_were_incremented_before_they_merged_are_a_conflict() {
    tests::net::with_private_network(|net| {
        let cluster = start_cluster_in_network(net, 3);
        create_keyspace(&cluster, "local", SINGLE_REPLICA_QUORUM);
        let [replaced, picked] =
            ["replaced", "picked"].map(|name| KeyHandle::new(&cluster, "local", name));
        isolate_n3(net, &cluster);
        for (key, via) in [(&replaced, 0), (&replaced, 2), (&picked, 0), (&picked, 2)] {
            key.put(via, "100", &[]);
            assert_eq!(key.add(via, -1, &[]).sum(), 99);
        }
        heal_network_and_wait(net, &cluster);

        let seen = replaced.get_from_all_replicas(1);
        assert_eq!(seen.values(), ["-2", "100", "100"]);
        replaced.add(1, -1, &[]).expect_status(409);
        replaced.touch(1, "1h").expect_status(409);
        replaced.put_to_all_replicas(0, "98", &[seen.context()]);
        assert_eq!(replaced.add(2, -1, &[]).sum(), 97);

        let siblings = picked.get_siblings(&cluster);
        let put = siblings.iter().find(|sibling| !sibling.is_counter).unwrap();
        picked.delete(1, &[("kvd-context", &proto::context::to_text(&put.context))]);
        assert_eq!(picked.get_from_all_replicas(0).values(), ["98"]);
    });
}

#[test]
fn increment_keeps_the_expiry_of_the_existing_value() {
    let cluster = start_cluster(3);
    let keys = [0, 1].map(|via| {
        let key = KeyHandle::new(&cluster, "default", &format!("stock-{via}"));
        let expiry_ms = tests::try_three_times("an add within the TTL", || {
            key.put(0, "100", &[ttl_header("3s")]);
            let (before, added, after) = (key.get(0), key.add(via, -1, &[]), key.get(2));
            if before.expiry_ms().unwrap() <= now_ms() {
                return Err("the value expired first".into());
            }
            assert_eq!((added.sum(), after.sum(), after.expiry_ms()), (99, 99, before.expiry_ms()));
            Ok(before.expiry_ms().unwrap())
        });
        (key, expiry_ms)
    });
    for (key, expiry_ms) in keys {
        wait_until_past(expiry_ms);
        key.get_from_all_replicas(0).expect_status(404);
    }
}

#[test]
fn counter_inherits_the_latest_expiry_of_its_merged_values() {
    let cluster = start_cluster(3);
    let key = KeyHandle::new(&cluster, "default", "n");
    let (earlier_ms, latest_ms) = tests::try_three_times("an add within the TTL", || {
        key.delete(0, &[]);
        key.add(0, 10, &[ttl_header("1h")]).expect_status(200);
        let latest_ms = key.get(0).expiry_ms();
        key.put(1, "20", &[EMPTY_CONTEXT_HEADER, ttl_header("2s")]);
        match key.add(2, 1, &[]).sum() {
            31 => Ok((now_ms() + 2000, latest_ms)),
            sum => Err(format!("the sum is {sum}")),
        }
    });
    wait_until_past(earlier_ms);
    let read = key.get_from_all_replicas(0);
    assert_eq!((read.sum(), read.expiry_ms()), (31, latest_ms));
    assert_eq!(key.add(1, 1, &[]).sum(), 32);
}

#[test(needs(NETWORK))]
fn increments_on_both_sides_of_a_partition_count_the_initial_value_once() {
    tests::net::with_private_network(|net| {
        let cluster = start_cluster_in_network(net, 3);
        create_keyspace(&cluster, "local", SINGLE_REPLICA_QUORUM);
        let [adopted, reset] =
            ["adopted", "reset"].map(|name| KeyHandle::new(&cluster, "local", name));
        adopted.put_to_all_replicas(0, "100", &[]);
        reset.add(2, 1000, &[]).expect_status(200);
        reset.get_from_all_replicas(0).expect_status(200); // repairs the replicas that lack the add
        isolate_n3(net, &cluster);
        assert_eq!([adopted.add(0, 5, &[]).sum(), adopted.add(2, -7, &[]).sum()], [105, 93]);
        reset.delete(0, &[]);
        assert_eq!(reset.add(2, 1, &[]).sum(), 1001);
        heal_network_and_wait(net, &cluster);
        assert_eq!(adopted.get_from_all_replicas(1).values(), ["98"]);
        assert_eq!(reset.get_from_all_replicas(1).values(), ["1"]);
    });
}

#[test]
fn strict_increment_without_a_read_quorum_is_not_applied() {
    let mut cluster = start_cluster(3);
    create_keyspace(&cluster, "strict", "--mode strict --r 3 --w 1");
    create_keyspace(&cluster, "sloppy", "--r 3 --w 1");
    let [strict, sloppy] =
        ["strict", "sloppy"].map(|keyspace| KeyHandle::new(&cluster, keyspace, "n"));
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    let refused = strict.send(0, "POST", "add=1&timeout=1s", &[], b"").expect_status(503);
    assert_eq!(refused.0.json()["outcome"], "not_applied");
    assert_eq!(sloppy.add(0, 1, &[]).sum(), 1);
    cluster.nodes[2].start();
    wait_until_healed(&cluster);
    strict.get_from_all_replicas(0).expect_status(404);
}

#[test]
fn increment_forwarded_to_a_paused_replica_is_applied_at_most_once() {
    let cluster = start_cluster(4);
    let key = KeyHandle::new(&cluster, "default", "n");
    let (replicas, others) = key.locate(&cluster);
    let mut statuses = Vec::new();
    // The test cannot tell which replica the node prefers, so it pauses each in turn.
    for replica in replicas {
        cluster.nodes[replica].signal(Signal::STOP);
        std::thread::scope(|scope| {
            let add = || key.send(others[0], "POST", "add=1&timeout=2s", &[], b"").status();
            let adds: Vec<_> = (0..40).map(|_| scope.spawn(add)).collect();
            statuses.extend(adds.into_iter().map(|add| add.join().unwrap()));
        });
        cluster.nodes[replica].signal(Signal::CONT);
        wait_until_all_up(&cluster);
    }
    wait_until_healed(&cluster);
    let count = |status| statuses.iter().filter(|it| **it == status).count() as i64;
    let (acknowledged, unknown) = (count(200), count(504));
    assert_eq!(acknowledged + unknown + count(503) + count(429), 120, "{statuses:?}");
    let sum: i64 =
        key.get_from_all_replicas(0).values().iter().map(|it| it.parse::<i64>().unwrap()).sum();
    let permitted = acknowledged..=acknowledged + unknown;
    assert!(permitted.contains(&sum), "the sum is {sum}, not within {permitted:?}");
}

#[test]
fn fallbacks_accept_increments_while_all_replicas_are_down() {
    let mut cluster = start_cluster(5);
    let key = KeyHandle::new(&cluster, "default", "n");
    assert_eq!(key.add(0, 1_000_000, &[]).sum(), 1_000_000);
    let (replicas, fallbacks) = kill_replicas(&mut cluster, &key);
    let adds = tests::select_size(140, 10_000);
    for add in 0..adds {
        key.add(fallbacks[add % 2], 1, &[]).expect_status(200).expect_small_headers();
    }
    replicas.iter().for_each(|at| cluster.nodes[*at].start());
    wait_until_healed(&cluster);
    let total = 1_000_000 + adds as i64;
    assert_eq!(key.get_from_all_replicas(0).expect_small_context().sum(), total);
    assert_eq!(key.add(replicas[1], 1, &[]).expect_small_context().sum(), total + 1);
}

#[test]
fn concurrent_adds_of_the_same_set_member_do_not_conflict() {
    let cluster = start_cluster(3);
    create_keyspace(&cluster, "sets", "--group-by /");
    for keyspace in ["sets", "default"] {
        let member = KeyHandle::new(&cluster, keyspace, "tags/red");
        member.put(0, "", &[EMPTY_CONTEXT_HEADER, ttl_header("2h")]);
        let latest_ms = member.get(0).expiry_ms();
        member.put(1, "", &[EMPTY_CONTEXT_HEADER, ttl_header("1h")]);
        let read = member.get_from_all_replicas(2);
        assert_eq!((read.value(), read.expiry_ms()), (String::new(), latest_ms));
        member.send(2, "HEAD", "", &[], b"").expect_status(200);

        member.touch(2, "1m").expect_status(204);
        assert!(member.get_from_all_replicas(0).expiry_ms() < latest_ms.map(|it| it - HOUR_MS));
        member.delete(0, &[read.context()]);
        member.get_from_all_replicas(1).expect_status(404);

        member.put(0, "", &[EMPTY_CONTEXT_HEADER]);
        member.put(1, "value", &[EMPTY_CONTEXT_HEADER]);
        assert_eq!(
            member.get_from_all_replicas(2).values(),
            ["", "value"],
            "an empty and a non-empty value must conflict"
        );
    }
}
