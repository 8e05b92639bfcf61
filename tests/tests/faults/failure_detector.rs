//! Tests failure detection when nodes crash, pause or cannot reach each other.

use proto::v1::{ClusterView, GetClusterRequest, NodeState, PutRequest};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tests::net;
use tests::process::{Cluster, run_ok, to_string_lossy};
use tests::{assert_throughout, eventually, try_three_times};

/// The time within which every node must report a failed node as down.
const DOWN_WITHIN: Duration = Duration::from_secs(5);

/// The time within which a node must stop sending requests to an unresponsive peer. This is the
/// failure detector's one-second limit plus a half-second margin for the test's polling.
const SKIPPED_WITHIN: Duration = Duration::from_millis(1_500);

/// The time within which every node must report a recovered node as up.
const UP_WITHIN: Duration = Duration::from_secs(3);

fn make_put_request(key: &str, w: u32) -> PutRequest {
    let (key, value) = (key.to_owned().into(), "v".into());
    PutRequest { key, value, w: Some(w), ..Default::default() }
}

/// Fetches the cluster status as seen by the node at index `via`.
fn fetch_cluster_view(cluster: &Cluster, via: usize) -> ClusterView {
    let client = cluster.client(via);
    let request = GetClusterRequest::default();
    let view = cluster.block_on(async { client.admin().get_cluster(request).await });
    view.unwrap().into_inner()
}

/// Returns whether the node at index `via` reports the node at index `subject` as being in `state`.
fn reports_state(cluster: &Cluster, via: usize, subject: usize, state: NodeState) -> bool {
    let name = &cluster.nodes[subject].name;
    fetch_cluster_view(cluster, via)
        .nodes
        .iter()
        .any(|node| node.name == *name && node.state() == state)
}

/// Waits until each node in `observers` reports each node in `subject`, other than itself, as being
/// in `state`. Returns the elapsed time.
fn wait_until_reported_in_state(
    cluster: &Cluster,
    observers: &[usize],
    subject: &[usize],
    state: NodeState,
) -> Duration {
    let since = Instant::now();
    for (via, subject) in list_distinct_pairs(observers, subject) {
        let description = format!("n{} to see n{} {}", via + 1, subject + 1, state.as_str_name());
        eventually(&description, || reports_state(cluster, via, subject, state).then_some(()));
    }
    since.elapsed()
}

/// Returns the Cartesian product of `observers` and `subject`, excluding pairs of a node with
/// itself.
fn list_distinct_pairs(observers: &[usize], subject: &[usize]) -> Vec<(usize, usize)> {
    let all = observers.iter().flat_map(|via| subject.iter().map(move |subject| (*via, *subject)));
    all.filter(|(via, subject)| via != subject).collect()
}

/// Counts, for each (observer, subject) pair of nodes, the up and down events that the observer has
/// recorded for the subject.
fn count_state_changes(cluster: &Cluster) -> Vec<((usize, usize), usize)> {
    let all: Vec<usize> = (0..cluster.nodes.len()).collect();
    let changes = list_distinct_pairs(&all, &all).into_iter().map(|(via, subject)| {
        let events = fetch_cluster_view(cluster, via).events;
        let (up, down) = (format!("n{} up", subject + 1), format!("n{} down: ", subject + 1));
        let about_it = events.iter().filter(|e| e.text == up || e.text.starts_with(&down));
        ((via, subject), about_it.count())
    });
    changes.collect()
}

/// Returns an error if `took` reaches or exceeds `limit`.
fn check_time_limit(description: &str, took: Duration, limit: Duration) -> Result<(), String> {
    if took < limit { Ok(()) } else { Err(format!("{description} after {took:?}")) }
}

/// Checks that each pair of nodes has recorded the `expected` number of state changes since the
/// snapshot `before`.
fn check_state_changes(
    cluster: &Cluster,
    before: &[((usize, usize), usize)],
    expected: impl Fn((usize, usize)) -> Option<usize>,
) -> Result<(), String> {
    for ((pair, before), (_, after)) in before.iter().zip(count_state_changes(cluster)) {
        let Some(expected) = expected(*pair) else { continue };
        if after - before != expected {
            let (via, subject) = (pair.0 + 1, pair.1 + 1);
            let times = after - before;
            return Err(format!("n{via} changed the state of n{subject} {times} times"));
        }
    }
    Ok(())
}

/// Asserts that no node has changed its liveness state for any peer more than once since the
/// snapshot `before`.
fn assert_no_flapping(cluster: &Cluster, before: &[((usize, usize), usize)]) {
    for ((pair, before), (_, after)) in before.iter().zip(count_state_changes(cluster)) {
        let (via, subject) = (pair.0 + 1, pair.1 + 1);
        let changes = after - before;
        eprintln!("n{via} changed the state of n{subject} {changes} times");
        assert!(changes <= 1, "n{via} changed the state of n{subject} {changes} times");
    }
}

/// Runs `kvctl nodes show` for the node `name` against the node at index `via`, and returns the
/// parsed output.
fn show_node(cluster: &Cluster, via: usize, name: &str) -> Value {
    let shown = run_ok(cluster.kvctl_via(via, &["nodes", "show", name, "-o", "json"]));
    serde_json::from_slice::<Value>(&shown).unwrap()["data"].clone()
}

/// Waits until the peers of node `name` report the `expected` liveness states for it. Polls `kvctl
/// nodes show` on the node at index `via`.
fn wait_for_views(cluster: &Cluster, via: usize, name: &str, expected: &Value) {
    let mut last = Value::Null;
    eventually(&format!("n{} to show {name} as {expected}", via + 1), || {
        let views = show_node(cluster, via, name)["views"].clone();
        if views != last {
            eprintln!("n{} shows {name} as {views}", via + 1);
            last = views;
        }
        (last == *expected).then_some(())
    });
}

#[test]
fn killed_node_is_reported_down_within_5_s_and_up_after_restart() {
    let mut cluster = Cluster::start(3);
    wait_until_reported_in_state(&cluster, &[0, 1, 2], &[0, 1, 2], NodeState::Up);
    try_three_times("timely detection of a crash and a restart", || {
        let before = count_state_changes(&cluster);
        cluster.nodes[2].kill();
        let took = wait_until_reported_in_state(&cluster, &[0, 1], &[2], NodeState::Down);
        let down = json!({
            "up": [], "suspect": [], "down": ["n1", "n2"], "unknown": [], "unlinked": ["n1", "n2"],
        });
        wait_for_views(&cluster, 0, "n3", &down);
        // A dead node reports no view, so it is listed as unknown instead of agreeing.
        let mute = json!({
            "up": ["n2"], "suspect": [], "down": [], "unknown": ["n3"], "unlinked": [],
        });
        for via in [0, 1] {
            wait_for_views(&cluster, via, "n1", &mute);
        }
        let table = to_string_lossy(&run_ok(cluster.kvctl_via(0, &["nodes", "show", "n1"])));
        assert!(table.contains("up n2 · unknown n3"), "{table}");

        cluster.nodes[2].start();
        let back = wait_until_reported_in_state(&cluster, &[0, 1, 2], &[0, 1, 2], NodeState::Up);
        eprintln!("killed: reported down after {took:?}, reported up {back:?} after the restart");
        check_time_limit("down", took, DOWN_WITHIN)?;
        check_time_limit("up", back, UP_WITHIN)?;
        check_state_changes(&cluster, &before, |pair| match pair {
            (2, _) => None, // its events were lost in the restart
            (_, 2) => Some(2),
            _ => Some(0),
        })
    });
}

#[test]
fn paused_node_is_reported_down_within_5_s_and_up_after_resuming() {
    let cluster = Cluster::start(3);
    wait_until_reported_in_state(&cluster, &[0, 1, 2], &[0, 1, 2], NodeState::Up);
    let client = cluster.client(0);
    try_three_times("timely detection of a pause and a resume", || {
        let before = count_state_changes(&cluster);
        cluster.nodes[1].signal(Signal::STOP);
        let since = Instant::now();
        // Requests do not wait for the failure detector: n2 is skipped as soon as it fails to
        // respond to one.
        let linked = || {
            cluster.block_on(async { client.kv().put(make_put_request("k", 2)).await }).unwrap();
            let nodes = fetch_cluster_view(&cluster, 0).nodes;
            let n2 = nodes.into_iter().find(|node| node.name == "n2").unwrap();
            n2.seen_by.iter().any(|observation| observation.node == "n1" && observation.linked)
        };
        eventually("n1 to skip n2", || (!linked()).then_some(()));
        let passed_over = since.elapsed();
        wait_until_reported_in_state(&cluster, &[0, 2], &[1], NodeState::Down);
        let took = since.elapsed();
        cluster.nodes[1].signal(Signal::CONT);
        let back = wait_until_reported_in_state(&cluster, &[0, 1, 2], &[0, 1, 2], NodeState::Up);
        eprintln!("paused: skipped after {passed_over:?}, down after {took:?}, up after {back:?}");
        check_time_limit("skipped", passed_over, SKIPPED_WITHIN)?;
        check_time_limit("down", took, DOWN_WITHIN)?;
        check_time_limit("up", back, UP_WITHIN)?;
        // The paused node does not suspect its peers because of the heartbeats that it missed.
        check_state_changes(&cluster, &before, |(via, _)| (via == 1).then_some(0))
    });
}

#[test(needs(NETWORK))]
fn node_unreachable_from_one_peer_stays_up_and_writes_succeed() {
    net::with_private_network(|net| {
        let cluster = net.start_cluster(3);
        wait_until_reported_in_state(&cluster, &[0, 1, 2], &[0, 1, 2], NodeState::Up);
        let before = count_state_changes(&cluster);
        let clients = [0, 1, 2].map(|via| cluster.client(via));
        net.cut_one_way(0, 1);
        let mut written = 0;
        assert_throughout(Duration::from_secs(15), || {
            for (via, client) in clients.iter().enumerate() {
                let put = make_put_request(&format!("k{written}"), 2);
                let done = cluster.block_on(async { client.kv().put(put).await });
                done.unwrap_or_else(|status| panic!("through n{}: {status}", via + 1));
                written += 1;
            }
        });
        eprintln!("{written} writes succeeded");
        assert_no_flapping(&cluster, &before);
        for (via, subject) in [(0, "n2"), (1, "n1")] {
            let (me, shown) = (&cluster.nodes[via].name, show_node(&cluster, via, subject));
            assert_eq!(shown["state"], "up");
            let why = shown["why"].as_str().unwrap();
            assert!(why.starts_with(&format!("{me} has no connection to it: ")), "{why}");
            assert!(shown["views"]["unlinked"].as_array().unwrap().contains(&json!(me)));
        }
        let status = to_string_lossy(&run_ok(cluster.kvctl_via(2, &["status"])));
        assert!(status.contains("some nodes cannot reach n2: up n1 (no link) n3"), "{status}");
        net.heal();
        let linked = json!({
            "up": ["n1", "n3"], "suspect": [], "down": [], "unknown": [], "unlinked": [],
        });
        wait_for_views(&cluster, 0, "n2", &linked);
    });
}

#[test(needs(NETWORK))]
fn indirectly_reachable_node_is_reported_down_when_its_last_witness_fails() {
    net::with_private_network(|net| {
        let mut cluster = net.start_cluster(3);
        try_three_times("timely detection of the failure", || {
            wait_until_reported_in_state(&cluster, &[0, 1, 2], &[0, 1, 2], NodeState::Up);
            net.cut(0, 1);
            let vouched_for = json!({
                "up": ["n1", "n3"], "suspect": [], "down": [], "unknown": [], "unlinked": ["n1"],
            });
            wait_for_views(&cluster, 2, "n2", &vouched_for);
            cluster.nodes[2].kill();
            let took = wait_until_reported_in_state(&cluster, &[0, 1], &[0, 1, 2], NodeState::Down);
            eprintln!("last witness killed: both nodes reported down after {took:?}");
            net.heal();
            cluster.nodes[2].start();
            check_time_limit("down", took, DOWN_WITHIN)
        });
    });
}

#[test(long, needs(NETWORK))]
fn no_node_is_reported_down_at_20_percent_packet_loss() {
    net::with_private_network(|net| {
        let cluster = net.start_cluster(3);
        wait_until_reported_in_state(&cluster, &[0, 1, 2], &[0, 1, 2], NodeState::Up);
        let before = count_state_changes(&cluster);
        net.set_packet_loss(20);
        assert_throughout(Duration::from_secs(20), || {
            for (via, subject) in list_distinct_pairs(&[0, 1, 2], &[0, 1, 2]) {
                assert!(
                    !reports_state(&cluster, via, subject, NodeState::Down),
                    "n{} reports n{} as down",
                    via + 1,
                    subject + 1
                );
            }
        });
        assert_no_flapping(&cluster, &before);
    });
}

#[test(needs(NETWORK))]
fn cluster_recovers_promptly_after_a_partition_heals() {
    net::with_private_network(|net| {
        let cluster = net.start_cluster(4);
        let (one, other, all) = ([0, 1], [2, 3], [0, 1, 2, 3]);
        wait_until_reported_in_state(&cluster, &all, &all, NodeState::Up);
        for round in ["first", "second"] {
            try_three_times("timely recovery from a partition", || {
                net.split(&one, &other);
                let since = Instant::now();
                wait_until_reported_in_state(&cluster, &one, &other, NodeState::Down);
                wait_until_reported_in_state(&cluster, &other, &one, NodeState::Down);
                let took = since.elapsed();
                let friends = [(0, 1), (1, 0), (2, 3), (3, 2)];
                let whole =
                    friends.iter().all(|(a, b)| reports_state(&cluster, *a, *b, NodeState::Up));
                net.heal();
                let back = wait_until_reported_in_state(&cluster, &all, &all, NodeState::Up);
                eprintln!("{round} partition: down after {took:?}, up {back:?} after healing");
                if !whole {
                    return Err("nodes on the same side reported each other as down".into());
                }
                check_time_limit("up", back, UP_WITHIN)
            });
        }
        // Indirect liveness reports still work: other nodes vouch for a node that one peer cannot
        // reach.
        let before = count_state_changes(&cluster);
        net.cut(0, 2);
        assert_throughout(Duration::from_secs(5), || {
            assert!(
                reports_state(&cluster, 0, 2, NodeState::Up)
                    && reports_state(&cluster, 2, 0, NodeState::Up)
            );
        });
        assert_no_flapping(&cluster, &before);
    });
}

#[test(needs(NETWORK))]
fn two_node_cluster_detects_failures_by_direct_observation() {
    net::with_private_network(|net| {
        let cluster = net.start_cluster(2);
        wait_until_reported_in_state(&cluster, &[0, 1], &[0, 1], NodeState::Up);
        try_three_times("timely detection of a cut link and its recovery", || {
            let before = count_state_changes(&cluster);
            net.cut(0, 1);
            let took = wait_until_reported_in_state(&cluster, &[0, 1], &[0, 1], NodeState::Down);
            net.heal();
            let back = wait_until_reported_in_state(&cluster, &[0, 1], &[0, 1], NodeState::Up);
            eprintln!("two nodes: down after {took:?}, up {back:?} after healing");
            check_time_limit("down", took, DOWN_WITHIN)?;
            check_time_limit("up", back, UP_WITHIN)?;
            check_state_changes(&cluster, &before, |_| Some(2))
        });
    });
}
