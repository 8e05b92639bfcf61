//! Arguments of the commands that read and write keys.

use clap::{Args, ValueEnum};
use proto::ttl;
use std::ffi::OsString;
use std::path::PathBuf;

/// One key: as given, or encoded.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct OneKey {
    /// The key, byte for byte
    #[arg(
        value_name = "KEY",
        required_unless_present_any = ["key_b64", "key_hex"],
        conflicts_with_all = ["key_b64", "key_hex"]
    )]
    pub key: Option<OsString>,
    /// The key in base64
    #[arg(long, value_name = "BASE64", conflicts_with = "key_hex")]
    pub key_b64: Option<String>,
    /// The key in hex
    #[arg(long, value_name = "HEX")]
    pub key_hex: Option<String>,
}

/// One or more keys: as given, or encoded.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ManyKeys {
    /// The keys, byte for byte
    #[arg(value_name = "KEY", required_unless_present_any = ["key_b64", "key_hex"])]
    pub keys: Vec<OsString>,
    /// A key in base64; may be repeated
    #[arg(long, value_name = "BASE64")]
    pub key_b64: Vec<String>,
    /// A key in hex; may be repeated
    #[arg(long, value_name = "HEX")]
    pub key_hex: Vec<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
One value goes to stdout byte for byte. Two or more concurrent values (siblings) are listed on
stderr and exit 4: choose with --sibling, or take the complete answer with -o json.

Examples:
  kvctl get user:42 > value
  kvctl get user:42 --context-out c > v;  edit v;  kvctl put user:42 --context @c < v
  kvctl get user:42 --sibling all --out-dir siblings
  kvctl get user:42 --explain")]
pub(crate) struct Get {
    #[command(flatten)]
    pub keys: ManyKeys,
    /// Replicas that must answer, instead of the keyspace's R
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
    /// Which of several concurrent values: its number, `newest` (by writers' clocks) or `all`
    #[arg(long, value_name = "N|newest|all", value_parser = parse_sibling)]
    pub sibling: Option<SiblingChoice>,
    /// Write the value to this file; a failed get leaves the file as it was
    #[arg(long, value_name = "FILE", conflicts_with = "out_dir")]
    pub out: Option<PathBuf>,
    /// Write each key's value to a file of this directory, named by the percent-escaped key; with
    /// `--sibling all` each sibling, with `~0`, `~1`… after the name
    #[arg(long, value_name = "DIR")]
    pub out_dir: Option<PathBuf>,
    /// Write the context of what was read to this file: of all siblings, or of the chosen one
    #[arg(long, value_name = "FILE")]
    pub context_out: Option<PathBuf>,
    /// Show each replica's answer
    #[arg(long)]
    pub explain: bool,
}

/// Which of a key's concurrent values is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SiblingChoice {
    Number(usize),
    Newest,
    All,
}

fn parse_sibling(text: &str) -> Result<SiblingChoice, String> {
    match text {
        "newest" => Ok(SiblingChoice::Newest),
        "all" => Ok(SiblingChoice::All),
        number => number
            .parse()
            .map(SiblingChoice::Number)
            .map_err(|_| "is neither a number nor `newest` nor `all`".to_owned()),
    }
}

#[derive(Debug, Args)]
#[command(
    override_usage = "kvctl put [OPTIONS] KEY [VALUE]",
    after_help = "\
The value is the argument (literal, may start with -), or --value-file, --value-b64, --value-hex,
or stdin, unless that is a terminal, the null device or a file that was read before. Without
--context the current one is read first, so the put replaces what is there; it is refused (exit 4)
if that is more than one value.

In a loop that reads a pipe, a put without a value takes the rest of the pipe for it. `< /dev/null`
prevents that, and `--` keeps a key or value such as -q from being taken for an option.

Examples:
  kvctl put user:42 '{\"cart\":[1]}'
  kvctl put photo:7 < photo.jpg
  kvctl put user:42 --context @c --value-file v
  kvctl put user:42 merged --resolve
  list | while read -r key value; do kvctl put -- \"$key\" $value < /dev/null; done"
)]
pub(crate) struct Put {
    /// The key, byte for byte
    #[arg(value_name = "KEY", required_unless_present_any = ["key_b64", "key_hex"])]
    pub key: Option<OsString>,
    /// The value, literally
    #[arg(value_name = "VALUE", allow_hyphen_values = true)]
    pub value: Option<OsString>,
    /// The key in base64
    #[arg(long, value_name = "BASE64", conflicts_with = "key_hex")]
    pub key_b64: Option<String>,
    /// The key in hex
    #[arg(long, value_name = "HEX")]
    pub key_hex: Option<String>,
    /// The value is this file's bytes; `-` is stdin
    #[arg(long, value_name = "FILE", group = "value_source")]
    pub value_file: Option<PathBuf>,
    /// The value in base64
    #[arg(long, value_name = "BASE64", group = "value_source")]
    pub value_b64: Option<String>,
    /// The value in hex
    #[arg(long, value_name = "HEX", group = "value_source")]
    pub value_hex: Option<String>,
    #[command(flatten)]
    pub causality: Causality,
    /// In a linearizable keyspace: only if the key has no value (else exit 4)
    #[arg(long, conflicts_with_all = ["context", "blind", "resolve", "if_context"])]
    pub if_absent: bool,
    /// In a linearizable keyspace: only if nothing has changed since this context; @FILE reads it from a file (else exit 4)
    #[arg(long, value_name = "CONTEXT|@FILE", conflicts_with_all = ["context", "blind", "resolve"])]
    pub if_context: Option<String>,
    #[command(flatten)]
    pub quorum: WriteQuorum,
    /// How long the value is there, such as 30m or 7d; 0: for good [default: as the keyspace says]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
    /// Write the new context to this file
    #[arg(long, value_name = "FILE")]
    pub context_out: Option<PathBuf>,
    /// Show what each replica did
    #[arg(long)]
    pub explain: bool,
}

pub(super) fn parse_ttl(text: &str) -> Result<u64, String> {
    ttl::parse(text).ok_or_else(|| format!("it has to be {}", ttl::WANTED))
}

/// What a write is to replace.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Causality {
    /// What the writer has seen, as get or put printed it; @FILE reads it from a file
    #[arg(long, value_name = "CONTEXT|@FILE", conflicts_with_all = ["blind", "resolve"])]
    pub context: Option<String>,
    /// Send no context and read none
    #[arg(long, conflicts_with = "resolve")]
    pub blind: bool,
    /// Replace all siblings
    #[arg(long)]
    pub resolve: bool,
}

/// What a write needs to succeed.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct WriteQuorum {
    /// Replicas that must have it on disk, instead of the keyspace's W
    #[arg(long, value_name = "N")]
    pub w: Option<u32>,
    /// Only the key's own replicas count
    #[arg(long, conflicts_with = "sloppy")]
    pub strict: bool,
    /// Fallbacks count too
    #[arg(long)]
    pub sloppy: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Without --context the current one is read first. More than one value is refused (exit 4) unless
--resolve is given.

Examples:
  kvctl delete user:42
  kvctl delete user:42 user:43 --must-exist
  kvctl delete user:42 --context @c")]
pub(crate) struct Delete {
    #[command(flatten)]
    pub keys: ManyKeys,
    #[command(flatten)]
    pub causality: Causality,
    #[command(flatten)]
    pub quorum: WriteQuorum,
    /// A missing key is an error (exit 3)
    #[arg(long, conflicts_with = "blind")]
    pub must_exist: bool,
    /// In a linearizable keyspace: only if nothing has changed since this context; @FILE reads it from a file (else exit 4)
    #[arg(long, value_name = "CONTEXT|@FILE", conflicts_with_all = ["context", "blind", "resolve", "must_exist"])]
    pub if_context: Option<String>,
    /// Show what each replica did
    #[arg(long)]
    pub explain: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Prints the sum. In a linearizable keyspace it is exact. In a siblings keyspace it may omit increments
from unreachable replicas, and a retry after an unknown outcome may count twice.

Examples:
  kvctl -k counters incr visits
  kvctl -k counters incr stock:7 --by -2
  kvctl -k counters incr requests:ann --ttl 1m")]
pub(crate) struct Incr {
    #[command(flatten)]
    pub key: OneKey,
    /// The increment, which may be negative
    #[arg(long, value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    pub by: i64,
    /// Time to live if this creates the counter, such as 1m; 0 means no expiry [default: the keyspace's TTL]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl touch session:42 --ttl 30m\n  kvctl touch session:42 --ttl 0  # for good"
)]
pub(crate) struct Touch {
    #[command(flatten)]
    pub key: OneKey,
    /// New time to live, such as 30m or 7d; 0 means no expiry [default: the keyspace's TTL]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl exists user:42 && echo there\n  kvctl exists user:42 -o json"
)]
pub(crate) struct Exists {
    #[command(flatten)]
    pub key: OneKey,
    /// Replicas that must answer, instead of the keyspace's R
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
In a keyspace made with --group-by / the keys of one group (PREFIX has its mark, as in ann/) come in their
order, and cost what is printed of them. All else is found by reading the whole keyspace, in no order.

Examples:
  kvctl ls user:
  kvctl -k events ls ann/ --reverse --limit 10
  kvctl -k events ls ann/ --from 2026-12-01 --to 2026-12-08 --keys-only")]
pub(crate) struct Ls {
    /// Only keys that start so
    #[arg(value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Of a group: from the key on that goes on so after PREFIX
    #[arg(long, value_name = "TEXT")]
    pub from: Option<OsString>,
    /// Of a group: up to the key that goes on so, and without it
    #[arg(long, value_name = "TEXT")]
    pub to: Option<OsString>,
    /// Of a group: the last first
    #[arg(long)]
    pub reverse: bool,
    /// Stop after so many
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub limit: u32,
    /// Without the values
    #[arg(long)]
    pub keys_only: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl locate user:42\n  kvctl locate user:42 -o json | jq -r .data.token"
)]
pub(crate) struct Locate {
    #[command(flatten)]
    pub key: OneKey,
}

#[derive(Debug, Args)]
#[command(after_help = "\
FILE is what dump prints, lines or an array of {\"key_b64\":…,\"value_b64\":…,\"context\":…}; \"key\" and
\"value\" may stand for plain text, and \"context\" may be left out. Or it is a table, CSV or TSV as
spreadsheets save it, whose first line names the columns: --key says which holds the keys, --value
which the values. Without --value each value is the whole row as JSON.

A line may set \"ttl\" (such as \"30m\", or \"0\" for no expiry) or \"expires_at_ms\". Without either, a
line with a context never expires, and any other line gets the keyspace's default TTL.

A key that already has the same value and expiry is not rewritten, so an interrupted load can be
repeated. If a key occurs several times, the last line wins; only consecutive lines with the same
context are siblings. Failed keys are printed as JSONL on stdout, and the exit code is 12 if only
some failed.

Examples:
  kvctl load backup.jsonl
  kvctl load users.csv --key id --value name
  kvctl dump | kvctl --endpoint other:7400 load -
  kvctl load --tree /srv/www --prefix www/")]
pub(crate) struct Load {
    /// JSON, CSV or TSV; `-` is stdin
    #[arg(value_name = "FILE", required_unless_present = "tree", conflicts_with = "tree")]
    pub file: Option<PathBuf>,
    /// The column, or the field of each JSON object, that holds the keys
    #[arg(long, value_name = "COLUMN", conflicts_with = "tree")]
    pub key: Option<String>,
    /// The column that holds the values [default: the whole row, as JSON]
    #[arg(long, value_name = "COLUMN", requires = "key", conflicts_with = "tree")]
    pub value: Option<String>,
    /// Load every regular file below DIR: its key is the path relative to DIR. Symbolic links are not followed
    #[arg(long, value_name = "DIR")]
    pub tree: Option<PathBuf>,
    /// With --tree: put this before each key
    #[arg(long, value_name = "TEXT", requires = "tree", conflicts_with = "file")]
    pub prefix: Option<OsString>,
    /// Keys under way at a time
    #[arg(long, value_name = "N", default_value_t = 1024, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub parallel: u16,
    /// What to do where the key has values already
    #[arg(long, value_enum, value_name = "WHAT", default_value_t = OnConflict::Replace)]
    pub on_conflict: OnConflict,
    /// Shorten an expiry that exceeds the keyspace's --ttl-max instead of rejecting the key
    #[arg(long)]
    pub cap_ttl: bool,
    #[command(flatten)]
    pub integers: Integers,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

// How `load` and `backup restore` treat integers, which may be the parts of a counter.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Integers {
    /// Store several integer values of a key in the source as one value, their sum
    #[arg(long)]
    pub sum_integers: bool,
    /// Allow storing an integer as a sibling of another one, which would inflate a counter
    #[arg(long)]
    pub plain_integers: bool,
}

/// What `load` does with a key that has values already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnConflict {
    /// Replace them all, newer ones too
    Replace,
    /// Keep them, and add what is not among them. What was changed in a dump replaces what was dumped
    Sibling,
    /// Leave them
    Skip,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Prints one line for each value: {\"key_b64\":…,\"value_b64\":…,\"context\":…}, with -o name only
its key. Siblings are lines of the same key and context, one after the other. If a part of the
keyspace could not be read from enough replicas the exit code is 12.

Examples:
  kvctl dump > backup.jsonl
  kvctl dump --prefix www/ --tree /srv/copy      # the reverse of load --tree --prefix
  diff <(kvctl dump --hash) <(kvctl --endpoint other:7400 dump --hash)")]
pub(crate) struct Dump {
    /// Only keys that start so
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<OsString>,
    /// Only this partition
    #[arg(long, value_name = "N")]
    pub partition: Option<u32>,
    /// Write each value to the file below DIR that its key names, with --prefix taken off
    #[arg(long, value_name = "DIR", conflicts_with = "hash")]
    pub tree: Option<PathBuf>,
    /// Print the SHA-256 of each value and its key instead, in ring order
    #[arg(long)]
    pub hash: bool,
    /// Keys a page
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub page: u16,
}
