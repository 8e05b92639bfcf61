//! Resolves flags, environment variables and the configuration file into a validated configuration.
//!
//! In increasing order of precedence: built-in defaults, file (TOML), environment (`KVD_…`), flags.

pub mod inspect;
mod memory;
pub mod redis;

use clap::{Args, Parser, Subcommand};
use kvd_core::membership::feature::Level;
use kvd_core::placement::layout::is_valid_name;
use kvd_maintenance::admin::disk::Watermarks;
use kvd_maintenance::repair::gc;
use kvd_maintenance::repair::scrub::ScrubConfig;
use kvd_net::access::file::{Rights, TokenName};
use kvd_net::access::{ANY_KEYSPACE, Access, Permission};
use kvd_net::listener::Limits;
use kvd_net::listener::browser::{AllowedHosts, AllowedOrigins};
use kvd_net::tls::{Tls, TlsFiles};
use kvd_runtime::platform;
use kvd_runtime::stderr::LogFormat;
use serde::Deserialize;
use serde::de::{self, Deserializer};
use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

/// Default interval between anti-entropy rounds with each peer.
const DEFAULT_REPAIR_INTERVAL: Option<Duration> = Some(Duration::from_secs(600));

/// Default maximum lifetime of a connection.
const DEFAULT_CONNECTION_AGE: Option<Duration> = Some(Duration::from_secs(3600));

/// The default of `--hint-total-mib`, as a multiple of `--hint-mib`.
const HINT_TOTAL_FACTOR: u32 = 16;

/// Default for `--connects-per-second-max`.
const CONNECTS_PER_SECOND: NonZeroU32 = NonZeroU32::new(256).unwrap();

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
    /// are re-established with the current certificates. Default: 1h.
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

/// The contents of a configuration file. The keys match the fields of [`Flags`].
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    listen: Option<ListenAddress>,
    advertise: Option<AdvertisedAddress>,
    metrics_listen: Option<ListenAddress>,
    redis_listen: Option<ListenAddress>,
    rejoin_timeout: Option<Interval>,
    data_dir: Option<PathBuf>,
    #[serde(default, deserialize_with = "deserialize_cache_mib")]
    cache_mib: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_write_buffer_mib")]
    write_buffer_mib: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_hint_mib")]
    hint_mib: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_hint_total_mib")]
    hint_total_mib: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_disk_warn_percent")]
    disk_warn_percent: Option<u8>,
    #[serde(default, deserialize_with = "deserialize_disk_full_percent")]
    disk_full_percent: Option<u8>,
    scrub_every: Option<Interval>,
    #[serde(default, deserialize_with = "deserialize_scrub_mib_per_second")]
    scrub_mib_per_second: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_transfer_mib_per_second")]
    transfer_mib_per_second: Option<u32>,
    repair_every: Option<Interval>,
    gc_after: Option<Interval>,
    protocol_level_max: Option<u32>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    tls_ca: Option<PathBuf>,
    tls_client_ca: Option<PathBuf>,
    access: Option<PathBuf>,
    insecure: Option<bool>,
    allowed_origins: Option<AllowedOrigins>,
    allowed_hosts: Option<AllowedHosts>,
    connection_age: Option<Interval>,
    #[serde(default, deserialize_with = "deserialize_connections_max")]
    connections_max: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_connections_per_address_max")]
    connections_per_address_max: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_connects_per_second_max")]
    connects_per_second_max: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_client_mib")]
    client_mib: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_watchers_max")]
    watchers_max: Option<u32>,
    log: Option<String>,
    log_format: Option<LogFormat>,
    #[serde(default, deserialize_with = "deserialize_log_slow_ms")]
    log_slow_ms: Option<u32>,
}

/// A validated node configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The address that other nodes use to reach this node, or `None` to use the listen address.
    pub advertise: Option<String>,
    /// An optional second listen address that serves metrics without TLS or access control.
    pub metrics_listen: Option<SocketAddr>,
    /// The address that serves the Redis protocol, if any.
    pub redis_listen: Option<SocketAddr>,
    /// The time after which a restarted node is ready even if it has not rejoined its cluster, or
    /// `None` to wait indefinitely.
    pub rejoin_timeout: Option<Duration>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// Size of the database page cache, in bytes.
    pub cache_bytes: usize,
    /// Size at which the memtable is flushed, in bytes.
    pub write_buffer_bytes: usize,
    /// Maximum total size, in bytes, of the hints stored for each peer.
    pub hint_bytes_max: u64,
    /// Maximum total size, in bytes, of the hints stored for all peers together.
    pub hint_total_bytes_max: u64,
    /// The disk usage thresholds at which the node logs a warning and starts to reject puts.
    pub watermarks: Watermarks,
    /// The scrub interval and rate limit.
    pub scrub: ScrubConfig,
    /// Maximum rate at which this node fetches data during rebalancing, in bytes per second.
    pub transfer_bytes_per_second: u64,
    /// Interval between anti-entropy rounds with each peer, or `None` to disable automatic rounds.
    pub repair_every: Option<Duration>,
    /// The tombstone grace period: how long every primary replica must hold a tombstone before it
    /// is collected. `None` disables tombstone collection.
    pub gc_after: Option<Duration>,
    /// The protocol level that this node announces to its peers.
    pub protocol_level: Level,
    /// The TLS certificate and key files, or `None` if TLS is disabled.
    pub tls: Option<TlsFiles>,
    /// The access control file, or `None` if every client has full access.
    pub access: Option<PathBuf>,
    /// Origins whose web pages may send cross-origin requests.
    pub allowed_origins: AllowedOrigins,
    /// Public host names that browsers may use over plain HTTP.
    pub allowed_hosts: AllowedHosts,
    /// Limits on inbound connections.
    pub limits: Limits,
    /// Memory budget for client requests and responses, in bytes.
    pub client_bytes: usize,
    /// Maximum number of open watch streams and long polls.
    pub watchers_max: usize,
    /// The log level or filter.
    pub log: String,
    /// The log output format.
    pub log_format: LogFormat,
    /// The latency threshold for the slow request log, in milliseconds. A value of 0 disables the
    /// log.
    pub log_slow_ms: u32,
    /// Whether to shut down when standard input is closed.
    pub stop_with_stdin: bool,
}

/// An error in the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration file cannot be read.
    #[error("cannot read configuration file {0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// The configuration file is invalid. The message quotes the offending line.
    #[error("invalid configuration file {0}\n{1}")]
    Parse(PathBuf, String),
    /// A setting or a combination of settings is not allowed.
    #[error("{0}")]
    Combination(&'static str),
    /// The data directory has activated a higher protocol level than the configuration allows.
    #[error(
        "data directory {data_dir} uses protocol level {active}, but --protocol-level-max is \
         {supported}; an active level cannot be lowered, so increase or unset --protocol-level-max"
    )]
    ProtocolLevel {
        /// The path of the data directory.
        data_dir: PathBuf,
        /// The level that is active in the data directory.
        active: Level,
        /// The highest level that the configuration allows.
        supported: Level,
    },
}

impl Config {
    /// Builds the configuration. Flags and environment variables override the file, which overrides
    /// the defaults.
    pub fn resolve(flags: Flags) -> Result<Self, ConfigError> {
        let file = flags.config.as_deref().map(read_config_file).transpose()?.unwrap_or_default();
        let file = file.with_memory_limit(platform::memory_limit_bytes());
        let listen =
            flags.listen.or(file.listen).map_or(default_listen_address(), |listen| listen.0);
        let advertise = flags.advertise.or(file.advertise).map(|advertise| advertise.0);
        if advertise.is_none() && listen.ip().is_unspecified() {
            return Err(ConfigError::Combination(
                "listening on a wildcard address requires --advertise HOST:PORT, the address \
                 that other nodes use to reach this node",
            ));
        }
        let metrics_listen = flags.metrics_listen.or(file.metrics_listen).map(|listen| listen.0);
        if metrics_listen == Some(listen) && listen.port() != 0 {
            return Err(ConfigError::Combination(
                "--metrics-listen must differ from --listen; the main port already serves /metrics",
            ));
        }
        let tls = resolve_tls_files(
            flags.tls_cert.or(file.tls_cert),
            flags.tls_key.or(file.tls_key),
            flags.tls_ca.or(file.tls_ca),
            flags.tls_client_ca.or(file.tls_client_ca),
        )?;
        let access = flags.access.or(file.access);
        if access.is_some() && tls.is_none() && !listen.ip().is_loopback() {
            return Err(ConfigError::Combination(
                "--access requires --tls-cert, --tls-key and --tls-ca on a non-loopback address, \
                 because credentials must not cross the network in plaintext",
            ));
        }
        let insecure = flags.insecure.or(file.insecure).unwrap_or_default();
        if tls.is_none() && !insecure && !listen.ip().is_loopback() {
            return Err(ConfigError::Combination(
                "refusing to listen on a non-loopback address without TLS: set --tls-cert, \
                 --tls-key and --tls-ca, or pass --insecure; to generate test certificates, run: \
                 kvd certs dev --out certs",
            ));
        }
        let redis_listen = flags.redis_listen.or(file.redis_listen).map(|listen| listen.0);
        let allows_plaintext = insecure && access.is_none();
        let others = [Some(listen), metrics_listen];
        redis::check_address(redis_listen, &others, tls.is_some() || allows_plaintext)
            .map_err(ConfigError::Combination)?;
        let age =
            flags.connection_age.or(file.connection_age).map_or(DEFAULT_CONNECTION_AGE, |it| it.0);
        let Some(age) = age else {
            return Err(ConfigError::Combination(
                "connection_age cannot be off, because existing connections would keep using old \
                 certificates indefinitely",
            ));
        };
        let level_max = flags.protocol_level_max.or(file.protocol_level_max);
        let protocol_level = level_max.map_or(Level::NEWEST, Level).min(Level::NEWEST);
        if protocol_level < Level::UNANNOUNCED {
            return Err(ConfigError::Combination("protocol_level_max must be 2 or more"));
        }
        let watchers_max = flags.watchers_max.or(file.watchers_max).unwrap_or(20_000) as usize;
        let limits = Limits {
            connections: flags.connections_max.or(file.connections_max).unwrap_or(4096) as usize,
            connections_per_address: flags
                .connections_per_address_max
                .or(file.connections_per_address_max)
                .unwrap_or(1024) as usize,
            connects_per_second: flags
                .connects_per_second_max
                .or(file.connects_per_second_max)
                .and_then(NonZeroU32::new)
                .unwrap_or(CONNECTS_PER_SECOND),
            age,
        };
        let hint_mib = flags.hint_mib.or(file.hint_mib).unwrap_or(1024);
        let hint_total_mib =
            flags.hint_total_mib.or(file.hint_total_mib).unwrap_or(HINT_TOTAL_FACTOR * hint_mib);
        Ok(Self {
            listen,
            advertise,
            metrics_listen,
            redis_listen,
            rejoin_timeout: flags.rejoin_timeout.or(file.rejoin_timeout).and_then(|it| it.0),
            tls,
            access,
            allowed_origins: flags.allowed_origins.or(file.allowed_origins).unwrap_or_default(),
            allowed_hosts: flags.allowed_hosts.or(file.allowed_hosts).unwrap_or_default(),
            limits,
            client_bytes: flags.client_mib.or(file.client_mib).unwrap_or(256) as usize
                * 1024
                * 1024,
            watchers_max,
            data_dir: flags.data_dir.or(file.data_dir).unwrap_or_else(|| "kvd-data".into()),
            cache_bytes: flags.cache_mib.or(file.cache_mib).unwrap_or(256) as usize * 1024 * 1024,
            write_buffer_bytes: flags.write_buffer_mib.or(file.write_buffer_mib).unwrap_or(32)
                as usize
                * 1024
                * 1024,
            hint_bytes_max: u64::from(hint_mib) * 1024 * 1024,
            hint_total_bytes_max: u64::from(hint_total_mib) * 1024 * 1024,
            watermarks: Watermarks {
                warn: flags.disk_warn_percent.or(file.disk_warn_percent).unwrap_or(85),
                full: flags.disk_full_percent.or(file.disk_full_percent).unwrap_or(95),
            },
            scrub: ScrubConfig {
                interval: flags.scrub_every.or(file.scrub_every).unwrap_or_default().0,
                bytes_per_second: u64::from(
                    flags.scrub_mib_per_second.or(file.scrub_mib_per_second).unwrap_or(64),
                ) * 1024
                    * 1024,
            },
            transfer_bytes_per_second: u64::from(
                flags.transfer_mib_per_second.or(file.transfer_mib_per_second).unwrap_or(64),
            ) * 1024
                * 1024,
            repair_every: flags
                .repair_every
                .or(file.repair_every)
                .map_or(DEFAULT_REPAIR_INTERVAL, |it| it.0),
            gc_after: flags
                .gc_after
                .or(file.gc_after)
                .map_or(Some(gc::DEFAULT_GRACE_PERIOD), |it| it.0),
            protocol_level,
            // An empty filter would disable logging, so treat it as unset. Use `off` to disable
            // logging.
            log: flags.log.or(file.log).filter(|log| !log.is_empty()).unwrap_or("info".into()),
            log_format: flags.log_format.or(file.log_format).unwrap_or_default(),
            log_slow_ms: flags.log_slow_ms.or(file.log_slow_ms).unwrap_or(500),
            stop_with_stdin: flags.stop_with_stdin,
        })
    }

    /// Loads the TLS files and the access file that the configuration names.
    pub fn load_security_files(&self) -> anyhow::Result<(Option<Tls>, Access)> {
        let tls = self.tls.clone().map(Tls::load).transpose()?;
        let access = self.access.as_deref().map(|file| Access::load(file, tls.is_some()));
        Ok((tls, access.transpose()?.unwrap_or_default()))
    }
}

/// Collects the TLS file paths, or returns `None` if TLS is not configured. Fails if only some of
/// the certificate, key and CA paths are set.
fn resolve_tls_files(
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    ca: Option<PathBuf>,
    client_ca: Option<PathBuf>,
) -> Result<Option<TlsFiles>, ConfigError> {
    match (cert, key, ca) {
        (Some(cert), Some(key), Some(ca)) => Ok(Some(TlsFiles { cert, key, ca, client_ca })),
        (None, None, None) if client_ca.is_none() => Ok(None),
        _ => Err(ConfigError::Combination(
            "TLS requires all of --tls-cert, --tls-key and --tls-ca, because a node must present \
             its own certificate and verify its peers' certificates",
        )),
    }
}

fn default_listen_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], proto::DEFAULT_PORT))
}

fn read_config_file(path: &Path) -> Result<ConfigFile, ConfigError> {
    let text =
        std::fs::read_to_string(path).map_err(|error| ConfigError::Read(path.to_owned(), error))?;
    toml::from_str(&text).map_err(|error| ConfigError::Parse(path.to_owned(), error.to_string()))
}

fn deserialize_cache_mib<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    deserialize_bounded_integer(deserializer, "cache_mib", 1_048_576)
}

fn deserialize_disk_warn_percent<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u8>, D::Error> {
    Ok(deserialize_bounded_integer(deserializer, "disk_warn_percent", 100)?
        .map(|percent| percent as u8))
}

fn deserialize_disk_full_percent<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u8>, D::Error> {
    Ok(deserialize_bounded_integer(deserializer, "disk_full_percent", 101)?
        .map(|percent| percent as u8))
}

fn deserialize_write_buffer_mib<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    deserialize_bounded_integer(deserializer, "write_buffer_mib", 65_536)
}

fn deserialize_hint_mib<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    deserialize_bounded_integer(deserializer, "hint_mib", 16_777_216)
}

fn deserialize_hint_total_mib<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    deserialize_bounded_integer(deserializer, "hint_total_mib", 268_435_456)
}

fn deserialize_transfer_mib_per_second<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    deserialize_bounded_integer(deserializer, "transfer_mib_per_second", 65_536)
}

fn deserialize_connections_max<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    deserialize_bounded_integer(deserializer, "connections_max", 1_000_000)
}

fn deserialize_connections_per_address_max<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    deserialize_bounded_integer(deserializer, "connections_per_address_max", 1_000_000)
}

fn deserialize_connects_per_second_max<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    deserialize_bounded_integer(deserializer, "connects_per_second_max", 1_000_000)
}

fn deserialize_watchers_max<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    deserialize_bounded_integer(deserializer, "watchers_max", 1_000_000)
}

fn deserialize_client_mib<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    match deserialize_bounded_integer(deserializer, "client_mib", 1_048_576)? {
        Some(mib @ ..64) => {
            Err(de::Error::custom(format!("client_mib must be between 64 and 1048576, got {mib}")))
        }
        mib => Ok(mib),
    }
}

fn deserialize_log_slow_ms<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    match u32::deserialize(deserializer)? {
        ms @ ..=60_000 => Ok(Some(ms)),
        ms => Err(de::Error::custom(format!("log_slow_ms must be between 0 and 60000, got {ms}"))),
    }
}

fn deserialize_scrub_mib_per_second<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    deserialize_bounded_integer(deserializer, "scrub_mib_per_second", 65_536)
}

/// Deserializes an integer between 1 and `max`.
fn deserialize_bounded_integer<'de, D: Deserializer<'de>>(
    deserializer: D,
    name: &str,
    max: u32,
) -> Result<Option<u32>, D::Error> {
    match u32::deserialize(deserializer)? {
        number if (1..=max).contains(&number) => Ok(Some(number)),
        other => Err(de::Error::custom(format!("{name} must be between 1 and {max}, got {other}"))),
    }
}

/// An address to listen on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListenAddress(SocketAddr);

impl FromStr for ListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse().map(Self).map_err(|_| {
            format!("invalid listen address {text:?}: expected IP:PORT, such as 127.0.0.1:7400")
        })
    }
}

/// An address at which other nodes can reach this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AdvertisedAddress(String);

impl FromStr for AdvertisedAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty());
        let port = port.and_then(|(_, port)| port.parse::<u16>().ok()).filter(|port| *port > 0);
        match port {
            Some(_) => Ok(Self(text.to_owned())),
            None => Err(format!(
                "invalid advertised address {text:?}: expected HOST:PORT, such as \
                 db1.example.net:7400"
            )),
        }
    }
}

/// A configurable time interval. The inner value is `None` if the interval is set to `off`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Interval(Option<Duration>);

impl Default for Interval {
    fn default() -> Self {
        Self(Some(Duration::from_secs(7 * 24 * 3600)))
    }
}

impl FromStr for Interval {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if matches!(text, "off" | "0") {
            return Ok(Self(None));
        }
        let allowed = Duration::from_secs(1)..=Duration::from_secs(36_500 * 86_400);
        match proto::duration::parse(text).filter(|interval| allowed.contains(interval)) {
            Some(interval) => Ok(Self(Some(interval))),
            None => Err(format!(
                "invalid duration {text:?}: expected off or a duration from 1s to 36500d, such \
                 as 12h or 7d"
            )),
        }
    }
}

/// Implements `Deserialize` through `FromStr`, so that a setting produces the same error message in
/// the configuration file as on the command line.
macro_rules! deserialize_from_text {
    ($($name:ident),*) => {$(
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                struct Text;
                impl de::Visitor<'_> for Text {
                    type Value = $name;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str("a string")
                    }
                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$name, E> {
                        text.parse().map_err(E::custom)
                    }
                }
                from.deserialize_str(Text)
            }
        }
    )*};
}

deserialize_from_text!(ListenAddress, AdvertisedAddress, Interval);

#[cfg(test)]
#[path = "../../tests/src/documented_commands.rs"]
mod documented_commands;

#[cfg(test)]
mod tests {
    use super::*;

    fn make_flags_with_config_file(text: &str) -> (tempfile::TempDir, Flags) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kvd.toml");
        std::fs::write(&path, text).unwrap();
        (dir, Flags { config: Some(path), ..Default::default() })
    }

    #[test]
    fn flags_override_file_and_file_overrides_defaults() {
        let (_dir, flags) =
            make_flags_with_config_file("listen = \"127.0.0.1:9000\"\ncache_mib = 7\n");
        let flags = Flags { listen: Some("127.0.0.1:9001".parse().unwrap()), ..flags };
        let config = Config::resolve(flags).unwrap();
        assert_eq!(config.listen.port(), 9001);
        assert_eq!(config.cache_bytes, 7 << 20);
        assert_eq!(config.data_dir, Path::new("kvd-data"));
    }

    #[test]
    fn invalid_value_error_includes_location_and_allowed_range() {
        for (text, expected) in [
            ("\nlisten = \"here\"\n", &["kvd.toml", "line 2", "listen", "expected IP:PORT"][..]),
            ("listne = 1\n", &["line 1", "listne", "listen"]),
            ("cache_mib = 0\n", &["line 1", "cache_mib must be between 1 and 1048576"]),
            ("scrub_every = \"soon\"\n", &["line 1", "invalid duration \"soon\""]),
            (
                "scrub_mib_per_second = 0\n",
                &["line 1", "scrub_mib_per_second must be between 1 and 65536"],
            ),
        ] {
            let (_dir, flags) = make_flags_with_config_file(text);
            let error = Config::resolve(flags).unwrap_err().to_string();
            assert!(expected.iter().all(|part| error.contains(part)), "{error}");
        }
    }

    #[test]
    fn interval_parses_common_duration_formats() {
        let seconds = |text: &str| {
            let cycle = text.parse::<Interval>().ok()?;
            Some(cycle.0.map(|every| every.as_secs()))
        };
        for (text, expected) in
            [("2s", 2), ("5m", 300), ("12h", 43_200), ("7d", 604_800), ("36500d", 3_153_600_000)]
        {
            assert_eq!(seconds(text), Some(Some(expected)), "{text}");
        }
        assert_eq!([seconds("1.5h"), seconds("1h30m")], [Some(Some(5_400)); 2]);
        assert_eq!([seconds("off"), seconds("0")], [Some(None), Some(None)]);
        for bad in ["", "7", "d", "0d", "-1d", "500ms", "36501d", "1w", "99999999999d"] {
            assert_eq!(seconds(bad), None, "{bad}");
        }
        assert_eq!(Interval::default(), "7d".parse().unwrap());
    }

    #[test]
    fn non_loopback_address_requires_tls_or_insecure_flag() {
        let resolve_error = |flags: Flags| Config::resolve(flags).unwrap_err().to_string();
        let open = Flags { listen: Some("10.0.0.1:7400".parse().unwrap()), ..Default::default() };
        assert!(resolve_error(open.clone()).contains("--insecure"));
        assert!(Config::resolve(Flags { insecure: Some(true), ..open.clone() }).is_ok());
        let tls = Flags {
            tls_cert: Some("c".into()),
            tls_key: Some("k".into()),
            tls_ca: Some("ca".into()),
            ..open
        };
        assert!(Config::resolve(tls.clone()).unwrap().tls.is_some());
        assert!(resolve_error(Flags { tls_ca: None, ..tls }).contains("all of"));
        let access = Some("a.toml".into());
        let local = Flags { access, insecure: Some(true), ..Default::default() };
        assert!(Config::resolve(local.clone()).is_ok());
        let remote = Flags { listen: Some("10.0.0.1:7400".parse().unwrap()), ..local };
        assert!(resolve_error(remote).contains("--access requires"));
        let age = Some("off".parse().unwrap());
        assert!(
            resolve_error(Flags { connection_age: age, ..Default::default() })
                .contains("cannot be off")
        );
    }

    #[test]
    fn every_documented_kvd_command_parses() {
        use clap::error::ErrorKind::MissingRequiredArgument;
        let mut commands = documented_commands::find_all("kvd");
        // Any other word after `kvd` is prose about the program, and `-p kvd` is a cargo argument.
        commands.retain(|it| {
            it.words[1].starts_with('-') || ["dev", "certs", "config"].contains(&&*it.words[1])
        });
        commands.retain(|it| it.before != "-p");
        documented_commands::assert_all_parse(&commands, 5, |it| {
            // A `format!` placeholder after `--listen` stands for an address.
            let words = it.words.iter().enumerate().map(|(at, word)| match at.checked_sub(1) {
                Some(before) if it.words[before] == "--listen" && word == "1" => "127.0.0.1:7400",
                _ => word,
            });
            match Cli::try_parse_from(words) {
                Err(error) if it.is_inline && error.kind() == MissingRequiredArgument => Ok(()),
                parsed => parsed.map(drop),
            }
        });
    }

    #[test]
    fn wildcard_listen_address_requires_advertise() {
        let listen = Some("0.0.0.0:7400".parse().unwrap());
        let flags = Flags { listen, insecure: Some(true), ..Default::default() };
        assert!(Config::resolve(flags.clone()).unwrap_err().to_string().contains("--advertise"));
        let advertise = Some("db1:7400".parse().unwrap());
        assert!(Config::resolve(Flags { advertise, ..flags }).is_ok());
    }
}
