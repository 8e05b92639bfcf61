//! `backup restore`: restores keys into the original cluster or another one.

use super::folder::{self, StoredBackup};
use super::manifest::KeyspaceBackup;
use super::records::{BackupItems, corrupt_file_error};
use super::verify;
use crate::args::{BackupSelector, OnConflict};
use crate::commands::bulk::load::{self, LoadOptions, Source};
use crate::commands::topology::keyspaces;
use crate::config::Settings;
use crate::confirm::{ConfirmationPrompt, confirm};
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::mode_name;
use crate::output::print_note;
use crate::time::now_ms;
use proto::duration;
use proto::format::counted;
use proto::format::hex;
use proto::region::format_counts;
use proto::v1::{ClusterView, Keyspace};
use std::time::Duration;

/// Maximum number of keys that are restored concurrently.
pub(super) const PARALLEL: usize = 1024;

/// A keyspace to be restored.
struct RestoreTarget {
    backup: KeyspaceBackup,
    into: String,
    /// Definition of the destination keyspace, if the restore has to create it.
    to_create: Option<Keyspace>,
}

pub(super) async fn run(
    settings: &Settings,
    connection: &Connection,
    selector: BackupSelector,
    into: Option<String>,
    options: LoadOptions,
) -> Result<Exit, Failure> {
    if into.is_some() && !settings.has_keyspace_flag {
        return Err(Failure::usage("--into requires --keyspace")
            .why("--keyspace selects which keyspace of the backup to restore")
            .state("nothing was changed"));
    }
    let stored = folder::find_backup(&selector)?.filter_by_keyspace(settings)?;
    stored.warn_if_manifest_corrupt(settings);
    stored.check_complete(&selector, Exit::Refused)?;
    let (stored, bad) = verify::verify_files(stored).await?;
    if let Some(bad) = bad.first() {
        return Err(corrupt_file_error(&stored.path.join(&bad.file))
            .why(bad.problem.clone())
            .state("nothing was changed")
            .advice(
                "choose an earlier backup with --backup, or an intact keyspace with --keyspace",
            ));
    }
    let view = connection.fetch_view().await?;
    let existing = |name: &str| {
        let mut keyspaces = view.keyspaces.iter().filter_map(|view| view.keyspace.as_ref());
        keyspaces.find(|keyspace| keyspace.name == name)
    };
    let nodes = u32::try_from(view.nodes.len()).unwrap_or(u32::MAX);
    let mut restored = Vec::new();
    for keyspace_backup in stored.manifest.keyspaces.clone() {
        let into = into.clone().unwrap_or_else(|| keyspace_backup.policy.name.clone());
        let to_create = existing(&into)
            .is_none()
            .then(|| keyspace_backup.policy.to_keyspace(&into, nodes))
            .transpose()?;
        // Data must not move to other regions unless the operator chooses them.
        let mut regions = to_create.iter().flat_map(|keyspace| &keyspace.regions);
        let size = |name: &str| view.nodes.iter().filter(|node| node.region == name).count();
        if let Some(missing) = regions.find(|it| size(&it.region) < it.n as usize) {
            return Err(Failure::new(
                Exit::Refused,
                "PLAN_REFUSED",
                format!("cannot create keyspace {into}"),
            )
            .why(format!(
                "the backup has {} in region {}, which now has {}",
 counted(missing.n.into(), "replica"), missing.region, counted(size(&missing.region) as u64, "node")
            ))
            .state("nothing was changed")
            .advice("create the keyspace in other regions, with the same --mode, --conflicts, --group-by and TTL settings as the original, and repeat the restore\nkvctl regions list"));
        }
        if let Some(keyspace) = existing(&into).or(to_create.as_ref()) {
            options.validate_quorum(keyspace)?;
        }
        restored.push(RestoreTarget { backup: keyspace_backup, into, to_create });
    }
    // Printed even with --yes and --quiet: a directory can hold backups of several clusters, and
    // the log of an unattended restore must show which one was used.
    let unmuted = Settings { quiet: false, ..settings.clone() };
    print_note(&unmuted, &describe_source(&stored, &view));
    for line in describe_changes(&stored, &restored, options.on_conflict) {
        print_note(if settings.yes { settings } else { &unmuted }, &line);
    }
    let question = ConfirmationPrompt {
        action: format!("restoring backup {}", stored.id),
        details: Vec::new(),
        prompt: "Restore this backup?".to_owned(),
    };
    confirm(settings, question).await?;

    let mut exits = Vec::new();
    for RestoreTarget { backup: keyspace_backup, into, to_create } in restored {
        if let Some(keyspace) = to_create {
            keyspaces::create_keyspace(connection, &keyspace).await?;
        }
        print_note(settings, &format!("keyspace {into}"));
        let total = Some(keyspace_backup.value_bytes());
        let items = Box::new(BackupItems::new(stored.path.clone(), keyspace_backup.partitions));
        let settings = Settings { keyspace: into, ..settings.clone() };
        exits.push(
            load::load_source(&settings, connection, &options, Source { items, total }).await?,
        );
    }
    let done = exits.iter().filter(|exit| **exit == Exit::Ok).count() as u64;
    exits.retain(|exit| *exit != Exit::Ok);
    Ok(Exit::from_outcomes(done, &exits))
}

/// Formats a line of output that identifies the backup, the source cluster and the destination
/// cluster. Cluster IDs are included because cluster names may not be unique.
fn describe_source(StoredBackup { id, manifest, .. }: &StoredBackup, view: &ClusterView) -> String {
    let age = duration::format(Duration::from_millis(now_ms().saturating_sub(manifest.made_at_ms)));
    let from = format!("cluster {} ({})", manifest.cluster, manifest.cluster_id);
    format!("backup {id} of {from}, {age} old, into cluster {} ({})", view.name, hex(&view.id))
}

/// Formats a summary, for the user, of the changes that the restore will make to the cluster.
fn describe_changes(
    stored: &StoredBackup,
    restored: &[RestoreTarget],
    on_conflict: OnConflict,
) -> Vec<String> {
    let mut details = Vec::new();
    if !stored.manifest.complete {
        details.push("  the backup is incomplete: keys may be missing or stale".to_owned());
    }
    for RestoreTarget { backup: keyspace_backup, into, to_create: made } in restored {
        let keys = keyspace_backup.key_count();
        details.push(match made {
            Some(Keyspace { n, r, w, .. }) => {
                let mode = made.as_ref().map_or("", |keyspace| mode_name(keyspace.mode()));
                let regions = made.iter().filter(|it| !it.regions.is_empty());
                let regions = String::from_iter(
                    regions.map(|it| format!(" in {}", format_counts(&it.regions))),
                );
                format!(
                    "  {keys} keys into keyspace {into}, which will be created: N{n} R{r} W{w} \
                     {mode}{regions}"
                )
            }
            None => format!("  {keys} keys into keyspace {into}"),
        });
    }
    if restored.iter().any(|restored| restored.to_create.is_none()) {
        let written = match on_conflict {
            OnConflict::Replace => "revert to their backed-up values",
            OnConflict::Sibling => "get their backed-up values as siblings",
            OnConflict::Skip => "keep their current values",
        };
        details.push(format!("  keys written since the backup {written}"));
        details.push("  keys deleted since the backup are restored".to_owned());
    }
    details
}
