//! The defaults of `--developer-mode`, for a node that shares a workstation's disk.

use super::{Config, Flags};
use kvd_storage::disk::Preallocation;

impl Flags {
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
