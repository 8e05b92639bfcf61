//! System tests that inject node, network, disk and clock faults.

mod alerts;
mod checkers;
mod conditions;
mod damage;
mod damaged_keys;
mod data_directory;
mod failure_detector;
mod full_disk;
mod histories;
mod incidents;
mod injection;
mod lost_keys;
mod network;
mod resources;
mod retries;
mod scenarios;
mod sick_nodes;
