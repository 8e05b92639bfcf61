//! The global options, and the arguments that several commands share.

mod backup;
mod bulk;
mod cluster;
mod data;
pub(crate) mod format;
mod keyspaces;
mod regions;
pub(crate) mod rule;
mod spellings;
mod topology;
pub(crate) mod translate;
pub(crate) mod tunables;
pub(crate) mod units;

use crate::args::units::parse_duration;
pub(crate) use backup::BackupSelector;
pub(crate) use bulk::*;
pub(crate) use cluster::*;
pub(crate) use data::*;
pub(crate) use keyspaces::*;
pub(crate) use regions::*;
pub(crate) use topology::*;

use crate::args::format::{Color, Format};
use clap::{Args, ValueEnum};
use std::path::PathBuf;
use std::time::Duration;

/// Flags accepted by every command. Each setting is taken from the first source that defines it:
/// the command line, the environment, the profile, the top level of the config file, and finally
/// the built-in default. An explicitly selected profile takes precedence over the environment for
/// the endpoints, the cluster ID, the keyspace and the credentials.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalArgs {
    /// Name of the profile to load from the config file. Its endpoints, keyspace and credentials
    /// override the environment [env: KVCTL_PROFILE]
    #[arg(long, global = true, value_name = "NAME")]
    pub profile: Option<String>,
    /// Address of any cluster node to connect to; may be repeated [env: KVCTL_ENDPOINTS,
    /// comma-separated]
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub endpoint: Vec<String>,
    /// Keyspace to operate on [env: KVCTL_KEYSPACE]
    #[arg(short, long, global = true, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// Wait for a quorum in the local region (local) or in every region (each)
    #[arg(long, global = true, value_name = "LEVEL", value_parser = proto::region::parse_consistency)]
    pub consistency: Option<proto::v1::Consistency>,
    /// Region to treat as local [default: the first endpoint's region in a strict keyspace, and
    /// otherwise the connected node's]
    #[arg(long, global = true, value_name = "REGION")]
    pub local_region: Option<String>,
    /// Let a strict keyspace use the quorum of another region than the first endpoint's. Reads can
    /// then miss acknowledged writes
    #[arg(long, global = true, conflicts_with = "local_region")]
    pub allow_region_failover: bool,
    /// Output format [env: KVCTL_OUTPUT]
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    pub output: Option<Format>,
    /// Request timeout, such as 500ms, 10s or 2m. For commands that wait for an operation or a
    /// condition, this flag limits the total wait [env: KVCTL_TIMEOUT]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Connect over TLS and verify node certificates against the CA in this PEM file [env:
    /// KVCTL_TLS_CA]
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Client certificate (PEM) to present if the cluster requires one [env: KVCTL_TLS_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Private key for the client certificate (PEM) [env: KVCTL_TLS_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Authenticate with the bearer token in this file [env: KVCTL_TOKEN_FILE, or KVCTL_TOKEN for
    /// the token itself]
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Timeout for establishing a connection [default: 2s]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    pub connect_timeout: Option<Duration>,
    /// Control when output is colored
    #[arg(long, global = true, value_enum, value_name = "WHEN")]
    pub color: Option<Color>,
    /// Use only ASCII characters in output
    #[arg(long, global = true)]
    pub ascii: bool,
    /// Suppress informational messages and progress output. Errors are still printed
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Show more detail in error messages
    #[arg(short, long, global = true)]
    pub verbose: bool,
    /// Answer yes to confirmation prompts. For a protected profile, use --confirm instead
    #[arg(long, global = true)]
    pub yes: bool,
    /// Answer yes to confirmation prompts, but only if PROFILE is the active profile. Protected
    /// profiles require this flag instead of --yes
    #[arg(long, global = true, value_name = "PROFILE")]
    pub confirm: Option<String>,
    /// Never prompt for input. A command that needs confirmation exits with code 9
    #[arg(long, global = true)]
    pub no_input: bool,
    /// The permissions of the kvtop process that runs this command
    #[arg(long, hide = true, value_enum, value_name = "PERMISSIONS")]
    pub from_kvtop: Option<KvtopPermissions>,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(crate) enum KvtopPermissions {
    ReadOnly,
    Admin,
}
