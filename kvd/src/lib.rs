//! The kvd daemon: its command line, configuration and APIs, and the code that wires together the
//! crates in `kvd/crates`.
//!
//! A put passes through [`kvd_net::listener`], [`api`] and [`kvd_coordinator::put`], which drives
//! the state machines in [`kvd_core::quorum`]. The value is written to [`kvd_storage`] on this node
//! and sent to the other replicas over [`kvd_cluster::link`].

pub mod api;
pub mod certs;
pub mod command;
pub mod config;
mod dev;
mod exit;
mod fork;
pub mod health;
mod migration;
mod quarantine;
mod salvage;
mod server;
pub mod simulation;
mod startup;
mod token;
