//! The per-key queues of requests to linearizable keys. A node runs one Paxos round per key at a time,
//! and the requests that arrive in the meantime share the next round.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::paxos::Register;
use kvd_core::paxos::batch::PriorProposal;
use kvd_core::paxos::change::{Change, Outcome, ProgramOutput};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::trace::Trace;
use kvd_runtime::metrics::AtomicCounter;
use kvd_runtime::sync::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The maximum number of requests that wait for one key. Further requests are rejected.
const QUEUED_MAX: usize = 4096;

/// The number of replicas that must take part in a round.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum QuorumRequirement {
    /// A majority of the key's replicas.
    Majority,
    /// At least the given number of replicas. The number must be greater than a majority.
    AtLeast(u8),
    /// Every replica that responds. The round then also repairs any stale replicas.
    All,
}

impl QuorumRequirement {
    /// Returns the required number of replicas for [`Self::AtLeast`], or `None` for the other
    /// variants.
    pub fn quorum(self) -> Option<u8> {
        match self {
            Self::AtLeast(replicas) => Some(replicas),
            Self::Majority | Self::All => None,
        }
    }
}

/// A read-modify-write operation. It runs again if its round fails, so it must have no side effects.
pub trait Program: Send + Sync {
    /// Returns whether the program can run for longer than a Paxos round.
    fn may_be_slow(&self) -> bool;

    /// Runs the program on the key's current state. Returns `None` if it must wait for a later round.
    fn run<'a>(
        &'a self,
        current: &'a Register,
    ) -> BoxFuture<'a, Result<Option<ProgramOutput>, Failure>>;
}

/// A request to decide by consensus.
pub struct Proposal {
    pub change: Change,
    /// The program that computes the operation of `change`, if any.
    pub program: Option<Box<dyn Program>>,
    pub required: QuorumRequirement,
    pub started: Instant,
    pub until: Instant,
}

impl Proposal {
    /// Creates a proposal that needs a majority and has no program.
    pub fn new(change: Change, started: Instant, until: Instant) -> Self {
        Self { change, program: None, required: QuorumRequirement::Majority, started, until }
    }
}

/// The result of a proposal.
pub struct Decision {
    /// The key's value, version and lease immediately after the request. Its request history may be
    /// incomplete, so it must never be stored.
    pub register: Register,
    pub done: Outcome,
    /// The replies that the request's program produced on this node.
    pub replies: Vec<Bytes>,
    /// The replicas that are known to store the decided state.
    pub holders: Arc<[Uid]>,
}

/// Exclusive ownership of a request. Either a round takes it to propose the request, or the caller
/// takes it to withdraw the request.
#[derive(Clone, Default)]
pub(crate) struct Claim(Arc<AtomicBool>);

impl Claim {
    pub(crate) fn try_take(&self) -> bool {
        !self.0.swap(true, SeqCst)
    }

    pub(crate) fn release(&self) {
        self.0.store(false, SeqCst);
    }
}

/// A proposal and its state across rounds.
pub(crate) struct QueuedProposal {
    pub(crate) proposal: Proposal,
    /// Set once a round has proposed the write. The rounds then keep the claim.
    pub(crate) sent: Option<PriorProposal>,
    pub(crate) replies: Vec<Bytes>,
    pub(crate) claim: Claim,
    pub(crate) trace: Option<Trace>,
    pub(crate) responder: oneshot::Sender<Result<Decision, Failure>>,
}

impl QueuedProposal {
    /// Fails the request. The outcome is unknown if an acceptor may hold an earlier round's proposal.
    pub(crate) fn fail(self, failure: Failure) {
        let is_understated =
            self.sent.is_some() && failure.outcome() != proto::v1::Outcome::Unknown;
        let failure = if is_understated { errors::mark_outcome_unknown(failure) } else { failure };
        let _ = self.responder.send(Err(failure)); // the caller may have stopped waiting
    }
}

/// The queues of the keys for which this node is running rounds.
#[derive(Default)]
pub struct ProposalQueues {
    keys: Mutex<BTreeMap<Key, KeyQueue>>,
    /// The number of rounds that this node has decided.
    pub rounds: AtomicCounter,
    /// The number of requests in those rounds.
    pub requests: AtomicCounter,
}

struct KeyQueue {
    waiting: Vec<QueuedProposal>,
    /// The latest time at which the key is known to make progress.
    progress_at: Option<Instant>,
}

impl ProposalQueues {
    /// Queues a request. Returns whether the key was idle, in which case the caller must run its rounds.
    pub(crate) fn push(&self, key: &Key, request: QueuedProposal) -> Result<bool, Failure> {
        let mut keys = self.lock();
        let Some(queue) = keys.get_mut(key) else {
            keys.insert(key.clone(), KeyQueue { waiting: vec![request], progress_at: None });
            return Ok(true);
        };
        if queue.waiting.len() >= QUEUED_MAX {
            return Err(errors::key_overloaded());
        }
        queue.waiting.push(request);
        Ok(false)
    }

    /// Returns `unfinished` to the queue, and takes the oldest request together with all
    /// others that need the same quorum.
    pub(crate) fn take_batch(
        &self,
        key: &Key,
        unfinished: Vec<QueuedProposal>,
    ) -> Vec<QueuedProposal> {
        let mut keys = self.lock();
        let Some(KeyQueue { waiting, .. }) = keys.get_mut(key) else { return Vec::new() };
        if !unfinished.is_empty() {
            waiting.splice(..0, unfinished);
            waiting.sort_by_cached_key(|it| it.proposal.started);
        }
        waiting.retain(|it| !it.responder.is_closed());
        let required = waiting.first().map(|it| it.proposal.required);
        let is_compatible = |it: &QueuedProposal| Some(it.proposal.required) == required;
        if waiting.iter().all(is_compatible) {
            return std::mem::take(waiting);
        }
        waiting.extract_if(.., |it| is_compatible(it)).collect()
    }

    /// Marks the key as idle, unless a request is waiting. Returns whether the key is idle.
    pub(crate) fn try_close(&self, key: &Key) -> bool {
        let mut keys = self.lock();
        let is_idle = keys.get(key).is_none_or(|queue| queue.waiting.is_empty());
        if is_idle {
            keys.remove(key);
        }
        is_idle
    }

    /// Marks the key as idle, and drops its requests.
    pub(crate) fn abandon(&self, key: &Key) {
        let _queue = self.lock().remove(key);
    }

    pub(crate) fn record_progress(&self, key: &Key, at: Instant) {
        if let Some(queue) = self.lock().get_mut(key) {
            queue.progress_at = Some(at);
        }
    }

    pub(crate) fn has_progressed_since(&self, key: &Key, since: Instant) -> bool {
        self.lock().get(key).is_some_and(|queue| queue.progress_at >= Some(since))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, KeyQueue>> {
        self.keys.lock()
    }
}
