//! Takes and restores snapshots of data directories, as a volume manager does.

use crate::eventually;
use crate::process::{Cluster, Node, run};
use crate::topology::fetch_record_counts;
use proto::v1::GetClusterRequest;
use rustix::process::Signal;
use std::fs;
use std::path::Path;

/// Takes an atomic snapshot of a running node. Returns a node, which has not been started, with the
/// snapshot as its data directory and a new address.
pub fn copy_node(cluster: &Cluster, position: usize) -> Node {
    let original = &cluster.nodes[position];
    let mut copy = Node::new(cluster.dir(), &format!("{}-copy", original.name));
    copy.env.clone_from(&original.env);
    original.signal(Signal::STOP);
    copy_dir(&original.data_dir, &copy.data_dir);
    original.signal(Signal::CONT);
    wait_until_peers_reach(cluster, &original.name);
    copy
}

/// Waits until every running node gets a response from the node called `name`. After a long pause,
/// its peers route requests elsewhere until it responds.
fn wait_until_peers_reach(cluster: &Cluster, name: &str) {
    for client in (0..cluster.nodes.len()).filter_map(|via| cluster.try_client(via)) {
        eventually(&format!("{name} to respond to a poll"), || {
            let request = GetClusterRequest { events_since: u64::MAX, ask: true };
            let view = cluster.block_on(client.admin().get_cluster(request)).ok()?.into_inner();
            view.nodes.iter().any(|node| node.name == name && node.silent.is_empty()).then_some(())
        });
    }
}

/// Kills `node`, and replaces its data directory with that of `snapshot`.
pub fn roll_back(node: &mut Node, snapshot: &Node) {
    node.kill();
    fs::remove_dir_all(&node.data_dir).expect("failed to remove the data directory");
    fs::rename(&snapshot.data_dir, &node.data_dir).expect("failed to restore the snapshot");
}

/// Collects tombstones until every node stores exactly `remaining` records.
pub fn collect_tombstones(cluster: &Cluster, remaining: u64) {
    let client = cluster.client(0);
    eventually("the tombstones to be collected", || {
        run(cluster.kvctl(&["gc", "run"]));
        fetch_record_counts(cluster, &client)?.values().all(|it| *it == remaining).then_some(())
    });
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("failed to create the directory");
    for entry in fs::read_dir(from).expect("failed to list the directory") {
        let entry = entry.expect("failed to list the directory");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("failed to copy a file");
        }
    }
}
