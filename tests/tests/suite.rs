//! The system tests, which run real `kvd`, `kvctl` and `kvtop` processes, or simulated nodes.
//!
//! All system tests share one binary, so that they are linked only once and can run concurrently.
//! Cargo would run separate test binaries sequentially.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

// Replaces the built-in `#[test]` attribute in every module.
#[macro_use]
extern crate tests;

mod api;
mod cluster;
mod docs;
mod faults;
mod simulation;

fn main() -> std::process::ExitCode {
    tests::runner::main()
}
