//! Changes of the cluster that meet something else: a node that dies for good, a coordinator that is
//! cut off, another change, a bound. Real processes; `elastic.rs` has the changes by themselves.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cuts;
mod deaths;
mod keyspaces;
mod places;
mod refusals;
mod requests;
mod scripts;
