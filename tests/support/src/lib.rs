//! Code that the tests of several packages share. This crate must not depend on those packages.

pub mod documented_commands;
pub mod linearizability;
pub mod rng;
pub mod tier;
