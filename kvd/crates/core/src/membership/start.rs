//! Detects a node that restarted from an old copy of its data directory.
//!
//! A node cannot detect locally that its whole directory was restored from an older copy, because
//! the identity file and the database still agree. Its peers can: each one persists the newest
//! start it has seen of every other member. A node resumes its previous incarnation only after
//! every other member has confirmed that it saw no later start. Until then, and whenever there is
//! doubt, the node versions its writes under an incarnation that is unique to this start. That
//! costs one new actor for each key written, but cannot destroy data.
//!
//! A copy taken while the node was running belongs to the same start that the peers recorded, so a
//! node started from it appears to be a valid later start. Each peer therefore also records the
//! synced WAL position that the node last reported. A start that recovers a lower position has lost
//! acknowledged writes.

use crate::id::Incarnation;
use std::cmp::Ordering;

/// One start of a node, as announced to its peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Start {
    /// The number of times the node has started, including this start.
    pub count: u64,
    /// The incarnation created by this start. It distinguishes two starts with the same count.
    pub incarnation: Incarnation,
    /// The WAL position recovered at this start; 0 if not reported.
    pub recovered: u64,
    /// Whether the node already knows that it lost data.
    pub knows_loss: bool,
}

/// The newest start of a node that a peer has recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordedStart {
    /// The node's start count.
    pub count: u64,
    /// The incarnation created by that start.
    pub incarnation: Incarnation,
    /// The latest WAL position that the node reported as synced.
    pub position: u64,
}

/// The result of comparing an announced start with the recorded one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartCheck {
    /// The start is newer than the recorded one. It must be persisted before responding to the
    /// node.
    Newer,
    /// The start is the recorded one.
    Known,
    /// The node has already had a later start, or an equal one from another copy of its directory,
    /// and has lost its state since then. Contains the start count that the node must exceed.
    RolledBack(u64),
    /// The start is newer, but recovered less than the node had synced. The node must be notified.
    /// The start must not be recorded until the node knows about the loss, because otherwise no
    /// peer would notify it again after a `kill -9`.
    LostWrites,
}

/// Compares the start that a node announces with the newest start recorded for that node.
pub fn check_start(recorded: Option<RecordedStart>, announced: Start) -> StartCheck {
    let Some(recorded) = recorded else { return StartCheck::Newer };
    let is_the_same = recorded.incarnation == announced.incarnation;
    match recorded.count.cmp(&announced.count) {
        Ordering::Equal if is_the_same => StartCheck::Known,
        Ordering::Equal | Ordering::Greater => StartCheck::RolledBack(recorded.count),
        Ordering::Less if has_undetected_loss(recorded.position, announced) => {
            StartCheck::LostWrites
        }
        Ordering::Less => StartCheck::Newer,
    }
}

/// Returns whether a later start recovered less than the synced `position` without being aware of
/// the loss.
fn has_undetected_loss(position: u64, announced: Start) -> bool {
    announced.recovered != 0 && announced.recovered < position && !announced.knows_loss
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(count: u64, incarnation: u128) -> Start {
        let incarnation = Incarnation(incarnation);
        Start { count, incarnation, recovered: 70, knows_loss: false }
    }

    fn seen(count: u64, incarnation: u128) -> Option<RecordedStart> {
        Some(RecordedStart { count, incarnation: Incarnation(incarnation), position: 70 })
    }

    #[test]
    fn start_is_classified_as_newer_known_or_rolled_back() {
        assert_eq!(check_start(None, start(1, 7)), StartCheck::Newer);
        assert_eq!(check_start(seen(1, 7), start(1, 7)), StartCheck::Known);
        assert_eq!(check_start(seen(1, 7), start(2, 8)), StartCheck::Newer);
        assert_eq!(check_start(seen(5, 7), start(2, 8)), StartCheck::RolledBack(5));
        // An older copy of the directory that has been started as many times as the original.
        assert_eq!(check_start(seen(5, 7), start(5, 8)), StartCheck::RolledBack(5));
    }

    #[test]
    fn later_start_below_synced_position_has_lost_writes() {
        let less = Start { recovered: 69, ..start(2, 8) };
        assert_eq!(check_start(seen(1, 7), less), StartCheck::LostWrites);
        assert_eq!(check_start(seen(1, 7), Start { knows_loss: true, ..less }), StartCheck::Newer);
        assert_eq!(check_start(seen(1, 7), Start { recovered: 71, ..less }), StartCheck::Newer);
        assert_eq!(
            check_start(seen(1, 7), Start { recovered: 0, ..less }),
            StartCheck::Newer,
            "an unreported position should be ignored"
        );
        assert_eq!(check_start(None, less), StartCheck::Newer);
        // The recorded position advances while the node runs, so it normally exceeds the position
        // recovered at that same start.
        assert_eq!(check_start(seen(2, 8), less), StartCheck::Known);
    }
}
