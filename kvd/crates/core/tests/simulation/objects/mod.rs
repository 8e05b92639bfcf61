//! Tests of counters, touches, causal contexts and actor retirement. They consist of hand-written
//! scenarios and a randomized simulation of the replicas, fallbacks and clients of one key.

mod examples;
mod expired;
mod node;
mod retries;
mod simulation;
