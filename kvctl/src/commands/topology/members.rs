//! `nodes add|remove|replace|set`: membership changes.

use super::existing;
use super::init::build_new_members;
use super::propose::{self, CHANGE_SCHEMAS};
use super::unchanged::{Unchanged, parse_removed_node};
use crate::args::{ProposeOptions, parse_member};
use crate::command::{CHANGE, Properties, Run};
use crate::commands::cluster::{op_calls, ring};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use clap::Args;
use proto::profile::with_port;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{self, NewMember, RemoveNode, ReplaceNode, SetNode};
use std::collections::BTreeMap;

/// Add nodes to the cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Shows the plan, prompts for confirmation, and waits until the new nodes have received their data.
Every new node must be running, blank (not yet in a cluster), and reachable at its address from
every other node.

When a region reaches three nodes, the plan also raises N to 3 and R and W to a majority in each
keyspace whose N was lower only for lack of nodes.

Examples:
  kvctl nodes add n4=10.0.1.4:7400 --zone a
  kvctl nodes add n4=10.0.1.4 n5=10.0.1.5 n6=10.0.1.6 --zone a,b,c --dry-run
  kvctl nodes add n4=10.0.1.4 --yes --op-id deploy-812 -o json | jq -r .data.op")]
pub(crate) struct AddNodesArgs {
    /// Names and addresses of the new nodes
    #[arg(value_name = "NODE=HOST:PORT", required = true, value_parser = parse_member)]
    pub members: Vec<(String, String)>,
    /// Comma-separated regions, one per new node in the order listed. A single region applies to
    /// all new nodes
    #[arg(long, value_name = "REGION,…", value_delimiter = ',')]
    pub region: Vec<String>,
    /// Comma-separated zones, one per new node in the order listed. A single zone applies to all
    /// new nodes. Required if their region has several zones [default: the only zone]
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',')]
    pub zone: Vec<String>,
    /// Comma-separated weights, one per new node in the order listed. A single weight applies to
    /// all new nodes
    #[arg(long, value_name = "WEIGHT,…", value_delimiter = ',')]
    pub weight: Vec<u32>,
    /// Skip the nodes that are already members with the same settings
    #[arg(long)]
    pub if_not_exists: bool,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

impl Run for AddNodesArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let mut members = build_new_members(&self.members, &self.region, &self.zone, &self.weight)?;
        if self.if_not_exists {
            let missing = omit_existing_members(connection, members.clone()).await?;
            // A repeated operation ID must be compared with the changes of its first use.
            let is_repeat = match &self.propose.apply.op_id {
                Some(id) => op_calls::find_op(connection, id).await?.is_some(),
                None => false,
            };
            if !is_repeat || self.propose.from.is_none() {
                members = missing;
            }
            if members.is_empty() && self.propose.from.is_none() {
                return wait_for_earlier_join(settings, connection, self).await;
            }
        }
        let changes = members.into_iter().map(ChangeKind::Add).collect();
        propose::propose(settings, connection, changes, self.propose).await
    }
}

/// Removes the nodes that are already members from `requested`. Fails if their settings differ.
async fn omit_existing_members(
    connection: &Connection,
    requested: Vec<NewMember>,
) -> Result<Vec<NewMember>, Failure> {
    let layout = ring::fetch_layout(connection).await?;
    let members = BTreeMap::from_iter(layout.members.iter().map(|member| (&member.name, member)));
    let mut new = Vec::new();
    for node in requested {
        match members.get(&node.name) {
            // The cluster chooses an omitted zone.
            Some(member) if node.zone.is_empty() => {
                existing::check_member(&NewMember { zone: member.zone.clone(), ..node }, member)?;
            }
            Some(member) => existing::check_member(&node, member)?,
            None => new.push(node),
        }
    }
    Ok(new)
}

/// Waits for the operation that adds the existing members, if it is still running.
async fn wait_for_earlier_join(
    settings: &Settings,
    connection: &Connection,
    args: AddNodesArgs,
) -> Result<Exit, Failure> {
    let adds_member = |line: &str| {
        args.members.iter().any(|(name, _)| {
            line.starts_with(&format!("+ {name} ")) || line.contains(&format!("→ {name} "))
        })
    };
    let reason = "the nodes are already members";
    let unchanged = Unchanged { settings, connection, reason, is_own_change: &adds_member };
    unchanged.finish(&args.propose.apply).await
}

/// Remove nodes from the cluster
#[derive(Debug, Args)]
#[command(after_help = "\
A node transfers its data to the remaining nodes and then leaves. With --dead, its replicas are
rebuilt from the other nodes instead. Data stored only on a dead node is lost, which requires
--force=data-loss.

Examples:
  kvctl nodes remove n4
  kvctl nodes remove n4 n5 --dry-run
  kvctl nodes remove n7 --dead --yes --force=data-loss")]
pub(crate) struct RemoveNodesArgs {
    /// Nodes to remove
    #[arg(value_name = "NODE", required = true)]
    pub nodes: Vec<String>,
    /// Treat the nodes as permanently lost and rebuild their data from other replicas
    #[arg(long)]
    pub dead: bool,
    /// Skip the nodes that are not members
    #[arg(long)]
    pub if_exists: bool,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

impl Run for RemoveNodesArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let dead = self.dead;
        let mut removals =
            Vec::from_iter(self.nodes.iter().map(|node| RemoveNode { node: node.clone(), dead }));
        if self.if_exists {
            removals = omit_absent_nodes(connection, removals).await?;
        }
        if removals.is_empty() {
            let removes_node = |line: &str| {
                parse_removed_node(line)
                    .is_some_and(|name| self.nodes.iter().any(|node| node == name))
            };
            let reason = &format!("not in the cluster: {}", self.nodes.join(", "));
            let unchanged =
                Unchanged { settings, connection, reason, is_own_change: &removes_node };
            return unchanged.finish_proposal(self.propose).await;
        }

        let changes = removals.into_iter().map(ChangeKind::Remove).collect();
        propose::propose(settings, connection, changes, self.propose).await
    }
}

/// Returns the removals that still have an effect.
async fn omit_absent_nodes(
    connection: &Connection,
    requested: Vec<RemoveNode>,
) -> Result<Vec<RemoveNode>, Failure> {
    let layout = ring::fetch_layout(connection).await?;
    let mut removals = Vec::new();
    for removal in requested {
        let is_member = layout.members.iter().any(|member| member.name == removal.node);
        if is_member || (removal.dead && is_leaving_gracefully(connection, &removal).await?) {
            removals.push(removal);
        }
    }
    Ok(removals)
}

/// Returns whether a node that is no longer in the layout can still be declared dead.
async fn is_leaving_gracefully(
    connection: &Connection,
    removal: &RemoveNode,
) -> Result<bool, Failure> {
    let change = v1::Change { change: Some(ChangeKind::Remove(removal.clone())) };
    match propose::create_plan(connection, vec![change]).await {
        Err(failure) if failure.code() == "NODE_UNKNOWN" => Ok(false),
        plan => Ok(!plan?.lines.is_empty()),
    }
}

/// Replace a node with a new one
#[derive(Debug, Args)]
#[command(after_help = "\
The new node takes over the old node's partitions, and no other data moves. It inherits the old
node's zone and weight unless --zone or --weight is given.

Examples:
  kvctl nodes replace n4 --with n16=10.0.1.16:7400
  kvctl nodes replace n7 --with n16=10.0.1.16:7400 --dead --yes")]
pub(crate) struct ReplaceNodeArgs {
    /// Node to replace
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Name and address of the new node
    #[arg(long, value_name = "NODE=HOST:PORT", value_parser = parse_member)]
    pub with: (String, String),
    /// Treat the old node as permanently lost and rebuild its data from other replicas
    #[arg(long)]
    pub dead: bool,
    /// Zone of the new node
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// Weight of the new node
    #[arg(long, value_name = "WEIGHT", value_parser = clap::value_parser!(u32).range(1..))]
    pub weight: Option<u32>,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

impl Run for ReplaceNodeArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let (name, address) = self.with;
        let with = NewMember {
            name,
            address: with_port(&address),
            region: String::new(), // a replacement inherits the region
            zone: self.zone.unwrap_or_default(),
            weight: self.weight.unwrap_or_default(),
        };
        let replace = ReplaceNode { node: self.node, with: Some(with), dead: self.dead };
        propose::propose(settings, connection, vec![ChangeKind::Replace(replace)], self.propose)
            .await
    }
}

/// Change a node's weight, zone or address
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl nodes set n4 --weight 2\n  kvctl nodes set n4 --zone b --dry-run\n  kvctl nodes set n4 --address 10.0.2.4:7400"
)]
pub(crate) struct SetNodeArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    pub node: String,
    #[command(flatten)]
    pub what: NodeAttributes,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

/// The node attributes that `nodes set` can change.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct NodeAttributes {
    /// New weight of the node. A node's share of the data is proportional to its weight
    #[arg(long, value_name = "WEIGHT", value_parser = clap::value_parser!(u32).range(1..))]
    pub weight: Option<u32>,
    /// New zone (failure domain) of the node. The replicas of each key are spread across zones
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// Address at which other nodes reach this node
    #[arg(long, value_name = "HOST:PORT")]
    pub address: Option<String>,
}

impl Run for SetNodeArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let NodeAttributes { weight, zone, address } = self.what;
        let address = address.map(|address| with_port(&address));
        let set = SetNode { node: self.node, weight, zone, address };
        propose::propose(settings, connection, vec![ChangeKind::Set(set)], self.propose).await
    }
}
