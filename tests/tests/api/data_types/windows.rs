//! Tests for counters with a TTL, as used by a fixed-window rate limiter.

use super::fixture::{
    HOUR_MS, Key, SINGLE_REPLICA_QUORUM, create_keyspace, heal, isolate_n3, now_ms, start,
    start_in, ttl, wait_until_past,
};
use tests::process::{run_ok, text};
use tests::{eventually, try_three_times};

#[test]
fn a_ttl_starts_a_window_in_a_siblings_keyspace() {
    check_ttl_starts_but_never_extends_a_window("");
}

#[test]
fn a_ttl_starts_a_window_in_a_linearizable_keyspace() {
    check_ttl_starts_but_never_extends_a_window("--mode linearizable");
}

fn check_ttl_starts_but_never_extends_a_window(flags: &str) {
    let cluster = start(3);
    create_keyspace(&cluster, "plain", flags);
    create_keyspace(&cluster, "hourly", &format!("{flags} --ttl 1h --ttl-max 2h"));

    for (keyspace, first) in [("hourly", &[][..]), ("plain", &[ttl("1h")])] {
        let (key, sent_ms) = (Key::new(&cluster, keyspace, "long"), now_ms());
        assert_eq!(key.add(0, 1, first).sum(), 1);
        let end_ms = key.get(1).expiry_ms().unwrap();
        assert!((sent_ms..=now_ms()).contains(&(end_ms - HOUR_MS)), "{keyspace}");
        for (via, later) in [&[][..], &[ttl("2h")], &[ttl("1ms")]].into_iter().enumerate() {
            assert_eq!(key.add(via, 1, later).sum(), via as i64 + 2);
            assert_eq!(key.get(via).expiry_ms(), Some(end_ms), "{keyspace}, after {later:?}");
        }
    }

    let unlimited = Key::new(&cluster, "plain", "unlimited");
    unlimited.add(0, 1, &[]).expect(200);
    unlimited.add(1, 1, &[ttl("1h")]).expect(200);
    assert_eq!(unlimited.get(2).expiry_ms(), None);

    let refused = Key::new(&cluster, "hourly", "refused");
    refused.add(0, 1, &[ttl("3h")]).expect(400);
    refused.add(0, 1, &[ttl("0")]).expect(400);
    refused.get(0).expect(404);

    assert_eq!(
        text(&run_ok(cluster.kvctl(&["-k", "plain", "incr", "cli", "--ttl", "1h"]))).trim(),
        "1"
    );
    assert!(Key::new(&cluster, "plain", "cli").get(0).expiry_ms().is_some());

    // The window ends although adds keep arriving, and the next one starts from 0.
    let (key, sent_ms) = (Key::new(&cluster, "plain", "short"), now_ms());
    let mut last = key.add(0, 1000, &[ttl("1s")]).sum();
    eventually("the next window", || {
        let sum = key.add(last as usize % 3, 1, &[ttl("1h")]).sum();
        last += 1;
        assert!(sum == last || sum == 1, "the sum is {sum}, not {last} or 1");
        (sum == 1).then_some(())
    });
    assert!(now_ms() >= sent_ms + 1000, "the window ended early");
    let next = key.get_all(0);
    assert_eq!(next.sum(), 1);
    assert!(next.expiry_ms() >= Some(sent_ms + HOUR_MS));
}

#[test(needs(NETWORK))]
fn windows_from_both_sides_of_a_partition_merge_only_if_they_overlap() {
    tests::net::with_private_network(|net| {
        let cluster = start_in(net, 3);
        create_keyspace(&cluster, "local", SINGLE_REPLICA_QUORUM);
        let key = |name: &str| Key::new(&cluster, "local", name);
        let [stale, successive, overlapping] = ["stale", "successive", "overlapping"].map(key);

        // n3 keeps a window of `stale` that ends while it is isolated.
        try_three_times("replicating a window before it ends", || {
            stale.delete(0, &[]);
            stale.add(0, 100, &[ttl("2s")]).expect(200);
            (stale.get_all(0).status() == 200).then_some(()).ok_or("the window ended first".into())
        });
        net.split(&[0, 1], &[2]);
        successive.add(2, 100, &[ttl("100ms")]).expect(200);
        let ended_ms = now_ms() + 2000;
        isolate_n3(net, &cluster);
        wait_until_past(ended_ms);
        assert_eq!(stale.add(0, 1, &[ttl("1h")]).sum(), 1);
        assert_eq!(successive.add(0, 1, &[ttl("1h")]).sum(), 1);
        assert_eq!(overlapping.add(2, 20, &[ttl("2h")]).sum(), 20);
        assert_eq!(overlapping.add(0, 1, &[ttl("1h")]).sum(), 1);
        let expected = [(stale, 1, 0), (successive, 1, 0), (overlapping, 21, 2)]
            .map(|(key, sum, latest)| (sum, key.get(latest).expiry_ms(), key));

        heal(net, &cluster);
        for (sum, expiry_ms, key) in expected {
            let read = key.get_all(1);
            assert_eq!((read.sum(), read.expiry_ms()), (sum, expiry_ms), "{}", key.name);
            assert_eq!(key.add(2, 1, &[]).sum(), sum + 1, "{}", key.name);
        }
    });
}
