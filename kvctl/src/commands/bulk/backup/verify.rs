//! `backup verify`: checks the integrity of backup files.

use super::folder::{self, StoredBackup};
use super::manifest::CorruptFile;
use crate::args::BackupSelector;
use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, note};
use proto::format::size;
use schemars::JsonSchema;
use serde::Serialize;

/// The result of verifying a backup, in JSON output.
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
    let found = folder::find(&selector)?.select(settings)?;
    let (found, mut damaged) = verify_files(found).await?;
    let (complete, accepted) =
        (found.manifest.complete, found.check_complete(&selector, Exit::NegativeResult));
    let files = found.manifest.files().count();
    let bytes = found.manifest.file_bytes();
    let text = match damaged.len() {
        0 if found.corrupt_manifest.is_some() => {
            format!(
                "{}: one copy of the manifest is corrupt; all {files} data files are intact",
                found.id
            )
        }
        0 => format!("{}: {files} files, {}, all intact", found.id, size(bytes)),
        bad => format!("{}: {bad} of {files} files are corrupt", found.id),
    };
    damaged.extend(found.corrupt_manifest);
    let mut table = Table::new(&["FILE", "PROBLEM"]);
    for CorruptFile { file, problem } in &damaged {
        table.row(vec![file.clone().into(), problem.clone().into()]);
    }
    let exit = if damaged.is_empty() { Exit::Ok } else { Exit::NegativeResult };
    let answer = CommandResult {
        names: damaged.iter().map(|damaged| damaged.file.clone()).collect(),
        envelope: &Envelope::without_cluster(
            "kvctl.backup.verify/v1",
            VerifyReport {
                backup: found.id,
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
    note(settings, &text);
    accepted.map(|()| exit)
}

/// Verifies every data file of a backup. Returns the backup and its corrupt files.
pub(super) async fn verify_files(
    found: StoredBackup,
) -> Result<(StoredBackup, Vec<CorruptFile>), Failure> {
    let check = move || {
        let damaged = found.manifest.files().filter_map(|file| {
            let problem = file.verify(&found.path).err()?;
            Some(CorruptFile { file: file.name.clone(), problem })
        });
        let damaged = damaged.collect();
        (found, damaged)
    };
    let checked = tokio::task::spawn_blocking(check).await;
    checked.map_err(|error| Failure::internal(error.to_string()))
}
