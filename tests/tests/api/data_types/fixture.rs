//! Fixtures for the data type tests: cluster setup, and helpers for sending HTTP requests and
//! checking their responses.

use proto::v1::{GetRequest, LocateRequest, Sibling};
use std::time::SystemTime;
use tests::eventually;
use tests::http::{HttpResponse, send_request};
use tests::net::Net;
use tests::process::{Cluster, Node, run_ok, to_string_lossy};
use tests::topology::{wait_until_all_up, wait_until_healed, wait_until_protocol_level_active};

/// The default `proxy_buffer_size` of nginx. nginx returns 502 if a response's headers exceed this
/// size.
const HEADER_BYTES_MAX: usize = 4096;

/// The documented maximum length, in characters, of the causal context for a key with a single
/// value.
const CONTEXT_CHARS_MAX: usize = 512;

/// The `kvctl` flags for a keyspace with R = W = 1, in which even an isolated replica can serve
/// reads and writes.
pub(crate) const SINGLE_REPLICA_QUORUM: &str = "--mode strict --r 1 --w 1";

/// A `Kvd-Context` header with an empty causal context. A write that sends this header is a blind
/// write and supersedes no existing values.
pub(crate) const EMPTY_CONTEXT_HEADER: (&str, &str) = ("kvd-context", "kvc1.");

pub(crate) const HOUR_MS: u64 = 3_600_000;

/// Configures a node for the data type tests. Shortens the tombstone grace period so that
/// tombstones are collected during a test, and raises the connection rate limit to avoid
/// throttling.
pub(crate) fn configure_node(node: &mut Node) {
    node.env.push(("KVD_GC_AFTER", "1s".into()));
    node.env.push(("KVD_CONNECTS_PER_SECOND_MAX", "1000000".into()));
}

pub(crate) fn start_cluster(nodes: usize) -> Cluster {
    wait_until_ready(Cluster::start_with(nodes, configure_node))
}

pub(crate) fn start_cluster_in_network(net: &Net, nodes: usize) -> Cluster {
    wait_until_ready(net.start_cluster_with(nodes, configure_node))
}

pub(crate) fn wait_until_ready(cluster: Cluster) -> Cluster {
    wait_until_all_up(&cluster);
    wait_until_protocol_level_active(&cluster);
    cluster
}

/// Creates a keyspace with the given `kvctl` flags, and waits until all nodes serve it.
pub(crate) fn create_keyspace(cluster: &Cluster, keyspace: &str, flags: &str) {
    let flags: Vec<String> = flags.split_whitespace().map(str::to_owned).collect();
    run_ok(cluster.kvctl(&["keyspaces", "create", keyspace]).with_args(&flags));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
}

/// Partitions n3 from n1 and n2, and waits until both sides have detected the partition.
pub(crate) fn isolate_n3(net: &Net, cluster: &Cluster) {
    net.split(&[0, 1], &[2]);
    cluster.wait_until_up(0, &["n1", "n2"]);
    cluster.wait_until_up(2, &["n3"]);
}

/// Kills the key's replicas, and waits until the fallbacks have marked them as down. Returns the
/// node indexes of the replicas and of the fallbacks.
pub(crate) fn kill_replicas(cluster: &mut Cluster, key: &KeyHandle) -> (Vec<usize>, Vec<usize>) {
    let (replicas, fallbacks) = key.locate(cluster);
    replicas.iter().for_each(|at| cluster.nodes[*at].kill());
    let up: Vec<&str> = fallbacks.iter().map(|at| &cluster.nodes[*at].name[..]).collect();
    fallbacks.iter().for_each(|at| cluster.wait_until_up(*at, &up));
    (replicas, fallbacks)
}

pub(crate) fn heal_network_and_wait(net: &Net, cluster: &Cluster) {
    net.heal();
    wait_until_healed(cluster);
}

pub(crate) fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

pub(crate) fn wait_until_past(time_ms: u64) {
    eventually("an expiry time to pass", || (now_ms() > time_ms).then_some(()));
}

/// Runs two closures concurrently and returns both results. A barrier makes them start at the same
/// time.
pub(crate) fn run_concurrently<A: Send, B>(
    one: impl FnOnce() -> A + Send,
    other: impl FnOnce() -> B,
) -> (A, B) {
    let barrier = std::sync::Barrier::new(2);
    std::thread::scope(|scope| {
        let one = scope.spawn(|| {
            barrier.wait();
            one()
        });
        barrier.wait();
        let other = other();
        (one.join().unwrap(), other)
    })
}

/// An HTTP response wrapper whose accessors panic if the status code is unexpected.
#[derive(Debug)]
pub(crate) struct CheckedResponse(pub(crate) HttpResponse);

impl CheckedResponse {
    pub(crate) fn status(&self) -> u16 {
        self.0.status
    }

    #[track_caller]
    pub(crate) fn expect_status(self, status: u16) -> Self {
        assert_eq!(self.status(), status, "{}", to_string_lossy(&self.0.body));
        self
    }

    #[track_caller]
    pub(crate) fn value(&self) -> String {
        assert_eq!(self.status(), 200, "{}", to_string_lossy(&self.0.body));
        to_string_lossy(&self.0.body)
    }

    #[track_caller]
    pub(crate) fn sum(&self) -> i64 {
        self.value().parse().unwrap()
    }

    /// Returns the values in a get response, in sorted order.
    #[track_caller]
    pub(crate) fn values(&self) -> Vec<String> {
        use base64::{Engine, engine::general_purpose::STANDARD};
        let decode = |it: &serde_json::Value| {
            to_string_lossy(&STANDARD.decode(it["value_b64"].as_str().unwrap()).unwrap())
        };
        let mut values = match self.status() {
            404 => Vec::new(),
            409 => self.0.json()["values"].as_array().unwrap().iter().map(decode).collect(),
            _ => vec![self.value()],
        };
        values.sort();
        values
    }

    /// Returns the expiry time of the response's single value, or `None` if the value never
    /// expires.
    #[track_caller]
    pub(crate) fn expiry_ms(&self) -> Option<u64> {
        self.value();
        self.0.header("kvd-expires-at-ms").parse().ok()
    }

    /// Returns a `Kvd-Context` request header that carries this response's causal context.
    pub(crate) fn context(&self) -> (&'static str, &str) {
        ("kvd-context", self.0.header("kvd-context"))
    }

    #[track_caller]
    pub(crate) fn expect_small_context(self) -> Self {
        let chars = self.context().1.len();
        assert!(chars < CONTEXT_CHARS_MAX, "the context has {chars} characters");
        self
    }

    #[track_caller]
    pub(crate) fn expect_small_headers(self) -> Self {
        let lines = self.0.headers.iter().map(|(name, value)| name.len() + value.len() + 4);
        let bytes = lines.sum::<usize>() + "HTTP/1.1 503 Service Unavailable\r\n\r\n".len();
        assert!(bytes < HEADER_BYTES_MAX, "the response has {bytes} bytes of headers");
        self
    }
}

type Headers<'a> = &'a [(&'a str, &'a str)];

/// A handle for sending requests for one key. Each request method takes `via`, the index of the
/// node to send the request to.
pub(crate) struct KeyHandle {
    pub(crate) keyspace: String,
    pub(crate) name: String,
    addresses: Vec<String>,
}

impl KeyHandle {
    pub(crate) fn new(cluster: &Cluster, keyspace: &str, name: &str) -> Self {
        let addresses = cluster.nodes.iter().map(|node| node.address.clone()).collect();
        Self { keyspace: keyspace.into(), name: name.into(), addresses }
    }

    /// Returns the node indexes of the key's replicas, followed by the indexes of all other nodes.
    pub(crate) fn locate(&self, cluster: &Cluster) -> (Vec<usize>, Vec<usize>) {
        let request =
            LocateRequest { keyspace: self.keyspace.clone(), key: self.name.clone().into() };
        let client = cluster.client(0);
        let reply = cluster.block_on(async { client.admin().locate(request).await });
        let preference = reply.unwrap().into_inner().preference;
        let is_replica = |at: &usize| {
            preference.iter().any(|it| it.node == cluster.nodes[*at].name && !it.fallback)
        };
        (0..cluster.nodes.len()).partition(is_replica)
    }

    /// Sends an HTTP request for this key. The timeout is 30 seconds unless `query` specifies one.
    pub(crate) fn send(
        &self,
        via: usize,
        method: &str,
        query: &str,
        headers: Headers,
        body: &[u8],
    ) -> CheckedResponse {
        let timeout = (!query.contains("timeout=")).then_some("timeout=30s");
        let query: Vec<&str> = query.split_terminator('&').chain(timeout).collect();
        let path = format!("/v1/kv/{}/{}?{}", self.keyspace, self.name, query.join("&"));
        CheckedResponse(send_request(&self.addresses[via], method, &path, headers, body))
    }

    pub(crate) fn get(&self, via: usize) -> CheckedResponse {
        self.send(via, "GET", "", &[], b"")
    }

    /// Reads the key from all three replicas.
    pub(crate) fn get_from_all_replicas(&self, via: usize) -> CheckedResponse {
        self.send(via, "GET", "r=3", &[], b"")
    }

    #[track_caller]
    pub(crate) fn put(&self, via: usize, value: &str, headers: Headers) -> CheckedResponse {
        self.send(via, "PUT", "", headers, value.as_bytes()).expect_status(204)
    }

    /// Writes `value` with W = 3, so that all three replicas must acknowledge it.
    #[track_caller]
    pub(crate) fn put_to_all_replicas(
        &self,
        via: usize,
        value: &str,
        headers: Headers,
    ) -> CheckedResponse {
        self.send(via, "PUT", "w=3", headers, value.as_bytes()).expect_status(204)
    }

    #[track_caller]
    pub(crate) fn delete(&self, via: usize, headers: Headers) -> CheckedResponse {
        self.send(via, "DELETE", "", headers, b"").expect_status(204)
    }

    pub(crate) fn add(&self, via: usize, by: i64, headers: Headers) -> CheckedResponse {
        self.send(via, "POST", &format!("add={by}"), headers, b"")
    }

    pub(crate) fn touch(&self, via: usize, ttl: &str) -> CheckedResponse {
        self.send(via, "PATCH", "", &[("kvd-ttl", ttl)], b"")
    }

    /// Reads the key over gRPC and returns its siblings.
    pub(crate) fn get_siblings(&self, cluster: &Cluster) -> Vec<Sibling> {
        let (keyspace, key) = (self.keyspace.clone(), self.name.clone().into());
        let request = GetRequest { keyspace, key, timeout_ms: 30_000, ..GetRequest::default() };
        let client = cluster.client(0);
        cluster.block_on(async { client.kv().get(request).await }).unwrap().into_inner().siblings
    }

    /// Returns the maximum number of entries in the key's vector clock across all nodes.
    pub(crate) fn max_clock_entries(&self, cluster: &Cluster) -> usize {
        let entries = |node: &Node| {
            let copy = cluster.read_copy_in(&self.keyspace, 0, &node.name, self.name.as_bytes());
            copy.clock.split_whitespace().count()
        };
        cluster.nodes.iter().map(entries).max().unwrap()
    }
}

pub(crate) fn ttl_header(ttl: &str) -> (&'static str, &str) {
    ("kvd-ttl", ttl)
}
