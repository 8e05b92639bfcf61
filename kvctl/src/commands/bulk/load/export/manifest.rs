//! Verifies the directory of a DynamoDB export against its manifests.

use super::super::input::{decode_input, open_input};
use crate::error::Failure;
use proto::format::counted;
use serde::Deserialize;
use std::fmt::Display;
use std::io::BufRead;
use std::path::{Path, PathBuf};

const SUMMARY_MANIFEST: &str = "manifest-summary.json";
const FILES_MANIFEST: &str = "manifest-files.json";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Summary {
    item_count: u64,
    output_format: String,
    /// Absent from older exports, which are always full.
    export_type: Option<String>,
}

/// A line of the files manifest.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DataFile {
    item_count: u64,
    data_file_s3_key: PathBuf,
}

/// Returns the data files that the manifests list, after checking that each of them is complete.
pub(super) fn list_verified_files(folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let summary = read_summary(&folder.join(SUMMARY_MANIFEST))?;
    let files = read_file_list(&folder.join(FILES_MANIFEST))?;
    let listed = files.iter().map(|file| file.item_count).fold(0, u64::saturating_add);
    if listed != summary.item_count {
        return Err(incomplete(format!(
            "{FILES_MANIFEST} lists {}, but {SUMMARY_MANIFEST} reports {}",
            counted(listed, "item"),
            summary.item_count
        )));
    }
    files.iter().map(|file| verify_data_file(folder, file)).collect()
}

fn read_summary(path: &Path) -> Result<Summary, Failure> {
    let text = read_manifest(path)?;
    let summary: Summary = serde_json::from_str(&text).map_err(|error| unreadable(path, error))?;
    let unsupported = |what: &str| {
        Failure::usage(what)
            .state("nothing was loaded")
            .advice("create a full export in the DYNAMODB_JSON format")
    };
    if summary.output_format != "DYNAMODB_JSON" {
        return Err(unsupported(&format!("the {} format is not supported", summary.output_format)));
    }
    if summary.export_type.as_deref() == Some("INCREMENTAL_EXPORT") {
        return Err(unsupported("incremental DynamoDB exports are not supported"));
    }
    Ok(summary)
}

fn read_file_list(path: &Path) -> Result<Vec<DataFile>, Failure> {
    let text = read_manifest(path)?;
    let files = serde_json::Deserializer::from_str(&text).into_iter();
    files.collect::<Result<_, _>>().map_err(|error| unreadable(path, error))
}

fn read_manifest(path: &Path) -> Result<String, Failure> {
    crate::text::read(path).map_err(|error| {
        unreadable(path, error).advice(
            "download and load the whole directory AWSDynamoDB/EXPORT_ID\n\
             to load data files without verifying them, pipe them to `kvctl load -`",
        )
    })
}

fn verify_data_file(folder: &Path, file: &DataFile) -> Result<PathBuf, Failure> {
    let path = folder.join("data").join(file.data_file_s3_key.file_name().unwrap_or_default());
    let found = count_items(&path)?;
    if found != file.item_count {
        return Err(incomplete(format!(
            "{} has {}, but {FILES_MANIFEST} lists {}",
            path.display(),
            counted(found, "item"),
            file.item_count
        )));
    }
    Ok(path)
}

/// Counts the lines of a data file. Reading it to the end also verifies its gzip checksum.
fn count_items(path: &Path) -> Result<u64, Failure> {
    let text = open_input(path).and_then(|input| decode_input(&input.name, input.reader));
    let mut count = 0;
    for line in text.map_err(|failure| incomplete(failure.summary()))?.reader.split(b'\n') {
        let line = line.map_err(|error| unreadable(path, error))?;
        count += u64::from(!line.trim_ascii().is_empty());
    }
    Ok(count)
}

fn unreadable(path: &Path, error: impl Display) -> Failure {
    incomplete(format!("{}: {error}", path.display()))
}

fn incomplete(reason: String) -> Failure {
    Failure::usage("the DynamoDB export is incomplete or corrupt")
        .why(reason)
        .state("nothing was loaded")
        .advice("download the export again")
}
