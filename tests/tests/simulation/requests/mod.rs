//! Tests of client requests.

mod blind_deletes;
mod contention;
mod cost;
mod fairness;
mod fallbacks;
mod forwarding;
mod leases;
mod promises;
mod quotas;
mod ranks;
mod redis;
mod regions;
mod repeated_puts;
mod scans;
mod watches;
