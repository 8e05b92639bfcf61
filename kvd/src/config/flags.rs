//! The subcommands, flags and environment variables of kvd.

use super::dev::DevFlags;
use super::error::ConfigError;
use super::settings::Flags;
use super::values::AdvertisedAddress;
use clap::{Args, Parser, Subcommand};
use kvd_core::placement::layout::is_valid_name;
use kvd_net::access::file::{Rights, TokenName};
use kvd_net::access::{ANY_KEYSPACE, Permission};
use std::path::PathBuf;

/// Run one node of a kvd cluster.
///
/// A new node does not belong to a cluster and waits to be added to one. To create a cluster, see
/// `kvctl help cluster init`. To run a whole cluster on this machine: kvd dev --nodes 3
#[derive(Debug, Parser)]
#[command(name = "kvd", version = proto::build::description(), args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// The subcommand to run. If this is `None`, kvd runs a node.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The flags for running a node.
    #[command(flatten)]
    pub flags: Flags,
}

impl Cli {
    /// Parses the command line and environment. Exits the process if they are invalid.
    pub fn parse_or_exit() -> Self {
        proto::env::parse()
    }
}

/// The subcommands of kvd.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a local development cluster with one process per node.
    ///
    /// Without a subcommand, start the cluster and run until Ctrl-C. The data is kept, so running the
    /// command again with the same directory restarts the cluster with its current members. The
    /// subcommands control a running cluster.
    Dev(DevFlags),
    /// Assign a copied data directory to a new, separate cluster.
    ///
    /// Run this command on a copy of each member, with the same name and addresses, before you start
    /// the copies. Never run it on an original data directory, because it cannot be undone. The
    /// command requires --force=irreversible.
    Fork(ForkFlags),
    /// Recover the readable records in a damaged data directory, so that the node can start.
    ///
    /// A node repairs most damage automatically. Run this command only if a node exits with an error
    /// that recommends it. The command recreates an unreadable identity.toml, rebuilds damaged or
    /// missing database files, and accepts the loss of their unreadable records. The node must be stopped.
    Salvage(SalvageFlags),
    /// Generate TLS certificates.
    Certs {
        /// The certificate subcommand to run.
        #[command(subcommand)]
        what: CertsCommand,
    },
    /// Generate bearer tokens.
    Token {
        /// The token subcommand to run.
        #[command(subcommand)]
        what: TokenCommand,
    },
    /// Validate or print a configuration without starting a node.
    Config {
        /// The configuration subcommand to run.
        #[command(subcommand)]
        what: ConfigCommand,
    },
}

/// Flags of `kvd salvage`.
#[derive(Clone, Debug, Args)]
pub struct SalvageFlags {
    /// Path of the damaged data directory.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
}

/// Flags of `kvd fork`.
#[derive(Clone, Debug, Args)]
pub struct ForkFlags {
    /// Path of the copied data directory.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Name of the new cluster.
    #[arg(long)]
    pub name: String,
    /// Confirm that the directory is a copy, which can never rejoin its original cluster.
    #[arg(long, value_name = "CHECK", value_parser = ["irreversible"])]
    pub force: Option<String>,
    /// Name and new address of each member.
    #[arg(value_name = "NAME=HOST:PORT", required = true, value_parser = parse_member)]
    pub members: Vec<(String, String)>,
}

fn parse_member(text: &str) -> Result<(String, String), String> {
    let (name, address) = text.split_once('=').ok_or("expected NAME=HOST:PORT")?;
    Ok((name.to_owned(), address.parse::<AdvertisedAddress>()?.0))
}

/// The `config` subcommands. They resolve the configuration in the same way as a starting
/// node.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Check that a node can start with this configuration. Exits with code 2 if a setting is
    /// invalid, or with code 1 if a file named in the configuration cannot be used. Run this
    /// as the user that runs the node, so that the same file permissions apply.
    Check(Box<Flags>),
    /// Print the effective configuration as TOML, with the source of each setting.
    Show(Box<Flags>),
}

/// Subcommands that generate certificates.
#[derive(Debug, Subcommand)]
pub enum CertsCommand {
    /// Generate a development CA and use it to sign node and client certificates. If you run the
    /// command again, it reuses the CA and overwrites certificates that have the same names.
    ///
    /// In production, use your own CA. The subject alternative names of a node certificate must
    /// include node.kvd.internal and every host name that clients connect to.
    Dev(CertsFlags),
}

/// Flags of `kvd certs dev`.
#[derive(Clone, Debug, Args)]
pub struct CertsFlags {
    /// Output directory for ca.pem, NAME.pem and NAME-key.pem.
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// Name of a node to generate a certificate for (repeatable). Default: n1, n2, n3.
    #[arg(long = "node", value_name = "NAME")]
    pub nodes: Vec<String>,
    /// Host name or IP address to include in the node certificates (repeatable). The name localhost
    /// is always included.
    #[arg(long = "host", value_name = "HOST")]
    pub hosts: Vec<String>,
    /// Name of a client to generate a certificate for (repeatable). Default: admin.
    #[arg(long = "client", value_name = "NAME")]
    pub clients: Vec<String>,
    /// Validity period of the certificates, in days.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub days: u32,
}

/// Subcommands that generate bearer tokens.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Write a new token to a file, and print its entry for the access file.
    ///
    /// The entry contains only a hash of the token. Append the entry to the access file on every
    /// node, and then run `kvctl certs reload`.
    Create(TokenFlags),
}

/// Flags of `kvd token create`.
#[derive(Clone, Debug, Args)]
pub struct TokenFlags {
    /// Name that identifies the token in errors and in the audit log.
    #[arg(value_parser = |name: &str| TokenName::try_from(name.to_owned()))]
    pub name: TokenName,
    /// Permission to grant on a keyspace: read, write or admin (repeatable). The keyspace * matches
    /// all keyspaces that are not listed.
    #[arg(long = "grant", required = true, value_name = "KEYSPACE=PERMISSION", value_parser = parse_grant)]
    pub grants: Vec<(String, Permission)>,
    /// File to write the token to. The file must not exist.
    #[arg(long, value_name = "FILE")]
    pub out: PathBuf,
}

impl TokenFlags {
    /// Returns the granted permissions. Fails if a keyspace is listed more than once.
    pub fn rights(&self) -> Result<Rights, ConfigError> {
        let rights: Rights = self.grants.iter().cloned().collect();
        match rights.len() == self.grants.len() {
            true => Ok(rights),
            false => {
                Err(ConfigError::Combination("--grant lists the same keyspace more than once"))
            }
        }
    }
}

fn parse_grant(text: &str) -> Result<(String, Permission), &'static str> {
    let (keyspace, right) = text.split_once('=').ok_or("expected KEYSPACE=PERMISSION")?;
    let all = [Permission::Read, Permission::Write, Permission::Admin];
    match all.into_iter().find(|it| it.name() == right) {
        None => Err("the permission must be read, write or admin"),
        Some(right) if keyspace == ANY_KEYSPACE => Ok((keyspace.to_owned(), right)),
        Some(Permission::Admin) => Err("admin permission is cluster-wide; use '*=admin'"),
        Some(right) if is_valid_name(keyspace) => Ok((keyspace.to_owned(), right)),
        Some(_) => Err("expected a keyspace name or * before the equals sign"),
    }
}
