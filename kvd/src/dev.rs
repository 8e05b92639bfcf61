//! `kvd dev`: runs a local cluster for experiments. Each node is a separate process. The nodes are
//! stopped together and are never restarted automatically.

mod logs;
mod redis;
mod wan;

use crate::certs;
use crate::config::{DevFlags, Flags};
use anyhow::{Context, anyhow, bail};
use kvd_core::placement::layout::{REGIONS_MAX, is_valid_name};
use kvd_runtime::stderr::print_line;
use logs::NodeLogs;
use proto::client::Client;
use proto::dial::Dial;
use proto::shell::quoted;
use proto::tls::{ClientFiles, ClientTls};
use proto::v1::{
    ClusterView, GetClusterRequest, InitClusterRequest, Membership, NewMember, NodeState,
};
use serde::{Deserialize, Serialize};
use std::io::IsTerminal;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

const CLUSTER_NAME: &str = "dev";

/// Validity period of the generated certificates, in days.
const CERTS_DAYS: u32 = 365;

/// Timeout for a node to respond after it is started.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for the nodes to exit after they are asked to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for querying the cluster about whether an exited node was removed from the membership.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings that a dev cluster was created with. They are saved to disk because a restart must
/// reuse the node addresses recorded in the cluster's layout.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct DevSettings {
    nodes: u16,
    base_port: u16,
    zones: u16,
    #[serde(default)]
    tls: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    regions: Vec<String>,
    /// The Redis port of the first node. It is not part of the layout, so it may change at a restart.
    #[serde(skip)]
    redis_port: Option<u16>,
    #[serde(skip)]
    developer_mode: bool,
}

impl DevSettings {
    /// Returns the index of a node's region. Each region has a consecutive range of nodes.
    fn region_index(&self, node: u16) -> usize {
        usize::from(node) * self.regions.len() / usize::from(self.nodes)
    }

    /// Returns the address that a node listens on. A node's connections to its peers come from the
    /// same IP address, which tells the simulated WAN their region.
    fn listen_address(&self, node: u16) -> SocketAddr {
        (Ipv4Addr::new(127, 0, self.region_index(node) as u8, 1), self.base_port + node).into()
    }

    /// Returns the address at which the simulated WAN accepts a node's peer connections.
    fn advertised_address(&self, node: u16) -> SocketAddr {
        let mut address = self.listen_address(node);
        address.set_port(address.port() + if self.regions.is_empty() { 0 } else { self.nodes });
        address
    }

    fn redis_address(&self, node: u16) -> Option<SocketAddr> {
        Some((self.listen_address(node).ip(), self.redis_port? + node).into())
    }

    fn redis_addresses(&self) -> Vec<SocketAddr> {
        (0..self.nodes).filter_map(|node| self.redis_address(node)).collect()
    }

    fn build_node_args(&self, node: u16) -> Vec<String> {
        let mut args = vec!["--listen".to_owned(), self.listen_address(node).to_string()];
        if !self.regions.is_empty() {
            args.extend(["--advertise".to_owned(), self.advertised_address(node).to_string()]);
        }
        if let Some(address) = self.redis_address(node) {
            args.extend(["--redis-listen".to_owned(), address.to_string()]);
        }
        if self.developer_mode {
            args.push("--developer-mode".to_owned());
        }
        args
    }
}

/// Name of the file that lists the regions to cut off.
const CUT_FILE: &str = "cut";

/// Name of the admin client certificate in a TLS-enabled cluster.
const ADMIN: &str = "admin";

/// Runs the cluster until Ctrl-C. `inherited` contains the settings that the nodes inherit from the
/// environment.
pub(crate) async fn run(flags: DevFlags, inherited: &Flags) -> anyhow::Result<()> {
    std::fs::create_dir_all(&flags.dir)
        .with_context(|| format!("cannot create directory {}", flags.dir.display()))?;
    let mut settings = load_or_create_settings(&flags)?;
    settings.developer_mode = inherited.allows_developer_mode()?;
    let next_port = settings.advertised_address(0).port() + settings.nodes;
    settings.redis_port =
        redis::choose_port(&flags.redis, settings.base_port, next_port, settings.nodes)?;
    settings.redis_addresses().into_iter().try_for_each(redis::check_available)?;
    let cert_dir = settings.tls.then(|| ensure_certificates(&flags.dir, &settings)).transpose()?;
    if !settings.regions.is_empty() {
        let routes = (0..settings.nodes)
            .map(|it| (settings.advertised_address(it), settings.listen_address(it)));
        let delays = wan::Delays {
            round_trip: flags.region_delay.unwrap_or_default(),
            jitter: flags.region_jitter.unwrap_or_default(),
        };
        wan::start(&settings.regions, routes.collect(), delays, flags.dir.join(CUT_FILE)).await?;
    }
    let (exit_sender, mut exits) = mpsc::channel(usize::from(settings.nodes));
    let logs = NodeLogs::new();
    let mut stops = Vec::new();
    for index in 0..settings.nodes {
        stops.push(start_node(
            &flags.dir,
            &settings,
            index,
            cert_dir.as_ref(),
            exit_sender.clone(),
            logs.clone(),
        )?);
    }
    drop(exit_sender);
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let came_up = tokio::select! {
        outcome = bootstrap_cluster(&settings, cert_dir.as_ref()) => outcome.map(|()| true),
        ending = exits.recv() => match ending {
            Some((name, exit_description)) => Err(anyhow!("{name} {exit_description}; see its log above")),
            None => Ok(false),
        },
        _ = interrupt.recv() => Ok(false),
        _ = terminate.recv() => Ok(false),
    };
    let outcome = match came_up {
        Ok(true) => {
            print_instructions(&flags.dir, &settings, cert_dir.as_ref());
            logs.release();
            let mut left = stops.len();
            loop {
                tokio::select! {
                    _ = interrupt.recv() => break Ok(()),
                    _ = terminate.recv() => break Ok(()),
                    Some((name, exit_description)) = exits.recv() => {
                        left -= 1;
                        let next = match is_node_removed(&settings, cert_dir.as_ref(), &name).await {
                            true => "It was removed from the cluster and cannot be restarted".into(),
                            false => format!("To start it again:  {}", format_restart_command(&flags.dir, &settings, cert_dir.as_ref(), &name)),
                        };
                        print_line(&format!("{name} {exit_description}. {next}"));
                        if left == 0 {
                            break Err(anyhow!("all nodes have exited"));
                        }
                    }
                }
            }
        }
        stopped_or_failed => stopped_or_failed.map(|_| ()),
    };
    logs.release();
    drop(stops); // closing their standard input makes the nodes drain and exit
    let all_ended = async { while exits.recv().await.is_some() {} };
    if tokio::time::timeout(STOP_TIMEOUT, all_ended).await.is_err() {
        print_line("killing the nodes that did not stop in time");
    }
    outcome
}

/// Loads the dev cluster's saved settings, or saves the current flags if the directory is new.
/// Fails if the flags differ from the saved settings, because they would describe a different
/// cluster.
fn load_or_create_settings(flags: &DevFlags) -> anyhow::Result<DevSettings> {
    let (file, regions) = (flags.dir.join("dev.toml"), flags.regions.clone());
    if regions.len() > REGIONS_MAX.min(flags.nodes.into()) {
        bail!(
            "too many regions: each needs a node, and the limit is {REGIONS_MAX}; raise --nodes or name fewer regions"
        );
    }
    for (at, name) in regions.iter().enumerate() {
        if !is_valid_name(name) || regions[..at].contains(name) {
            bail!("invalid --regions: {name:?} is not a valid name or is listed twice");
        }
    }
    let Ok(text) = std::fs::read_to_string(&file) else {
        let base_port = flags.base_port.unwrap_or(proto::DEFAULT_PORT);
        if base_port.checked_add(flags.nodes * if regions.is_empty() { 1 } else { 2 }).is_none() {
            bail!(
                "{} nodes starting at port {base_port} would exceed port 65535; choose a lower \
                 --base-port",
                flags.nodes
            );
        }
        let settings = DevSettings {
            nodes: flags.nodes,
            base_port,
            zones: flags.zones,
            tls: flags.tls,
            regions,
            redis_port: None,
            developer_mode: false,
        };
        std::fs::write(&file, toml::to_string(&settings)?)?;
        return Ok(settings);
    };
    let settings: DevSettings =
        toml::from_str(&text).with_context(|| format!("failed to parse {}", file.display()))?;
    let requested = DevSettings {
        nodes: flags.nodes,
        base_port: flags.base_port.unwrap_or(settings.base_port),
        zones: flags.zones,
        tls: flags.tls,
        regions,
        redis_port: None,
        developer_mode: false,
    };
    if requested != settings {
        bail!(
            "{} contains a cluster created with --nodes {} --base-port {} --zones {}{}{}; use the \
             same flags or choose another --dir",
            flags.dir.display(),
            settings.nodes,
            settings.base_port,
            settings.zones,
            match &settings.regions[..] {
                [] => String::new(),
                regions => format!(" --regions {}", regions.join(",")),
            },
            if settings.tls { " --tls" } else { ", without --tls" },
        );
    }
    Ok(settings)
}

/// The directory that holds the certificates of a TLS-enabled cluster.
struct CertDir {
    dir: PathBuf,
}

impl CertDir {
    fn load_client_tls(&self) -> anyhow::Result<Option<ClientTls>> {
        let own = certs::CertPaths::new(&self.dir, ADMIN);
        let ca = Some(certs::CertPaths::new(&self.dir, "ca").cert);
        Ok(ClientTls::load(&ClientFiles { ca, cert: Some(own.cert), key: Some(own.key) })?)
    }

    fn build_tls_args(&self, name: &str) -> Vec<String> {
        let certs::CertPaths { cert, key } = certs::CertPaths::new(&self.dir, name);
        let ca = certs::CertPaths::new(&self.dir, "ca").cert;
        let flags = [("--tls-ca", ca), ("--tls-cert", cert), ("--tls-key", key)];
        flags
            .into_iter()
            .flat_map(|(flag, file)| [flag.to_owned(), file.display().to_string()])
            .collect()
    }
}

/// Generates any missing certificates for the nodes and the admin client.
fn ensure_certificates(dir: &Path, settings: &DevSettings) -> anyhow::Result<CertDir> {
    let dir = dir.join("certs");
    let absent = |name: &String| !certs::CertPaths::new(&dir, name).cert.exists();
    let nodes: Vec<String> = (0..settings.nodes).map(format_node_name).filter(absent).collect();
    let clients: Vec<String> = [ADMIN.to_owned()].into_iter().filter(absent).collect();
    certs::generate_certificates(&dir, &nodes, &[], &clients, CERTS_DAYS)?;
    Ok(CertDir { dir })
}

fn format_node_name(index: u16) -> String {
    format!("n{}", index + 1)
}

fn format_node_address(settings: &DevSettings, index: u16) -> String {
    settings.listen_address(index).to_string()
}

fn format_zone_name(settings: &DevSettings, index: u16) -> String {
    format!("z{}", index % settings.zones + 1)
}

type NodeExit = (String, String);

/// Spawns one node process and forwards its log output. Dropping the returned handle shuts the node
/// down.
fn start_node(
    dir: &Path,
    settings: &DevSettings,
    index: u16,
    cert_dir: Option<&CertDir>,
    exit_sender: mpsc::Sender<NodeExit>,
    logs: NodeLogs,
) -> anyhow::Result<tokio::process::ChildStdin> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg("--stop-with-stdin")
        .args(settings.build_node_args(index))
        .arg("--data-dir")
        .arg(dir.join(format_node_name(index)))
        .args(cert_dir.map(|it| it.build_tls_args(&format_node_name(index))).unwrap_or_default())
        .env(
            "KVD_LOG",
            std::env::var_os("KVD_LOG").filter(|it| !it.is_empty()).unwrap_or("warn".into()),
        )
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        // Use a separate process group, so that Ctrl-C reaches only this process, which then stops
        // the nodes cleanly.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    let stdin = child.stdin.take().context("failed to capture the node's standard input")?;
    let log = child.stderr.take().context("failed to capture the node's standard error")?;
    let label = format_log_prefix(index);
    tokio::spawn(async move {
        let mut lines = BufReader::new(log).split(b'\n');
        while let Ok(Some(line)) = lines.next_segment().await {
            logs.forward(format!("{label} {}", String::from_utf8_lossy(&line)));
        }
        let exit_description = wait_for_exit(&mut child).await;
        let _ = exit_sender.send((format_node_name(index), exit_description)).await; // the receiver may have been dropped
    });
    Ok(stdin)
}

async fn wait_for_exit(child: &mut Child) -> String {
    use std::os::unix::process::ExitStatusExt;
    match child.wait().await {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => format!("exited with code {code}"),
            (None, Some(signal)) => format!("was killed by signal {signal}"),
            (None, None) => "exited".into(),
        },
        Err(error) => format!("exited with unknown status: {error}"),
    }
}

/// Waits until every node responds, initializes the cluster if the nodes are blank, and waits until
/// every node sees all others as up.
async fn bootstrap_cluster(
    settings: &DevSettings,
    cert_dir: Option<&CertDir>,
) -> anyhow::Result<()> {
    let dial =
        Dial { tls: cert_dir.map(CertDir::load_client_tls).transpose()?.flatten(), from: None };
    let mut clients = Vec::new();
    for index in 0..settings.nodes {
        clients.push(wait_until_responding(&dial, &format_node_address(settings, index)).await?);
    }
    if fetch_cluster_view(&clients[0]).await?.id.is_empty() {
        let members = (0..settings.nodes).map(|index| NewMember {
            name: format_node_name(index),
            address: settings.advertised_address(index).to_string(),
            region: settings.regions.get(settings.region_index(index)).cloned().unwrap_or_default(),
            zone: format_zone_name(settings, index),
            weight: 1,
        });
        let request = InitClusterRequest {
            name: CLUSTER_NAME.into(),
            members: members.collect(),
            default_keyspace: None,
        };
        clients[0]
            .admin()
            .init_cluster(request)
            .await
            .context("failed to initialize the cluster")?;
    }
    let all_up = async {
        for client in &clients {
            while !fetch_cluster_view(client)
                .await?
                .nodes
                .iter()
                .all(|node| node.state() == NodeState::Up)
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        anyhow::Ok(())
    };
    let outcome = tokio::time::timeout(START_TIMEOUT, all_up).await;
    outcome.with_context(|| {
        format!("the nodes did not connect to each other within {} s", START_TIMEOUT.as_secs())
    })??;
    match settings.redis_port {
        Some(_) => redis::prepare_databases(&clients, START_TIMEOUT).await,
        None => Ok(()),
    }
}

async fn fetch_cluster_view(client: &Client) -> anyhow::Result<ClusterView> {
    let request = GetClusterRequest { events_since: u64::MAX, ..Default::default() };
    Ok(client.admin().get_cluster(request).await?.into_inner())
}

async fn wait_until_responding(dial: &Dial, address: &str) -> anyhow::Result<Client> {
    let endpoint = [address.to_owned()];
    let trying = async {
        loop {
            if let Ok(client) = Client::connect_by(dial, &endpoint, Duration::from_secs(1)).await {
                return client;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let answered = tokio::time::timeout(START_TIMEOUT, trying).await;
    answered
        .with_context(|| format!("no response from {address} within {} s", START_TIMEOUT.as_secs()))
}

/// Returns whether a node that exited has been removed from the cluster. If the node is still
/// listed as leaving, waits briefly for the removal to complete. Returns `false` if the wait times
/// out, because that means the node exited before it finished leaving and should be restarted.
async fn is_node_removed(settings: &DevSettings, cert_dir: Option<&CertDir>, node: &str) -> bool {
    let Ok(tls) = cert_dir.map(CertDir::load_client_tls).transpose() else { return false };
    let dial = Dial { tls: tls.flatten(), from: None };
    let others = (0..settings.nodes).filter(|index| format_node_name(*index) != node);
    let others: Vec<String> = others.map(|index| format_node_address(settings, index)).collect();
    let check = async {
        let client = Client::connect_by(&dial, &others, REMOVAL_CHECK_TIMEOUT).await.ok()?;
        loop {
            let view = fetch_cluster_view(&client).await.ok()?;
            match view.nodes.iter().find(|it| it.name == node) {
                None => return Some(true),
                Some(it) if it.membership() != Membership::Leaving => return Some(false),
                Some(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(REMOVAL_CHECK_TIMEOUT, check).await.ok().flatten().unwrap_or(false)
}

fn print_instructions(dir: &Path, settings: &DevSettings, cert_dir: Option<&CertDir>) {
    let nodes: Vec<String> = (0..settings.nodes)
        .map(|index| {
            format!("{} {}", format_node_name(index), format_node_address(settings, index))
        })
        .collect();
    print_line(&format!("cluster {CLUSTER_NAME} is up: {}", nodes.join(", ")));
    print_line(&format!("data is stored in {} and persists across restarts", dir.display()));
    for (at, region) in settings.regions.iter().enumerate() {
        let first =
            (0..settings.nodes).find(|node| settings.region_index(*node) == at).unwrap_or(0);
        print_line(&format!(
            "region {region}:  kvctl --endpoint {} status",
            settings.listen_address(first)
        ));
    }
    if let Some(region) = settings.regions.last() {
        let file = quoted(&dir.join(CUT_FILE).display().to_string());
        print_line(&format!(
            "to cut off a region:  echo {region} > {file}    to restore it:  rm {file}"
        ));
    }
    redis::print_urls(&settings.redis_addresses(), settings.tls);
    let mut exports = Vec::new();
    if settings.base_port != proto::DEFAULT_PORT {
        // The tools must still connect while the first node is down.
        let nodes = (0..settings.nodes.min(proto::DEV_ENDPOINTS))
            .map(|node| format_node_address(settings, node));
        exports.push(format!("KVCTL_ENDPOINTS={}", Vec::from_iter(nodes).join(",")));
    }
    if let Some(CertDir { dir }) = cert_dir {
        let own = certs::CertPaths::new(dir, ADMIN);
        let ca = certs::CertPaths::new(dir, "ca").cert;
        for (name, file) in [("CA", ca), ("CERT", own.cert), ("KEY", own.key)] {
            exports.push(format!("KVCTL_TLS_{name}={}", quoted(&file.display().to_string())));
        }
    }
    match exports.as_slice() {
        [] => {
            print_line("try it:  kvctl status; kvctl put greeting hello; kvctl get greeting; kvtop")
        }
        exports => print_line(&format!(
            "try it:  export {}; kvctl status; kvctl put greeting hello; kvtop",
            exports.join(" ")
        )),
    }
    if !proto::build::IS_OPTIMIZED {
        print_line(
            "this build is not optimized; to measure performance, use:  cargo build --release",
        );
    }
    print_line("Ctrl-C stops all nodes");
}

fn format_restart_command(
    dir: &Path,
    settings: &DevSettings,
    cert_dir: Option<&CertDir>,
    node: &str,
) -> String {
    let index = (0..settings.nodes).find(|index| format_node_name(*index) == node).unwrap_or(0);
    let data_dir = quoted(&dir.join(node).display().to_string());
    let mut line =
        format!("kvd --data-dir {data_dir}") + " " + &settings.build_node_args(index).join(" ");
    for arg in cert_dir.map(|it| it.build_tls_args(node)).unwrap_or_default() {
        line += &format!(" {}", quoted(&arg));
    }
    line
}

/// Returns the node's name as a log prefix, coloured if standard error is a terminal.
fn format_log_prefix(index: u16) -> String {
    let colours = [36, 33, 35, 32, 34, 31];
    let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    match std::io::stderr().is_terminal() && !plain {
        true => format!(
            "\x1b[{}m{:>3}\x1b[0m",
            colours[usize::from(index) % colours.len()],
            format_node_name(index)
        ),
        false => format!("{:>3}", format_node_name(index)),
    }
}
