//! Decides how many consecutive partitions a scan reads concurrently.

/// The maximum number of partitions that one scan reads concurrently.
const PARTITIONS_MAX: usize = 64;

/// The maximum total size of the replica responses that one scan prefetches. A partition that
/// exceeds its equal share is read again when the scan reaches it.
const PREFETCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The smallest cluster in which scans prefetch. In a smaller cluster, each replica stores so much
/// of the ring that its reports of empty ranges skip most of what a prefetch would request.
const MEMBERS_MIN: usize = 9;

/// The prefetch window of one scan page. It starts at one partition, and doubles for as long as the
/// partitions are too small to fill the page.
#[derive(Clone, Copy, Debug)]
pub struct PrefetchWindow {
    size_max: usize,
    /// The number of partitions that the previous window read in full.
    previous: usize,
    /// The number of partitions that all windows have read in full.
    partitions: usize,
    /// The total size of the replica responses for those partitions.
    bytes: usize,
}

impl PrefetchWindow {
    /// Creates the window for a cluster of the given size. It never exceeds one partition per
    /// member, so that each member serves only a few reads at a time.
    pub fn new(members: usize) -> Self {
        let size_max = if members < MEMBERS_MIN { 1 } else { members.min(PARTITIONS_MAX) };
        Self { size_max, previous: 0, partitions: 0, bytes: 0 }
    }

    /// Records how many partitions a window read in full, and the size of their responses.
    pub fn record(&mut self, partitions: usize, bytes: usize) {
        self.previous = partitions;
        self.partitions += partitions;
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Returns the number of partitions to read next, for a page that contains `found` keys and has
    /// capacity for `remaining` more.
    pub fn size(&self, found: usize, remaining: usize) -> usize {
        let extrapolate = |available: usize, used: usize| {
            available.saturating_mul(self.partitions).checked_div(used).unwrap_or(usize::MAX)
        };
        // Leave space for partitions that are four times as large as the average.
        let by_memory = extrapolate(PREFETCH_BYTES_MAX / 4, self.bytes);
        let by_keys = extrapolate(remaining, found);
        (2 * self.previous).min(by_keys).min(by_memory).clamp(1, self.size_max)
    }
}

/// Returns the size limit of each prefetched response in a window of `size` partitions.
pub fn compute_response_limit(size: usize, r: u8) -> u32 {
    (PREFETCH_BYTES_MAX / (size * usize::from(r)).max(1)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first window sizes for a page of 256 keys, given the contents of each partition.
    fn simulate(members: usize, keys: usize, bytes: usize) -> Vec<usize> {
        let (mut window, mut found, mut sizes) = (PrefetchWindow::new(members), 0, Vec::new());
        while found < 256 && sizes.len() < 8 {
            let size = window.size(found, 256 - found);
            window.record(size, size * bytes);
            found += size * keys;
            sizes.push(size);
        }
        sizes
    }

    #[test]
    fn window_doubles_up_to_a_limit_that_depends_on_the_cluster_size() {
        assert_eq!(simulate(1000, 0, 0), [1, 2, 4, 8, 16, 32, 64, 64]);
        assert_eq!(simulate(12, 1, 100), [1, 2, 4, 8, 12, 12, 12, 12]);
        assert_eq!(simulate(5, 0, 0), [1; 8]);
    }

    #[test]
    fn window_covers_only_what_fits_in_the_page_and_in_memory() {
        assert_eq!(simulate(1000, 100, 100), [1, 1, 1]);
        assert_eq!(simulate(1000, 25, 100), [1, 2, 4, 3, 1]);
        assert_eq!(simulate(1000, 1, 1 << 20), [1; 8]);
    }

    #[test]
    fn window_resets_after_a_partial_read() {
        let mut window = PrefetchWindow::new(1000);
        window.record(64, 0);
        window.record(0, 0);
        assert_eq!(window.size(0, 256), 1);
    }
}
