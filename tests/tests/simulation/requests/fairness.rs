//! Tests that a flood of requests to one keyspace does not lock out other requests.

use crate::simulation::{Simulation, make_keyspace};
use bytes::Bytes;
use futures_util::future::join_all;
use proto::v1::{ErrorCode, Mode, Outcome, PutRequest};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tokio::task::JoinHandle;

fn start(disk_latency: Duration) -> Simulation {
    let simulation = Simulation::start(3, choose_test_seed(), &[]);
    simulation.create_keyspaces([make_keyspace("heavy", Mode::Strict)]);
    for machine in &simulation.machines {
        machine.running().unwrap().process.set_disk_latency(disk_latency);
    }
    simulation
}

/// Starts `count` puts through the first node. Each task returns whether its put was admitted.
fn flood(simulation: &Simulation, count: usize, value: Bytes) -> Vec<JoinHandle<bool>> {
    let clients = Vec::from_iter((0..8).map(|_| simulation.client(0)));
    Vec::from_iter((0..count).map(|key| {
        let mut kv = clients[key % clients.len()].kv();
        let put = PutRequest {
            keyspace: "heavy".into(),
            key: key.to_string().into(),
            value: value.clone(),
            timeout_ms: 60_000,
            ..Default::default()
        };
        simulation.runtime.spawn(async move {
            let Err(status) = kv.put(put).await else { return true };
            let error = proto::error::detail(&status).unwrap();
            assert_eq!(
                (error.code(), error.outcome()),
                (ErrorCode::Overloaded, Outcome::NotApplied)
            );
            false
        })
    }))
}

#[test]
fn node_that_rejects_one_keyspace_still_admits_another() {
    let simulation = start(Duration::ZERO);
    // The flood stays in flight, because no other replica responds.
    simulation.isolate(&[0]);
    let mut puts = flood(&simulation, 600, Bytes::new());
    assert!(!simulation.block_on(futures_util::future::select_all(&mut puts)).0.unwrap());
    assert!(simulation.put(0, "heavy", "k", Some(1)).is_err());
    simulation.put(0, "default", "k", Some(1)).unwrap();
}

#[test]
fn small_puts_overtake_a_backlog_of_large_ones() {
    let simulation = start(Duration::from_millis(20));
    let puts = flood(&simulation, 200, vec![0; 256 << 10].into());
    tests::eventually("a backlog", || {
        (simulation.node(0).admission.in_flight() > 150).then_some(())
    });
    for keyspace in ["default", "heavy"] {
        simulation.put(0, keyspace, "k", None).unwrap();
    }
    assert!(puts.iter().filter(|it| !it.is_finished()).count() > 50);
    assert!(simulation.block_on(join_all(puts)).into_iter().all(Result::unwrap));
}
