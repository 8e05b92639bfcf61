//! Puts of a batch that this node is no replica for: a replica makes them, many by one call. They are forwarded
//! once, as single ones are; whatever does not come off goes by itself, under the same request id.

use super::Batches;
use super::puts::{Asked, Ended, OnePut, put_all};
use crate::write::{Checked, Order};
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::Node;
use kvd_cluster::node::lane::CallError;
use kvd_core::id::Uid;
use kvd_core::value::Value;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{
    CoordinateManyAnswer, CoordinateManyCall, ErrorCode, ErrorDetail, Outcome, PutOutcome, answer,
    call, coordinate_call, put_outcome,
};
use std::sync::Arc;

/// One that another node is to make.
pub(super) struct Forwarded {
    pub(super) put: OnePut,
    pub(super) checked: Checked,
}

/// Has a replica of them all make these puts.
pub(super) async fn forward(node: &Arc<Node>, to: Uid, puts: Vec<Forwarded>) -> Vec<Ended> {
    let first = &puts[0].checked;
    let (cluster, now) = (Arc::clone(&first.cluster), clock::now());
    // Half of what is left, so that if it hangs there is time for another.
    let patience = first.deadline.saturating_duration_since(now) / 2;
    let length = |it: &Forwarded| it.checked.intent.record.value.as_ref().map_or(0, Value::length);
    let bytes = puts.iter().map(length).sum();
    let writes = puts.iter().map(|it| it.put.request.forwarded(&it.checked, patience)).collect();
    let body = call::Body::CoordinateMany(CoordinateManyCall { writes });
    let answer = match cluster.peers.get(&to) {
        Some(peer) => peer.call(body, bytes, now + patience).await,
        None => Err(CallError::NotSent("is no member".into())),
    };
    let (outcomes, was_sent) = match answer {
        Ok(answer::Body::CoordinateMany(answer)) if answer.outcomes.len() == puts.len() => {
            (answer.outcomes, true)
        }
        Ok(_) => (Vec::new(), true),
        // One of an earlier release, which does not know the call, is among these.
        Err(error) => (Vec::new(), error.may_have_been_applied()),
    };
    let mut outcomes = outcomes.into_iter().map(|one| one.outcome);
    let ended = puts.into_iter().map(|Forwarded { put, .. }| {
        let outcome = outcomes.next().flatten();
        async move {
            match outcome {
                Some(put_outcome::Outcome::Stored(reply)) => put.ends(node, Ok(reply)).await,
                Some(put_outcome::Outcome::Failed(failure)) if is_final(&failure) => {
                    put.failed(node, failure.into())
                }
                Some(put_outcome::Outcome::Failed(failure)) => {
                    let was_applied = failure.outcome() == Outcome::Unknown;
                    Box::pin(put.goes_alone(node, was_applied)).await
                }
                None => Box::pin(put.goes_alone(node, was_sent)).await,
            }
        }
    });
    let ended: Vec<_> = ended.collect();
    stream::iter(ended).buffer_unordered(super::ALONE_AT_ONCE).collect().await
}

/// Whether nobody else can do better: it was sent to the replicas, and too few of them answered.
fn is_final(failure: &ErrorDetail) -> bool {
    failure.code() == ErrorCode::QuorumUnmet && failure.outcome() == Outcome::Unknown
}

impl Batches {
    /// Makes puts that another node forwarded; that one counts them, and tells the client. Those that this node
    /// is no replica for are refused: were two nodes to disagree about that, they would go round for ever.
    pub async fn coordinate(&self, ask: CoordinateManyCall) -> Result<answer::Body, Failure> {
        super::is_allowed(ask.writes.len())?;
        let admitted = self.node.intake.admit()?;
        let asked = ask.writes.into_iter().enumerate().map(|(at, write)| {
            let order = Order { rank: write.rank, is_above: write.is_above };
            match write.write {
                Some(coordinate_call::Write::Put(put)) => Ok(Asked { at, put, order: Some(order) }),
                _ => Err(errors::argument("the forwarded writes are not all puts", "")),
            }
        });
        let asked = asked.collect::<Result<Vec<Asked>, Failure>>()?;
        let ended = put_all(&self.node, asked, admitted.since).await;
        let outcomes = ended.into_iter().map(|outcome| {
            let outcome = match outcome {
                Ok(reply) => put_outcome::Outcome::Stored(reply),
                Err(failure) => put_outcome::Outcome::Failed(*failure),
            };
            PutOutcome { outcome: Some(outcome) }
        });
        Ok(answer::Body::CoordinateMany(CoordinateManyAnswer { outcomes: outcomes.collect() }))
    }
}
