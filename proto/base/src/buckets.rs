//! The bucket layout of a latency histogram. Each power-of-two range is divided into four buckets.

/// Number of buckets. The last bucket holds all latencies of about 67 s or more.
pub const BUCKETS: usize = 104;

/// Returns the index of the bucket for a latency of `micros` microseconds.
pub fn bucket(micros: u64) -> usize {
    if micros < 4 {
        return micros as usize;
    }
    let octave = micros.ilog2() as usize;
    let quarter = (micros >> (octave - 2)) as usize & 3;
    ((octave - 1) * 4 + quarter).min(BUCKETS - 1)
}

/// Returns the smallest latency, in microseconds, that falls in bucket `index`.
pub fn lower_bound(index: usize) -> u64 {
    if index < 4 {
        return index as u64;
    }
    let (octave, quarter) = (index / 4 + 1, index as u64 % 4);
    (4 + quarter) << (octave - 2)
}
