//! Command-line arguments for `kvctl sadd`, `kvctl srem` and `kvctl smembers`.

use super::{WriteQuorum, parse_ttl};
use clap::Args;
use std::ffi::OsString;
use std::path::PathBuf;

/// Arguments that specify a set and a list of members. The members can also be read from a file.
#[derive(Debug, Args)]
pub(crate) struct SetMemberArgs {
    /// Name of the set
    #[arg(value_name = "SET")]
    pub set: OsString,
    /// Members to add or remove, taken literally without decoding
    #[arg(value_name = "MEMBER", required_unless_present_any = ["member_b64", "file"])]
    pub members: Vec<OsString>,
    /// Base64-encoded member; may be repeated
    #[arg(long, value_name = "BASE64")]
    pub member_b64: Vec<String>,
    /// Read members from this file, one per line. Empty lines are skipped. Use `-` for stdin
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
A set is a key group: each member is stored as the key SET/MEMBER with an empty value, in a keyspace
created with --group-by /. If a member is added and removed concurrently, the add wins.

Examples:
  kvctl keyspaces create sets --group-by /
  kvctl -k sets sadd tags red green
  kvctl -k sets sadd online ann --ttl 5m
  kvctl -k sets smembers tags -o raw | kvctl -k sets sadd colors --file -")]
pub(crate) struct SaddArgs {
    #[command(flatten)]
    pub members: SetMemberArgs,
    /// Time to live of the added members, such as 30m or 7d. Use 0 for no expiry [default: the
    /// keyspace's TTL]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Removing a member that is not in the set is not an error.

Examples:
  kvctl -k sets srem tags red green")]
pub(crate) struct SremArgs {
    #[command(flatten)]
    pub members: SetMemberArgs,
    /// Succeed if a member is not in the set, which is the default
    #[arg(id = "if_exists", long = "if-exists")]
    _if_exists: bool,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Prints one member per line, in byte order. Non-printable bytes are escaped as \\xNN and a backslash
as \\\\. Use -o raw to print members without escaping.

Examples:
  kvctl -k sets smembers tags
  kvctl -k sets smembers tags | wc -l
  kvctl -k sets exists tags/red && echo member")]
pub(crate) struct SmembersArgs {
    /// Name of the set
    #[arg(value_name = "SET")]
    pub set: OsString,
    /// Maximum number of members to list [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
}
