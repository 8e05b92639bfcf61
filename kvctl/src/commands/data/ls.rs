//! `ls`: lists keys with a preview of their values. Keys within a key group are listed in sorted
//! order.

use super::scan::{Listing, PAGE, ScanFilter};
use crate::command::{Properties, READ_KEYS, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::default_limit::default_limit;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table};
use crate::output::{self, CommandResult, Envelope, PagePrinter, Schema};
use crate::time::format_rfc3339;
use crate::{context, key, value};
use clap::Args;
use proto::v1::{ScanItem, Sibling};
use schemars::JsonSchema;
use serde::Serialize;
use std::ffi::OsString;

const SCHEMA: Schema = Schema::enveloped::<Vec<ListedKey>>("kvctl.ls/v1");

/// The default number of keys in a table on a terminal.
const TABLE_ROWS: u32 = 100;

/// The JSON output of `ls` for one key.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct ListedKey {
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    context: String,
    values: Vec<ListedValue>,
}

/// One value of a listed key.
#[derive(Debug, JsonSchema, Serialize)]
struct ListedValue {
    /// The value in base64. Absent with --keys-only.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    size: String,
    written_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    /// `hash`, `set` or `zset` for a Redis collection. Omitted for other values.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_type: Option<&'static str>,
}

impl ListedKey {
    pub(super) fn from_item(item: &ScanItem, keys_only: bool) -> Self {
        Self {
            key: key::to_json_text(&item.key),
            key_b64: crate::encoding::to_base64(&item.key),
            context: context::to_text(&item.context),
            values: item
                .siblings
                .iter()
                .map(|it| ListedValue::from_sibling(it, keys_only))
                .collect(),
        }
    }
}

impl ListedValue {
    fn from_sibling(sibling: &Sibling, keys_only: bool) -> Self {
        Self {
            value_b64: (!keys_only).then(|| crate::encoding::to_base64(&sibling.value)),
            size: sibling.size.to_string(),
            value_type: sibling.stored_type().collection_name(),
            written_at: format_rfc3339(sibling.written_at_ms),
            expires_at: Some(sibling.expires_at_ms).filter(|at_ms| *at_ms > 0).map(format_rfc3339),
        }
    }
}

/// List keys and their values (sorted within a key group)
#[derive(Debug, Args)]
#[command(after_help = "\
In a keyspace created with --group-by /, a PREFIX that includes the delimiter (such as ann/) selects
one key group. Its keys are listed in sorted order, and the cost is proportional to the output. Any
other listing scans the whole keyspace and is unordered.

Examples:
  kvctl ls user:
  kvctl -k events ls ann/ --reverse --limit 10
  kvctl -k events ls ann/ --from 2026-12-01 --to 2026-12-08 --keys-only")]
pub(crate) struct LsArgs {
    /// List only keys with this prefix
    #[arg(value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Start the listing at the key formed by appending TEXT to PREFIX. Requires a prefix within a
    /// key group
    #[arg(long, value_name = "TEXT")]
    pub from: Option<OsString>,
    /// End the listing before the key formed by appending TEXT to PREFIX. Requires a prefix within
    /// a key group
    #[arg(long, value_name = "TEXT")]
    pub to: Option<OsString>,
    /// List keys in descending order. Requires a prefix within a key group
    #[arg(long)]
    pub reverse: bool,
    /// Maximum number of keys to list [default: all, or 100 in a table on a terminal]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub limit: Option<u32>,
    /// List keys without their values
    #[arg(long)]
    pub keys_only: bool,
}

impl Run for LsArgs {
    const PROPERTIES: Properties = READ_KEYS;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(mut self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let filter = ScanFilter {
            prefix: key::parse_prefix(self.prefix.take()),
            from: key::parse_prefix(self.from.take()),
            to: key::parse_prefix(self.to.take()),
            reverse: self.reverse,
            keys_only: self.keys_only,
            ..ScanFilter::default()
        };
        let mut listing = Listing::new(settings, connection, filter);
        if let Some(limit) = self.limit.or(default_limit(settings, TABLE_ROWS)) {
            let items = listing.collect(limit).await?;
            verify_checksums(&items, &self)?;
            output::write(&render(settings, &items, &self, listing.is_truncated())?)?;
        } else {
            print_all(settings, &mut listing, &self).await?;
        }
        listing.finish().await
    }
}

/// Prints each page as it arrives, because the keyspace may not fit in memory.
async fn print_all(
    settings: &Settings,
    listing: &mut Listing<'_>,
    args: &LsArgs,
) -> Result<(), Failure> {
    let (mut printer, mut printed) = (PagePrinter::new(settings), 0);
    loop {
        match print_next_page(settings, listing, args, &mut printer).await {
            Ok(Some(keys)) => printed += keys,
            Ok(None) => break,
            Err(failure) if printed == 0 || failure.exit == Exit::BrokenPipe => {
                return Err(failure);
            }
            Err(mut failure) => {
                failure.exit = Exit::Partial;
                return Err(failure.state(format!("only the first {printed} keys were listed")));
            }
        }
    }
    printer.finish(&render(settings, &[], args, false)?)
}

/// Prints the next page. Returns its number of keys, or `None` at the end of the listing.
async fn print_next_page(
    settings: &Settings,
    listing: &mut Listing<'_>,
    args: &LsArgs,
    printer: &mut PagePrinter,
) -> Result<Option<usize>, Failure> {
    let Some(page) = listing.next_page(PAGE).await? else { return Ok(None) };
    verify_checksums(&page, args)?;
    if !page.is_empty() {
        printer.print(&render(settings, &page, args, false)?)?;
    }
    Ok(Some(page.len()))
}

fn verify_checksums(items: &[ScanItem], args: &LsArgs) -> Result<(), Failure> {
    for item in items.iter().filter(|_| !args.keys_only) {
        item.siblings.iter().try_for_each(|sibling| value::verify_checksum(&item.key, sibling))?;
    }
    Ok(())
}

fn render(
    settings: &Settings,
    found: &[ScanItem],
    args: &LsArgs,
    is_truncated: bool,
) -> Result<Vec<u8>, Failure> {
    let keys_only = args.keys_only;
    let columns: &[&str] = match keys_only {
        true => &["KEY", "SIZE", "WRITTEN"],
        false => &["KEY", "SIZE", "WRITTEN", "VALUE"],
    };
    let mut table = Table::new(columns).with_optional_columns(&["WRITTEN", "SIZE"]);
    for item in found {
        for sibling in &item.siblings {
            let mut row = vec![
                Cell::from_key(&item.key),
                proto::format::size(sibling.size).into(),
                format_rfc3339(sibling.written_at_ms).into(),
            ];
            if !keys_only {
                let preview = value::format_typed_preview(sibling);
                row.push(Cell::from(preview).with_tsv_field(value::format_typed_value(sibling)));
            }
            table.add_row(row);
        }
    }
    let listed = found.iter().map(|item| ListedKey::from_item(item, keys_only));
    let answer = CommandResult {
        names: found.iter().map(|item| item.key.clone()).collect(),
        envelope: &Envelope::without_cluster(SCHEMA.name, listed.collect::<Vec<_>>())
            .with_truncation(is_truncated),
        heading: String::new(),
        table,
    };
    answer.render(settings)
}
