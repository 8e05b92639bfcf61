//! Coordinates client requests. Each request drives a state machine from [`kvd_core::quorum`] or
//! [`kvd_core::paxos`] over the local store and the peers.

pub mod batch;
mod fallback_limit;
mod forward;
pub mod get;
mod local;
mod preread;
pub mod put;
pub mod register;
mod replication;
mod response;
pub mod scan;
mod stages;
pub mod ttl;
pub mod value;
pub mod watch;
mod write;

use kvd_core::membership::starvation::describe_timeout;
use kvd_core::version::vector::Dot;
use kvd_runtime::clock;
use proto::v1::{self, ReplicaAnswer, replica_answer};
use tokio::time::Instant;

/// Marks each replica that has not responded to the request sent at `sent_at` as timed out. Does
/// nothing before `deadline`.
fn mark_timed_out(replicas: &mut [ReplicaAnswer], sent_at: Instant, deadline: Instant) {
    if clock::now() < deadline {
        return; // other replicas' failures ended the request before the deadline
    }
    for replica in replicas {
        if replica.verdict() == replica_answer::Verdict::Pending {
            replica.error = describe_timeout(deadline - sent_at, deadline.elapsed());
        }
    }
}

/// Converts a dot (a version identifier) to its protobuf form.
pub fn dot_to_wire(dot: Dot) -> v1::Dot {
    v1::Dot { actor: dot.actor.0, counter: dot.counter.0 }
}
