//! Conformance tests that check a cluster against the specification in
//! docs/reference/semantics.md.
//!
//! - `sequential` sends one request at a time and compares each full response with a reference
//!   model. The cluster has two regions.
//! - `simulated` does the same on simulated nodes, with and without regions, but without kvctl.
//!   It also covers a sparse cluster, with and without a node down.
//! - `redis` interleaves Redis commands with HTTP and gRPC requests.
//! - `faults` runs concurrent clients while nodes are paused, disconnected and restarted, and then
//!   checks the recorded client histories.

mod client;
mod collections;
mod coverage;
mod faults;
mod generator;
mod library;
mod model;
mod python;
mod redis;
mod request;
mod runner;
mod sequential;
mod simulated;
mod spec;
mod step;

/// Sizes a node for 16 cores, because a simulation cannot find races between threads.
fn use_many_threads(node: &mut tests::process::Node) {
    node.env.push(("KVD_THREADS", "16".into()));
}

/// Reads the size of a test run from the environment variable `variable`. Returns `default` if the
/// variable is unset.
fn run_size_from_env(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |size| size.parse().unwrap())
}
