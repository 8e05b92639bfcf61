//! Starts nodes inside a test process. A simulated node runs the same code as the daemon, on the
//! caller's runtime, with its disk and its connections supplied by the caller.

use crate::config::{Cli, Config};
use crate::server;
use clap::Parser;
use kvd_cluster::node::Security;
use kvd_net::listener::ConnectionSource;
use kvd_runtime::clock;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

pub use kvd_cluster::node::Node;
pub use kvd_net::listener::Pipe;
pub use kvd_runtime::clock::now_ms;
pub use kvd_storage::disk::{Disk, DiskFile};

/// The WAL segment size of a simulated node. It is small so that many nodes fit in memory.
const SEGMENT_BYTES: u64 = 256 * 1024;

/// Starts a node with the command-line flags `flags`. The node runs until its `stop` token is
/// cancelled. It serves the connections from `pipes` instead of binding its listen address.
///
/// # Errors
///
/// Fails if the flags are invalid or the store cannot be opened.
pub async fn start_node(
    flags: &[String],
    disk: Arc<dyn Disk>,
    pipes: mpsc::Receiver<(Pipe, SocketAddr)>,
) -> anyhow::Result<Arc<Node>> {
    clock::simulate_wall_clock();
    let arguments = std::iter::once("kvd").chain(flags.iter().map(String::as_str));
    let config = Config::resolve(Cli::try_parse_from(arguments)?.flags)?;
    let (directory, store) = server::open_store(&config, || Ok(disk), SEGMENT_BYTES)?;
    let (age, source) = (config.limits.age, Some(config.listen.ip()));
    let security = Security::new(None, Default::default(), directory.path(), age, source);
    let address = config.listen.to_string();
    let node = server::restore_node(&config, (directory, store), address, security)?;
    server::start_services(&node, &config, ConnectionSource::Pipes(pipes), &Handle::current())
        .await?;
    Ok(node)
}
