//! Sizes the pages of a scan so that they end near partition boundaries. This module performs no
//! I/O.
//!
//! A page is routed to a replica of the partition in which it starts, so it should not extend far
//! into the next one. Scanning by partition number would achieve that too, but would skip keys if
//! the partitions were split during the scan, and would need a request for every empty partition.

use crate::ring::{Placement, cursor_token};

/// Partitions with fewer keys than this do not justify a request of their own.
const PARTITION_KEYS_MIN: f64 = 128.0;

/// Estimates the density of keys on the ring from the pages of one scan.
#[derive(Clone, Copy, Debug, Default)]
pub struct PageSizer {
    keys: u64,
}

impl PageSizer {
    /// Records a page of `keys` keys.
    pub fn record(&mut self, keys: usize) {
        self.keys += keys as u64;
    }

    /// Returns the limit, at most `limit_max`, for the page at `cursor` in a scan of the whole ring.
    pub fn limit(
        &self,
        placement: &Placement,
        prefix: &[u8],
        cursor: &[u8],
        limit_max: u32,
    ) -> u32 {
        match placement.group(prefix) {
            Some(_) => limit_max,
            None => self.estimate(placement.partition_bits(), cursor).min(limit_max),
        }
    }

    fn estimate(&self, partition_bits: u32, cursor: &[u8]) -> u32 {
        let position = cursor_token(cursor).0 as f64 / f64::from(128 - partition_bits).exp2();
        let partition_keys = self.keys as f64 / position;
        if position == 0.0 || partition_keys < PARTITION_KEYS_MIN {
            return u32::MAX;
        }
        let remaining = partition_keys * (1.0 - position.fract());
        // Two standard deviations make it unlikely that the partition needs another page.
        (remaining + 2.0 * remaining.sqrt()) as u32 + 8
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::token::Token;

    /// Scans `count` keys in 16 partitions. Returns the number of pages, and the number of keys
    /// outside the partition in which their page started.
    fn simulate_scan(count: usize) -> (usize, usize) {
        let mut tokens = Vec::from_iter((0..count).map(|it| Token::of(&it.to_be_bytes())));
        tokens.sort_unstable();
        let (mut sizer, mut cursor, mut rest) = (PageSizer::default(), Token(0), &tokens[..]);
        let (mut pages, mut remote) = (0, 0);
        while !rest.is_empty() {
            let limit = sizer.estimate(4, &cursor.to_bytes()).min(1024) as usize;
            let page = rest.split_off(..limit.min(rest.len())).unwrap();
            remote += page.iter().filter(|it| it.partition(4) != cursor.partition(4)).count();
            sizer.record(page.len());
            (cursor, pages) = (page[page.len() - 1], pages + 1);
        }
        (pages, remote)
    }

    #[test]
    fn pages_of_a_dense_keyspace_stay_within_their_partition() {
        let (pages, remote) = simulate_scan(12_000);
        assert!(pages <= 20 && remote < 12_000 / 8, "{pages} pages, {remote} remote keys");
    }

    #[test]
    fn sparse_keyspace_is_read_in_full_pages() {
        assert_eq!(simulate_scan(1_500).0, 2);
    }
}
