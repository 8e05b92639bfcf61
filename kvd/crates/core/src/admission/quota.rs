//! Divides a keyspace's rate limit among the nodes, without a central counter.
//!
//! Each node reports its demand in its heartbeats, and refills a token bucket at its max-min fair share
//! of the limit. The shares follow the load, so the limit also holds if one node gets all requests.

use std::time::Duration;

/// Demand below this many requests per second is reported as none.
const DEMAND_MIN: f64 = 0.01;

/// Returns the rate that a node may admit, given the `demands` of its peers. The `unobserved` other
/// nodes are assumed to have the median demand, because a hot key would distort the mean.
pub fn fair_share(rate_max: u32, mut demands: Vec<f64>, unobserved: usize) -> f64 {
    demands.sort_by(f64::total_cmp);
    let median = demands.len().saturating_sub(1) / 2;
    let mut claimants =
        if demands.is_empty() { 1.0 } else { (1 + demands.len() + unobserved) as f64 };
    let mut remaining = f64::from(rate_max);
    for (index, demand) in demands.into_iter().enumerate() {
        if demand >= remaining / claimants {
            break;
        }
        let nodes = if index == median { 1.0 + unobserved as f64 } else { 1.0 };
        remaining -= demand * nodes;
        claimants -= nodes;
    }
    remaining / claimants
}

/// A token bucket that holds one second of a node's share. Times are measured from any fixed instant.
#[derive(Debug)]
pub struct RateLimiter {
    share: f64,
    /// Negative after a batch that was larger than the balance.
    tokens: f64,
    refilled_at: Duration,
    interval: Interval,
    demand: f64,
}

/// The requests since the last call of [`RateLimiter::adjust`].
#[derive(Debug, Default)]
struct Interval {
    started_at: Duration,
    admitted: f64,
    has_rejected: bool,
}

impl RateLimiter {
    /// Creates a full bucket for a node that does not know of any other demand.
    pub fn new(rate_max: u32, now: Duration) -> Self {
        let (share, interval) =
            (rate_max.into(), Interval { started_at: now, ..Interval::default() });
        Self { share, tokens: share, refilled_at: now, interval, demand: 0.0 }
    }

    /// Admits a request for `keys` keys, or returns the time until the next token. A batch needs only
    /// one token and borrows the rest, because it may be larger than the bucket.
    pub fn admit(&mut self, keys: usize, now: Duration) -> Result<(), Duration> {
        self.refill(now);
        if self.tokens < 1.0 {
            self.interval.has_rejected = true;
            let wait = Duration::try_from_secs_f64((1.0 - self.tokens) / self.share);
            return Err(wait.unwrap_or(Duration::MAX));
        }
        self.tokens -= keys as f64;
        self.interval.admitted += keys as f64;
        Ok(())
    }

    /// Sets the node's share, and returns the demand to report. Call this about once per second.
    pub fn adjust(&mut self, share: f64, now: Duration) -> f64 {
        self.refill(now);
        let interval = std::mem::replace(
            &mut self.interval,
            Interval { started_at: now, ..Interval::default() },
        );
        let measured = match interval.has_rejected || self.tokens < 0.0 {
            // Clients back off after a rejection, so their attempts understate the demand.
            true => 2.0 * share,
            false => {
                interval.admitted / now.saturating_sub(interval.started_at).as_secs_f64().max(1.0)
            }
        };
        // Without the gradual decay, every node would admit the whole limit after each pause.
        (self.share, self.demand) = (share, measured.max(self.demand / 2.0));
        if self.demand < DEMAND_MIN { 0.0 } else { self.demand }
    }

    fn refill(&mut self, now: Duration) {
        let earned = self.share * now.saturating_sub(self.refilled_at).as_secs_f64();
        self.tokens = (self.tokens + earned).min(self.share.max(1.0));
        self.refilled_at = self.refilled_at.max(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers each node its rate of requests under a limit of 300/s, and returns the admitted key rates.
    fn admitted_rates(offered: &[u64], keys: usize) -> Vec<f64> {
        let mut nodes =
            Vec::from_iter(offered.iter().map(|_| RateLimiter::new(300, Duration::ZERO)));
        let (mut demands, mut admitted) = (vec![0.0; offered.len()], vec![0.0; offered.len()]);
        for ms in 0..305_000 {
            let (now, reported) = (Duration::from_millis(ms), demands.clone());
            for (index, node) in nodes.iter_mut().enumerate() {
                if ms % 1000 == 0 {
                    let others = [&reported[..index], &reported[index + 1..]].concat();
                    demands[index] = node.adjust(fair_share(300, others, 0), now);
                }
                if ms * offered[index] % 1000 < offered[index]
                    && node.admit(keys, now).is_ok()
                    && ms >= 5000
                {
                    admitted[index] += keys as f64 / 300.0;
                }
            }
        }
        admitted
    }

    #[test]
    fn limit_holds_for_any_distribution_of_the_load() {
        for (offered, keys, expected) in [
            ([1000, 0, 0], 1, [300.0, 0.0, 0.0]),
            ([1000, 500, 200], 1, [100.0; 3]),
            ([1000, 1000, 20], 1, [140.0, 140.0, 20.0]),
            ([250, 20, 20], 1, [250.0, 20.0, 20.0]),
            ([10, 10, 10], 1000, [100.0; 3]),
        ] {
            let rates = admitted_rates(&offered, keys);
            assert!(
                rates.iter().zip(expected).all(|(rate, it)| (rate - it).abs() <= it * 0.04),
                "{offered:?}: {rates:?}"
            );
        }
    }

    #[test]
    fn unobserved_nodes_have_the_median_demand() {
        assert_eq!(fair_share(1000, vec![50.0; 9], 90), 10.0);
        assert_eq!(fair_share(1000, vec![2.0; 9], 90), 802.0);
        assert_eq!(fair_share(900, vec![0.0, 0.0, 0.0, 900.0, 900.0], 94), 300.0);
        assert_eq!(fair_share(900, Vec::new(), 94), 900.0);
    }

    #[test]
    fn batch_is_repaid_before_the_next_request() {
        let mut limiter = RateLimiter::new(10, Duration::ZERO);
        assert_eq!(limiter.admit(29, Duration::ZERO), Ok(()));
        assert_eq!(limiter.admit(1, Duration::ZERO), Err(Duration::from_secs(2)));
        assert_eq!(limiter.admit(1, Duration::from_secs(2)), Ok(()));
    }
}
