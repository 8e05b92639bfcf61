//! The arguments that the commands for keys share.

use clap::Args;
use proto::ttl;
use std::ffi::OsString;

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

pub(crate) fn parse_ttl(text: &str) -> Result<u64, String> {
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
