//! Tests that an abandoned attempt of a forwarded write cannot undo the client's later writes.

use crate::simulation::{Simulation, address_of, ip_of, make_keyspace};
use bytes::Bytes;
use kvd_core::version::object::AttemptTag;
use proto::client::Client;
use proto::v1::{
    BatchWrite, Conflicts, DeleteRequest, GetRequest, Keyspace, Mode, PutManyRequest, PutRequest,
    WriteManyRequest, batch_write, put_outcome,
};
use std::sync::Arc;
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::time;

/// The node that receives the client's requests. It is not a replica of any key in these tests.
const FORWARDER: usize = 0;

/// The replica whose attempts are abandoned.
const SLOW: usize = 1;

/// Starts a cluster, and returns it with keys whose first replica is `SLOW`.
fn start() -> (Simulation, Vec<Bytes>) {
    let simulation = Simulation::start(5, choose_test_seed(), &[]);
    let keys = find_keys(&simulation, "", 4);
    (simulation, keys)
}

fn find_keys(simulation: &Simulation, keyspace: &str, count: usize) -> Vec<Bytes> {
    let is_suitable = |key: &String| {
        let nodes = simulation.preference_list(keyspace, key);
        nodes[0] == SLOW && !nodes[..3].contains(&FORWARDER)
    };
    let keys = (0..).map(|number| format!("k{number}")).filter(is_suitable);
    keys.take(count).map(Bytes::from).collect()
}

fn put_all(
    simulation: &Simulation,
    client: &Client,
    keys: &[Bytes],
    value: &'static str,
) -> Vec<Bytes> {
    let put =
        |key: &Bytes| PutRequest { key: key.clone(), value: value.into(), ..Default::default() };
    send_puts(simulation, client, &Vec::from_iter(keys.iter().map(put)))
}

/// Sends all puts concurrently, and returns the contexts from the responses. The first half is sent
/// as a batch.
fn send_puts(simulation: &Simulation, client: &Client, puts: &[PutRequest]) -> Vec<Bytes> {
    let (batched, single) = puts.split_at(puts.len().div_ceil(2));
    let batch = async {
        let request = PutManyRequest { puts: batched.to_vec(), ..Default::default() };
        let outcomes = client.kv().put_many(request).await.unwrap().into_inner().outcomes;
        outcomes.into_iter().map(|it| match it.outcome {
            Some(put_outcome::Outcome::Stored(reply)) => reply.context,
            other => panic!("the batched put failed: {other:?}"),
        })
    };
    let singles = single
        .iter()
        .map(|put| async { client.kv().put(put.clone()).await.unwrap().into_inner().context });
    let (batch, singles) =
        simulation.block_on(async { tokio::join!(batch, futures_util::future::join_all(singles)) });
    batch.chain(singles).collect()
}

/// Deletes all keys concurrently, each with the corresponding context. The second half of the keys
/// is sent as a batch.
fn delete_all(simulation: &Simulation, client: &Client, keys: &[Bytes], contexts: Vec<Bytes>) {
    let deletes = keys.iter().cloned().zip(contexts);
    let mut single = Vec::from_iter(deletes.map(|(key, context)| DeleteRequest {
        key,
        context,
        ..Default::default()
    }));
    let writes = single.split_off(keys.len().div_ceil(2)).into_iter();
    let writes =
        writes.map(|delete| BatchWrite { write: Some(batch_write::Write::Delete(delete)) });
    let batch = async {
        let request = WriteManyRequest { writes: writes.collect(), timeout_ms: 0 };
        for it in client.kv().write_many(request).await.unwrap().into_inner().outcomes {
            assert!(matches!(it.outcome, Some(put_outcome::Outcome::Stored(_))), "{it:?}");
        }
    };
    let singles =
        single.into_iter().map(|delete| async { client.kv().delete(delete).await.unwrap() });
    simulation.block_on(async { tokio::join!(batch, futures_util::future::join_all(singles)) });
}

/// Heals the network, waits for delayed messages and hints, and checks the values of all keys.
fn heal_and_check(simulation: &Simulation, keys: &[Bytes], expected: &[&str]) {
    simulation.network.heal();
    time::sleep(Duration::from_secs(10));
    simulation.wait_until_healed();
    for key in keys {
        let get = GetRequest { key: key.clone(), r: Some(3), ..Default::default() };
        let reply = simulation.block_on(simulation.client(SLOW).kv().get(get)).unwrap();
        let values: Vec<Bytes> =
            reply.into_inner().siblings.into_iter().map(|it| it.value).collect();
        assert_eq!(values, expected, "{key:?}");
    }
}

#[test]
fn put_that_was_delayed_in_the_network_does_not_reappear_after_a_delete() {
    let (simulation, keys) = start();
    let client = simulation.client(FORWARDER);
    simulation.isolate(&[SLOW]);
    let contexts = put_all(&simulation, &client, &keys, "old");
    delete_all(&simulation, &client, &keys, contexts);
    heal_and_check(&simulation, &keys, &[]);
}

#[test]
fn put_that_an_isolated_replica_applied_does_not_reappear_after_a_delete() {
    let (mut simulation, keys) = start();
    // After a crash, a node that has coordinated a write issues dots ahead of its wall clock.
    put_all(&simulation, &simulation.client(SLOW), &keys[..1], "warm-up");
    delete_all(&simulation, &simulation.client(SLOW), &keys[..1], vec![Bytes::new()]);
    simulation.crash(SLOW);
    simulation.restart(SLOW);
    time::sleep(Duration::from_secs(6)); // let the measured latencies expire
    simulation.wait_until_connected();
    let client = simulation.client(FORWARDER);
    simulation.cut_one_way(&[SLOW], &[0, 2, 3, 4]);
    simulation.cut_one_way(&[2, 3, 4], &[SLOW]);
    let contexts = put_all(&simulation, &client, &keys, "old");
    assert_eq!(simulation.running_nodes()[SLOW].store.stats().keys, keys.len() as u64);
    delete_all(&simulation, &client, &keys, contexts);
    heal_and_check(&simulation, &keys, &[]);
}

#[test]
fn put_that_was_read_and_deleted_before_its_retry_does_not_reappear() {
    let (simulation, keys) = start();
    let (reader, keys) = (simulation.client(SLOW), &keys[..1]);
    simulation.cut_one_way(&[SLOW], &[FORWARDER]);
    let key = keys[0].clone();
    let deleted = simulation.runtime.spawn(async move {
        let get = GetRequest { key: key.clone(), ..Default::default() };
        let mut context = Bytes::new();
        while context.is_empty() {
            context = reader.kv().get(get.clone()).await.unwrap().into_inner().context;
        }
        reader.kv().delete(DeleteRequest { key, context, ..Default::default() }).await.unwrap();
    });
    put_all(&simulation, &simulation.client(FORWARDER), keys, "old");
    simulation.block_on(deleted).unwrap();
    heal_and_check(&simulation, keys, &[]);
}

#[test]
fn delete_that_was_delayed_in_the_network_does_not_remove_a_later_put() {
    let (simulation, keys) = start();
    let client = simulation.client(FORWARDER);
    simulation.cut_one_way(&[FORWARDER], &[SLOW]);
    delete_all(&simulation, &client, &keys, vec![Bytes::new(); keys.len()]);
    put_all(&simulation, &simulation.client(SLOW), &keys, "new");
    heal_and_check(&simulation, &keys, &["new"]);
}

#[test]
fn delete_that_outlives_its_connection_does_not_remove_a_later_put() {
    let (simulation, keys) = start();
    let (client, network) = (simulation.client(FORWARDER), Arc::clone(&simulation.network));
    network.delay(ip_of(FORWARDER), ip_of(SLOW), Duration::from_millis(300));
    simulation.runtime.spawn(async move {
        tokio::time::sleep(Duration::from_millis(50)).await;
        network.close(ip_of(SLOW), ip_of(FORWARDER));
    });
    delete_all(&simulation, &client, &keys, vec![Bytes::new(); keys.len()]);
    put_all(&simulation, &simulation.client(SLOW), &keys, "new");
    heal_and_check(&simulation, &keys, &["new"]);
}

/// The writer's next put would evict the receipt on a replica that has seen only the first attempt.
fn check_writer_id_is_replaced(batch_size: u64) {
    let (simulation, keys) = start();
    simulation.wait_until_level_is_active();
    // The forwarding node chooses the replica with the lowest measured latency.
    for other in 2..5 {
        simulation.network.delay(ip_of(FORWARDER), ip_of(other), Duration::from_millis(30));
    }
    time::sleep(Duration::from_secs(30));
    let client =
        kvd_client::Client::builder([address_of(FORWARDER).to_string()]).without_discovery();
    let keyspace = simulation.block_on(client.connect()).unwrap().keyspace("default");
    let find_writer = |key: &Bytes| {
        let key = simulation.stored_key("default", std::str::from_utf8(key).unwrap());
        let copy = (2..5).find_map(|node| simulation.node(node).store.read(&key).unwrap()).unwrap();
        match copy.siblings().values().next().unwrap().attempt_tag {
            Some(AttemptTag::Numbered { writer, .. }) => writer,
            other => panic!("unexpected tag: {other:?}"),
        }
    };
    let put = |key: &Bytes| kvd_client::Write::put(key, "v").context(Bytes::new());
    simulation.cut_one_way(&[SLOW], &[0, 2, 3, 4]);
    simulation.cut_one_way(&[2, 3, 4], &[SLOW]);
    simulation.block_on(async {
        if batch_size == 1 {
            keyspace.write(put(&keys[0])).await.unwrap();
        } else {
            assert!(keyspace.write_many(keys[..2].iter().map(put)).await.iter().all(Result::is_ok));
        }
    });
    assert_eq!(simulation.node(SLOW).store.stats().keys, batch_size);
    simulation.network.heal();
    simulation.wait_until_connected();
    for key in &keys[2..] {
        simulation.block_on(keyspace.write(put(key))).unwrap();
    }
    assert_ne!(find_writer(&keys[0]), find_writer(&keys[2]));
    assert_eq!(find_writer(&keys[2]), find_writer(&keys[3]));
}

#[test]
fn library_replaces_its_writer_id_after_a_node_retried_a_put() {
    check_writer_id_is_replaced(1);
}

#[test]
fn library_replaces_its_writer_id_after_a_node_retried_a_batch() {
    check_writer_id_is_replaced(2);
}

/// Delays the first attempt of a touch, and closes its connection so that the library retries.
fn check_delayed_touch(delay: Duration) {
    let (simulation, keys) = start();
    simulation.wait_until_level_is_active();
    let connect = |node: usize| {
        let builder =
            kvd_client::Client::builder([address_of(node).to_string()]).without_discovery();
        let client = simulation.block_on(builder.timeout(Duration::from_secs(20)).connect());
        client.unwrap().keyspace("default")
    };
    let (direct, forwarded, key) = (connect(SLOW), connect(FORWARDER), &keys[0]);
    simulation.block_on(direct.put(key, "old")).unwrap();
    simulation.network.delay(ip_of(FORWARDER), ip_of(SLOW), delay);
    let disconnect = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        simulation.network.close(ip_of(SLOW), ip_of(FORWARDER));
        simulation.network.heal();
    };
    let touch = forwarded.touch(key, Duration::from_secs(5));
    simulation.block_on(async { tokio::join!(touch, disconnect) }).0.unwrap();
    simulation.block_on(direct.put(key, "new")).unwrap();
    heal_and_check(&simulation, &keys[..1], &["new"]);
}

#[test]
fn touch_that_outlives_its_connection_does_not_expire_a_later_put() {
    check_delayed_touch(Duration::from_millis(500));
}

#[test]
fn touch_that_outlives_its_window_does_not_expire_a_later_put() {
    check_delayed_touch(Duration::from_millis(1800));
}

/// Shortens the TTLs of puts whose first attempts remain on an isolated replica.
fn check_touch_of_a_retried_put(conflicts: Conflicts) {
    let simulation = Simulation::start(5, choose_test_seed(), &[]);
    let keyspace = Keyspace { conflicts: conflicts.into(), ..make_keyspace("k", Mode::Strict) };
    simulation.create_keyspaces([keyspace]);
    simulation.wait_until_level_is_active();
    let keys = find_keys(&simulation, "k", 16);
    let builder = kvd_client::Client::builder([address_of(FORWARDER).to_string()]);
    let builder = builder.without_discovery().timeout(Duration::from_secs(20));
    let keyspace = simulation.block_on(builder.connect()).unwrap().keyspace("k");
    // Network jitter can make the forwarder prefer another replica.
    let peers = simulation.node(FORWARDER).cluster().unwrap().peers.clone();
    tests::eventually("the slow replica to have the lowest round-trip time", || {
        let lowest = peers.values().map(|peer| peer.round_trip()).min()?;
        (peers[&simulation.node(SLOW).uid].round_trip() == lowest).then_some(())
    });
    simulation.cut_one_way(&[SLOW], &[0, 2, 3, 4]);
    simulation.cut_one_way(&[2, 3, 4], &[SLOW]);
    let puts = keys.iter().map(|key| PutRequest {
        keyspace: "k".into(),
        key: key.clone(),
        value: "value".into(),
        ..Default::default()
    });
    send_puts(&simulation, &simulation.client(FORWARDER), &Vec::from_iter(puts));
    assert_eq!(simulation.node(SLOW).store.stats().keys, keys.len() as u64);
    time::sleep(Duration::from_secs(10)); // lets the failure detector notice the cut
    for key in &keys {
        simulation.block_on(keyspace.touch(key, Duration::from_secs(1))).unwrap();
    }
    simulation.network.heal();
    time::sleep(Duration::from_secs(10));
    simulation.wait_until_healed();
    for key in keys {
        let get = GetRequest { keyspace: "k".into(), key, r: Some(3), ..Default::default() };
        let reply = simulation.block_on(simulation.client(SLOW).kv().get(get)).unwrap();
        assert_eq!(reply.into_inner().siblings, []);
    }
}

#[test]
fn abandoned_attempt_does_not_undo_the_touch_of_a_sibling() {
    check_touch_of_a_retried_put(Conflicts::Siblings);
}

#[test]
fn abandoned_attempt_does_not_undo_the_touch_of_a_last_write_wins_value() {
    check_touch_of_a_retried_put(Conflicts::Newest);
}
