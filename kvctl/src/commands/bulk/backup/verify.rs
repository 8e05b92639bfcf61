//! `backup verify`: checks the integrity of backup files.

use super::catalog::{BackupQuery, StoredBackup, warn_about_unfinished};
use super::manifest::{CorruptFile, Coverage, DataFile};
use super::records::corrupt_file_error;
use super::storage::{describe_damage, run_blocking};
use crate::args::BackupSelector;
use crate::command::{Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Schema, print_note};
use clap::{Args, ValueEnum};
use futures_util::{StreamExt, TryStreamExt, stream};
use proto::format::size;
use schemars::JsonSchema;
use serde::Serialize;
use std::io::{self, BufReader};

const SCHEMA: Schema = Schema::enveloped::<VerifyReport>("kvctl.backup.verify/v1");

/// Number of files that are verified concurrently.
const PARALLEL: usize = 8;

/// Size of the read buffer in bytes.
const READ_BYTES: usize = 64 * 1024;

/// The JSON output of `backup verify`.
#[derive(Debug, JsonSchema, Serialize)]
struct VerifyReport {
    backup: String,
    files: usize,
    file_bytes: String,
    damaged: Vec<CorruptFile>,
    /// Whether the data of all regions was read when the backup was created.
    complete: bool,
}

/// Verify a backup's checksums. Exits with code 11 if the backup is corrupt or incomplete
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl backup verify backups")]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    pub which: BackupSelector,
    /// Accept the backup even if it fails the named check
    #[arg(long, value_enum, value_name = "CHECK")]
    pub force: Option<VerifyCheck>,
}

/// A check of `backup verify` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum VerifyCheck {
    /// Accept a backup that is marked as incomplete because some data could not be read
    Incomplete,
}

impl Run for VerifyArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, _: &Connection) -> Result<Exit, Failure> {
        let catalog = super::open_catalog(settings, &self.which.dir)?;
        let mut query = BackupQuery::new(settings, &self.which);
        let profile_cluster = settings.cluster_id.clone();
        let stored = run_blocking(move || {
            if query.name.is_none() && !catalog.is_single_backup()? {
                query.cluster_id = query.cluster_id.or(profile_cluster);
            }
            catalog.find(&query)
        })
        .await?;
        stored.skipped.iter().for_each(|id| warn_about_unfinished(settings, id));
        let mut damaged = find_corrupt_files(&stored).await?;
        let complete = stored.manifest.coverage() == Coverage::Complete;
        stored.warn_about_omitted_regions(settings);
        let accepted = match self.force {
            Some(VerifyCheck::Incomplete) => Ok(()),
            None => stored.check_complete(Exit::NegativeResult, true, None),
        };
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
                SCHEMA.name,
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
}

/// Verifies every data file of a backup before a command relies on it. `advice` is the suggested
/// next step if a file is corrupt.
pub(super) async fn require_intact(stored: &StoredBackup, advice: &str) -> Result<(), Failure> {
    match find_corrupt_files(stored).await?.into_iter().next() {
        Some(CorruptFile { file, problem }) => {
            Err(corrupt_file_error(&stored.files.path_of(&file))
                .why(problem)
                .state("nothing was changed")
                .advice(advice))
        }
        None => Ok(()),
    }
}

async fn find_corrupt_files(stored: &StoredBackup) -> Result<Vec<CorruptFile>, Failure> {
    let files: Vec<DataFile> = stored.manifest.files().cloned().collect();
    let checks = stream::iter(files).map(|file| {
        let backup = stored.files.clone();
        run_blocking(move || {
            let read = backup.open_data_file(&file).and_then(|source| {
                io::copy(&mut BufReader::with_capacity(READ_BYTES, source), &mut io::sink())
            });
            let problem = read.err().map(describe_damage).transpose()?;
            Ok(problem.map(|problem| CorruptFile { file: file.name, problem }))
        })
    });
    let results: Vec<Option<CorruptFile>> = checks.buffered(PARALLEL).try_collect().await?;
    Ok(results.into_iter().flatten().collect())
}
