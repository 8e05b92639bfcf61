//! Single-decree Paxos for the successor of a layout. The voters are fixed by that layout, so a
//! change of membership needs no joint consensus.
//!
//! A round can also propose a no-op. Once a quorum has accepted that, no earlier proposal can be
//! decided any more, and later rounds are free to propose their own layout. Voters use such rounds
//! to close abandoned instances and to recover from data loss without creating a layout.

use super::{Ballot, BallotRejected};
use crate::id::Uid;
use bytes::Bytes;
use std::collections::BTreeSet;

/// A proposal and its ballot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Proposal {
    /// The ballot of the round.
    pub ballot: Ballot,
    /// The proposed layout, as a delta from its parent.
    pub layout: Option<Bytes>,
}

/// A request to a voter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VoteRequest {
    /// Asks the voter to reject all lower ballots.
    Prepare(Ballot),
    /// Asks the voter to accept a proposal.
    Accept(Proposal),
}

/// A voter's state in one instance. It must be durable before the voter responds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VoterState {
    /// The highest ballot that the voter has seen.
    pub promised: Ballot,
    /// The last proposal that the voter accepted.
    pub accepted: Proposal,
    /// Whether the voter may have forgotten votes because it lost data.
    pub has_lost_votes: bool,
}

/// A voter's positive response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Vote {
    /// The last accepted proposal. It is reported only in the prepare phase.
    pub accepted: Proposal,
    /// See [`VoterState::has_lost_votes`].
    pub has_lost_votes: bool,
}

impl VoterState {
    /// Applies a request, unless the voter has promised a higher ballot.
    pub fn vote(&mut self, request: VoteRequest) -> Result<Vote, BallotRejected> {
        let (VoteRequest::Prepare(ballot) | VoteRequest::Accept(Proposal { ballot, .. })) = request;
        if ballot < self.promised {
            return Err(BallotRejected(self.promised));
        }
        self.promised = ballot;
        let mut vote = Vote { has_lost_votes: self.has_lost_votes, ..Vote::default() };
        match request {
            VoteRequest::Prepare(_) => vote.accepted = self.accepted.clone(),
            VoteRequest::Accept(proposal) => self.accepted = proposal,
        }
        Ok(vote)
    }

    /// Returns whether the voter must start a round if no other node does. A promise is enough,
    /// because its proposer may have reached another voter, which could revive the proposal much later.
    pub fn needs_round(&self) -> bool {
        self.has_lost_votes
            || self.accepted.layout.is_some()
            || self.promised > self.accepted.ballot
    }
}

/// The votes in one phase of a round.
#[derive(Debug)]
pub struct Tally {
    voters: usize,
    granted: BTreeSet<Uid>,
    intact: usize,
    newest: Proposal,
}

impl Tally {
    /// Starts a phase with the given number of voters.
    pub fn new(voters: usize) -> Self {
        Self { voters, granted: BTreeSet::new(), intact: 0, newest: Proposal::default() }
    }

    /// Counts a vote.
    pub fn record(&mut self, voter: Uid, vote: Vote) {
        self.intact += usize::from(self.granted.insert(voter) && !vote.has_lost_votes);
        if vote.accepted.ballot > self.newest.ballot {
            self.newest = vote.accepted;
        }
    }

    /// Returns whether the phase has succeeded. Voters that lost data count only if all voters have
    /// responded, because no other record of their votes can exist then.
    pub fn has_quorum(&self) -> bool {
        2 * self.intact > self.voters || self.granted.len() == self.voters
    }

    /// Returns the voters that granted the request.
    pub fn granted(&self) -> &BTreeSet<Uid> {
        &self.granted
    }

    /// Returns the layout to propose after the prepare phase. An earlier proposal takes precedence
    /// over `own`, because it may have been decided.
    pub fn choose(&self, own: Option<Bytes>) -> Option<Bytes> {
        self.newest.layout.clone().or(own)
    }
}
