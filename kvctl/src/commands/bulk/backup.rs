//! `backup create|list|verify|restore`: incremental backups in a local directory.

mod create;
mod folder;
mod manifest;
mod records;
mod restore;
mod throttle;
mod verify;

use super::load::How;
use crate::args::Backup;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{Answer, ClusterName, Envelope};
use crate::time::rfc3339;
use folder::Found;
use manifest::Manifest;
use proto::format::size;
use schemars::JsonSchema;
use serde::Serialize;
use std::path::Path;

pub(crate) use verify::Verified;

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
    fn of(Found { id, manifest, .. }: &Found) -> Self {
        let keyspace = |kept: &manifest::Kept| KeyspaceJson {
            keyspace: kept.policy.name.clone(),
            keys: kept.keys().to_string(),
            value_bytes: kept.value_bytes().to_string(),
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
            let how = How { parallel: restore::PARALLEL, on_conflict, cap_ttl, integers, quorum };
            restore::run(settings, connection, which, into, how).await
        }
    }
}

fn list(settings: &Settings, dir: &Path) -> Result<Exit, Failure> {
    let (mut listed, mut unreadable) = (Vec::new(), Vec::new());
    for found in folder::all(dir)? {
        match found {
            Ok(found) => {
                found.warn_of_damaged_manifest(settings);
                listed.extend(found.select(settings).ok());
            }
            Err(failure) => unreadable.push(failure.report(settings.shape())),
        }
    }
    show(settings, "kvctl.backup.list/v1", &listed)?;
    Ok(Exit::of_many(listed.len() as u64, &unreadable))
}

fn show(settings: &Settings, schema: &'static str, found: &[Found]) -> Result<(), Failure> {
    let answer = Answer {
        envelope: &Envelope::bare(schema, found.iter().map(BackupJson::of).collect::<Vec<_>>()),
        heading: String::new(),
        table: table(found),
        names: found.iter().map(|found| found.id.clone()).collect(),
    };
    answer.print(settings)
}

fn table(found: &[Found]) -> Table {
    let mut table =
        Table::new(&["BACKUP", "CLUSTER", "KEYSPACES", "KEYS", "VALUES", "FILES", "STATE"])
            .sparing(&["CLUSTER", "FILES"]);
    for Found { id, manifest, .. } in found {
        let Manifest { keyspaces, complete, .. } = manifest;
        let names: Vec<&str> = keyspaces.iter().map(|kept| kept.policy.name.as_str()).collect();
        table.row(vec![
            id.clone().into(),
            manifest.cluster.clone().into(),
            names.join(", ").into(),
            keyspaces.iter().map(manifest::Kept::keys).sum::<u64>().to_string().into(),
            size(keyspaces.iter().map(manifest::Kept::value_bytes).sum()).into(),
            size(manifest.file_bytes()).into(),
            match complete {
                true => "complete".into(),
                false => Cell::toned("incomplete", Tone::Warning),
            },
        ]);
    }
    table
}
