//! `bench --clean`: deletes leftover keys from benchmarks that were interrupted or run with
//! `--keep`.

use super::live::LiveProgress;
use super::records::PREFIX;
use crate::commands::data::delete::send_delete;
use crate::commands::data::scan::{FullScan, ScanFilter};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::print_note;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream::iter};
use proto::format::counted;
use proto::v1::DeleteRequest;

/// Number of keys per scan page.
const PAGE: u32 = 1024;
const PARALLEL: usize = 32;

pub(super) async fn run(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
    let filter =
        ScanFilter { prefix: PREFIX.into(), limit: PAGE, keys_only: true, ..ScanFilter::default() };
    let (mut cursor, mut deleted) = (Bytes::new(), 0);
    let mut live = LiveProgress::new(settings, "deleting");
    let scan = FullScan::new(connection);
    loop {
        let page = scan.fetch_page(settings, &filter, &cursor).await?;
        let live_items = page.items.into_iter().filter(|item| !item.siblings.is_empty());
        let keys: Vec<Bytes> = live_items.map(|item| item.key).collect();
        deleted += keys.len() as u64;
        let deletes = keys.into_iter().map(|key| Ok(delete_key(settings, connection, key)));
        iter(deletes).try_buffer_unordered(PARALLEL).try_collect::<Vec<()>>().await?;
        live.show("deleting", estimate_percent_scanned(&page.next), &counted(deleted, "key"));
        if page.next.is_empty() {
            break;
        }
        cursor = page.next;
    }
    drop(live);
    print_note(settings, &format!("deleted {} under {PREFIX}", counted(deleted, "key")));
    let incomplete = scan.incomplete_error("listing");
    incomplete
        .map_or(Ok(Exit::Ok), |it| Err(it.state("keys that the listing missed were not deleted")))
}

async fn delete_key(
    settings: &Settings,
    connection: &Connection,
    key: Bytes,
) -> Result<(), Failure> {
    let delete = DeleteRequest { key, replace: true, ..DeleteRequest::default() };
    send_delete(settings, connection, delete).await.map(drop)
}

/// Estimates the percentage of the keyspace scanned so far from the scan cursor. Pages are returned
/// in ring order, and a cursor starts with its ring position.
fn estimate_percent_scanned(next: &[u8]) -> u64 {
    next.first().map_or(100, |first| u64::from(*first) * 100 / 256)
}
