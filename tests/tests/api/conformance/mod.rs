//! Checks a real five-node cluster against docs/reference/semantics.md.
//!
//! - `sequential` compares whole responses with a reference model, one request at a time.
//! - `faults` runs concurrent clients while nodes pause, lose links and restart, and checks their
//!   histories.

mod client;
mod coverage;
mod faults;
mod generator;
mod model;
mod request;
mod runner;
mod sequential;
mod spec;
mod step;

/// Reads the size of a test run from the environment variable `variable`. Returns `default` if the
/// variable is unset.
fn run_size_from_env(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |size| size.parse().unwrap())
}
