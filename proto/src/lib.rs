//! The kvd gRPC API, its client, and code shared by the command-line tools.
//!
//! **This crate is internal to kvd**, and can change in any release. The stable Rust API is the
//! `kvd-client` crate, including the types that it re-exports from here.
//!
//! - [`v1`] is generated from `kv.proto`, `admin.proto` and `replica.proto`.
//! - [`token`] places a key on the ring.
//! - [`bearer`] parses and loads bearer tokens.
//! - [`build`] identifies this build.
//! - [`client`] connects to any node of a cluster.
//! - [`context`] encodes causal contexts as text.
//! - [`dial`] opens a connection to one node, and [`tls`] configures TLS for it.
//! - [`error`] encodes and decodes the typed error detail that every failed call carries.
//! - [`event`] declares the codes of events.
//! - [`profile`] reads the connection profiles of kvctl and kvtop.
//! - [`mod@file`] writes output files at user-supplied paths.
//! - [`histogram`] defines the buckets of latency histograms.
//! - [`lag`] classifies the lag that a node reports.
//! - [`op`] computes the progress of a cluster operation.
//! - [`mod@env`] parses command-line arguments and environment variables.
//! - [`ttl`] parses and formats TTLs.
//! - [`shell`] quotes and splits command lines.
//! - [`rpc`] makes unary calls through one non-generic code path.
//! - [`page`] requests one page of the nodes of a large cluster.
//! - [`window`] limits how late a node may accept a write.
//! - [`duration`] parses and formats durations.
//! - [`mod@format`], [`plan`], [`traffic`], [`natural`] and [`sort`] are the presentation code that
//!   kvctl and kvtop share.

pub mod bearer;
pub mod build;
pub mod channel;
pub mod client;
pub mod dial;
pub mod env;
pub mod error;
pub mod event;
pub mod file;
pub mod format;
pub mod health;
pub mod histogram;
pub mod lag;
mod legacy;
pub mod natural;
pub mod op;
pub mod ownership;
pub mod page;
pub mod plan;
pub mod profile;
pub mod region;
mod reload;
pub mod rpc;
pub mod shell;
pub mod sort;
pub mod tls;
pub mod traffic;
pub mod window;

pub use proto_base::{
    KEY_BYTES_MAX, MESSAGE_BYTES_MAX, PEER_MESSAGE_BYTES_MAX, VALUE_BYTES_MAX, collection, context,
    duration, prose, session, token, ttl, value_type,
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

/// The encoded file descriptor set, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("kvd_descriptor");

/// The default port of a node.
pub const DEFAULT_PORT: u16 = 7400;

/// The number of nodes of a `kvd dev` cluster that serve as endpoints. They use consecutive ports.
pub const DEV_ENDPOINTS: u16 = 3;

/// Returns the percentage of the disk that is in use, rounded up as in `df`. Returns `None` if
/// `total_bytes` is 0, which means that the disk size is unknown.
pub fn disk_used_percent(total_bytes: u64, free_bytes: u64) -> Option<u64> {
    let used = u128::from(total_bytes.saturating_sub(free_bytes));
    (total_bytes > 0).then(|| (used * 100).div_ceil(total_bytes.into()) as u64)
}

/// Returns the disk usage, in percent, that is too high for a node, given its `disk_warn_percent`
/// field, which is 0 in old recordings.
pub fn disk_threshold_percent(reported: u32) -> u32 {
    if reported == 0 { legacy::DISK_WARN_PERCENT } else { reported }
}

impl v1::Sibling {
    /// Returns the type of the value. A type from a later release is treated as opaque bytes.
    pub fn stored_type(&self) -> value_type::ValueType {
        value_type::ValueType::from_number(self.value_type).unwrap_or_default()
    }
}
