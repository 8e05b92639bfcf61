//! Tests for counters, touches, contexts and actor retirement: individual examples, and a
//! simulation of one key's replicas, fallbacks and clients.

mod examples;
mod node;
mod simulation;
