//! `backup create|list|verify|restore|prune`: incremental backups in a local directory or in S3.

mod catalog;
pub(crate) mod create;
mod dating;
mod diff;
mod files;
mod manifest;
pub(crate) mod prune;
mod records;
pub(crate) mod restore;
mod storage;
mod throttle;
pub(crate) mod verify;

use crate::command::{CHANGE, Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{ClusterName, CommandResult, Envelope, Schema, print_note};
use crate::time::format_rfc3339;
use catalog::{Catalog, Entry, StoredBackup, warn_about_unfinished};
use clap::Args;
use manifest::{Coverage, Manifest};
use proto::format::size;
use schemars::JsonSchema;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// `--keyspace` only filters a backup, so a suggested command must not inherit it.
const TRANSFER: Properties = Properties { sends_key_requests: true, ..CHANGE };

const LIST_SCHEMA: Schema = Schema::enveloped::<Vec<BackupJson>>("kvctl.backup.list/v1");

/// The JSON summary of a backup, as printed by the `backup` subcommands.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct BackupJson {
    /// The backup's name, which is also the name of its directory.
    backup: String,
    made_at: String,
    /// The time at which the last key had been read, if the backup records it.
    #[serde(skip_serializing_if = "Option::is_none")]
    finished_at: Option<String>,
    cluster: ClusterName,
    /// Whether all data was read from enough replicas in every region, and all files are present.
    complete: bool,
    /// Number of data files that are missing or have the wrong size.
    absent_files: usize,
    /// Nodes that were unavailable while some of the data was read.
    missing: Vec<String>,
    keyspaces: Vec<KeyspaceJson>,
    /// Total size of the backup's files, including files shared with other backups.
    file_bytes: String,
}

/// Statistics for one keyspace in a backup.
#[derive(Debug, JsonSchema, Serialize)]
struct KeyspaceJson {
    keyspace: String,
    keys: String,
    value_bytes: String,
    /// `complete`, `local`, `unknown-regions` or `incomplete`.
    coverage: &'static str,
    /// The region that a local backup was read from.
    #[serde(skip_serializing_if = "Option::is_none")]
    local_region: Option<String>,
}

/// A row in a list of backups.
struct ListedBackup {
    stored: StoredBackup,
    /// A copy of a backup can receive the manifest before the data files.
    absent_files: usize,
}

impl BackupJson {
    fn from_backup(ListedBackup { stored, absent_files }: &ListedBackup) -> Self {
        let StoredBackup { id, manifest, .. } = stored;
        let keyspace = |keyspace_backup: &manifest::KeyspaceBackup| KeyspaceJson {
            keyspace: keyspace_backup.policy.name.clone(),
            keys: keyspace_backup.key_count().to_string(),
            value_bytes: keyspace_backup.value_bytes().to_string(),
            coverage: manifest.coverage_of(keyspace_backup).name(),
            local_region: manifest.coverage_of(keyspace_backup).local_region().map(str::to_owned),
        };
        Self {
            backup: id.clone(),
            made_at: format_rfc3339(manifest.made_at_ms),
            finished_at: manifest.finished_at_ms.map(format_rfc3339),
            cluster: ClusterName {
                name: manifest.cluster.clone(),
                id: manifest.cluster_id.clone(),
            },
            complete: manifest.coverage() == Coverage::Complete && *absent_files == 0,
            absent_files: *absent_files,
            missing: manifest.missing.clone(),
            keyspaces: manifest.keyspaces.iter().map(keyspace).collect(),
            file_bytes: manifest.file_bytes().to_string(),
        }
    }
}

fn open_catalog(settings: &Settings, location: &Path) -> Result<Catalog, Failure> {
    Ok(Catalog { storage: storage::open(location, settings.timeout)? })
}

/// List the backups in a directory
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl backup list backups")]
pub(crate) struct ListBackupsArgs {
    /// Directory or s3://BUCKET/PREFIX that holds the backups
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl Run for ListBackupsArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[LIST_SCHEMA];

    async fn run(self, settings: &Settings, _: &Connection) -> Result<Exit, Failure> {
        let dir = self.dir.as_path();
        let catalog = open_catalog(settings, dir)?;
        let settings = settings.clone();
        storage::run_blocking(move || print_catalog(&settings, &catalog)).await
    }
}

fn print_catalog(settings: &Settings, catalog: &Catalog) -> Result<Exit, Failure> {
    let keyspace = settings.has_keyspace_flag.then_some(settings.keyspace.as_str());
    let (mut listed, mut unreadable) = (Vec::new(), Vec::new());
    for id in catalog.read_history()?.ids {
        match catalog.inspect(&id)? {
            Entry::Committed(stored) => {
                stored.print_warnings(settings);
                let Some(stored) = stored.filter_by_keyspace(keyspace) else { continue };
                let files = catalog.storage.list_files(&id)?;
                let absent_files = storage::list_absent_files(&stored.manifest, &files).len();
                listed.push(ListedBackup { stored, absent_files });
            }
            Entry::Unfinished(_) => warn_about_unfinished(settings, &id),
            Entry::Archived(_) => {
                let cause = "its manifest must be restored from archive storage first";
                print_note(settings, &format!("warning: ignoring archived backup {id}: {cause}"));
            }
            Entry::Unreadable(failure) => unreadable.push(failure.report(settings.error_format())),
        }
    }
    print_backups(settings, LIST_SCHEMA.name, &listed)?;
    Ok(Exit::from_outcomes(listed.len() as u64, &unreadable))
}

fn print_backups(
    settings: &Settings,
    schema: &'static str,
    listed: &[ListedBackup],
) -> Result<(), Failure> {
    let answer = CommandResult {
        envelope: &Envelope::without_cluster(
            schema,
            listed.iter().map(BackupJson::from_backup).collect::<Vec<_>>(),
        ),
        heading: String::new(),
        table: build_backup_table(listed),
        names: listed.iter().map(|it| it.stored.id.clone()).collect(),
    };
    answer.print(settings)
}

fn build_backup_table(listed: &[ListedBackup]) -> Table {
    let mut table =
        Table::new(&["BACKUP", "CLUSTER", "KEYSPACES", "KEYS", "VALUES", "FILES", "STATE"])
            .with_optional_columns(&["CLUSTER", "FILES"]);
    for ListedBackup { stored: StoredBackup { id, manifest, .. }, absent_files } in listed {
        let Manifest { keyspaces, .. } = manifest;
        let names: Vec<&str> =
            keyspaces.iter().map(|keyspace_backup| keyspace_backup.policy.name.as_str()).collect();
        table.add_row(vec![
            id.clone().into(),
            manifest.cluster.clone().into(),
            names.join(", ").into(),
            manifest.key_count().to_string().into(),
            size(keyspaces.iter().map(manifest::KeyspaceBackup::value_bytes).sum()).into(),
            size(manifest.file_bytes()).into(),
            match manifest.coverage() {
                _ if *absent_files > 0 => Cell::with_tone("files missing", Tone::Warning),
                Coverage::Complete => "complete".into(),
                Coverage::Local(region) => {
                    Cell::with_tone(format!("local ({region})"), Tone::Warning)
                }
                other => Cell::with_tone(other.name(), Tone::Warning),
            },
        ]);
    }
    table
}
