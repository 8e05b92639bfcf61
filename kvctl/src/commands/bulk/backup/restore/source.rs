//! Selects the backup to restore from a location that may hold backups of several clusters.

use crate::args::{BackupCheck, RestoreArgs};
use crate::commands::bulk::backup::catalog::{
    BackupQuery, Catalog, StoredBackup, warn_about_future,
};
use crate::commands::bulk::backup::storage::run_blocking;
use crate::commands::bulk::backup::{open_catalog, verify};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::print_note;
use crate::time::now_ms;
use proto::format::{counted, hex};
use proto::shell::quoted;

/// Finds the backup to restore, and checks that it is complete and intact. Also returns the
/// arguments that select this backup in another command.
pub(super) async fn select_backup(
    settings: &Settings,
    connection: &Connection,
    args: &RestoreArgs,
) -> Result<(StoredBackup, String), Failure> {
    let catalog = open_catalog(settings, &args.which.dir)?;
    let is_forced = args.which.force == Some(BackupCheck::Incomplete);
    let mut query = BackupQuery::new(settings, args.which.backup.clone());
    query.finished_by_ms = args.at;
    query.skips_incomplete = args.at.is_some() && !is_forced;
    if query.name.is_none() && (args.exact || args.at.is_some()) {
        query.preferred_cluster = Some(hex(&connection.fetch_overview().await?.id));
    }

    let (unmuted, is_exact) = (Settings { quiet: false, ..settings.clone() }, args.exact);
    let location = quoted(&args.which.dir.to_string_lossy());
    let (stored, selector, alternative) = run_blocking(move || {
        let stored = if query.name.is_some() {
            catalog.find(&query)?
        } else if catalog.is_single_backup()? {
            return Ok((catalog.find(&query)?, location, None));
        } else {
            select_newest(&unmuted, &catalog, &query, is_exact)?
        };
        let selector = format!("{location} --backup {}", quoted(&stored.id));
        let alternative = catalog.find_complete_alternative(&stored, query.keyspace.as_deref());
        Ok((stored, selector, alternative))
    })
    .await?;

    stored.print_warnings(settings);
    if !is_forced {
        stored.check_complete(Exit::Refused, !args.exact, alternative.as_ref())?;
    }
    let advice = "choose an earlier backup with --backup, or an intact keyspace with --keyspace";
    verify::require_intact(&stored, advice).await?;
    Ok((stored, selector))
}

/// Selects a backup that the user did not name, unless it is probably not the intended one.
fn select_newest(
    settings: &Settings,
    catalog: &Catalog,
    query: &BackupQuery,
    is_exact: bool,
) -> Result<StoredBackup, Failure> {
    let history = catalog.read_history()?;
    if query.finished_by_ms.is_some() {
        warn_about_future(settings, &history.list_future(now_ms()));
    }
    let stored = catalog.find_in(&history, query)?;
    let cluster_id = &stored.manifest.cluster_id;
    if is_exact && query.preferred_cluster.as_ref() != Some(cluster_id) {
        return Err(foreign_backup_error(&stored));
    }

    let alternatives = catalog.find_alternatives(&history, query, cluster_id)?;
    if alternatives.is_empty() {
        return Ok(stored);
    }
    let choices = Vec::from_iter(alternatives.iter().map(describe_choice));
    if stored.manifest.key_count() == 0 {
        return Err(empty_backup_error(&stored, &choices));
    }
    let (location, cluster) = (catalog.storage.location().display(), describe_cluster(&stored));
    print_note(
        settings,
        &format!("{location} holds backups of several clusters; selected {cluster}"),
    );
    for choice in choices {
        print_note(settings, &format!("  {choice}"));
    }
    Ok(stored)
}

fn describe_cluster(StoredBackup { manifest, .. }: &StoredBackup) -> String {
    format!("cluster {} ({})", manifest.cluster, manifest.cluster_id)
}

fn describe_choice(stored: &StoredBackup) -> String {
    let (keys, cluster) = (counted(stored.manifest.key_count(), "key"), describe_cluster(stored));
    format!("to restore {keys} from {cluster}, pass --backup {}", quoted(&stored.id))
}

fn empty_backup_error(stored: &StoredBackup, choices: &[String]) -> Failure {
    let (id, cluster) = (quoted(&stored.id), describe_cluster(stored));
    Failure::new(Exit::Refused, "BACKUP_AMBIGUOUS", format!("backup {id} of {cluster} is empty"))
        .why("another cluster has a backup with keys in this location, as happens after a rebuild")
        .state("nothing was changed")
        .advice(format!("{}\nto restore the empty backup, pass --backup {id}", choices.join("\n")))
}

fn foreign_backup_error(stored: &StoredBackup) -> Failure {
    let (id, cluster) = (&stored.id, describe_cluster(stored));
    Failure::new(
        Exit::Refused,
        "BACKUP_AMBIGUOUS",
        format!("backup {id} belongs to another cluster"),
    )
    .why(format!("--exact would replace this cluster's data with that of {cluster}"))
    .state("nothing was changed")
    .advice(format!("if that is intended, select the backup with --backup {id}"))
}
