//! Resolves flags, environment variables and the configuration file into a validated configuration.
//!
//! In increasing order of precedence: built-in defaults, file (TOML), environment (`KVD_…`), flags.

mod dev;
mod developer;
mod error;

mod flags;
pub mod inspect;
mod memory;
pub mod redis;
mod settings;
mod values;

pub(crate) use dev::{DEV_DEFAULT_DIR, DEV_NODES_MAX};
pub use dev::{DevClusterFlags, DevCommand, DevFlags, DevOutput};
pub use error::ConfigError;
pub use flags::{
    CertsCommand, CertsFlags, Cli, Command, ConfigCommand, ForkFlags, SalvageFlags, TokenCommand,
    TokenFlags,
};
pub use settings::{Config, Flags};
pub use values::{AdvertisedAddress, Bounded, Interval, ListenAddress};

use kvd_core::membership::feature::Level;
use kvd_net::access::Access;
use kvd_net::listener::Limits;
use kvd_net::tls::{Tls, TlsFiles};
use kvd_runtime::platform;
use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;

/// The default of `--connection-age`.
const DEFAULT_CONNECTION_AGE: Duration = Duration::from_secs(3600);

/// The default of `--hint-total-mib`, as a multiple of `--hint-mib`.
const HINT_TOTAL_FACTOR: u32 = 16;

impl Config {
    /// Builds and validates the configuration.
    pub fn resolve(flags: Flags) -> Result<Self, ConfigError> {
        let mut file =
            flags.config.as_deref().map(read_config_file).transpose()?.unwrap_or_default();
        if flags.developer_mode.or(file.developer_mode) == Some(true) {
            file = file.with_developer_defaults();
        }
        let mut config = Self::merge(flags, file.with_memory_limit(platform::memory_limit_bytes()));
        config.hint_total_mib =
            config.hint_total_mib.or((HINT_TOTAL_FACTOR * config.hint_mib.get()).try_into().ok());
        // An empty filter would disable logging, for which there is `off`.
        if config.log.is_empty() {
            config.log = "info".into();
        }
        config.validate().map_err(ConfigError::Combination)?;
        Ok(config)
    }

    fn validate(&self) -> Result<(), &'static str> {
        let listen = self.listen.0;
        let has_tls = self.tls_files().is_some();
        let is_exposed = !has_tls && !listen.ip().is_loopback();
        let is_insecure = self.insecure == Some(true);
        if self.advertise.is_none() && listen.ip().is_unspecified() {
            return Err(
                "listening on a wildcard address requires --advertise HOST:PORT, the address \
                 that other nodes use to reach this node",
            );
        }
        if self.metrics_listen == Some(self.listen) && listen.port() != 0 {
            return Err(
                "--metrics-listen must differ from --listen; the main port already serves /metrics",
            );
        }
        if !has_tls
            && [&self.tls_cert, &self.tls_key, &self.tls_ca, &self.tls_client_ca]
                .iter()
                .any(|it| it.is_some())
        {
            return Err(
                "TLS requires all of --tls-cert, --tls-key and --tls-ca, because a node must present \
             its own certificate and verify its peers' certificates",
            );
        }
        if is_exposed && self.access.is_some() {
            return Err(
                "--access requires --tls-cert, --tls-key and --tls-ca on a non-loopback address, \
                 because credentials must not cross the network in plaintext",
            );
        }
        if self.access.is_some() && !has_tls && !is_insecure {
            return Err(
                "--access requires TLS, because any local process could otherwise bypass it through \
                 the node-to-node API: set --tls-cert, --tls-key and --tls-ca, or accept that with \
                 --insecure",
            );
        }
        if is_exposed && !is_insecure {
            return Err(
                "refusing to listen on a non-loopback address without TLS: set --tls-cert, \
                 --tls-key and --tls-ca, or pass --insecure; to generate test certificates, run: \
                 kvd certs dev --out certs",
            );
        }
        let other_ports = [Some(listen), self.metrics_listen.map(|it| it.0)];
        let may_be_public = has_tls || (is_insecure && self.access.is_none());
        if self.redis_advertise.is_some() && self.redis_listen.is_none() {
            return Err("--redis-advertise requires --redis-listen");
        }
        redis::check_address(self.redis_listen.map(|it| it.0), &other_ports, may_be_public)?;
        self.validate_anonymous_access()?;
        if self.connection_age == Some(Interval(None)) {
            return Err(
                "connection_age cannot be off, because existing connections would keep using old \
                 certificates indefinitely",
            );
        }
        if self.protocol_level() < Level::OLDEST {
            return Err(
                "protocol_level_max must be 12 or more; to upgrade a cluster that is pinned at a lower \
                 level, stop every node and remove the setting",
            );
        }
        Ok(())
    }

    /// Checks that a node with TLS is open to anonymous clients only on request. TLS alone does not
    /// authenticate clients, because they need not present a certificate.
    fn validate_anonymous_access(&self) -> Result<(), &'static str> {
        let allows_anonymous = self.allow_anonymous == Some(true);
        if allows_anonymous && self.access.is_some() {
            return Err(
                "--allow-anonymous conflicts with --access, which rejects clients without \
                 credentials; remove --allow-anonymous or KVD_ALLOW_ANONYMOUS",
            );
        }
        let mut addresses = [Some(self.listen), self.redis_listen].into_iter().flatten();
        let is_public = addresses.any(|address| !address.0.ip().is_loopback());
        if is_public && self.tls_files().is_some() && self.access.is_none() && !allows_anonymous {
            return Err(
                "refusing to listen on a non-loopback address without access control, because TLS \
                 alone lets any client read and delete all data: set --access, or accept that with \
                 --allow-anonymous or KVD_ALLOW_ANONYMOUS=true; to create an access file, run: \
                 kvd token create admin --grant '*=admin' --out admin.token > access.toml",
            );
        }
        Ok(())
    }

    /// Returns the protocol level that this node announces to its peers.
    pub fn protocol_level(&self) -> Level {
        self.protocol_level_max.map_or(Level::NEWEST, Level).min(Level::NEWEST)
    }

    /// Returns the limits on inbound connections.
    pub fn limits(&self) -> Limits {
        Limits {
            connections: self.connections_max.get() as usize,
            connections_per_address: self.connections_per_address_max.get() as usize,
            connects_per_second: NonZeroU32::new(self.connects_per_second_max.get())
                .unwrap_or(NonZeroU32::MIN),
            age: self.connection_age.and_then(|it| it.0).unwrap_or(DEFAULT_CONNECTION_AGE),
            sockets: usize::MAX,
        }
    }

    /// Returns the TLS files, or `None` if TLS is disabled.
    pub fn tls_files(&self) -> Option<TlsFiles> {
        Some(TlsFiles {
            cert: self.tls_cert.clone()?,
            key: self.tls_key.clone()?,
            ca: self.tls_ca.clone()?,
            client_ca: self.tls_client_ca.clone(),
        })
    }

    /// Loads the TLS files and the access file that the configuration names.
    pub fn load_security_files(&self) -> anyhow::Result<(Option<Tls>, Access)> {
        let tls = self.tls_files().map(Tls::load).transpose()?;
        let access = self.access.as_deref().map(|file| Access::load(file, tls.is_some()));
        Ok((tls, access.transpose()?.unwrap_or_default()))
    }
}

fn read_config_file(path: &Path) -> Result<Flags, ConfigError> {
    let text =
        std::fs::read_to_string(path).map_err(|error| ConfigError::Read(path.to_owned(), error))?;
    toml::from_str(&text).map_err(|error| ConfigError::Parse(path.to_owned(), error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use test_support::documented_commands;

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
        assert_eq!(config.listen.0.port(), 9001);
        assert_eq!(config.cache_mib.bytes(), 7 << 20);
        assert_eq!(config.data_dir, Path::new("kvd-data"));
    }

    #[test]
    fn invalid_value_error_includes_location_and_allowed_range() {
        for (text, expected) in [
            ("\nlisten = \"here\"\n", &["kvd.toml", "line 2", "listen", "expected IP:PORT"][..]),
            ("listne = 1\n", &["line 1", "listne", "listen"]),
            ("cache_mib = 0\n", &["line 1", "cache_mib = 0", "must be between 1 and 1048576"]),
            ("scrub_every = \"soon\"\n", &["line 1", "invalid duration \"soon\""]),
            (
                "scrub_mib_per_second = 0\n",
                &["line 1", "scrub_mib_per_second = 0", "must be between 1 and 65536"],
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
            allow_anonymous: Some(true),
            ..open
        };
        assert!(Config::resolve(tls.clone()).unwrap().tls_files().is_some());
        assert!(resolve_error(Flags { tls_ca: None, ..tls }).contains("all of"));
        let access = Some("a.toml".into());
        let local = Flags { access, insecure: Some(true), ..Default::default() };
        assert!(Config::resolve(local.clone()).is_ok());
        assert!(resolve_error(Flags { insecure: None, ..local.clone() }).contains("--insecure"));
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
