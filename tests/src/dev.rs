//! Runs `kvd dev`, optionally with regions.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use crate::eventually;
use crate::process::{Kvctl, binary_path, reserve_ports};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// A running `kvd dev` process. Dropping this value sends SIGINT to the process, which then stops
/// its nodes.
pub struct DevCluster {
    /// The `kvd dev` process.
    pub child: Child,
    log: PathBuf,
}

impl DevCluster {
    /// Runs `kvd dev` with `args` in `dir`, and waits until the cluster is up.
    pub fn start(dir: &Path, args: &[&str]) -> Self {
        let log = dir.join("dev.log");
        let child = Command::new(binary_path("kvd"))
            .current_dir(dir)
            .arg("dev")
            .args(args)
            .env_remove("KVD_DEVELOPER_MODE")
            .stdin(Stdio::null())
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .unwrap();
        let mut dev = Self { child, log };
        eventually("kvd dev to report that the cluster is up", || {
            assert!(dev.child.try_wait().unwrap().is_none(), "kvd dev exited: {}", dev.log());
            dev.log().contains("Ctrl-C stops all nodes").then_some(())
        });
        dev
    }

    /// Returns the messages that `kvd dev` has printed.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Sends SIGINT, like Ctrl-C, and returns the exit code.
    pub fn interrupt(&mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
        eventually("kvd dev to exit", || self.child.try_wait().unwrap()).code()
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|ended| ended.is_none()) {
            self.interrupt();
        }
        if std::thread::panicking() {
            eprintln!("--- log of kvd dev:\n{}", self.log());
        }
    }
}

/// The regions of a [`RegionCluster`].
pub const REGIONS: [&str; 3] = ["eu", "us", "ap"];

/// A `kvd dev` cluster with three nodes in each of the [`REGIONS`].
pub struct RegionCluster {
    _process: DevCluster,
    base_port: u16,
    dir: TempDir,
}

impl RegionCluster {
    /// Starts the cluster. `flags` are additional flags for `kvd dev`.
    pub fn start(flags: &[&str]) -> Self {
        let (dir, base_port) = (TempDir::new().unwrap(), reserve_ports(18));
        let (port, regions) = (base_port.to_string(), REGIONS.join(","));
        let args = ["--dir", "data", "--nodes", "9", "--regions", &regions, "--base-port", &port];
        Self { _process: DevCluster::start(dir.path(), &[&args, flags].concat()), base_port, dir }
    }

    /// Returns the client addresses of a region's nodes.
    pub fn addresses(&self, region: &str) -> Vec<String> {
        let index = REGIONS.iter().position(|it| *it == region).unwrap() as u16;
        (0..3)
            .map(|node| format!("127.0.{index}.1:{}", self.base_port + 3 * index + node))
            .collect()
    }

    /// Builds a `kvctl` command whose endpoints are the nodes of `region`.
    pub fn kvctl(&self, region: &str, args: &[&str]) -> Kvctl {
        Kvctl::new(self.dir(), &self.addresses(region).join(","), args)
    }

    /// Returns a directory that is deleted with the cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Cuts off the given regions from all others, and reconnects the rest.
    pub fn cut_off(&self, regions: &[&str]) {
        fs::write(self.dir().join("data/cut"), regions.join(",")).unwrap();
    }
}
