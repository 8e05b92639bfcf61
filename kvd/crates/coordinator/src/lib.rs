//! Coordinates client requests. Each request drives a state machine from [`kvd_core::quorum`] or
//! [`kvd_core::paxos`] over the local store and the peers.

pub mod batch;
mod forward;
pub mod get;
mod preread;
pub mod put;
pub mod register;
mod replication;
mod response;
pub mod scan;
mod ttl;
pub mod value;
mod write;

use kvd_core::version::vector::Dot;
use kvd_runtime::clock;
use proto::v1::{self, ReplicaAnswer, replica_answer};
use std::time::Instant;

/// Once the deadline has passed, says of replicas that were asked and said nothing that they did.
fn mark_silent(replicas: &mut [ReplicaAnswer], started: Instant, deadline: Instant) {
    if clock::now() < deadline {
        return; // the others' failures ended it before these had their time
    }
    let waited = started.elapsed().as_millis();
    for replica in replicas {
        if replica.verdict() == replica_answer::Verdict::Pending {
            replica.error = format!("gave no answer in {waited} ms");
        }
    }
}

/// A dot on the wire.
pub fn wire_dot(dot: Dot) -> v1::Dot {
    v1::Dot { actor: dot.actor.0, counter: dot.counter.0 }
}
