//! The harness for tests that run real `kvd` and `kvctl` processes.
//!
//! - [`runner`] schedules the tests, and [`requirements`] decides which of them a machine can run.
//! - [`process`] starts clusters, and kills every process when its handle is dropped.
//! - [`cluster`] is the interface that real and simulated clusters share.
//! - [`dev`] runs `kvd dev`, which can simulate several regions.
//! - [`load`] generates load and records a [`history`], which [`check`] verifies.
//! - [`scenario`] runs a cluster under load and verifies that it converges afterwards.
//! - [`faults`] injects disk and clock faults, and [`ledger`] tracks the writes that must survive.
//! - [`net`] gives a cluster a private network in which links can be cut.
//! - [`register_client`] sends random operations to a linearizable keyspace.
//! - [`mirror`] keeps a copy of a key or group from a watch.
//! - [`http`] is an HTTP/1.1 client that can also send malformed requests.
//! - [`redis`] is a Redis client, and runs a reference Redis server.
//! - [`siege`] sends malformed and abusive traffic to a test cluster.
//! - [`pki`] creates valid and invalid certificates.
//! - [`s3`] runs an S3 server for the backup tests.
//! - [`sources`] and [`readme`] read the source files and the documentation.
//! - [`host`] describes the machine and reads the CPU time of a process.
//! - [`time`] lets the same clients run in real time and in a simulation.
//! - [`eventually`] polls with a deadline, and [`try_three_times`] retries a timing-sensitive step.

pub mod check;
pub mod cluster;
pub mod dev;
pub mod faults;
pub mod history;
pub mod host;
pub mod http;
pub mod json_schema;
pub mod ledger;
pub mod load;
pub mod mirror;
pub mod net;
pub mod pki;
pub mod process;
pub mod promtool;
pub mod readme;
pub mod redis;
pub mod register_client;
pub mod replicas;
pub mod requirements;
pub mod rng;
pub mod runner;
pub mod s3;
pub mod samples;
pub mod scenario;
pub mod siege;
pub mod snapshots;
pub mod sources;
pub mod time;
pub mod topology;
pub mod tunnel;

pub use tests_macros::test;

use std::time::Duration;

/// The default timeout for waiting on a condition. It is generous because tests run on shared
/// machines.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The minimum interval between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `poll` until it returns a value, and returns that value. The polling interval grows with
/// the elapsed time, because polling takes CPU time from the system under test.
///
/// # Panics
/// Panics after [`WAIT_TIMEOUT`], with `description` in the message.
pub fn eventually<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let begun = time::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        let waited = time::now() - begun;
        assert!(
            waited < WAIT_TIMEOUT,
            "timed out after {} s waiting for {description}",
            WAIT_TIMEOUT.as_secs()
        );
        time::sleep((waited / 20).clamp(POLL_INTERVAL, 10 * POLL_INTERVAL));
    }
}

/// Calls `check` repeatedly for the duration of `period`, to verify that a condition keeps holding.
pub fn assert_throughout(period: Duration, mut check: impl FnMut()) {
    let started = time::now();
    while time::now() - started < period {
        check();
        time::sleep(POLL_INTERVAL.max(period / 200));
    }
}

/// Selects a test's workload size. Returns `full` if the environment variable `KVD_FULL_SIZE` is
/// set, and `default` otherwise. `.ci/release` sets the variable.
pub fn select_size<T>(default: T, full: T) -> T {
    let is_full = std::env::var_os("KVD_FULL_SIZE").is_some_and(|value| !value.is_empty());
    if is_full { full } else { default }
}

/// Runs a timing-sensitive test step, making up to three attempts. Retrying tolerates a transient
/// machine stall, whereas a real bug fails every attempt. Each attempt must undo its own changes.
///
/// # Panics
///
/// Panics if all attempts fail. The message includes each attempt's error.
pub fn try_three_times<T>(description: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let mut errors = Vec::new();
    while errors.len() < 3 {
        match attempt() {
            Ok(found) => return found,
            Err(error) => {
                eprintln!("{description}, attempt {}: {error}", errors.len() + 1);
                errors.push(error);
            }
        }
    }
    panic!("{description}: {errors:?}");
}

/// Returns `len` random bytes from the operating system's random number generator.
pub fn random_bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    getrandom::fill(&mut bytes).expect("failed to get random bytes from the operating system");
    bytes
}
