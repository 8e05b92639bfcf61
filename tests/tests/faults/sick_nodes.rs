//! Tests that a node that works too slowly is named by the tools and avoided by requests.

use kvd_client::Client;
use tests::eventually;
use tests::faults::{Delays, Shim};
use tests::http::send_request;
use tests::net::with_private_network;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output};

/// Starts a cluster in which n3's disk can be delayed.
fn start_with_shim(nodes: usize) -> (Cluster, Shim, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path());
    let cluster = Cluster::start_with(nodes, |node| {
        if node.name == "n3" {
            node.env = shim.adjustable_delays_env();
        }
    });
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    run_ok(cluster.kvctl(&["check", "--require", "healthy,no-ops", "--wait"]));
    (cluster, shim, dir)
}

pub(super) fn wait_for_status(cluster: &Cluster, via: usize, text: &str) -> String {
    eventually(&format!("the status to contain {text:?}"), || {
        let status = to_string_lossy(&run(cluster.kvctl_via(via, &["status"])).stdout);
        status.contains(text).then_some(status)
    })
}

fn is_safe_to_stop(cluster: &Cluster, via: usize, name: &str) -> bool {
    let rule = format!("safe-to-stop:{name}");
    run(cluster.kvctl_via(via, &["check", "--require", &rule])).status.success()
}

fn probe(cluster: &Cluster, node: usize, path: &str) -> u16 {
    send_request(&cluster.nodes[node].address, "GET", path, &[], b"").status
}

#[test(slow, needs(PRELOAD))]
fn slow_disk_is_named_and_avoided_until_it_recovers() {
    let (cluster, shim, _dir) = start_with_shim(4);
    shim.set_delays(Delays { sync_ms: 1500, ..Delays::default() });
    for via in 0..4 {
        assert!(wait_for_status(&cluster, via, "n3 has a slow disk").contains("DEGRADED"));
    }
    let shown = parse_json_output(&run_ok(cluster.kvctl(&["nodes", "show", "n3", "-o", "json"])));
    assert!(shown.to_string().contains(r#""sickness":"slow_disk""#), "{shown}");
    assert_eq!(probe(&cluster, 2, "/readyz"), 200);
    assert!(!is_safe_to_stop(&cluster, 0, "n2") && is_safe_to_stop(&cluster, 0, "n3"));
    let order = run(cluster.kvctl(&["nodes", "restart", "--all", "--dry-run", "-o", "tsv"]));
    let order = to_string_lossy(&order.stdout);
    assert!(order.find("n3").unwrap() < order.find("n1").unwrap(), "{order}");

    let library = cluster.block_on(Client::connect([&cluster.nodes[2].address])).unwrap();
    for node in library.cluster().ring().unwrap().local_nodes() {
        assert!(cluster.block_on(library.cluster().warm_up(node)));
    }
    for (number, keyspace) in (0..40).zip(["default", "locks"].into_iter().cycle()) {
        let key = format!("k{number}");
        let put = proto::v1::PutRequest {
            keyspace: keyspace.into(),
            key: key.clone().into(),
            ..Default::default()
        };
        let reply = cluster.block_on(cluster.client(number / 2 % 4).call(put, None)).unwrap();
        assert_ne!(reply.coordinator, "n3");
        let route = kvd_client::cluster::Route::Key { keyspace, key: key.as_bytes() };
        let link = cluster.block_on(library.cluster().select(route)).unwrap();
        assert_ne!(link.endpoint(), cluster.nodes[2].address);
    }
    // A quorum that needs the node still gets it.
    run_ok(cluster.kvctl(&["put", "k", "v", "--w", "3", "--timeout", "30s"]));
    shim.set_delays(Delays::default());
    wait_for_status(&cluster, 0, "OK");
}

#[test(long, needs(PRELOAD))]
fn node_with_a_hung_disk_is_down_but_serves_reads_and_can_be_stopped() {
    let (mut cluster, shim, _dir) = start_with_shim(3);
    run_ok(cluster.kvctl(&["put", "k", "v", "--w", "3"]));
    shim.set_delays(Delays::HUNG_DISK);
    for via in 0..2 {
        assert!(wait_for_status(&cluster, via, "n3 down").contains("n3 has a hung disk"));
    }
    assert_eq!(["/readyz", "/healthz"].map(|path| probe(&cluster, 2, path)), [503, 200]);
    assert!(!is_safe_to_stop(&cluster, 1, "n2") && is_safe_to_stop(&cluster, 1, "n3"));
    assert_eq!(run_ok(cluster.kvctl_via(0, &["get", "k", "--r", "3"])).trim_ascii(), b"v");
    run_ok(cluster.kvctl_via(2, &["put", "k", "w"]));

    cluster.nodes[2].may_fail = true;
    assert_eq!(cluster.nodes[2].stop().code(), Some(1));
    assert!(cluster.nodes[2].log().contains("the disk has stopped responding"));
    shim.set_delays(Delays::default());
    cluster.nodes[2].start();
    wait_for_status(&cluster, 0, "OK");
}

#[test(long, needs(PRELOAD))]
fn node_with_a_hung_disk_is_not_safe_to_stop_if_reads_need_it() {
    let (mut cluster, shim, _dir) = start_with_shim(3);
    run_ok(cluster.kvctl(&["put", "k", "v", "--w", "3"]));
    shim.set_delays(Delays::HUNG_DISK);
    wait_for_status(&cluster, 0, "n3 has a hung disk");
    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1"]);
    assert_eq!(run_ok(cluster.kvctl_via(0, &["get", "k"])).trim_ascii(), b"v");
    let check = run(cluster.kvctl_via(0, &["check", "--require", "safe-to-stop:n3"]));
    assert_exit_code(&check, 11);
    assert!(to_string_lossy(&check.stdout).contains("256 partitions would be below R or W"));
    assert_exit_code(&run(cluster.kvctl_via(0, &["nodes", "restart", "n3", "--dry-run"])), 11);
    shim.set_delays(Delays::default());
}

#[test]
fn nodes_stay_ready_for_a_keyspace_that_none_of_them_can_write() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "all", "--mode", "strict", "--w", "3"]));
    cluster.nodes[2].kill();
    wait_for_status(&cluster, 0, "n3 down");
    assert_eq!(probe(&cluster, 0, "/readyz?keyspace=all"), 200);
    cluster.nodes[1].kill();
    eventually("n1 to be unready", || {
        (probe(&cluster, 0, "/readyz?keyspace=all") == 503).then_some(())
    });
}

#[test(long, needs(NETWORK))]
fn cut_link_is_named_and_an_isolated_node_is_not_ready_for_a_keyspace() {
    with_private_network(|net| {
        let cluster = net.start_cluster(3);
        wait_for_status(&cluster, 1, "OK");
        assert_eq!(probe(&cluster, 2, "/readyz?keyspace=missing"), 503);
        net.cut(0, 2);
        wait_for_status(&cluster, 1, "the link between n1 and n3 is down");
        let safe = ["n1", "n2", "n3"].map(|name| is_safe_to_stop(&cluster, 1, name));
        assert_eq!(safe, [true, false, true]);
        assert_exit_code(&run(cluster.kvctl_via(1, &["check"])), 11);
        let ready = || [0, 1, 2].map(|node| probe(&cluster, node, "/readyz?keyspace=default"));
        assert_eq!(ready(), [200; 3]);
        net.cut(1, 2);
        eventually("n3 to be unready", || (ready() == [200, 200, 503]).then_some(()));
        assert_eq!(probe(&cluster, 2, "/readyz"), 200);
    });
}
