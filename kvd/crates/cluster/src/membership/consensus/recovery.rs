//! Closes the instances that proposers have abandoned, and restores a voter that lost data.

use super::round::{Electorate, PHASE_DURATION_MAX, RoundOutcome, learn, run_round};
use super::voter;
use crate::node::Node;
use kvd_core::paxos::Ballot;
use kvd_core::paxos::layouts::{Proposal, VoteRequest};
use kvd_net::errors::Failure;
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a new ballot after which an instance counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);
/// The additional random delay for each voter, which keeps the voters from competing.
const STAGGER: Duration = Duration::from_millis(300);

/// Runs a round whenever this voter needs one and no other node starts it.
#[boxed]
pub async fn run_recovery(node: Arc<Node>) {
    let mut seen = Ballot::default();
    loop {
        clock::sleep_until_tick(CHECK_INTERVAL).await;
        if node.cluster().is_ok()
            && let Err(failure) = Box::pin(recover(&node, &mut seen)).await
        {
            tracing::warn!(why = failure.why, "failed to resolve a pending cluster change");
        }
    }
}

async fn recover(node: &Arc<Node>, seen: &mut Ballot) -> Result<(), Failure> {
    let before = voter::lock(node).await?.state.clone();
    if !before.needs_round() {
        return Ok(());
    }
    let stagger =
        clock::jitter(STAGGER * node.cluster()?.history.topology().majority_sample().len() as u32);
    tokio::time::sleep(node.process.scale_timeout(ABANDONED_AFTER) + stagger).await;

    let _proposing = node.layouts.proposing.lock().await;
    let (cluster, voter) = (node.cluster()?, voter::lock(node).await?);
    if voter.state != before || !cluster.is_majority_reachable() {
        return Ok(());
    }
    // Any votes that this node has forgotten were cast before it started.
    let (loss, may_rejoin) = (voter.recorded_loss, node.process.uptime() > PHASE_DURATION_MAX);
    drop(voter);
    *seen = before.promised.max(*seen);
    let outcome = run_round(node, &cluster, &Electorate::Majority, seen, None).await.outcome;
    learn(node, &cluster, &outcome, None).await?;

    let mut voter = voter::lock(node).await?;
    if matches!(outcome, RoundOutcome::Void) && voter.parent == Some(cluster.layout.id()) {
        // The round may have completed without this voter. A higher promise is just as good.
        let _ = voter.state.vote(VoteRequest::Accept(Proposal { ballot: *seen, layout: None }));
        voter.state.has_lost_votes &= !may_rejoin || voter.recorded_loss != loss;
        voter::persist(node, &voter).await?;
    }
    Ok(())
}
