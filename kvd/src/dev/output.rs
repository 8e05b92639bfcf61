//! The text that `kvd dev` and its subcommands print.

use super::detach::LOG_FILE;
use super::nodes::Nodes;
use super::readiness::CLUSTER_NAME;
use super::settings::{Node, Role};
use super::tls::CLIENT_VARIABLES;
use super::wan::CUT_FILE;
use crate::config::DEV_DEFAULT_DIR;
use proto::shell::quoted;
use proto::v1::ClusterView;
use std::path::Path;

/// Returns the command line that runs `kvd dev` with `args` on the cluster in `dir`.
pub(super) fn format_command(dir: &Path, args: &str) -> String {
    let mut words = vec!["kvd dev".to_owned(), args.to_owned()];
    if dir != Path::new(DEV_DEFAULT_DIR) {
        words.extend(["--dir".to_owned(), quote_path(dir)]);
    }
    words.retain(|word| !word.is_empty());
    words.join(" ")
}

pub(super) fn format_join_command(node: &Node) -> String {
    let Node { name, advertise, zone, region, .. } = node;
    let command = format!("kvctl nodes add {name}={advertise} --zone {zone}");
    if region.is_empty() { command } else { format!("{command} --region {region}") }
}

pub(super) fn format_node_json(node: &Node) -> String {
    let document = serde_json::json!({
        "name": node.name,
        "address": node.advertise,
        "endpoint": node.listen,
        "zone": node.zone,
        "region": (!node.region.is_empty()).then_some(&node.region),
        "command": format_join_command(node),
    });
    format!("{document:#}\n")
}

/// Returns the shell commands that point kvctl and kvtop at the cluster.
pub(super) fn format_exports(nodes: &Nodes) -> String {
    let variables = list_variables(nodes, usize::MAX);
    let mut commands =
        String::from_iter(variables.iter().map(|variable| format!("export {variable}\n")));
    if nodes.certs.is_none() {
        // The shell may still have the variables of another cluster.
        commands += &format!("unset {}\n", CLIENT_VARIABLES.join(" "));
    }
    commands
}

fn list_variables(nodes: &Nodes, endpoints_max: usize) -> Vec<String> {
    let endpoints =
        nodes.settings.members().take(endpoints_max).map(|node| node.listen.to_string());
    let mut variables = vec![format!("KVCTL_ENDPOINTS={}", Vec::from_iter(endpoints).join(","))];
    if let Some(certs) = &nodes.certs {
        let files = certs.list_client_variables();
        variables.extend(files.map(|(name, file)| format!("{name}={}", quote_path(&file))));
    }
    variables
}

/// Returns a table with one row per node.
pub(super) fn format_status(nodes: &Nodes) -> String {
    let mut rows = vec![["NODE", "STATE", "ROLE", "PID", "ADDRESS", "REDIS"].map(str::to_owned)];
    for (index, node) in nodes.settings.nodes.iter().enumerate() {
        let process = nodes.processes.get(&index);
        let state = match process {
            Some(_) => "running",
            None if nodes.is_unmanaged(index) => "unmanaged",
            None => "stopped",
        };
        let role = match node.role {
            Role::Blank => "blank",
            Role::Member => "member",
            Role::Removed => "removed",
        };
        let id = process.and_then(|process| process.id()).map_or("-".into(), |id| id.to_string());
        let redis = node.redis.map_or("-".into(), |address| address.to_string());
        rows.push([
            node.name.clone(),
            state.into(),
            role.into(),
            id,
            node.listen.to_string(),
            redis,
        ]);
    }

    let has_redis = nodes.settings.nodes.iter().any(|node| node.redis.is_some());
    let columns = rows[0].len() - usize::from(!has_redis);
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let format_row = |row: &[String; 6]| {
        let cells = (0..columns).map(|column| format!("{:1$}", row[column], width(column)));
        Vec::from_iter(cells).join("  ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(format_row).collect()
}

/// Returns the lines that are printed once the cluster is up.
pub(super) fn list_instructions(
    nodes: &Nodes,
    view: &ClusterView,
    is_detached: bool,
) -> Vec<String> {
    let (dir, settings) = (&nodes.dir, &nodes.settings);
    let members = settings.members().map(|node| format!("{} {}", node.name, node.listen));
    let mut lines = vec![
        format!("cluster {CLUSTER_NAME} is up: {}", Vec::from_iter(members).join(", ")),
        format!("data is stored in {} and persists across restarts", dir.display()),
    ];
    for member in &view.nodes {
        if !settings.nodes.iter().any(|node| node.is(member)) {
            lines.push(format!("{} at {} must be started manually", member.name, member.address));
        }
    }
    lines.extend(list_region_instructions(nodes));
    lines.extend(describe_redis_urls(nodes));
    lines.push(suggest_first_commands(nodes));
    if !proto::build::IS_OPTIMIZED {
        lines.push(
            "this build is not optimized; to measure performance, use:  cargo build --release"
                .into(),
        );
    }

    if is_detached {
        lines.push(format!("logs are written to {}", dir.join(LOG_FILE).display()));
        lines.push(format!("to stop all nodes:  {}", format_command(dir, "stop")));
    } else {
        lines.push("Ctrl-C stops all nodes".into());
    }
    lines
}

fn list_region_instructions(nodes: &Nodes) -> Vec<String> {
    let regions = &nodes.settings.regions;
    let describe = |region: &String| {
        let first = nodes.settings.members().find(|node| node.region == *region)?;
        Some(format!("region {region}:  kvctl --endpoint {} status", first.listen))
    };
    let file = quote_path(&nodes.dir.join(CUT_FILE));
    let cut = regions.last().map(|region| {
        format!("to cut off a region:  echo {region} > {file}    to restore it:  rm {file}")
    });
    regions.iter().filter_map(describe).chain(cut).collect()
}

fn describe_redis_urls(nodes: &Nodes) -> Option<String> {
    let scheme = if nodes.settings.tls { "rediss" } else { "redis" };
    let addresses = nodes.settings.members().filter_map(|node| node.redis);
    let urls = Vec::from_iter(addresses.map(|address| format!("{scheme}://{address}/0")));
    (!urls.is_empty())
        .then(|| format!("Redis:  {}    (databases: kvctl redis list)", urls.join(" ")))
}

fn suggest_first_commands(nodes: &Nodes) -> String {
    // Several endpoints let the tools connect while the first node is down.
    let mut variables = list_variables(nodes, proto::DEV_ENDPOINTS.into());
    if nodes.settings.members().any(|node| node.listen.port() == proto::DEFAULT_PORT) {
        variables.remove(0);
    }
    if variables.is_empty() {
        return "try it:  kvctl status; kvctl put greeting hello; kvctl get greeting; kvtop".into();
    }
    format!(
        "try it:  export {}; kvctl status; kvctl put greeting hello; kvtop",
        variables.join(" ")
    )
}

fn quote_path(path: &Path) -> String {
    quoted(&path.display().to_string())
}
