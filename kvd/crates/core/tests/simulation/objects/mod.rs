//! Counters, touches, contexts and actor retirement in the pure core: by example, and in a simulation of
//! one key's replicas, fallbacks and clients.

mod examples;
mod node;
mod simulation;
