//! `apply`: makes the cluster match a topology file.

use super::plan::diff_topology;
use super::propose::plan_and_apply;
use super::unchanged::Unchanged;
use crate::args::ApplyArgs;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::topology::Topology;

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: ApplyArgs,
) -> Result<Exit, Failure> {
    let differences = diff_topology(connection, &Topology::read(&args.file)?).await?;
    if differences.is_empty() {
        // The layout matches the file as soon as an operation starts, before any data has moved.
        let reason = "the cluster matches the topology file";
        let unchanged = Unchanged { settings, connection, reason, is_own_change: &|_| true };
        return unchanged.finish(&args.apply).await;
    }

    let changes = differences.into_iter().filter_map(|difference| difference.change.change);
    plan_and_apply(settings, connection, changes.collect(), None, args.apply, None).await
}
