//! Runs `kvd` and `kvctl` as child processes. Each `kvd` node listens on a loopback address and has
//! its own data directory.

use crate::cluster::TestCluster;
use crate::{eventually, random_bytes};
use parking_lot::Mutex;
use proto::client::Client;
use proto::dial::Dial;
use proto::error::detail;
use proto::tls::{ClientFiles, ClientTls};
use proto::v1::{ErrorCode, ReadCopyReply, ReadCopyRequest};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use std::fs::{self, File};
use std::io::Write;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};

/// Returns the path of a workspace binary from the same build as the running test.
///
/// # Panics
/// Panics if the binary has not been built. `cargo test --workspace` builds all binaries.
pub fn binary_path(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("failed to locate the test executable");
    let build_dir = test.ancestors().find(|dir| dir.ends_with("build"));
    let profile_dir = build_dir
        .and_then(Path::parent)
        .expect("the test executable must be under target/PROFILE/build");
    let path = profile_dir.join(name);
    assert!(path.exists(), "{} is not built: run cargo test --workspace", path.display());
    path
}

/// A `kvd` node, whose process may be running or stopped.
pub struct Node {
    /// The node name, such as `n1`.
    pub name: String,
    /// The listen address.
    pub address: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The disk usage, in percent, above which the node rejects puts. The default of 101 disables
    /// the check, because the test machine's disk may be nearly full.
    pub disk_full_percent: u8,
    /// The size of the database page cache, in MiB. It is small because tests run many nodes.
    pub cache_mib: u32,
    /// Additional environment variables, for configuration and fault injection.
    pub env: Vec<(&'static str, String)>,
    /// The executable to run instead of this build's `kvd`.
    pub program: Option<PathBuf>,
    /// Whether the test intentionally makes the node panic or exit. If false, a panic or an
    /// unexpected exit fails the test.
    pub may_fail: bool,
    log: PathBuf,
    child: Option<Child>,
    /// Whether the exit of the node's current process is expected because the test explicitly
    /// waited for it.
    is_exit_expected: bool,
    unexpected_exit: Option<ExitStatus>,
}

impl Node {
    /// Creates a node on a free port, without starting it.
    pub fn new(dir: &Path, name: &str) -> Self {
        Self {
            name: name.into(),
            address: reserve_address(),
            data_dir: dir.join(name),
            disk_full_percent: 101,
            cache_mib: 16,
            env: Vec::new(),
            program: None,
            log: dir.join(format!("{name}.log")),
            may_fail: false,
            child: None,
            is_exit_expected: false,
            unexpected_exit: None,
        }
    }

    /// Enables TLS, using the node's own certificate from the directory `certs`. The certificate
    /// file is named after the node.
    pub fn enable_tls(&mut self, certs: &Path) {
        let own = client_tls_files(certs, &self.name);
        self.env.retain(|(name, _)| !name.starts_with("KVD_TLS_"));
        let files = [("KVD_TLS_CA", own.ca), ("KVD_TLS_CERT", own.cert), ("KVD_TLS_KEY", own.key)];
        let path = |file: Option<PathBuf>| {
            file.expect("the CA, certificate and key paths must all be set").display().to_string()
        };
        self.env.extend(files.map(|(name, file)| (name, path(file))));
    }

    /// Starts the process and waits until it accepts connections.
    pub fn start(&mut self) {
        loop {
            match self.try_start() {
                true => return,
                // Another process took the port after it was reserved.
                false if self.log().contains("cannot listen") && !self.data_dir.exists() => {
                    self.address = reserve_address();
                }
                false => panic!("{} did not start:\n{}", self.name, self.log()),
            }
        }
    }

    /// Starts the node's process and waits until it has opened its store and accepts connections.
    /// Returns `false` if the process exits during startup.
    pub fn try_start(&mut self) -> bool {
        let log_offset = self.log().len();
        self.spawn();
        eventually(&format!("{} to accept connections", self.name), || {
            if self.exit_status().is_some() {
                self.is_exit_expected = true;
                return Some(false);
            }
            // The node binds its port before it opens its store.
            let is_open = has_listening_message(&self.log()[log_offset..]);
            (is_open && std::net::TcpStream::connect(&self.address).is_ok()).then_some(true)
        })
    }

    /// Starts a node that is expected to exit, such as a removed one, and returns its exit status.
    /// Unlike [`Self::start`], this does not require that the node is ever seen listening.
    pub fn run_until_exit(&mut self) -> ExitStatus {
        self.spawn();
        self.wait_for_exit()
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) {
        assert!(
            self.child.is_none() || self.exit_status().is_some(),
            "{} is already running",
            self.name
        );
        self.record_exit();
        self.is_exit_expected = false;
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .expect("failed to open the log file");
        // Tests assume the admission limits of a small machine, which grow beyond eight cores.
        let is_large_machine =
            std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 8);
        let is_limited =
            is_large_machine && self.program.is_none() && std::env::var_os("KVD_THREADS").is_none();
        let child = Command::new(self.program.clone().unwrap_or_else(|| binary_path("kvd")))
            .args(["--listen", &self.address, "--log", "kvd=debug,info"])
            .arg("--data-dir")
            .arg(&self.data_dir)
            .args(["--cache-mib", &self.cache_mib.to_string()])
            .env("KVD_DISK_FULL_PERCENT", self.disk_full_percent.to_string())
            .envs(is_limited.then_some(("KVD_THREADS", "8")))
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        self.child = Some(child.expect("failed to start kvd"));
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.record_exit();
        if let Some(mut child) = self.child.take() {
            child.kill().expect("failed to kill the node");
            child.wait().expect("failed to wait for the killed node");
        }
    }

    /// Sends SIGTERM and returns the exit status.
    pub fn stop(&mut self) -> ExitStatus {
        self.record_exit();
        self.signal(Signal::TERM);
        let mut child = self.child.take().expect("the node is not running");
        eventually(&format!("{} to stop", self.name), || {
            child.try_wait().expect("failed to poll the node")
        })
    }

    /// Sends a signal. For SIGSTOP, waits until the process has stopped, because its threads can
    /// serve further requests before the signal takes effect.
    pub fn signal(&self, signal: Signal) {
        let child = self.child.as_ref().expect("the node is not running");
        kill_process(Pid::from_child(child), signal).expect("failed to signal the node");
        if signal == Signal::STOP {
            let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            let wait = || waitid(WaitId::Pid(Pid::from_child(child)), options);
            rustix::io::retry_on_intr(wait).expect("failed to wait for the node to stop");
        }
    }

    /// Returns the exit status if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().expect("failed to poll the node")
    }

    /// Waits for the process to exit on its own.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        self.is_exit_expected = true;
        eventually(&format!("{} to exit", self.name), || self.exit_status())
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the node is not running").id()
    }

    /// Returns the node's complete log.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Describes any panic or unexpected exit of this node, including failures of earlier processes
    /// if the node was restarted. Returns `None` if there were no failures.
    pub fn describe_failure(&mut self) -> Option<String> {
        self.record_exit();
        let log = self.log();
        let panic = log.lines().find(|line| line.contains("panicked")).map(str::to_owned);
        let exit = self.unexpected_exit.map(|status| format!("exited unexpectedly ({status})"));
        panic
            .or(exit)
            .filter(|_| !self.may_fail)
            .map(|description| format!("{}: {description}", self.name))
    }

    /// Records the exit status if the process has exited unexpectedly. Exit code 0 is always
    /// accepted, because a node exits on its own when it is removed from its cluster.
    fn record_exit(&mut self) {
        let failed =
            self.exit_status().filter(|status| !status.success() && !self.is_exit_expected);
        self.unexpected_exit = self.unexpected_exit.or(failed);
    }
}

/// Returns whether `log` contains the message that a node logs when it starts listening.
pub fn has_listening_message(log: &str) -> bool {
    log.contains(" listening ")
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if let Some(failure) = self.describe_failure().filter(|_| !std::thread::panicking()) {
            panic!("{failure}\n{}", self.log());
        }
    }
}

/// Starts the nodes concurrently, and waits until all of them accept connections.
pub fn start_all(nodes: &mut [Node]) {
    std::thread::scope(|scope| nodes.iter_mut().for_each(|node| _ = scope.spawn(|| node.start())));
}

/// A test cluster. Its data and logs are kept if the test fails.
pub struct Cluster {
    /// The nodes in order: `nodes[0]` is n1.
    pub nodes: Vec<Node>,
    /// The TLS files for clients. They are unset unless the cluster uses TLS.
    pub files: ClientFiles,
    dir: Option<tempfile::TempDir>,
    runtime: tokio::runtime::Runtime,
}

impl Cluster {
    /// Starts `count` nodes and forms a cluster with `kvctl cluster init`.
    pub fn start(count: usize) -> Self {
        Self::start_with(count, |_| {})
    }

    /// Starts `count` nodes and forms a cluster. Calls `prepare` to configure each node before it
    /// is started.
    pub fn start_with(count: usize, prepare: impl FnMut(&mut Node)) -> Self {
        Self::start_blank_with(count, prepare).init()
    }

    /// Like [`Self::start_with`], but enables TLS with certificates from `kvd certs dev`.
    pub fn start_tls_with(count: usize, prepare: impl FnMut(&mut Node)) -> Self {
        Self::start_blank_tls_with(count, prepare).init()
    }

    /// Like [`Self::start_with`], but starts one node for each entry of `regions`.
    pub fn start_in_regions(regions: &[&str], prepare: impl FnMut(&mut Node)) -> Self {
        Self::start_blank_with(regions.len(), prepare).init_with(&["--region", &regions.join(",")])
    }

    /// Forms a cluster from the running nodes.
    pub fn init(self) -> Self {
        self.init_with(&[])
    }

    /// Like [`Self::init`], but passes additional `flags` to `kvctl cluster init`.
    pub fn init_with(self, flags: &[&str]) -> Self {
        let cluster = self;
        let members: Vec<String> =
            cluster.nodes.iter().map(|node| format!("{}={}", node.name, node.address)).collect();
        let init =
            cluster.kvctl(&[&["cluster", "init", "--name", "test", "--yes"], flags].concat());
        let done = run(init.with_args(&members));
        assert!(done.status.success(), "{}", to_string_lossy(&done.stderr));
        cluster
    }

    /// Starts `count` nodes without forming a cluster.
    pub fn start_blank(count: usize) -> Self {
        Self::start_blank_with(count, |_| {})
    }

    /// Starts `count` nodes without forming a cluster. Calls `prepare` to configure each node
    /// before it is started.
    pub fn start_blank_with(count: usize, prepare: impl FnMut(&mut Node)) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        Self::start_blank_in(dir, ClientFiles::default(), count, prepare)
    }

    /// Like [`Self::start_blank_with`], but enables TLS with certificates from `kvd certs dev`.
    pub fn start_blank_tls_with(count: usize, mut prepare: impl FnMut(&mut Node)) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let certs = dir.path().join("certs");
        make_certs(&certs, count, &["admin"]);
        let files = client_tls_files(&certs, "admin");
        Self::start_blank_in(dir, files, count, |node| {
            node.enable_tls(&certs);
            prepare(node);
        })
    }

    fn start_blank_in(
        dir: tempfile::TempDir,
        files: ClientFiles,
        count: usize,
        prepare: impl FnMut(&mut Node),
    ) -> Self {
        let mut nodes: Vec<Node> =
            (1..=count).map(|i| Node::new(dir.path(), &format!("n{i}"))).collect();
        nodes.iter_mut().for_each(prepare);
        start_all(&mut nodes);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Self {
            nodes,
            files,
            dir: Some(dir),
            runtime: runtime.expect("failed to create the runtime"),
        }
    }

    /// Returns the directory that holds the cluster's data and logs.
    pub fn dir(&self) -> &Path {
        self.dir.as_ref().expect("the directory exists until the cluster is dropped").path()
    }

    /// Builds a `kvctl` command that uses all nodes as endpoints, starting with n1.
    pub fn kvctl(&self, args: &[&str]) -> Kvctl {
        let all: Vec<&str> = self.nodes.iter().map(|node| node.address.as_str()).collect();
        Kvctl::new(self.dir(), &all.join(","), args).with_tls(&self.files)
    }

    /// Builds a `kvctl` command whose only endpoint is the node at index `position`.
    pub fn kvctl_via(&self, position: usize, args: &[&str]) -> Kvctl {
        Kvctl::new(self.dir(), &self.nodes[position].address, args).with_tls(&self.files)
    }

    /// Runs a future to completion on the cluster's runtime.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Returns the connection settings for clients.
    pub fn dial(&self) -> Dial {
        Dial {
            tls: ClientTls::load(&self.files).expect("failed to load the client TLS files"),
            from: None,
        }
    }

    /// Returns a client connected to the node at index `position`.
    pub fn client(&self, position: usize) -> Client {
        self.try_client(position).expect("failed to connect to the node")
    }

    /// Returns a client connected to the node at index `position`, or `None` if the connection
    /// fails.
    pub fn try_client(&self, position: usize) -> Option<Client> {
        TestCluster::try_client(self, position)
    }

    /// Waits until the node at index `position` reports exactly the nodes in `up` as up.
    pub fn wait_until_up(&self, position: usize, up: &[&str]) {
        TestCluster::wait_until_up(self, position, up);
    }

    /// Reads the replica of `key` that the node named `node_name` stores in the `default` keyspace.
    /// The request is sent through the node at index `via`.
    pub fn read_copy(&self, via: usize, node_name: &str, key: &[u8]) -> ReadCopyReply {
        self.read_copy_in("default", via, node_name, key)
    }

    /// Reads the replica of a key that the node named `node_name` stores in `keyspace`. The request
    /// is sent through the node at index `via`, and is retried while the target node is
    /// unreachable.
    ///
    /// # Panics
    ///
    /// Panics if the request fails for any other reason.
    pub fn read_copy_in(
        &self,
        keyspace: &str,
        via: usize,
        node_name: &str,
        key: &[u8],
    ) -> ReadCopyReply {
        let (node, keyspace) = (node_name.into(), keyspace.into());
        let request = ReadCopyRequest { node, keyspace, key: key.to_vec().into() };
        let client = self.client(via);
        eventually(&format!("the copy on {node_name}"), || {
            let request = request.clone();
            let reply = self.block_on(async { client.admin().read_copy(request).await });
            let reply = reply.map(tonic::Response::into_inner);
            let code = reply.as_ref().err().and_then(detail).map(|detail| detail.code());
            (code != Some(ErrorCode::NodeUnreachable))
                .then(|| reply.expect("failed to read the copy"))
        })
    }
}

impl TestCluster for Cluster {
    fn active_nodes(&self) -> Vec<(String, String)> {
        self.nodes.iter().map(|node| (node.name.clone(), node.address.clone())).collect()
    }

    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.block_on(work)
    }

    fn dial(&self) -> Dial {
        self.dial()
    }

    fn dir(&self) -> &Path {
        self.dir()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Collect failures before the directory is removed, because it contains the logs.
        let failures: Vec<String> =
            self.nodes.iter_mut().filter_map(Node::describe_failure).collect();
        if !std::thread::panicking() && failures.is_empty() {
            return;
        }
        for node in &self.nodes {
            let log = node.log();
            let tail: Vec<&str> = log.lines().rev().take(20).collect();
            eprintln!("--- {} ({}), end of its log:", node.name, node.address);
            tail.iter().rev().for_each(|line| eprintln!("{line}"));
        }
        if let Some(dir) = self.dir.take() {
            eprintln!("--- data and logs are kept in {}", dir.keep().display());
        }
        assert!(std::thread::panicking(), "{}", failures.join("\n"));
    }
}

/// A builder for a `kvctl` command.
pub struct Kvctl {
    command: Command,
    stdin: Vec<u8>,
}

impl Kvctl {
    /// Creates a command with its own `HOME`, so that the user's files do not affect the test.
    pub fn new(home: &Path, endpoints: &str, args: &[&str]) -> Self {
        let mut command = Command::new(binary_path("kvctl"));
        command
            .args(args)
            .env_clear()
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("HOME", home)
            .env("KVCTL_ENDPOINTS", endpoints)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Self { command, stdin: Vec::new() }
    }

    /// Sets the TLS files that kvctl uses.
    pub fn with_tls(mut self, files: &ClientFiles) -> Self {
        for (name, file) in [("CA", &files.ca), ("CERT", &files.cert), ("KEY", &files.key)] {
            let name = format!("KVCTL_TLS_{name}");
            match file {
                Some(file) => self.command.env(name, file),
                None => self.command.env_remove(name),
            };
        }
        self
    }

    /// Appends arguments.
    pub fn with_args(mut self, args: &[String]) -> Self {
        self.command.args(args);
        self
    }

    /// Sets an environment variable for the command.
    pub fn with_env(mut self, name: &str, value: &str) -> Self {
        self.command.env(name, value);
        self
    }

    /// Returns the underlying command, for a test that handles the process itself.
    pub fn into_command(self) -> Command {
        self.command
    }

    /// Sets the command's standard input.
    pub fn stdin(mut self, bytes: &[u8]) -> Self {
        self.stdin = bytes.to_vec();
        self
    }
}

/// Starts kvctl in the background, with its standard streams connected to `/dev/null`.
pub fn spawn_kvctl(mut kvctl: Kvctl) -> Child {
    let nothing = Stdio::null;
    let command = kvctl.command.stdin(nothing()).stdout(nothing()).stderr(nothing());
    command.spawn().expect("failed to start kvctl")
}

/// Runs kvctl to completion and captures its output.
pub fn run(kvctl: Kvctl) -> Output {
    let Kvctl { mut command, stdin } = kvctl;
    let mut child = command.stdin(Stdio::piped()).spawn().expect("failed to start kvctl");
    let mut pipe = child.stdin.take().expect("stdin is piped");
    let writer = std::thread::spawn(move || {
        let _ = pipe.write_all(&stdin); // kvctl may exit without reading its input
    });
    let output = child.wait_with_output().expect("failed to wait for kvctl");
    writer.join().expect("the stdin writer panicked");
    output
}

/// Runs kvctl and returns its standard output.
///
/// # Panics
/// If the command fails.
pub fn run_ok(kvctl: Kvctl) -> Vec<u8> {
    let output = run(kvctl);
    let Output { status, stdout, stderr } = output;
    assert!(status.success(), "{status}: {}{}", to_string_lossy(&stderr), to_string_lossy(&stdout));
    stdout
}

/// Returns the current and the peak resident memory of a process, in KiB.
///
/// # Panics
/// If the process has exited.
pub fn read_memory_usage_kib(pid: u32) -> (u64, u64) {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))
        .expect("failed to read the process status from /proc");
    let number = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").trim().parse().ok());
        kib.expect("failed to parse the memory size")
    };
    (number("VmRSS:"), number("VmHWM:"))
}

/// Converts bytes to a string, replacing invalid UTF-8.
pub fn to_string_lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Runs `kvd certs dev` to generate certificates for the given clients and for nodes `n1`, `n2` and
/// so on.
pub fn make_certs(dir: &Path, nodes: usize, clients: &[&str]) {
    let mut command = Command::new(binary_path("kvd"));
    command.args(["certs", "dev", "--out"]).arg(dir);
    command.args((1..=nodes).map(|number| format!("--node=n{number}")));
    command.args(clients.iter().map(|client| format!("--client={client}")));
    let made = command.output().expect("failed to start kvd");
    assert!(made.status.success(), "{}", to_string_lossy(&made.stderr));
}

/// Returns the paths of the TLS files for `name` in `dir`.
pub fn client_tls_files(dir: &Path, name: &str) -> ClientFiles {
    ClientFiles {
        ca: Some(dir.join("ca.pem")),
        cert: Some(dir.join(format!("{name}.pem"))),
        key: Some(dir.join(format!("{name}-key.pem"))),
    }
}

/// Assigns the node its own loopback IP address, distinct from the address that clients use.
/// Without TLS, kvd distinguishes peers from clients by their IP address.
///
/// # Panics
/// Panics if the node's name is not `n` followed by a number.
pub fn assign_own_address(node: &mut Node) {
    let number: u8 = node
        .name
        .trim_start_matches('n')
        .parse()
        .expect("the node name must be n followed by a number");
    node.address = node.address.replacen("127.0.0.1:", &format!("127.0.0.{}:", number + 1), 1);
}

/// Reserves a port with [`reserve_ports`] and returns a loopback address with that port.
pub fn reserve_address() -> String {
    format!("127.0.0.1:{}", reserve_ports(1))
}

/// Reserves `count` consecutive ports for the lifetime of this process, and returns the first port.
///
/// The ports are below the ephemeral range. Each TCP port is reserved by binding a UDP socket to
/// the same port number. The UDP socket acts as a lock between test processes, so another test
/// cannot take a node's TCP port while the node is down.
pub fn reserve_ports(count: u16) -> u16 {
    static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let reserve = |port: u16| {
        let marker = UdpSocket::bind(("127.0.0.1", port)).ok()?;
        TcpListener::bind(("127.0.0.1", port)).ok().map(|_| marker)
    };
    eventually("a free port", || {
        let bytes = random_bytes(2);
        let first = 10_000 + u16::from_be_bytes([bytes[0], bytes[1]]) % 20_000;
        let markers: Vec<UdpSocket> = (first..first + count).map(reserve).collect::<Option<_>>()?;
        RESERVED.lock().extend(markers);
        Some(first)
    })
}
