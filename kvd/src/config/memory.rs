//! Default memory budgets for a node whose memory is limited, for example by a container.

use super::{Config, File};

const MIB: u64 = 1 << 20;

/// Memory that a node uses in addition to its configured budgets.
const BASE_BYTES: u64 = 64 * MIB;

impl File {
    /// Fills in unset memory budgets with reduced defaults if the memory limit is too low for the
    /// normal defaults.
    pub(super) fn within(self, limit_bytes: Option<u64>) -> Self {
        let Some(limit_bytes) = limit_bytes else { return self };
        let share = |part: u64, least: u64, usual: u64| {
            let mib = (limit_bytes / part / MIB).max(least);
            u32::try_from(mib).ok().filter(|_| mib < usual)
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
    /// Returns the estimated peak memory use of a node with this configuration, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        (self.cache_bytes + 4 * self.write_buffer_bytes + self.client_bytes) as u64 + BASE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_fits_unless_it_is_told_to_take_more() {
        for limit in [256, 512, 1024, 4096] {
            let file = File::default().within(Some(limit * MIB));
            let flags = crate::config::Flags {
                cache_mib: file.cache_mib,
                client_mib: file.client_mib,
                write_buffer_mib: file.write_buffer_mib,
                ..Default::default()
            };
            let config = Config::resolve(flags).unwrap();
            assert!(config.memory_bytes() <= limit * MIB, "{limit}: {}", config.memory_bytes());
        }
        let told = File { cache_mib: Some(900), ..File::default() }.within(Some(512 * MIB));
        assert_eq!(told.cache_mib, Some(900));
        assert_eq!(File::default().within(Some(1 << 40)).cache_mib, None);
    }
}
