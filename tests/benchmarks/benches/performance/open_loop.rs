//! A load whose requests start on a fixed schedule. Latency is measured from the scheduled time, so a
//! slow request cannot hide the ones that it delays.

use crate::measure::quantile_ms;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The interval between the requests of one client.
pub(crate) const INTERVAL: Duration = Duration::from_millis(10);

/// The maximum number of requests in flight for one client.
const WORKERS: usize = 32;

/// The measured requests.
#[derive(Default)]
pub(crate) struct Latencies {
    sorted_us: Vec<u64>,
    pub(crate) failures: usize,
}

impl Latencies {
    pub(crate) fn quantile_ms(&self, quantile: f64) -> f64 {
        quantile_ms(&self.sorted_us, quantile)
    }

    /// Adds the requests of another round.
    pub(crate) fn extend(&mut self, round: Self) {
        self.sorted_us.extend(round.sorted_us);
        self.sorted_us.sort_unstable();
        self.failures += round.failures;
    }
}

/// Collects the latency of each request, and whether it succeeded.
impl FromIterator<(Duration, bool)> for Latencies {
    fn from_iter<T: IntoIterator<Item = (Duration, bool)>>(requests: T) -> Self {
        let mut all = Self::default();
        for (latency, is_ok) in requests {
            all.sorted_us.push(latency.as_micros() as u64);
            all.failures += usize::from(!is_ok);
        }
        all.sorted_us.sort_unstable();
        all
    }
}

/// The duration of a load. Only the requests after the warm-up are measured.
#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    pub(crate) warm_up: Duration,
    pub(crate) measured: Duration,
}

impl Schedule {
    /// Runs one client. Each worker calls `connect` for a function that sends the request with a given
    /// number, and returns whether it succeeded.
    pub(crate) fn run<F: FnMut(u32) -> bool>(self, connect: impl Fn() -> F + Sync) -> Latencies {
        let (next, started) = (AtomicU32::new(0), Instant::now());
        let work = || {
            let (mut send, mut requests) = (connect(), Vec::new());
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let offset = INTERVAL * number;
                if offset >= self.warm_up + self.measured {
                    return requests;
                }
                std::thread::sleep(offset.saturating_sub(started.elapsed()));
                let is_ok = send(number);
                requests.extend(
                    (offset >= self.warm_up).then(|| ((started + offset).elapsed(), is_ok)),
                );
            }
        };
        std::thread::scope(|scope| {
            let workers = [(); WORKERS].map(|()| scope.spawn(work));
            workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
        })
    }
}
