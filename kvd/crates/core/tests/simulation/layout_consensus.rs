//! Simulates proposers that race for the successor of one layout.

use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::paxos::Ballot;
use kvd_core::paxos::layouts::{Proposal, Tally, VoteRequest, VoterState};
use std::collections::BTreeSet;
use test_support::rng::Rng;

const VOTERS: usize = 3;
const SEEDS: u64 = 5000;

/// Returns the layouts that were decided. `wiped` is the state of a voter after it has lost its disk.
fn race(seed: u64, wiped: &VoterState) -> BTreeSet<Bytes> {
    let (mut rng, mut voters, mut decided) =
        (Rng::new(seed), vec![VoterState::default(); VOTERS], BTreeSet::new());
    let start = |time, tag| (VoteRequest::Prepare(Ballot { time, tag }), Tally::new(VOTERS));
    let values = [Some(Bytes::from("a")), Some(Bytes::from("b")), None];
    let mut rounds = [0, 1, 2].map(|tag| start(1, tag));
    for step in 2..100 {
        let (proposer, voter) = (rng.below(rounds.len()), rng.below(VOTERS));
        let (request, tally) = &mut rounds[proposer];
        if rng.below(20) == 0 {
            voters[0] = wiped.clone();
        }
        let Ok(vote) = voters[voter].vote(request.clone()) else {
            if rng.below(4) == 0 {
                rounds[proposer] = start(step, 0);
            }
            continue;
        };
        tally.record(Uid(voter as u128), vote);
        match request {
            _ if !tally.has_quorum() => {}
            VoteRequest::Prepare(ballot) => {
                let proposal =
                    Proposal { ballot: *ballot, layout: tally.choose(values[proposer].clone()) };
                rounds[proposer] = (VoteRequest::Accept(proposal), Tally::new(VOTERS));
            }
            VoteRequest::Accept(proposal) => decided.extend(proposal.layout.clone()),
        }
    }
    decided
}

#[test]
fn one_successor_is_decided_despite_races_and_a_lost_disk() {
    let wiped = VoterState { has_lost_votes: true, ..VoterState::default() };
    assert_eq!((0..SEEDS).map(|seed| race(seed, &wiped).len()).max(), Some(1));
}

#[test]
fn simulation_detects_a_voter_that_conceals_its_lost_disk() {
    assert!((0..SEEDS).any(|seed| race(seed, &VoterState::default()).len() > 1));
}

#[test]
fn voter_with_only_a_promise_closes_the_instance() {
    let (mut voter, ballot) = (VoterState::default(), Ballot { time: 1, tag: 0 });
    voter.vote(VoteRequest::Prepare(ballot)).unwrap();
    assert!(voter.needs_round());
    voter.vote(VoteRequest::Accept(Proposal { ballot, layout: None })).unwrap();
    assert!(!voter.needs_round());
}
