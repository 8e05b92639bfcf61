//! The subcommands, flags and environment variables of kvd.

use super::error::ConfigError;
use super::redis;
use super::values::{AdvertisedAddress, Interval, ListenAddress};
use clap::{Args, Parser, Subcommand};
use kvd_core::placement::layout::is_valid_name;
use kvd_net::access::file::{Rights, TokenName};
use kvd_net::access::{ANY_KEYSPACE, Permission};
use kvd_net::listener::browser::{AllowedHosts, AllowedOrigins};
use kvd_runtime::stderr::LogFormat;
use std::path::PathBuf;
use std::time::Duration;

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
    /// Press Ctrl-C to stop all nodes. The data is kept, and is reused when you run the command
    /// again with the same directory.
    Dev(DevFlags),
    /// Assign a copied data directory to a new, separate cluster.
    ///
    /// Run this command on a copy of each member, with the same name and addresses, before you start
    /// the copies. Never run it on an original data directory, because it cannot be undone.
    Fork(ForkFlags),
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

/// Flags of `kvd fork`.
#[derive(Clone, Debug, Args)]
pub struct ForkFlags {
    /// Path of the copied data directory.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Name of the new cluster.
    #[arg(long)]
    pub name: String,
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
    /// invalid, or with code 1 if a file named in the configuration cannot be used.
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

/// Flags of `kvd dev`.
#[derive(Clone, Debug, Args)]
pub struct DevFlags {
    /// Number of nodes to run.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub nodes: u16,
    /// Directory that holds the nodes' data directories.
    #[arg(long, default_value = ".kvd-dev")]
    pub dir: PathBuf,
    /// Port of the first node. The other nodes use consecutive ports. Default: 7400, or the port
    /// that the cluster was created with.
    #[arg(long)]
    pub base_port: Option<u16>,
    /// Number of zones to spread the nodes across.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub zones: u16,
    /// Names of the regions to divide the nodes among. To cut a region off, write its name to the
    /// file DIR/cut. Requires the loopback addresses 127.0.0.0/8, as on Linux.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub regions: Vec<String>,
    /// Round-trip time between regions, such as 150ms.
    #[arg(long, value_name = "TIME", requires = "regions", value_parser = parse_region_delay)]
    pub region_delay: Option<Duration>,
    /// Maximum random time that is added to each round trip between regions.
    #[arg(long, value_name = "TIME", requires = "regions", value_parser = parse_region_delay)]
    pub region_jitter: Option<Duration>,
    /// Enable TLS, with certificates generated in DIR/certs.
    #[arg(long)]
    pub tls: bool,
    /// The flags for the Redis protocol.
    #[command(flatten)]
    pub redis: redis::DevRedisFlags,
}

fn parse_region_delay(text: &str) -> Result<Duration, String> {
    let delay = proto::duration::parse_ms(text).filter(|ms| *ms <= 1000).map(Duration::from_millis);
    delay.ok_or_else(|| "expected a duration of at most 1s, such as 150ms".into())
}

/// Flags for running a node. Each flag also has an environment variable.
#[derive(Clone, Debug, Default, Args)]
pub struct Flags {
    /// Path of the TOML configuration file. Each key in the file is a flag name with underscores
    /// instead of hyphens.
    #[arg(long, env = "KVD_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Address to listen on. Default: 127.0.0.1:7400.
    #[arg(long, env = "KVD_LISTEN", value_name = "IP:PORT")]
    pub listen: Option<ListenAddress>,
    /// Address that other nodes use to reach this node. Set this if it differs from the listen
    /// address.
    #[arg(long, env = "KVD_ADVERTISE", value_name = "HOST:PORT")]
    pub advertise: Option<AdvertisedAddress>,
    /// Additional address on which to serve /metrics, /healthz and /readyz. This listener does not
    /// use TLS or access control.
    #[arg(long, env = "KVD_METRICS_LISTEN", value_name = "IP:PORT")]
    pub metrics_listen: Option<ListenAddress>,
    /// Additional address on which to serve the Redis protocol, with the same TLS and access control
    /// as the main port. By default, the node does not serve it.
    #[arg(long, env = "KVD_REDIS_LISTEN", value_name = "IP:PORT")]
    pub redis_listen: Option<ListenAddress>,
    /// Time after which a restarted node reports itself as ready even if it has not rejoined its
    /// cluster, such as 5m. Set this to off to wait indefinitely, which stops a rolling update at a
    /// node that its peers cannot reach. Default: off.
    #[arg(long, env = "KVD_REJOIN_TIMEOUT", value_name = "TIME")]
    pub rejoin_timeout: Option<Interval>,
    /// Data directory, created if it does not exist. Default: kvd-data.
    #[arg(long, env = "KVD_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Size of the database page cache, in MiB. Default: 256.
    #[arg(long, env = "KVD_CACHE_MIB", value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    pub cache_mib: Option<u32>,
    /// Memtable size that triggers a flush to the database, in MiB. Total memtable memory can reach
    /// four times this size. Default: 32.
    #[arg(long, env = "KVD_WRITE_BUFFER_MIB", value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub write_buffer_mib: Option<u32>,
    /// Maximum total size of the hints stored for each peer, in MiB. A hint is a write that is held
    /// for an unavailable node. Default: 1024.
    #[arg(long, env = "KVD_HINT_MIB", value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=16_777_216))]
    pub hint_mib: Option<u32>,
    /// Maximum total size of the hints stored for all peers together, in MiB. Default: 16 times
    /// --hint-mib.
    #[arg(long, env = "KVD_HINT_TOTAL_MIB", value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=268_435_456))]
    pub hint_total_mib: Option<u32>,
    /// Disk usage, in percent, at which the node logs a low disk space warning. Default: 85.
    #[arg(long, env = "KVD_DISK_WARN_PERCENT", value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    pub disk_warn_percent: Option<u8>,
    /// Disk usage, in percent, at which the node starts to reject client puts. A value of 101
    /// disables this threshold. The node then rejects puts only when the disk is full apart from
    /// the node's reserved space. Default: 95.
    #[arg(long, env = "KVD_DISK_FULL_PERCENT", value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=101))]
    pub disk_full_percent: Option<u8>,
    /// Interval between automatic scrubs, such as 12h or 7d. A scrub verifies the checksum of every
    /// stored record. Set this to off to disable automatic scrubs. Default: 7d.
    #[arg(long, env = "KVD_SCRUB_EVERY", value_name = "TIME")]
    pub scrub_every: Option<Interval>,
    /// Maximum rate at which a scrub reads data from disk, in MiB per second. Default: 64.
    #[arg(long, env = "KVD_SCRUB_MIB_PER_SECOND", value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub scrub_mib_per_second: Option<u32>,
    /// Maximum rate at which this node fetches data during rebalancing, in MiB per second. The node
    /// lowers the rate while client latency is high. `kvctl ops throttle` overrides this setting on
    /// all nodes. Default: 64.
    #[arg(long, env = "KVD_TRANSFER_MIB_PER_SECOND", value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub transfer_mib_per_second: Option<u32>,
    /// Interval between automatic anti-entropy repairs with each peer, such as 30s or 10m. Set this
    /// to off to disable automatic repairs. Default: 10m.
    #[arg(long, env = "KVD_REPAIR_EVERY", value_name = "TIME")]
    pub repair_every: Option<Interval>,
    /// Tombstone grace period, such as 10m or 1d. The period starts when every primary replica has
    /// the tombstone and no hints are pending for its key. Set this to off to disable automatic
    /// tombstone collection. Use values below 2m only in tests, because an in-flight request could
    /// resurrect deleted data. Default: 10m.
    #[arg(long, env = "KVD_GC_AFTER", value_name = "TIME")]
    pub gc_after: Option<Interval>,
    /// Highest protocol level that this node announces to the cluster. The minimum is 2. Set this
    /// during an upgrade to prevent the cluster from activating a higher level, so that you can
    /// still roll back. By default, there is no limit.
    #[arg(long, env = "KVD_PROTOCOL_LEVEL_MAX", value_name = "LEVEL")]
    pub protocol_level_max: Option<u32>,
    /// Certificate chain of this node (PEM). Setting this enables TLS for client and peer
    /// connections. The certificate must include the name node.kvd.internal. To generate test
    /// certificates, run `kvd certs dev`.
    #[arg(long, env = "KVD_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM).
    #[arg(long, env = "KVD_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// CA bundle (PEM) for verifying node certificates. While rotating the CA, include both the old
    /// and the new CA.
    #[arg(long, env = "KVD_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Additional CA bundle (PEM) for verifying client certificates. Client certificates signed by
    /// --tls-ca are also trusted.
    #[arg(long, env = "KVD_TLS_CLIENT_CA", value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,
    /// Access control file (TOML). The file grants read, write or admin permissions to clients,
    /// based on their bearer tokens or the common name in their certificates. Requires TLS, unless
    /// the node listens on a loopback address. By default, every client that can connect has full
    /// access.
    #[arg(long, env = "KVD_ACCESS", value_name = "FILE")]
    pub access: Option<PathBuf>,
    /// Allow listening on a non-loopback address without TLS.
    #[arg(long, env = "KVD_INSECURE", num_args = 0..=1, default_missing_value = "true")]
    pub insecure: Option<bool>,
    /// Comma-separated origins that may send cross-origin browser requests, such as
    /// `https://app.example.net`. Cross-origin requests from any other origin are rejected.
    #[arg(long, env = "KVD_ALLOWED_ORIGINS", value_name = "ORIGINS")]
    pub allowed_origins: Option<AllowedOrigins>,
    /// Comma-separated public host names that browsers may use over plain HTTP, in addition to the
    /// advertised name. Use * to allow any host, which disables DNS rebinding protection.
    #[arg(long, env = "KVD_ALLOWED_HOSTS", value_name = "HOSTS")]
    pub allowed_hosts: Option<AllowedHosts>,
    /// Maximum lifetime of a client or peer connection. Older connections are closed, so that they
    /// are re-established with the current certificates. Authenticated Redis connections are
    /// affected only if this is set explicitly. Default: 1h.
    #[arg(long, env = "KVD_CONNECTION_AGE", value_name = "TIME")]
    pub connection_age: Option<Interval>,
    /// Maximum total number of client connections. Default: 4096.
    #[arg(long, env = "KVD_CONNECTIONS_MAX", value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub connections_max: Option<u32>,
    /// Maximum number of client connections from one IP address. Default: 1024.
    #[arg(long, env = "KVD_CONNECTIONS_PER_ADDRESS_MAX", value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub connections_per_address_max: Option<u32>,
    /// Maximum number of new connections per second from one IP address. Excess connections are
    /// delayed. The allowed burst size is the value of --connections-per-address-max. Default: 256.
    #[arg(long, env = "KVD_CONNECTS_PER_SECOND_MAX", value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub connects_per_second_max: Option<u32>,
    /// Memory limit for in-flight client requests and responses, in MiB. The node rejects requests
    /// that would exceed the limit. Default: 256.
    #[arg(long, env = "KVD_CLIENT_MIB", value_name = "MIB", value_parser = clap::value_parser!(u32).range(64..=1_048_576))]
    pub client_mib: Option<u32>,
    /// Maximum number of open watch streams and long polls. Default: 20000.
    #[arg(long, env = "KVD_WATCHERS_MAX", value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub watchers_max: Option<u32>,
    /// Log level (error, warn, info or debug), or a filter such as kvd=debug. Default: info.
    #[arg(long, env = "KVD_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Log output format.
    #[arg(long, env = "KVD_LOG_FORMAT", value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Log a timing breakdown for each client request that takes longer than this many
    /// milliseconds. Set this to 0 to disable slow request logging. Default: 500.
    #[arg(long, env = "KVD_LOG_SLOW_MS", value_name = "MS", value_parser = clap::value_parser!(u32).range(0..=60_000))]
    pub log_slow_ms: Option<u32>,
    /// Shut down gracefully when standard input is closed. A parent process can use this to ensure
    /// that the node exits when the parent does.
    #[arg(long, hide = true)]
    pub stop_with_stdin: bool,
}
