//! Detects a node that restarted from an old copy of its data directory.
//!
//! A node cannot detect locally that its whole directory was restored from an older copy, because
//! the identity file and the database are still consistent with each other. Its peers can detect
//! the rollback, because each node persists a record of every other member's most recent startup. A
//! node resumes its previous incarnation only after every peer, or every witness, confirms that it has
//! not seen a later startup. Until then, and in any ambiguous case, the node versions its writes
//! under an incarnation that is unique to the current process. This adds one actor to each key
//! written, but cannot cause data loss.
//!
//! A copy taken while the node was running has the same start count that the peers recorded, so a
//! node started from that copy looks like a normal restart. Each peer therefore also records the
//! last synced WAL position that the node reported. If the node recovers to a lower position, it
//! has lost acknowledged writes.
//!
//! A loss sets the WAL back, so the node [offsets](offset_position) the positions that it reports
//! afterward. Earlier releases did not, so their records can make a node that has long since
//! recovered look rolled back. See [`is_ambiguous`].

use crate::id::Incarnation;
use std::cmp::Ordering;

/// The number of low bits in a reported position that hold the WAL position. They cover 4 PiB of log.
const WAL_POSITION_BITS: u32 = 44;

/// The highest start count that offsets a position. It leaves room for a WAL that outgrows its bits.
const OFFSET_COUNT_MAX: u64 = (u64::MAX >> WAL_POSITION_BITS) - 1024;

/// The startup information that a node announces to its peers so that they can detect a rollback of
/// its data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StartAnnouncement {
    /// The number of times the node's process has started, including the current startup.
    pub count: u64,
    /// The incarnation created at this startup. It distinguishes two startups that have the same
    /// start count.
    pub incarnation: Incarnation,
    /// The WAL position that the node recovered at startup, or 0 if it was not reported.
    pub recovered: u64,
    /// Whether the node has detected a loss of unknown keys since this startup.
    pub knows_loss: bool,
}

/// A peer's record of a node's most recent startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordedStart {
    /// The number of times the node's process has started.
    pub count: u64,
    /// The incarnation that the node created at startup.
    pub incarnation: Incarnation,
    /// The latest WAL position that the node reported as synced.
    pub position: u64,
}

/// The result of comparing a node's startup announcement with the recorded startup of that node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartCheck {
    /// The announced startup is newer than the recorded one. The announcement must be persisted
    /// before responding to the node.
    Newer,
    /// The announced startup is already recorded.
    Known,
    /// The node's data directory was rolled back, because a different startup with an equal or
    /// higher start count is already recorded. Contains the recorded start count, which the node
    /// must exceed.
    RolledBack(u64),
    /// The node restarted and lost writes: it recovered to a lower WAL position than it had
    /// previously synced. The node must be notified of the loss.
    ///
    /// The new startup must not be recorded until the node acknowledges the loss. Recording it
    /// would overwrite the evidence of the loss, so a node that crashed before handling the
    /// notification would never be notified again.
    LostWrites,
}

/// Compares a node's startup announcement with the most recent startup recorded for that node.
pub fn check_start(recorded: Option<RecordedStart>, announced: StartAnnouncement) -> StartCheck {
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

/// Returns whether a restarted node has lost writes without detecting the loss. `position` is the
/// last WAL position that the node reported as synced. Writes were lost if the node recovered to a
/// lower position.
fn has_undetected_loss(position: u64, announced: StartAnnouncement) -> bool {
    announced.recovered != 0 && announced.recovered < position && !announced.knows_loss
}

/// Returns the position that a node reports for `wal_position`, if it last lost data at the start
/// `loss_count`. Start counts survive a loss, so the result exceeds all positions from before it.
pub fn offset_position(wal_position: u64, loss_count: u64) -> u64 {
    wal_position.saturating_add(loss_count.min(OFFSET_COUNT_MAX) << WAL_POSITION_BITS)
}

/// Returns the WAL position in the result of [`offset_position`].
pub fn remove_offset(position: u64) -> u64 {
    position & ((1 << WAL_POSITION_BITS) - 1)
}

/// Returns whether a node that announces a lower position than the recorded one may instead have
/// admitted a loss, and recovered from it, during a start that the record has missed.
pub fn is_ambiguous(recorded: Option<RecordedStart>, announced: StartAnnouncement) -> bool {
    check_start(recorded, announced) == StartCheck::LostWrites
        && recorded.is_some_and(|recorded| announced.count - recorded.count > 1)
}

/// Returns whether a node believes a peer that accuses it of a rollback, although the node has
/// [ambiguous](is_ambiguous) evidence against that peer too.
///
/// Each record is then newer than the other node's disk, so one of them predates a completed
/// recovery. A recovery advances the collection horizon, which therefore identifies the older disk.
/// If the horizons are equal, both nodes admit a loss.
pub fn yields_to_accuser(own_horizon_ms: u64, accuser_horizon_ms: u64) -> bool {
    own_horizon_ms <= accuser_horizon_ms
}

/// Returns whether a node accepts a report of its own rollback from a peer that also appears to be
/// rolled back. `verdict` is the result of checking the peer's start.
///
/// Recreating an identity file resets the start count. If that happens on every node, only a peer that
/// appears to be rolled back can report the earlier count. A node accepts that report only if it is
/// already excluded from read quorums, so that such a peer cannot exclude an intact node.
pub fn accepts_report_from_rolled_back_peer(verdict: StartCheck, is_read_eligible: bool) -> bool {
    matches!(verdict, StartCheck::RolledBack(_)) && !is_read_eligible
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_lost_data_accepts_a_report_from_a_rolled_back_peer() {
        let recorded = make_recorded_start(3, 7);
        let reset = check_start(recorded, make_start(1, 8));
        assert!(accepts_report_from_rolled_back_peer(reset, false));
        assert!(!accepts_report_from_rolled_back_peer(reset, true));
        assert!(!accepts_report_from_rolled_back_peer(StartCheck::LostWrites, false));
    }

    #[test]
    fn positions_after_a_loss_exceed_all_earlier_ones() {
        let large = (1 << WAL_POSITION_BITS) - 1;
        assert_eq!(offset_position(large, 0), large);
        assert!(offset_position(0, 1) > large);
        assert!(offset_position(0, 8) > offset_position(large, 7));
        assert!(offset_position(large + 2, u64::MAX) > offset_position(large + 1, u64::MAX));
    }

    #[test]
    fn lost_writes_are_ambiguous_only_after_a_missed_start() {
        let lower = |count| StartAnnouncement { recovered: 69, ..make_start(count, 8) };
        let recorded = make_recorded_start(3, 7);
        let verdicts = [2, 4, 5].map(|count| is_ambiguous(recorded, lower(count)));
        assert_eq!(verdicts, [false, false, true]);
        assert!(!is_ambiguous(recorded, make_start(5, 8)));
    }

    fn make_start(count: u64, incarnation: u128) -> StartAnnouncement {
        let incarnation = Incarnation(incarnation);
        StartAnnouncement { count, incarnation, recovered: 70, knows_loss: false }
    }

    fn make_recorded_start(count: u64, incarnation: u128) -> Option<RecordedStart> {
        Some(RecordedStart { count, incarnation: Incarnation(incarnation), position: 70 })
    }

    #[test]
    fn start_is_classified_as_newer_known_or_rolled_back() {
        assert_eq!(check_start(None, make_start(1, 7)), StartCheck::Newer);
        assert_eq!(check_start(make_recorded_start(1, 7), make_start(1, 7)), StartCheck::Known);
        assert_eq!(check_start(make_recorded_start(1, 7), make_start(2, 8)), StartCheck::Newer);
        assert_eq!(
            check_start(make_recorded_start(5, 7), make_start(2, 8)),
            StartCheck::RolledBack(5)
        );
        // An older copy of the directory that has been started as many times as the original.
        assert_eq!(
            check_start(make_recorded_start(5, 7), make_start(5, 8)),
            StartCheck::RolledBack(5)
        );
    }

    #[test]
    fn restart_below_synced_position_is_reported_as_lost_writes() {
        let less = StartAnnouncement { recovered: 69, ..make_start(2, 8) };
        assert_eq!(check_start(make_recorded_start(1, 7), less), StartCheck::LostWrites);
        assert_eq!(
            check_start(make_recorded_start(1, 7), StartAnnouncement { knows_loss: true, ..less }),
            StartCheck::Newer
        );
        assert_eq!(
            check_start(make_recorded_start(1, 7), StartAnnouncement { recovered: 71, ..less }),
            StartCheck::Newer
        );
        assert_eq!(
            check_start(make_recorded_start(1, 7), StartAnnouncement { recovered: 0, ..less }),
            StartCheck::Newer,
            "an unreported position should be ignored"
        );
        assert_eq!(check_start(None, less), StartCheck::Newer);
        // The recorded position advances while the node runs, so it normally exceeds the position
        // recovered at that same start.
        assert_eq!(check_start(make_recorded_start(2, 8), less), StartCheck::Known);
    }
}
