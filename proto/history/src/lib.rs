//! The logic of a cluster's history, which the daemon, kvctl and kvtop share. `kvd-recorder` stores it.
//!
//! | Module | Contents |
//! |---|---|
//! | [`samples`] | Measuring a node's load, and merging samples |
//! | [`conditions`] | The events for conditions that begin or end |
//! | [`events`] | Filtering events, and merging those of several nodes |
//! | [`incidents`] | The periods in which the cluster was unhealthy or requests failed |
//! | [`time`] | Timestamps and ages |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod conditions;
pub mod events;
mod failures;
pub mod incidents;
pub mod samples;
pub mod time;
