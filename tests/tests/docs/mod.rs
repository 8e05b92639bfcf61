//! Tests of the documentation examples and references, the `--help` examples and the packaging.

mod clients;
mod containers;
mod debian;
mod examples;
pub(crate) mod help;
mod local_cluster;
mod references;
mod tiers;
