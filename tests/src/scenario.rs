//! Runs client load against a sloppy-quorum keyspace and a strict-quorum keyspace while a test
//! injects faults or changes the topology.
//!
//! After the load stops, the cluster must converge without read repair. The cluster has converged
//! when no hints are pending, all replicas are identical, and anti-entropy finds nothing to repair.
//! Every acknowledged value must then be present, and no deleted value may reappear.

use crate::check;
use crate::cluster::TestCluster;
use crate::load::{Load, LoadOptions, Summary};
use crate::process::{Cluster, Node};
use crate::rng::choose_test_seed;
use crate::topology::{
    SLOW_TRANSFER_RATE, apply_changes, make_quorum_change, set_transfer_rate_limit,
    wait_until_all_up, wait_until_op_done,
};
use crate::{eventually, time};
use proto::client::Client;
use proto::v1::{
    CreateKeyspaceRequest, GetClusterRequest, HintsRequest, Keyspace, LocateRequest, Mode,
    NodeState, ReadCopyRequest, RepairRequest,
};
use std::fmt;
use std::time::Duration;

/// The replication settings of a scenario's keyspaces.
#[derive(Clone, Copy, PartialEq)]
pub struct Quorum {
    /// The number of replicas.
    pub n: u32,
    /// The read quorum.
    pub r: u32,
    /// The write quorum.
    pub w: u32,
}

impl Quorum {
    /// The settings of a new cluster's `default` keyspace.
    pub const DEFAULT: Self = Self { n: 3, r: 2, w: 2 };
}

/// The client timeout for one operation, including its retry. It is long enough that a machine
/// stall of one or two seconds does not cause a failed request.
const DEADLINE: Duration = Duration::from_secs(8);

/// Environment variables that shorten the anti-entropy interval and the tombstone grace period, so
/// that tests converge in seconds. The grace period still exceeds the time that any request stays
/// in flight.
const SETTINGS: [(&str, &str); 2] = [("KVD_REPAIR_EVERY", "3s"), ("KVD_GC_AFTER", "12s")];

/// The settings of [`configure_fast_repair`] as flags, for simulated nodes.
pub const FAST_REPAIR_FLAGS: [&str; 4] =
    ["--repair-every", SETTINGS[0].1, "--gc-after", SETTINGS[1].1];

/// The number of successful gets, of successful puts and of successful deletes that a history must
/// exceed to be large enough to check.
const OPERATIONS_OF_EACH_KIND: usize = 20;

/// A cluster together with its load generators.
pub struct Scenario<C = Cluster> {
    /// The cluster under test.
    pub cluster: C,
    loads: Vec<Load>,
    n: u32,
    extra_keys: Vec<String>,
}

/// The results of a scenario.
#[derive(Debug)]
pub struct ScenarioReport {
    /// The time from the end of the load until no hints or repairs remained.
    pub convergence_time: Duration,
    /// Client request statistics for the sloppy-quorum keyspace.
    pub sloppy: Summary,
    /// Client request statistics for the strict-quorum keyspace.
    pub strict: Summary,
}

impl fmt::Display for ScenarioReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "converged after {:.1} s", self.convergence_time.as_secs_f64())?;
        writeln!(f, "sloppy:\n{}", self.sloppy)?;
        write!(f, "strict:\n{}", self.strict)
    }
}

impl Scenario {
    /// Starts a cluster of `nodes` nodes and runs the default workload against it.
    pub fn start(nodes: usize) -> Self {
        Self::start_with(nodes, |options| options)
    }

    /// Like [`Self::start`], but lets `change` adjust the load options.
    pub fn start_with(nodes: usize, change: impl Fn(LoadOptions) -> LoadOptions) -> Self {
        Self::from_cluster(Cluster::start_with(nodes, configure_fast_repair), change)
    }
}

impl<C: TestCluster> Scenario<C> {
    /// Starts the workload on an existing cluster. The cluster's nodes must have been configured
    /// with [`configure_fast_repair`].
    pub fn from_cluster(cluster: C, change: impl Fn(LoadOptions) -> LoadOptions) -> Self {
        Self::with_quorum(cluster, Quorum::DEFAULT, change)
    }

    /// Like [`Self::from_cluster`], but with the given N, R and W.
    pub fn with_quorum(
        cluster: C,
        quorum: Quorum,
        change: impl Fn(LoadOptions) -> LoadOptions,
    ) -> Self {
        let Quorum { n, r, w } = quorum;
        let client = cluster.client(0);
        if quorum != Quorum::DEFAULT {
            let op = apply_changes(&cluster, &client, vec![make_quorum_change("default", n, r, w)]);
            wait_until_op_done(&cluster, &client, &op.id);
        }
        let mode = Mode::Strict.into();
        let keyspace =
            Some(Keyspace { name: "strict".into(), n, r, w, mode, ..Keyspace::default() });
        cluster
            .block_on(client.admin().create_keyspace(CreateKeyspaceRequest { keyspace }))
            .expect("failed to create the strict keyspace");
        let seed = choose_test_seed();
        let sloppy = LoadOptions { seed, deadline: DEADLINE, ..LoadOptions::default() };
        // Use a different seed, so that a value leaking from one keyspace into the other is
        // detected.
        let strict = LoadOptions {
            seed: seed + 1,
            keyspace: "strict".into(),
            strict: true,
            has_minority_reads: 2 * quorum.r <= quorum.n,
            ..sloppy.clone()
        };
        let start = |options| Load::start_on(cluster.active_nodes(), change(options));
        let loads = [sloppy, strict].map(start).into();
        let scenario = Self { cluster, loads, n: quorum.n, extra_keys: Vec::new() };
        scenario.run_operations_fast(200);
        scenario
    }

    /// Registers a key that the test writes directly to the sloppy-quorum keyspace, bypassing the
    /// load generator. Registered keys are included in the expected record count at the end of the
    /// scenario.
    pub fn add_extra_key(&mut self, key: &str) {
        self.extra_keys.push(key.to_owned());
    }

    /// Waits until `more` additional operations have been invoked in each keyspace.
    pub fn run_operations(&self, more: usize) {
        let enough: Vec<usize> =
            self.loads.iter().map(|load| load.invoked_count() + more).collect();
        let done =
            || self.loads.iter().zip(&enough).all(|(load, enough)| load.invoked_count() >= *enough);
        eventually("the load to make progress", || done().then_some(()));
    }

    /// Like [`Self::run_operations`], but temporarily raises the request rate. Use it for phases
    /// without faults or topology changes.
    pub fn run_operations_fast(&self, more: usize) {
        self.loads.iter().for_each(|load| load.set_boost(true));
        self.run_operations(more);
        self.loads.iter().for_each(|load| load.set_boost(false));
    }

    /// Stops the load, waits for the cluster to converge, and checks the histories. All nodes must
    /// be running and all links restored.
    ///
    /// # Panics
    /// If the cluster does not converge, or a value was lost or resurrected. The message includes
    /// the seed and the path of the saved history.
    pub fn finish(mut self) -> ScenarioReport {
        wait_until_all_up(&self.cluster);
        for load in &self.loads {
            load.set_boost(true);
        }
        let has_enough = |load: &Load| load.has_successes_of_each_kind(OPERATIONS_OF_EACH_KIND);
        eventually("enough operations to check", || {
            self.loads.iter().all(has_enough).then_some(())
        });
        self.loads.iter_mut().for_each(Load::drain);
        let rested = time::now();
        let client = self.cluster.client(0);
        self.wait_for_convergence(&client);
        let level_after = time::now() - rested;
        self.wait_for_equal_replicas(&client);
        let dir = self.cluster.dir().to_owned();
        let histories = self.loads.drain(..).map(|load| load.stop_and_read_all(self.n));
        let [sloppy, strict] =
            histories.collect::<Vec<_>>().try_into().expect("a scenario has two loads");
        for history in [&sloppy, &strict] {
            check::assert_consistent(history, &dir);
        }
        let (sloppy, strict) = (Summary::from_history(&sloppy), Summary::from_history(&strict));
        let report = ScenarioReport { convergence_time: level_after, sloppy, strict };
        eprintln!("{report}");
        report
    }

    /// Waits until no node has pending hints or is recovering from data loss, and every pair of
    /// nodes has completed two full anti-entropy rounds without repairing anything.
    fn wait_for_convergence(&self, client: &Client) {
        wait_until_no_hints(&self.cluster);
        eventually("every node to count toward read quorums", || {
            let view = self.fetch_cluster_view(client)?;
            let votes = |node: &proto::v1::NodeView| {
                let stats = node.stats.as_ref();
                node.state() == NodeState::Up && stats.is_some_and(|stats| !stats.lost_data)
            };
            view.nodes.iter().all(votes).then_some(())
        });
        let mut before = self.fetch_pair_progress(client, false);
        eventually("every pair to complete two rounds with nothing to repair", || {
            let now = self.fetch_pair_progress(client, true);
            if now.len() != before.len() || now.iter().any(|pair| pair.failed) {
                before = now;
                return None;
            }
            let is_later = |(now, before): (&AntiEntropyProgress, &AntiEntropyProgress)| {
                now.rounds >= before.rounds + 3
            };
            if !now.iter().zip(&before).all(is_later) {
                return None;
            }
            let repaired =
                |pairs: &[AntiEntropyProgress]| pairs.iter().map(|pair| pair.repaired).sum::<u64>();
            let quiet = repaired(&now) == repaired(&before);
            before = now;
            quiet.then_some(())
        });
    }

    fn fetch_cluster_view(&self, client: &Client) -> Option<proto::v1::ClusterView> {
        let request = GetClusterRequest::default();
        let view = self.cluster.block_on(async { client.admin().get_cluster(request).await });
        view.ok().map(|view| view.into_inner())
    }

    fn fetch_pair_progress(&self, client: &Client, start: bool) -> Vec<AntiEntropyProgress> {
        let request = RepairRequest { start, ..Default::default() };
        let reply = self.cluster.block_on(async { client.admin().repair(request).await });
        let Ok(reply) = reply else { return Vec::new() };
        let nodes = reply.into_inner().nodes;
        let pairs = nodes.into_iter().flat_map(|node| {
            let failed = !node.error.is_empty();
            let unasked = failed.then_some(AntiEntropyProgress { rounds: 0, repaired: 0, failed });
            let pairs = node.pairs.into_iter().map(|pair| AntiEntropyProgress {
                rounds: pair.rounds,
                repaired: pair.repaired,
                failed: !pair.error.is_empty(),
            });
            pairs.chain(unasked).collect::<Vec<_>>()
        });
        pairs.collect()
    }

    /// Waits until the primary replicas of every key are identical, and no node stores a record for
    /// which it is not a primary replica.
    fn wait_for_equal_replicas(&self, client: &Client) {
        let mut last = String::new();
        eventually("the total record count to match the primary replicas", || {
            let held = self.count_primary_copies(client);
            let view = self.fetch_cluster_view(client)?;
            let stats = view.nodes.iter().map(|node| Some(node.stats.as_ref()?.keys));
            let found = stats.sum::<Option<u64>>()?;
            let now = format!("{held} records on primary replicas, {found} in total");
            if now != last {
                eprintln!("{now}");
                last = now;
            }
            (held == found).then_some(())
        });
    }

    /// Waits until the primary replicas of every key agree. Returns the number of records stored on
    /// primary replicas, summed over all keys.
    fn count_primary_copies(&self, client: &Client) -> u64 {
        let mut held = 0;
        for load in &self.loads {
            let keys = load.keys().map(|key| self.count_copies(client, load.keyspace(), &key));
            let of_load: u64 = keys.sum();
            assert!(of_load > 0, "no replica has any data for keyspace {}", load.keyspace());
            held += of_load;
        }
        held + self
            .extra_keys
            .iter()
            .map(|key| self.count_copies(client, "default", key))
            .sum::<u64>()
    }

    /// Waits until the primary replicas of `key` agree, and returns how many of them store a record
    /// for the key.
    fn count_copies(&self, client: &Client, keyspace: &str, key: &str) -> u64 {
        let bytes: bytes::Bytes = key.as_bytes().to_vec().into();
        let request = LocateRequest { keyspace: keyspace.to_owned(), key: bytes.clone() };
        let located = self.cluster.block_on(async { client.admin().locate(request).await });
        let located = located.expect("failed to locate the key").into_inner();
        let primaries = located.preference.iter().filter(|node| !node.fallback);
        let primaries: Vec<String> = primaries.map(|primary| primary.node.clone()).collect();
        assert_eq!(primaries.len(), self.n as usize, "{keyspace}/{key} must have N replicas");
        let copy = |node: &String| {
            let (node, keyspace) = (node.clone(), keyspace.to_owned());
            let request = ReadCopyRequest { node, keyspace, key: bytes.clone() };
            let copy = self.cluster.block_on(async { client.admin().read_copy(request).await });
            copy.expect("failed to read the copy").into_inner()
        };
        let mut clocks = Vec::new();
        // Replicas collect an old tombstone one after another, so they may differ briefly.
        eventually(&format!("{keyspace}/{key} to be identical on {primaries:?}"), || {
            let copies: Vec<_> = primaries.iter().map(copy).collect();
            let now: Vec<String> = copies.iter().map(|copy| copy.clock.clone()).collect();
            if !clocks.is_empty() && now != clocks {
                eprintln!(
                    "{keyspace}/{key} differs although anti-entropy found no difference: {now:?}"
                );
            }
            clocks = now;
            let alike = copies.iter().all(|copy| copy.digest == copies[0].digest);
            alike.then(|| copies.iter().filter(|copy| !copy.clock.is_empty()).count() as u64)
        })
    }
}

/// Anti-entropy counters for one pair of nodes.
struct AntiEntropyProgress {
    rounds: u64,
    repaired: u64,
    failed: bool,
}

/// Configures a node for frequent anti-entropy rounds and early tombstone collection.
pub fn configure_fast_repair(node: &mut Node) {
    node.env.extend(SETTINGS.map(|(name, value)| (name, value.to_owned())));
}

/// Waits until no node has pending hints. In a sloppy-quorum keyspace, even a read of all replicas
/// can miss writes while hints are pending.
pub fn wait_until_no_hints(cluster: &impl TestCluster) {
    let client = cluster.client(0);
    eventually("all hints to be delivered", || {
        let request = HintsRequest::default();
        let hints = cluster.block_on(async { client.admin().hints(request).await }).ok()?;
        let nodes = hints.into_inner().nodes;
        let none = |node: &proto::v1::NodeHints| node.error.is_empty() && node.hints.is_empty();
        nodes.iter().all(none).then_some(())
    });
}

/// Asserts that every request succeeded, possibly after a retry.
pub fn assert_no_failed_requests(report: &ScenarioReport) {
    for summary in [&report.sloppy, &report.strict] {
        for kind in ["get", "put", "delete"] {
            let counts = summary.stats_for(kind);
            assert!(counts.ok > 20, "too few successful operations\n{summary}");
            assert_eq!(counts.failed + counts.indeterminate, 0, "{kind}s failed\n{summary}");
        }
    }
}

/// Starts a scenario in which rebalancing takes several seconds, by loading more data and
/// throttling transfers.
pub fn start_throttled_scenario(nodes: usize, quorum: Quorum) -> Scenario {
    start_throttled_load(Cluster::start_with(nodes, configure_fast_repair), quorum)
}

/// Like [`start_throttled_scenario`], on an existing cluster.
pub fn start_throttled_load<C: TestCluster>(cluster: C, quorum: Quorum) -> Scenario<C> {
    let scenario = Scenario::with_quorum(cluster, quorum, |options| LoadOptions {
        keys: 80,
        value_bytes: 2000,
        sessions: 4,
        per_second: Some(80),
        ..options
    });
    scenario.run_operations_fast(300);
    set_transfer_rate_limit(&scenario.cluster, &scenario.cluster.client(0), SLOW_TRANSFER_RATE);
    scenario
}

impl Cluster {
    /// Starts an additional node that is not yet a member, and returns its index.
    pub fn start_spare_node(&mut self) -> usize {
        let number = self.nodes.iter().filter_map(|node| node.name[1..].parse::<u32>().ok());
        let number = number.max().unwrap_or(0) + 1;
        let mut node = Node::new(self.dir(), &format!("n{number}"));
        configure_fast_repair(&mut node);
        node.start();
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Removes a node from [`Cluster::nodes`] and returns it. Call this method after the node has
    /// left the cluster and exited.
    pub fn take_node(&mut self, name: &str) -> Node {
        let at =
            self.nodes.iter().position(|node| node.name == name).expect("no node has this name");
        self.nodes.remove(at)
    }
}
