//! Decides whether a node is in a crash loop.
//!
//! A node that restarts quickly is up in almost every sample, so the failure detector does not reveal
//! that it keeps crashing. The node therefore remembers its own restarts.

use std::time::Duration;

/// The number of consecutive crashes that make a loop.
const LOOP_CRASHES: usize = 3;

/// The longest interval between the crashes of a loop. Kubernetes delays a restart by up to five minutes.
const INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The minimum uptime after which a loop has ended.
const STABLE_UPTIME_MIN: Duration = Duration::from_secs(10);

/// The times of a node's latest restarts after a crash, in Unix milliseconds, oldest first.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CrashHistory(Vec<u64>);

impl CrashHistory {
    /// Decodes the result of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Self {
        Self(bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect())
    }

    /// Encodes the history for storage.
    pub fn encode(&self) -> Vec<u8> {
        self.0.iter().flat_map(|at_ms| at_ms.to_be_bytes()).collect()
    }

    /// Returns the history after a restart at `now_ms` that follows a crash.
    pub fn with_crash(mut self, now_ms: u64) -> Self {
        self.0.push(now_ms);
        self.0.drain(..self.0.len().saturating_sub(LOOP_CRASHES));
        self
    }

    /// Returns whether the node is in a crash loop. A loop has ended once the node has stayed up for
    /// twice the longest interval between its crashes.
    pub fn is_looping(&self, uptime: Duration) -> bool {
        let longest = self.0.windows(2).map(|pair| pair[0].abs_diff(pair[1])).max();
        let longest = Duration::from_millis(longest.unwrap_or(0));
        self.0.len() >= LOOP_CRASHES
            && longest <= INTERVAL_MAX
            && uptime < STABLE_UPTIME_MIN.max(2 * longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_looping(crashes_s: &[u64], uptime_s: u64) -> bool {
        let history = crashes_s.iter().fold(CrashHistory::default(), |history, at_s| {
            CrashHistory::decode(&history.with_crash(at_s * 1000).encode())
        });
        history.is_looping(Duration::from_secs(uptime_s))
    }

    #[test]
    fn only_frequent_crashes_are_a_loop() {
        assert!(!is_looping(&[0], 0) && !is_looping(&[0, 2], 0));
        assert!(!is_looping(&[0, 86_400, 86_402], 0));
        assert!(is_looping(&[0, 86_400, 86_402, 86_404], 0));
    }

    #[test]
    fn slower_loop_needs_a_longer_uptime_to_end() {
        assert!(is_looping(&[0, 2, 4], 9) && !is_looping(&[0, 2, 4], 10));
        assert!(is_looping(&[0, 300, 600], 599) && !is_looping(&[0, 300, 600], 600));
    }
}
