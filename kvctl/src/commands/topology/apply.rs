//! `apply`: makes the cluster match a topology file.

use super::plan::diff_topology;
use super::propose::{CHANGE_SCHEMAS, plan_and_apply};
use super::unchanged::Unchanged;
use crate::args::ApplyOptions;
use crate::command::{CHANGE, Properties, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use crate::topology::Topology;
use clap::Args;
use std::path::PathBuf;

/// Make the cluster match a topology file
#[derive(Debug, Args)]
#[command(after_help = "\
Shows the plan, prompts for confirmation, applies the plan and waits until the data has moved. If
the cluster already matches the file, waits for any running operations and exits 0. With -o json,
`.data.changed` is true only if this run changed the cluster.

If the file lists nodes or keyspaces, those that it does not list are removed. To start from the
current topology, use `kvctl plan export`.

Examples:
  kvctl plan export > topology.toml
  kvctl apply -f topology.toml --dry-run
  kvctl apply -f topology.toml --yes")]
pub(crate) struct ApplyArgs {
    /// Topology file (TOML)
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    #[command(flatten)]
    pub apply: ApplyOptions,
}

impl Run for ApplyArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let differences = diff_topology(connection, &Topology::read(&self.file)?).await?;
        if differences.is_empty() {
            // The layout matches the file as soon as an operation starts, before any data has moved.
            let reason = "the cluster matches the topology file";
            let unchanged = Unchanged { settings, connection, reason, is_own_change: &|_| true };
            return unchanged.finish(&self.apply).await;
        }

        let changes = differences.into_iter().filter_map(|difference| difference.change.change);
        plan_and_apply(settings, connection, changes.collect(), None, self.apply).await
    }
}
