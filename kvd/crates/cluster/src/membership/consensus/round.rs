//! The proposer's side of one round.

use super::voter::{handle_vote_call, proposal_from_wire};
use crate::membership::exchange;
use crate::node::wire::{ballot_from_wire, ballot_to_wire};
use crate::node::{Cluster, Node};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_core::id::Uid;
use kvd_core::paxos::Ballot;
use kvd_core::paxos::layouts::{Tally, Vote};
use kvd_core::placement::layout::Layout;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{VoteAnswer, VoteCall, answer, call};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::Instant;

/// The timeout of one phase, unless this node is starved of CPU time.
const PHASE_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest time for which a proposer counts a vote. A voter that lost data waits this long, so
/// that no phase can complete with a vote that it has forgotten.
pub(super) const PHASE_DURATION_MAX: Duration = Duration::from_secs(10);

/// The voters of a round.
pub(in crate::membership) enum Electorate {
    /// The voters of the newest layout.
    Majority,
    /// The voters that are left in a forced recovery.
    Survivors(BTreeSet<Uid>),
}

pub(in crate::membership) enum RoundOutcome {
    /// The layout with this delta was decided.
    Decided(Bytes),
    /// No earlier proposal can be decided any more.
    Void,
    /// This voter already knows the successor.
    Superseded(Uid),
    /// Another round has a higher ballot.
    Preempted,
    /// Only these voters are available.
    NoQuorum(BTreeSet<Uid>),
}

pub(in crate::membership) struct Round {
    pub(in crate::membership) outcome: RoundOutcome,
    /// Whether a voter may have accepted the caller's layout.
    pub(in crate::membership) has_proposed_own: bool,
}

/// Runs one round for the successor of the newest layout in `cluster`, proposing the delta `own` if
/// the voters leave the choice open. `seen` is raised to the highest ballot encountered.
pub(in crate::membership) async fn run_round(
    node: &Arc<Node>,
    cluster: &Cluster,
    electorate: &Electorate,
    seen: &mut Ballot,
    own: Option<Bytes>,
) -> Round {
    let voters = match electorate {
        Electorate::Majority => {
            cluster.history.topology().majority_sample().iter().map(|it| it.uid).collect()
        }
        Electorate::Survivors(voters) => voters.clone(),
    };
    *seen = Ballot::new_above(*seen, clock::now_ms(), clock::random_u64());
    let parent_id = cluster.layout.id().to_bytes().to_vec().into();
    let prepare =
        VoteCall { parent_id, ballot: Some(ballot_to_wire(*seen)), ..VoteCall::default() };
    let layout = match run_phase(node, cluster, &voters, seen, prepare.clone()).await {
        Ok(promises) => promises.choose(own.clone()),
        Err(outcome) => return Round { outcome, has_proposed_own: false },
    };
    let has_proposed_own = layout == own;
    let accept =
        VoteCall { is_accept: true, layout: layout.clone().unwrap_or_default(), ..prepare };
    let outcome = match run_phase(node, cluster, &voters, seen, accept).await {
        Ok(_) => layout.map_or(RoundOutcome::Void, RoundOutcome::Decided),
        Err(outcome) => outcome,
    };
    Round { outcome, has_proposed_own }
}

async fn run_phase(
    node: &Arc<Node>,
    cluster: &Cluster,
    voters: &BTreeSet<Uid>,
    seen: &mut Ballot,
    request: VoteCall,
) -> Result<Tally, RoundOutcome> {
    let until = clock::now() + node.process.scale_timeout(PHASE_TIMEOUT).min(PHASE_DURATION_MAX);
    let mut calls = FuturesUnordered::new();
    for &uid in voters.iter().filter(|uid| cluster.is_usable(**uid)) {
        let request = request.clone();
        calls.push(async move { (uid, call_voter(node, cluster, uid, request, until).await) });
    }
    let mut tally = Tally::new(voters.len());
    while !tally.has_quorum() {
        // This process may have been paused, in which case the responses are ready but too old.
        match tokio::time::timeout_at(until, calls.next())
            .await
            .ok()
            .flatten()
            .filter(|_| clock::now() < until)
        {
            None => return Err(RoundOutcome::NoQuorum(tally.granted().clone())),
            Some((_, None)) => {}
            Some((uid, Some(VoteAnswer { is_superseded: true, .. }))) => {
                return Err(RoundOutcome::Superseded(uid));
            }
            Some((_, Some(VoteAnswer { rejected_by: Some(ballot), .. }))) => {
                *seen = ballot_from_wire(&ballot);
                return Err(RoundOutcome::Preempted);
            }
            Some((uid, Some(VoteAnswer { accepted, layout, has_lost_votes, .. }))) => {
                tally.record(
                    uid,
                    Vote { accepted: proposal_from_wire(accepted, layout), has_lost_votes },
                );
            }
        }
    }
    Ok(tally)
}

async fn call_voter(
    node: &Arc<Node>,
    cluster: &Cluster,
    voter: Uid,
    request: VoteCall,
    until: Instant,
) -> Option<VoteAnswer> {
    if voter == node.uid {
        return Box::pin(handle_vote_call(node, voter, request)).await.ok();
    }
    let bytes = request.layout.len();
    match cluster.peers.get(&voter)?.call(call::Body::Vote(request), bytes, until).await {
        Ok(answer::Body::Vote(answer)) => Some(answer),
        _ => None,
    }
}

/// Adds the successor that a round has revealed to the history. `changing` is the lock on the
/// history, if the caller holds it.
pub(in crate::membership) async fn learn(
    node: &Arc<Node>,
    cluster: &Cluster,
    outcome: &RoundOutcome,
    changing: Option<MutexGuard<'_, ()>>,
) -> Result<(), Failure> {
    match outcome {
        RoundOutcome::Decided(delta) => {
            let child = node.offload(|| Layout::from_delta(cluster.decided.head(), delta));
            let changing = match changing {
                Some(changing) => changing,
                None => node.layouts.changing.lock().await,
            };
            exchange::append_layout(
                node,
                &changing,
                child.map_err(|it| errors::layout_rejected(&it))?,
            )
            .await?;
        }
        RoundOutcome::Superseded(voter) => {
            drop(changing);
            exchange::catch_up_layouts(node, cluster, Some(*voter)).await;
        }
        RoundOutcome::Void | RoundOutcome::Preempted | RoundOutcome::NoQuorum(_) => {}
    }
    Ok(())
}
