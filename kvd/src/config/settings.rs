//! The settings of a node. Each declaration defines a flag, an environment variable, a key of the
//! configuration file and a field of [`Config`].

use super::values::{AdvertisedAddress, Bounded, Interval, ListenAddress};
use clap::Args;
use kvd_net::listener::browser::{AllowedHosts, AllowedOrigins};
use kvd_runtime::stderr::LogFormat;
use serde::Deserialize;
use std::path::PathBuf;

macro_rules! settings {
    (@type $type:ty) => { Option<$type> };
    (@type $type:ty, $default:tt) => { $type };
    ($($(#[doc = $doc:tt])* #[arg($($arg:tt)*)] $name:ident: $type:ty $(= $default:tt)?;)*) => {
        /// Flags for running a node. Each flag also has an environment variable.
        #[derive(Clone, Debug, Default, Args, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct Flags {
            /// Path of the TOML configuration file. Each key in the file is a flag name with
            /// underscores instead of hyphens.
            #[arg(long, env = "KVD_CONFIG", value_name = "FILE")]
            #[serde(skip)]
            pub config: Option<PathBuf>,
            $(
                $(#[doc = $doc])*
                $(#[doc = "Default:"] #[doc = $default])?
                #[arg(long, $($arg)*)]
                pub $name: Option<$type>,
            )*
            /// Shut down gracefully when standard input is closed. A parent process can use this
            /// to ensure that the node exits when the parent does.
            #[arg(long, hide = true)]
            #[serde(skip)]
            pub stop_with_stdin: bool,
        }

        /// The effective settings. A setting without a fixed default is optional.
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct Config {
            $($(#[doc = $doc])* pub $name: settings!(@type $type $(, $default)?),)*
            /// Whether to shut down when standard input is closed.
            pub stop_with_stdin: bool,
        }

        impl Config {
            /// Takes each setting from `flags`, from `file` or from its default, in that order.
            pub(super) fn merge(flags: Flags, file: Flags) -> Self {
                Self {
                    $($name: flags.$name.or(file.$name)
                        $(.or($default.parse().ok()).expect("the default should be valid"))?,)*
                    stop_with_stdin: flags.stop_with_stdin,
                }
            }
        }
    };
}

settings! {
    /// Address to listen on.
    #[arg(env = "KVD_LISTEN", value_name = "IP:PORT")]
    listen: ListenAddress = "127.0.0.1:7400";
    /// Address that other nodes use to reach this node. Set this if it differs from the listen
    /// address.
    #[arg(env = "KVD_ADVERTISE", value_name = "HOST:PORT")]
    advertise: AdvertisedAddress;
    /// Additional address on which to serve /metrics, /healthz and /readyz. This listener does not
    /// use TLS or access control.
    #[arg(env = "KVD_METRICS_LISTEN", value_name = "IP:PORT")]
    metrics_listen: ListenAddress;
    /// Additional address on which to serve the Redis protocol, with the same TLS and access
    /// control as the main port. By default, the node does not serve it.
    #[arg(env = "KVD_REDIS_LISTEN", value_name = "IP:PORT")]
    redis_listen: ListenAddress;
    /// Address that Redis Sentinel clients use to reach this node. By default, this is the advertised
    /// host with the Redis port, or the Redis listen address if its IP address is not that of --listen.
    #[arg(env = "KVD_REDIS_ADVERTISE", value_name = "HOST:PORT")]
    redis_advertise: AdvertisedAddress;
    /// Time after which a restarted node reports itself as ready even if it has not rejoined its
    /// cluster, such as 5m. Set this to off to wait indefinitely, which stops a rolling update at a
    /// node that its peers cannot reach.
    #[arg(env = "KVD_REJOIN_TIMEOUT", value_name = "TIME")]
    rejoin_timeout: Interval = "off";
    /// Data directory, created if it does not exist.
    #[arg(env = "KVD_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf = "kvd-data";
    /// Number of cores, from 1 to 1024, used to size the thread pools and concurrency limits. This does
    /// not limit CPU usage. By default, it is the number of cores that the process can use.
    #[arg(env = "KVD_THREADS", value_name = "COUNT")]
    threads: Bounded<1, 1024>;
    /// Size of the database page cache, in MiB.
    #[arg(env = "KVD_CACHE_MIB", value_name = "MIB")]
    cache_mib: Bounded<1, 1_048_576> = "256";
    /// Memtable size that triggers a flush to the database, in MiB. Total memtable memory can reach
    /// four times this size.
    #[arg(env = "KVD_WRITE_BUFFER_MIB", value_name = "MIB")]
    write_buffer_mib: Bounded<1, 65_536> = "32";
    /// Maximum total size of the hints stored for each peer, in MiB. A hint is a write that is held
    /// for an unavailable node.
    #[arg(env = "KVD_HINT_MIB", value_name = "MIB")]
    hint_mib: Bounded<1, 16_777_216> = "1024";
    /// Maximum total size of the hints stored for all peers together, in MiB. Default: 16 times
    /// --hint-mib.
    #[arg(env = "KVD_HINT_TOTAL_MIB", value_name = "MIB")]
    hint_total_mib: Bounded<1, 268_435_456>;
    /// Disk usage, in percent, at which the node warns of low disk space. Plans and checks warn if
    /// usage would exceed it, and automatic re-replication stops.
    #[arg(env = "KVD_DISK_WARN_PERCENT", value_name = "PERCENT")]
    disk_warn_percent: Bounded<1, 100> = "85";
    /// Disk usage, in percent, at which the node starts to reject client puts. A value of 101
    /// disables this threshold. The node then rejects puts only when the disk is full apart from
    /// the node's reserved space.
    #[arg(env = "KVD_DISK_FULL_PERCENT", value_name = "PERCENT")]
    disk_full_percent: Bounded<1, 101> = "95";
    /// Minimize disk usage, as `kvd dev` does. The node preallocates less space, which makes writes
    /// slower, and by default rejects puts only when the disk is about to run out of space. Do not
    /// use this in production.
    #[arg(env = "KVD_DEVELOPER_MODE", num_args = 0..=1, default_missing_value = "true")]
    developer_mode: bool;
    /// Interval between automatic scrubs, such as 12h or 7d. A scrub verifies every stored record,
    /// database page and index. Set this to off to disable automatic scrubs.
    #[arg(env = "KVD_SCRUB_EVERY", value_name = "TIME")]
    scrub_every: Interval = "7d";
    /// Maximum rate at which a scrub reads data from disk, in MiB per second.
    #[arg(env = "KVD_SCRUB_MIB_PER_SECOND", value_name = "MIB")]
    scrub_mib_per_second: Bounded<1, 65_536> = "64";
    /// Maximum rate at which this node fetches data during rebalancing, in MiB per second. The node
    /// lowers the rate while client latency is high. `kvctl rebalance throttle` overrides this setting on
    /// all nodes.
    #[arg(env = "KVD_TRANSFER_MIB_PER_SECOND", value_name = "MIB")]
    transfer_mib_per_second: Bounded<1, 65_536> = "64";
    /// Interval between automatic anti-entropy repairs with each peer, such as 30s or 10m. Set this
    /// to off to disable automatic repairs.
    #[arg(env = "KVD_REPAIR_EVERY", value_name = "TIME")]
    repair_every: Interval = "10m";
    /// Tombstone grace period, such as 10m or 1d. The period starts when every primary replica has
    /// the tombstone and no hints are pending for its key. Set this to off to disable automatic
    /// tombstone collection. Use values below 2m only in tests, because an in-flight request could
    /// resurrect deleted data.
    #[arg(env = "KVD_GC_AFTER", value_name = "TIME")]
    gc_after: Interval = "10m";
    /// Highest protocol level that this node announces to the cluster. The minimum is 12. Set this
    /// during an upgrade to prevent the cluster from activating a higher level, so that you can
    /// still roll back. By default, there is no limit.
    #[arg(env = "KVD_PROTOCOL_LEVEL_MAX", value_name = "LEVEL")]
    protocol_level_max: u32;
    /// Migrate the data of a cluster below protocol level 12 without waiting for a majority of the
    /// members. Use this only if most of them are lost or have new addresses, and none still runs a
    /// release before 0.11.0. A migration cannot be undone.
    #[arg(env = "KVD_FORCE_MIGRATION", num_args = 0..=1, default_missing_value = "true")]
    force_migration: bool;
    /// Certificate chain of this node (PEM). Setting this enables TLS for client and peer
    /// connections. The certificate must include the name node.kvd.internal. To generate test
    /// certificates, run `kvd certs dev`.
    #[arg(env = "KVD_TLS_CERT", value_name = "FILE")]
    tls_cert: PathBuf;
    /// Private key for --tls-cert (PEM).
    #[arg(env = "KVD_TLS_KEY", value_name = "FILE")]
    tls_key: PathBuf;
    /// CA bundle (PEM) for verifying node certificates. While rotating the CA, include both the old
    /// and the new CA.
    #[arg(env = "KVD_TLS_CA", value_name = "FILE")]
    tls_ca: PathBuf;
    /// Additional CA bundle (PEM) for verifying client certificates. Client certificates signed by
    /// --tls-ca are also trusted.
    #[arg(env = "KVD_TLS_CLIENT_CA", value_name = "FILE")]
    tls_client_ca: PathBuf;
    /// Access control file (TOML). The file grants read, write or admin permissions to clients,
    /// based on their bearer tokens or the common name in their certificates. On a non-loopback
    /// address, an access file requires TLS, and TLS requires an access file or --allow-anonymous.
    #[arg(env = "KVD_ACCESS", value_name = "FILE")]
    access: PathBuf;
    /// Allow listening on a non-loopback address with TLS but without --access. Every client that
    /// can connect has full access, even without a certificate.
    #[arg(env = "KVD_ALLOW_ANONYMOUS", num_args = 0..=1, default_missing_value = "true")]
    allow_anonymous: bool;
    /// Allow listening on a non-loopback address without TLS. Every client that can connect has
    /// full access. On a loopback address, allow --access without TLS, although local processes can
    /// bypass it.
    #[arg(env = "KVD_INSECURE", num_args = 0..=1, default_missing_value = "true")]
    insecure: bool;
    /// Comma-separated origins that may send cross-origin browser requests, such as
    /// `https://app.example.net`. Cross-origin requests from any other origin are rejected.
    #[arg(env = "KVD_ALLOWED_ORIGINS", value_name = "ORIGINS")]
    allowed_origins: AllowedOrigins;
    /// Comma-separated public host names that browsers may use over plain HTTP, in addition to the
    /// advertised name. Use * to allow any host, which disables DNS rebinding protection.
    #[arg(env = "KVD_ALLOWED_HOSTS", value_name = "HOSTS")]
    allowed_hosts: AllowedHosts;
    /// Maximum lifetime of a client or peer connection. Older connections are closed, so that they
    /// are re-established with the current certificates. Authenticated Redis connections are
    /// affected only if this is set explicitly. Default: 1h.
    #[arg(env = "KVD_CONNECTION_AGE", value_name = "TIME")]
    connection_age: Interval;
    /// Maximum total number of client connections.
    #[arg(env = "KVD_CONNECTIONS_MAX", value_name = "NUMBER")]
    connections_max: Bounded<1, 1_000_000> = "4096";
    /// Maximum number of client connections from one IP address.
    #[arg(env = "KVD_CONNECTIONS_PER_ADDRESS_MAX", value_name = "NUMBER")]
    connections_per_address_max: Bounded<1, 1_000_000> = "1024";
    /// Maximum number of new connections per second from one IP address. Excess connections are
    /// delayed. The allowed burst size is the value of --connections-per-address-max.
    #[arg(env = "KVD_CONNECTS_PER_SECOND_MAX", value_name = "NUMBER")]
    connects_per_second_max: Bounded<1, 1_000_000> = "256";
    /// Memory limit for in-flight client requests and responses, in MiB. The node rejects requests
    /// that would exceed the limit.
    #[arg(env = "KVD_CLIENT_MIB", value_name = "MIB")]
    client_mib: Bounded<64, 1_048_576> = "256";
    /// Maximum number of open watch streams and long polls.
    #[arg(env = "KVD_WATCHERS_MAX", value_name = "NUMBER")]
    watchers_max: Bounded<1, 1_000_000> = "20000";
    /// Log level (error, warn, info or debug), or a filter such as kvd=debug.
    #[arg(env = "KVD_LOG", value_name = "FILTER")]
    log: String = "info";
    /// Log output format.
    #[arg(env = "KVD_LOG_FORMAT", value_name = "FORMAT")]
    log_format: LogFormat;
    /// Log a timing breakdown for each client request that takes longer than this many
    /// milliseconds. Set this to 0 to disable slow request logging.
    #[arg(env = "KVD_LOG_SLOW_MS", value_name = "MS")]
    log_slow_ms: Bounded<0, 60_000> = "500";
}
