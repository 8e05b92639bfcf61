//! Deterministic simulations of the core's protocols.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cluster;
mod layout_consensus;
mod objects;
mod rereplication;
mod settlement;
mod transitions;

/// With the system allocator, the simulations spend about 15% of their CPU time on allocation.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
