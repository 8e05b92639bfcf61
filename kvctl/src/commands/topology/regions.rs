//! `regions rename` and `regions remove`.

use super::propose::{CHANGE_SCHEMAS, propose};
use super::unchanged::{Unchanged, parse_removed_node};
use crate::args::ProposeOptions;
use crate::command::{CHANGE, Properties, Run};
use crate::commands::cluster::regions::find_region;
use crate::commands::cluster::ring::fetch_layout;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use clap::Args;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{Keyspace, Membership, Mode, RemoveNode, RenameRegion, Scope, SetKeyspace};

/// Name the region of the nodes that were added without one
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl regions rename default eu --dry-run")]
pub(crate) struct RenameRegionArgs {
    /// Current name of the region
    #[arg(value_name = "REGION")]
    region: String,
    /// New name of the region
    #[arg(value_name = "NAME")]
    name: String,
    #[command(flatten)]
    propose: ProposeOptions,
}

impl Run for RenameRegionArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self { region, name, propose: options } = self;
        let rename = ChangeKind::RenameRegion(RenameRegion { region, name });
        propose(settings, connection, vec![rename], options).await
    }
}

/// Remove a region from every keyspace, and remove its nodes
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl regions remove ap --dry-run")]
pub(crate) struct RemoveRegionArgs {
    /// Name of the region
    #[arg(value_name = "REGION")]
    pub region: String,
    /// The region is permanently lost, so its nodes cannot hand off their data
    #[arg(long)]
    pub dead: bool,
    /// Succeed if the region does not exist
    #[arg(long)]
    pub if_exists: bool,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

impl Run for RemoveRegionArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    /// Removes a region's replicas and its nodes in one plan.
    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let RemoveRegionArgs { region, dead, if_exists, propose: options } = self;
        let view = connection.fetch_view().await?;
        let found = find_region(&view, &region);

        // The changes are derived from the region's nodes, so a repeated command cannot send them again.
        let removes_node = |line: &str| {
            let is_in_region =
                |name| view.nodes.iter().any(|node| node.name == name && node.region == region);
            parse_removed_node(line).is_some_and(|name| found.is_err() || is_in_region(name))
        };
        let reason = &format!("region {region} does not exist");
        let unchanged = Unchanged { settings, connection, reason, is_own_change: &removes_node };
        let members = fetch_layout(connection).await?.members;
        let has_member =
            members.iter().any(|member| member.region == region || member.region.is_empty());
        let is_removed = found.is_err() || !has_member;
        if is_removed && let Some(exit) = unchanged.attach_to_named_op(&options.apply).await? {
            return Ok(exit);
        }
        if if_exists && (found.is_err() || (is_removed && !dead)) {
            return unchanged.finish_proposal(options).await;
        }

        let stored_there = found?.keyspaces;
        let keyspaces = view.keyspaces.iter().filter_map(|it| it.keyspace.as_ref());
        let keyspaces = keyspaces.filter(|keyspace| stored_there.contains(&keyspace.name));
        // The cluster moves a keyspace whose only region is dead to another region.
        let changes =
            keyspaces.map(|it| without_region(it, &region)).filter(|it| it.is_ok() || !dead);
        let mut changes = changes.collect::<Result<Vec<_>, _>>()?;
        // A node that is already leaving needs no change, unless it has died since.
        let nodes = view
            .nodes
            .iter()
            .filter(|it| it.region == region && (dead || it.membership() != Membership::Leaving));
        changes
            .extend(nodes.map(|it| ChangeKind::Remove(RemoveNode { node: it.name.clone(), dead })));
        propose(settings, connection, changes, options).await
    }
}

fn without_region(keyspace: &Keyspace, region: &str) -> Result<ChangeKind, Failure> {
    let name = keyspace.name.clone();
    let regions = Vec::from_iter(keyspace.regions.iter().filter(|it| it.region != region).cloned());
    let Some(largest_n) = regions.iter().map(|it| it.n).max() else {
        return Err(Failure::new(
            Exit::Refused,
            "PLAN_REFUSED",
            format!("cannot remove region {region}"),
        )
        .why(format!("keyspace {name} has no replicas in any other region"))
        .state("nothing was changed")
        .advice(format!(
            "delete the keyspace, or move it with the --regions option of quorum set\nkvctl keyspaces show {name}"
        )));
    };
    // A global keyspace gets new majority quorums.
    let is_regional = keyspace.scope() == Scope::Regional && keyspace.mode() != Mode::Linearizable;
    let [r, w] =
        [keyspace.r, keyspace.w].map(|needed| is_regional.then_some(needed.min(largest_n)));
    let n_origin = keyspace.n_origin;
    Ok(ChangeKind::SetKeyspace(SetKeyspace {
        name,
        regions,
        r,
        w,
        n_origin,
        ..SetKeyspace::default()
    }))
}
