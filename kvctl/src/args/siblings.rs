//! Arguments of the commands that list and resolve siblings.

use super::{OneKey, WriteQuorum};
use clap::{Args, Subcommand};
use std::ffi::OsString;

#[derive(Debug, Subcommand)]
pub(crate) enum Siblings {
    /// List the keys that have several concurrent values
    #[command(after_help = "\
Reads the whole keyspace for it.

Examples:
  kvctl siblings list
  kvctl siblings list --prefix cart: -o jsonl | jq -r .key_b64 | while read -r key; do kvctl resolve --key-b64 \"$key\" --pick newest; done")]
    List {
        /// Only keys that start so
        #[arg(long, value_name = "TEXT")]
        prefix: Option<OsString>,
        /// Stop after so many
        #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
        limit: u32,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "\
Puts one value in place of all that the key has now. With --exec a command merges them: it is run by
sh, gets the values on its standard input, each beginning on a line of its own, and as files \"$1\",
\"$2\" and so on; what it prints is the value, byte for byte. If it fails nothing is put. If somebody
writes the key meanwhile it is run again with what there is then.

Without --plain-integers, --pick refuses several integers if one of them is a counter or was
written below protocol level 4. To sum them, run `kvctl incr KEY --by 0`.

Examples:
  kvctl resolve cart:7 --pick newest
  kvctl resolve cart:7 --pick sha256:9b1f
  kvctl resolve cart:7 --exec 'jq -cjs add'
  kvctl resolve list:7 --exec 'sort -u' --dry-run")]
pub(crate) struct Resolve {
    #[command(flatten)]
    pub key: OneKey,
    /// The value that stays: its number, `newest` (by writers' clocks), or how its SHA-256 begins
    #[arg(long, value_name = "N|newest|sha256:HEX", value_parser = parse_pick, required_unless_present = "exec")]
    pub pick: Option<Pick>,
    /// A command that makes one value of them
    #[arg(long, value_name = "COMMAND", conflicts_with = "pick")]
    pub exec: Option<OsString>,
    /// Allow --pick to discard integers, which would lose part of a counter
    #[arg(long, conflicts_with = "exec")]
    pub plain_integers: bool,
    /// Print the value and put nothing
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Opens the value in $VISUAL, $EDITOR or vi, and puts what was saved in place of what was read. A value
that somebody else puts meanwhile stays beside it. Of several values all are shown, to be made one.

Examples:
  kvctl edit config/app.json
  EDITOR=nano kvctl edit motd")]
pub(crate) struct Edit {
    #[command(flatten)]
    pub key: OneKey,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

/// Which of several values stays.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Pick {
    Number(usize),
    Newest,
    /// The start of a SHA-256, in hex.
    Sha256(String),
}

fn parse_pick(text: &str) -> Result<Pick, String> {
    if text == "newest" {
        return Ok(Pick::Newest);
    }
    if let Some(digits) = text.strip_prefix("sha256:") {
        let is_hex = !digits.is_empty() && digits.chars().all(|digit| digit.is_ascii_hexdigit());
        return is_hex
            .then(|| Pick::Sha256(digits.to_lowercase()))
            .ok_or_else(|| "has no hex digits behind sha256:".to_owned());
    }
    text.parse()
        .map(Pick::Number)
        .map_err(|_| "is neither a number nor `newest` nor `sha256:` and hex digits".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_picked_by_number_age_or_content() {
        assert_eq!(parse_pick("0"), Ok(Pick::Number(0)));
        assert_eq!(parse_pick("newest"), Ok(Pick::Newest));
        assert_eq!(parse_pick("sha256:9B1f"), Ok(Pick::Sha256("9b1f".into())));
        for bad in ["", "-1", "oldest", "sha256:", "sha256:xyz", "9b1f"] {
            assert!(parse_pick(bad).is_err(), "{bad}");
        }
    }
}
