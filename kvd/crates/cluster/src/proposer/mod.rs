//! The Paxos proposer: drives [`kvd_core::paxos`] over the local store and the peers. Client requests,
//! lease expiry and anti-entropy all use it.

mod driver;
mod evaluate;
mod round;

pub use crate::node::proposals::{Decision, Program, Proposal, QuorumRequirement};

use crate::node::Node;
use crate::node::proposals::{Claim, QueuedProposal};
use crate::replica::acceptor::encode_register;
use kvd_core::key::Key;
use kvd_core::paxos::change::Change;
use kvd_core::version::vector::Dot;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::trace::Trace;
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use proto::v1::{DecideAnswer, DecideCall, answer};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Decides a request by consensus, in one round with the other requests that wait for the key.
pub async fn decide(node: &Arc<Node>, key: &Key, proposal: Proposal) -> Result<Decision, Failure> {
    let (is_read, until, queued_at) = (proposal.change.is_read(), proposal.until, clock::now());
    let ((responder, mut response), claim) = (oneshot::channel(), Claim::default());
    let request = QueuedProposal {
        proposal,
        sent: None,
        replies: Vec::new(),
        claim: claim.clone(),
        trace: Trace::current(),
        responder,
    };
    let qualify = |failure| if is_read { errors::into_read_failure(failure) } else { failure };
    if node.paxos.proposals.push(key, request).map_err(qualify)? {
        driver::start(node, key);
    }
    let timeout = until.saturating_duration_since(queued_at);
    let mut result = timeout_at(until - timeout / 4, &mut response).await;
    if result.is_err() {
        // The rejection must reach a forwarding node in time, or that node would assume a failure.
        if node.paxos.proposals.has_progressed_since(key, queued_at + timeout / 2)
            && claim.try_take()
        {
            return Err(qualify(errors::key_overloaded()));
        }
        // The margin lets a round with the same deadline report the state of each replica.
        result = timeout_at(until + timeout / 20, &mut response).await;
    }
    let failure = match result {
        Ok(Ok(result)) => return result.map_err(qualify),
        Ok(Err(_)) => errors::interrupted_by_shutdown(),
        Err(_) if claim.try_take() => errors::round_timed_out(key.bytes()),
        Err(_) => errors::mark_outcome_unknown(errors::round_timed_out(key.bytes())),
    };
    Err(qualify(failure))
}

/// Determines a key's decided value on behalf of a peer. Peers request this when a read finds that
/// the replicas disagree.
#[boxed]
pub async fn resolve_for_peer(
    node: &Arc<Node>,
    request: DecideCall,
    timeout: Duration,
) -> Result<answer::Body, Failure> {
    let key = crate::node::wire::key_from_peer(request.keyspace, request.key)?;
    let started = clock::now();
    let decided =
        decide(node, &key, Proposal::new(Change::read(), started, started + timeout)).await?;
    let object = encode_register(&decided.register);
    Ok(answer::Body::Decide(DecideAnswer { object, ..DecideAnswer::default() }))
}

/// Brings all responsive replicas of a key to the same decided state.
///
/// Returns an error if a quorum cannot be reached by `until`.
#[boxed]
pub async fn synchronize_key(node: &Arc<Node>, key: &Key, until: Instant) -> Result<(), Failure> {
    let read = Proposal::new(Change::read(), clock::now(), until);
    decide(node, key, Proposal { required: QuorumRequirement::All, ..read }).await.map(drop)
}

/// Deletes a value whose lease has expired. `origin` identifies the write that started the lease.
/// The key is left unchanged if it no longer holds that lease.
///
/// Returns an error if the Paxos round did not complete. In that case, the value may or may not
/// have been deleted.
#[boxed]
pub async fn expire_lease(
    node: &Arc<Node>,
    key: &Key,
    origin: Dot,
    until: Instant,
) -> Result<(), Failure> {
    decide(node, key, Proposal::new(evaluate::build_expiry(key, origin), clock::now(), until))
        .await
        .map(drop)
}
