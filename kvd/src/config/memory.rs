//! Default memory budgets for a node whose memory is limited, for example by a container.

use super::{Config, ConfigFile};

const MIB: u64 = 1 << 20;

/// The baseline memory overhead of a node in bytes, in addition to its configured memory budgets.
const BASE_BYTES: u64 = 64 * MIB;

impl ConfigFile {
    /// Scales down the default memory budgets if they would not fit within the process's memory
    /// limit, `limit_bytes`. Explicitly configured budgets are not changed.
    pub(super) fn with_memory_limit(self, limit_bytes: Option<u64>) -> Self {
        let Some(limit_bytes) = limit_bytes else { return self };
        let share = |divisor: u64, min_mib: u64, default_mib: u64| {
            let mib = (limit_bytes / divisor / MIB).max(min_mib);
            u32::try_from(mib).ok().filter(|_| mib < default_mib)
        };
        Self {
            cache_mib: self.cache_mib.or(share(4, 16, 256)),
            client_mib: self.client_mib.or(share(4, 64, 256)),
            write_buffer_mib: self.write_buffer_mib.or(share(32, 4, 32)),
            ..self
        }
    }
}

impl Config {
    /// Returns the memory budget for the objects that requests read, in bytes.
    pub fn read_bytes(&self) -> usize {
        self.client_bytes / 2
    }

    /// Returns the estimated peak memory use of a node with this configuration, in bytes.
    pub fn estimate_peak_memory_bytes(&self) -> u64 {
        let request_bytes = self.client_bytes + self.read_bytes();
        (self.cache_bytes + 4 * self.write_buffer_bytes + request_bytes) as u64 + BASE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_budgets_fit_memory_limit_and_explicit_ones_are_kept() {
        for limit in [256, 512, 1024, 4096] {
            let file = ConfigFile::default().with_memory_limit(Some(limit * MIB));
            let flags = crate::config::Flags {
                cache_mib: file.cache_mib,
                client_mib: file.client_mib,
                write_buffer_mib: file.write_buffer_mib,
                ..Default::default()
            };
            let config = Config::resolve(flags).unwrap();
            assert!(
                config.estimate_peak_memory_bytes() <= limit * MIB,
                "{limit}: {}",
                config.estimate_peak_memory_bytes()
            );
        }
        let explicit = ConfigFile { cache_mib: Some(900), ..ConfigFile::default() }
            .with_memory_limit(Some(512 * MIB));
        assert_eq!(explicit.cache_mib, Some(900));
        assert_eq!(ConfigFile::default().with_memory_limit(Some(1 << 40)).cache_mib, None);
    }
}
