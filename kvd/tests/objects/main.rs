//! Counters, touches, contexts and actor retirement in the pure core: by example, and in a simulation of
//! one key's replicas, fallbacks and clients.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod examples;
mod node;
mod simulation;
