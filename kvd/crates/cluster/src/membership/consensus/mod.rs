//! Decides the successor of the newest layout. This module performs the I/O for
//! [`kvd_core::paxos::layouts`]. Any node can propose, and client requests never involve the voters.

mod recovery;
mod round;
mod voter;

pub use recovery::run_recovery;

pub(super) use round::{Electorate, RoundOutcome, learn, run_round};
pub use voter::{handle_vote_call, load_votes, record_data_loss};
