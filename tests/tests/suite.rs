//! The system tests, which run real `kvd`, `kvctl` and `kvtop` processes.
//!
//! They share one binary so that they are linked once and can all overlap: Cargo runs test binaries
//! one after another.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

// Replaces the built-in `#[test]` attribute in every module.
#[macro_use]
extern crate tests;

mod api;
mod cluster;
mod docs;
mod faults;

fn main() -> std::process::ExitCode {
    tests::runner::main()
}
