//! `siblings list`: lists the keys that have concurrent values.

use super::scan::{Listing, PAGE, ScanFilter};
use crate::command::{Properties, READ_KEYS, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::default_limit::default_limit;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::table::{Cell, Table};
use crate::output::{CommandResult, Envelope, Schema};
use crate::time::format_rfc3339;
use clap::Args;
use proto::v1::ScanItem;
use schemars::JsonSchema;
use serde::Serialize;
use std::ffi::OsString;

const SCHEMA: Schema = Schema::enveloped::<Vec<Conflict>>("kvctl.siblings.list/v1");

/// The default number of keys in a table on a terminal.
const TABLE_ROWS: u32 = 1000;

/// The JSON output for a key that has siblings.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Conflict {
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    #[serde(skip)]
    exact_key: Vec<u8>,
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
            key: key::to_json_text(&item.key),
            key_b64: crate::encoding::to_base64(&item.key),
            exact_key: item.key.to_vec(),
            values: item.siblings.len(),
            bytes: bytes.to_string(),
            newest_at: format_rfc3339(newest.unwrap_or(0)),
        })
    }
}

/// List the keys that have siblings (concurrent values)
#[derive(Debug, Args)]
#[command(after_help = "\
This command scans the whole keyspace.

Examples:
  kvctl siblings list
  kvctl siblings list --prefix cart: -o jsonl | jq -r .key_b64 | while read -r key; do kvctl resolve --key-b64 \"$key\" --pick newest; done")]
pub(crate) struct ListSiblingsArgs {
    /// List only keys with this prefix
    #[arg(long, value_name = "TEXT")]
    prefix: Option<OsString>,
    /// Maximum number of keys to list [default: all, or 1000 in a table on a terminal]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    limit: Option<u32>,
}

impl Run for ListSiblingsArgs {
    const PROPERTIES: Properties = READ_KEYS;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self { prefix, limit } = self;
        let limit = limit.or(default_limit(settings, TABLE_ROWS)).unwrap_or(u32::MAX);
        let filter = ScanFilter { prefix: key::parse_prefix(prefix), ..ScanFilter::default() };
        let mut listing = Listing::new(settings, connection, filter);
        let mut found = Vec::new();
        while let Some(page) = listing.next_page(PAGE).await? {
            found.extend(page.iter().filter_map(Conflict::from_item));
            if listing.apply_limit(&mut found, limit) {
                break;
            }
        }

        let mut table = Table::new(&["KEY", "VALUES", "SIZE", "NEWEST"])
            .with_optional_columns(&["SIZE", "NEWEST"]);
        for conflict in &found {
            let bytes = conflict.bytes.parse().unwrap_or(0);
            table.add_row(vec![
                Cell::from_key(&conflict.exact_key),
                conflict.values.to_string().into(),
                proto::format::size(bytes).into(),
                conflict.newest_at.as_str().into(),
            ]);
        }
        let answer = CommandResult {
            names: found.iter().map(|conflict| conflict.exact_key.clone()).collect(),
            envelope: &Envelope::without_cluster(SCHEMA.name, found)
                .with_truncation(listing.is_truncated()),
            heading: String::new(),
            table,
        };
        answer.print(settings)?;
        listing.finish().await
    }
}
