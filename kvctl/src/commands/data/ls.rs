//! `ls`: lists keys with a preview of their values. Keys within a key group are listed in sorted
//! order.

use super::scan::{Listing, PAGE, ScanFilter};
use crate::args::LsArgs;
use crate::args::format::Format;
use crate::config::Settings;
use crate::connection::Connection;
use crate::default_limit::default_limit;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table};
use crate::output::{self, CommandResult, Envelope};
use crate::time::format_rfc3339;
use crate::{context, key, value};
use proto::v1::{ScanItem, Sibling};
use schemars::JsonSchema;
use serde::Serialize;

/// The text that follows the last key in JSON output.
const JSON_END: &str = "\n  ]\n}\n";

/// The default number of keys in a table on a terminal.
const TABLE_ROWS: u32 = 100;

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
    mut args: LsArgs,
) -> Result<Exit, Failure> {
    let filter = ScanFilter {
        prefix: key::parse_prefix(args.prefix.take()),
        from: key::parse_prefix(args.from.take()),
        to: key::parse_prefix(args.to.take()),
        reverse: args.reverse,
        keys_only: args.keys_only,
        ..ScanFilter::default()
    };
    let mut listing = Listing::new(settings, connection, filter);
    if let Some(limit) = args.limit.or(default_limit(settings, TABLE_ROWS)) {
        let items = listing.collect(limit).await?;
        verify_checksums(&items, &args)?;
        output::write(render(settings, &items, &args, listing.is_truncated())?.as_bytes())?;
    } else {
        print_all(settings, &mut listing, &args).await?;
    }
    listing.finish().await
}

/// Prints each page as it arrives, because the keyspace may not fit in memory.
async fn print_all(
    settings: &Settings,
    listing: &mut Listing<'_>,
    args: &LsArgs,
) -> Result<(), Failure> {
    let mut printed = 0;
    loop {
        let page = match fetch_verified_page(listing, args).await {
            Ok(Some(page)) if page.is_empty() => continue,
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(failure) if printed == 0 => return Err(failure),
            Err(mut failure) => {
                failure.exit = Exit::Partial;
                return Err(failure.state(format!("only the first {printed} keys were listed")));
            }
        };
        let text = render(settings, &page, args, false)?;
        let (head, rows) = split_page(&text, settings.format);
        let separator = if settings.format == Format::Json { "," } else { "" };
        output::write([if printed == 0 { head } else { separator }, rows].concat().as_bytes())?;
        printed += page.len();
    }

    if printed == 0 {
        output::write(render(settings, &[], args, false)?.as_bytes())
    } else if settings.format == Format::Json {
        output::write(JSON_END.as_bytes())
    } else {
        Ok(())
    }
}

/// Splits a rendered page into the text that precedes its first key, and the text of its keys.
fn split_page(text: &str, format: Format) -> (&str, &str) {
    let (text, head_end) = match format {
        Format::Jsonl | Format::Name => (text, None),
        Format::Json => (text.trim_end_matches(JSON_END), text.find('[')),
        Format::Table | Format::Wide | Format::Tsv | Format::Raw | Format::Svg => {
            (text, text.find('\n'))
        }
    };
    text.split_at(head_end.map_or(0, |index| index + 1))
}

async fn fetch_verified_page(
    listing: &mut Listing<'_>,
    args: &LsArgs,
) -> Result<Option<Vec<ScanItem>>, Failure> {
    let page = listing.next_page(PAGE).await?;
    verify_checksums(page.as_deref().unwrap_or_default(), args)?;
    Ok(page)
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
) -> Result<String, Failure> {
    let keys_only = args.keys_only;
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
            .with_truncation(is_truncated),
        heading: String::new(),
        table,
    };
    answer.render(settings)
}
