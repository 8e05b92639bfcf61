//! Limits the connection rate per address with the generic cell rate algorithm (GCRA, ITU-T I.371),
//! which stores one timestamp per address.
//!
//! A connection costs CPU time even if it carries no request: 90 µs, or 220 µs if the client opens
//! streams and immediately resets them. A client that connects in a loop could therefore monopolize
//! a node.
//!
//! Connections over the limit are delayed rather than rejected, so a script that runs `kvctl` in a
//! loop keeps working at the allowed rate. Delaying also slows an attacker more than rejecting
//! would, because a rejected client can reconnect immediately. In a three-node cluster on two
//! cores, eight clients connecting in a loop consume 0.7 cores with the limit and 1.2 cores without
//! it.

use kvd_runtime::sync::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::time::Duration;
use tokio::time::Instant;

/// Upper bound on how long the rate limiter delays a new connection, regardless of the configured
/// rate.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Maximum number of tracked addresses. Beyond this number the limiter resets, because rejecting
/// new addresses would lock out well-behaved clients.
const ADDRESSES_MAX: usize = 65_536;

/// A per-address connection rate limiter.
pub struct ConnectRateLimiter {
    interval: Duration,
    /// The burst allowance as a duration: the burst size divided by the sustained connection rate.
    burst: Duration,
    /// The maximum delay. A connection that would have to wait longer is rejected.
    wait_max: Duration,
    /// The GCRA theoretical arrival time for each client address. An address whose arrival time has
    /// passed is treated as if it had no entry.
    arrival_times: Mutex<HashMap<IpAddr, Instant>>,
}

impl ConnectRateLimiter {
    /// Creates a limiter that allows each address `per_second` connections per second, plus a burst
    /// of `burst` connections after an idle period. Up to `waiting_max` further connections are
    /// delayed.
    pub fn new(per_second: NonZeroU32, burst: u32, waiting_max: u32) -> Self {
        let interval = Duration::from_secs(1) / per_second.get();
        let wait_max = WAIT_MAX.min(interval * waiting_max);
        Self { interval, burst: interval * burst, wait_max, arrival_times: Mutex::default() }
    }

    /// Records a connection from `address` at `now` and returns how long to delay it. If too many
    /// connections from that address are already delayed, returns `None` and does not record the
    /// connection.
    pub fn reserve(&self, address: IpAddr, now: Instant) -> Option<Duration> {
        let mut arrival_times = self.arrival_times.lock();
        let known = arrival_times.get(&address).copied();
        // Prune expired entries before the map would grow.
        if known.is_none() && arrival_times.len() == arrival_times.capacity() {
            arrival_times.retain(|_, at| *at > now);
        }
        if known.is_none() && arrival_times.len() >= ADDRESSES_MAX {
            arrival_times.clear();
        }
        let at = known.map_or(now, |at| now.max(at)) + self.interval;
        let wait = at.duration_since(now).saturating_sub(self.burst);
        if wait > self.wait_max {
            return None;
        }
        arrival_times.insert(address, at);
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn make_address(number: u32) -> IpAddr {
        std::net::Ipv4Addr::from(number).into()
    }

    #[test]
    fn burst_is_immediate_and_later_connections_are_delayed() {
        let (rate, start) =
            (ConnectRateLimiter::new(NonZeroU32::new(10).unwrap(), 3, 2), Instant::now());
        let connect = |address, after| rate.reserve(address, start + after);
        let waits: Vec<_> = (0..6).map(|_| connect(make_address(1), Duration::ZERO)).collect();
        let ms = |ms: u32| Some(ms * MS);
        assert_eq!(waits, [ms(0), ms(0), ms(0), ms(100), ms(200), None]);
        assert_eq!(
            connect(make_address(2), Duration::ZERO),
            ms(0),
            "other addresses are not delayed"
        );
        // The rejected connection was not counted, so the six admitted ones are paid off after 600
        // ms and the full burst is available again.
        assert_eq!(connect(make_address(1), 100 * MS), ms(200));
        let waits: Vec<_> = (0..4).map(|_| connect(make_address(1), 600 * MS)).collect();
        assert_eq!(waits, [ms(0), ms(0), ms(0), ms(100)]);
    }

    #[test]
    fn tracked_addresses_are_bounded() {
        let (rate, now) = (ConnectRateLimiter::new(NonZeroU32::MIN, 1, 1), Instant::now());
        for number in 0..=ADDRESSES_MAX as u32 {
            assert_eq!(rate.reserve(make_address(number), now), Some(Duration::ZERO));
        }
        assert!(rate.arrival_times.lock().len() <= ADDRESSES_MAX);
    }

    #[test]
    fn expired_addresses_are_pruned() {
        let (rate, start) =
            (ConnectRateLimiter::new(NonZeroU32::new(1000).unwrap(), 1, 1), Instant::now());
        for number in 0..100_000 {
            assert_eq!(
                rate.reserve(make_address(number), start + number * MS),
                Some(Duration::ZERO)
            );
        }
        assert!(rate.arrival_times.lock().capacity() < 100);
    }
}
