//! The sender of a write, and its order relative to other writes and to its own earlier attempts.

use kvd_core::id::RequestId;
use kvd_core::version::object::{ForwardingId, Rank};
use kvd_net::listener::window::WriteWindow;
use kvd_runtime::clock;
use tokio::time::Instant;

/// The sender of a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A client. This node chooses what the write replaces, and may forward or retry it.
    Client,
    /// A node that forwarded the write. It is not forwarded again, because two nodes that disagree about
    /// the key's replicas would form a loop.
    Peer,
}

/// The circumstances in which a write reached this node.
#[derive(Clone, Copy)]
pub(crate) struct Arrival {
    pub(crate) origin: Origin,
    pub(crate) precedence: Precedence,
    /// The start of the write's timeout.
    pub(crate) started: Instant,
}

impl Arrival {
    pub(crate) fn from_client(window: WriteWindow, started: Instant) -> Self {
        Self { origin: Origin::Client, precedence: Precedence::now(window), started }
    }
}

/// The ordering of a write relative to its own earlier attempts and, in a last-write-wins keyspace,
/// to other writes to the same key.
#[derive(Clone, Copy, Default)]
pub(crate) struct Precedence {
    /// The write's sort key for last-write-wins conflict resolution, or 0 if it has none. The
    /// highest rank wins.
    pub(super) rank: u64,
    /// Whether `rank` is known to exceed the rank of every earlier write to the key. If true, any
    /// write with a higher rank must have happened later.
    pub(super) is_above: bool,
    pub(crate) attempt: ForwardAttempt,
    /// Limits when the rank or the replaced versions may be chosen. Except for a touch, the node that
    /// received the client's request makes that choice.
    pub(crate) window: WriteWindow,
}

/// Identifies one attempt to forward a write.
#[derive(Clone, Copy, Default)]
pub(crate) struct ForwardAttempt {
    /// The ID shared by all attempts, or `None` if the write has not been forwarded.
    pub(crate) id: Option<ForwardingId>,
    /// Whether an earlier attempt may have been applied.
    pub(crate) is_retry: bool,
    /// Whether a fallback may coordinate the write because every replica has failed to do so.
    pub(crate) bypasses_replicas: bool,
    /// The session request ID shared by all attempts of a linearizable write.
    pub(crate) session: Option<RequestId>,
}

impl Precedence {
    /// Returns the last-write-wins precedence for a new write, based on the current time.
    pub(crate) fn now(window: WriteWindow) -> Self {
        Self { rank: Rank::now(clock::now_ms(), None).0, window, ..Self::default() }
    }

    pub(crate) fn rank(self) -> Rank {
        Rank(self.rank)
    }

    pub(crate) fn at_least(self, rank: Rank) -> Self {
        Self { rank: self.rank.max(rank.0), ..self }
    }

    /// Returns whether the write has no last-write-wins rank.
    pub(crate) fn is_unranked(self) -> bool {
        self.rank == 0
    }

    /// Returns a precedence greater than `rank`. Used to retry a write that lost to a stored value
    /// with that rank.
    pub(crate) fn above(rank: Rank) -> Self {
        Self { rank: Rank::now(clock::now_ms(), Some(rank)).0, is_above: true, ..Self::default() }
    }
}
