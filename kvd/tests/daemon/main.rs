//! Tests of the daemon that need no cluster: its command line and its stored formats.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cli;
mod decoders;
mod formats;
mod released;
