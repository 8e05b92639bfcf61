//! A simulated machine: its disk, its clock and the daemon that runs on it.

use crate::simulation::harness::disk::SimulatedDisk;
use crate::simulation::harness::network::Network;
use futures_util::FutureExt;
use kvd::simulation::{Node, Process, observe, start_node};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use tempfile::TempDir;
use tokio::sync::Notify;

/// A node's store, and the directory that holds its identity file.
pub(in crate::simulation) struct Storage {
    pub(in crate::simulation) disk: Arc<SimulatedDisk>,
    dir: PathBuf,
}

impl Storage {
    pub(in crate::simulation) fn new(parent: &Path) -> Self {
        Self { disk: Arc::default(), dir: TempDir::new_in(parent).unwrap().keep() }
    }

    /// Returns a copy of the state that would survive a power failure.
    pub(in crate::simulation) fn snapshot(&self) -> Self {
        let dir = Self::new(self.dir.parent().unwrap()).dir;
        std::fs::copy(self.dir.join("identity.toml"), dir.join("identity.toml")).unwrap();
        Self { disk: Arc::new(self.disk.after_crash()), dir }
    }
}

/// The event that a daemon is about to open this disk.
pub(in crate::simulation) struct DiskAttached(pub(in crate::simulation) Arc<SimulatedDisk>);

/// One run of the daemon.
#[derive(Clone)]
pub(in crate::simulation) struct Daemon {
    pub(in crate::simulation) node: Arc<Node>,
    pub(in crate::simulation) process: Process,
    terminate: Arc<Notify>,
    exit: Arc<OnceLock<anyhow::Result<()>>>,
}

pub(in crate::simulation) struct Machine {
    pub(in crate::simulation) address: SocketAddr,
    pub(in crate::simulation) storage: Storage,
    /// The daemon, from its start until [`Machine::crash`].
    pub(in crate::simulation) daemon: Option<Daemon>,
    clock_offset_ms: i64,
}

impl Daemon {
    /// Begins a graceful shutdown, like `SIGTERM`.
    pub(in crate::simulation) fn terminate(&self) {
        self.terminate.notify_one();
    }

    pub(in crate::simulation) fn exit_status(&self) -> Option<&anyhow::Result<()>> {
        self.exit.get()
    }
}

impl Machine {
    pub(in crate::simulation) fn new(address: SocketAddr, storage: Storage) -> Self {
        Self { address, storage, daemon: None, clock_offset_ms: 0 }
    }

    pub(in crate::simulation) async fn start(
        &mut self,
        process: Process,
        flags: &[String],
        network: Arc<Network>,
    ) {
        let (address, dir) = (self.address, self.storage.dir.to_str().unwrap());
        let own = ["--listen", &address.to_string(), "--data-dir", dir].map(String::from);
        let flags = [flags, &own].concat();
        let disk = Arc::clone(&self.storage.disk);
        let ports = network.listen(address.ip());
        process.set_clock_offset(self.clock_offset_ms);
        let starting = async move {
            observe(|| DiskAttached(Arc::clone(&disk)));
            start_node(&flags, disk, ports).await
        };
        let started = process.spawn(starting.boxed()).await.unwrap().unwrap();
        let node = Arc::clone(&started.node);
        let daemon = Daemon {
            node,
            process: process.clone(),
            terminate: Arc::default(),
            exit: Arc::default(),
        };
        self.daemon = Some(daemon.clone());
        process.spawn(Box::pin(async move {
            let status = started.run(daemon.terminate.notified()).await;
            daemon.exit.set(status).unwrap();
            daemon.process.kill();
            network.disconnect(address.ip());
        }));
    }

    /// Stops the daemon, if there is one, as a power failure would.
    pub(in crate::simulation) fn crash(&mut self, network: &Network) {
        let Some(daemon) = self.daemon.take() else { return };
        daemon.process.kill();
        network.disconnect(self.address.ip());
        // The daemon's destructors still write to the disk and lock the directory.
        self.storage = self.storage.snapshot();
    }

    pub(in crate::simulation) fn running(&self) -> Option<&Daemon> {
        self.daemon.as_ref().filter(|daemon| daemon.exit_status().is_none())
    }

    /// Sets the error of the wall clock, which persists across restarts.
    pub(in crate::simulation) fn set_clock_offset(&mut self, offset_ms: i64) {
        self.clock_offset_ms = offset_ms;
        self.daemon.iter().for_each(|daemon| daemon.process.set_clock_offset(offset_ms));
    }
}
