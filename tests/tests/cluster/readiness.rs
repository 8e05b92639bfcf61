//! Tests that a restarted node is ready only after it has rejoined its cluster, and that partitions
//! and cold starts leave enough nodes ready for sloppy writes.

use std::time::Duration;
use tests::http::{HttpResponse, send_request};
use tests::net::with_private_network;
use tests::process::{Cluster, Node, reserve_address, run_ok, start_all};
use tests::{assert_throughout, eventually};
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

fn probe(node: &Node) -> HttpResponse {
    send_request(&node.address, "GET", "/readyz", &[], b"")
}

fn wait_until_ready(node: &Node) {
    eventually(&format!("{} to be ready", node.name), || (probe(node).status == 200).then_some(()));
}

/// Waits until the node reports `reason`, and asserts that it is never ready in the meantime.
fn wait_until_unready_because(node: &Node, reason: &str) {
    eventually(&format!("{} to report {reason:?}", node.name), || {
        let response = probe(node);
        assert_eq!(response.status, 503, "{response:?}");
        (response.json()["why"] == reason).then_some(())
    });
}

fn check_grpc_health(cluster: &Cluster, position: usize) -> ServingStatus {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.nodes[position].address));
    cluster.block_on(async {
        let mut health = HealthClient::new(endpoint.unwrap().connect().await.unwrap());
        health.check(HealthCheckRequest::default()).await.unwrap().into_inner().status()
    })
}

/// Writes a key through the node, retrying until the node has detected which peers are down.
fn wait_until_writable(node: &Node, query: &str) {
    eventually(&format!("{} to accept a write", node.name), || {
        let path = format!("/v1/kv/default/k{query}");
        (send_request(&node.address, "PUT", &path, &[], b"v").status == 204).then_some(())
    });
}

#[test]
fn restarted_node_that_no_peer_can_reach_is_not_ready() {
    let mut cluster = Cluster::start(3);
    // n3 can still connect to its peers, but no longer listens at its advertised address.
    let n3 = &mut cluster.nodes[2];
    assert!(n3.stop().success());
    let advertised = std::mem::replace(&mut n3.address, reserve_address());
    n3.env.push(("KVD_ADVERTISE", advertised.clone()));
    n3.start();
    wait_until_unready_because(n3, "n1 and n2 respond but have not connected to this node");
    assert_throughout(Duration::from_secs(1), || assert_eq!(probe(n3).status, 503));
    assert_eq!(send_request(&n3.address, "GET", "/healthz", &[], b"").status, 200);
    assert_eq!(check_grpc_health(&cluster, 2), ServingStatus::NotServing);

    let n3 = &mut cluster.nodes[2];
    assert!(n3.stop().success());
    n3.address = advertised;
    n3.start();
    wait_until_ready(n3);
    eventually("the gRPC health status to follow", || {
        (check_grpc_health(&cluster, 2) == ServingStatus::Serving).then_some(())
    });
}

#[test]
fn cold_start_needs_two_nodes_but_no_quorum() {
    let mut cluster = Cluster::start(5);
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[0].start();
    wait_until_unready_because(&cluster.nodes[0], "n2, n3 and 2 more are unreachable");
    // An unready node still serves the clients that reach it.
    wait_until_writable(&cluster.nodes[0], "?w=1");
    cluster.nodes[1].start();
    for node in &cluster.nodes[..2] {
        wait_until_ready(node);
        wait_until_writable(node, "");
    }
    start_all(&mut cluster.nodes[2..]);
    cluster.nodes.iter().for_each(wait_until_ready);
}

#[test(needs(NETWORK))]
fn partition_affects_readiness_only_until_a_node_has_rejoined() {
    with_private_network(|net| {
        let mut cluster = net.start_cluster(3);
        net.split(&[2], &[0, 1]);
        assert!(cluster.nodes[2].stop().success());
        cluster.nodes[2].start();
        wait_until_unready_because(&cluster.nodes[2], "n1 and n2 are unreachable");
        net.heal();
        wait_until_ready(&cluster.nodes[2]);

        net.split(&[2], &[0, 1]);
        cluster.wait_until_up(2, &["n3"]);
        cluster.nodes.iter().for_each(|node| assert_eq!(probe(node).status, 200));
        wait_until_writable(&cluster.nodes[2], "?w=1");
    });
}

#[test]
fn rejoin_timeout_makes_an_isolated_node_ready() {
    let mut cluster = Cluster::start(2);
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[0].env.push(("KVD_REJOIN_TIMEOUT", "1s".into()));
    cluster.nodes[0].start();
    wait_until_ready(&cluster.nodes[0]);
    eventually("the timeout to be logged", || {
        cluster.nodes[0].log().contains("--rejoin-timeout expired").then_some(())
    });
}

#[test]
fn only_member_is_ready_as_soon_as_it_listens() {
    let mut cluster = Cluster::start(1);
    assert!(cluster.nodes[0].stop().success());
    cluster.nodes[0].start();
    assert_eq!(probe(&cluster.nodes[0]).status, 200);
}

#[test]
fn node_with_a_wiped_database_is_ready_only_after_it_has_recovered() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "k", "v", "--w", "3"]));
    assert!(cluster.nodes[2].stop().success());
    std::fs::remove_dir_all(cluster.nodes[2].data_dir.join("store")).unwrap();
    cluster.nodes[2].start();
    wait_until_ready(&cluster.nodes[2]);
    let metrics = send_request(&cluster.nodes[2].address, "GET", "/metrics", &[], b"");
    assert!(String::from_utf8_lossy(&metrics.body).contains("\nkvd_has_vote 1"));
    assert!(cluster.read_copy(2, "n3", b"k").present);
}
