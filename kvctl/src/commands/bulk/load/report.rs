//! The `--report` file of `load` and `backup restore`, whose stdout lists only the failed keys.

use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{Envelope, Schema, to_pretty_json};
use crate::value::write_file;
use schemars::JsonSchema;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Instant;

pub(crate) const SCHEMA: Schema = Schema::enveloped::<LoadReport>("kvctl.load.report/v1");

/// The result of a load or a restore.
#[derive(Debug, JsonSchema, Serialize)]
struct LoadReport {
    /// The exit code of the command.
    exit: u8,
    /// The code of the error that stopped the command early, such as `UNREACHABLE`.
    error: Option<&'static str>,
    duration_ms: u64,
    #[serde(flatten)]
    counts: LoadCounts,
}

/// The outcomes of the keys, summed over all keyspaces.
#[derive(Debug, Default, JsonSchema, Serialize)]
pub(crate) struct LoadCounts {
    /// Number of keys that now have the values of the input, including the unchanged keys.
    pub loaded: u64,
    /// Number of keys that already had the values of the input.
    pub unchanged: u64,
    /// Number of keys that were skipped, including expired keys and, with `--force=unsupported`,
    /// unsupported Redis keys.
    pub skipped: u64,
    /// Number of keys whose values had all expired.
    pub expired: u64,
    /// Number of keys whose TTL was reduced to the keyspace's maximum.
    pub capped: u64,
    /// Number of keys that `backup restore --exact` deleted.
    pub deleted: u64,
    /// Number of failed keys, which are listed on stdout.
    pub failed: u64,
    /// Number of input rows that repeated the key of an earlier row.
    pub repeated: u64,
    /// Always false, because every repeat is counted.
    pub repeated_is_lower_bound: bool,
    /// Total size of the values of the loaded keys.
    pub bytes: u64,
    /// The code of the error that ended a partly successful load.
    #[serde(skip)]
    pub stopped_by: Option<&'static str>,
}

/// The destination of a report, if one was requested.
pub(crate) struct ReportFile {
    path: Option<PathBuf>,
    started_at: Instant,
}

impl ReportFile {
    /// Empties the file. An unwritable path thus fails before any key is written, and an interrupted
    /// command does not leave the report of an earlier run behind.
    pub(crate) fn create(path: Option<PathBuf>, input: Option<&Path>) -> Result<Self, Failure> {
        if let Some(path) = &path {
            check_path(path, input).map_err(|failure| failure.state("nothing was changed"))?;
            // The reader of a pipe would take an empty write for the whole report.
            if !path.exists() || path.is_file() || path.is_dir() {
                write_file(path, b"").map_err(|failure| failure.state("nothing was changed"))?;
            }
        }
        Ok(Self { path, started_at: Instant::now() })
    }

    /// Writes the report, and returns the result of the command.
    pub(crate) fn finish(
        self,
        counts: LoadCounts,
        result: Result<Exit, Failure>,
    ) -> Result<Exit, Failure> {
        let Some(path) = &self.path else { return result };
        let (exit, error) = match &result {
            Ok(exit) => (*exit, counts.stopped_by),
            Err(failure) => (failure.exit, Some(failure.code())),
        };
        let duration_ms = self.started_at.elapsed().as_millis() as u64;
        let report = LoadReport { exit: exit as u8, error, duration_ms, counts };
        let json = to_pretty_json(&Envelope::without_cluster(SCHEMA.name, report))?;
        let written = write_file(path, json.as_bytes());

        let exit = result?;
        written.map_err(|failure| failure.state("the command ran, but its report is missing"))?;
        Ok(exit)
    }
}

fn check_path(path: &Path, input: Option<&Path>) -> Result<(), Failure> {
    if path == Path::new("-") {
        return Err(Failure::usage("--report requires a file name")
            .why("stdout lists the keys that failed"));
    }
    let input = input.and_then(|input| input.canonicalize().ok());
    if input.is_some() && input == path.canonicalize().ok() {
        return Err(Failure::usage(format!("--report would overwrite {}", path.display()))
            .why("it is the input of the command")
            .advice("choose another file for the report"));
    }
    Ok(())
}
