//! End-to-end tests of the client interfaces: gRPC, HTTP, `kvctl` and `kvtop`.

mod admission;
mod backup;
mod batch;
mod batch_deletes;
mod bench_command;
mod ci_job;
mod compression;
mod conformance;
mod data_types;
mod debug_bundle;
mod expiry;
mod hot_keys;
mod http;
mod json_schema;
mod key_groups;
mod keyspaces;
mod kvtop;
mod last_write_wins;
mod linearizable;
mod listener;
mod metrics;
mod otlp;
mod prefix_deletes;
mod python_client;
pub(crate) mod python_library;
mod quotas;
#[cfg(target_os = "linux")]
mod read_memory;
mod redis;
mod request_tracing;
mod retries;
mod rust_library;
mod sets;
mod tls;
mod tokens;
mod trust;
mod watches;
