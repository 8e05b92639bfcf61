//! The member directory, which replaces SWIM in a sparse cluster.
//!
//! SWIM probes random members, which would need a new connection for each probe. In a sparse
//! cluster, each member is instead monitored by the nodes that have links to it, and the directory
//! carries their suspicions to all other nodes. It changes only when a member fails, recovers or
//! changes its status, so an idle cluster sends no updates.
//!
//! Only a member itself increments the version of its entry, which refutes all earlier suspicions.
//! "Down" is never gossiped: each node declares a member down after it has held an unrefuted
//! suspicion for a timeout. A node that returns from isolation therefore cannot make the rest of the
//! cluster treat healthy members as down.

use super::liveness::{SUSPICION_TIMEOUT_MS, State};
use crate::id::Uid;
use crate::membership::sickness::Sickness;
use std::collections::BTreeMap;

/// The conditions of a running member that every other member must know.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct MemberStatus {
    /// Whether the member rejects client requests.
    pub is_draining: bool,
    /// Whether the member rejects puts.
    pub is_disk_full: bool,
    /// Whether the member is excluded from read quorums.
    pub has_lost_data: bool,
    /// Whether the member's system clock disagrees with those of its peers.
    pub is_clock_skewed: bool,
    /// The reason why the member is sick.
    pub sickness: Option<Sickness>,
    /// Whether the member has a slow link, or one that has been down for several seconds.
    pub has_link_faults: bool,
    /// Whether the member stores keys that are lost on every replica.
    pub has_lost_keys: bool,
    /// Whether the member keeps crashing and restarting.
    pub is_crash_looping: bool,
    /// Whether the member's partitions may lack writes that no replica has any longer.
    pub has_unrecovered_damage: bool,
    /// Whether one of the member's open data files has been deleted.
    pub uses_deleted_file: bool,
    /// A bitmap of the member's other health conditions. A 0.11.0 node drops it when it relays a
    /// report. It is the last field so that the complete report is the greater one.
    pub conditions: u64,
}

/// A member's directory entry. The greater of two reports wins, and a member without an entry has
/// the default report.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct MemberReport {
    /// A counter that only the member increments.
    pub version: u64,
    /// Whether a node has failed to reach the member since it published this version.
    pub is_suspected: bool,
    /// The status that the member published.
    pub status: MemberStatus,
}

/// One node's copy of the member directory.
#[derive(Debug, Default)]
pub struct Directory {
    /// Each member's report and the sequence number of its last change.
    reports: BTreeMap<Uid, (MemberReport, u64)>,
    /// The members in the order of their last change.
    changes: BTreeMap<u64, Uid>,
    sequence: u64,
    /// The local time at which each current suspicion was recorded.
    suspected_at_ms: BTreeMap<Uid, u64>,
}

impl Directory {
    /// Returns the latest report about `member`.
    pub fn report(&self, member: Uid) -> MemberReport {
        self.reports.get(&member).map(|(report, _)| *report).unwrap_or_default()
    }

    /// Records `report` unless a newer one is known. Returns whether the directory changed.
    pub fn merge(&mut self, member: Uid, report: MemberReport, now_ms: u64) -> bool {
        if report <= self.report(member) {
            return false;
        }
        self.sequence += 1;
        if let Some((_, previous)) = self.reports.insert(member, (report, self.sequence)) {
            self.changes.remove(&previous);
        }
        self.changes.insert(self.sequence, member);
        match report.is_suspected {
            true => self.suspected_at_ms.insert(member, now_ms),
            false => self.suspected_at_ms.remove(&member),
        };
        true
    }

    /// Records that this node cannot reach `member`.
    pub fn suspect(&mut self, member: Uid, now_ms: u64) {
        self.merge(member, MemberReport { is_suspected: true, ..self.report(member) }, now_ms);
    }

    /// Corrects this node's own entry if it is suspected or shows a different status. The version
    /// need not be persisted, because a restarted node receives its old entry from its peers.
    pub fn publish(&mut self, me: Uid, status: MemberStatus) {
        let known = self.report(me);
        if known.is_suspected || known.status != status {
            let version = known.version.saturating_add(1);
            self.merge(me, MemberReport { version, is_suspected: false, status }, 0);
        }
    }

    /// Returns the liveness state of `member` in a cluster of `members` nodes.
    pub fn state(&self, member: Uid, members: usize, now_ms: u64) -> State {
        let timeout_ms = SUSPICION_TIMEOUT_MS * u64::from(members.max(1).ilog10() + 1);
        match self.suspected_at_ms.get(&member) {
            None => State::Up,
            Some(at_ms) if now_ms.saturating_sub(*at_ms) < timeout_ms => State::Suspect,
            Some(_) => State::Down,
        }
    }

    /// Returns the sequence number of the last change.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the reports that changed after `sequence`.
    pub fn changes_since(&self, sequence: u64) -> impl Iterator<Item = (Uid, MemberReport)> {
        self.changes.range(sequence + 1..).map(|(_, member)| (*member, self.report(*member)))
    }

    /// Removes the entries of former members.
    pub fn retain(&mut self, is_member: impl Fn(Uid) -> bool) {
        self.reports.retain(|uid, _| is_member(*uid));
        self.changes.retain(|_, uid| is_member(*uid));
        self.suspected_at_ms.retain(|uid, _| is_member(*uid));
    }
}

/// How long a link must keep failing before its peer is suspected. Every suspicion is sent to all
/// nodes, so a brief interruption should not raise one.
const SUSPECT_AFTER_MS: u64 = 1_000;

/// The delay before a peer that refuted a suspicion is suspected again over the same failed link.
/// The peer may have failed after its refutation.
const SUSPECT_AGAIN_AFTER_MS: u64 = 30_000;

/// Decides when a failed link leads to a suspicion.
#[derive(Clone, Copy, Debug)]
pub struct FailedLink {
    suspect_at_ms: u64,
}

impl FailedLink {
    /// Starts tracking a link that failed at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self { suspect_at_ms: now_ms + SUSPECT_AFTER_MS }
    }

    /// Returns whether this node should suspect the peer now.
    pub fn should_suspect(&mut self, is_suspected: bool, now_ms: u64) -> bool {
        let is_due = now_ms >= self.suspect_at_ms;
        if is_due || is_suspected {
            self.suspect_at_ms = now_ms + SUSPECT_AGAIN_AFTER_MS;
        }
        is_due && !is_suspected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: Uid = Uid(7);

    fn send(from: &Directory, to: &mut Directory, now_ms: u64) {
        from.changes_since(0).for_each(|(uid, report)| _ = to.merge(uid, report, now_ms));
    }

    #[test]
    fn old_suspicion_from_an_isolated_node_can_be_refuted_in_time() {
        let [mut isolated, mut other, mut member] = <[Directory; 3]>::default();
        isolated.suspect(MEMBER, 0);
        assert_eq!(isolated.state(MEMBER, 1000, 60_000), State::Down);
        send(&isolated, &mut other, 60_000);
        assert_eq!(other.state(MEMBER, 1000, 61_000), State::Suspect);
        send(&other, &mut member, 61_000);
        member.publish(MEMBER, MemberStatus::default());
        send(&member, &mut other, 62_000);
        send(&isolated, &mut other, 63_000);
        assert_eq!(other.state(MEMBER, 1000, 120_000), State::Up);
    }

    #[test]
    fn restarted_member_replaces_the_status_of_its_previous_process() {
        let [mut before, mut after] = <[Directory; 2]>::default();
        before.publish(MEMBER, MemberStatus { is_draining: true, ..MemberStatus::default() });
        after.publish(MEMBER, MemberStatus::default());
        assert_eq!(after.changes_since(0).count(), 0, "a healthy member needs no entry");
        send(&before, &mut after, 0);
        after.publish(MEMBER, MemberStatus::default());
        send(&after, &mut before, 0);
        assert_eq!(before.report(MEMBER).status, MemberStatus::default());
        assert_eq!(before.changes_since(0).count(), 1);
        assert_eq!(before.changes_since(before.sequence()).count(), 0);
    }

    #[test]
    fn failed_link_repeats_a_refuted_suspicion_only_after_a_delay() {
        let mut link = FailedLink::new(0);
        let decisions = [500, 1_000, 20_000, 31_000].map(|at| link.should_suspect(false, at));
        assert_eq!(decisions, [false, true, false, true]);
    }
}
