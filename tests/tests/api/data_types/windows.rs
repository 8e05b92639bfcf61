//! Tests for counters with a TTL, as used by a fixed-window rate limiter.

use super::fixture::{
    HOUR_MS, KeyHandle, SINGLE_REPLICA_QUORUM, create_keyspace, heal_network_and_wait, isolate_n3,
    now_ms, start_cluster, start_cluster_in_network, ttl_header, wait_until_past,
};
use tests::process::{run_ok, to_string_lossy};
use tests::{eventually, try_three_times};

#[test]
fn first_increment_sets_the_ttl_in_a_siblings_keyspace() {
    check_only_first_increment_sets_ttl("");
}

#[test]
fn first_increment_sets_the_ttl_in_a_linearizable_keyspace() {
    check_only_first_increment_sets_ttl("--mode linearizable");
}

fn check_only_first_increment_sets_ttl(flags: &str) {
    let cluster = start_cluster(3);
    create_keyspace(&cluster, "plain", flags);
    create_keyspace(&cluster, "hourly", &format!("{flags} --ttl 1h --ttl-max 2h"));

    for (keyspace, first) in [("hourly", &[][..]), ("plain", &[ttl_header("1h")])] {
        let (key, sent_ms) = (KeyHandle::new(&cluster, keyspace, "long"), now_ms());
        assert_eq!(key.add(0, 1, first).sum(), 1);
        let end_ms = key.get(1).expiry_ms().unwrap();
        assert!((sent_ms..=now_ms()).contains(&(end_ms - HOUR_MS)), "{keyspace}");
        for (via, later) in
            [&[][..], &[ttl_header("2h")], &[ttl_header("1ms")]].into_iter().enumerate()
        {
            assert_eq!(key.add(via, 1, later).sum(), via as i64 + 2);
            assert_eq!(key.get(via).expiry_ms(), Some(end_ms), "{keyspace}, after {later:?}");
        }
    }

    let unlimited = KeyHandle::new(&cluster, "plain", "unlimited");
    unlimited.add(0, 1, &[]).expect_status(200);
    unlimited.add(1, 1, &[ttl_header("1h")]).expect_status(200);
    assert_eq!(unlimited.get(2).expiry_ms(), None);

    let refused = KeyHandle::new(&cluster, "hourly", "refused");
    refused.add(0, 1, &[ttl_header("3h")]).expect_status(400);
    refused.add(0, 1, &[ttl_header("0")]).expect_status(400);
    refused.get(0).expect_status(404);

    assert_eq!(
        to_string_lossy(&run_ok(cluster.kvctl(&["-k", "plain", "incr", "cli", "--ttl", "1h"])))
            .trim(),
        "1"
    );
    assert!(KeyHandle::new(&cluster, "plain", "cli").get(0).expiry_ms().is_some());

    // The window ends although adds keep arriving, and the next one starts from 0.
    let (key, sent_ms) = (KeyHandle::new(&cluster, "plain", "short"), now_ms());
    let mut last = key.add(0, 1000, &[ttl_header("1s")]).sum();
    eventually("the next window", || {
        let sum = key.add(last as usize % 3, 1, &[ttl_header("1h")]).sum();
        last += 1;
        assert!(sum == last || sum == 1, "the sum is {sum}, not {last} or 1");
        (sum == 1).then_some(())
    });
    assert!(now_ms() >= sent_ms + 1000, "the window ended early");
    let next = key.get_from_all_replicas(0);
    assert_eq!(next.sum(), 1);
    assert!(next.expiry_ms() >= Some(sent_ms + HOUR_MS));
}

#[test(needs(NETWORK))]
fn windows_from_both_sides_of_a_partition_merge_only_if_they_overlap() {
    tests::net::with_private_network(|net| {
        let cluster = start_cluster_in_network(net, 3);
        create_keyspace(&cluster, "local", SINGLE_REPLICA_QUORUM);
        let key = |name: &str| KeyHandle::new(&cluster, "local", name);
        let [stale, successive, overlapping] = ["stale", "successive", "overlapping"].map(key);

        // n3 keeps a window of `stale` that ends while it is isolated.
        try_three_times("replicating a window before it ends", || {
            stale.delete(0, &[]);
            stale.add(0, 100, &[ttl_header("2s")]).expect_status(200);
            (stale.get_from_all_replicas(0).status() == 200)
                .then_some(())
                .ok_or("the window ended first".into())
        });
        net.split(&[0, 1], &[2]);
        successive.add(2, 100, &[ttl_header("100ms")]).expect_status(200);
        let ended_ms = now_ms() + 2000;
        isolate_n3(net, &cluster);
        wait_until_past(ended_ms);
        assert_eq!(stale.add(0, 1, &[ttl_header("1h")]).sum(), 1);
        assert_eq!(successive.add(0, 1, &[ttl_header("1h")]).sum(), 1);
        assert_eq!(overlapping.add(2, 20, &[ttl_header("2h")]).sum(), 20);
        assert_eq!(overlapping.add(0, 1, &[ttl_header("1h")]).sum(), 1);
        let expected = [(stale, 1, 0), (successive, 1, 0), (overlapping, 21, 2)]
            .map(|(key, sum, latest)| (sum, key.get(latest).expiry_ms(), key));

        heal_network_and_wait(net, &cluster);
        for (sum, expiry_ms, key) in expected {
            let read = key.get_from_all_replicas(1);
            assert_eq!((read.sum(), read.expiry_ms()), (sum, expiry_ms), "{}", key.name);
            assert_eq!(key.add(2, 1, &[]).sum(), sum + 1, "{}", key.name);
        }
    });
}
