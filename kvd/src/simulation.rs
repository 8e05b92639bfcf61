//! Starts nodes inside a test process. A simulated node runs the same code as the daemon, on the
//! caller's runtime, with its disk and its connections supplied by the caller.

use crate::config::{Cli, Config};
use crate::server::{self, Services};
use clap::Parser;
use futures_util::FutureExt;
use kvd_cluster::node::Security;
use kvd_net::listener::ConnectionSource;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

pub use kvd_cluster::node::{Cluster, Node};
pub use kvd_cluster::observed::{
    Acknowledgement, CallFault, LayoutVote, Limit, PaxosVote, PeerCall, ReadVote, VotedCopy,
};
pub use kvd_cluster::replica::{ReplicaTarget, merge_remote};
pub use kvd_net::listener::Pipe;
pub use kvd_runtime::clock::{now_ms, random_u64};
pub use kvd_runtime::simulation::{Process, observe, set_observer};
pub use kvd_storage::disk::{Disk, DiskFile, DiskSpace};
pub use kvd_storage::observed::{Commit, Publication};
pub use kvd_storage::{record, wal};

/// The WAL segment size of a simulated node. It is small so that many nodes fit in memory.
const SEGMENT_BYTES: u64 = 256 * 1024;

/// The incoming connections of a simulated node, with their source addresses.
pub struct Ports {
    /// The port for gRPC, HTTP and peer links.
    pub main: mpsc::Receiver<(Pipe, SocketAddr)>,
    /// The Redis port.
    pub redis: mpsc::Receiver<(Pipe, SocketAddr)>,
}

/// The event that a node has restored its state, and has not yet started any task.
pub struct Recovery(pub Arc<Node>);

/// A node that has started to serve requests.
pub struct StartedNode {
    /// The node's state, for inspection.
    pub node: Arc<Node>,
    services: Services,
}

impl StartedNode {
    /// Runs the node until it exits. Completion of `shutdown` has the effect of `SIGTERM`.
    ///
    /// # Errors
    ///
    /// Fails if the daemon would exit with an error.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
        self.services.serve_until(shutdown.map(|()| "SIGTERM")).await?;
        server::close_store(&self.node).await
    }
}

/// Starts a node with the command-line flags `flags`, in the current [`Process`].
///
/// # Errors
///
/// Fails if the flags are invalid or the store cannot be opened.
pub async fn start_node(
    flags: &[String],
    disk: Arc<dyn Disk>,
    ports: Ports,
) -> anyhow::Result<StartedNode> {
    let arguments = std::iter::once("kvd").chain(flags.iter().map(String::as_str));
    let config = Config::resolve(Cli::try_parse_from(arguments)?.flags)?;
    let (directory, store) = server::open_store(&config, || Ok(disk), SEGMENT_BYTES)?;
    let (age, source) = (config.limits().age, Some(config.listen.0.ip()));
    let security = Security::new(None, Default::default(), None, directory.path(), age, source);
    let address = config.listen.0.to_string();
    let node = server::restore_node(&config, directory, store, address, security)?;
    observe(|| Recovery(Arc::clone(&node)));
    let runtime = Handle::current();
    let main = ConnectionSource::Pipes(ports.main);
    let mut services = server::start_services(&node, &config, main, &runtime).await?;
    services.serve_redis(&config, ConnectionSource::Pipes(ports.redis), &runtime);
    Ok(StartedNode { node, services })
}
