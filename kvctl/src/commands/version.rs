//! `version`: prints the kvctl version, and the kvd version if a node is reachable.

use crate::command::{Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Names, Schema};
use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::enveloped::<Version>("kvctl.version/v1");

const KVCTL: &str = env!("CARGO_PKG_VERSION");

#[derive(Debug, JsonSchema, Serialize)]
pub(super) struct Version {
    kvctl: &'static str,
    /// The kvd version of the node that responded, or null if none did.
    kvd: Option<String>,
    node: Option<String>,
    /// The peer protocol version in use by the cluster, or null if no node reported it.
    protocol_level: Option<u32>,
}

/// Print the kvctl version and, if reachable, the server version
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl version\n  kvctl version -o json")]
pub(crate) struct VersionArgs;

impl Run for VersionArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        connection.cluster().allow_any_level();
        let view = connection.fetch_metadata().await.ok();
        let protocol_level =
            view.as_ref().map(|view| view.protocol_level).filter(|level| *level > 0);
        let version = Version {
            protocol_level,
            kvctl: KVCTL,
            kvd: view.as_ref().map(|view| view.version.clone()),
            node: view.as_ref().map(|view| view.viewpoint.clone()),
        };
        let mut table = Table::new(&["PROGRAM", "VERSION", "WHERE"]);
        table.add_row(vec!["kvctl".into(), KVCTL.into(), "here".into()]);
        if let Some(view) = &view {
            table.add_row(vec![
                "kvd".into(),
                view.version.clone().into(),
                view.viewpoint.clone().into(),
            ]);
        } else {
            table.add_row(vec!["kvd".into(), "?".into(), "no node reachable".into()]);
        }
        if let Some(level) = protocol_level {
            table.add_row(vec!["protocol".into(), level.to_string().into(), "cluster".into()]);
        }
        let envelope = match &view {
            Some(view) => Envelope::from_view(SCHEMA.name, view, version),
            None => Envelope::without_cluster(SCHEMA.name, version),
        };
        let answer = CommandResult {
            envelope: &envelope,
            heading: String::new(),
            table,
            names: Names::one(KVCTL.to_owned()),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}
