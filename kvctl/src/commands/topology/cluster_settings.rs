//! `cluster settings`, `cluster set` and `nodes hold`.

use super::propose::propose;
use crate::args::{ClusterSettingFlags, HoldNodeArgs, ProposeOptions};
use crate::commands::cluster::export::SettingsJson;
use crate::commands::cluster::ring::fetch_layout;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope};
use proto::plan::{format_interval, format_limit};
use proto::v1::change::Change as ChangeKind;
use proto::v1::{ClusterSettings, HoldNode};

pub(crate) async fn show(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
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
        envelope: &Envelope::from_view("kvctl.cluster.settings/v1", &view, values),
        heading: String::new(),
        table,
    };
    answer.print(settings)?;
    Ok(Exit::Ok)
}

pub(crate) async fn set(
    settings: &Settings,
    connection: &Connection,
    ClusterSettingFlags { fallbacks_max, full_mesh_max, out_after }: ClusterSettingFlags,
    options: ProposeOptions,
) -> Result<Exit, Failure> {
    let change = ChangeKind::SetCluster(ClusterSettings {
        fallbacks_max,
        full_mesh_max,
        out_after_ms: out_after,
    });
    propose(settings, connection, vec![change], options).await
}

pub(crate) async fn hold(
    settings: &Settings,
    connection: &Connection,
    args: HoldNodeArgs,
) -> Result<Exit, Failure> {
    // The nodes compare the end of the hold with their own clocks.
    let now_ms = connection.fetch_overview().await?.observed_at_ms;
    let duration_ms = args
        .duration
        .filter(|_| !args.release)
        .map(|it| it.as_millis().try_into().unwrap_or(u64::MAX));
    let hold = HoldNode {
        node: args.node,
        until_ms: duration_ms.map_or(0, |ms| now_ms.saturating_add(ms)),
    };
    propose(settings, connection, vec![ChangeKind::Hold(hold)], args.propose).await
}
