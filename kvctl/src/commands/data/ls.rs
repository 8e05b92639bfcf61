//! `ls`: lists keys with a preview of their values. Keys within a key group are listed in sorted
//! order.

use super::scan::{ScanFilter, ScanResult};
use crate::args::LsArgs;
use crate::commands::data::scan;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table};
use crate::output::{CommandResult, Envelope};
use crate::time::format_rfc3339;
use crate::{context, key, value};
use proto::v1::{ScanItem, Sibling};
use schemars::JsonSchema;
use serde::Serialize;

/// The JSON output of `ls` for one key.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct ListedKey {
    key: String,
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
            key: key::to_display_string(&item.key),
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

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: LsArgs,
) -> Result<Exit, Failure> {
    let filter = ScanFilter {
        prefix: key::parse_prefix(args.prefix),
        from: key::parse_prefix(args.from),
        to: key::parse_prefix(args.to),
        reverse: args.reverse,
        keys_only: args.keys_only,
        ..ScanFilter::default()
    };
    let found = scan::collect_keys(settings, connection, filter, args.limit).await?;
    print_keys(settings, &found, args.keys_only)?;
    found.finish(args.limit)
}

fn print_keys(settings: &Settings, scan: &ScanResult, keys_only: bool) -> Result<(), Failure> {
    let found = &scan.items;
    for item in found.iter().filter(|_| !keys_only) {
        item.siblings.iter().try_for_each(|sibling| value::verify_checksum(&item.key, sibling))?;
    }
    let columns: &[&str] = match keys_only {
        true => &["KEY", "SIZE", "WRITTEN"],
        false => &["KEY", "SIZE", "WRITTEN", "VALUE"],
    };
    let mut table = Table::new(columns).with_optional_columns(&["WRITTEN", "SIZE"]);
    for item in found {
        for sibling in &item.siblings {
            let mut row = vec![
                key::to_display_string(&item.key).into(),
                proto::format::size(sibling.size).into(),
                format_rfc3339(sibling.written_at_ms).into(),
            ];
            if !keys_only {
                let preview = value::format_typed_preview(sibling);
                row.push(Cell::abbreviated(&value::format_typed_value(sibling), preview));
            }
            table.add_row(row);
        }
    }
    let listed = found.iter().map(|item| ListedKey::from_item(item, keys_only));
    let answer = CommandResult {
        names: found.iter().map(|item| key::to_display_string(&item.key)).collect(),
        envelope: &Envelope::without_cluster("kvctl.ls/v1", listed.collect::<Vec<_>>())
            .with_truncation(scan.is_truncated),
        heading: String::new(),
        table,
    };
    answer.print(settings)
}
