//! The nodes of a running local cluster: their processes, and their roles in the cluster.

use super::logs::{NodeLogs, format_log_prefix};
use super::process::{self, NodeProcess};
use super::settings::{Node, Role, Settings};
use super::tls::CertDir;
use super::wan::{self, Wan};
use super::{ports, redis};
use crate::config::DevClusterFlags;
use crate::config::redis::DevRedisFlags;
use futures_util::future::join_all;
use kvd_runtime::clock;
use kvd_runtime::stderr::print_line;
use kvd_storage::identity::STORE_DIR;
use proto::dial::Dial;
use proto::v1::{ClusterView, NodeView};
use std::collections::BTreeMap;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

/// Timeout for the nodes to exit after they are asked to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval between checks while the supervisor waits for nodes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The views of the nodes that responded, by node index. The view of a blank node has no ID.
pub(super) type Views = BTreeMap<usize, ClusterView>;

pub(super) struct Nodes {
    pub(super) dir: PathBuf,
    pub(super) settings: Settings,
    pub(super) certs: Option<CertDir>,
    pub(super) logs: NodeLogs,
    /// The running nodes, by their index in the settings.
    pub(super) processes: BTreeMap<usize, NodeProcess>,
    pub(super) redis_flags: DevRedisFlags,
    wan: Option<Wan>,
    dial: Dial,
    developer_mode: bool,
    lock: &'static File,
}

impl Nodes {
    /// Loads or creates the cluster in `dir`, without starting any node.
    pub(super) async fn open(
        dir: &Path,
        flags: &DevClusterFlags,
        developer_mode: bool,
        lock: &'static File,
    ) -> anyhow::Result<Self> {
        let mut settings = Settings::load_or_create(dir, flags)?;
        redis::assign_addresses(&flags.redis, &mut settings)?;
        let certs = settings.tls.then(|| CertDir::open(dir)).transpose()?;
        let tls = certs.as_ref().map(CertDir::load_client_tls).transpose()?.flatten();
        let delays = wan::Delays {
            round_trip: flags.region_delay.unwrap_or_default(),
            jitter: flags.region_jitter.unwrap_or_default(),
        };
        let has_regions = !settings.regions.is_empty();
        let wan = has_regions.then(|| Wan::start(&settings.regions, delays, dir));

        let mut nodes = Self {
            dir: dir.to_owned(),
            settings,
            certs,
            logs: NodeLogs::new(),
            processes: BTreeMap::new(),
            redis_flags: flags.redis.clone(),
            wan,
            dial: Dial { tls, from: None },
            developer_mode,
            lock,
        };
        // A new cluster is saved only if its ports are free, so that other ports can still be chosen.
        for node in nodes.settings.nodes.clone().iter().filter(|node| node.role != Role::Removed) {
            nodes.prepare_ports(node).await?;
        }
        nodes.settings.save(dir)?;
        Ok(nodes)
    }

    async fn prepare_ports(&mut self, node: &Node) -> anyhow::Result<()> {
        ports::check_available(node.listen)?;
        node.redis.into_iter().try_for_each(redis::check_available)?;
        match &mut self.wan {
            Some(wan) if node.advertise != node.listen => {
                wan.proxy(node.advertise, node.listen).await
            }
            _ => Ok(()),
        }
    }

    /// Starts the process of a node, without waiting for it to respond.
    pub(super) async fn spawn(&mut self, index: usize) -> anyhow::Result<()> {
        let node = self.settings.nodes[index].clone();
        self.prepare_ports(&node).await?;

        let mut args = Vec::new();
        if node.advertise != node.listen {
            args.extend(["--advertise".to_owned(), node.advertise.to_string()]);
        }
        if let Some(address) = node.redis {
            args.extend(["--redis-listen".to_owned(), address.to_string()]);
        }
        if self.developer_mode {
            args.push("--developer-mode".to_owned());
        }
        if let Some(certs) = &self.certs {
            args.extend(certs.prepare_node(&node.name, node.listen.ip().to_string())?);
        }

        let (data_dir, label) = (self.dir.join(&node.name), format_log_prefix(index, &node.name));
        let process =
            NodeProcess::spawn(&data_dir, node.listen, &args, self.lock, label, self.logs.clone())?;
        self.processes.insert(index, process);
        Ok(())
    }

    /// Records an additional node and returns its index.
    pub(super) fn insert(&mut self, node: Node) -> anyhow::Result<usize> {
        self.settings.nodes.push(node);
        self.settings.save(&self.dir)?;
        Ok(self.settings.nodes.len() - 1)
    }

    /// Returns whether a node is running in a process that the supervisor did not start.
    pub(super) fn is_unmanaged(&self, index: usize) -> bool {
        !self.processes.contains_key(&index)
            && process::is_in_use(&self.dir.join(&self.settings.nodes[index].name))
    }

    /// Returns the exit status of a node if it has exited since the last call.
    pub(super) fn reap(&mut self, index: usize) -> Option<ExitStatus> {
        let status = self.processes.get_mut(&index)?.exit_status()?;
        self.processes.remove(&index);
        Some(status)
    }

    /// Returns a node that has exited since the last call.
    pub(super) fn reap_any(&mut self) -> Option<(usize, ExitStatus)> {
        (0..self.settings.nodes.len()).find_map(|index| Some((index, self.reap(index)?)))
    }

    /// Fetches the view of each running node, and updates the roles from the newest one.
    pub(super) async fn refresh(&mut self) -> Views {
        let dial = &self.dial;
        let fetches = self
            .processes
            .iter_mut()
            .map(|(index, process)| async move { Some((*index, process.fetch_view(dial).await?)) });
        let views: Views = join_all(fetches).await.into_iter().flatten().collect();

        let Some(newest) = find_newest(&views) else { return views };
        for index in 0..self.settings.nodes.len() {
            let node = &self.settings.nodes[index];
            let has_joined = views.get(&index).is_some_and(|view| !view.id.is_empty());
            if newest.nodes.iter().any(|member| node.is(member)) {
                self.set_role(index, Role::Member);
            } else if has_joined || node.role == Role::Member {
                self.set_role(index, Role::Removed);
            }
        }
        views
    }

    pub(super) fn set_role(&mut self, index: usize, role: Role) {
        if std::mem::replace(&mut self.settings.nodes[index].role, role) == role {
            return;
        }
        // The next start corrects an outdated role, so a full disk need not stop the cluster.
        if let Err(error) = self.settings.save(&self.dir) {
            print_line(&format!("{error:#}"));
        }
    }

    /// Takes over a member that was started manually, if it is stopped and its data directory is in
    /// the cluster's directory.
    pub(super) fn adopt(&mut self, member: &NodeView) -> anyhow::Result<()> {
        let Ok(address) = member.address.parse::<SocketAddr>() else { return Ok(()) };
        let data_dir = self.dir.join(&member.name);
        let is_known =
            self.settings.nodes.iter().any(|node| node.is(member) || node.name == member.name);
        let is_local = address.ip().is_loopback() && data_dir.join(STORE_DIR).is_dir();
        if is_known || !is_local || process::is_in_use(&data_dir) {
            return Ok(());
        }

        let node = Node {
            name: member.name.clone(),
            listen: address,
            advertise: address,
            zone: member.zone.clone(),
            region: member.region.clone(),
            role: Role::Member,
            redis: None,
        };
        self.insert(node).map(drop)
    }

    /// Stops all nodes and waits until they have exited.
    pub(super) async fn stop(&mut self) {
        self.processes.values_mut().for_each(NodeProcess::request_shutdown);
        let deadline = clock::now() + STOP_TIMEOUT;
        while !self.processes.is_empty() && clock::now() < deadline {
            if self.reap_any().is_none() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }

        if !self.processes.is_empty() {
            print_line("killing the nodes that did not stop in time");
            join_all(std::mem::take(&mut self.processes).into_values().map(NodeProcess::kill))
                .await;
        }
    }
}

/// Returns the view with the newest layout, or `None` if all nodes are blank.
pub(super) fn find_newest(views: &Views) -> Option<&ClusterView> {
    let joined = views.values().filter(|view| !view.id.is_empty());
    // A leaving node stays listed until its removal completes, which does not change the layout.
    joined.max_by_key(|view| {
        (view.layout.as_ref().map(|layout| layout.depth), std::cmp::Reverse(view.nodes.len()))
    })
}
