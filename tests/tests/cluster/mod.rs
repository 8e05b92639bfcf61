//! End-to-end tests of replication, repair, topology changes and upgrades.

mod anti_entropy;
mod background_traffic;
mod copied_disks;
mod data_loss;
mod disasters;
mod empty_volume;
mod expired_deletes;
mod hinted_handoff;
mod incarnation;
mod large_cluster;
mod operations;
mod partition_transfer;
mod plan_figures;
mod readiness;
mod rebalancing;
mod regions;
mod replication;
mod rollback;
mod rolling_restart;
mod settings;
mod sparse_rebalancing;
mod sparse_status;
mod sparse_tls;
mod tombstone_gc;
mod topology;
mod upgrade;
