//! The voter's side of the consensus, and its durable state.

use crate::membership::exchange;
use crate::node::wire::{ballot_from_wire, ballot_to_wire, parse_layout_id};
use crate::node::{Node, Voter};
use crate::observed::LayoutVote;
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::paxos::BallotRejected;
use kvd_core::paxos::layouts::{Proposal, Vote, VoteRequest, VoterState};
use kvd_net::errors::{self, Failure};
use kvd_runtime::simulation;
use kvd_runtime::task::boxed;
use prost::Message;
use proto::v1::{self, VoteAnswer, VoteCall};
use std::sync::Arc;
use tokio::sync::MutexGuard;

/// Name of the node metadata entry that holds a [`StoredVoter`].
const ENTRY: &str = "votes";

#[derive(Clone, PartialEq, Message)]
struct StoredVoter {
    #[prost(bytes = "vec", tag = "1")]
    parent: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    promised: Option<v1::Ballot>,
    #[prost(message, optional, tag = "3")]
    accepted: Option<v1::Ballot>,
    #[prost(bytes = "bytes", tag = "4")]
    layout: Bytes,
    #[prost(bool, tag = "5")]
    has_lost_votes: bool,
}

pub(super) fn proposal_from_wire(ballot: Option<v1::Ballot>, layout: Bytes) -> Proposal {
    Proposal {
        ballot: ballot_from_wire(&ballot.unwrap_or_default()),
        layout: Some(layout).filter(|it| !it.is_empty()),
    }
}

/// Loads this node's votes. Must be called before any link opens.
pub fn load_votes(node: &Node) -> Result<(), String> {
    let bytes = node.store.node_metadata(ENTRY).map_err(|error| error.to_string())?;
    let stored = StoredVoter::decode(&bytes.unwrap_or_default()[..]);
    let stored = stored.unwrap_or(StoredVoter { has_lost_votes: true, ..StoredVoter::default() });
    let mut voter = node.layouts.voter.try_lock().map_err(|error| error.to_string())?;
    voter.parent = parse_layout_id(&stored.parent);
    voter.state = VoterState {
        promised: ballot_from_wire(&stored.promised.unwrap_or_default()),
        accepted: proposal_from_wire(stored.accepted, stored.layout),
        has_lost_votes: stored.has_lost_votes,
    };
    Ok(())
}

pub(super) async fn persist(
    node: &Node,
    Voter { parent, state, .. }: &Voter,
) -> Result<(), Failure> {
    debug_assert!(
        parent.is_some(),
        "a vote without its layout would be discarded at the next start"
    );
    let stored = StoredVoter {
        parent: parent.map(|id| id.to_bytes().to_vec()).unwrap_or_default(),
        promised: Some(ballot_to_wire(state.promised)),
        accepted: Some(ballot_to_wire(state.accepted.ballot)),
        layout: state.accepted.layout.clone().unwrap_or_default(),
        has_lost_votes: state.has_lost_votes,
    };
    exchange::put_metadata(node, ENTRY, stored.encode_to_vec()).await
}

/// Locks the voter, after bringing it up to date with the newest layout and any data loss.
pub(super) async fn lock(node: &Node) -> Result<MutexGuard<'_, Voter>, Failure> {
    let mut voter = node.layouts.voter.lock().await;
    let head = Some(node.cluster()?.layout.id());
    if std::mem::replace(&mut voter.parent, head) != head {
        voter.state =
            VoterState { has_lost_votes: voter.state.has_lost_votes, ..VoterState::default() };
    }
    let loss = node.read_eligibility.attempt().map(|(_, since)| since);
    if loss > voter.recorded_loss {
        voter.state.has_lost_votes = true;
        persist(node, &voter).await?;
        voter.recorded_loss = loss;
    }
    Ok(voter)
}

/// Durably records that this node may have lost votes. Must succeed before the node clears its
/// data-loss flag, because anti-entropy does not restore votes.
#[boxed]
pub async fn record_data_loss(node: &Node) -> Result<(), Failure> {
    lock(node).await.map(drop)
}

/// Handles a prepare or accept request from the proposer `from`, which may be this node.
#[boxed]
pub async fn handle_vote_call(
    node: &Arc<Node>,
    from: Uid,
    call: VoteCall,
) -> Result<VoteAnswer, Failure> {
    let parent = parse_layout_id(&call.parent_id);
    let parent = parent.ok_or_else(|| {
        errors::invalid_argument("invalid vote request", "the layout ID is missing")
    })?;
    // After a restart, wait until the neighbors have had a chance to report a rollback.
    let _ = node.fence().admit_call().await;
    if !exchange::fetch_layout(node, from, parent).await {
        return Err(errors::layout_stale());
    }
    let mut voter = lock(node).await?;
    if voter.parent != Some(parent) {
        return Ok(VoteAnswer { is_superseded: true, ..VoteAnswer::default() });
    }
    let proposal = proposal_from_wire(call.ballot, call.layout);
    let ballot = proposal.ballot;
    let request =
        if call.is_accept { VoteRequest::Accept(proposal) } else { VoteRequest::Prepare(ballot) };
    Ok(match voter.state.vote(request) {
        Err(BallotRejected(by)) => {
            VoteAnswer { rejected_by: Some(ballot_to_wire(by)), ..VoteAnswer::default() }
        }
        Ok(Vote { accepted, has_lost_votes }) => {
            persist(node, &voter).await?;
            simulation::observe(|| LayoutVote { parent, ballot });
            let (layout, accepted) =
                (accepted.layout.unwrap_or_default(), Some(ballot_to_wire(accepted.ballot)));
            VoteAnswer { accepted, layout, has_lost_votes, ..VoteAnswer::default() }
        }
    })
}
