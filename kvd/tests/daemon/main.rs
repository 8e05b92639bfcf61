//! Tests of the daemon's command line and storage formats. These tests do not need a cluster.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cli;
mod decoders;
mod formats;
mod released;
