//! `backup verify`: checks the integrity of backup files.

use super::folder::{self, StoredBackup};
use super::manifest::CorruptFile;
use crate::args::BackupSelector;
use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, print_note};
use proto::format::size;
use schemars::JsonSchema;
use serde::Serialize;

/// The JSON output of `backup verify`.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct VerifyReport {
    backup: String,
    files: usize,
    file_bytes: String,
    damaged: Vec<CorruptFile>,
    /// Whether all data could be read when the backup was created.
    complete: bool,
}

pub(super) async fn run(settings: &Settings, selector: BackupSelector) -> Result<Exit, Failure> {
    let stored = folder::find_backup(&selector)?.filter_by_keyspace(settings)?;
    let (stored, mut damaged) = verify_files(stored).await?;
    let (complete, accepted) =
        (stored.manifest.complete, stored.check_complete(&selector, Exit::NegativeResult));
    let files = stored.manifest.files().count();
    let bytes = stored.manifest.file_bytes();
    let text = match damaged.len() {
        0 if stored.corrupt_manifest.is_some() => {
            format!(
                "{}: one copy of the manifest is corrupt; all {files} data files are intact",
                stored.id
            )
        }
        0 => format!("{}: {files} files, {}, all intact", stored.id, size(bytes)),
        bad => format!("{}: {bad} of {files} files are corrupt", stored.id),
    };
    damaged.extend(stored.corrupt_manifest);
    let mut table = Table::new(&["FILE", "PROBLEM"]);
    for CorruptFile { file, problem } in &damaged {
        table.add_row(vec![file.clone().into(), problem.clone().into()]);
    }
    let exit = if damaged.is_empty() { Exit::Ok } else { Exit::NegativeResult };
    let answer = CommandResult {
        names: damaged.iter().map(|damaged| damaged.file.clone()).collect(),
        envelope: &Envelope::without_cluster(
            "kvctl.backup.verify/v1",
            VerifyReport {
                backup: stored.id,
                files,
                file_bytes: bytes.to_string(),
                damaged,
                complete,
            },
        ),
        heading: String::new(),
        table,
    };
    if exit != Exit::Ok || settings.format.is_json() {
        answer.print(settings)?;
    }
    print_note(settings, &text);
    accepted.map(|()| exit)
}

/// Verifies every data file of a backup. Returns the backup and its corrupt files.
pub(super) async fn verify_files(
    stored: StoredBackup,
) -> Result<(StoredBackup, Vec<CorruptFile>), Failure> {
    let check = move || {
        let damaged = stored.manifest.files().filter_map(|file| {
            let problem = file.verify(&stored.path).err()?;
            Some(CorruptFile { file: file.name.clone(), problem })
        });
        let damaged = damaged.collect();
        (stored, damaged)
    };
    let checked = tokio::task::spawn_blocking(check).await;
    checked.map_err(|error| Failure::internal(error.to_string()))
}
