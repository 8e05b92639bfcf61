//! Resolves flags, environment variables and the configuration file into a validated configuration.
//!
//! In increasing order of precedence: built-in defaults, file (TOML), environment (`KVD_…`), flags.

mod error;
mod file;
mod flags;
pub mod inspect;
mod memory;
pub mod redis;
mod values;

pub use error::ConfigError;
pub use flags::{
    CertsCommand, CertsFlags, Cli, Command, ConfigCommand, DevFlags, Flags, ForkFlags,
    TokenCommand, TokenFlags,
};
pub use values::{AdvertisedAddress, Interval, ListenAddress};

use file::{ConfigFile, read_config_file};
use kvd_core::membership::feature::Level;
use kvd_maintenance::admin::disk::Watermarks;
use kvd_maintenance::repair::gc;
use kvd_maintenance::repair::scrub::ScrubConfig;
use kvd_net::access::Access;
use kvd_net::listener::Limits;
use kvd_net::listener::browser::{AllowedHosts, AllowedOrigins};
use kvd_net::tls::{Tls, TlsFiles};
use kvd_runtime::platform;
use kvd_runtime::stderr::LogFormat;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

/// Default interval between anti-entropy rounds with each peer.
const DEFAULT_REPAIR_INTERVAL: Option<Duration> = Some(Duration::from_secs(600));

/// Default maximum lifetime of a connection.
const DEFAULT_CONNECTION_AGE: Option<Duration> = Some(Duration::from_secs(3600));

/// The default of `--hint-total-mib`, as a multiple of `--hint-mib`.
const HINT_TOTAL_FACTOR: u32 = 16;

/// Default for `--connects-per-second-max`.
const CONNECTS_PER_SECOND: NonZeroU32 = NonZeroU32::new(256).unwrap();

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
    /// The maximum age of an authenticated Redis connection. Only an explicit setting applies.
    pub redis_connection_age: Option<Duration>,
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
        let explicit_age = flags.connection_age.or(file.connection_age).map(|it| it.0);
        let Some(age) = explicit_age.unwrap_or(DEFAULT_CONNECTION_AGE) else {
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
            redis_connection_age: explicit_age.flatten(),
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

#[cfg(test)]
#[path = "../../tests/src/documented_commands.rs"]
mod documented_commands;

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use std::path::Path;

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
