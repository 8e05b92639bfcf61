//! The events that a node reports to a [simulation's observer](kvd_runtime::simulation::observe). The
//! observer compares them with the true state of all nodes, and can make peer calls fail.

use bytes::Bytes;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::paxos::Ballot;
use kvd_core::version::object::Object;
use kvd_runtime::simulation;
use proto::v1::{ReadAnswer, call};
use std::time::Duration;

/// A coordinator has concluded that a write or a Paxos proposal has reached its quorum.
pub struct Acknowledgement {
    pub key: Key,
    /// The encoded object that was replicated.
    pub object: Bytes,
    /// The number of nodes that the quorum requires.
    pub needed: u8,
}

/// A replica has responded to a read, and the response counts toward the read quorum.
pub struct ReadVote {
    pub key: Key,
    pub copy: VotedCopy,
}

/// The copy that a [`ReadVote`] contains.
pub enum VotedCopy {
    Local(Object),
    Remote(ReadAnswer),
}

/// An acceptor has granted a prepare or accept request for a linearizable key.
pub struct PaxosVote {
    pub key: Key,
    pub ballot: Ballot,
    /// The proposer's newest layout.
    pub layout: LayoutId,
    /// For a prepare request, the state that the acceptor reports as accepted.
    pub reported: Option<Object>,
}

/// A voter has granted a prepare or accept request for the successor of the layout `parent`.
pub struct LayoutVote {
    pub parent: LayoutId,
    pub ballot: Ballot,
}

/// A call is about to be sent to a peer.
pub struct PeerCall {
    pub to: Uid,
    pub body: call::Body,
    /// The fault to inject, which the observer sets.
    pub fault: Option<CallFault>,
}

/// A fault that affects one peer call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallFault {
    DelayRequest(Duration),
    DelayResponse(Duration),
    LoseRequest,
    LoseResponse,
}

/// A node is about to apply one of its internal limits.
pub struct Limit {
    pub name: &'static str,
    /// Whether to use a limit that a short run reaches, which the observer sets.
    pub is_small: bool,
}

/// Returns `normal`, or `small` if a simulation has chosen to reduce this limit.
pub fn vary_limit<T>(name: &'static str, normal: T, small: T) -> T {
    let limit = simulation::observe(|| Limit { name, is_small: false });
    if limit.is_some_and(|limit| limit.is_small) { small } else { normal }
}
