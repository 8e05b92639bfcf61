//! Tests for the Redis protocol.

mod administration;
mod clients;
mod collections;
mod commands;
mod connections;
mod contention;
mod differential;
mod expiry;
mod failover;
mod failures;
mod frameworks;
mod load;
mod multi_key;
mod scripts;
mod sentinel;
mod transactions;

use tests::process::Cluster;
use tests::redis::{create_database, enable_redis};

const LINEARIZABLE: &str = "--mode linearizable";
const LAST_WRITE_WINS: &str = "--conflicts newest";
const NEEDS_EVERY_NODE: &str = "--conflicts newest --mode strict --r 3 --w 3";

/// Starts three nodes with one database for each pair of keyspace flags and mapping flags.
fn start_cluster(databases: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::start_with(3, enable_redis);
    for (number, (keyspace_flags, map_flags)) in (0..).zip(databases) {
        create_database(&cluster, number, keyspace_flags, map_flags);
    }
    cluster
}
