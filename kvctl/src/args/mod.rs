//! Command-line argument definitions and help text.

mod backup;
mod bench;
mod cluster;
mod data;
mod events;
pub(crate) mod format;
mod hot;
mod keyspaces;
mod maintenance;
mod nodes;
mod ring;
pub(crate) mod rule;
mod sets;
mod siblings;
mod topology;
pub(crate) mod units;

use crate::args::units::parse_duration;
pub(crate) use backup::*;
pub(crate) use bench::*;
pub(crate) use cluster::*;
pub(crate) use data::*;
pub(crate) use events::*;
pub(crate) use hot::*;
pub(crate) use keyspaces::*;
pub(crate) use maintenance::*;
pub(crate) use nodes::*;
pub(crate) use ring::*;
pub(crate) use sets::*;
pub(crate) use siblings::*;
pub(crate) use topology::*;

use crate::args::format::{Color, Format};
use clap::{Args, Parser, Subcommand};
use std::path::PathBuf;
use std::time::Duration;

const AFTER_HELP: &str = "\
Examples:
  kvctl status
  kvctl put user:42 '{\"cart\":[1]}'
  kvctl get user:42
  kvctl get user:42 -o json | jq -r '.siblings[0].value_b64' | base64 -d

Exit codes: kvctl help exit-codes";

/// Operates kvd clusters.
#[derive(Debug, Parser)]
#[command(name = "kvctl", version = proto::build::description(), disable_help_subcommand = true, after_help = AFTER_HELP)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// Flags every command takes. A flag wins over the environment, that over the profile, that over
/// the file, that over what is built in.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Profile of the config file [env: KVCTL_PROFILE]
    #[arg(long, global = true, value_name = "NAME")]
    pub profile: Option<String>,
    /// Node to talk to; any node answers for the cluster; may be repeated [env: KVCTL_ENDPOINTS, comma-separated]
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub endpoint: Vec<String>,
    /// Keyspace [env: KVCTL_KEYSPACE]
    #[arg(short, long, global = true, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// How to print the answer [env: KVCTL_OUTPUT]
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    pub output: Option<Format>,
    /// Longest wait for an answer, such as 500ms, 10s or 2m; typed after a command that waits, for all of it [env: KVCTL_TIMEOUT]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Connect by TLS, to nodes whose certificates this CA signed (PEM) [env: KVCTL_TLS_CA]
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// The certificate to show, where the cluster wants one (PEM) [env: KVCTL_TLS_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Its key (PEM) [env: KVCTL_TLS_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Longest wait for a connection
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    pub connect_timeout: Option<Duration>,
    /// When to use colour
    #[arg(long, global = true, value_enum, value_name = "WHEN")]
    pub color: Option<Color>,
    /// Only ASCII signs
    #[arg(long, global = true)]
    pub ascii: bool,
    /// No notes, no progress: only errors on stderr
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// More about errors
    #[arg(short, long, global = true)]
    pub verbose: bool,
    /// Answer yes to ordinary questions
    #[arg(long, global = true)]
    pub yes: bool,
    /// Answer yes if this is the profile in use; one that is protected takes no other answer
    #[arg(long, global = true, value_name = "PROFILE")]
    pub confirm: Option<String>,
    /// Never ask: what needs a confirmation exits 9
    #[arg(long, global = true)]
    pub no_input: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the value of a key
    Get(Get),
    /// Store a value
    Put(Put),
    /// Delete keys; a missing key is success
    Delete(Delete),
    /// Exit 0 if the key has a value, 3 if it has none
    Exists(Exists),
    /// Add to the number that a key holds
    Incr(Incr),
    /// Give a value another time to live
    Touch(Touch),
    /// List keys with their values; those of a group in order
    Ls(Ls),
    /// Add members to a set
    Sadd(Sadd),
    /// Remove members from a set; who is none is no error
    Srem(Srem),
    /// List the members of a set, in order
    Smembers(Smembers),
    /// List the keys that have several concurrent values
    #[command(subcommand)]
    Siblings(Siblings),
    /// Put one value in place of a key's concurrent ones
    Resolve(Resolve),
    /// Change a value in an editor
    Edit(Edit),
    /// Show where a key lives: token, partition, preference list
    Locate(Locate),
    /// Store many values, from JSON, a table or the files below a directory
    Load(Load),
    /// Print every value of a keyspace as JSON, or write each to a file
    Dump(Dump),
    /// Make, check and restore backups
    #[command(subcommand)]
    Backup(Backup),
    /// Load the cluster with requests, and say what they took
    Bench(Bench),
    /// Report how the cluster is
    #[command(
        after_help = "Examples:\n  kvctl status\n  kvctl status --watch\n  kvctl status --watch | tee -a changes.log    # a line for each change\n  kvctl status -o json | jq .data.verdict"
    )]
    Status {
        /// Again and again: on a terminal drawn in place, elsewhere a line for each change, or with
        /// -o jsonl all of it whenever something has changed
        #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "2s", value_parser = parse_duration)]
        watch: Option<Duration>,
    },
    /// Show what happened lately, as the nodes saw it
    Events(Events),
    /// Show which groups and keys take most of the requests
    Hot(Hot),
    /// Exit 0 if every rule holds, 11 if not: for scripts
    Check(Check),
    /// Inspect, add, remove and change nodes
    #[command(subcommand)]
    Nodes(Nodes),
    /// Inspect the ring
    #[command(subcommand)]
    Ring(Ring),
    /// Make, inspect and delete keyspaces
    #[command(subcommand)]
    Keyspaces(Keyspaces),
    /// Show and change N, R and W of a keyspace
    #[command(subcommand)]
    Quorum(Quorum),
    /// Move copies until every node has its fair share
    Rebalance(Rebalance),
    /// Make, keep, compare and apply plans
    #[command(subcommand)]
    Plan(Plan),
    /// List and control operations
    #[command(subcommand)]
    Ops(Ops),
    /// Verify the checksum of every record, and heal bad ones
    #[command(subcommand)]
    Scrub(Scrub),
    /// List and control hints: writes that nodes keep for others that were down
    #[command(subcommand)]
    Hints(Hints),
    /// Give free space inside the nodes' files back to the disk
    #[command(subcommand)]
    Compact(Compact),
    /// List the nodes' certificates, and reload them
    #[command(subcommand)]
    Certs(Certs),
    /// Compare the nodes' copies, and repair what differs
    #[command(subcommand)]
    Repair(Repair),
    /// Show and collect the tombstones of deleted keys
    #[command(subcommand)]
    Gc(Gc),
    /// Make a cluster
    #[command(subcommand)]
    Cluster(Cluster),
    /// Collect what a report of a problem needs
    #[command(subcommand)]
    Debug(Debug),
    /// Print a shell's completion script; what it completes, kvctl is asked for each time
    #[command(
        after_help = "Examples:\n  kvctl completions bash > /etc/bash_completion.d/kvctl\n  source <(kvctl completions zsh)"
    )]
    Completions {
        #[arg(value_enum, value_name = "SHELL")]
        shell: clap_complete::Shell,
    },
    /// Print a manual page, or write all of them to a directory
    #[command(
        after_help = "Examples:\n  kvctl man nodes add | man -l -\n  kvctl man --out-dir /usr/local/share/man/man1"
    )]
    Man {
        /// A command such as `nodes add` [default: kvctl itself]
        #[arg(value_name = "COMMAND")]
        command: Vec<String>,
        /// Write the page of every command to this directory
        #[arg(long, value_name = "DIR", conflicts_with = "command")]
        out_dir: Option<PathBuf>,
    },
    /// Print the JSON Schema of what a command prints with -o json, or list them
    #[command(
        after_help = "Examples:\n  kvctl schema\n  kvctl schema nodes list\n  kvctl schema kvctl.status/v1 | jq .properties.data.properties.verdict\n  kvctl schema error            # of failures, on stderr"
    )]
    Schema {
        /// A command such as `nodes list`, or the `schema` of a document
        #[arg(value_name = "NAME")]
        name: Vec<String>,
    },
    /// Print the version of kvctl and, if a cluster can be reached, of kvd
    #[command(after_help = "Examples:\n  kvctl version\n  kvctl version -o json")]
    Version,
    /// Help for a command, or `exit-codes`
    #[command(after_help = "Examples:\n  kvctl help put\n  kvctl help exit-codes")]
    Help {
        /// `exit-codes`, or a command such as `nodes list`
        topic: Vec<String>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_grammar_holds_together() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_manual_has_every_command_and_flag() {
        fn look(command: &clap::Command, group: &str, missing: &mut Vec<String>) {
            const MANUAL: &str = include_str!("../../../docs/kvctl.md");
            for flag in command.get_arguments().filter_map(|arg| arg.get_long()) {
                if !["help", "version"].contains(&flag) && !MANUAL.contains(&format!("--{flag}")) {
                    missing.push(format!("--{flag}"));
                }
            }
            for command in command.get_subcommands() {
                let name = command.get_name();
                let is_it = |line: &str| {
                    let mut words = line.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-'));
                    line.contains(&format!("kvctl {group}")) && words.any(|word| word == name)
                };
                if !MANUAL.lines().any(is_it) {
                    missing.push(format!("{group} {name}"));
                }
                look(command, name, missing);
            }
        }
        let mut missing = Vec::new();
        look(&Cli::command(), "", &mut missing);
        assert!(missing.is_empty(), "docs/kvctl.md lacks {missing:?}");
    }

    #[test]
    fn a_value_may_start_with_a_hyphen() {
        let cli = Cli::try_parse_from(["kvctl", "put", "k", "-5", "--w", "2"]).unwrap();
        let Command::Put(put) = cli.command else { panic!("not a put") };
        assert_eq!(put.value.unwrap(), "-5");
        assert_eq!(put.quorum.w, Some(2));
    }
}
