//! Command-line argument definitions and help text.

mod backup;
mod bench;
mod bulk;
mod clients;
mod cluster;
mod data;
mod doctor;
mod events;
pub(crate) mod format;
mod hot;
mod keyspaces;
mod maintenance;
mod nodes;
pub(crate) mod properties;
mod redis;
mod regions;
mod ring;
pub(crate) mod rule;
mod sets;
mod siblings;
mod spellings;
mod topology;
pub(crate) mod translate;
pub(crate) mod tunables;
pub(crate) mod units;
mod watch;

use crate::args::units::parse_duration;
pub(crate) use backup::*;
pub(crate) use bench::*;
pub(crate) use bulk::*;
pub(crate) use clients::*;
pub(crate) use cluster::*;
pub(crate) use data::*;
pub(crate) use doctor::*;
pub(crate) use events::*;
pub(crate) use hot::*;
pub(crate) use keyspaces::*;
pub(crate) use maintenance::*;
pub(crate) use nodes::*;
pub(crate) use redis::*;
pub(crate) use regions::*;
pub(crate) use ring::*;
pub(crate) use sets::*;
pub(crate) use siblings::*;
pub(crate) use topology::*;
pub(crate) use watch::*;

use crate::args::format::{Color, Format};
use clap::{Args, Parser, Subcommand, ValueEnum};
use std::path::PathBuf;
use std::time::Duration;

const AFTER_HELP: &str = "\
Examples:
  kvctl status
  kvctl put user:42 '{\"cart\":[1]}'
  kvctl get user:42
  kvctl get user:42 -o json | jq -r '.siblings[0].value_b64' | base64 -d

Exit codes: kvctl help exit-codes";

/// Command-line client and administration tool for kvd clusters.
#[derive(Debug, Parser)]
#[command(name = "kvctl", version = proto::build::description(), disable_help_subcommand = true, after_help = AFTER_HELP)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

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

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the value of a key
    Get(GetArgs),
    /// Store a value
    Put(PutArgs),
    /// Delete keys, ignoring any that do not exist
    Delete(DeleteArgs),
    /// Check whether a key exists (exit code 3 if it does not)
    Exists(ExistsArgs),
    /// Increment or decrement a counter
    Incr(IncrArgs),
    /// Change the time to live (TTL) of a key
    Touch(TouchArgs),
    /// List keys and their values (sorted within a key group)
    Ls(LsArgs),
    /// Print the current state of a key or key group, and then each change
    Watch(WatchArgs),
    /// Add members to a set
    Sadd(SaddArgs),
    /// Remove members from a set, ignoring any that are not in it
    Srem(SremArgs),
    /// List the members of a set in sorted order
    Smembers(SmembersArgs),
    /// Find keys that have siblings (concurrent values)
    #[command(subcommand)]
    Siblings(SiblingsCommand),
    /// Replace a key's siblings with a single value
    Resolve(ResolveArgs),
    /// Edit a value in a text editor
    Edit(EditArgs),
    /// Show a key's token, partition and preference list
    Locate(LocateArgs),
    /// Bulk-load values from JSON, CSV, TSV, a directory tree or Redis
    Load(LoadArgs),
    /// Export a keyspace as JSON or as a directory tree
    Dump(DumpArgs),
    /// Create, list, verify, restore and prune backups
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Run a benchmark and report throughput and latency
    Bench(BenchArgs),
    /// Show cluster health
    #[command(
        after_help = "Examples:\n  kvctl status\n  kvctl status --watch\n  kvctl status --watch | tee -a \
             changes.log    # one line per change\n  kvctl status -o json | jq .data.verdict"
    )]
    Status {
        /// Refresh the status at this interval. On a terminal, redraw the display in place.
        /// Otherwise, print one line for each change. With -o jsonl, print the full status after
        /// each change
        #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "2s", value_parser = parse_duration)]
        watch: Option<Duration>,
    },
    /// Show recent cluster events
    Events(EventsArgs),
    /// Show the most frequently requested keys and key groups
    Hot(HotArgs),
    /// Show the clients and keys that cause the load
    Clients(ClientsArgs),
    /// Check the cluster against health rules (exit code 11 if any fails)
    Check(CheckArgs),
    /// Review the cluster for production use, and suggest fixes
    Doctor(DoctorArgs),
    /// Inspect, add, remove and reconfigure nodes
    #[command(subcommand)]
    Nodes(NodesCommand),
    /// List, rename and remove regions
    #[command(subcommand)]
    Regions(RegionsCommand),
    /// Inspect the ring and partition placement
    #[command(subcommand)]
    Ring(RingCommand),
    /// Create, inspect, reconfigure, truncate and delete keyspaces
    #[command(subcommand)]
    Keyspaces(KeyspacesCommand),
    /// Map Redis databases to keyspaces
    #[command(subcommand)]
    Redis(RedisCommand),
    /// Show or change a keyspace's replication settings (N, R and W)
    #[command(subcommand)]
    Quorum(QuorumCommand),
    /// Move replicas to balance the data across the nodes
    Rebalance(RebalanceArgs),
    /// Make the cluster match a topology file
    Apply(ApplyArgs),
    /// Create, inspect and apply plans for cluster changes
    #[command(subcommand)]
    Plan(PlanCommand),
    /// List and control cluster operations, such as adding a node
    #[command(subcommand)]
    Ops(OpsCommand),
    /// Verify the stored data and repair damage
    #[command(subcommand)]
    Scrub(ScrubCommand),
    /// List the keys whose values are lost on every replica. Exits with code 11 if there are any
    #[command(after_help = "Examples:\n  kvctl lost-keys\n  kvctl lost-keys --limit 10000 -o json")]
    LostKeys {
        /// Also list the other keys that had a corrupt copy, with the hashes that the logs show
        #[arg(long)]
        damaged: bool,
        /// List at most this many keys [default: all, or 1000 in a table on a terminal]
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
        limit: Option<u32>,
    },
    /// List and control hints (writes stored for unavailable replicas)
    #[command(subcommand)]
    Hints(HintsCommand),
    /// Compact data files to reclaim disk space
    #[command(subcommand)]
    Compact(CompactCommand),
    /// List certificates, or reload them and the access file
    #[command(subcommand)]
    Certs(CertsCommand),
    /// Run anti-entropy repair to synchronize replicas
    #[command(subcommand)]
    Repair(RepairCommand),
    /// Inspect and run tombstone garbage collection
    #[command(subcommand)]
    Gc(GcCommand),
    /// Initialize a cluster and manage its settings
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Collect diagnostics for a bug report
    #[command(subcommand)]
    Debug(Debug),
    /// Print a shell completion script
    #[command(
        after_help = "Examples:\n  kvctl completions bash > /etc/bash_completion.d/kvctl\n  source <(kvctl completions zsh)"
    )]
    Completions {
        /// Shell for which to generate the completion script
        #[arg(value_enum, value_name = "SHELL")]
        shell: clap_complete::Shell,
    },
    /// Print a man page, or write all man pages to a directory
    #[command(
        after_help = "Examples:\n  kvctl man nodes add | man -l -\n  kvctl man --out-dir /usr/local/share/man/man1"
    )]
    Man {
        /// Command to print the man page for, such as `nodes add` [default: the top-level page]
        #[arg(value_name = "COMMAND")]
        command: Vec<String>,
        /// Write the man pages for all commands to this directory
        #[arg(long, value_name = "DIR", conflicts_with = "command")]
        out_dir: Option<PathBuf>,
    },
    /// Print the JSON Schema of a command's JSON output
    #[command(after_help = "Examples:\n  kvctl schema\n  kvctl schema nodes list\n  kvctl schema \
             kvctl.status/v1 | jq .properties.data.properties.verdict\n  kvctl schema \
             error            # schema of errors printed to stderr")]
    Schema {
        /// Schema to print. Specify a command such as `nodes list`, or the value of the `schema`
        /// field in a command's JSON output. Omit it to list all schemas
        #[arg(value_name = "NAME")]
        name: Vec<String>,
    },
    /// Print the kvctl version and, if reachable, the server version
    #[command(after_help = "Examples:\n  kvctl version\n  kvctl version -o json")]
    Version,
    /// Show help for a command, or list the exit codes
    #[command(
        after_help = "Examples:\n  kvctl help put\n  kvctl help exit-codes\n  kvctl help NODE_DOWN"
    )]
    Help {
        /// Help topic: a command such as `nodes list`, `exit-codes`, `conditions`, or the code of a condition
        topic: Vec<String>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn argument_definitions_are_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_value_may_start_with_a_hyphen() {
        let cli = Cli::try_parse_from(["kvctl", "put", "k", "-5", "--w", "2"]).unwrap();
        let Command::Put(put) = cli.command else { panic!("expected a put command") };
        assert_eq!(put.value.unwrap(), "-5");
        assert_eq!(put.quorum.w, Some(2));
    }
}
