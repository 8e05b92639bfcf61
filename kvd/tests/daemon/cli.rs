//! Tests of the daemon's command line. Invalid input must produce one clear error and the correct
//! exit code.

use clap::CommandFactory;
use kvd::config::Cli;
use proto::client::Client;
use proto::v1::{ClusterView, GetClusterRequest};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::net::TcpSocket;

fn build_kvd_command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvd"));
    command.env_clear().args(args).stdin(Stdio::null());
    command
}

fn assert_kvd_fails(args: &[&str], code: i32, expected: &[&str]) {
    let Output { status, stdout, stderr } = build_kvd_command(args).output().expect("kvd starts");
    let stderr = String::from_utf8_lossy(&stderr);
    assert_eq!(status.code(), Some(code), "{args:?}: {stderr}");
    assert!(stdout.is_empty());
    for part in expected {
        assert!(stderr.contains(part), "{args:?}: {part:?} is not in: {stderr}");
    }
    assert!(!stderr.contains("panicked"), "{stderr}");
}

#[test]
fn config_check_and_show_work_without_starting_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    fs::write(&file, "cache_mib = 7\n").unwrap();
    let args_for = |expected: &str| {
        ["config", expected, "--config", file.to_str().unwrap()].map(str::to_owned)
    };
    let run = |expected: &str| {
        build_kvd_command(&[]).args(args_for(expected)).env("KVD_GC_AFTER", "1d").output().unwrap()
    };
    assert!(run("check").status.success());
    let shown = String::from_utf8(run("show").stdout).unwrap();
    let has = |key: &str, origin: &str| {
        shown.lines().any(|line| line.starts_with(key) && line.ends_with(&format!("# {origin}")))
    };
    assert!(has("cache_mib = 7 ", file.to_str().unwrap()), "{shown}");
    assert!(has("gc_after = \"1d\" ", "KVD_GC_AFTER"), "{shown}");
    assert!(has("listen = \"127.0.0.1:7400\" ", "default"), "{shown}");
    fs::write(&file, "cache_mib = 0\n").unwrap();
    assert_kvd_fails(
        &["config", "check", "--config", file.to_str().unwrap()],
        2,
        &["line 1", "cache_mib"],
    );
    assert_kvd_fails(
        &["config", "check", "--tls-ca", "a", "--tls-cert", "b", "--tls-key", "c"],
        1,
        &["c"],
    );
}

#[test]
fn systemd_is_notified_on_ready_and_on_stopping() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    assert_systemd_notifications(&UnixDatagram::bind(&path).unwrap(), path.as_os_str());
}

#[test]
#[cfg(all(target_os = "linux", not(feature = "portable")))]
fn systemd_is_notified_through_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt;
    let name = format!("kvd-test-{:016x}", kvd_runtime::clock::random_u64());
    let address = std::os::unix::net::SocketAddr::from_abstract_name(&name).unwrap();
    assert_systemd_notifications(
        &UnixDatagram::bind_addr(&address).unwrap(),
        format!("@{name}").as_ref(),
    );
}

/// Starts and stops a node with `NOTIFY_SOCKET` set to `name`, and asserts that it sends the
/// `READY` and `STOPPING` notifications.
fn assert_systemd_notifications(systemd: &UnixDatagram, name: &OsStr) {
    let dir = tempfile::tempdir().unwrap();
    systemd.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let (_port, address) = reserve_port();
    let data = dir.path().join("data");
    let mut node = build_kvd_command(&["--listen", &address, "--data-dir", data.to_str().unwrap()]);
    let mut node = node.env("NOTIFY_SOCKET", name).stderr(Stdio::null()).spawn().unwrap();
    let notification = || {
        let mut notification = [0; 64];
        let length = systemd.recv(&mut notification).unwrap();
        String::from_utf8_lossy(&notification[..length]).into_owned()
    };
    assert_eq!(notification(), "READY=1\n");
    assert!(std::net::TcpStream::connect(&address).is_ok());
    kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
    assert_eq!(notification(), "STOPPING=1\n");
    assert!(node.wait().unwrap().success());
}

/// Reserves a loopback port by binding a socket to it, and returns the socket and its address. The
/// socket does not listen, so a node can still bind the same address. While the socket is open, the
/// kernel does not hand out the port as an ephemeral port.
fn reserve_port() -> (TcpSocket, String) {
    let held = TcpSocket::new_v4().unwrap();
    held.set_reuseaddr(true).unwrap();
    held.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = held.local_addr().unwrap().to_string();
    (held, address)
}

#[test]
fn invalid_flag_is_a_usage_error() {
    assert_kvd_fails(&["--bogus"], 2, &["--bogus"]);
    assert_kvd_fails(&["--listen", "nowhere"], 2, &["nowhere", "IP:PORT"]);
    assert_kvd_fails(&["--cache-mib", "0"], 2, &["--cache-mib"]);
    assert_kvd_fails(&["dev", "--nodes", "0"], 2, &["--nodes"]);
    assert_kvd_fails(&["--log", "kvd=loudly"], 2, &["log filter"]);
}

#[test]
fn config_error_includes_file_line_and_key() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    fs::write(&file, "data_dir = \"x\"\nlissten = \"127.0.0.1:1\"\n").unwrap();
    assert_kvd_fails(&["--config", file.to_str().unwrap()], 2, &["kvd.toml", "line 2", "lissten"]);
    assert_kvd_fails(
        &["--config", "/nowhere/kvd.toml"],
        2,
        &["/nowhere/kvd.toml", "cannot read configuration file"],
    );
}

#[test]
fn unusable_file_or_path_in_the_configuration_is_a_configuration_error() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    assert!(
        build_kvd_command(&["certs", "dev", "--out", &path("")]).output().unwrap().status.success()
    );
    fs::write(path("text"), "not PEM or TOML").unwrap();
    let (_held, address) = reserve_port();
    for (flag, value, expected) in [
        ("--tls-cert", path("missing"), "cannot read"),
        ("--tls-cert", path("text"), "contains no PEM certificate"),
        ("--tls-key", path("n2-key.pem"), "does not match"),
        ("--tls-ca", path("missing"), "cannot read"),
        ("--tls-client-ca", path("missing"), "cannot read"),
        ("--access", path("missing"), "failed to read access file"),
        ("--access", path("text"), "invalid access file"),
        ("--data-dir", path("text"), "text"),
        ("--data-dir", path("text/data"), "text/data"),
        ("--metrics-listen", address.clone(), "must differ from --listen"),
    ] {
        let mut flags = BTreeMap::from([
            ("--listen", address.clone()),
            ("--data-dir", path("data")),
            ("--tls-ca", path("ca.pem")),
            ("--tls-cert", path("n1.pem")),
            ("--tls-key", path("n1-key.pem")),
        ]);
        flags.insert(flag, value);
        let args: Vec<&str> = flags.iter().flat_map(|(flag, value)| [*flag, value]).collect();
        assert_kvd_fails(&args, 2, &[expected]);
    }
}

#[test]
fn port_in_use_is_reported_and_no_data_directory_is_created() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let data = dir.path().join("data");
    let args = ["--listen", &address, "--data-dir", data.to_str().unwrap()];
    assert_kvd_fails(&args, 1, &["cannot listen on", &address, "--listen"]);
    assert!(!data.exists());
}

#[test]
fn directory_with_unrelated_files_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("photo.jpg"), "holiday").unwrap();
    let (_held, address) = reserve_port();
    let args = ["--listen", &address, "--data-dir", dir.path().to_str().unwrap()];
    assert_kvd_fails(&args, 2, &["is not a kvd data directory", "photo.jpg"]);
    assert_eq!(fs::read_to_string(dir.path().join("photo.jpg")).unwrap(), "holiday");
}

#[test]
fn locked_data_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let lock = fs::File::create(dir.path().join("LOCK")).unwrap();
    lock.lock().unwrap();
    let (_held, address) = reserve_port();
    let args = ["--listen", &address, "--data-dir", dir.path().to_str().unwrap()];
    assert_kvd_fails(&args, 1, &["is locked", "another kvd"]);
}

#[test]
fn data_directory_with_missing_database_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let facts = "format = 1\nuid = \"0000000000000000000000000000000a\"\n\
                 incarnation = \"0000000000000000000000000000000b\"\nstarts = 4\nborn = true\n";
    fs::write(dir.path().join("identity.toml"), facts).unwrap();
    fs::create_dir(dir.path().join("store")).unwrap();
    fs::write(dir.path().join("store/shard-1.redb"), "").unwrap();
    let (_held, address) = reserve_port();
    let args = ["--listen", &address, "--data-dir", dir.path().to_str().unwrap()];
    assert_kvd_fails(&args, 1, &["store/shard-0.redb is missing"]);
}

#[test]
fn empty_environment_variables_are_treated_as_unset() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("photo.jpg"), "holiday").unwrap();
    let command = Cli::command();
    let variables: Vec<_> = command.get_arguments().filter_map(|arg| arg.get_env()).collect();
    assert!(variables.len() > 20);
    let (_held, address) = reserve_port();
    let mut kvd =
        build_kvd_command(&["--listen", &address, "--data-dir", dir.path().to_str().unwrap()]);
    let refused = kvd.envs(variables.into_iter().map(|name| (name, ""))).output().unwrap();
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert!(
        stderr.contains("is not a kvd data directory"),
        "startup must reach the data directory check: {stderr}"
    );
}

// === Unwritable logs ===

/// A running `kvd` process whose standard error is redirected to a destination chosen by the test.
struct RunningDaemon {
    child: Child,
    address: String,
    runtime: tokio::runtime::Runtime,
    _held: (TcpSocket, TempDir),
}

impl RunningDaemon {
    fn start(log: impl Into<Stdio>, args: impl FnOnce(&Path, &str) -> Vec<String>) -> Self {
        let (dir, (held, address)) = (tempfile::tempdir().unwrap(), reserve_port());
        let args = args(&dir.path().join("data"), &address);
        let child = Command::new(env!("CARGO_BIN_EXE_kvd"))
            .env_clear()
            .env("KVD_LOG", "") // an empty filter must not disable logging
            .env("KVD_CACHE_MIB", "16")
            .args(args)
            .stdin(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Self { child, address, runtime, _held: (held, dir) }
    }

    fn start_node(log: impl Into<Stdio>) -> Self {
        Self::start(log, |data, address| {
            ["--listen", address, "--data-dir", data.to_str().unwrap()].map(str::to_owned).into()
        })
    }

    /// Polls the node's cluster view until it satisfies the predicate.
    fn wait_for_view(
        &self,
        expected: &str,
        predicate: impl Fn(&ClusterView) -> bool,
    ) -> ClusterView {
        let endpoint = [self.address.clone()];
        poll_until(expected, || {
            let view = self.runtime.block_on(async {
                let client = Client::connect(&endpoint, Duration::from_secs(1)).await.ok()?;
                let request = GetClusterRequest::default();
                let call = async { client.admin().get_cluster(request).await.ok() };
                tokio::time::timeout(Duration::from_secs(1), call).await.ok()?
            });
            view.map(tonic::Response::into_inner).filter(|view| predicate(view))
        })
    }

    fn send_signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Sends `signal` to the daemon, waits for it to exit and returns its exit code.
    fn stop(&mut self, signal: Signal) -> Option<i32> {
        self.send_signal(signal);
        poll_until("the process to exit", || self.child.try_wait().unwrap()).code()
    }
}

impl Drop for RunningDaemon {
    fn drop(&mut self) {
        let _ = self.child.kill(); // it may have exited already
        let _ = self.child.wait();
    }
}

fn poll_until<T>(expected: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < until, "timed out waiting for {expected}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Creates a named pipe by running the `mkfifo` command, because rustix has no equivalent function
/// on macOS.
fn mkfifo(path: &Path) {
    assert!(Command::new("mkfifo").arg(path).status().unwrap().success());
}

/// Opens a named pipe for non-blocking reads.
fn open_pipe_reader(path: &Path) -> File {
    let flags = OFlags::NONBLOCK.bits() as i32;
    File::options().read(true).custom_flags(flags).open(path).unwrap()
}

/// Opens a named pipe for writing and fills its buffer.
fn open_full_pipe(path: &Path) -> File {
    let mut writer = File::options().write(true).open(path).unwrap();
    let flags = fcntl_getfl(&writer).unwrap();
    fcntl_setfl(&writer, flags | OFlags::NONBLOCK).unwrap();
    while writer.write(&[b'.'; 4096]).is_ok() {}
    fcntl_setfl(&writer, flags).unwrap();
    writer
}

/// Reads from `reader` until the output contains one of `expected`.
fn wait_for_output(reader: &mut File, expected: &[&str]) {
    let mut output = Vec::new();
    poll_until(&expected.join(" or "), || {
        let _ = reader.read_to_end(&mut output); // no data may be available yet
        expected.iter().any(|it| String::from_utf8_lossy(&output).contains(it)).then_some(())
    });
}

#[test]
fn node_handles_signals_immediately_after_startup() {
    for signal in [Signal::TERM, Signal::INT, Signal::HUP].repeat(3) {
        let mut node = RunningDaemon::start_node(Stdio::piped());
        let mut log = BufReader::new(node.child.stderr.take().unwrap()).lines();
        assert!(log.any(|line| line.unwrap().contains(" listening ")));
        node.send_signal(signal);
        assert_eq!(node.stop(Signal::TERM), Some(0), "after {signal:?}");
    }
}

#[test]
fn node_logs_its_platform_implementation() {
    let is_linux = cfg!(all(target_os = "linux", not(feature = "portable")));
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut node = RunningDaemon::start_node(log.reopen().unwrap());
    let name = if is_linux { "linux" } else { "portable" };
    wait_for_output(&mut log.reopen().unwrap(), &[&format!("platform=\"{name}\"")]);
    node.wait_for_view("the node to serve", |_| true);
    assert_eq!(node.stop(Signal::TERM), Some(0));
}

#[test]
#[cfg(target_os = "linux")] // for /dev/full
fn node_keeps_running_when_its_log_is_unwritable() {
    let full = File::options().write(true).open("/dev/full").unwrap();
    let mut node = RunningDaemon::start_node(full);
    node.wait_for_view("a node with a log on a full disk", |view| {
        view.events.iter().any(|event| event.text.contains("log lines are being dropped: No space"))
    });
    assert_eq!(node.stop(Signal::TERM), Some(0));

    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("log");
    mkfifo(&pipe);
    let mut reader = open_pipe_reader(&pipe);
    let mut node = RunningDaemon::start_node(open_full_pipe(&pipe));
    node.wait_for_view("a node whose log pipe is full", |_| true);
    wait_for_output(&mut reader, &["listening"]);
    // The log reader disconnects and later reconnects.
    drop(reader);
    node.send_signal(Signal::HUP);
    node.wait_for_view("a node whose log pipe has no reader", |view| {
        view.events
            .iter()
            .any(|event| event.text.contains("log lines are being dropped: Broken pipe"))
    });
    // The event's own log line is dropped only if it is written before the reader returns.
    let warnings = ["line was dropped: Broken pipe", "lines were dropped: Broken pipe"];
    wait_for_output(&mut open_pipe_reader(&pipe), &warnings);
    assert_eq!(node.stop(Signal::TERM), Some(0));
}

#[test]
fn dev_cluster_stops_on_ctrl_c_when_its_output_is_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("log");
    mkfifo(&pipe);
    let _reader = open_pipe_reader(&pipe);
    let mut dev = RunningDaemon::start(open_full_pipe(&pipe), |data, address| {
        let port = address.rsplit_once(':').unwrap().1;
        ["dev", "--nodes", "1", "--base-port", port, "--dir", data.to_str().unwrap()]
            .map(str::to_owned)
            .into()
    });
    dev.wait_for_view("the cluster to be initialized", |view| !view.id.is_empty());
    assert_eq!(dev.stop(Signal::INT), Some(0));
}
