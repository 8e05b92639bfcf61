//! The contract of kvd and the client that speaks it.
//!
//! - [`v1`] is generated from `kv.proto`, `admin.proto` and `replica.proto`.
//! - [`token`] places a key on the ring.
//! - [`build`] identifies this build.
//! - [`client`] connects to any node of a cluster.
//! - [`context`] writes causal contexts as text.
//! - [`dial`] makes one connection to one node; [`tls`] what it is secured with.
//! - [`error`] packs and unpacks the typed detail every failed call carries.
//! - [`profile`] is how kvctl and kvtop are told where clusters are.
//! - [`mod@file`] writes files that users name.
//! - [`histogram`] says what the buckets of a latency histogram span.
//! - [`op`] is how far an operation of the cluster is.
//! - [`mod@env`] reads the environment of the programs.
//! - [`ttl`] reads how long a value is to be there.
//! - [`shell`] quotes and splits command lines.
//! - [`rpc`] makes unary calls through one non-generic code path.
//! - [`duration`] parses and formats durations.
//! - [`mod@format`], [`plan`], [`natural`] and [`sort`] are the presentation code that kvctl and kvtop
//!   share.

pub mod build;
pub mod client;
pub mod dial;
pub mod env;
pub mod error;
pub mod file;
pub mod format;
pub mod histogram;
pub mod natural;
pub mod op;
pub mod plan;
pub mod profile;
pub mod rpc;
pub mod shell;
pub mod sort;
pub mod tls;

pub use proto_base::{
    KEY_BYTES_MAX, MESSAGE_BYTES_MAX, VALUE_BYTES_MAX, context, duration, token, ttl,
};

/// Messages, clients and servers of package `kvd.v1`.
pub mod v1 {
    #![allow(
        clippy::all,
        clippy::allow_attributes_without_reason,
        clippy::unwrap_used,
        unreachable_pub,
        reason = "generated code"
    )]
    tonic::include_proto!("kvd.v1");
}

/// The compiled contract, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("kvd_descriptor");

/// Port of a node unless it is told otherwise.
pub const DEFAULT_PORT: u16 = 7400;

/// How much of a disk is used, whole percent as `df` has it: of what is used or free, rounded up.
/// `None` where nothing is known of it.
pub fn disk_used_percent(total_bytes: u64, free_bytes: u64) -> Option<u64> {
    let used = u128::from(total_bytes.saturating_sub(free_bytes));
    (total_bytes > 0).then(|| (used * 100).div_ceil(total_bytes.into()) as u64)
}
