//! The daemon: its command line, configuration and APIs, and the wiring of the crates in `kvd/crates`.
//!
//! A put passes through [`kvd_net::listener`], [`api`] and [`kvd_coordinator::put`], which asks
//! [`kvd_core::quorum`] what to do. It is written to [`kvd_storage`] on this node, and on the other replicas
//! by way of [`kvd_cluster::link`].

pub mod api;
pub mod certs;
pub mod command;
pub mod config;
mod dev;
pub mod health;
mod server;
