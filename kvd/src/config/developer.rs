//! The defaults of `--developer-mode`, for a node that shares a workstation's disk.

use super::{Config, ConfigError, Flags, read_config_file};
use kvd_storage::disk::Preallocation;

impl Flags {
    /// Returns whether `kvd dev` starts its nodes in developer mode. It does unless the environment
    /// or the configuration file disables the mode.
    pub(crate) fn allows_developer_mode(&self) -> Result<bool, ConfigError> {
        let file = self.config.as_deref().map(read_config_file).transpose()?.unwrap_or_default();
        Ok(self.developer_mode.or(file.developer_mode) != Some(false))
    }

    /// Applies the defaults of developer mode to the settings that are not configured explicitly.
    pub(super) fn with_developer_defaults(self) -> Self {
        Self {
            // A checkpoint of this size fits in the minimum disk reserve.
            write_buffer_mib: self.write_buffer_mib.or(4.try_into().ok()),
            // A workstation's disk can be 95% full and still have tens of gigabytes free.
            disk_warn_percent: self.disk_warn_percent.or(100.try_into().ok()),
            disk_full_percent: self.disk_full_percent.or(101.try_into().ok()),
            ..self
        }
    }
}

impl Config {
    /// Returns how much disk space the store allocates in advance.
    pub fn preallocation(&self) -> Preallocation {
        if self.developer_mode == Some(true) { Preallocation::Minimal } else { Preallocation::Full }
    }
}
