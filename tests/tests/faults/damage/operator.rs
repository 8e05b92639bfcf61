//! An operator who does only what the nodes' errors and the status advise.

use proto::v1::{GetClusterRequest, Level, RepairRequest, ScrubRequest, ScrubView, Verdict};
use std::process::Command;
use tests::eventually;
use tests::process::{Cluster, Node, binary_path, to_string_lossy};

/// The errors about missing, foreign or unreadable files, for which kvd exits with code 1.
const UNUSABLE_FILES: [&str; 5] = [
    "is missing or empty",
    "contains files from two nodes",
    "failed to open the store files",
    "has format version",
    "to recreate the file from the store",
];

/// Runs `kvd salvage` on a stopped node.
pub(super) fn salvage(node: &Node) {
    let mut command = Command::new(binary_path("kvd"));
    let output = command.args(["salvage", "--data-dir"]).arg(&node.data_dir).output().unwrap();
    let error = to_string_lossy(&output.stderr);
    let has_advice = UNUSABLE_FILES.iter().any(|message| error.contains(message));
    assert!(output.status.success() || output.status.code() == Some(2) || has_advice, "{error}");
}

/// Follows the advice of a node that has exited. No supervisor restarts a node, so any exit but one
/// that asks for an operator fails the test.
fn follow_advice(node: &mut Node) {
    let (status, log) = (node.exit_status().unwrap(), node.log());
    let error = log.lines().rfind(|line| line.starts_with("kvd: ")).unwrap_or_default();
    println!("{} exited: {error}", node.name);
    let is_unusable = UNUSABLE_FILES.iter().any(|message| error.contains(message));
    let expected = if is_unusable { 1 } else { 2 };
    assert_eq!(status.code(), Some(expected), "{} exited without advice", node.name);

    if error.contains("delete identity.toml") {
        std::fs::remove_file(node.data_dir.join("identity.toml")).unwrap();
        salvage(node);
    } else if error.contains("move store/ elsewhere") {
        std::fs::remove_dir_all(node.data_dir.join("store")).unwrap();
    } else {
        assert!(error.contains("kvd salvage"), "the error has no procedure");
        salvage(node);
    }
}

/// Starts a node, and intervenes as often as it asks for that.
pub(super) fn start(node: &mut Node) {
    for _ in 0..4 {
        if node.try_start() {
            return;
        }
        follow_advice(node);
    }
    panic!("the advice did not help {} to start", node.name);
}

/// Polls like [`eventually`], and meanwhile attends to the nodes that exit.
pub(super) fn attend_until<T>(
    cluster: &mut Cluster,
    description: &str,
    mut poll: impl FnMut(&Cluster) -> Option<T>,
) -> T {
    eventually(description, || {
        for node in &mut cluster.nodes {
            if node.exit_status().is_some() {
                follow_advice(node);
                start(node);
            }
        }
        poll(cluster)
    })
}

/// Returns the health summary, once all nodes are up, have delivered their hints and have no recovery in
/// progress.
pub(super) fn fetch_settled_status(cluster: &Cluster) -> Option<Verdict> {
    let request = GetClusterRequest { ask: true, ..Default::default() };
    let view =
        cluster.block_on(cluster.try_client(0)?.admin().get_cluster(request)).ok()?.into_inner();
    let is_settled = view.nodes.iter().all(|node| {
        node.state() == proto::v1::NodeState::Up
            && node.stats.as_ref().is_some_and(|stats| {
                !stats.lost_data && stats.hints.iter().all(|hints| hints.keys == 0)
            })
    });
    view.verdict.filter(|_| is_settled)
}

pub(super) fn is_ok(status: &Verdict) -> bool {
    status.level() == Level::Ok
}

/// Scrubs every node. A scrub that a restart or a recovery interrupts is repeated.
pub(super) fn scrub(cluster: &mut Cluster) -> Vec<ScrubView> {
    let call = |cluster: &Cluster, start| {
        let request = ScrubRequest { start, node: String::new() };
        Some(
            cluster
                .block_on(cluster.try_client(0)?.admin().scrub(request))
                .ok()?
                .into_inner()
                .nodes,
        )
    };
    let mut is_started = false;
    attend_until(cluster, "the scrubs to finish", |cluster| {
        if !is_started {
            fetch_settled_status(cluster)?;
            is_started = call(cluster, true)?.iter().all(|view| view.running);
            return None;
        }
        let views = call(cluster, false).filter(|views| views.iter().all(|view| !view.running))?;
        is_started = views
            .iter()
            .all(|view| view.ended_at_ms > 0 && !view.error.contains("still recovering"));
        is_started.then_some(views)
    })
}

/// Runs anti-entropy between all nodes, and returns whether it reported success.
pub(super) fn repair(cluster: &mut Cluster) -> bool {
    let call = |cluster: &Cluster, start| {
        let request = RepairRequest { start, node: String::new() };
        let nodes = cluster
            .block_on(cluster.try_client(0)?.admin().repair(request))
            .ok()?
            .into_inner()
            .nodes;
        Some(Vec::from_iter(nodes.into_iter().flat_map(|node| node.pairs)))
            .filter(|pairs| pairs.len() == 6)
    };
    let since_ms = tests::time::now_ms();
    let mut attempts = 0;
    attend_until(cluster, "anti-entropy to finish", |cluster| {
        let pairs = call(cluster, false)?;
        if pairs.iter().all(|pair| pair.matched_at_ms >= since_ms) {
            return Some(true);
        }
        if pairs.iter().all(|pair| !pair.running) {
            attempts += 1;
            call(cluster, true)?;
        }
        (attempts > 100).then_some(false)
    })
}
