//! Counts or estimates the number and size of a keyspace's live keys.

use crate::id::KeyspaceId;
use proto_base::token::Token;
use std::collections::BTreeMap;

/// A [`UsageTally`] may count an expired record for this fraction of its TTL, or for one second.
const EXPIRY_PRECISION: u64 = 1024;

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

/// One node's usage in some partitions of a keyspace.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct LocalUsage {
    /// The live keys in those partitions.
    pub usage: Usage,
    /// The fraction of the ring that those partitions cover.
    pub ring_fraction: f64,
}

impl LocalUsage {
    /// Returns the usage of a node that replicates `copies` of the keyspace's `partitions`. It is an
    /// estimate unless exactly `copies` partitions were measured.
    pub fn scale_to(self, copies: u32, partitions: u32) -> Usage {
        // Both fractions are exact, because their denominators are powers of two.
        let ring_fraction = f64::from(copies) / f64::from(partitions);
        if ring_fraction == self.ring_fraction {
            self.usage
        } else if copies == 0 {
            Usage::default()
        } else {
            self.usage.extrapolate(self.ring_fraction / ring_fraction)
        }
    }
}

/// Returns the size of one copy of a keyspace, or `None` if no node has measured any partition.
pub fn estimate_total_bytes(reports: impl IntoIterator<Item = LocalUsage>) -> Option<u64> {
    let reports = reports.into_iter().filter(|report| report.ring_fraction > 0.0);
    let parts = reports.map(|report| (report.usage.bytes as f64, report.ring_fraction));
    let (bytes, fraction) = parts.reduce(|sum, part| (sum.0 + part.0, sum.1 + part.1))?;
    Some((bytes / fraction).round() as u64)
}

/// One node's usage of the keyspaces whose records it counts.
#[derive(Default, Debug)]
pub struct CountedUsage {
    /// The keyspaces that have been counted completely.
    pub complete: BTreeMap<KeyspaceId, LocalUsage>,
    /// The keyspaces that are still being counted, for which the usage is a lower bound.
    pub partial: BTreeMap<KeyspaceId, LocalUsage>,
}

/// The size and expiry time of a record that is not a tombstone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordSize {
    /// The stored size of the key and the record.
    pub bytes: u64,
    /// The time at which the record's last value expires, in Unix milliseconds.
    pub expiry_ms: Option<u64>,
}

#[derive(Clone, Copy, Default, Debug)]
struct Totals {
    keys: u64,
    bytes: u64,
}

impl Totals {
    /// Subtracts as much of `amount` as possible, and leaves the remainder in `amount`.
    fn subtract(&mut self, amount: &mut Self) {
        let keys = self.keys.min(amount.keys);
        let bytes = self.bytes.min(amount.bytes);
        *self = Self { keys: self.keys - keys, bytes: self.bytes - bytes };
        *amount = Self { keys: amount.keys - keys, bytes: amount.bytes - bytes };
    }
}

/// A running count of live records, from which records drop out as they expire.
///
/// Expiring records are grouped into buckets whose width is a power of two in seconds. Distant
/// expiry times use wider buckets, so the number of buckets is logarithmic in the longest TTL.
#[derive(Clone, Default, Debug)]
pub struct UsageTally {
    permanent: Totals,
    /// The buckets, by the Unix time in seconds at which they end.
    expiring: BTreeMap<u64, Totals>,
}

impl UsageTally {
    /// Counts a record, unless it has already expired.
    pub fn add(&mut self, record: RecordSize, now_ms: u64) {
        let totals = match record.expiry_ms {
            None => &mut self.permanent,
            Some(expiry_ms) if expiry_ms <= now_ms => return,
            Some(expiry_ms) => {
                let width = ((expiry_ms - now_ms) / 1000 / EXPIRY_PRECISION).max(1);
                self.expiring.entry(bucket_end(expiry_ms, width.ilog2())).or_default()
            }
        };
        totals.keys += 1;
        totals.bytes += record.bytes;
    }

    /// Removes a record that was added earlier.
    pub fn remove(&mut self, record: RecordSize, now_ms: u64) {
        let mut left = Totals { keys: 1, bytes: record.bytes };
        let Some(expiry_ms) = record.expiry_ms else { return self.permanent.subtract(&mut left) };
        if expiry_ms <= now_ms {
            return; // its bucket has ended, or will end soon
        }

        // The record's bucket is unknown. The candidates are nested, so taking from the narrowest
        // first always leaves enough in the wider ones for the records that remain.
        for width_bits in 0..u64::BITS - 1 {
            if let Some(bucket) = self.expiring.get_mut(&bucket_end(expiry_ms, width_bits)) {
                bucket.subtract(&mut left);
            }
            if left.keys == 0 && left.bytes == 0 {
                return;
            }
        }
    }

    /// Discards the buckets that have ended by `now_ms`, and returns the usage of the rest.
    pub fn advance_to(&mut self, now_ms: u64) -> Usage {
        self.expiring.retain(|end, bucket| *end > now_ms / 1000 && bucket.keys + bucket.bytes > 0);
        let expiring: u64 = self.expiring.values().map(|bucket| bucket.keys).sum();
        let expiring_bytes: u64 = self.expiring.values().map(|bucket| bucket.bytes).sum();
        Usage {
            keys: self.permanent.keys + expiring,
            expiring,
            bytes: self.permanent.bytes + expiring_bytes,
            is_estimate: expiring > 0,
        }
    }
}

/// Returns the end, in Unix seconds, of the bucket of 2^`width_bits` seconds that contains `expiry_ms`.
fn bucket_end(expiry_ms: u64, width_bits: u32) -> u64 {
    expiry_ms.div_ceil(1000).next_multiple_of(1 << width_bits)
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
    fn reports_are_weighted_by_the_partitions_that_they_cover() {
        let half = LocalUsage { usage: exact(50), ring_fraction: 0.5 };
        let quarter = LocalUsage { usage: exact(25), ring_fraction: 0.25 };
        assert_eq!(estimate_total_bytes([half, quarter]), Some(1000));
        assert_eq!(estimate_total_bytes([LocalUsage { ring_fraction: 0.0, ..half }]), None);
        assert_eq!(half.scale_to(128, 256), exact(50));
        assert_eq!(half.scale_to(192, 256), Usage { is_estimate: true, ..exact(75) });
    }

    #[test]
    fn tally_follows_overwrites_and_expiry_in_bounded_memory() {
        const DAY_MS: u64 = 86_400_000;
        let mut rng = test_support::rng::Rng::new(4);
        let (mut tally, mut now_ms) = (UsageTally::default(), 20_000 * DAY_MS);
        // Each key's record, and the time until which the tally may count it.
        let mut records = BTreeMap::new();
        let mut removed = Vec::new();
        for step in 0..40_000 {
            now_ms += rng.below_u64(20_000);
            let ttl_ms = 1 + rng.below_u64([60_000, DAY_MS, 30 * DAY_MS][step % 3]);
            let expiry_ms = (step % 7 > 0).then_some(now_ms + ttl_ms);
            let record = RecordSize { bytes: 1 << rng.below_u64(20), expiry_ms };
            let counted_until = expiry_ms.map_or(u64::MAX, |at| at + 1000 + ttl_ms / 1024);
            if let Some((old, until)) =
                records.insert(rng.below_u64(20_000), (record, counted_until))
            {
                tally.remove(old, now_ms);
                removed.extend(old.expiry_ms.map(|_| (old, until)));
            }
            tally.add(record, now_ms);
            if step % 100 > 0 {
                continue;
            }

            removed.retain(|(_, until)| *until > now_ms);
            let is_live = |record: &RecordSize| record.expiry_ms.is_none_or(|at| at > now_ms);
            let live = records.values().filter(|(record, _)| is_live(record));
            let live: u64 = live.map(|(record, _)| record.bytes).sum();
            let overdue = records.values().chain(&removed);
            let overdue = overdue.filter(|(record, until)| !is_live(record) && *until > now_ms);
            let overdue: u64 = overdue.map(|(record, _)| record.bytes).sum();
            let counted = tally.advance_to(now_ms).bytes;
            assert!(counted >= live && counted - live <= overdue + live / 1000, "step {step}");
            assert!(tally.expiring.len() < 13 * 1024);
        }
        let permanent = records.values().filter(|(record, _)| record.expiry_ms.is_none());
        assert_eq!(tally.advance_to(now_ms + 31 * DAY_MS).keys, permanent.count() as u64);
    }

    #[test]
    fn sample_is_scaled_by_the_owned_part_of_the_ring_that_it_covers() {
        let middle_of_partition_2 = Token(5 << 124);
        let fraction = fraction_through(&[0, 2, 5, 7], 3, middle_of_partition_2);
        assert_eq!(exact(15).extrapolate(fraction).keys, 40);
        assert_eq!(exact(15).extrapolate(fraction_through(&[], 3, Token(0))).keys, 15);
    }
}
