//! `load`: imports values from JSON, a table, a directory tree, Redis or another store's export.

mod batcher;
mod dialect;
mod expiry;
mod export;
mod input;
mod item;
mod json;
mod loader;
mod options;
mod ordering;
mod outcome;
mod preview;
mod puts;
mod queues;
mod quoting;
mod reader;
mod redis;
mod repeats;
mod report;
mod rows;
mod source;
mod table;
mod target;
mod unsettled;
mod writer;

use crate::args::{IntegerOptions, OnConflict, WriteQuorum};
use crate::command::{CHANGE_KEYS, Properties, Run};
use crate::config::Settings;
use crate::confirm::confirm_if_protected;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use crate::output::progress::Progress;
use batcher::Batcher;
use clap::{Args, ValueEnum};
use loader::Loader;
use reader::spawn_reader;
use repeats::RejectedRepeats;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use writer::KeyWriter;

pub(crate) use expiry::Expiry;
pub(crate) use item::{ItemValues, Items, LoadItem, LoadValue, SourcePosition};
pub(crate) use options::LoadOptions;
pub(crate) use outcome::{FailedKey, SCHEMA as FAILED_KEY_SCHEMA};
pub(crate) use preview::{LoadEffect, predict_effect};
pub(crate) use report::{LoadCounts, ReportFile, SCHEMA as REPORT_SCHEMA};
pub(crate) use source::Source;
pub(crate) use target::TargetKeyspace;

/// Bulk-load values from JSON, CSV, TSV, a directory tree or Redis
#[derive(Debug, Args)]
#[command(after_help = "\
FILE can be in the format that dump prints: JSON lines, or a JSON array, of
{\"key_b64\":…,\"value_b64\":…,\"context\":…}. Use \"key\" and \"value\" instead for plain text;
\"context\" is optional.

FILE can also be a CSV or TSV table. Its first line names the columns, unless you pass --columns.
Select the key column with --key and the value column with --value. Without --value, each value is
the whole row as JSON.

With --from, FILE is an export from etcd, Consul or DynamoDB. Any input file may be compressed with
gzip.

FILE can also be a URL of the form redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], or rediss://
for TLS. Strings are loaded with their TTLs. A linearizable keyspace also receives hashes, sets and
sorted sets. Other keys fail. The password can also be given in REDISCLI_AUTH.

A line may set \"ttl\" (such as \"30m\", or \"0\" for no expiry) or \"expires_at_ms\". Without
either, a line with a context never expires, and any other line gets the keyspace's default TTL.

A key that already has the same value and expiry is not rewritten, so an interrupted load can be
repeated. A line fails if it repeats a key with another value; only consecutive lines with the same
context are siblings. Failed keys are printed as JSONL on stdout, and the exit code is 12 if only
some failed.

Examples:
  kvctl load backup.jsonl
  kvctl load users.csv --key id --value name
  kvctl load export-dir --from dynamodb --key customer --sort-key order
  kvctl dump | kvctl --endpoint other:7400 load -
  kvctl load --tree /srv/www --prefix www/")]
pub(crate) struct LoadArgs {
    /// Input file in JSON, CSV or TSV format, or a redis:// URL; use `-` for stdin
    #[arg(value_name = "FILE", required_unless_present = "tree", conflicts_with = "tree")]
    pub file: Option<PathBuf>,
    /// Column or JSON field that contains the keys
    #[arg(long, value_name = "COLUMN", conflicts_with = "tree")]
    pub key: Option<String>,
    /// Column or JSON field that contains the values [default: the whole row as JSON]
    #[arg(long, value_name = "COLUMN", requires = "key", conflicts_with = "tree")]
    pub value: Option<String>,
    /// Header line for a table that has none, with the table's delimiter between the names. Write a
    /// tab as \t
    #[arg(long, value_name = "NAMES", requires = "key", conflicts_with_all = ["from", "literal", "tree"])]
    pub columns: Option<String>,
    /// Meaning of quotes and backslashes in a table. By default, the table is read as CSV, and the
    /// load stops at a row that another dialect would read differently
    #[arg(long, value_enum, requires = "key", conflicts_with_all = ["from", "literal", "tree"])]
    pub dialect: Option<Dialect>,
    /// Decode FILE as an export from this store
    #[arg(long, value_enum, value_name = "STORE", conflicts_with = "tree")]
    pub from: Option<ExportFormat>,
    /// DynamoDB sort key attribute, which is appended to the partition key given in --key
    #[arg(long, value_name = "ATTRIBUTE", requires_all = ["from", "key"], conflicts_with_all = ["tree", "literal"])]
    pub sort_key: Option<String>,
    /// Text between the partition key and the sort key [default: /]
    #[arg(
        long,
        value_name = "TEXT",
        requires = "sort_key",
        conflicts_with_all = ["tree", "literal"],
        value_parser = clap::builder::NonEmptyStringValueParser::new()
    )]
    pub separator: Option<String>,
    /// Load FILE as ordinary JSON, even if it looks like an export from another store
    #[arg(long, conflicts_with_all = ["from", "tree"])]
    pub literal: bool,
    /// Load every regular file under DIR, using the file's relative path as its key. DIR must not
    /// contain symbolic links or special files
    #[arg(long, value_name = "DIR")]
    pub tree: Option<PathBuf>,
    /// Prefix to prepend to each key (requires --tree)
    #[arg(long, value_name = "TEXT", requires = "tree", conflicts_with = "file")]
    pub prefix: Option<OsString>,
    /// Maximum number of keys to write concurrently [default: 1024 per node, up to 32768]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=32768))]
    pub parallel: Option<u16>,
    /// Write the result to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Action to take if a key already has a value
    #[arg(long, value_enum, value_name = "ACTION", default_value_t = OnConflict::Replace)]
    pub on_conflict: OnConflict,
    /// Reduce any TTL that exceeds the keyspace's --ttl-max to that maximum. By default, such keys
    /// are rejected
    #[arg(long)]
    pub cap_ttl: bool,
    /// Load the input even if it fails the named checks
    #[arg(long, value_enum, value_name = "CHECK", value_delimiter = ',')]
    pub force: Vec<LoadCheck>,
    #[command(flatten)]
    pub integers: IntegerOptions,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

/// The meaning of quotes and backslashes in a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Dialect {
    /// Quoted fields, in which a quote is doubled, as written by spreadsheets
    Csv,
    /// Backslash escapes and no quoting, as written by `-o tsv`, PostgreSQL's COPY and `mysql -B`
    Escaped,
    /// No quoting or escapes, as written by the list and tabs modes of sqlite3
    Plain,
    /// Quoted fields and backslash escapes, as written by COPY in cqlsh
    Cqlsh,
}

/// A check of `load` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LoadCheck {
    /// Accept an empty input
    Empty,
    /// Let a row replace an earlier row that has the same key
    Repeats,
    /// Skip symbolic links, special files, and Redis keys that the keyspace cannot store
    Unsupported,
    /// Load keys without their etcd lease or Consul session
    Leases,
    /// Load keys without their Consul flags
    Flags,
    /// Ignore the JSON fields that are not part of the dump format
    UnknownFields,
    /// Load only the keys of one node of a Redis Cluster
    RedisCluster,
}

/// A store whose exports `load` can decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ExportFormat {
    /// The output of `etcdctl get --prefix '' -w json`
    Etcd,
    /// The output of `consul kv export` or Consul's HTTP API
    Consul,
    /// The output of `aws dynamodb scan`, or a file or directory of a DYNAMODB_JSON export.
    /// Requires --key
    Dynamodb,
}

impl Run for LoadArgs {
    const PROPERTIES: Properties = CHANGE_KEYS;
    const SCHEMAS: &[Schema] = &[FAILED_KEY_SCHEMA, REPORT_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let report = ReportFile::create(self.report.clone(), self.file.as_deref())?;
        let mut counts = LoadCounts::default();
        let result = open_and_load(settings, connection, self, &mut counts).await;
        report.finish(counts, result)
    }
}

async fn open_and_load(
    settings: &Settings,
    connection: &Connection,
    args: LoadArgs,
    counts: &mut LoadCounts,
) -> Result<Exit, Failure> {
    confirm_if_protected(settings, "loading values").await?;
    let args = Arc::new(args);
    let asked = Arc::clone(&args);
    let omissions = redis::Omissions::default();
    let reported = omissions.clone();
    let opened = tokio::task::spawn_blocking(move || {
        redis::open_source(&asked, reported).unwrap_or_else(|| source::open_source(&asked))
    })
    .await;
    let mut source = match opened.map_err(|error| Failure::internal(error.to_string())).flatten() {
        Err(failure)
            if failure.code() == input::EMPTY && args.force.contains(&LoadCheck::Empty) =>
        {
            Source { items: Box::new(std::iter::empty()), total: None }
        }
        opened => opened?,
    };
    omissions.adapt_to_target(connection, &settings.keyspace).await?;
    if !args.force.contains(&LoadCheck::UnknownFields) {
        source.items = Box::new(source.items.map(|item| item.map(source::reject_unknown_fields)));
    }

    let repeats = repeats::Repeats::default();
    // A tree has no repeats, and those of a Redis scan are harmless.
    if args.tree.is_none() && !omissions.is_redis_source() {
        source.items = repeats.track(source.items, select_rejected_repeats(&args));
    }

    let options = LoadOptions {
        parallel: args.parallel.map(usize::from),
        on_conflict: args.on_conflict,
        cap_ttl: args.cap_ttl,
        integers: args.integers,
        quorum: args.quorum.clone(),
        warns_about_padded_keys: args.key.is_some(),
    };
    let exit = load_source(settings, connection, &options, source, counts).await;

    let late_repeats = repeats.finish(counts).await;
    omissions.print(settings);
    let exit = exit?;
    late_repeats.map(|()| exit)
}

fn select_rejected_repeats(args: &LoadArgs) -> RejectedRepeats {
    if args.force.contains(&LoadCheck::Repeats) {
        RejectedRepeats::None
    } else if args.from == Some(ExportFormat::Dynamodb) {
        RejectedRepeats::All
    } else if args.on_conflict == OnConflict::Sibling {
        // Both rows are stored, or the later one fails because the keyspace has no siblings.
        RejectedRepeats::None
    } else {
        RejectedRepeats::WithOtherValue
    }
}

/// Writes all items from a source to the cluster, adds their outcomes to `counts` and returns the
/// exit code.
pub(crate) async fn load_source(
    settings: &Settings,
    connection: &Connection,
    options: &LoadOptions,
    Source { items, total }: Source,
    counts: &mut LoadCounts,
) -> Result<Exit, Failure> {
    let target = &TargetKeyspace::fetch(connection, &settings.keyspace).await?;
    options.validate_quorum(&target.keyspace)?;
    connection.enable_routing().await.map_err(|failure| failure.state("nothing was loaded"))?;

    let (batcher, requests) = Batcher::new();
    let writer = KeyWriter::new(settings, connection, options, target, batcher);
    let r = writer.read_quorum();
    let loader = Loader { settings, connection, options, target, writer };
    let progress = Progress::new(settings, "load", total);
    tokio::select! {
        exit = loader.load_all(spawn_reader(items), progress, counts) => exit,
        () = requests.run(settings, connection, target, r) => unreachable!("the batcher runs for as long as the loader exists"),
    }
}
