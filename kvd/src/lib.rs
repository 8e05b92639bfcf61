//! The daemon. Every node is the same: there is no leader and no special node.
//!
//! The way of a put: [`door`] → [`api`] `client.rs` → [`cluster`] `request/put.rs`, which asks [`dynamo`]
//! `route.rs` and `write.rs` what to do → [`storage`] here and, over `cluster/link`, `cluster/replica` →
//! `storage` there. The reply retraces it.

pub mod access;
pub mod api;
pub mod certs;
pub mod clock;
pub mod cluster;
pub mod config;
pub mod dev;
pub mod door;
pub mod dynamo;
pub mod errors;
pub mod health;
pub mod panics;
pub mod preemption;
pub mod server;
pub mod stderr;
pub mod storage;
pub mod supervisor;
pub mod telemetry;
pub mod threads;
pub mod tls;
