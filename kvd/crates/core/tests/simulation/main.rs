//! Deterministic simulations of the core's protocols.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cluster;
mod layout_consensus;
mod objects;
mod rereplication;
mod settlement;
mod transitions;
