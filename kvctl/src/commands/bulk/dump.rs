//! `dump`: exports a keyspace as JSON, files, hashes or key names.

use crate::args::format::Format;
use crate::command::{Properties, READ_KEYS, Run, TEXT_ONLY};
use crate::commands::bulk::tree;
use crate::commands::cluster::ring::fetch_layout;
use crate::commands::data::gaps::describe_gaps;
use crate::commands::data::scan::{FullScan, ScanFilter, incomplete_error};
use crate::commands::data::sources;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::name_guard::NameGuard;
use crate::output::names::append_name;
use crate::output::progress::{Progress, ProgressTotals};
use crate::output::{self, Schema};
use crate::{context, key, value};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use proto::v1::{ScanItem, Scope, Sibling};
use schemars::JsonSchema;
use serde::Serialize;
use std::ffi::OsString;
use std::path::PathBuf;

const SCHEMA: Schema = Schema::bare::<Line>("kvctl.dump/v1");

/// One value in a dump, in the format that `load` reads. Siblings appear as separate lines with the
/// same key and context.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Line {
    key_b64: String,
    value_b64: String,
    context: String,
    /// Expiry time in Unix milliseconds. Absent if the value does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// `hash`, `set` or `zset` for a Redis collection. Omitted for other values.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_type: Option<&'static str>,
}

struct Dumper<'a> {
    settings: &'a Settings,
    args: &'a DumpArgs,
    prefix: Bytes,
    tally: ProgressTotals,
    names: NameGuard,
}

/// Export a keyspace as JSON or as a directory tree
#[derive(Debug, Args)]
#[command(after_help = "\
Prints one line per value: {\"key_b64\":…,\"value_b64\":…,\"context\":…}. With -o name, prints only
the keys. Siblings appear as consecutive lines with the same key and context. Exits 12 if part of
the keyspace could not be read from enough replicas.

Examples:
  kvctl dump > backup.jsonl
  kvctl dump --prefix www/ --tree /srv/copy      # the reverse of load --tree --prefix
  diff <(kvctl dump --hash) <(kvctl --endpoint other:7400 dump --hash)")]
pub(crate) struct DumpArgs {
    /// Dump only keys with this prefix
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<OsString>,
    /// Dump only the keys in the partition with this number
    #[arg(long, value_name = "N")]
    pub partition: Option<u32>,
    /// Write each value to its own file under DIR. The file path is the key with the --prefix text
    /// removed
    #[arg(long, value_name = "DIR", conflicts_with = "hash")]
    pub tree: Option<PathBuf>,
    /// Write files even for the keys that fail the named checks (requires --tree)
    #[arg(
        long,
        value_enum,
        value_name = "CHECK",
        value_delimiter = ',',
        requires = "tree",
        conflicts_with = "hash"
    )]
    pub force: Vec<DumpCheck>,
    /// Print the SHA-256 digest and key of each value instead of its contents. The output is in
    /// token (key hash) order
    #[arg(long)]
    pub hash: bool,
    /// Number of keys to fetch per request
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub page: u16,
}

/// A check of `dump` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum DumpCheck {
    /// Write values that expire, although a file does not record the expiry
    Expiry,
    /// Write Redis collections, although a file does not record the type
    Type,
}

impl Run for DumpArgs {
    const PROPERTIES: Properties =
        READ_KEYS.printing(&[Format::Jsonl, Format::Json, Format::Name, Format::Name0]);
    const SCHEMAS: &[Schema] = &[SCHEMA];

    fn properties(&self) -> Properties {
        if self.hash || self.tree.is_some() {
            READ_KEYS.printing(TEXT_ONLY)
        } else {
            Self::PROPERTIES
        }
    }

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let gaps = prepare_scan(settings, connection).await?;
        let mut progress = Progress::new(settings, "dump", None);
        let mut dumper = Dumper {
            settings,
            args: &self,
            prefix: key::parse_prefix(self.prefix.clone()),
            tally: ProgressTotals::default(),
            names: NameGuard::default(),
        };
        let pages = FullScan::new(connection);
        let filter = dumper.build_scan_filter();
        let mut cursor = Bytes::new();
        loop {
            let page = pages.fetch_page(settings, &filter, &cursor).await.map_err(|failure| {
                let keys = dumper.tally.keys;
                failure.state(format!(
                    "the dump is incomplete; {keys} keys were dumped before the error"
                ))
            });
            let page = match page {
                Ok(page) => page,
                Err(failure) => {
                    progress.finish();
                    return Err(failure);
                }
            };
            progress.suspend(|| dumper.emit_page(&page.items))?;
            progress.show(&dumper.tally);
            if page.next.is_empty() {
                break;
            }
            cursor = page.next;
        }
        Ok(dumper.finish(&progress, pages.incomplete_error("dump").or(gaps)))
    }
}

/// Extends the scan to every region unless the user asked for a local dump. Returns the error to
/// report after the dump if it may miss writes despite reaching its quorums.
async fn prepare_scan(
    settings: &Settings,
    connection: &Connection,
) -> Result<Option<Failure>, Failure> {
    let view = connection.fetch_overview().await?;
    let layout = fetch_layout(connection).await?;
    let mut keyspaces = view.keyspaces.clone();
    keyspaces.retain(|it| it.keyspace.as_ref().is_some_and(|it| it.name == settings.keyspace));
    let mut sources = sources::plan(settings, connection, &view, &layout, keyspaces).await?;
    // The scan reports an unknown keyspace, and a level that a global keyspace does not accept.
    let Some(source) = sources.pop() else { return Ok(None) };
    if source.keyspace.scope() != Scope::Global {
        connection.set_locality(source.locality);
    }
    if let Some(region) = source.local_region {
        let warning = format!("warning: the dump omits writes that have not reached {region}");
        output::print_note(settings, &warning);
    }
    if view.keys_may_be_missing {
        let failure =
            Failure::new(Exit::Partial, "INCOMPLETE", "the dump may be missing keys or values")
                .why("the cluster reports that keys may be missing after a data loss")
                .advice("kvctl status");
        return Ok(Some(failure));
    }
    let why = describe_gaps(&source.gaps);
    Ok((!source.gaps.is_empty()).then(|| incomplete_error("dump", source.gaps).why(why)))
}

impl Dumper<'_> {
    fn build_scan_filter(&self) -> ScanFilter {
        ScanFilter {
            prefix: self.prefix.clone(),
            partition: self.args.partition,
            limit: u32::from(self.args.page),
            keys_only: self.prints_names(),
            ..ScanFilter::default()
        }
    }

    /// Writes one page of scan results to the output. If a key cannot be exported, prints the error
    /// and continues with the remaining keys.
    fn emit_page(&mut self, items: &[ScanItem]) -> Result<(), Failure> {
        let mut text = Vec::new();
        for item in items.iter().filter(|item| !item.siblings.is_empty()) {
            match self.emit_key(item, &mut text) {
                Ok(()) => self.tally.keys += 1,
                Err(failure) => {
                    self.tally.failed += 1;
                    failure.report(self.settings.error_format());
                }
            }
        }
        output::write(&text)
    }

    fn emit_key(&mut self, item: &ScanItem, text: &mut Vec<u8>) -> Result<(), Failure> {
        if self.prints_names() {
            self.tally.bytes += item.siblings.iter().map(|sibling| sibling.size).sum::<u64>();
            return append_name(self.settings, &item.key, text);
        }
        for sibling in &item.siblings {
            value::verify_checksum(&item.key, sibling)?;
        }
        if let Some(folder) = &self.args.tree {
            let [only] = item.siblings.as_slice() else {
                return Err(crate::commands::data::get::siblings_error(
                    &item.key,
                    &item.siblings,
                    &format!(
                        "kvctl get {} --sibling all --out-dir DIR",
                        key::to_shell_argument(&item.key)
                    ),
                )
                .state("no file was written for this key"));
            };
            self.check_file(&item.key, only)?;
            let relative_path = item.key.strip_prefix(self.prefix.as_ref()).unwrap_or(&item.key);
            tree::write_file(folder, relative_path, &only.value, &mut self.names)?;
        }
        for sibling in &item.siblings {
            let bytes = sibling.value.len() as u64;
            self.tally.bytes += bytes;
            self.tally.source_bytes += bytes;
            if self.args.hash {
                // A collection must not compare equal to a string with the same bytes.
                let type_name = sibling.stored_type().collection_name().unwrap_or_default();
                let hashed = [type_name.as_bytes(), &sibling.value].concat();
                text.extend(format_hash_line(&item.key, &hashed).into_bytes());
            } else if self.args.tree.is_none() {
                // Print one line per value even with -o json, because scripts read dumps line by
                // line.
                let line = output::to_json_line(&Line {
                    key_b64: crate::encoding::to_base64(&item.key),
                    value_b64: crate::encoding::to_base64(&sibling.value),
                    context: context::to_text(&item.context),
                    value_type: sibling.stored_type().collection_name(),
                    expires_at_ms: Some(sibling.expires_at_ms).filter(|at_ms| *at_ms > 0),
                })?;
                text.extend(line.into_bytes());
            }
        }
        Ok(())
    }

    /// Fails if a file would lose part of the value's meaning, unless the user accepts that.
    fn check_file(&self, key: &[u8], value: &Sibling) -> Result<(), Failure> {
        let is_checked = |check| !self.args.force.contains(&check);
        let property = if value.expires_at_ms > 0 && is_checked(DumpCheck::Expiry) {
            "expiry"
        } else if value.stored_type().is_collection() && is_checked(DumpCheck::Type) {
            "type"
        } else {
            return Ok(());
        };
        let message =
            format!("a file cannot record the {property} of {}", key::to_display_string(key));
        Err(Failure::new(Exit::Refused, "INCOMPLETE", message)
            .state("no file was written for this key")
            .advice(format!("omit --tree, or add --force={property} to write only the value")))
    }

    /// Returns whether `-o` on the command line selects only the keys. Dumps ignore the configured
    /// default format.
    fn prints_names(&self) -> bool {
        self.settings.format_flag.is_some_and(Format::is_names)
    }

    fn finish(&self, progress: &Progress, incomplete: Option<Failure>) -> Exit {
        let seconds = progress.finish().as_secs_f64();
        let ProgressTotals { keys, bytes, failed, .. } = self.tally;
        let text = format!(
            "dumped {}, {} in {seconds:.1} s, {failed} failed",
            proto::format::counted(keys, "key"),
            proto::format::size(bytes)
        );
        output::print_note(self.settings, &text);
        let is_complete = incomplete.is_none();
        if let Some(failure) = incomplete {
            failure.report(self.settings.error_format());
        }
        if !is_complete || failed > 0 {
            return Exit::Partial;
        }
        Exit::Ok
    }
}

/// Formats a value's hash and key in the output format of `sha256sum`, so that two dumps can be
/// compared with `diff`.
fn format_hash_line(key: &[u8], bytes: &[u8]) -> String {
    format!("{}  {}\n", value::sha256_hex(bytes), key::to_display_string(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_line_matches_sha256sum_format() {
        assert_eq!(
            format_hash_line(b"a\n", b""),
            "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855  a\\x0a\n"
        );
    }
}
