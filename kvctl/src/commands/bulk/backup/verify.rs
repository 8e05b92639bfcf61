//! `backup verify`: checks the integrity of backup files.

use super::folder::{self, Found};
use super::manifest::Damaged;
use crate::args::Which;
use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{Answer, Envelope, note};
use proto::format::size;
use schemars::JsonSchema;
use serde::Serialize;

/// The result of verifying a backup, in JSON output.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Verified {
    backup: String,
    files: usize,
    file_bytes: String,
    damaged: Vec<Damaged>,
    /// Whether all data could be read when the backup was created.
    complete: bool,
}

pub(super) async fn run(settings: &Settings, which: Which) -> Result<Exit, Failure> {
    let found = folder::find(&which)?.select(settings)?;
    let (found, mut damaged) = checked(found).await?;
    let (complete, accepted) = (found.manifest.complete, found.check_complete(&which, Exit::No));
    let files = found.manifest.files().count();
    let bytes = found.manifest.file_bytes();
    let text = match damaged.len() {
        0 if found.damaged_manifest.is_some() => {
            format!(
                "{}: one copy of the manifest is corrupt; all {files} data files are intact",
                found.id
            )
        }
        0 => format!("{}: {files} files, {}, all intact", found.id, size(bytes)),
        bad => format!("{}: {bad} of {files} files are corrupt", found.id),
    };
    damaged.extend(found.damaged_manifest);
    let mut table = Table::new(&["FILE", "PROBLEM"]);
    for Damaged { file, problem } in &damaged {
        table.row(vec![file.clone().into(), problem.clone().into()]);
    }
    let exit = if damaged.is_empty() { Exit::Ok } else { Exit::No };
    let answer = Answer {
        names: damaged.iter().map(|damaged| damaged.file.clone()).collect(),
        envelope: &Envelope::bare(
            "kvctl.backup.verify/v1",
            Verified { backup: found.id, files, file_bytes: bytes.to_string(), damaged, complete },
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
pub(super) async fn checked(found: Found) -> Result<(Found, Vec<Damaged>), Failure> {
    let check = move || {
        let damaged = found.manifest.files().filter_map(|file| {
            let problem = file.check(&found.path).err()?;
            Some(Damaged { file: file.name.clone(), problem })
        });
        let damaged = damaged.collect();
        (found, damaged)
    };
    let checked = tokio::task::spawn_blocking(check).await;
    checked.map_err(|error| Failure::internal(error.to_string()))
}
