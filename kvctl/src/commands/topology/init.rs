//! `cluster init`: creates a cluster from blank (uninitialized) nodes.

use super::existing;
use crate::args::{KeyspaceOptions, parse_member};
use crate::command::{CHANGE, Properties, Run};
use crate::commands::cluster::node_json::Node;
use crate::commands::cluster::nodes::build_node_table;
use crate::commands::cluster::ring::fetch_layout;
use crate::commands::cluster::status::format_cluster_header;
use crate::config::Settings;
use crate::confirm::{ConfirmationPrompt, confirm};
use crate::connection::{Connection, RetryPolicy, normalize_view};
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::keyspace_from_options;
use crate::output::{CommandResult, Envelope, Names, Schema, print_note};
use crate::poller::Poller;
use clap::Args;
use futures_util::future::try_join_all;
use proto::build::PROTOCOL_LEVEL_MIN;
use proto::profile::with_port;
use proto::v1::{
    ClusterView, InitClusterRequest, Keyspace, NOrigin, NewMember, NodeState, NodeView,
};
use std::time::Duration;

const SCHEMA: Schema =
    Schema::enveloped::<Vec<crate::commands::cluster::node_json::Node>>("kvctl.cluster.init/v1");

/// Default timeout for `cluster init`. It exceeds the usual request timeout because the node waits
/// for all members to connect before responding.
const INIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum time that `--if-not-exists` waits for a cluster that another command is creating.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Create a cluster from blank (uninitialized) nodes
#[derive(Debug, Args)]
#[command(after_help = "\
Every node must be running, blank (not yet in a cluster), and reachable at its address from every
other node. Prompts for confirmation unless --yes is given.

Examples:
  kvctl cluster init --name prod n1=10.0.1.1:7400 n2=10.0.1.2:7400 n3=10.0.1.3:7400 --zone a,b,c
  kvctl cluster init --name try n1=127.0.0.1:7400 --yes")]
pub(crate) struct InitArgs {
    /// Name of the cluster
    #[arg(long, value_name = "NAME")]
    pub name: String,
    /// Names and addresses of the initial members
    #[arg(value_name = "NODE=HOST:PORT", required = true, value_parser = parse_member)]
    pub members: Vec<(String, String)>,
    /// Comma-separated regions, one per member in the order listed. A single region applies to all
    /// members
    #[arg(long, value_name = "REGION,…", value_delimiter = ',')]
    pub region: Vec<String>,
    /// Comma-separated zones, one per member in the order listed. A single zone applies to all
    /// members
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',')]
    pub zone: Vec<String>,
    /// Comma-separated weights, one per member in the order listed. A single weight applies to all
    /// members
    #[arg(long, value_name = "WEIGHT,…", value_delimiter = ',')]
    pub weight: Vec<u32>,
    /// Succeed if the cluster already exists with these members and settings
    #[arg(long)]
    pub if_not_exists: bool,
    #[command(flatten)]
    pub policy: KeyspaceOptions,
}

impl Run for InitArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, _connection: &Connection) -> Result<Exit, Failure> {
        let request = build_init_request(&self)?;
        confirm(settings, build_confirmation_prompt(&self, &request)).await?;
        let timeout = if settings.has_explicit_timeout { settings.timeout } else { INIT_TIMEOUT };
        let mut settings = Settings { timeout, ..settings.clone() };
        if !settings.has_endpoint_flag {
            // The first node that responds creates the cluster. All of them must be reachable anyway.
            settings.endpoints = request.members.iter().map(|m| m.address.clone()).collect();
        }
        let connection = Connection::without_seed_cache(&settings);
        let created = connection.call("cluster init", RetryPolicy::Once, |_| request.clone()).await;
        let mut view = match created {
            Err(failure) if self.if_not_exists && failure.code() == "CLUSTER_EXISTS" => {
                check_existing_cluster(&settings, &request).await?
            }
            Err(failure) if failure.is_outcome_unknown() => {
                return Err(failure
                    .state("the cluster may have been created (outcome: unknown)")
                    .advice("repeat the command with --if-not-exists"));
            }
            created => created?,
        };
        // Blank nodes are exempt from the client's level check.
        if view.protocol_level < PROTOCOL_LEVEL_MIN {
            let message =
                format!("cluster {} was created, but is too old for this client", view.name);
            return Err(Failure::new(Exit::Partial, "UPGRADE_REQUIRED", message)
            .why(format!(
                "it is below protocol level {PROTOCOL_LEVEL_MIN} (kvd 0.11.0), so its nodes may have ignored \
                 options"
            ))
            .advice("upgrade the nodes, and create the cluster again on empty data directories"));
        }
        normalize_view(&mut view);
        let nodes: Vec<Node> =
            view.nodes.iter().map(|node| Node::from_view(node, view.observed_at_ms)).collect();
        let answer = CommandResult {
            envelope: &Envelope::from_view(SCHEMA.name, &view, nodes),
            heading: format_cluster_header(&view),
            table: build_node_table(&settings, view.observed_at_ms, &view.nodes),
            names: Names::one(view.name.clone()),
        };
        answer.print(&settings)?;
        Ok(Exit::Ok)
    }
}

/// Returns the view of the existing cluster if it has the requested name, members and keyspace settings.
/// It may have gained other members since it was created.
async fn check_existing_cluster(
    settings: &Settings,
    request: &InitClusterRequest,
) -> Result<ClusterView, Failure> {
    let view = wait_until_formed(settings).await?;
    let connection = Connection::without_seed_cache(settings);
    let layout = fetch_layout(&connection).await?;
    let differs = |why| existing::mismatch_error("the cluster", why);
    if layout.cluster_name != request.name {
        return Err(differs(format!("its name is {}, not {}", layout.cluster_name, request.name)));
    }
    for requested in &request.members {
        let member = layout.members.iter().find(|member| member.name == requested.name);
        let member =
            member.ok_or_else(|| differs(format!("{} is not a member", requested.name)))?;
        existing::check_member(requested, member)?;
    }
    let default = layout.keyspaces.iter().find(|keyspace| keyspace.name == "default");
    if let Some((requested, default)) = request.default_keyspace.as_ref().zip(default) {
        existing::check_keyspace(requested, default)?;
    }
    let absent = view.nodes.iter().filter(|node| node.state() != NodeState::Up);
    try_join_all(absent.map(|node| check_not_foreign(settings, &view, node))).await?;
    // The headline names any member that is down, such as one that has lost its data directory.
    let health = view.verdict.as_ref().map_or("", |verdict| &verdict.headline);
    print_note(settings, &format!("cluster {} already exists: {health}", request.name));
    Ok(view)
}

/// Returns the cluster view once the endpoint has joined and knows the state of each member, or once
/// the timeout has expired.
async fn wait_until_formed(settings: &Settings) -> Result<ClusterView, Failure> {
    let mut poller = Poller::new(Some(settings.timeout.min(FORMATION_TIMEOUT)));
    loop {
        // An earlier connection may lead to a blank node.
        let view = Connection::without_seed_cache(settings).fetch_overview().await;
        let is_forming = match &view {
            Ok(view) => {
                view.id.is_empty()
                    || view.nodes.iter().any(|node| node.state() == NodeState::Unknown)
            }
            Err(failure) => failure.code() == "BLANK",
        };
        if !is_forming || !poller.sleep_until_next_poll().await {
            return view;
        }
    }
}

/// Fails if the node at the address of `member` has joined another cluster. Concurrent commands with
/// overlapping member lists can cause this.
async fn check_not_foreign(
    settings: &Settings,
    view: &ClusterView,
    member: &NodeView,
) -> Result<(), Failure> {
    let NodeView { name, address, .. } = member;
    let timeout = settings.timeout.min(settings.connect_timeout);
    let settings =
        Settings { endpoints: vec![address.clone()], seeds: None, timeout, ..settings.clone() };
    match Connection::without_seed_cache(&settings).fetch_metadata().await {
        Ok(found) if !found.id.is_empty() && found.id != view.id => {
            let why =
                format!("the node at {name}'s address ({address}) belongs to another cluster");
            let advice =
                format!("inspect both clusters\nkvctl status\nkvctl status --endpoint {address}");
            Err(existing::mismatch_error("the cluster", why).advice(advice))
        }
        _ => Ok(()),
    }
}

fn build_init_request(args: &InitArgs) -> Result<InitClusterRequest, Failure> {
    let members = build_new_members(&args.members, &args.region, &args.zone, &args.weight)?;
    let KeyspaceOptions {
        n,
        r,
        w,
        mode,
        compression,
        conflicts,
        ttl,
        ttl_max,
        group_by,
        ref placement,
    } = args.policy;
    let counts = !placement.regions.is_empty() || n.is_some() || r.is_some() || w.is_some();
    let storage_options = compression.is_some() || group_by.is_some();
    let given = counts
        || mode.is_some()
        || storage_options
        || conflicts.is_some()
        || ttl.or(ttl_max).is_some();
    let size = |region: &String| members.iter().filter(|it| it.region == *region).count();
    let default_n = members.iter().map(|it| size(&it.region)).fold(3, usize::min) as u32;
    let n_origin = if n.is_some() || !placement.regions.is_empty() {
        NOrigin::Unspecified
    } else if r.or(w).is_some() {
        NOrigin::Unconfirmed // raising N would override the quorums
    } else {
        NOrigin::Automatic
    };
    let keyspace = keyspace_from_options("default", &args.policy, default_n);
    Ok(InitClusterRequest {
        name: args.name.clone(),
        default_keyspace: given.then_some(Keyspace { n_origin: n_origin.into(), ..keyspace }),
        members,
    })
}

/// Builds the descriptions of the nodes to add to the cluster from their names, addresses, zones
/// and weights.
pub(crate) fn build_new_members(
    named: &[(String, String)],
    regions: &[String],
    zones: &[String],
    weights: &[u32],
) -> Result<Vec<NewMember>, Failure> {
    let zones = expand_per_member("--zone", zones, named.len(), &String::new())?;
    let weights = expand_per_member("--weight", weights, named.len(), &0)?;
    let regions = expand_per_member("--region", regions, named.len(), &String::new())?;
    let member = |((name, address), ((region, zone), weight)): (&(String, String), _)| NewMember {
        region,
        name: name.clone(),
        address: with_port(address),
        zone,
        weight,
    };
    Ok(named.iter().zip(regions.into_iter().zip(zones).zip(weights)).map(member).collect())
}

/// Expands the values of a command-line flag into one value per member. The user may give one value
/// per member or a single value for all members. If the flag is omitted, every member gets the
/// default.
fn expand_per_member<T: Clone>(
    flag: &str,
    given: &[T],
    members: usize,
    default_value: &T,
) -> Result<Vec<T>, Failure> {
    match given {
        [] => Ok(vec![default_value.clone(); members]),
        [one] => Ok(vec![one.clone(); members]),
        many if many.len() == members => Ok(many.to_vec()),
        many => Err(Failure::usage(format!(
            "{flag} has {} values for {members} members; give one value per member, or a single \
             value for all",
            many.len()
        ))),
    }
}

fn build_confirmation_prompt(args: &InitArgs, request: &InitClusterRequest) -> ConfirmationPrompt {
    let line = |member: &NewMember| {
        let zone = if member.zone.is_empty() { "default" } else { &member.zone };
        let (name, address, weight) = (&member.name, &member.address, member.weight.max(1));
        let region = if member.region.is_empty() {
            String::new()
        } else {
            format!("  region {}", member.region)
        };
        format!("  {name}  {address}{region}  zone {zone}  weight {weight}")
    };
    let head = format!("cluster {} with {} nodes", args.name, request.members.len());
    ConfirmationPrompt {
        action: format!("creating cluster {}", args.name),
        details: [head].into_iter().chain(request.members.iter().map(line)).collect(),
        prompt: "Create this cluster?".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Cli, ClusterCommand, Command};
    use clap::Parser;

    fn parse_request(line: &str) -> Result<InitClusterRequest, Failure> {
        let cli = Cli::try_parse_from(line.split(' ')).unwrap();
        let Command::Cluster(ClusterCommand::Init(args)) = cli.command else {
            panic!("expected a cluster init command")
        };
        build_init_request(&args)
    }

    #[test]
    fn zones_and_weights_are_assigned_to_members_in_order() {
        let parsed = parse_request(
            "kvctl cluster init --name p n1=a:1 n2=b n3=c:3 --zone x,y,z --weight 2 --w 3",
        );
        let parsed = parsed.unwrap();
        let members: Vec<_> = parsed
            .members
            .iter()
            .map(|m| (m.address.as_str(), m.zone.as_str(), m.weight))
            .collect();
        assert_eq!(members, [("a:1", "x", 2), ("b:7400", "y", 2), ("c:3", "z", 2)]);
        let keyspace = parsed.default_keyspace.unwrap();
        assert_eq!((keyspace.n, keyspace.r, keyspace.w), (3, 2, 3));

        let bare = parse_request("kvctl cluster init --name p n1=a:1").unwrap();
        assert!(bare.default_keyspace.is_none());
        let uneven = parse_request("kvctl cluster init --name p n1=a:1 n2=b:1 n3=c:1 --zone x,y");
        assert_eq!(uneven.unwrap_err().exit, Exit::Usage);
    }
}
