//! `siblings list`: lists the keys that have concurrent values.

use super::scan::ScanFilter;
use crate::commands::data::scan;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, warn_truncated};
use crate::time::format_rfc3339;
use bytes::Bytes;
use proto::v1::ScanItem;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeSet;
use std::ffi::OsString;

const PAGE: u32 = 1024;

/// The JSON output for a key that has siblings.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Conflict {
    key: String,
    key_b64: String,
    values: usize,
    bytes: String,
    /// The time at which the newest sibling was written, according to the clock of the node that
    /// wrote it.
    newest_at: String,
}

impl Conflict {
    fn from_item(item: &ScanItem) -> Option<Self> {
        let bytes: usize = item.siblings.iter().map(|sibling| sibling.value.len()).sum();
        let newest = item.siblings.iter().map(|sibling| sibling.written_at_ms).max();
        (item.siblings.len() > 1).then(|| Self {
            key: key::to_display_string(&item.key),
            key_b64: crate::encoding::to_base64(&item.key),
            values: item.siblings.len(),
            bytes: bytes.to_string(),
            newest_at: format_rfc3339(newest.unwrap_or(0)),
        })
    }
}

pub(crate) async fn list(
    settings: &Settings,
    connection: &Connection,
    prefix: Option<OsString>,
    limit: u32,
) -> Result<Exit, Failure> {
    let filter =
        ScanFilter { prefix: key::parse_prefix(prefix), limit: PAGE, ..ScanFilter::default() };
    let (mut found, mut missing) = (Vec::new(), BTreeSet::new());
    let (mut cursor, mut is_complete) = (Bytes::new(), true);
    let is_truncated = loop {
        let page = scan::fetch_page(settings, connection, &filter, &cursor).await?;
        found.extend(page.items.iter().filter_map(Conflict::from_item));
        is_complete &= page.complete;
        missing.extend(page.missing);
        if found.len() > limit as usize {
            found.truncate(limit as usize);
            break true;
        }
        if page.next.is_empty() {
            break false;
        }
        cursor = page.next;
    };
    let mut table =
        Table::new(&["KEY", "VALUES", "SIZE", "NEWEST"]).with_optional_columns(&["SIZE", "NEWEST"]);
    for conflict in &found {
        let bytes = conflict.bytes.parse().unwrap_or(0);
        table.add_row(vec![
            conflict.key.as_str().into(),
            conflict.values.to_string().into(),
            proto::format::size(bytes).into(),
            conflict.newest_at.as_str().into(),
        ]);
    }
    let answer = CommandResult {
        names: found.iter().map(|conflict| conflict.key.clone()).collect(),
        envelope: &Envelope::without_cluster("kvctl.siblings.list/v1", found)
            .with_truncation(is_truncated),
        heading: String::new(),
        table,
    };
    answer.print(settings)?;
    scan::warn_about_unreachable_regions(settings, connection).await;
    if is_truncated {
        warn_truncated(limit);
    }
    if is_complete { Ok(Exit::Ok) } else { Err(scan::incomplete_error("list", missing)) }
}
