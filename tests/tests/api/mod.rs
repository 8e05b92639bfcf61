//! End-to-end tests of the client interfaces: gRPC, HTTP, `kvctl` and `kvtop`.

mod admission;
mod backup;
mod batch;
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
mod kvtop;
mod last_write_wins;
mod linearizable;
mod listener;
mod metrics;
mod otlp;
mod python_client;
mod request_tracing;
mod retries;
mod sets;
mod tls;
mod tokens;
