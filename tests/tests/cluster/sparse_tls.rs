//! Tests clients, an address change and data-loss recovery on a sparse cluster with TLS and a
//! fallback limit.

use kvd_client::{Client, Consistency};
use proto::tls::{certificates, client_config, key_for, roots};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use std::net::TcpStream;
use std::sync::Arc;
use tests::http::{connect, send_request_on};
use tests::process::{Cluster, reserve_address, run_ok, to_string_lossy};
use tests::redis::{RedisClient, create_database, enable_redis, redis_address};
use tests::topology::{
    fetch_layout_view, format_test_key, get, wait_until_all_up, wait_until_protocol_level_active,
};
use tests::{WAIT_TIMEOUT, eventually};

const REGIONS: [&str; 10] = ["eu", "eu", "eu", "eu", "us", "us", "us", "ap", "ap", "ap"];

/// The first node of each region.
const EU: usize = 0;
const US: usize = 4;
const AP: usize = 7;

const KEYS: usize = 24;

/// A strict keyspace with only one replica in `us`, which must recover from another region.
const KEYSPACE: &str = "orders";

#[test(slow)]
fn sparse_cluster_with_tls_serves_clients_and_recovers_moved_and_wiped_nodes() {
    let mut cluster = start_cluster();
    check_redis(&cluster, 1);
    write_with_library(&cluster, "old");
    assert_values(&cluster, "old");
    // Permanent links depend on the random UIDs, so a single node may have one to every peer.
    let uses_on_demand_link = |via| {
        for node in &cluster.nodes {
            cluster.read_copy(via, &node.name, b"absent");
        }
        count_on_demand_links(&cluster, via) > 0
    };
    assert!((0..REGIONS.len()).rev().any(uses_on_demand_link));

    restart_at_new_address(&mut cluster, AP);
    check_redis(&cluster, 2);
    write_with_library(&cluster, "new");
    assert_values(&cluster, "new");

    wipe_and_recover(&mut cluster, US);
    assert_values(&cluster, "new");
    check_redis(&cluster, 3);
}

fn run_kvctl(cluster: &Cluster, command: &str) {
    run_ok(cluster.kvctl(&Vec::from_iter(command.split(' '))));
}

fn wait_until_stable(cluster: &Cluster) {
    wait_until_all_up(cluster);
    run_kvctl(cluster, "check --require no-ops,ring-agreed --wait --timeout 120s");
}

fn start_cluster() -> Cluster {
    let cluster = Cluster::start_blank_tls_with(REGIONS.len(), enable_redis)
        .init_with(&["--region", &REGIONS.join(",")]);
    wait_until_all_up(&cluster);
    wait_until_protocol_level_active(&cluster);
    run_kvctl(&cluster, "cluster set --full-mesh-max 9 --fallbacks-max 1 --yes");
    wait_until_stable(&cluster);
    run_kvctl(
        &cluster,
        &format!("keyspaces create {KEYSPACE} --mode strict --regions eu=3,us=1,ap=3"),
    );
    create_database(&cluster, 0, "--mode linearizable --regions us=3", "");
    wait_until_stable(&cluster);
    cluster
}

/// Connects with the admin certificate, and offers the given ALPN protocol.
fn connect_tls(
    cluster: &Cluster,
    address: &str,
    protocol: Option<&str>,
) -> StreamOwned<ClientConnection, TcpStream> {
    let files = &cluster.files;
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|it| it.as_ref().unwrap());
    let identity = (certificates(cert).unwrap(), key_for(key, cert).unwrap());
    let mut config = client_config(roots(ca).unwrap(), Some(identity)).unwrap();
    config.alpn_protocols = Vec::from_iter(protocol.map(|it| it.as_bytes().to_vec()));
    let name = ServerName::try_from("localhost").unwrap();
    StreamOwned::new(ClientConnection::new(Arc::new(config), name).unwrap(), connect(address))
}

fn count_on_demand_links(cluster: &Cluster, index: usize) -> usize {
    let mut stream = connect_tls(cluster, &cluster.nodes[index].address, Some("http/1.1"));
    let text = to_string_lossy(&send_request_on(&mut stream, "GET", "/metrics", &[], b"").body);
    let count = text.lines().find_map(|it| it.strip_prefix("kvd_peer_links{kind=\"on_demand\"} "));
    count.expect(&text).parse::<f64>().unwrap() as usize
}

/// Increments one counter through each node, and reads all of them through a node without replicas.
fn check_redis(cluster: &Cluster, expected: u32) {
    let open = |index: usize| {
        RedisClient::new(connect_tls(cluster, redis_address(&cluster.nodes[index]), None))
    };
    let (mut reader, expected) = (open(AP), expected.to_string());
    for index in 0..REGIONS.len() {
        open(index).check(&format!("INCR counter{index}"), &expected);
        reader.check(&format!("GET counter{index}"), &expected);
    }
}

/// Writes every key to a quorum in each region. The library must discover all nodes in `ap`.
fn write_with_library(cluster: &Cluster, value: &'static str) {
    cluster.block_on(async {
        let builder = Client::builder([&cluster.nodes[AP + 1].address]).timeout(WAIT_TIMEOUT);
        let builder = builder.tls(cluster.dial().tls.unwrap()).connect_timeout(WAIT_TIMEOUT);
        let client = builder.connect().await.unwrap();
        let mut discovered = 0;
        for node in client.cluster().ring().unwrap().local_nodes() {
            assert!(client.cluster().warm_up(node).await, "{node:?}");
            discovered += 1;
        }
        assert_eq!(discovered, 3);
        let keyspace = client.keyspace(KEYSPACE).with_consistency(Consistency::Each);
        for key in (0..KEYS).map(format_test_key) {
            keyspace.update(key.as_str(), |_| Some(value)).await.unwrap();
        }
    });
}

/// Asserts that a local read in each region returns `value` for every key.
fn assert_values(cluster: &Cluster, value: &str) {
    for via in [EU, US, AP] {
        let client = cluster.client(via);
        for key in (0..KEYS).map(format_test_key) {
            let values = get(cluster, &client, KEYSPACE, &key, None).unwrap();
            assert_eq!(values, [value.as_bytes().to_vec()], "{key} in {}", REGIONS[via]);
        }
    }
}

fn restart_at_new_address(cluster: &mut Cluster, index: usize) {
    assert!(cluster.nodes[index].stop().success());
    cluster.nodes[index].address = reserve_address();
    cluster.nodes[index].start();
    let (cluster, moved) = (&*cluster, &cluster.nodes[index]);
    for via in 0..REGIONS.len() {
        let client = cluster.client(via);
        eventually("the new address to be known", || {
            let members = fetch_layout_view(cluster, &client)?.members;
            members.iter().any(|it| it.address == moved.address).then_some(())
        });
        // This read fails unless the node can open a link to the new address.
        cluster.read_copy(via, &moved.name, b"absent");
    }
    wait_until_stable(cluster);
}

fn wipe_and_recover(cluster: &mut Cluster, index: usize) {
    let node = &mut cluster.nodes[index];
    assert!(node.stop().success());
    std::fs::remove_dir_all(node.data_dir.join("store")).unwrap();
    node.start();
    eventually("the wiped node to recover", || {
        node.log().contains("this node counts toward read quorums again").then_some(())
    });
    wait_until_stable(cluster);
}
