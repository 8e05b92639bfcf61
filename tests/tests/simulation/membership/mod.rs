//! Tests of cluster creation, layout changes and rebalancing.

mod absence;
mod addresses;
mod cleanup;
mod consensus;
mod failed_join;
mod forming;
mod provisional;
mod rebalancing;
mod rereplication;
mod scale;
mod sparse;
mod split;
mod truncation;
