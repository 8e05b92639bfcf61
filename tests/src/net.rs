//! A private network for a test cluster, in which tests can cut links and drop packets. The private
//! network is isolated from the host's network.
//!
//! [`with_private_network`] runs a test on a thread in a new network namespace. Threads and
//! processes that the test starts inherit the namespace, and the kernel removes the namespace when
//! the last of them exits.
//!
//! Node n1 uses 127.0.0.2, n2 uses 127.0.0.3, and so on. Each node uses its address for both
//! listening and connecting, so firewall rules can match on sender and receiver. Clients and
//! `kvctl` connect from 127.0.0.1, which no rule matches.
//!
//! Tests that use this module must declare the [`NETWORK`] requirement.

use crate::faults::{run_checked, run_privileged};
use crate::process::{Cluster, Node};
use crate::requirements::{NETWORK, UnmetRequirement, require_linux, require_root, require_tools};
use parking_lot::Mutex;
use std::fs;
use std::io::Write;
use std::process::{Child, Command, Stdio};

/// The port on which every node listens.
const PORT: u16 = 7400;

/// The maximum number of nodes. Node IP addresses differ only in the last octet, which limits their
/// number.
const NODES_MAX: usize = 250;

/// A private network and its current faults. Faults accumulate until [`Self::heal`] is called.
pub struct Net {
    rules: Mutex<Vec<String>>,
}

/// Runs `test` in a private network.
///
/// # Panics
/// If the test panics.
#[track_caller]
pub fn with_private_network(test: impl FnOnce(&Net) + Send) {
    NETWORK.assert_declared();
    try_with_private_network(test).expect("failed to create a private network");
}

pub(crate) fn probe_network_namespace() -> Result<(), UnmetRequirement> {
    require_linux()?;
    require_root()?;
    require_tools(&["unshare", "nft", "ip"])?;
    try_with_private_network(|_| {})
}

fn try_with_private_network(test: impl FnOnce(&Net) + Send) -> Result<(), UnmetRequirement> {
    // A separate thread, so that the caller stays in the original network.
    std::thread::scope(|scope| {
        let outcome = scope.spawn(|| Net::enter().map(|net| test(&net))).join();
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl Net {
    /// Moves this thread into a new network namespace.
    fn enter() -> Result<Self, UnmetRequirement> {
        let holder = NamespaceHolder::start()?;
        enter_namespace(&holder.namespace_path())?;
        drop(holder); // this thread now keeps the namespace alive
        run_checked(Command::new("ip").args(["link", "set", "lo", "up"]));
        // The kernel may lack nftables support.
        run_privileged(Command::new("nft").args(["add", "table", "inet", "kvd"]))?;
        let net = Self { rules: Mutex::new(Vec::new()) };
        net.heal();
        Ok(net)
    }

    /// Starts a cluster of `count` nodes in this network.
    pub fn start_cluster(&self, count: usize) -> Cluster {
        self.start_cluster_with(count, |_| {})
    }

    /// Starts a cluster of `count` nodes in this network, calling `prepare` to configure each node
    /// before it is started.
    pub fn start_cluster_with(&self, count: usize, mut prepare: impl FnMut(&mut Node)) -> Cluster {
        assert!(count <= NODES_MAX);
        let mut position = 0;
        Cluster::start_with(count, |node| {
            node.address = format!("{}:{PORT}", node_ip(position));
            position += 1;
            prepare(node);
        })
    }

    /// Drops all packets between nodes `a` and `b`. Nodes are given by index, where 0 is n1.
    pub fn cut(&self, a: usize, b: usize) {
        self.add_rules([format_drop_rule(a, b), format_drop_rule(b, a)]);
    }

    /// Drops all packets from node `from` to node `to`. Packets from `to` still arrive, but their
    /// TCP acknowledgements are lost.
    pub fn cut_one_way(&self, from: usize, to: usize) {
        self.add_rules([format_drop_rule(from, to)]);
    }

    /// Partitions the network by dropping all packets between the two groups of nodes.
    pub fn split(&self, one: &[usize], other: &[usize]) {
        let pairs = one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b)));
        self.add_rules(pairs.flat_map(|(a, b)| [format_drop_rule(a, b), format_drop_rule(b, a)]));
    }

    /// Resets every connection between the two groups of nodes, like a firewall that rejects packets.
    pub fn reject_between(&self, one: &[usize], other: &[usize]) {
        let pairs = one.iter().flat_map(|a| other.iter().flat_map(move |b| [(*a, *b), (*b, *a)]));
        self.add_rules(pairs.map(|(from, to)| {
            let between = format!("ip saddr {} ip daddr {}", node_ip(from), node_ip(to));
            format!("{between} tcp dport {PORT} reject with tcp reset")
        }));
    }

    /// Randomly drops the given percentage of packets between nodes.
    pub fn set_packet_loss(&self, percent: u8) {
        let nodes = format!("{}-{}", node_ip(0), node_ip(NODES_MAX - 1));
        let between = format!("ip saddr {nodes} ip daddr {nodes}");
        self.add_rules([format!("{between} numgen random mod 100 < {percent} drop")]);
    }

    /// Drops the packets to and from a node, including those of clients, that match an nftables
    /// expression.
    pub fn drop_packets_of(&self, node: usize, expression: &str) {
        // Without this, one loopback packet could carry a whole message.
        let ethernet = ["link", "set", "lo", "mtu", "1500", "gso_max_segs", "1"];
        run_checked(Command::new("ip").args(ethernet));
        let rule = |end| format!("ip {end} {} {expression} drop", node_ip(node));
        self.add_rules(["saddr", "daddr"].map(rule));
    }

    /// Removes all network faults.
    pub fn heal(&self) {
        let mut rules = self.rules.lock();
        rules.clear();
        apply_rules(&rules);
    }

    fn add_rules(&self, more: impl IntoIterator<Item = String>) {
        let mut rules = self.rules.lock();
        rules.extend(more);
        apply_rules(&rules);
    }
}

/// Moves the current thread into the network namespace at `link`, a path under `/proc`.
#[cfg(target_os = "linux")]
fn enter_namespace(link: &str) -> Result<(), UnmetRequirement> {
    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
    use std::os::fd::AsFd;
    let link = fs::File::open(link).expect("failed to open the network namespace");
    match move_into_link_name_space(link.as_fd(), Some(LinkNameSpaceType::Network)) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::PERM) => {
            Err(UnmetRequirement::new("not permitted to change the network namespace"))
        }
        Err(error) => panic!("failed to enter the private network: {error}"),
    }
}

#[cfg(not(target_os = "linux"))]
fn enter_namespace(_: &str) -> Result<(), UnmetRequirement> {
    Err(UnmetRequirement::new("network namespaces require Linux"))
}

/// Returns the IP address of the node with the given index.
pub fn node_ip(position: usize) -> String {
    format!("127.0.0.{}", position + 2)
}

fn format_drop_rule(from: usize, to: usize) -> String {
    format!("ip saddr {} ip daddr {} drop", node_ip(from), node_ip(to))
}

/// Atomically replaces all firewall rules. The rules are installed on the netfilter input hook,
/// because dropping a packet on the output hook would report an error to the sender.
fn apply_rules(rules: &[String]) {
    let mut script = "delete table inet kvd\ntable inet kvd {\n chain input {\n".to_owned();
    script += "  type filter hook input priority 0; policy accept;\n";
    rules.iter().for_each(|rule| script += &format!("  {rule}\n"));
    script += " }\n}\n";
    let mut nft = Command::new("nft");
    let nft = nft.args(["-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut nft = nft.spawn().expect("failed to start nft");
    let mut stdin = nft.stdin.take().expect("stdin is piped");
    stdin.write_all(script.as_bytes()).expect("failed to write to nft");
    drop(stdin);
    let done = nft.wait_with_output().expect("failed to wait for nft");
    assert!(done.status.success(), "nft: {}\n{script}", String::from_utf8_lossy(&done.stderr));
}

/// A helper process that keeps a new network namespace alive until the test thread has entered the
/// namespace.
struct NamespaceHolder(Child);

impl NamespaceHolder {
    fn start() -> Result<Self, UnmetRequirement> {
        let mut cat = Command::new("unshare");
        // `cat` exits when its stdin closes, so it also exits if this process is killed.
        cat.args(["--net", "cat"]).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut holder = Self(cat.stderr(Stdio::piped()).spawn().expect("failed to start unshare"));
        let ours = fs::read_link("/proc/self/ns/net")
            .expect("failed to read the current network namespace");
        let entered = crate::eventually("a private network", || {
            if holder.0.try_wait().expect("failed to poll the child process").is_some() {
                return Some(false);
            }
            (fs::read_link(holder.namespace_path()).ok()? != ours).then_some(true)
        });
        if entered {
            return Ok(holder);
        }
        let mut reason = String::new();
        let mut stderr = holder.0.stderr.take().expect("stderr is piped");
        let _ = std::io::Read::read_to_string(&mut stderr, &mut reason); // best effort
        assert!(reason.contains("not permitted"), "unshare exited: {reason}");
        Err(UnmetRequirement::new(reason.trim()))
    }

    fn namespace_path(&self) -> String {
        format!("/proc/{}/ns/net", self.0.id())
    }
}

impl Drop for NamespaceHolder {
    fn drop(&mut self) {
        let _ = self.0.kill(); // the process may already have exited
        let _ = self.0.wait();
    }
}
