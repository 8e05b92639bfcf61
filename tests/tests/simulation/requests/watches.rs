//! Tests that a mirror fed only by a watch converges under faults, without needless resets.

use crate::simulation::{Simulation, make_keyspace, parse_regions};
use bytes::Bytes;
use proto::rpc::Rpc;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{
    Change, Conflicts, DeleteRequest, Keyspace, Mode, PutManyRequest, PutRequest, ScanRequest,
    WatchRequest, put_outcome,
};
use std::ops::Range;
use std::time::Duration;
use tests::http::{Connection, HttpResponse};
use tests::mirror::{Contents, Mirror, Transport, apply_items};
use tests::rng::choose_test_seed;
use tests::topology::{make_drop_keyspace_change, make_remove_change};
use tests::{eventually, time};

const GROUP: &str = "g/";
const WATCHED_KEY: &str = "g/000";

/// More keys than one page holds, and than a watch remembers to suppress duplicates.
const KEYS: usize = 300;

fn make_grouped(name: &str, mode: Mode) -> Keyspace {
    Keyspace { group_by: "/".into(), ..make_keyspace(name, mode) }
}

fn make_put(keyspace: &str, number: usize, value: &str) -> PutRequest {
    let (key, value) = (format!("{GROUP}{number:03}").into(), value.to_owned().into());
    PutRequest { keyspace: keyspace.into(), key, value, replace: true, ..Default::default() }
}

impl Simulation {
    fn call_until_ok<R: Rpc + Clone>(&self, via: usize, request: &R) -> R::Reply {
        let client = self.client(via);
        eventually("a request", || self.block_on(client.call(request.clone(), None)).ok())
    }

    fn put_group(
        &self,
        via: usize,
        keyspace: &str,
        numbers: Range<usize>,
        value: &str,
        ttl_ms: u64,
    ) {
        let put = |it| PutRequest { ttl_ms: Some(ttl_ms), ..make_put(keyspace, it, value) };
        let mut puts: Vec<PutRequest> = numbers.map(put).collect();
        eventually("the puts", || {
            let request = PutManyRequest { puts: puts.clone(), timeout_ms: 20_000 };
            let mut outcomes = self.call_until_ok(via, &request).outcomes.into_iter();
            puts.retain(|_| {
                !matches!(outcomes.next().unwrap().outcome, Some(put_outcome::Outcome::Stored(_)))
            });
            puts.is_empty().then_some(())
        });
    }

    fn get_over_http(&self, via: usize, path: &str) -> HttpResponse {
        let response = self.block_on(async {
            let mut connection = Connection::open(&self.addresses()[via]).await.unwrap();
            connection.send("GET", path, &[], b"").await.unwrap()
        });
        assert_eq!(response.status, 200, "{response:?}");
        response
    }

    fn count_subscribed_targets(&self, via: usize) -> usize {
        let response = self.get_over_http(via, "/metrics");
        let text = String::from_utf8_lossy(&response.body);
        let value = text.lines().find_map(|line| line.strip_prefix("kvd_watch_subscriptions "));
        value.unwrap().parse::<f64>().unwrap() as usize
    }

    fn list_group(&self, via: usize, keyspace: &str) -> Contents {
        let (keyspace, prefix) = (keyspace.into(), GROUP.into());
        let request = ScanRequest {
            keyspace,
            prefix,
            limit: 1024,
            require_complete: true,
            ..Default::default()
        };
        let (page, mut contents) = (self.call_until_ok(via, &request), Contents::new());
        assert!(page.next.is_empty());
        apply_items(&mut contents, page.items);
        contents
    }

    /// Watches the group and one of its keys over both transports, starting on the first of `nodes`.
    fn start_mirrors(&self, keyspace: &str, nodes: &[usize]) -> Vec<Mirror> {
        let addresses: Vec<String> = nodes.iter().map(|it| self.addresses().remove(*it)).collect();
        let mut mirrors = Vec::new();
        for transport in [Transport::Grpc, Transport::Http] {
            for (key, prefix) in [(WATCHED_KEY, ""), ("", GROUP)] {
                let (keyspace, key, prefix) = (keyspace.into(), key.into(), prefix.into());
                let request = WatchRequest { keyspace, key, prefix, ..Default::default() };
                mirrors.push(Mirror::start(transport, addresses.clone(), request));
            }
        }
        mirrors
    }

    /// Waits until the group has `keys` keys and every mirror equals it.
    fn assert_mirrored(&self, via: usize, mirrors: &[Mirror], keys: usize, step: &str) {
        for same_keyspace in mirrors.chunk_by(|a, b| a.request.keyspace == b.request.keyspace) {
            let keyspace = &same_keyspace[0].request.keyspace;
            let list = || Some(self.list_group(via, keyspace)).filter(|it| it.len() == keys);
            let listing = eventually(&format!("{keys} keys in {keyspace} after {step}"), list);
            for mirror in same_keyspace {
                let description = format!("{} after {step}", describe(mirror));
                eventually(&description, || mirror.equals(&listing).then_some(()));
            }
        }
    }
}

fn describe(mirror: &Mirror) -> String {
    let WatchRequest { keyspace, key, prefix, .. } = &mirror.request;
    format!("the {:?} mirror of {keyspace} {key:?} {prefix:?}", mirror.transport)
}

fn assert_resets(mirrors: &[Mirror], expected: usize) {
    mirrors.iter().for_each(|it| assert_eq!(it.received().resets, expected, "{}", describe(it)));
}

#[test(slow)]
fn mirrors_follow_crashes_rebalancing_expiry_and_truncation() {
    let mut simulation = Simulation::start(5, choose_test_seed(), &[]);
    let keyspaces = [
        make_grouped("sloppy", Mode::Sloppy),
        make_grouped("strict", Mode::Strict),
        Keyspace { conflicts: Conflicts::Newest.into(), ..make_grouped("newest", Mode::Sloppy) },
        make_grouped("linearizable", Mode::Linearizable),
    ];
    keyspaces.iter().for_each(|it| simulation.create_keyspace(0, it.clone()));
    simulation.wait_until_settled();
    let names = keyspaces.map(|it| it.name);
    // The first three nodes of the preference list are the replicas. n1 applies the plans.
    let order = simulation.preference_list("strict", WATCHED_KEY);
    let replicas: Vec<usize> = order[..3].iter().copied().filter(|it| *it != 0).collect();
    let (serving, other) = (replicas[0], *order[3..].iter().find(|it| **it != 0).unwrap());
    let put_all = |simulation: &Simulation, numbers: Range<usize>, value, ttl_ms| {
        names.iter().for_each(|it| simulation.put_group(0, it, numbers.clone(), value, ttl_ms));
    };
    put_all(&simulation, 0..KEYS, "first", 0);
    let route = [serving, other, 0];
    let mirrors: Vec<Mirror> =
        names.iter().flat_map(|it| simulation.start_mirrors(it, &route)).collect();
    simulation.assert_mirrored(0, &mirrors, KEYS, "the start");

    put_all(&simulation, 0..20, "second", 0);
    simulation.crash(serving);
    put_all(&simulation, 0..10, "during the crash", 0);
    for keyspace in &names {
        let PutRequest { keyspace, key, .. } = make_put(keyspace, 100, "");
        simulation.call_until_ok(
            0,
            &DeleteRequest { keyspace, key, replace: true, ..Default::default() },
        );
    }
    simulation.assert_mirrored(0, &mirrors, KEYS - 1, "the crash of the serving replica");
    simulation.restart(serving);
    simulation.wait_until_healed();
    put_all(&simulation, 0..10, "after the restart", 0);
    simulation.assert_mirrored(0, &mirrors, KEYS - 1, "the restart");
    assert_resets(&mirrors, 1);

    // One replica that the listing covered remains, so the watches can continue.
    let removal = make_remove_change(&format!("n{}", serving + 1), false);
    simulation.apply(vec![removal], &[]).unwrap();
    put_all(&simulation, 0..10, "during the move", 0);
    let (first, leaving) =
        (&simulation.running_nodes()[0], simulation.running_nodes()[serving].uid);
    eventually("the node to leave", || {
        (!first.cluster().ok()?.peers.contains_key(&leaving)).then_some(())
    });
    simulation.crash(serving);
    simulation.wait_until_settled();
    put_all(&simulation, 5..15, "after the move", 0);
    simulation.assert_mirrored(0, &mirrors, KEYS - 1, "rebalancing");

    put_all(&simulation, 0..40, "brief", 3_000);
    simulation.assert_mirrored(0, &mirrors, KEYS - 41, "expiry");
    assert_resets(&mirrors, 1);
    const CHANGES: usize = 20 + 10 + 1 + 10 + 10 + 10 + 2 * 40;
    for mirror in &mirrors {
        let changes = mirror.received().changes;
        let limit = if mirror.request.key.is_empty() { 3 * CHANGES } else { 10 };
        assert!(changes <= limit, "{} received {changes} changes", describe(mirror));
    }

    let truncate =
        |name: &String| Change { change: Some(ChangeKind::TruncateKeyspace(name.clone())) };
    simulation.apply(names.iter().map(truncate).collect(), &["data-loss"]).unwrap();
    simulation.wait_until_settled();
    put_all(&simulation, 0..2, "new", 0);
    simulation.assert_mirrored(0, &mirrors, 2, "truncation");
    assert_resets(&mirrors, 2);

    simulation
        .apply(names.iter().map(|it| make_drop_keyspace_change(it)).collect(), &["data-loss"])
        .unwrap();
    for mirror in &mirrors {
        let has_ended = || mirror.received().error.filter(|it| it.contains("does not exist"));
        eventually(&format!("{} to fail", describe(mirror)), has_ended);
        assert_eq!(mirror.received().regressions, 0, "{}", describe(mirror));
    }
}

#[test]
fn watch_survives_idleness_partitions_and_the_loss_of_all_replicas() {
    let mut simulation = Simulation::start(6, choose_test_seed(), &[]);
    simulation.create_keyspace(0, make_grouped("data", Mode::Sloppy));
    simulation.wait_until_settled();
    let order = simulation.preference_list("data", WATCHED_KEY);
    let (replicas, serving, writer) = (&order[..3], order[3], order[4]);
    simulation.put_group(writer, "data", 0..KEYS, "first", 0);
    let mirrors = simulation.start_mirrors("data", &[serving]);
    simulation.assert_mirrored(writer, &mirrors, KEYS, "the start");

    // The streams outlive their first leases.
    time::sleep(Duration::from_secs(70));
    simulation.put_group(writer, "data", 0..1, "after a pause", 0);
    simulation.assert_mirrored(writer, &mirrors, KEYS, "a pause");
    mirrors.iter().for_each(|it| assert_eq!(it.received().resumes, 0, "{}", describe(it)));

    simulation.isolate(&[serving]);
    simulation.put_group(writer, "data", 0..2, "during a partition", 0);
    time::sleep(Duration::from_secs(3));
    simulation.network.heal();
    simulation.assert_mirrored(writer, &mirrors, KEYS, "a partition");
    assert_resets(&mirrors, 1);

    // Only fallbacks hold these writes until the replicas return without their change lists.
    replicas.iter().for_each(|it| simulation.crash(*it));
    simulation.wait_until_connected();
    for number in [0, KEYS] {
        simulation.call_until_ok(
            writer,
            &PutRequest { replace: false, ..make_put("data", number, "hinted") },
        );
    }
    replicas.iter().for_each(|it| simulation.restart(*it));
    simulation.wait_until_healed();
    simulation.assert_mirrored(writer, &mirrors, KEYS + 1, "hinted handoff");
    for mirror in &mirrors {
        assert_eq!(mirror.received().contents[WATCHED_KEY.as_bytes()].len(), 2, "two siblings");
        assert!(mirror.received().resets <= 2, "{}", describe(mirror));
    }
}

#[test]
fn watchers_of_one_target_share_their_reads() {
    let simulation = Simulation::start(4, choose_test_seed(), &[]);
    simulation.create_keyspace(0, make_grouped("data", Mode::Strict));
    simulation.wait_until_settled();
    let (serving, value) = (simulation.preference_list("data", WATCHED_KEY)[3], "v".repeat(50_000));
    let mirrors: Vec<Mirror> =
        (0..10).flat_map(|_| simulation.start_mirrors("data", &[serving])).collect();
    let mirrors: Vec<Mirror> =
        mirrors.into_iter().filter(|it| it.transport == Transport::Grpc).collect();
    simulation.assert_mirrored(serving, &mirrors, 0, "the start");
    let before = simulation.network.peer_bytes();
    simulation.put_group(serving, "data", 0..1, &value, 0);
    simulation.assert_mirrored(serving, &mirrors, 1, "a put");
    // The put and the listing transfer the value about 4 times, and 3 notifications cause up to 12
    // more transfers. Each of the 20 watchers would add at least 2 if it read on its own.
    let transfers = (simulation.network.peer_bytes() - before) as usize / value.len();
    assert!(transfers <= 24, "{transfers}");
    assert!(mirrors.iter().all(|it| it.received().changes == 1));
}

#[test]
fn long_polls_with_a_current_cursor_share_the_cached_read() {
    const POLLS: usize = 20;
    let simulation = Simulation::start(4, choose_test_seed(), &[]);
    simulation.create_keyspace(0, make_grouped("data", Mode::Strict));
    simulation.wait_until_settled();
    let (serving, value) = (simulation.preference_list("data", WATCHED_KEY)[3], "v".repeat(50_000));
    simulation.put_group(serving, "data", 0..1, &value, 0);
    let path = format!("/v1/watch/data/{WATCHED_KEY}");
    let snapshot = simulation.get_over_http(serving, &path).json();
    let path = format!("{path}?cursor={}", snapshot["cursor"].as_str().unwrap());
    let count_items = |wait: &str| {
        let reply = simulation.get_over_http(serving, &format!("{path}&wait={wait}")).json();
        reply["items"].as_array().unwrap().len()
    };
    let before = simulation.network.peer_bytes();
    (0..POLLS).for_each(|_| assert_eq!(count_items("10ms"), 0));
    // Each poll would transfer the value at least once if it read on its own.
    let transfers = (simulation.network.peer_bytes() - before) as usize / value.len();
    assert!(transfers < POLLS / 2, "{transfers}");
    simulation.put_group(serving, "data", 0..1, "changed", 0);
    assert_eq!(count_items("30s"), 1);
}

#[test]
fn watch_polls_replicas_that_reject_subscriptions() {
    let simulation = Simulation::start(3, choose_test_seed(), &["--watchers-max", "4"]);
    simulation.create_keyspace(0, make_grouped("data", Mode::Strict));
    simulation.wait_until_settled();
    // Each replica tracks at most 16 targets, and keeps a group for a minute after its last watch.
    simulation.block_on(async {
        let mut connection = Connection::open(&simulation.addresses()[0]).await.unwrap();
        for number in 0..16 {
            let path = format!("/v1/watch/data?prefix={number}/");
            assert_eq!(connection.send("GET", &path, &[], b"").await.unwrap().status, 200);
        }
    });
    let mirrors = simulation.start_mirrors("data", &[1]);
    simulation.assert_mirrored(0, &mirrors, 0, "the start");
    let started = time::now();
    for (keys, value) in [(1, "first"), (2, "second")] {
        simulation.put_group(0, "data", 0..keys, value, 0);
        simulation.assert_mirrored(0, &mirrors, keys, value);
    }
    time::sleep(Duration::from_secs(6));
    assert!(time::now() - started < Duration::from_secs(50), "the table had space again");
    for mirror in &mirrors {
        // Without a change list, each change of a group is a snapshot, but polling alone causes none.
        let expected = if mirror.request.key.is_empty() { 3..=4 } else { 1..=1 };
        assert!(expected.contains(&mirror.received().resets), "{}", describe(mirror));
    }
}

#[test]
fn waiting_watcher_reads_again_when_a_new_watcher_subscribes() {
    let mut simulation = Simulation::start(4, choose_test_seed(), &["--watchers-max", "4"]);
    let started = time::now();
    simulation.create_keyspace(0, make_grouped("data", Mode::Strict));
    simulation.wait_until_settled();
    let order = simulation.preference_list("data", WATCHED_KEY);
    let (replicas, serving) = (&order[..3], order[3]);
    // Offset the 2 s cycle in which the serving node polls from the one in which the replicas remove
    // subscriptions, so that the second watcher subscribes before the next poll.
    simulation.crash(serving);
    let phase_ms = (time::now() - started).as_millis() as u64 % 2_000;
    time::sleep(Duration::from_millis(3_000 - phase_ms));
    simulation.restart(serving);
    simulation.wait_until_connected();

    // Each replica tracks at most 16 targets, and keeps a key for some seconds after its last watch.
    for number in 1..=16 {
        simulation.get_over_http(replicas[0], &format!("/v1/watch/data/{GROUP}{number:03}"));
    }
    let is_full = |via: &usize| simulation.count_subscribed_targets(*via) == 16;
    let start_mirror = || {
        let (keyspace, key) = ("data".into(), WATCHED_KEY.into());
        let request = WatchRequest { keyspace, key, ..Default::default() };
        Mirror::start(Transport::Grpc, vec![simulation.addresses().remove(serving)], request)
    };
    let mut mirrors = vec![start_mirror()];
    simulation.assert_mirrored(replicas[0], &mirrors, 0, "the start");
    assert!(replicas.iter().all(is_full));
    eventually("the subscriptions to end", || (!replicas.iter().any(is_full)).then_some(()));
    simulation.put_group(replicas[0], "data", 0..1, "final", 0);
    mirrors.push(start_mirror());
    simulation.assert_mirrored(replicas[0], &mirrors, 1, "the second watch");
}

#[test]
fn watch_receives_writes_from_another_region_and_fails_over_to_it() {
    let regions = ["eu", "us"].map(|region| [region; 3]).concat();
    let mut simulation =
        Simulation::start_in_regions(&regions, Duration::from_millis(100), choose_test_seed(), &[]);
    let regions = parse_regions("eu=3,us=3");
    simulation.create_keyspace(
        0,
        Keyspace { n: 0, r: 0, w: 0, regions, ..make_grouped("data", Mode::Strict) },
    );
    simulation.wait_until_settled();
    let mirrors = simulation.start_mirrors("data", &[0, 3]);
    simulation.assert_mirrored(3, &mirrors, 0, "the start");
    simulation.put_group(3, "data", 0..5, "from us", 0);
    simulation.assert_mirrored(3, &mirrors, 5, "a remote write");
    (0..3).for_each(|it| simulation.crash(it));
    simulation.put_group(3, "data", 0..6, "after the failover", 0);
    simulation.assert_mirrored(3, &mirrors, 6, "the failover");
    let expected = [(Bytes::from("after the failover"), 0)];
    assert!(mirrors.iter().all(|it| it.received().contents[WATCHED_KEY.as_bytes()] == expected));
}
