//! Selects the backup to restore from a location that may hold backups of several clusters.

use super::{RestoreArgs, RestoreCheck};
use crate::advice;
use crate::commands::bulk::backup::catalog::{
    BackupQuery, Catalog, StoredBackup, warn_about_future,
};
use crate::commands::bulk::backup::dating::History;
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
use std::collections::BTreeSet;

/// The backup to restore.
pub(super) struct SelectedBackup {
    pub stored: StoredBackup,
    /// The arguments that select the backup in a suggested command.
    pub selector: String,
    pub origin: Origin,
}

/// The cluster that a backup belongs to, and whether the user chose it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    ThisCluster,
    /// Another cluster, which the user selected explicitly.
    Named,
    /// The only cluster with backups in the location, which this cluster presumably replaces.
    Presumed,
}

/// Finds the backup to restore, and checks that it is complete and intact.
pub(super) async fn select_backup(
    settings: &Settings,
    connection: &Connection,
    args: &RestoreArgs,
) -> Result<SelectedBackup, Failure> {
    let catalog = open_catalog(settings, &args.which.dir)?;
    let is_forced = args.force.contains(&RestoreCheck::Incomplete);
    let mut query = BackupQuery::new(settings, &args.which);
    query.finished_by_ms = args.at;
    query.skips_incomplete = args.at.is_some() && !is_forced;
    let needs_all_keyspaces =
        query.keyspace.is_none() && !args.force.contains(&RestoreCheck::MissingKeyspaces);

    // The history is empty if the user has named the backup. It is read first, so that an unusable
    // location is reported even if the cluster is unreachable.
    let (reader, has_name) = (catalog.clone(), query.name.is_some());
    let (is_single, history) = run_blocking(move || {
        let is_single = !has_name && reader.is_single_backup()?;
        let is_named = has_name || is_single;
        Ok((is_single, if is_named { History::default() } else { reader.read_history()? }))
    })
    .await?;
    let own_id = hex(&connection.fetch_overview().await?.id);

    let unmuted = Settings { quiet: false, ..settings.clone() };
    let location = quoted(&args.which.dir.to_string_lossy());
    let (selected, alternative) = run_blocking(move || {
        let is_named = has_name || is_single;
        let stored = if is_named {
            catalog.find(&query)?
        } else {
            select_newest(&unmuted, &catalog, &history, &query, &own_id)?
        };
        if needs_all_keyspaces {
            require_all_keyspaces(&stored, catalog.list_earlier(&history, &stored))?;
        }

        let origin = if stored.manifest.cluster_id == own_id {
            Origin::ThisCluster
        } else if is_named || query.cluster_id.is_some() {
            Origin::Named
        } else {
            Origin::Presumed
        };
        let selector = if is_single {
            location
        } else {
            format!("{location} --backup {}", quoted(&stored.id))
        };
        let alternative = catalog.find_complete_alternative(&stored, query.keyspace.as_deref());
        Ok((SelectedBackup { stored, selector, origin }, alternative))
    })
    .await?;

    selected.stored.print_warnings(settings);
    if !is_forced {
        selected.stored.check_complete(Exit::Refused, !args.exact, alternative.as_ref())?;
    }
    let advice = "choose an earlier backup with --backup, or an intact keyspace with --keyspace";
    verify::require_intact(&selected.stored, advice).await?;
    Ok(selected)
}

/// Selects a backup that the user did not name, unless it is probably not the intended one.
fn select_newest(
    settings: &Settings,
    catalog: &Catalog,
    history: &History,
    query: &BackupQuery,
    own_id: &str,
) -> Result<StoredBackup, Failure> {
    if query.finished_by_ms.is_some() {
        warn_about_future(settings, &history.list_future(now_ms()));
    }
    if query.cluster_id.is_some() || history.clusters.iter().all(|(id, _)| id != own_id) {
        return catalog.find_in(history, query);
    }

    let own = BackupQuery { cluster_id: Some(own_id.to_owned()), ..query.clone() };
    let stored = catalog.find_in(history, &own).map_err(|failure| {
        let others = history.clusters.iter().filter(|(id, _)| id != own_id);
        let others = Vec::from_iter(others.map(|(id, name)| format!("{id:.8} ({name})")));
        if others.is_empty() || !matches!(failure.code(), "KEYSPACE_UNKNOWN" | "BACKUP_UNKNOWN") {
            return failure;
        }
        failure.why(format!(
            "only this cluster's backups were searched; --cluster-id selects another cluster: {}",
            others.join(", ")
        ))
    })?;
    let alternatives = catalog.find_alternatives(history, query, own_id)?;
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

/// Fails if `stored` covers only some keyspaces of its cluster. If its manifest does not record
/// that, the keyspaces of the `earlier` backups are expected.
fn require_all_keyspaces(
    stored: &StoredBackup,
    earlier: impl Iterator<Item = StoredBackup>,
) -> Result<(), Failure> {
    let recorded = stored.manifest.omitted_keyspaces.as_ref();
    if recorded.is_some_and(Vec::is_empty) {
        return Ok(());
    }

    let mut missing = BTreeSet::from_iter(recorded.into_iter().flatten().cloned());
    let mut alternative = None;
    for StoredBackup { id, manifest, .. } in earlier {
        let names = manifest.keyspaces.iter().map(|keyspace| &keyspace.policy.name);
        let mut extra = names.filter(|name| !stored.manifest.has_keyspace(name)).peekable();
        let has_extra = extra.peek().is_some();
        let is_whole = manifest.omitted_keyspaces.as_ref().map_or(has_extra, Vec::is_empty);
        if recorded.is_none() {
            missing.extend(extra.cloned());
        }
        alternative = alternative.or(is_whole.then_some(id));
    }
    if missing.is_empty() {
        return Ok(());
    }
    let missing = Vec::from_iter(missing.iter().map(String::as_str));
    Err(missing_keyspaces_error(stored, &missing, alternative.as_deref()))
}

/// Builds the error for a restore of the whole cluster that would skip the `missing` keyspaces.
/// `alternative` is the name of a backup that has more keyspaces.
pub(super) fn missing_keyspaces_error(
    stored: &StoredBackup,
    missing: &[&str],
    alternative: Option<&str>,
) -> Failure {
    let message = format!("backup {} does not contain every keyspace", stored.id);
    let earlier = alternative.map(|id| {
        format!("choose an earlier backup of all keyspaces with --backup {}\n", quoted(id))
    });
    let rerun = advice::format_rerun_command("--force=missing-keyspaces");
    Failure::new(Exit::Refused, "BACKUP_INCOMPLETE", message)
        .why(format!("these keyspaces would not be restored: {}", missing.join(", ")))
        .state("nothing was changed")
        .advice(format!(
            "{}restore each keyspace with --keyspace, or accept that the others are skipped\n{rerun}",
            earlier.unwrap_or_default()
        ))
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

/// Builds the error for a presumed backup that does not match the data in `keyspace`.
pub(super) fn foreign_backup_error(stored: &StoredBackup, keyspace: &str) -> Failure {
    let (id, cluster) = (&stored.id, describe_cluster(stored));
    let rerun =
        advice::format_rerun_command(&format!("--cluster-id {}", stored.manifest.cluster_id));
    Failure::new(
        Exit::Refused,
        "BACKUP_AMBIGUOUS",
        format!("backup {id} belongs to another cluster"),
    )
    .why(format!(
        "the data of {cluster} would overwrite or be mixed with the data in keyspace {keyspace}"
    ))
    .state("nothing was changed")
    .advice(format!("if that is intended, name the source cluster\n{rerun}"))
}
