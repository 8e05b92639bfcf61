//! The settings and the nodes of a local cluster. They are saved in `dev.toml`, because a restart must
//! reuse the addresses that are recorded in the cluster's layout.

use super::ports;
use crate::config::DevClusterFlags;
use anyhow::{Context, bail};
use kvd_core::placement::layout::{REGIONS_MAX, is_valid_name};
use proto::v1::NodeView;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

const SETTINGS_FILE: &str = "dev.toml";

const DEFAULT_NODES: u16 = 3;

#[derive(Serialize, Deserialize)]
pub(super) struct Settings {
    /// The number of nodes that the cluster was created with.
    #[serde(rename = "nodes")]
    initial_nodes: u16,
    pub(super) base_port: u16,
    /// Whether the cluster was created with `--base-port 0`.
    #[serde(default)]
    pub(super) picks_ports: bool,
    zones: u16,
    #[serde(default)]
    pub(super) tls: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) regions: Vec<String>,
    /// Every node that the cluster has had. A name or a port is never reused.
    #[serde(default, rename = "node")]
    pub(super) nodes: Vec<Node>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Node {
    /// The name of the node and of its data directory.
    pub(super) name: String,
    /// The node's connections to its peers come from this IP address, which identifies its region to
    /// the simulated WAN.
    pub(super) listen: SocketAddr,
    /// The address for peer connections. With regions, it belongs to the simulated WAN.
    pub(super) advertise: SocketAddr,
    pub(super) zone: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) region: String,
    /// The last known role. The cluster's layout takes precedence.
    pub(super) role: Role,
    /// This address is not part of the layout, so it may change at a restart.
    #[serde(skip)]
    pub(super) redis: Option<SocketAddr>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Role {
    Blank,
    Member,
    Removed,
}

impl Node {
    /// Compares ports, because a node can be added under any name, and as `localhost`.
    pub(super) fn is(&self, member: &NodeView) -> bool {
        member.address.ends_with(&format!(":{}", self.advertise.port()))
    }
}

impl Settings {
    /// Loads the saved settings, or derives them from the flags if the directory is new.
    pub(super) fn load_or_create(dir: &Path, flags: &DevClusterFlags) -> anyhow::Result<Self> {
        let file = dir.join(SETTINGS_FILE);
        let text = match std::fs::read_to_string(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Self::create(flags),
            read => read.with_context(|| format!("cannot read {}", file.display()))?,
        };
        let mut settings: Self =
            toml::from_str(&text).with_context(|| format!("failed to parse {}", file.display()))?;
        // Earlier releases saved only the flags.
        if settings.nodes.is_empty() {
            settings.add_initial_nodes()?;
        }

        settings.check_flags(dir, flags)?;
        if settings.picks_ports {
            settings.ports().for_each(ports::reserve);
        }
        Ok(settings)
    }

    pub(super) fn save(&self, dir: &Path) -> anyhow::Result<()> {
        let (file, temporary) = (dir.join(SETTINGS_FILE), dir.join("dev.toml.new"));
        std::fs::write(&temporary, toml::to_string(self)?)
            .and_then(|()| std::fs::rename(&temporary, &file))
            .with_context(|| format!("cannot write {}", file.display()))
    }

    fn create(flags: &DevClusterFlags) -> anyhow::Result<Self> {
        let mut settings = Self {
            initial_nodes: flags.nodes.unwrap_or(DEFAULT_NODES),
            base_port: flags.base_port.unwrap_or(proto::DEFAULT_PORT),
            picks_ports: flags.base_port == Some(0),
            zones: flags.zones.unwrap_or(1),
            tls: flags.tls,
            regions: flags.regions.clone(),
            nodes: Vec::new(),
        };
        check_regions(&settings.regions, settings.initial_nodes)?;
        if settings.picks_ports {
            settings.base_port = ports::pick(settings.initial_nodes * settings.ports_per_node())?;
        }
        settings.add_initial_nodes()?;
        Ok(settings)
    }

    /// Gives each region a consecutive range of nodes. The advertised ports follow the listen ports.
    fn add_initial_nodes(&mut self) -> anyhow::Result<()> {
        let (count, base_port) = (self.initial_nodes, self.base_port);
        if base_port.checked_add(count * self.ports_per_node()).is_none() {
            bail!(
                "{count} nodes starting at port {base_port} would exceed port 65535; choose a \
                 lower --base-port"
            );
        }

        let advertise_offset = if self.regions.is_empty() { 0 } else { count };
        for index in 0..count {
            let region = usize::from(index) * self.regions.len() / usize::from(count);
            let port = base_port + index;
            let node = self.build_node(index.into(), region, port, port + advertise_offset);
            self.nodes.push(Node { role: Role::Member, ..node });
        }
        Ok(())
    }

    /// Fails if the flags describe a different cluster. An omitted flag matches any setting.
    fn check_flags(&self, dir: &Path, flags: &DevClusterFlags) -> anyhow::Result<()> {
        let counts = [self.initial_nodes, self.members().count() as u16];
        let is_same = flags.nodes.is_none_or(|nodes| counts.contains(&nodes))
            && flags.base_port.is_none_or(|port| port == 0 || port == self.base_port)
            && flags.zones.is_none_or(|zones| zones == self.zones)
            && (flags.regions.is_empty() || flags.regions == self.regions)
            && (!flags.tls || self.tls);
        if is_same {
            return Ok(());
        }
        bail!(
            "{} contains a cluster created with --nodes {} --base-port {} --zones {}{}{}; omit \
             these flags to restart it, or choose another --dir",
            dir.display(),
            self.initial_nodes,
            self.base_port,
            self.zones,
            match &self.regions[..] {
                [] => String::new(),
                regions => format!(" --regions {}", regions.join(",")),
            },
            if self.tls { " --tls" } else { ", without --tls" },
        )
    }

    /// Chooses the name and the ports of an additional node.
    pub(super) fn plan_node(&self, dir: &Path, region: Option<&str>) -> anyhow::Result<Node> {
        let region = region.map_or(Ok(0), |name| self.find_region(name))?;
        let is_name_taken = |name: String| self.find(&name).is_ok() || dir.join(name).exists();
        let mut index = self.nodes.len();
        while is_name_taken(format_node_name(index)) {
            index += 1;
        }

        let port = self.find_free_port(region, self.base_port)?;
        let mut advertised_port = port;
        if !self.regions.is_empty() {
            advertised_port = self.find_free_port(region, port.saturating_add(1))?;
        }
        let mut node = self.build_node(index, region, port, advertised_port);

        let redis_ports = self.nodes.iter().filter_map(|node| Some(node.redis?.port()));
        if let Some(last) = redis_ports.max() {
            let mut redis_port = self.find_free_port(region, last)?;
            while [port, advertised_port].contains(&redis_port) {
                redis_port = self.find_free_port(region, redis_port.saturating_add(1))?;
            }
            node.redis = Some((node.listen.ip(), redis_port).into());
        }
        Ok(node)
    }

    fn find_region(&self, name: &str) -> anyhow::Result<usize> {
        if self.regions.is_empty() {
            bail!("the cluster was created without --regions; omit --region");
        }
        self.regions.iter().position(|region| region == name).with_context(|| {
            format!("unknown region {name:?}; the regions are {}", self.regions.join(", "))
        })
    }

    fn find_free_port(&self, region: usize, first: u16) -> anyhow::Result<u16> {
        if self.picks_ports {
            return ports::pick(1);
        }
        let is_free = |port: &u16| {
            self.ports().all(|used| used != *port) && ports::is_free(build_address(region, *port))
        };
        (first..u16::MAX).find(is_free).with_context(|| format!("no port above {first} is free"))
    }

    fn build_node(&self, index: usize, region: usize, port: u16, advertised_port: u16) -> Node {
        Node {
            name: format_node_name(index),
            listen: build_address(region, port),
            advertise: build_address(region, advertised_port),
            zone: format!("z{}", index % usize::from(self.zones.max(1)) + 1),
            region: self.regions.get(region).cloned().unwrap_or_default(),
            role: Role::Blank,
            redis: None,
        }
    }

    fn ports_per_node(&self) -> u16 {
        if self.regions.is_empty() { 1 } else { 2 }
    }

    /// Returns the ports of all nodes, including those that are not running.
    pub(super) fn ports(&self) -> impl Iterator<Item = u16> {
        let addresses = |node: &Node| [Some(node.listen), Some(node.advertise), node.redis];
        self.nodes.iter().flat_map(addresses).flatten().map(|address| address.port())
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.role == Role::Member)
    }

    /// Returns the index of the node called `name`.
    pub(super) fn find(&self, name: &str) -> anyhow::Result<usize> {
        self.nodes.iter().position(|node| node.name == name).with_context(|| {
            let names = Vec::from_iter(self.nodes.iter().map(|node| node.name.as_str()));
            format!("unknown node {name:?}; the nodes are {}", names.join(", "))
        })
    }
}

fn check_regions(regions: &[String], nodes: u16) -> anyhow::Result<()> {
    if regions.len() > REGIONS_MAX.min(nodes.into()) {
        bail!(
            "too many regions: each needs a node, and the limit is {REGIONS_MAX}; raise --nodes or name fewer regions"
        );
    }
    for (at, name) in regions.iter().enumerate() {
        if !is_valid_name(name) || regions[..at].contains(name) {
            bail!("invalid --regions: {name:?} is not a valid name or is listed twice");
        }
    }
    Ok(())
}

fn format_node_name(index: usize) -> String {
    format!("n{}", index + 1)
}

fn build_address(region: usize, port: u16) -> SocketAddr {
    (Ipv4Addr::new(127, 0, region as u8, 1), port).into()
}
