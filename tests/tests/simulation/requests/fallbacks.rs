//! Tests of forwarded writes that no replica can coordinate.

use crate::simulation::Simulation;
use proto::v1::{AddRequest, DeleteRequest, ErrorCode, Outcome, PutRequest};
use tests::eventually;
use tests::rng::choose_test_seed;

const KEY: &str = "key";

/// Starts a cluster in which the key holds text, and returns it with the key's preference list.
fn start_with_a_value() -> (Simulation, Vec<usize>) {
    let simulation = Simulation::start(5, choose_test_seed(), &[]);
    simulation.wait_until_level_is_active();
    let put =
        PutRequest { key: KEY.into(), value: "text".into(), w: Some(3), ..Default::default() };
    simulation.block_on(simulation.client(0).kv().put(put)).unwrap();
    let nodes = simulation.preference_list("default", KEY);
    (simulation, nodes)
}

#[test]
fn rejection_by_a_fallback_is_not_reported_as_an_unmet_quorum() {
    let (simulation, nodes) = start_with_a_value();
    for &replica in &nodes[..3] {
        simulation.machines[replica].storage.disk.set_full(true);
        eventually("the disk to be full", || {
            simulation.node(replica).admission.is_disk_full().then_some(())
        });
    }
    let add = AddRequest { key: KEY.into(), by: 1, ..Default::default() };
    let status = simulation.block_on(simulation.client(nodes[3]).kv().add(add)).unwrap_err();
    assert_eq!(proto::error::detail(&status).unwrap().code(), ErrorCode::NotANumber);
}

#[test]
fn blind_delete_is_not_acknowledged_if_its_replicas_hang() {
    let (simulation, nodes) = start_with_a_value();
    for &replica in &nodes[..3] {
        simulation.machines[replica].running().unwrap().process.pause();
    }
    let delete = DeleteRequest { key: KEY.into(), timeout_ms: 20_000, ..Default::default() };
    let status = simulation.block_on(simulation.client(nodes[3]).kv().delete(delete)).unwrap_err();
    assert_eq!(proto::error::detail(&status).unwrap().outcome(), Outcome::Unknown);
}

#[test]
fn blind_delete_is_rejected_if_its_replicas_are_down() {
    let (mut simulation, nodes) = start_with_a_value();
    nodes[..3].iter().for_each(|replica| simulation.crash(*replica));
    simulation.wait_until_connected();
    let delete = DeleteRequest { key: KEY.into(), ..Default::default() };
    let status = simulation.block_on(simulation.client(nodes[3]).kv().delete(delete)).unwrap_err();
    assert_eq!(proto::error::detail(&status).unwrap().outcome(), Outcome::NotApplied);
}

#[test]
fn increment_with_an_unknown_outcome_warns_against_a_retry() {
    let (simulation, nodes) = start_with_a_value();
    simulation.isolate(&nodes[..3]);
    let add = AddRequest { key: KEY.into(), by: 1, ..Default::default() };
    let status = simulation.block_on(simulation.client(nodes[3]).kv().add(add)).unwrap_err();
    let detail = proto::error::detail(&status).unwrap();
    assert!(detail.outcome() == Outcome::Unknown && detail.advice.contains("twice"), "{detail:?}");
}
