//! Arguments of the commands that read and write keys.

use clap::Args;
use proto::ttl;
use std::ffi::OsString;
use std::path::PathBuf;

/// Arguments that specify one key as literal text, Base64 or hex.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct KeyArg {
    /// Key to operate on, taken literally without decoding
    #[arg(
        value_name = "KEY",
        required_unless_present_any = ["key_b64", "key_hex"],
        conflicts_with_all = ["key_b64", "key_hex"]
    )]
    pub key: Option<OsString>,
    /// Base64-encoded key
    #[arg(long, value_name = "BASE64", conflicts_with = "key_hex")]
    pub key_b64: Option<String>,
    /// Hex-encoded key
    #[arg(long, value_name = "HEX")]
    pub key_hex: Option<String>,
}

/// Arguments that specify one or more keys as literal text, Base64 or hex.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct KeyArgs {
    /// Keys to operate on, taken literally without decoding
    #[arg(value_name = "KEY", required_unless_present_any = ["key_b64", "key_hex"])]
    pub keys: Vec<OsString>,
    /// Base64-encoded key; may be repeated
    #[arg(long, value_name = "BASE64")]
    pub key_b64: Vec<String>,
    /// Hex-encoded key; may be repeated
    #[arg(long, value_name = "HEX")]
    pub key_hex: Vec<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
A single value is written to stdout unmodified. If the key has siblings (concurrent values), they
are listed on stderr and the exit code is 4. Select one with --sibling, or get all of them with -o
json.

Examples:
  kvctl get user:42 > value
  kvctl get user:42 --context-out c > v;  edit v;  kvctl put user:42 --context @c < v
  kvctl get user:42 --sibling all --out-dir siblings
  kvctl get user:42 --explain")]
pub(crate) struct GetArgs {
    #[command(flatten)]
    pub keys: KeyArgs,
    /// Number of replicas that must respond to the read. Overrides the keyspace's read quorum (R)
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
    /// Select the sibling to return if the key has several values. Specify an index, `newest` for
    /// the latest write timestamp, or `all`
    #[arg(long, value_name = "N|newest|all", value_parser = parse_sibling_choice)]
    pub sibling: Option<SiblingChoice>,
    /// Write the value to this file. If the get fails, the file is left unchanged
    #[arg(long, value_name = "FILE", conflicts_with = "out_dir")]
    pub out: Option<PathBuf>,
    /// Write each value to its own file in DIR. The file name is the percent-encoded key. With
    /// `--sibling all`, each sibling's file name ends in `~0`, `~1` and so on
    #[arg(long, value_name = "DIR")]
    pub out_dir: Option<PathBuf>,
    /// Write the causal context to this file. If --sibling selects one sibling, the context covers
    /// only that sibling
    #[arg(long, value_name = "FILE")]
    pub context_out: Option<PathBuf>,
    /// Show each replica's response
    #[arg(long)]
    pub explain: bool,
}

/// The sibling selected by `--sibling`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SiblingChoice {
    Number(usize),
    Newest,
    All,
}

fn parse_sibling_choice(text: &str) -> Result<SiblingChoice, String> {
    match text {
        "newest" => Ok(SiblingChoice::Newest),
        "all" => Ok(SiblingChoice::All),
        number => number
            .parse()
            .map(SiblingChoice::Number)
            .map_err(|_| "expected a sibling index, `newest` or `all`".to_owned()),
    }
}

#[derive(Debug, Args)]
#[command(
    override_usage = "kvctl put [OPTIONS] KEY [VALUE]",
    after_help = "\
The value comes from the VALUE argument, --value-file, --value-b64, --value-hex or stdin. Stdin is
not used if it is a terminal, the null device or a file that has already been read from. Empty stdin
is rejected. To store an empty value, pass '' or name an empty regular file with --value-file.

Without --context, the key's current context is read first, so the put replaces the existing value.
The put is rejected (exit 4) if the key has siblings.

In a shell loop that reads from a pipe, a put without a value consumes the rest of the pipe. Add `<
/dev/null` to prevent this. A key or value that resembles an option, such as -q or --name, must
follow `--`.

Examples:
  kvctl put user:42 '{\"cart\":[1]}'
  kvctl put photo:7 < photo.jpg
  kvctl put user:42 --context @c --value-file v
  kvctl put user:42 merged --resolve
  list | while read -r key value; do kvctl put -- \"$key\" $value < /dev/null; done"
)]
pub(crate) struct PutArgs {
    /// Key to write, taken literally without decoding
    #[arg(value_name = "KEY", required_unless_present_any = ["key_b64", "key_hex"])]
    pub key: Option<OsString>,
    /// Value to store, taken literally without decoding
    #[arg(value_name = "VALUE", allow_hyphen_values = true)]
    pub value: Option<OsString>,
    /// Base64-encoded key
    #[arg(long, value_name = "BASE64", conflicts_with = "key_hex")]
    pub key_b64: Option<String>,
    /// Hex-encoded key
    #[arg(long, value_name = "HEX")]
    pub key_hex: Option<String>,
    /// Read the value from this file; use `-` for stdin
    #[arg(long, value_name = "FILE", group = "value_source")]
    pub value_file: Option<PathBuf>,
    /// Base64-encoded value
    #[arg(long, value_name = "BASE64", group = "value_source")]
    pub value_b64: Option<String>,
    /// Hex-encoded value
    #[arg(long, value_name = "HEX", group = "value_source")]
    pub value_hex: Option<String>,
    #[command(flatten)]
    pub causality: ContextOptions,
    /// Write only if the key has no value. Otherwise, exit with code 4. Requires a linearizable
    /// keyspace
    #[arg(long, conflicts_with_all = ["context", "blind", "resolve", "if_context"])]
    pub if_absent: bool,
    /// Write only if the key has not changed since this causal context was returned. Otherwise,
    /// exit with code 4. Use @FILE to read the context from a file. Requires a linearizable
    /// keyspace
    #[arg(long, value_name = "CONTEXT|@FILE", conflicts_with_all = ["context", "blind", "resolve"])]
    pub if_context: Option<String>,
    #[command(flatten)]
    pub quorum: WriteQuorum,
    /// Time to live of the value, such as 30m or 7d. Use 0 for no expiry [default: the keyspace's
    /// TTL]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
    /// If the key is a Redis hash, set or sorted set, keep its type instead of storing a string. The
    /// value must be in the JSON form that `kvctl get` prints
    #[arg(long)]
    pub keep_type: bool,
    /// Give the new value the expiry time of the current one
    #[arg(long, conflicts_with = "ttl")]
    pub keep_ttl: bool,
    /// Write the new causal context to this file
    #[arg(long, value_name = "FILE")]
    pub context_out: Option<PathBuf>,
    /// Show the result of the write on each replica
    #[arg(long)]
    pub explain: bool,
}

pub(super) fn parse_ttl(text: &str) -> Result<u64, String> {
    ttl::parse(text).ok_or_else(|| format!("expected {}", ttl::WANTED))
}

/// Flags that determine which existing values a write replaces.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ContextOptions {
    /// Replace only the values covered by this causal context from an earlier get or put. Use @FILE
    /// to read the context from a file
    #[arg(long, value_name = "CONTEXT|@FILE", conflicts_with_all = ["blind", "resolve"])]
    pub context: Option<String>,
    /// Skip kvctl's initial read of the key and send the write without a causal context
    #[arg(long, conflicts_with = "resolve")]
    pub blind: bool,
    /// Replace all of the key's siblings (concurrent values) with this write
    #[arg(long)]
    pub resolve: bool,
}

/// Flags that override the keyspace's write quorum.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct WriteQuorum {
    /// Number of replicas that must persist the write. Overrides the keyspace's write quorum (W)
    #[arg(long, value_name = "N")]
    pub w: Option<u32>,
    /// Count only primary replicas toward the write quorum
    #[arg(long, conflicts_with = "sloppy")]
    pub strict: bool,
    /// Count both primary replicas and fallback nodes toward the write quorum
    #[arg(long)]
    pub sloppy: bool,
}

#[derive(Debug, Args)]
#[command(mut_arg("keys", |keys| keys.required_unless_present("prefix")))]
#[command(after_help = "\
Without --context, the key's current context is read first. The delete is rejected (exit 4) if the
key has siblings, unless --resolve is given. If the first of several keys is a word such as `node`
or `keyspace`, the keys must follow `--`.

With --prefix, the matching keys are listed and counted, and then deleted after confirmation. A value
that is written after its key was listed is kept, except in a last-write-wins keyspace. The exit code
is 12 if only some keys were deleted or if the listing was incomplete.

Examples:
  kvctl delete user:42
  kvctl delete user:42 user:43 --must-exist
  kvctl delete user:42 --context @c
  kvctl delete --prefix cache/ --dry-run
  kvctl delete --prefix cache/ --yes")]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    pub keys: KeyArgs,
    #[command(flatten)]
    pub causality: ContextOptions,
    #[command(flatten)]
    pub quorum: WriteQuorum,
    /// Fail with exit code 3 if a key does not exist
    #[arg(long, conflicts_with = "blind")]
    pub must_exist: bool,
    /// Succeed if a key does not exist, which is the default
    #[arg(id = "if_exists", long = "if-exists", conflicts_with_all = ["must_exist", "if_context"])]
    _if_exists: bool,
    /// Delete only if the key has not changed since this causal context was returned. Otherwise,
    /// exit with code 4. Use @FILE to read the context from a file. Requires a linearizable
    /// keyspace
    #[arg(long, value_name = "CONTEXT|@FILE", conflicts_with_all = ["context", "blind", "resolve", "must_exist"])]
    pub if_context: Option<String>,
    /// Show the result of the delete on each replica
    #[arg(long)]
    pub explain: bool,
    /// Delete all keys with this prefix, including keys that have siblings
    #[arg(long, value_name = "TEXT", conflicts_with_all = SINGLE_DELETE_ARGS)]
    pub prefix: Option<OsString>,
    /// Count the keys that --prefix matches and show examples, without deleting anything
    // clap waives `requires` if the required argument conflicts with one that is present.
    #[arg(long, requires = "prefix", conflicts_with_all = SINGLE_DELETE_ARGS)]
    pub dry_run: bool,
}

/// The arguments of `delete` that apply only to keys that are named individually.
const SINGLE_DELETE_ARGS: [&str; 9] = [
    "keys",
    "key_b64",
    "key_hex",
    "context",
    "blind",
    "resolve",
    "must_exist",
    "if_context",
    "explain",
];

#[derive(Debug, Args)]
#[command(after_help = "\
Prints the new counter value. In a linearizable keyspace the value is exact. In a siblings keyspace
it may omit increments from unreachable replicas, and a retry after an unknown outcome may count
twice.

Examples:
  kvctl -k counters incr visits
  kvctl -k counters incr stock:7 --by -2
  kvctl -k counters incr requests:ann --ttl 1m")]
pub(crate) struct IncrArgs {
    #[command(flatten)]
    pub key: KeyArg,
    /// Amount to add to the counter. Use a negative number to decrement
    #[arg(long, value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    pub by: i64,
    /// Time to live of the counter, such as 1m. Applies only if the counter does not exist yet. Use
    /// 0 for no expiry [default: the keyspace's TTL]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl touch session:42 --ttl 30m\n  kvctl touch session:42 --ttl 0  # \
         never expire"
)]
pub(crate) struct TouchArgs {
    #[command(flatten)]
    pub key: KeyArg,
    /// New time to live, such as 30m or 7d. Use 0 for no expiry. Required unless the keyspace has a
    /// default TTL
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl exists user:42 && echo found\n  kvctl exists user:42 -o json"
)]
pub(crate) struct ExistsArgs {
    #[command(flatten)]
    pub key: KeyArg,
    /// Number of replicas that must respond to the read. Overrides the keyspace's read quorum (R)
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
}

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

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl locate user:42\n  kvctl locate user:42 -o json | jq -r .data.token"
)]
pub(crate) struct LocateArgs {
    #[command(flatten)]
    pub key: KeyArg,
}
