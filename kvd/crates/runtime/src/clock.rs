//! The daemon's only source of time and randomness. Protocol logic does not call this module, and
//! instead receives times and random values as arguments.

use crate::platform;
use crate::simulation::Process;
use crate::wall_clock::WallClock;
use std::cell::RefCell;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{Instant, Sleep};

/// The number of random bytes fetched from the operating system per call. Buffering helps because a
/// request needs only a few bytes, and each system call takes microseconds.
const RANDOM_BUFFER_BYTES: usize = 512;

/// A buffer of random bytes, with a count of the bytes that have already been consumed.
struct RandomBuffer {
    bytes: [u8; RANDOM_BUFFER_BYTES],
    used: usize,
}

/// The time from which [`sleep_until_tick`] counts its periods.
static FIRST_TICK: LazyLock<Instant> = LazyLock::new(now);

/// How far [`unique_time_us`] may be ahead of the wall clock.
const UNIQUE_TIME_LEAD_MAX_US: u64 = 60_000_000;

static WALL_CLOCK: WallClock = WallClock::new();

thread_local! {
    static RANDOM_BUFFER: RefCell<RandomBuffer> =
        const { RefCell::new(RandomBuffer { bytes: [0; RANDOM_BUFFER_BYTES], used: RANDOM_BUFFER_BYTES }) };
}

/// Returns the wall-clock time in Unix milliseconds. Wall-clock time may be used only for display,
/// the counters in version vector dots, last-write-wins ordering and TTL expiry.
pub fn now_ms() -> u64 {
    now_us() / 1000
}

fn now_us() -> u64 {
    match with_wall_clock(|clock| clock.base_us.load(Ordering::Relaxed)) {
        0 => system_time().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64),
        base_us => base_us.saturating_add(monotonic_us()),
    }
}

/// Returns the wall-clock time in Unix microseconds. Each result exceeds all earlier ones in this
/// process, unless the clock has been set back by more than a minute.
pub fn unique_time_us() -> u64 {
    let now_us = now_us();
    let advance = |last_us| compute_unique_time(last_us, now_us);
    let previous = with_wall_clock(|clock| {
        clock
            .last_unique_us
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |last_us| Some(advance(last_us)))
    });
    previous.map_or(now_us, advance)
}

fn compute_unique_time(last_us: u64, now_us: u64) -> u64 {
    // Otherwise, time would stand still for as long as a faulty clock had been ahead.
    if last_us.saturating_sub(now_us) > UNIQUE_TIME_LEAD_MAX_US {
        return now_us;
    }
    now_us.max(last_us + 1)
}

/// Makes [`now_ms`] return the sum of `base_us` and [`monotonic_us`], so that it ignores steps of the
/// system clock. `None` makes it follow the system clock again.
pub fn set_wall_clock_base(base_us: Option<u64>) {
    with_wall_clock(|clock| clock.base_us.store(base_us.unwrap_or(0), Ordering::Relaxed));
}

fn with_wall_clock<T>(access: impl FnOnce(&WallClock) -> T) -> T {
    match Process::current() {
        None => access(&WALL_CLOCK),
        Some(process) => process.with_wall_clock(access),
    }
}

/// Returns the monotonic clock time in microseconds since an arbitrary origin.
pub fn monotonic_us() -> u64 {
    FIRST_TICK.elapsed().as_micros() as u64
}

/// Returns a counter that grows by the time that [`monotonic_us`] misses while the host is suspended,
/// if the operating system reports it. A virtual machine may not notice that its hypervisor paused it.
pub fn suspended_us() -> u64 {
    let uptime = platform::host_uptime().filter(|_| Process::current().is_none());
    uptime.map_or(0, |uptime| (uptime.as_micros() as u64).saturating_sub(monotonic_us()))
}

/// Returns the time of the operating system's clock, which can differ from [`now_ms`].
pub fn system_time() -> SystemTime {
    Process::current().map_or_else(SystemTime::now, |process| process.system_time())
}

/// Sleeps until the next multiple of `period` on a schedule that the whole process shares. Periodic
/// tasks that use this function wake up together, which matters because a thread wakeup costs more
/// than a typical periodic check.
pub fn sleep_until_tick(period: Duration) -> Sleep {
    tokio::time::sleep_until(next_tick(now(), period))
}

/// Returns the first multiple of `period` after `after` on the process's shared schedule.
pub fn next_tick(after: Instant, period: Duration) -> Instant {
    let elapsed = after.saturating_duration_since(*FIRST_TICK);
    after + period - Duration::from_nanos((elapsed.as_nanos() % period.as_nanos()) as u64)
}

/// Returns the monotonic clock time, for deadlines and latencies.
pub fn now() -> Instant {
    Instant::now()
}

/// Returns 64 random bits from the operating system.
pub fn random_u64() -> u64 {
    match Process::current() {
        None => u64::from_be_bytes(take_random_bytes()),
        Some(process) => process.random_u64(),
    }
}

/// Returns 128 random bits from the operating system.
pub fn random_u128() -> u128 {
    u128::from(random_u64()) << 64 | u128::from(random_u64())
}

fn take_random_bytes<const N: usize>() -> [u8; N] {
    RANDOM_BUFFER.with_borrow_mut(|buffer| {
        if buffer.used + N > RANDOM_BUFFER_BYTES {
            getrandom::fill(&mut buffer.bytes)
                .expect("failed to get random bytes from the operating system");
            buffer.used = 0;
        }
        let mut bytes = [0; N];
        bytes.copy_from_slice(&buffer.bytes[buffer.used..][..N]);
        buffer.used += N;
        bytes
    })
}

/// Returns a random duration of at most `max`.
pub fn jitter(max: Duration) -> Duration {
    Duration::from_millis(random_u64() % (max.as_millis() as u64 + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_time_increases_unless_the_clock_is_set_far_back() {
        const NOW_US: u64 = 1 << 50;
        assert_eq!(compute_unique_time(NOW_US - 5, NOW_US), NOW_US);
        assert_eq!(compute_unique_time(NOW_US, NOW_US), NOW_US + 1);
        assert_eq!(compute_unique_time(NOW_US + 1_000_000, NOW_US), NOW_US + 1_000_001);
        assert_eq!(compute_unique_time(NOW_US + 3_600_000_000, NOW_US), NOW_US);
    }
}
