//! Starts local etcd and Redis clusters on free loopback ports, in temporary directories. The
//! processes are killed when their handle is dropped.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tests::eventually;
use tests::process::reserve_address;

/// The server processes of one store, and their data directory.
pub(crate) struct Servers {
    /// The client addresses of the servers.
    pub(crate) addresses: Vec<String>,
    processes: Vec<Child>,
    _dir: tempfile::TempDir,
}

impl Servers {
    /// Returns the servers' process IDs.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Child::id).collect()
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill(); // the process may already have exited
            let _ = process.wait();
        }
    }
}

fn spawn_logged(command: &mut Command, log: &Path) -> Child {
    let log = std::fs::File::create(log).expect("failed to create the log file");
    let errors = log.try_clone().expect("failed to duplicate the log file handle");
    command
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .spawn()
        .expect("failed to start the server")
}

/// Returns whether a program is in `PATH`.
fn is_installed(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir: PathBuf| dir.join(name).is_file())
}

fn extract_port(address: &str) -> &str {
    address.rsplit_once(':').expect("the address has no port").1
}

/// Starts three etcd members with default settings. Returns `None` if `etcd` is not installed.
pub(crate) fn start_etcd() -> Option<Servers> {
    if !is_installed("etcd") {
        eprintln!("skipping etcd, which is not installed");
        return None;
    }
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let members: Vec<(String, String)> =
        (0..3).map(|_| (reserve_address(), reserve_address())).collect();
    let all: Vec<String> =
        members.iter().enumerate().map(|(i, (_, peer))| format!("e{i}=http://{peer}")).collect();
    let start = |(i, (client, peer)): (usize, &(String, String))| {
        let (client, peer) = (format!("http://{client}"), format!("http://{peer}"));
        let mut etcd = Command::new("etcd");
        etcd.args(["--name", &format!("e{i}"), "--log-level", "error", "--data-dir"])
            .arg(dir.path().join(format!("e{i}")))
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &all.join(","), "--initial-cluster-state", "new"]);
        spawn_logged(&mut etcd, &dir.path().join(format!("e{i}.log")))
    };
    let processes = members.iter().enumerate().map(start).collect();
    let addresses = members.into_iter().map(|(client, _)| client).collect();
    Some(Servers { addresses, processes, _dir: dir })
}

/// Starts three Redis masters with one replica each, configured to sync every write to disk.
/// Returns `None` if Redis is not installed. The returned address list begins with the masters, in
/// hash slot order.
pub(crate) fn start_redis() -> Option<Servers> {
    if !is_installed("redis-server") || !is_installed("redis-cli") {
        eprintln!("skipping Redis Cluster, which is not installed");
        return None;
    }
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let addresses: Vec<String> = (0..6).map(|_| reserve_address()).collect();
    let start = |address: &String| {
        let (port, bus) = (extract_port(address), reserve_address());
        let home = dir.path().join(port);
        std::fs::create_dir(&home).expect("failed to create the Redis directory");
        let mut redis = Command::new("redis-server");
        redis
            .args(["--bind", "127.0.0.1", "--port", port, "--cluster-enabled", "yes"])
            .args(["--cluster-port", self::extract_port(&bus), "--save", "", "--appendonly", "yes"])
            .args(["--appendfsync", "always", "--dir"])
            .arg(&home);
        spawn_logged(&mut redis, &home.join("log"))
    };
    let processes = addresses.iter().map(start).collect();
    let servers = Servers { addresses, processes, _dir: dir };
    for address in &servers.addresses {
        eventually("Redis to accept connections", || std::net::TcpStream::connect(address).ok());
    }
    let made = Command::new("redis-cli")
        .args(["--cluster", "create"])
        .args(&servers.addresses)
        .args(["--cluster-replicas", "1", "--cluster-yes"])
        .output()
        .expect("failed to run redis-cli");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stdout));
    std::thread::sleep(Duration::from_secs(3)); // wait for the initial replica sync, whose end is not signalled
    Some(servers)
}
