//! The interface that real and simulated clusters share, so that the same helpers work on both.

use crate::eventually;
use proto::client::Client;
use proto::dial::Dial;
use proto::v1::{GetClusterRequest, NodeState};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// A client's view of a cluster. A `position` is an index into [`Self::active_nodes`].
pub trait TestCluster {
    /// Returns the name and address of each node that is expected to serve requests.
    fn active_nodes(&self) -> Vec<(String, String)>;

    /// Runs a future to completion on the cluster's runtime.
    fn block_on<T>(&self, work: impl Future<Output = T>) -> T;

    /// Returns the connection settings for clients.
    fn dial(&self) -> Dial;

    /// Returns the cluster's temporary directory.
    fn dir(&self) -> &Path;

    /// Connects to a node, and panics if the connection fails.
    fn client(&self, position: usize) -> Client {
        self.try_client(position).expect("failed to connect to the node")
    }

    /// Connects to a node, or returns `None` if the connection fails.
    fn try_client(&self, position: usize) -> Option<Client> {
        let (_, address) = self.active_nodes().into_iter().nth(position)?;
        self.block_on(Client::connect_by(&self.dial(), &[address], CLIENT_TIMEOUT)).ok()
    }

    /// Waits until a node reports exactly the nodes in `up` as up.
    fn wait_until_up(&self, position: usize, up: &[&str]) {
        let mut client = None;
        eventually(&format!("n{} to report {up:?} as up", position + 1), || {
            // Polling with kvctl would cost more CPU time than the nodes use.
            let connected = client.take().or_else(|| self.try_client(position))?;
            let request = GetClusterRequest { events_since: u64::MAX, ask: false };
            let view = self.block_on(async {
                tokio::time::timeout(CLIENT_TIMEOUT, connected.admin().get_cluster(request)).await
            });
            let nodes = view.ok()?.ok()?.into_inner().nodes;
            client = Some(connected);
            let seen = nodes.iter().filter(|node| node.state() == NodeState::Up);
            let seen: BTreeSet<&str> = seen.map(|node| node.name.as_str()).collect();
            (seen == up.iter().copied().collect()).then_some(())
        });
    }
}
