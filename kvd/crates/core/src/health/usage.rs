//! Estimates the number and size of a keyspace's live keys from samples of its replicas.

use proto_base::token::Token;

/// The number and stored size of live keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// The number of keys that are neither deleted nor expired.
    pub keys: u64,
    /// The number of those keys that have a TTL.
    pub expiring: u64,
    /// The stored size of the live keys, in bytes.
    pub bytes: u64,
    /// Whether the figures may be inexact.
    pub is_estimate: bool,
}

impl Usage {
    /// Extrapolates from a sample that covers `fraction` of the data.
    pub fn extrapolate(self, fraction: f64) -> Self {
        let scale = |count: u64| match fraction > 0.0 {
            true => (count as f64 / fraction).round() as u64,
            false => count,
        };
        Self {
            keys: scale(self.keys),
            expiring: scale(self.expiring),
            bytes: scale(self.bytes),
            is_estimate: true,
        }
    }

    /// Combines the nodes' reports into the usage of one copy of the keyspace. Each report is paired
    /// with the number of partitions that its node replicates. Returns `None` if no replica reported.
    pub fn combine(reports: &[(Self, u32)], partitions: u32, n: u8) -> Option<Self> {
        let replicas = reports.iter().filter(|(_, copies)| *copies > 0);
        let copies: u64 = replicas.clone().map(|(_, copies)| u64::from(*copies)).sum();
        let mut full_copies = replicas.clone().filter(|(_, copies)| *copies == partitions);
        let first_full_copy = full_copies.next().map(|(usage, _)| usage.keys);
        let is_consistent = full_copies.all(|(usage, _)| Some(usage.keys) == first_full_copy);
        let sum = replicas.map(|(usage, _)| *usage).reduce(|sum, usage| Self {
            keys: sum.keys.saturating_add(usage.keys),
            expiring: sum.expiring.saturating_add(usage.expiring),
            bytes: sum.bytes.saturating_add(usage.bytes),
            is_estimate: sum.is_estimate || usage.is_estimate,
        })?;
        let is_complete = copies == u64::from(partitions) * u64::from(n);
        let is_estimate =
            sum.is_estimate || !(is_complete && is_consistent && sum.keys.is_multiple_of(n.into()));
        Some(Self { is_estimate, ..sum.extrapolate(copies as f64 / f64::from(partitions)) })
    }
}

/// Returns the fraction of the partitions in `owned` that lies at or before the token `through`, on
/// a ring with 2^`bits` partitions.
pub fn fraction_through(owned: &[u32], bits: u32, through: Token) -> f64 {
    let position = through.0 as f64 / u128::MAX as f64 * f64::from(1_u32 << bits);
    let covered = owned.iter().map(|partition| (position - f64::from(*partition)).clamp(0.0, 1.0));
    covered.sum::<f64>() / owned.len().max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exact(keys: u64) -> Usage {
        Usage { keys, bytes: 10 * keys, is_estimate: false, expiring: 0 }
    }

    #[test]
    fn usage_is_exact_only_if_all_replicas_report_and_agree() {
        let combine = |reports: &[(Usage, u32)]| Usage::combine(reports, 256, 3);
        let estimate = |keys| Some(Usage { is_estimate: true, ..exact(keys) });
        assert_eq!(combine(&[(exact(75), 192); 4]), Some(exact(100)));
        assert_eq!(combine(&[(exact(75), 192); 3]), estimate(100));
        let lagging = combine(&[(exact(9), 256), (exact(9), 256), (exact(6), 256)]);
        assert_eq!(lagging, estimate(8));
        assert_eq!(combine(&[(exact(5), 0)]), None);
    }

    #[test]
    fn sample_is_scaled_by_the_owned_part_of_the_ring_that_it_covers() {
        let middle_of_partition_2 = Token(5 << 124);
        let fraction = fraction_through(&[0, 2, 5, 7], 3, middle_of_partition_2);
        assert_eq!(exact(15).extrapolate(fraction).keys, 40);
        assert_eq!(exact(15).extrapolate(fraction_through(&[], 3, Token(0))).keys, 15);
    }
}
