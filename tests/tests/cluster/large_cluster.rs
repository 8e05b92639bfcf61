//! Tests clusters that are large enough to use compact heartbeat messages and to propagate layout
//! updates through a tree of nodes.

use proto::v1::{ClusterView, GetClusterRequest, NodeState};
use rustix::process::Signal;
use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, Node, to_string_lossy};
use tests::topology::{
    apply_changes, assert_all_present, has_member, make_add_change, put_all, wait_until_all_up,
    wait_until_op_done, wait_until_settled,
};

const NODES: usize = 16;

/// Returns the sum of a counter over all nodes.
fn sum_counter(cluster: &Cluster, name: &str) -> u64 {
    let scrape = |node: &Node| {
        let page = send_request(&node.address, "GET", "/metrics", &[], b"").body;
        let page = to_string_lossy(&page);
        let value = page.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        value.trim().parse::<u64>().unwrap()
    };
    cluster.nodes.iter().map(scrape).sum()
}

fn fetch_view(cluster: &Cluster) -> ClusterView {
    let (client, request) = (cluster.client(0), GetClusterRequest::default());
    cluster.block_on(async { client.admin().get_cluster(request).await }).unwrap().into_inner()
}

#[test(slow)]
fn adding_a_node_takes_a_bounded_number_of_small_layout_exchanges_per_node() {
    let mut cluster = Cluster::start(NODES);
    wait_until_all_up(&cluster);
    put_all(&cluster, &cluster.client(0), "default", 200, "value");
    let spare = cluster.start_spare_node();
    let client = cluster.client(0);
    let op = apply_changes(&cluster, &client, vec![make_add_change(&cluster.nodes[spare], "", 0)]);
    wait_until_op_done(&cluster, &client, &op.id);
    wait_until_settled(&cluster, "the new node", |layout| has_member(layout, "n17"));
    let exchanges = sum_counter(&cluster, "kvd_layout_exchanges_total") / NODES as u64;
    let bytes = sum_counter(&cluster, "kvd_layout_exchange_bytes_total") / NODES as u64;
    println!("{exchanges} exchanges and {bytes} bytes per node");
    // Forwarding every update to every peer takes hundreds of exchanges and megabytes per node.
    assert!((1..=100).contains(&exchanges), "{exchanges} exchanges per node");
    assert!(bytes <= 100_000, "{bytes} bytes per node");
    assert_all_present(&cluster, "default", 200, "value", 2);
}

#[test(slow)]
fn status_is_complete_and_a_hung_node_is_detected_and_removed() {
    let mut cluster = Cluster::start(12);
    wait_until_all_up(&cluster);
    put_all(&cluster, &cluster.client(0), "default", 100, "value");
    // Heartbeats omit these details, so the node must have polled its peers.
    eventually("every node to report its view of every peer", || {
        let nodes = fetch_view(&cluster).nodes;
        let mut opinions = nodes.iter().flat_map(|node| &node.seen_by);
        let has_histograms = nodes
            .iter()
            .all(|node| node.stats.as_ref().is_some_and(|stats| stats.put_latency.is_some()));
        (has_histograms && opinions.clone().count() == 12 * 11 && opinions.all(|it| it.linked))
            .then_some(())
    });
    // Stop the root of the overlay tree, so that the other nodes must rebuild the tree.
    let nodes = fetch_view(&cluster).nodes;
    let root = &nodes.iter().min_by_key(|node| node.uid.clone()).unwrap().name;
    let mut hung = cluster.take_node(root);
    hung.signal(Signal::STOP);
    eventually("every other node to report the hung node as down", || {
        let node = fetch_view(&cluster).nodes.into_iter().find(|node| node.name == *root).unwrap();
        node.seen_by.iter().all(|opinion| opinion.state() == NodeState::Down).then_some(())
    });
    let removal = ["nodes", "remove", root, "--dead", "--force=data-loss", "--yes"];
    tests::process::run_ok(cluster.kvctl(&removal));
    wait_until_settled(&cluster, "no hung node", |layout| !has_member(layout, root));
    hung.kill();
    assert_all_present(&cluster, "default", 100, "value", 2);
}
