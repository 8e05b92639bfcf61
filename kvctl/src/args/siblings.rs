//! Arguments of the commands that list and resolve siblings.

use super::{KeyArg, WriteQuorum};
use clap::{Args, Subcommand, ValueEnum};
use std::ffi::OsString;

#[derive(Debug, Subcommand)]
pub(crate) enum SiblingsCommand {
    /// List the keys that have siblings (concurrent values)
    #[command(after_help = "\
This command scans the whole keyspace.

Examples:
  kvctl siblings list
  kvctl siblings list --prefix cart: -o jsonl | jq -r .key_b64 | while read -r key; do kvctl resolve --key-b64 \"$key\" --pick newest; done")]
    List {
        /// List only keys with this prefix
        #[arg(long, value_name = "TEXT")]
        prefix: Option<OsString>,
        /// Maximum number of keys to list [default: all, or 1000 in a table on a terminal]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
        limit: Option<u32>,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "\
Replaces all current values of the key with a single value. With --exec, a command run by sh merges
the siblings. It receives them on standard input, each starting on a new line, and as the files
\"$1\", \"$2\" and so on. Its unmodified output becomes the new value. If the command fails, nothing
is written. If the key is modified concurrently, the command runs again with the new siblings.

Without --plain-integers, --pick refuses several integers if one of them is a counter or was written
before the cluster was upgraded from kvd 0.1.0. To sum them, use --sum-integers.

Examples:
  kvctl resolve cart:7 --pick newest
  kvctl resolve cart:7 --pick sha256:9b1f
  kvctl resolve cart:7 --exec 'jq -cjs add'
  kvctl resolve list:7 --exec 'sort -u' --dry-run")]
pub(crate) struct ResolveArgs {
    #[command(flatten)]
    pub key: KeyArg,
    /// Select the sibling to keep. Specify an index, `newest` for the latest write timestamp, or a
    /// prefix of the value's SHA-256 digest
    #[arg(long, value_name = "N|newest|sha256:HEX", value_parser = parse_sibling_selector, required_unless_present_any = ["exec", "sum_integers"])]
    pub pick: Option<SiblingSelector>,
    /// Shell command that merges the siblings into one value
    #[arg(long, value_name = "COMMAND", conflicts_with = "pick")]
    pub exec: Option<OsString>,
    /// Replace integer siblings with their sum, which converts a counter from kvd 0.1.0. Reads every
    /// replica. Do not use this for values from concurrent puts
    #[arg(long, conflicts_with_all = ["pick", "exec", "plain_integers"])]
    pub sum_integers: bool,
    /// Allow --pick to discard integer siblings. Do not use this for counters, because the
    /// discarded increments would be lost
    #[arg(long, conflicts_with = "exec")]
    pub plain_integers: bool,
    /// Print the resolved value without writing it
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Opens the value in $VISUAL, $EDITOR or vi, and replaces it with the saved file. A value written
concurrently by another client is kept as a sibling. If the key has siblings, all of them are shown
so that you can merge them. The value keeps its expiry time.

Examples:
  kvctl edit config/app.json
  EDITOR=nano kvctl edit motd")]
pub(crate) struct EditArgs {
    #[command(flatten)]
    pub key: KeyArg,
    #[command(flatten)]
    pub quorum: WriteQuorum,
    /// Edit the value even if the named safety check fails
    #[arg(long, value_enum, value_name = "CHECK")]
    pub force: Option<EditCheck>,
}

/// A safety check of `edit` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EditCheck {
    /// Edit in a last-write-wins keyspace, where saving overwrites any concurrent write
    LostUpdates,
}

/// The sibling that `resolve --pick` keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SiblingSelector {
    Number(usize),
    Newest,
    /// Selects the sibling whose SHA-256 digest starts with this hex prefix.
    Sha256(String),
}

fn parse_sibling_selector(text: &str) -> Result<SiblingSelector, String> {
    if text == "newest" {
        return Ok(SiblingSelector::Newest);
    }
    if let Some(digits) = text.strip_prefix("sha256:") {
        let is_hex = !digits.is_empty() && digits.chars().all(|digit| digit.is_ascii_hexdigit());
        return is_hex
            .then(|| SiblingSelector::Sha256(digits.to_lowercase()))
            .ok_or_else(|| "expected hex digits after sha256:".to_owned());
    }
    text.parse().map(SiblingSelector::Number).map_err(|_| {
        "expected a sibling index, `newest`, or `sha256:` followed by hex digits".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sibling_is_picked_by_index_age_or_hash() {
        assert_eq!(parse_sibling_selector("0"), Ok(SiblingSelector::Number(0)));
        assert_eq!(parse_sibling_selector("newest"), Ok(SiblingSelector::Newest));
        assert_eq!(
            parse_sibling_selector("sha256:9B1f"),
            Ok(SiblingSelector::Sha256("9b1f".into()))
        );
        for bad in ["", "-1", "oldest", "sha256:", "sha256:xyz", "9b1f"] {
            assert!(parse_sibling_selector(bad).is_err(), "{bad}");
        }
    }
}
