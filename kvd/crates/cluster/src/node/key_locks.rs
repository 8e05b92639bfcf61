//! Whose turn it is to have something decided about a key: this node does one thing a key at a time, so that
//! its own requests do not get in each other's way.

use super::Known;
use kvd_core::key::Key;
use kvd_core::paxos::{Ballot, Register};
use proto::token::Token;
use std::collections::BTreeMap;
use tokio::sync::{Mutex, MutexGuard};

/// Keys share so many turns. What is kept in each is bounded too, by who keeps it.
const TURNS: usize = 16_384;

/// What was decided last in a turn, and who has promised to take what its proposer decides next: as long as
/// nobody else comes in between, that need not be asked for.
#[derive(Clone, Debug)]
pub struct Last {
    /// Of this key.
    pub key: Key,
    /// This was decided.
    pub decided: Register,
    /// This is promised.
    pub next: Ballot,
    /// By these, who had been started so often then.
    pub promises: BTreeMap<kvd_core::id::Uid, u64>,
    /// What its proposer knew of the layouts.
    pub known: Known,
}

/// Turns of all keys.
#[derive(Debug)]
pub struct Turns(Vec<Mutex<Option<Box<Last>>>>);

/// One turn.
pub type Turn<'a> = MutexGuard<'a, Option<Box<Last>>>;

impl Default for Turns {
    fn default() -> Self {
        Self((0..TURNS).map(|_| Mutex::default()).collect())
    }
}

impl Turns {
    /// Waits for that of a key, in the order of those who came.
    pub async fn of(&self, token: Token) -> Turn<'_> {
        self.0[token.0 as usize % TURNS].lock().await
    }
}
