//! Tests that run the daemon's code for many nodes in one process, on virtual time.
//!
//! All nodes and clients share one paused, single-threaded runtime, which runs whenever the test
//! waits. The network and the disks are simulated. A seed determines the whole run.

mod harness;
mod health;
mod membership;
mod recovery;
mod requests;
mod swarm;

use harness::machine::{Machine, Storage};
use harness::network::Network;
use kvd::simulation::{Node, Process, now_ms, random_u64};
use kvd_core::key::Key;
use proto::client::Client;
use proto::dial::Dial;
use proto::v1::{
    Change, ClusterSettings, CreateKeyspaceRequest, InitClusterRequest, Keyspace, LocateRequest,
    Mode, NewMember, RegionReplicas, change,
};
use stats_alloc::StatsAlloc;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tests::cluster::TestCluster;
use tests::{WAIT_TIMEOUT, eventually, time};
use tokio::runtime::{Builder, Runtime};

/// Simulated nodes use the daemon's allocator, which is faster than that of the system.
#[global_allocator]
static ALLOCATOR: StatsAlloc<mimalloc::MiMalloc> = StatsAlloc::new(mimalloc::MiMalloc);

/// A simulated cluster. Node `i` is named `n{i + 1}`.
pub(crate) struct Simulation {
    pub(crate) network: Arc<Network>,
    runtime: Arc<Runtime>,
    /// The process of the test and its clients.
    root: Process,
    machines: Vec<Machine>,
    flags: Vec<String>,
    dir: TempDir,
}

impl Simulation {
    /// The region of each node in a small sparse cluster. Only `eu` has more nodes than a partition
    /// has holders.
    pub(crate) const SPARSE_REGIONS: [&'static str; 11] =
        ["ap", "ap", "ap", "us", "us", "us", "eu", "eu", "eu", "eu", "eu"];

    /// Starts `count` nodes with the given flags, and waits until they have formed a cluster.
    pub(crate) fn start(count: usize, seed: u64, flags: &[&str]) -> Self {
        Self::start_in_regions(&vec![""; count], Duration::ZERO, seed, flags)
    }

    /// Like [`Self::start`], but starts one node for each entry of `regions`. `round_trip` is the
    /// additional delay between nodes in different regions.
    pub(crate) fn start_in_regions(
        regions: &[&str],
        round_trip: Duration,
        seed: u64,
        flags: &[&str],
    ) -> Self {
        let mut runtime = Builder::new_current_thread();
        #[cfg(tokio_unstable)]
        runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()));
        let runtime = Arc::new(runtime.enable_time().start_paused(true).build().unwrap());
        // The test's thread reads virtual time from now on, and the runtime lasts as long as the process.
        std::mem::forget((runtime.enter(), Arc::clone(&runtime)));
        let root = Process::start_simulation(!seed, tokio::time::Instant::now());
        kvd_client::simulation::install(random_u64);
        time::simulate(Arc::clone(&runtime), now_ms);
        if let Some(path) = std::env::var_os(harness::trace::VARIABLE) {
            harness::trace::start(path.as_ref());
        }
        let small = ["--cache-mib", "2", "--write-buffer-mib", "1"];
        let flags = small.iter().chain(flags).map(|flag| (*flag).to_owned()).collect();
        let (network, dir) = (Network::install(seed, round_trip), TempDir::new().unwrap());
        let mut simulation = Self { network, runtime, root, machines: Vec::new(), flags, dir };
        let members = regions.iter().map(|region| simulation.start_blank_node_in(region)).collect();
        let request = InitClusterRequest { name: "test".into(), members, default_keyspace: None };
        simulation.block_on(simulation.client(0).admin().init_cluster(request)).unwrap();
        simulation.wait_until_connected();
        simulation
    }

    /// Starts a node that does not belong to the cluster yet.
    pub(crate) fn start_blank_node(&mut self) -> NewMember {
        self.start_blank_node_in("")
    }

    pub(crate) fn start_blank_node_in(&mut self, region: &str) -> NewMember {
        let index = self.machines.len();
        self.network.set_region(ip_of(index), region);
        self.machines.push(Machine::new(address_of(index), Storage::new(self.dir.path())));
        self.restart(index);
        NewMember {
            name: name_of(index),
            address: address_of(index).to_string(),
            region: region.into(),
            ..Default::default()
        }
    }

    /// Starts a node that has crashed.
    pub(crate) fn restart(&mut self, index: usize) {
        let process = self.root.create_sibling(&name_of(index), random_u64());
        let network = Arc::clone(&self.network);
        self.runtime.block_on(self.machines[index].start(process, &self.flags, network));
    }

    /// Changes the value of a flag for the nodes that start from now on.
    pub(crate) fn set_flag(&mut self, name: &str, value: String) {
        let position = self.flags.iter().position(|flag| flag == name).unwrap();
        self.flags[position + 1] = value;
    }

    /// Stops a node as a power failure would.
    pub(crate) fn crash(&mut self, index: usize) {
        self.machines[index].crash(&self.network);
    }

    /// Shuts a node down gracefully, as `SIGTERM` would.
    fn stop(&mut self, index: usize) {
        self.machines[index].running().unwrap().terminate();
        self.wait_for_clean_exit(index);
        self.crash(index);
    }

    fn wait_for_clean_exit(&self, index: usize) {
        let daemon = self.machines[index].daemon.as_ref().unwrap();
        eventually("the node to exit", || daemon.exit_status()).as_ref().unwrap();
    }

    /// Stops the traffic from each node in `from` to each node in `to`.
    pub(crate) fn cut_one_way(&self, from: &[usize], to: &[usize]) {
        self.network
            .cut(from.iter().flat_map(|from| to.iter().map(|to| (ip_of(*from), ip_of(*to)))));
    }

    /// Stops all traffic between the nodes in `group` and the other nodes.
    pub(crate) fn isolate(&self, group: &[usize]) {
        let rest: Vec<usize> = (0..self.machines.len()).filter(|it| !group.contains(it)).collect();
        self.cut_one_way(group, &rest);
        self.cut_one_way(&rest, group);
    }

    pub(crate) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        (0..self.machines.len()).map(|index| address_of(index).to_string()).collect()
    }

    pub(crate) fn names_and_addresses(&self) -> Vec<(String, String)> {
        (0..).map(name_of).zip(self.addresses()).collect()
    }

    pub(crate) fn client(&self, index: usize) -> Client {
        self.block_on(Client::connect(&[address_of(index).to_string()], WAIT_TIMEOUT)).unwrap()
    }

    pub(crate) fn node(&self, index: usize) -> Arc<Node> {
        Arc::clone(&self.machines[index].daemon.as_ref().unwrap().node)
    }

    pub(crate) fn stored_key(&self, keyspace: &str, key: &str) -> Key {
        let keyspace = self.node(0).cluster().unwrap().keyspace(keyspace).unwrap().id();
        Key::new(keyspace, key.to_owned().into()).unwrap()
    }

    /// Returns the number of running nodes that store a value or a tombstone for `key`.
    pub(crate) fn count_copies(&self, key: &Key) -> usize {
        self.running_nodes().iter().filter(|node| node.store.read(key).unwrap().is_some()).count()
    }

    /// Changes the cluster settings, and waits until the change has settled.
    pub(crate) fn configure(&self, settings: ClusterSettings) {
        self.apply(vec![Change { change: Some(change::Change::SetCluster(settings)) }], &[])
            .unwrap();
        self.wait_until_settled();
    }

    /// Makes the cluster sparse, and limits each partition to one fallback per region.
    pub(crate) fn make_sparse(&self) {
        self.configure(ClusterSettings {
            fallbacks_max: Some(1),
            full_mesh_max: Some(9),
            out_after_ms: None,
        });
        self.wait_for_all_nodes("the cluster to be sparse", |node, _| {
            node.cluster().unwrap().is_sparse
        });
    }

    pub(crate) fn assert_has_on_demand_links(&self) {
        let has_links = self.running_nodes().iter().any(|node| node.links.counts().1 > 0);
        assert!(has_links, "no node has an on-demand link");
    }

    /// Creates keyspaces, and waits until every node serves them.
    pub(crate) fn create_keyspaces(&self, keyspaces: impl IntoIterator<Item = Keyspace>) {
        let keyspaces = Vec::from_iter(keyspaces);
        keyspaces.iter().for_each(|keyspace| self.create_keyspace(0, keyspace.clone()));
        self.wait_for_all_nodes("the keyspaces to be created", |node, _| {
            keyspaces.iter().all(|it| node.cluster().unwrap().keyspace(&it.name).is_ok())
        });
        self.wait_until_settled();
    }

    pub(crate) fn running_nodes(&self) -> Vec<Arc<Node>> {
        self.machines.iter().filter_map(Machine::running).map(|it| Arc::clone(&it.node)).collect()
    }

    pub(crate) fn create_keyspace(&self, via: usize, keyspace: Keyspace) {
        let request = CreateKeyspaceRequest { keyspace: Some(keyspace) };
        self.block_on(self.client(via).admin().create_keyspace(request)).unwrap();
    }

    /// Returns the indexes of the nodes in a key's preference list. The replicas come first.
    pub(crate) fn preference_list(&self, keyspace: &str, key: &str) -> Vec<usize> {
        let request = LocateRequest { keyspace: keyspace.into(), key: key.to_owned().into() };
        let reply = self.block_on(self.client(0).admin().locate(request)).unwrap().into_inner();
        reply.preference.iter().map(|it| it.node[1..].parse::<usize>().unwrap() - 1).collect()
    }

    /// Waits until every running node can send requests to all the others, and to no other member.
    pub(crate) fn wait_until_connected(&self) {
        self.wait_for_all_nodes("the nodes to connect", |node, running| {
            let count = |peers: Vec<bool>| peers.into_iter().filter(|is_usable| *is_usable).count();
            let usable =
                node.cluster().map(|it| it.peers.values().map(|it| it.is_usable()).collect());
            usable.is_ok_and(|peers| count(peers) == running - 1)
        });
    }

    pub(crate) fn wait_until_level_is_active(&self) {
        self.wait_for_all_nodes("the protocol level to be activated", |node, _| {
            node.features.active_level() == node.features.supported
        });
    }

    pub(crate) fn wait_until_settled(&self) {
        self.wait_for_all_nodes("the layout to settle", |node, _| {
            node.cluster().is_ok_and(|cluster| cluster.history.is_settled())
        });
    }

    /// Waits until all nodes are connected and all hints have been delivered.
    pub(crate) fn wait_until_healed(&self) {
        self.wait_until_connected();
        self.wait_for_all_nodes("hints to be delivered", |node, _| {
            node.store.hint_totals().values().all(|totals| totals.keys == 0)
        });
    }

    fn wait_for_all_nodes(&self, description: &str, is_done: impl Fn(&Node, usize) -> bool) {
        let nodes = self.running_nodes();
        eventually(description, || {
            nodes.iter().all(|node| is_done(node, nodes.len())).then_some(())
        });
    }
}

impl TestCluster for Simulation {
    fn active_nodes(&self) -> Vec<(String, String)> {
        let nodes = self.names_and_addresses().into_iter().zip(&self.machines);
        nodes.filter_map(|(node, machine)| machine.running().and(Some(node))).collect()
    }

    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.block_on(work)
    }

    fn dial(&self) -> Dial {
        Dial::default()
    }

    fn dir(&self) -> &Path {
        self.dir()
    }
}

/// Returns the settings of a keyspace with N=3, R=2 and W=2.
pub(crate) fn make_keyspace(name: &str, mode: Mode) -> Keyspace {
    Keyspace { name: name.into(), n: 3, r: 2, w: 2, mode: mode.into(), ..Keyspace::default() }
}

/// Parses a list such as `eu=3,us=3`.
pub(crate) fn parse_regions(list: &str) -> Vec<RegionReplicas> {
    list.split_terminator(',').map(|count| proto::region::parse_count(count).unwrap()).collect()
}

fn name_of(index: usize) -> String {
    format!("n{}", index + 1)
}

fn index_of_name(name: &str) -> Option<usize> {
    Some(name.strip_prefix('n')?.parse::<usize>().ok()? - 1)
}

fn ip_of(index: usize) -> IpAddr {
    IpAddr::from([127, 1, (index / 200) as u8, (index % 200) as u8 + 1])
}

/// Returns a node's simulated address. No socket is ever bound to it.
fn address_of(index: usize) -> SocketAddr {
    SocketAddr::new(ip_of(index), 7400)
}
