//! The format of the TOML configuration file.

use super::error::ConfigError;
use super::values::{AdvertisedAddress, Interval, ListenAddress};
use kvd_net::listener::browser::{AllowedHosts, AllowedOrigins};
use kvd_runtime::stderr::LogFormat;
use serde::Deserialize;
use serde::de::{self, Deserializer};
use std::path::{Path, PathBuf};

/// The contents of a configuration file. The keys match the fields of [`super::Flags`].
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ConfigFile {
    pub(super) listen: Option<ListenAddress>,
    pub(super) advertise: Option<AdvertisedAddress>,
    pub(super) metrics_listen: Option<ListenAddress>,
    pub(super) redis_listen: Option<ListenAddress>,
    pub(super) rejoin_timeout: Option<Interval>,
    pub(super) data_dir: Option<PathBuf>,
    #[serde(default, deserialize_with = "deserialize_cache_mib")]
    pub(super) cache_mib: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_write_buffer_mib")]
    pub(super) write_buffer_mib: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_hint_mib")]
    pub(super) hint_mib: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_hint_total_mib")]
    pub(super) hint_total_mib: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_disk_warn_percent")]
    pub(super) disk_warn_percent: Option<u8>,
    #[serde(default, deserialize_with = "deserialize_disk_full_percent")]
    pub(super) disk_full_percent: Option<u8>,
    pub(super) scrub_every: Option<Interval>,
    #[serde(default, deserialize_with = "deserialize_scrub_mib_per_second")]
    pub(super) scrub_mib_per_second: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_transfer_mib_per_second")]
    pub(super) transfer_mib_per_second: Option<u32>,
    pub(super) repair_every: Option<Interval>,
    pub(super) gc_after: Option<Interval>,
    pub(super) protocol_level_max: Option<u32>,
    pub(super) tls_cert: Option<PathBuf>,
    pub(super) tls_key: Option<PathBuf>,
    pub(super) tls_ca: Option<PathBuf>,
    pub(super) tls_client_ca: Option<PathBuf>,
    pub(super) access: Option<PathBuf>,
    pub(super) insecure: Option<bool>,
    pub(super) allowed_origins: Option<AllowedOrigins>,
    pub(super) allowed_hosts: Option<AllowedHosts>,
    pub(super) connection_age: Option<Interval>,
    #[serde(default, deserialize_with = "deserialize_connections_max")]
    pub(super) connections_max: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_connections_per_address_max")]
    pub(super) connections_per_address_max: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_connects_per_second_max")]
    pub(super) connects_per_second_max: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_client_mib")]
    pub(super) client_mib: Option<u32>,
    #[serde(default, deserialize_with = "deserialize_watchers_max")]
    pub(super) watchers_max: Option<u32>,
    pub(super) log: Option<String>,
    pub(super) log_format: Option<LogFormat>,
    #[serde(default, deserialize_with = "deserialize_log_slow_ms")]
    pub(super) log_slow_ms: Option<u32>,
}

pub(super) fn read_config_file(path: &Path) -> Result<ConfigFile, ConfigError> {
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
