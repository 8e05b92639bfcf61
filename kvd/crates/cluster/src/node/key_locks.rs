//! Per-key locks for linearizable keyspaces. A node runs one proposal per key at a time, so that
//! its own requests do not preempt each other.

use super::KnownLayouts;
use kvd_core::key::Key;
use kvd_core::paxos::{Ballot, Register};
use proto::token::Token;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use tokio::sync::{Mutex, MutexGuard};

/// Number of lock stripes over which keys are distributed. Each stripe also caches one Paxos
/// decision. The proposer does not cache large decisions, which bounds the total memory use.
const LOCK_STRIPES: usize = 16_384;

/// The cached outcome of the last Paxos round for a key, including the promises already obtained
/// for the next ballot. The next proposal can use these promises to skip the prepare phase, unless
/// another proposer has intervened.
#[derive(Clone, Debug)]
pub struct LastDecision {
    /// The key that the decision applies to.
    pub key: Key,
    /// The decided state of the key.
    pub decided: Register,
    /// The ballot that has been promised for the next proposal.
    pub next: Ballot,
    /// The replicas that promised the next ballot. Each is mapped to its startup count (the number
    /// of times its process has started) at the time of the promise.
    pub promises: BTreeMap<kvd_core::id::Uid, u64>,
    /// The layouts that the proposer used to choose the replicas.
    pub known: KnownLayouts,
}

/// Striped per-key locks. A key's ring token determines which stripe it uses. The stripes are
/// allocated on first use, because many nodes never propose.
#[derive(Debug, Default)]
pub struct KeyLocks(OnceLock<Vec<Mutex<Option<Box<LastDecision>>>>>);

/// A guard for a key lock, which gives access to the last decision cached in the lock's stripe.
pub type KeyGuard<'a> = MutexGuard<'a, Option<Box<LastDecision>>>;

impl KeyLocks {
    /// Acquires the lock stripe for the key whose ring token is `token`. Waiters acquire the lock
    /// in FIFO order.
    pub async fn lock(&self, token: Token) -> KeyGuard<'_> {
        let stripes = self.0.get_or_init(|| (0..LOCK_STRIPES).map(|_| Mutex::default()).collect());
        stripes[token.0 as usize % LOCK_STRIPES].lock().await
    }
}
