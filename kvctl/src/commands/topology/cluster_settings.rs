//! `cluster settings`, `cluster set` and `nodes hold`.

use super::propose::{CHANGE_SCHEMAS, propose};
use crate::args::units::parse_duration;
use crate::args::{ProposeOptions, parse_fallbacks_max, parse_out_after};
use crate::command::{CHANGE, Properties, READ, Run};
use crate::commands::cluster::export::SettingsJson;
use crate::commands::cluster::ring::fetch_layout;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Schema};
use clap::Args;
use proto::plan::{format_interval, format_limit};
use proto::v1::change::Change as ChangeKind;
use proto::v1::{ClusterSettings, HoldNode};

const SCHEMA: Schema = Schema::enveloped::<SettingsJson>("kvctl.cluster.settings/v1");

/// Show the cluster-wide settings
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl cluster settings\n  kvctl cluster settings -o json")]
pub(crate) struct ShowSettingsArgs;

impl Run for ShowSettingsArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let view = connection.fetch_view().await?;
        let values = SettingsJson::from_layout(&fetch_layout(connection).await?);
        let rows = [
            ("fallbacks_max", format_limit(values.fallbacks_max)),
            ("full_mesh_max", format_limit(values.full_mesh_max)),
            ("out_after", format_interval(values.out_after_ms)),
        ];
        let mut table = Table::new(&["SETTING", "VALUE"]);
        for (name, value) in rows.clone() {
            table.add_row(vec![name.into(), value.into()]);
        }
        let answer = CommandResult {
            names: rows.map(|(name, _)| name.to_owned()).into_iter().collect(),
            envelope: &Envelope::from_view(SCHEMA.name, &view, values),
            heading: String::new(),
            table,
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

/// Change the cluster-wide settings
#[derive(Debug, Args)]
#[command(after_help = "\
With a fallback limit, tombstone collection continues while unrelated nodes are down. In exchange,
a sloppy write fails if too few of its key's replicas and fallbacks are reachable.

Examples:
  kvctl cluster set --fallbacks-max 4 --dry-run
  kvctl cluster set --fallbacks-max any --full-mesh-max 256 --yes")]
pub(crate) struct SetClusterArgs {
    #[command(flatten)]
    values: ClusterSettingFlags,
    #[command(flatten)]
    propose: ProposeOptions,
}

/// The settings that `cluster set` can change.
#[derive(Clone, Copy, Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct ClusterSettingFlags {
    /// Number of fallbacks per region that may store hints for a partition, from 1 to 16. `any`
    /// removes the limit
    #[arg(long, value_name = "N|any", value_parser = parse_fallbacks_max)]
    pub fallbacks_max: Option<u32>,
    /// Largest number of nodes for which every node stays connected to every other node, from 9 to
    /// 1024
    #[arg(long, value_name = "N")]
    pub full_mesh_max: Option<u32>,
    /// Downtime after which a node's partitions are copied to other nodes, from 10s to 30d. `off`
    /// disables automatic re-replication
    #[arg(long, value_name = "DURATION|off", value_parser = parse_out_after)]
    pub out_after: Option<u64>,
}

impl Run for SetClusterArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let ClusterSettingFlags { fallbacks_max, full_mesh_max, out_after } = self.values;
        let options = self.propose;
        let change = ChangeKind::SetCluster(ClusterSettings {
            fallbacks_max,
            full_mesh_max,
            out_after_ms: out_after,
        });
        propose(settings, connection, vec![change], options).await
    }
}

/// Keep a node's partitions in place during planned maintenance
#[derive(Debug, Args)]
#[command(after_help = "\
A hold suspends automatic re-replication for the node.

Examples:
  kvctl nodes hold n3 --for 4h --yes
  kvctl nodes hold n3 --release --yes")]
pub(crate) struct HoldNodeArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Duration of the hold, up to 30d
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration, required_unless_present = "release")]
    pub duration: Option<std::time::Duration>,
    /// End the hold now
    #[arg(long, conflicts_with = "duration")]
    pub release: bool,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

impl Run for HoldNodeArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        // The nodes compare the end of the hold with their own clocks.
        let now_ms = connection.fetch_overview().await?.observed_at_ms;
        let duration_ms = self
            .duration
            .filter(|_| !self.release)
            .map(|it| it.as_millis().try_into().unwrap_or(u64::MAX));
        let hold = HoldNode {
            node: self.node,
            until_ms: duration_ms.map_or(0, |ms| now_ms.saturating_add(ms)),
        };
        propose(settings, connection, vec![ChangeKind::Hold(hold)], self.propose).await
    }
}
