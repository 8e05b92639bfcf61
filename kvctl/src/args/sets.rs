//! Arguments of the set commands.

use super::{WriteQuorum, parse_ttl};
use clap::Args;
use std::ffi::OsString;
use std::path::PathBuf;

/// Members of a set, however they are given.
#[derive(Debug, Args)]
pub(crate) struct Members {
    /// The set
    #[arg(value_name = "SET")]
    pub set: OsString,
    /// The members, byte for byte
    #[arg(value_name = "MEMBER", required_unless_present_any = ["member_b64", "file"])]
    pub members: Vec<OsString>,
    /// A member in base64; may be repeated
    #[arg(long, value_name = "BASE64")]
    pub member_b64: Vec<String>,
    /// Each line of this file is a member, unless it is empty; `-` is stdin
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
A set is a group of keys: its members are the keys SET/MEMBER of a keyspace made with --group-by /, with
empty values. Where somebody else removes a member at the same time, without having seen this add, it stays.

Examples:
  kvctl keyspaces create sets --group-by /
  kvctl -k sets sadd tags red green
  kvctl -k sets sadd online ann --ttl 5m
  kvctl -k sets smembers tags -o raw | kvctl -k sets sadd colours --file -")]
pub(crate) struct Sadd {
    #[command(flatten)]
    pub members: Members,
    /// How long they are members, such as 30m or 7d; 0: for good [default: as the keyspace says]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Who is no member need not be removed: that is success.

Examples:
  kvctl -k sets srem tags red green")]
pub(crate) struct Srem {
    #[command(flatten)]
    pub members: Members,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

#[derive(Debug, Args)]
#[command(after_help = "\
One a line, in the order of their bytes. What is not printable text is shown as \\xNN, and a backslash as \\\\;
with -o raw each is written as it is.

Examples:
  kvctl -k sets smembers tags
  kvctl -k sets smembers tags | wc -l
  kvctl -k sets exists tags/red && echo it is one")]
pub(crate) struct Smembers {
    /// The set
    #[arg(value_name = "SET")]
    pub set: OsString,
    /// Stop after so many [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
}
