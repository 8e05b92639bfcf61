//! `backup create|list|verify|restore`: incremental backups in a local directory.

mod create;
mod folder;
mod manifest;
mod records;
mod restore;
mod throttle;
mod verify;

use super::load::LoadOptions;
use crate::args::Backup;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{ClusterName, CommandResult, Envelope};
use crate::time::rfc3339;
use folder::StoredBackup;
use manifest::Manifest;
use proto::format::size;
use schemars::JsonSchema;
use serde::Serialize;
use std::path::Path;

pub(crate) use verify::VerifyReport;

/// A backup in JSON output.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct BackupJson {
    /// The backup's name, which is also the name of its directory.
    backup: String,
    made_at: String,
    cluster: ClusterName,
    /// Whether all data was read from enough replicas.
    complete: bool,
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
}

impl BackupJson {
    fn from_backup(StoredBackup { id, manifest, .. }: &StoredBackup) -> Self {
        let keyspace = |keyspace_backup: &manifest::KeyspaceBackup| KeyspaceJson {
            keyspace: keyspace_backup.policy.name.clone(),
            keys: keyspace_backup.keys().to_string(),
            value_bytes: keyspace_backup.value_bytes().to_string(),
        };
        Self {
            backup: id.clone(),
            made_at: rfc3339(manifest.made_at_ms),
            cluster: ClusterName {
                name: manifest.cluster.clone(),
                id: manifest.cluster_id.clone(),
            },
            complete: manifest.complete,
            missing: manifest.missing.clone(),
            keyspaces: manifest.keyspaces.iter().map(keyspace).collect(),
            file_bytes: manifest.file_bytes().to_string(),
        }
    }
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    command: Backup,
) -> Result<Exit, Failure> {
    match command {
        Backup::Create { dir, full } => create::run(settings, connection, &dir, full).await,
        Backup::List { dir } => list(settings, &dir),
        Backup::Verify(which) => verify::run(settings, which).await,
        Backup::Restore { which, into, on_conflict, cap_ttl, integers, quorum } => {
            let options =
                LoadOptions { parallel: restore::PARALLEL, on_conflict, cap_ttl, integers, quorum };
            restore::run(settings, connection, which, into, options).await
        }
    }
}

fn list(settings: &Settings, dir: &Path) -> Result<Exit, Failure> {
    let (mut listed, mut unreadable) = (Vec::new(), Vec::new());
    for found in folder::read_all(dir)? {
        match found {
            Ok(found) => {
                found.warn_if_manifest_corrupt(settings);
                listed.extend(found.select(settings).ok());
            }
            Err(failure) => unreadable.push(failure.report(settings.error_format())),
        }
    }
    show(settings, "kvctl.backup.list/v1", &listed)?;
    Ok(Exit::from_outcomes(listed.len() as u64, &unreadable))
}

fn show(settings: &Settings, schema: &'static str, found: &[StoredBackup]) -> Result<(), Failure> {
    let answer = CommandResult {
        envelope: &Envelope::without_cluster(
            schema,
            found.iter().map(BackupJson::from_backup).collect::<Vec<_>>(),
        ),
        heading: String::new(),
        table: table(found),
        names: found.iter().map(|found| found.id.clone()).collect(),
    };
    answer.print(settings)
}

fn table(found: &[StoredBackup]) -> Table {
    let mut table =
        Table::new(&["BACKUP", "CLUSTER", "KEYSPACES", "KEYS", "VALUES", "FILES", "STATE"])
            .with_optional_columns(&["CLUSTER", "FILES"]);
    for StoredBackup { id, manifest, .. } in found {
        let Manifest { keyspaces, complete, .. } = manifest;
        let names: Vec<&str> =
            keyspaces.iter().map(|keyspace_backup| keyspace_backup.policy.name.as_str()).collect();
        table.row(vec![
            id.clone().into(),
            manifest.cluster.clone().into(),
            names.join(", ").into(),
            keyspaces.iter().map(manifest::KeyspaceBackup::keys).sum::<u64>().to_string().into(),
            size(keyspaces.iter().map(manifest::KeyspaceBackup::value_bytes).sum()).into(),
            size(manifest.file_bytes()).into(),
            match complete {
                true => "complete".into(),
                false => Cell::with_tone("incomplete", Tone::Warning),
            },
        ]);
    }
    table
}
