//! A network of its own for a test's cluster, in which links can be cut and packets lost. Nothing
//! outside of it changes, and nothing leaves it.
//!
//! [`within`] runs a test on a thread in a private network namespace. Threads and processes that the
//! test starts are in it as well; when the last of them has ended it is gone, however they ended.
//! Node n1 listens on 127.0.0.2, n2 on 127.0.0.3, … and speaks from there, so rules can tell who
//! sends to whom. Clients and `kvctl` speak from 127.0.0.1, which no rule is about.
//!
//! A test has to declare [`NETWORK`].

use crate::faults::{attempt, must};
use crate::process::{Cluster, Node};
use crate::requirements::{NETWORK, Unmet, linux, root, tools};
use std::fs;
use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

/// The port of every node.
const PORT: u16 = 7400;

/// Beyond that the last byte of their addresses would not do.
const NODES_MAX: usize = 250;

/// A private network, and what is wrong with it now: each call below adds to that.
pub struct Net {
    rules: Mutex<Vec<String>>,
}

/// Runs `test` in a private network.
///
/// # Panics
/// If the test panics.
#[track_caller]
pub fn within(test: impl FnOnce(&Net) + Send) {
    NETWORK.assert_declared();
    try_within(test).expect("a private network");
}

pub(crate) fn probe() -> Result<(), Unmet> {
    linux()?;
    root()?;
    tools(&["unshare", "nft", "ip"])?;
    try_within(|_| {})
}

fn try_within(test: impl FnOnce(&Net) + Send) -> Result<(), Unmet> {
    // A separate thread, so that the caller stays in the original network.
    std::thread::scope(|scope| {
        let outcome = scope.spawn(|| Net::enter().map(|net| test(&net))).join();
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl Net {
    /// Moves this thread into a new network.
    fn enter() -> Result<Self, Unmet> {
        let holder = Holder::start()?;
        enter(&holder.link())?;
        drop(holder); // this thread keeps the network now
        must(Command::new("ip").args(["link", "set", "lo", "up"]));
        // What a packet filter needs the kernel may not have.
        attempt(Command::new("nft").args(["add", "table", "inet", "kvd"]))?;
        let net = Self { rules: Mutex::new(Vec::new()) };
        net.heal();
        Ok(net)
    }

    /// `count` nodes in this network, made one cluster.
    pub fn cluster(&self, count: usize) -> Cluster {
        self.cluster_with(count, |_| {})
    }

    /// The same, each node prepared before its first start.
    pub fn cluster_with(&self, count: usize, mut prepare: impl FnMut(&mut Node)) -> Cluster {
        assert!(count <= NODES_MAX);
        let mut position = 0;
        Cluster::start_with(count, |node| {
            node.address = format!("{}:{PORT}", host(position));
            position += 1;
            prepare(node);
        })
    }

    /// From now on nothing gets from node `a` to node `b` (positions, 0 is n1) or back.
    pub fn cut(&self, a: usize, b: usize) {
        self.add([drop_between(a, b), drop_between(b, a)]);
    }

    /// From now on nothing that node `from` sends gets to node `to`. TCP needs both ways: what `to`
    /// sends arrives, and it is never told so.
    pub fn cut_one_way(&self, from: usize, to: usize) {
        self.add([drop_between(from, to)]);
    }

    /// From now on no node of one side gets anything to one of the other, or back.
    pub fn split(&self, one: &[usize], other: &[usize]) {
        let pairs = one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b)));
        self.add(pairs.flat_map(|(a, b)| [drop_between(a, b), drop_between(b, a)]));
    }

    /// From now on so many of a hundred packets between nodes are lost, by chance.
    pub fn lossy(&self, percent: u8) {
        let nodes = format!("{}-{}", host(0), host(NODES_MAX - 1));
        let between = format!("ip saddr {nodes} ip daddr {nodes}");
        self.add([format!("{between} numgen random mod 100 < {percent} drop")]);
    }

    /// All is well again.
    pub fn heal(&self) {
        let mut rules = self.rules.lock().unwrap_or_else(PoisonError::into_inner);
        rules.clear();
        apply(&rules);
    }

    fn add(&self, more: impl IntoIterator<Item = String>) {
        let mut rules = self.rules.lock().unwrap_or_else(PoisonError::into_inner);
        rules.extend(more);
        apply(&rules);
    }
}

/// Moves this thread into the network that a link in `/proc` stands for.
#[cfg(target_os = "linux")]
fn enter(link: &str) -> Result<(), Unmet> {
    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
    use std::os::fd::AsFd;
    let link = fs::File::open(link).expect("the network of a process that runs");
    match move_into_link_name_space(link.as_fd(), Some(LinkNameSpaceType::Network)) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::PERM) => {
            Err(Unmet::because("this process may not change its network"))
        }
        Err(error) => panic!("cannot enter the private network: {error}"),
    }
}

#[cfg(not(target_os = "linux"))]
fn enter(_: &str) -> Result<(), Unmet> {
    Err(Unmet::because("only Linux has private networks"))
}

/// The address of the node at a position.
pub fn host(position: usize) -> String {
    format!("127.0.0.{}", position + 2)
}

fn drop_between(from: usize, to: usize) -> String {
    format!("ip saddr {} ip daddr {} drop", host(from), host(to))
}

/// Puts these rules in place of all others, in one step. On the way in: a packet that is refused on
/// its way out is noticed by who sends it.
fn apply(rules: &[String]) {
    let mut script = "delete table inet kvd\ntable inet kvd {\n chain input {\n".to_owned();
    script += "  type filter hook input priority 0; policy accept;\n";
    rules.iter().for_each(|rule| script += &format!("  {rule}\n"));
    script += " }\n}\n";
    let mut nft = Command::new("nft");
    let nft = nft.args(["-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut nft = nft.spawn().expect("nft was found before");
    let mut stdin = nft.stdin.take().expect("its standard input is a pipe");
    stdin.write_all(script.as_bytes()).expect("nft reads");
    drop(stdin);
    let done = nft.wait_with_output().expect("nft ends");
    assert!(done.status.success(), "nft: {}\n{script}", String::from_utf8_lossy(&done.stderr));
}

/// A process that has a network of its own, until this thread has entered it.
struct Holder(Child);

impl Holder {
    fn start() -> Result<Self, Unmet> {
        let mut cat = Command::new("unshare");
        // Ends with its standard input, so also when this process is killed.
        cat.args(["--net", "cat"]).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut holder =
            Self(cat.stderr(Stdio::piped()).spawn().expect("unshare was found before"));
        let ours = fs::read_link("/proc/self/ns/net").expect("a network");
        let entered = crate::eventually("a private network", || {
            if holder.0.try_wait().expect("it is our child").is_some() {
                return Some(false);
            }
            (fs::read_link(holder.link()).ok()? != ours).then_some(true)
        });
        if entered {
            return Ok(holder);
        }
        let mut why = String::new();
        let mut stderr = holder.0.stderr.take().expect("its standard error is a pipe");
        let _ = std::io::Read::read_to_string(&mut stderr, &mut why); // what there is of it
        assert!(why.contains("not permitted"), "unshare ended: {why}");
        Err(Unmet::because(why.trim()))
    }

    fn link(&self) -> String {
        format!("/proc/{}/ns/net", self.0.id())
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill(); // it may have ended
        let _ = self.0.wait();
    }
}
