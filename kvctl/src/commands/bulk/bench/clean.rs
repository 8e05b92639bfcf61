//! `bench --clean`: deletes leftover keys from benchmarks that were interrupted or run with
//! `--keep`.

use super::live::LiveProgress;
use super::records::PREFIX;
use crate::args::WriteQuorum;
use crate::commands::data::delete::send::{BatchDeleter, Deletion};
use crate::commands::data::scan::{FullScan, ScanFilter};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{Envelope, Schema, print_note, print_reply};
use bytes::Bytes;
use futures_util::StreamExt;
use proto::format::counted;
use schemars::JsonSchema;
use serde::Serialize;

pub(crate) const SCHEMA: Schema = Schema::enveloped::<CleanResult>("kvctl.bench.clean/v1");

/// Number of keys per scan page.
const PAGE: u32 = 1024;

/// The JSON output of `bench --clean`.
#[derive(Debug, JsonSchema, Serialize)]
struct CleanResult {
    keyspace: String,
    /// Number of keys that were deleted.
    deleted: u64,
    /// Whether the listing of the keys reached a read quorum everywhere.
    complete: bool,
}

pub(super) async fn run(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
    let filter =
        ScanFilter { prefix: PREFIX.into(), limit: PAGE, keys_only: true, ..ScanFilter::default() };
    let (mut cursor, mut deleted) = (Bytes::new(), 0);
    let mut live = LiveProgress::new(settings, "deleting");
    let quorum = WriteQuorum::default();
    let deleter = BatchDeleter::new(settings, connection, &quorum);
    let scan = FullScan::new(connection);
    loop {
        let page = scan.fetch_page(settings, &filter, &cursor).await;
        let page = page.map_err(|failure| describe_progress(failure, deleted))?;
        let live_items = page.items.into_iter().filter(|item| !item.siblings.is_empty());
        let deletions = live_items.map(|item| Deletion { key: item.key, context: Bytes::new() });
        let mut results = deleter.delete_all(deletions.collect());
        while let Some((_, result)) = results.next().await {
            result.map_err(|failure| describe_progress(failure, deleted))?;
            deleted += 1;
        }
        live.show("deleting", estimate_percent_scanned(&page.next), &counted(deleted, "key"));
        if page.next.is_empty() {
            break;
        }
        cursor = page.next;
    }
    drop(live);
    print_note(settings, &format!("deleted {} under {PREFIX}", counted(deleted, "key")));
    let incomplete = scan.incomplete_error("listing");
    let keyspace = settings.keyspace.clone();
    let result = CleanResult { keyspace, deleted, complete: incomplete.is_none() };
    print_reply(settings, &Envelope::without_cluster(SCHEMA.name, result), "")?;
    incomplete
        .map_or(Ok(Exit::Ok), |it| Err(it.state("keys that the listing missed were not deleted")))
}

/// Replaces the state of a failed request with that of the whole command.
fn describe_progress(failure: Failure, deleted: u64) -> Failure {
    failure
        .state(format!("the cleanup stopped after deleting at least {}", counted(deleted, "key")))
}

/// Estimates the percentage of the keyspace scanned so far from the scan cursor. Pages are returned
/// in ring order, and a cursor starts with its ring position.
fn estimate_percent_scanned(next: &[u8]) -> u64 {
    next.first().map_or(100, |first| u64::from(*first) * 100 / 256)
}
