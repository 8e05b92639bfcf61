//! Arguments of the `watch` command.

use clap::{ArgGroup, Args};
use std::ffi::OsString;

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("target").required(true).args(["key", "key_b64", "key_hex", "prefix"]),
    after_help = "\
Each line is an event. `reset` starts a snapshot of the current state, and `synced` ends it. `put`
reports the values of a key, and `delete` reports that a key was deleted or has expired. Intermediate
values may be skipped. If the node fails, the watch resumes on another node.

Examples:
  kvctl watch config
  kvctl watch config --count 1    # wait for the next change
  kvctl -k events watch --prefix ann/ -o jsonl"
)]
pub(crate) struct WatchArgs {
    /// Key to watch, taken literally without decoding
    #[arg(value_name = "KEY")]
    pub key: Option<OsString>,
    /// Base64-encoded key
    #[arg(long, value_name = "BASE64")]
    pub key_b64: Option<String>,
    /// Hex-encoded key
    #[arg(long, value_name = "HEX")]
    pub key_hex: Option<String>,
    /// Watch all keys of this key group. The prefix must end with the group's separator
    #[arg(long, value_name = "GROUP")]
    pub prefix: Option<OsString>,
    /// Exit after N changes that follow the initial snapshot. A later snapshot counts as one change
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
    /// Report changes without their values
    #[arg(long)]
    pub keys_only: bool,
}
