//! Arguments of `kvctl load` and `kvctl dump`.

use super::WriteQuorum;
use clap::{Args, ValueEnum};
use std::ffi::OsString;
use std::path::PathBuf;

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

/// A check of `dump` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum DumpCheck {
    /// Write values that expire, although a file does not record the expiry
    Expiry,
    /// Write Redis collections, although a file does not record the type
    Type,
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

// How `load` and `backup restore` treat integers, which may be the parts of a counter.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct IntegerOptions {
    /// If the input has several integer values for one key, store their sum as a single value
    #[arg(long)]
    pub sum_integers: bool,
    /// Treat integers as ordinary values that can be stored as siblings. Do not use this for
    /// counters, because increments fail until the siblings are resolved
    #[arg(long)]
    pub plain_integers: bool,
}

/// The action that `load` takes if a key already has a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnConflict {
    /// Replace all existing values, even if they are newer than the input
    Replace,
    /// Keep the existing values and add the input values as siblings. If you edited a value in a
    /// dump file, the edited value replaces the original
    Sibling,
    /// Keep the existing values and skip the key
    Skip,
}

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
