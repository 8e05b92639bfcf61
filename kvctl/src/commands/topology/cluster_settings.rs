//! `cluster settings` and `cluster set`.

use super::propose::{propose, require_protocol_level};
use crate::args::{ClusterSettingFlags, ProposeOptions};
use crate::commands::cluster::export::SettingsJson;
use crate::commands::cluster::ring::fetch_layout;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope};
use proto::plan::format_limit;
use proto::v1::ClusterSettings;
use proto::v1::change::Change as ChangeKind;

/// The lowest protocol level that supports cluster settings.
const SETTINGS_LEVEL: u32 = 9;

pub(crate) async fn show(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
    let view = connection.fetch_view().await?;
    let values = SettingsJson::from_layout(&fetch_layout(connection).await?);
    let rows = [("fallbacks_max", values.fallbacks_max), ("full_mesh_max", values.full_mesh_max)];
    let mut table = Table::new(&["SETTING", "VALUE"]);
    for (name, value) in rows {
        table.add_row(vec![name.into(), format_limit(value).into()]);
    }
    let answer = CommandResult {
        names: rows.map(|(name, _)| name.to_owned()).to_vec(),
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
    ClusterSettingFlags { fallbacks_max, full_mesh_max }: ClusterSettingFlags,
    options: ProposeOptions,
) -> Result<Exit, Failure> {
    require_protocol_level(connection, SETTINGS_LEVEL, "cluster settings").await?;
    let change = ChangeKind::SetCluster(ClusterSettings { fallbacks_max, full_mesh_max });
    propose(settings, connection, vec![change], options).await
}
