//! Default memory budgets for a node whose memory is limited, for example by a container.

use super::Bounded;
use super::{Config, Flags};

const MIB: u64 = 1 << 20;

/// The baseline memory overhead of a node in bytes, in addition to its configured memory budgets.
const BASE_BYTES: u64 = 64 * MIB;

impl Flags {
    /// Scales down the default memory budgets if they would not fit within the process's memory
    /// limit, `limit_bytes`. Explicitly configured budgets are not changed.
    pub(super) fn with_memory_limit(self, limit_bytes: Option<u64>) -> Self {
        let Some(limit_bytes) = limit_bytes else { return self };
        let defaults = Config::merge(Self::default(), Self::default());
        Self {
            cache_mib: self.cache_mib.or(reduce(defaults.cache_mib, limit_bytes / 4, 16)),
            client_mib: self.client_mib.or(reduce(defaults.client_mib, limit_bytes / 4, 64)),
            write_buffer_mib: self.write_buffer_mib.or(reduce(
                defaults.write_buffer_mib,
                limit_bytes / 32,
                4,
            )),
            ..self
        }
    }
}

/// Returns the budget that fits `available_bytes`, if it is less than the default.
fn reduce<const MIN: u32, const MAX: u32>(
    default: Bounded<MIN, MAX>,
    available_bytes: u64,
    min_mib: u32,
) -> Option<Bounded<MIN, MAX>> {
    let mib = u32::try_from(available_bytes / MIB).ok()?.max(min_mib);
    mib.try_into().ok().filter(|_| mib < default.get())
}

impl Config {
    /// Returns the memory budget for the objects that requests read, in bytes.
    pub fn read_bytes(&self) -> usize {
        self.client_mib.bytes() as usize / 2
    }

    /// Returns the estimated peak memory use of a node with this configuration, in bytes.
    pub fn estimate_peak_memory_bytes(&self) -> u64 {
        let request_bytes = self.client_mib.bytes() + self.read_bytes() as u64;
        self.cache_mib.bytes() + 4 * self.write_buffer_mib.bytes() + request_bytes + BASE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_budgets_fit_memory_limit_and_explicit_ones_are_kept() {
        for limit in [256, 512, 1024, 4096] {
            let file = Flags::default().with_memory_limit(Some(limit * MIB));
            let config = Config::resolve(file).unwrap();
            assert!(
                config.estimate_peak_memory_bytes() <= limit * MIB,
                "{limit}: {}",
                config.estimate_peak_memory_bytes()
            );
        }
        let explicit = Flags { cache_mib: "900".parse().ok(), ..Flags::default() }
            .with_memory_limit(Some(512 * MIB));
        assert_eq!(explicit.cache_mib.map(Bounded::get), Some(900));
        assert_eq!(Flags::default().with_memory_limit(Some(1 << 40)).cache_mib, None);
    }
}
