//! Tests that a request never waits for the background expiry of a linearizable value.

use super::{Simulation, make_keyspace};
use proto::v1::{GetRequest, Mode, OnlyIf, PutRequest, ScanRequest};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::time;

/// With the first replica down, the other replicas start their background expiry a second late.
#[test]
fn requests_delete_an_expired_value() {
    let mut simulation = Simulation::start(4, choose_test_seed(), &[]);
    simulation.create_keyspace(0, make_keyspace("locks", Mode::Linearizable));
    simulation.wait_until_settled();
    let nodes = simulation.preference_list("locks", "k");
    simulation.crash(nodes[0]);
    simulation.wait_until_connected();
    let acquire = PutRequest {
        keyspace: "locks".into(),
        key: "k".into(),
        ttl_ms: Some(2000),
        only_if: OnlyIf::Absent.into(),
        ..Default::default()
    };
    let get = GetRequest { keyspace: "locks".into(), key: "k".into(), ..Default::default() };
    let scan = ScanRequest { keyspace: "locks".into(), ..Default::default() };
    for &node in &nodes[1..] {
        let client = simulation.client(node);
        let lock = || simulation.block_on(client.kv().put(acquire.clone()));
        let read = || simulation.block_on(client.kv().get(get.clone())).unwrap().into_inner();
        lock().unwrap();
        time::sleep(Duration::from_millis(1500));
        assert_eq!(read().siblings.len(), 1);
        lock().unwrap_err();
        time::sleep(Duration::from_millis(600));
        lock().unwrap();
        time::sleep(Duration::from_millis(2100));
        assert_eq!(read().siblings, []);
        lock().unwrap();
        let partition = simulation.running_nodes()[0]
            .cluster()
            .unwrap()
            .layout
            .partition_of(proto::token::Token::of(b"k"));
        time::sleep(Duration::from_millis(2100));
        let scan = ScanRequest { partition: Some(partition), ..scan.clone() };
        assert_eq!(simulation.block_on(client.kv().scan(scan)).unwrap().into_inner().items, []);
    }
}
