//! Generates benchmark keys and values. Each value encodes the sequence number of the put that
//! wrote it, so that reads can be verified byte for byte.

use super::SizeRange;
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

/// Prefix of all keys that `bench` writes.
pub(super) const PREFIX: &str = "kvctl-bench/";

/// Size in bytes of the put sequence number that is stored at the start of each verifiable value.
pub(super) const NUMBER_BYTES: u32 = 4;

/// A deterministic generator of the keys and values of one benchmark run.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordGenerator {
    /// A random ID that distinguishes this benchmark run's keys from those of other runs.
    pub run: u32,
    pub sizes: SizeRange,
}

impl RecordGenerator {
    /// Returns the benchmark key with the given index.
    pub(super) fn key(&self, number: u64) -> Bytes {
        format!("{}{number:010}", self.prefix()).into()
    }

    /// Returns the prefix shared by all keys of this benchmark run.
    pub(super) fn prefix(&self) -> String {
        format!("{PREFIX}{:08x}/", self.run)
    }

    /// Returns the 16-byte request ID of a put. Each client has its own prefix, because a linearizable
    /// key rejects a put that arrives after a later one with the same prefix.
    pub(super) fn request_id(&self, client: usize, key: u64, put: u32) -> Bytes {
        [self.run, client as u32, key as u32, put].map(u32::to_be_bytes).concat().into()
    }

    /// Generates a deterministic, incompressible value from a key index and a put sequence number.
    pub(super) fn generate_value(&self, key: u64, put: u32) -> Bytes {
        let seed = u64::from(self.run) << 32 ^ u64::from(put);
        let mut rng = SmallRng::seed_from_u64(SmallRng::seed_from_u64(seed).next_u64() ^ key);
        let length = rng.random_range(self.sizes.min..=self.sizes.max) as usize;
        let mut value = vec![0; length];
        rng.fill_bytes(&mut value);
        value.iter_mut().zip(put.to_le_bytes()).for_each(|(byte, number)| *byte = number);
        value.into()
    }

    /// Returns the sequence number of the put that wrote `value` to `key`, or `None` if this
    /// benchmark run never wrote that value to the key.
    pub(super) fn identify_put(&self, key: u64, value: &[u8]) -> Option<u32> {
        let (number, _) = value.split_first_chunk()?;
        let put = u32::from_le_bytes(*number);
        (self.generate_value(key, put) == value).then_some(put)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn value_identifies_its_put_unless_corrupt(
            run: u32,
            key in 0_u64..1000,
            put: u32,
            least in NUMBER_BYTES + 1..40,
            more in 0_u32..40,
            at: prop::sample::Index,
        ) {
            let records = RecordGenerator { run, sizes: SizeRange { min: least, max: least + more } };
            let value = records.generate_value(key, put);
            prop_assert!((least..=least + more).contains(&(value.len() as u32)));
            prop_assert_eq!(records.identify_put(key, &value), Some(put));
            let mut damaged = value.to_vec();
            damaged[at.index(value.len())] ^= 1;
            prop_assert_eq!(records.identify_put(key, &damaged), None);
            prop_assert_eq!(records.identify_put(key, &value[..value.len() - 1]), None);
            prop_assert_eq!(records.identify_put(key, &[]), None);
        }
    }

    #[test]
    fn value_may_be_shorter_than_the_put_number_prefix() {
        let records = RecordGenerator { run: 1, sizes: SizeRange { min: 1, max: 1 } };
        assert_eq!(records.generate_value(5, 6).len(), 1);
        assert_eq!(records.key(5), "kvctl-bench/00000001/0000000005");
    }
}
