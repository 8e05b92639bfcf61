//! `delete --prefix`: lists the keys with a prefix, asks for confirmation and deletes them.

use super::DeleteArgs;
use super::bulk::{DeleteTotals, delete_listed_keys, format_examples};
use super::list::DeleteList;
use crate::commands::data::gaps::describe_gaps;
use crate::commands::data::scan::{FullScan, ScanFilter, incomplete_error};
use crate::commands::data::sources::wait_for_gaps;
use crate::config::Settings;
use crate::confirm::{ConfirmationPrompt, confirm, require_confirmable};
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::progress::{Progress, ProgressTotals};
use crate::output::{self, Schema};
use crate::{key, region};
use bytes::Bytes;
use proto::format::{counted, size};
use proto::shell::quoted;
use schemars::JsonSchema;
use serde::Serialize;

pub(crate) const SCHEMA: Schema = Schema::bare::<PrefixDeleteOutput>("kvctl.delete.prefix/v1");

/// Maximum number of keys per page of the listing.
const PAGE_KEYS_MAX: u32 = 1024;

/// The JSON output of `delete --prefix`.
#[derive(Debug, JsonSchema, Serialize)]
struct PrefixDeleteOutput {
    schema: &'static str,
    /// The prefix as text, or null if it is not UTF-8.
    prefix: Option<String>,
    prefix_b64: String,
    keyspace: String,
    dry_run: bool,
    /// Whether a read quorum responded for the whole listing. If false, other keys may have the
    /// prefix too.
    complete: bool,
    /// Number of keys listed. Except in a dry run, it is the sum of the other four counts.
    matched: u64,
    deleted: u64,
    /// Number of keys that still have a value, because they were written after they were listed.
    changed: u64,
    /// Number of keys whose delete failed or has an unknown outcome.
    failed: u64,
    /// Number of keys for which no delete was sent, because an earlier error stopped the command.
    skipped: u64,
    /// Up to 10 of the listed keys.
    examples: Vec<ExampleKey>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct ExampleKey {
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
}

pub(super) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: DeleteArgs,
) -> Result<Exit, Failure> {
    let prefix = key::parse_prefix(args.prefix);
    if prefix.is_empty() {
        return Err(empty_prefix_error(&settings.keyspace));
    }
    let shown = key::to_display_string(&prefix);
    let selection = format!("with prefix {shown} in keyspace {}", settings.keyspace);
    let action = format!("deleting the keys {selection}");
    let view = connection.fetch_metadata().await?;
    if !args.dry_run {
        // The listing can take long, so fail first if its result could not be confirmed.
        require_confirmable(settings, &action)?;
    }
    // A local listing omits keys that another region has written or extended.
    if region::find_regional(&view, &settings.keyspace).is_some() {
        connection.set_locality(settings.locality.or_each());
    }
    let gaps = wait_for_gaps(settings, connection, &view).await?;
    let scan = FullScan::new(connection);
    let list = list_keys(settings, &scan, &prefix).await?;
    connection.set_locality(settings.locality.clone());
    let (matched, examples) = (list.key_count(), list.examples().to_vec());
    let incomplete = scan.incomplete_error("listing").or_else(|| {
        let why = describe_gaps(&gaps);
        (!gaps.is_empty()).then(|| incomplete_error("listing", gaps).why(why))
    });
    let keys = counted(matched, "key");
    let mut details = vec![format!("found {keys} ({}) {selection}", size(list.bytes()))];
    details.extend(format_examples(&examples, matched));
    let totals = if args.dry_run || matched == 0 {
        DeleteTotals::default()
    } else {
        let mut details = details.clone();
        details.extend(incomplete.iter().map(|it| format!("warning: {}", it.summary())));
        let prompt = format!("Delete {keys}?");
        confirm(settings, ConfirmationPrompt { action, details, prompt }).await?;
        delete_listed_keys(settings, connection, &args.quorum, list).await?
    };
    let result = PrefixDeleteOutput {
        schema: SCHEMA.name,
        prefix: key::to_json_text(&prefix),
        prefix_b64: crate::encoding::to_base64(&prefix),
        keyspace: settings.keyspace.clone(),
        dry_run: args.dry_run,
        complete: incomplete.is_none(),
        matched,
        deleted: totals.deleted,
        changed: totals.changed,
        failed: totals.failed,
        skipped: totals.skipped,
        examples: examples.iter().map(|key| ExampleKey::new(key)).collect(),
    };
    let mut exits = totals.report_failures(settings);
    if let Some(failure) = incomplete {
        let state = match args.dry_run {
            true => "nothing was deleted",
            false => "keys that the listing missed were not deleted",
        };
        exits.push(failure.state(state).report(settings.error_format()));
    }
    if settings.format.is_json() {
        output::print_json(settings, &result)?;
    } else if args.dry_run {
        output::write((details.join("\n") + "\n").as_bytes())?;
    } else {
        output::print_note(settings, &result.summarize(&selection));
    }
    Ok(Exit::from_outcomes(result.deleted, &exits))
}

fn empty_prefix_error(keyspace: &str) -> Failure {
    Failure::usage("the prefix must not be empty")
        .why("an empty prefix matches every key, and often comes from an unset shell variable")
        .state("nothing was deleted")
        .advice(format!(
            "to delete every key, truncate the keyspace\nkvctl keyspaces truncate {}",
            quoted(keyspace)
        ))
}

async fn list_keys(
    settings: &Settings,
    scan: &FullScan<'_>,
    prefix: &Bytes,
) -> Result<DeleteList, Failure> {
    let (prefix, limit) = (prefix.clone(), PAGE_KEYS_MAX);
    let filter = ScanFilter { prefix, limit, keys_only: true, ..ScanFilter::default() };
    let (mut list, mut cursor) = (DeleteList::new()?, Bytes::new());
    let mut progress = Progress::new(settings, "list", None);
    let listed = async {
        loop {
            let page = scan.fetch_page(settings, &filter, &cursor).await;
            let page = page.map_err(|failure| failure.state("nothing was deleted"))?;
            page.items.iter().try_for_each(|item| list.push(item))?;
            let (keys, bytes) = (list.key_count(), list.bytes());
            progress.show(&ProgressTotals {
                keys,
                bytes,
                source_bytes: bytes,
                ..Default::default()
            });
            if page.next.is_empty() {
                return Ok(());
            }
            cursor = page.next;
        }
    };
    let listed = listed.await;
    progress.finish();
    listed.map(|()| list)
}

impl PrefixDeleteOutput {
    fn summarize(&self, selection: &str) -> String {
        let keys = counted(self.matched, "key");
        if self.deleted == self.matched {
            return format!("deleted {keys} {selection}");
        }
        let Self { deleted, changed, failed, skipped, .. } = self;
        format!(
            "deleted {deleted} of {keys} {selection}: {changed} changed, {failed} failed, {skipped} skipped"
        )
    }
}

impl ExampleKey {
    fn new(key: &[u8]) -> Self {
        Self { key: key::to_json_text(key), key_b64: crate::encoding::to_base64(key) }
    }
}
