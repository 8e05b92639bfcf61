//! `ls`: lists keys with a preview of their values. Keys in a key group are listed in order.

use super::scan::ScanFilter;
use crate::args::Ls;
use crate::commands::data::scan;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope};
use crate::time::rfc3339;
use crate::{context, key, value};
use proto::v1::{ScanItem, Sibling};
use schemars::JsonSchema;
use serde::Serialize;

/// A listed key in JSON output.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct ListedKey {
    key: String,
    key_b64: String,
    context: String,
    values: Vec<Value>,
}

/// One value of a listed key.
#[derive(Debug, JsonSchema, Serialize)]
struct Value {
    /// The value in base64. Absent with --keys-only.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    size: String,
    written_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

impl Value {
    fn from_sibling(sibling: &Sibling, keys_only: bool) -> Self {
        Self {
            value_b64: (!keys_only).then(|| value::base64(&sibling.value)),
            size: sibling.size.to_string(),
            written_at: rfc3339(sibling.written_at_ms),
            expires_at: Some(sibling.expires_at_ms).filter(|at_ms| *at_ms > 0).map(rfc3339),
        }
    }
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: Ls,
) -> Result<Exit, Failure> {
    let filter = ScanFilter {
        prefix: key::prefix(args.prefix),
        from: key::prefix(args.from),
        to: key::prefix(args.to),
        reverse: args.reverse,
        keys_only: args.keys_only,
        ..ScanFilter::default()
    };
    let found = scan::collect_keys(settings, connection, filter, args.limit).await?;
    print(settings, &found.items, args.keys_only)?;
    found.finish(settings, args.limit)
}

fn print(settings: &Settings, found: &[ScanItem], keys_only: bool) -> Result<(), Failure> {
    for item in found.iter().filter(|_| !keys_only) {
        item.siblings.iter().try_for_each(|sibling| value::verify(&item.key, sibling))?;
    }
    let columns: &[&str] = match keys_only {
        true => &["KEY", "SIZE", "WRITTEN"],
        false => &["KEY", "SIZE", "WRITTEN", "VALUE"],
    };
    let mut table = Table::new(columns).with_optional_columns(&["WRITTEN", "SIZE"]);
    for item in found {
        for sibling in &item.siblings {
            let mut row = vec![
                key::show(&item.key).into(),
                proto::format::size(sibling.size).into(),
                rfc3339(sibling.written_at_ms).into(),
            ];
            if !keys_only {
                row.push(value::preview(&sibling.value).into());
            }
            table.row(row);
        }
    }
    let listed = found.iter().map(|item| ListedKey {
        key: key::show(&item.key),
        key_b64: value::base64(&item.key),
        context: context::to_text(&item.context),
        values: item.siblings.iter().map(|it| Value::from_sibling(it, keys_only)).collect(),
    });
    let answer = CommandResult {
        names: found.iter().map(|item| key::show(&item.key)).collect(),
        envelope: &Envelope::without_cluster("kvctl.ls/v1", listed.collect::<Vec<_>>()),
        heading: String::new(),
        table,
    };
    answer.print(settings)
}
