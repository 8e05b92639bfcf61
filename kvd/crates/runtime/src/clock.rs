//! The only reader of time and chance. Decisions get both as arguments.

use std::cell::RefCell;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// Asked of the operating system at once: a request takes some bytes, and each call some microseconds.
const ASKED_AT_ONCE: usize = 512;

/// Random bytes that nobody has had yet, and how many of them are gone.
struct Chance {
    bytes: [u8; ASKED_AT_ONCE],
    used: usize,
}

thread_local! {
    static CHANCE: RefCell<Chance> =
        const { RefCell::new(Chance { bytes: [0; ASKED_AT_ONCE], used: ASKED_AT_ONCE }) };
}

/// The wall clock, Unix milliseconds. For people, for counters and ranks, and for when a value expires: for
/// no other decision.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// The same as the collector of spans wants it.
pub fn wall() -> SystemTime {
    SystemTime::now()
}

/// The monotonic clock: deadlines and latencies.
pub fn now() -> Instant {
    Instant::now()
}

/// 64 random bits from the operating system.
pub fn random_u64() -> u64 {
    u64::from_be_bytes(random())
}

/// 128 random bits from the operating system.
pub fn random_u128() -> u128 {
    u128::from_be_bytes(random())
}

fn random<const N: usize>() -> [u8; N] {
    CHANCE.with_borrow_mut(|chance| {
        if chance.used + N > ASKED_AT_ONCE {
            getrandom::fill(&mut chance.bytes).expect("the operating system's random source works");
            chance.used = 0;
        }
        let mut bytes = [0; N];
        bytes.copy_from_slice(&chance.bytes[chance.used..][..N]);
        chance.used += N;
        bytes
    })
}
