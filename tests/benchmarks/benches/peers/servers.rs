//! etcd and Redis Cluster on this machine: three servers each, on free ports of the loopback interface, in
//! temporary directories. They end with the value that started them.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tests::eventually;
use tests::process::free_address;

/// Processes of one store, with their files.
pub(crate) struct Servers {
    /// Where clients reach them.
    pub(crate) addresses: Vec<String>,
    processes: Vec<Child>,
    _dir: tempfile::TempDir,
}

impl Servers {
    /// Their process ids.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Child::id).collect()
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill(); // it may have ended by itself
            let _ = process.wait();
        }
    }
}

fn begin(command: &mut Command, log: &Path) -> Child {
    let log = std::fs::File::create(log).expect("a log file");
    let errors = log.try_clone().expect("a second handle of it");
    command.stdin(Stdio::null()).stdout(log).stderr(errors).spawn().expect("it starts")
}

/// Whether a program of this name is installed.
fn is_installed(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir: PathBuf| dir.join(name).is_file())
}

fn port(address: &str) -> &str {
    address.rsplit_once(':').expect("an address has a port").1
}

/// Three members, as they come; nothing where `etcd` is not installed.
pub(crate) fn etcd() -> Option<Servers> {
    if !is_installed("etcd") {
        return None;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    let members: Vec<(String, String)> = (0..3).map(|_| (free_address(), free_address())).collect();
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
        begin(&mut etcd, &dir.path().join(format!("e{i}.log")))
    };
    let processes = members.iter().enumerate().map(start).collect();
    let addresses = members.into_iter().map(|(client, _)| client).collect();
    Some(Servers { addresses, processes, _dir: dir })
}

/// Three masters with a replica each, every write synced to disk; nothing where Redis is not installed. The
/// masters' addresses come first, in the order of their slots.
pub(crate) fn redis() -> Option<Servers> {
    if !is_installed("redis-server") || !is_installed("redis-cli") {
        return None;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    let addresses: Vec<String> = (0..6).map(|_| free_address()).collect();
    let start = |address: &String| {
        let (port, bus) = (port(address), free_address());
        let home = dir.path().join(port);
        std::fs::create_dir(&home).expect("a directory");
        let mut redis = Command::new("redis-server");
        redis
            .args(["--bind", "127.0.0.1", "--port", port, "--cluster-enabled", "yes"])
            .args(["--cluster-port", self::port(&bus), "--save", "", "--appendonly", "yes"])
            .args(["--appendfsync", "always", "--dir"])
            .arg(&home);
        begin(&mut redis, &home.join("log"))
    };
    let processes = addresses.iter().map(start).collect();
    let servers = Servers { addresses, processes, _dir: dir };
    for address in &servers.addresses {
        eventually("redis to answer", || std::net::TcpStream::connect(address).ok());
    }
    let made = Command::new("redis-cli")
        .args(["--cluster", "create"])
        .args(&servers.addresses)
        .args(["--cluster-replicas", "1", "--cluster-yes"])
        .output()
        .expect("redis-cli starts");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stdout));
    std::thread::sleep(Duration::from_secs(3)); // replicas copy what there is: nothing tells of the end
    Some(servers)
}
