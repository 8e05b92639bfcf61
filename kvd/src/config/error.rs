//! Configuration errors.

use kvd_core::membership::feature::Level;
use std::path::PathBuf;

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
