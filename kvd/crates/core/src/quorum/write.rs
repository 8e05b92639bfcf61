//! The state machine of one put or delete. It consumes acknowledgements and decides where to send
//! the object and when to respond. It has no clock and performs no I/O.
//!
//! The object is sent to every primary replica, and the client gets a response when W of them have
//! persisted it.
//!
//! - In a sloppy keyspace, a fallback replaces a primary that is down, or that fails or stalls while
//!   the quorum needs it. The fallback stores a hint and counts toward W. If no primary can
//!   coordinate, a fallback does.
//! - In a strict keyspace, only primaries count. If fewer than W are up, the write is rejected
//!   immediately.
//!
//! If no fallback replaces a primary, the coordinator stores a hint for it. That hint does not
//! count toward W, because the coordinator's disk already has the write.
//!
//! During rebalancing, a key has several replica sets, and each must reach its own W. The same
//! applies to a write that waits for several regions. Replicas in other regions are sent the object
//! too, but the write does not wait for them.
//!
//! The members of one set are not fallbacks for the others, because they already receive the write.
//! In a sloppy keyspace, their copies *substitute* for a member that is down or overdue instead.

use crate::id::Uid;
use crate::placement::layout::Mode;
use crate::placement::preference::WriteSet;
use crate::placement::region::RegionId;
use crate::small_map::SmallMap;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The parameters of a write.
#[derive(Clone, Debug)]
pub struct WriteSpec {
    /// All active replica sets.
    pub sets: Vec<WriteSet>,
    /// See [`ReplicaSets::vacancies`](crate::placement::preference::ReplicaSets::vacancies).
    pub vacancies: Vec<WriteSet>,
    /// The keyspace's quorum mode, which determines whether fallbacks count toward the write
    /// quorum.
    pub mode: Mode,
    /// The coordinating node, which also stores the write on its own disk.
    pub coordinator: Uid,
    /// The primary replicas of all replica sets. The coordinator is a primary unless all primaries
    /// are down.
    pub primaries: Vec<Uid>,
    /// The replicas that are believed to be down. The write is not sent to them.
    pub down: BTreeSet<Uid>,
    /// The available fallbacks, in order of preference. Unused in a strict keyspace.
    pub fallbacks: Vec<Uid>,
    /// The replicas that the write does not wait for. Fallbacks never replace them.
    pub remote: Vec<Uid>,
    /// The region of the coordinator and of each primary and fallback, or an empty map if the regions
    /// do not matter.
    pub regions: SmallMap<Uid, RegionId>,
}

/// The fallbacks that are available for a write. See the fields of [`WriteSpec`].
#[derive(Clone, Default, Debug)]
pub struct Fallbacks {
    /// The fallbacks, in order of preference.
    pub nodes: Vec<Uid>,
    /// The region of each primary and fallback.
    pub regions: SmallMap<Uid, RegionId>,
}

impl WriteSpec {
    /// Returns whether `fallback` may replace `primary`, which requires that they share a region.
    fn can_replace(&self, fallback: Uid, primary: Uid) -> bool {
        !self.remote.contains(&primary) && self.regions.get(&fallback) == self.regions.get(&primary)
    }

    /// Chooses the primary that a coordinating fallback replaces. The choice does not depend on the
    /// other fallbacks, so that a retry finds the hint of the first attempt.
    fn choose_replaced_primary(&self) -> Option<Uid> {
        if self.mode == Mode::Strict || self.primaries.contains(&self.coordinator) {
            return None;
        }
        let sets = |primary| self.sets.iter().filter(|set| set.members.contains(&primary)).count();
        let primaries = self.primaries.iter().copied();
        primaries.min_by_key(|it| (!self.can_replace(self.coordinator, *it), Reverse(sets(*it))))
    }
}

/// An action for the caller to perform. A write normally emits `Respond` or `Fail` exactly once.
/// After a `Fail`, [`Write::mark_up`] and [`Write::fall_back`] may resume the write, which then emits
/// `Respond` or `Fail` again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteStep {
    /// Send the object to this replica.
    Send(Uid),
    /// Send the object to a fallback, which stores it as a hint for `primary`.
    SendHinted {
        /// The fallback that stores the hint.
        to: Uid,
        /// The replica that is down.
        primary: Uid,
    },
    /// Store a hint on the coordinator for later delivery to this primary replica.
    StoreHint(Uid),
    /// Respond to the client, because W nodes have persisted the write.
    Respond,
    /// Report that the write quorum cannot be met. The write's outcome is unknown, because it was
    /// already sent to replicas.
    Fail,
}

/// The error returned when too few nodes are up to reach the write quorum. The write has not been
/// stored or sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TooFewNodesUp {
    /// The number of nodes that are up and would count toward W.
    pub up: usize,
    /// The write quorum, W.
    pub needed: u8,
}

/// The state of one write.
#[derive(Clone, Debug)]
pub struct Write {
    spec: WriteSpec,
    fallback_for: Option<Uid>,
    /// The nodes with an outstanding request. The map value is `None` for a primary. For a
    /// fallback, it is the primary that the fallback replaces.
    waiting: SmallMap<Uid, Option<Uid>>,
    acked: BTreeSet<Uid>,
    /// A map from each fallback that has acknowledged the write to the primary that it replaces.
    hinted: SmallMap<Uid, Uid>,
    used_fallbacks: Vec<Uid>,
    /// Whether the write has stopped relying on the primaries that have not responded.
    is_overdue: bool,
    ended: bool,
}

impl Write {
    /// Starts a write and returns the initial steps. The caller stores the object on the
    /// coordinator and performs the steps as soon as the object is built, without waiting for the
    /// local disk sync.
    pub fn start(spec: WriteSpec) -> Result<(Self, Vec<WriteStep>), TooFewNodesUp> {
        assert!(!spec.down.contains(&spec.coordinator), "the coordinator must be up");
        let primaries_up =
            spec.primaries.iter().filter(|primary| !spec.down.contains(primary)).count();
        let is_primary = spec.primaries.contains(&spec.coordinator);
        assert!(is_primary || primaries_up == 0, "a primary must coordinate if any is up");
        let mut write = Self {
            fallback_for: spec.choose_replaced_primary(),
            waiting: SmallMap::new(),
            acked: BTreeSet::new(),
            hinted: SmallMap::new(),
            used_fallbacks: Vec::new(),
            is_overdue: false,
            ended: false,
            spec,
        };
        let steps = write.initial_steps();
        for set in &write.spec.sets {
            let up = write.count_acks(set, true);
            if up < usize::from(set.needed) {
                return Err(TooFewNodesUp { up, needed: set.needed });
            }
        }
        Ok((write, steps))
    }

    /// Returns the primary replica that the coordinator substitutes for, or `None` if the
    /// coordinator is itself a primary.
    pub fn fallback_for(&self) -> Option<Uid> {
        self.fallback_for
    }

    /// Returns whether the write may be stored on a fallback node, including a coordinator that
    /// acts as a fallback.
    pub fn may_use_fallbacks(&self) -> bool {
        self.fallback_for().is_some()
            || (self.spec.mode == Mode::Sloppy && !self.spec.fallbacks.is_empty())
    }

    /// Records that a node has persisted the object.
    pub fn record_ack(&mut self, from: Uid) -> Vec<WriteStep> {
        match self.waiting.remove(&from) {
            None => return Vec::new(),
            Some(None) => drop(self.acked.insert(from)),
            Some(Some(primary)) => drop(self.hinted.insert(from, primary)),
        }
        if self.is_quorum_met() { self.end(WriteStep::Respond) } else { Vec::new() }
    }

    /// Returns whether every replica set has reached its write quorum.
    fn is_quorum_met(&self) -> bool {
        self.spec.sets.iter().all(|set| self.count_acks(set, false) >= usize::from(set.needed))
    }

    /// Counts the members of `set` that have acknowledged the write, directly or through a
    /// fallback or a substitute. If `include_pending` is true, outstanding requests are counted as
    /// acknowledgements.
    fn count_acks(&self, set: &WriteSet, include_pending: bool) -> usize {
        let counts =
            |it: &&Uid| self.is_stored_for(**it) || (include_pending && self.is_pending_for(**it));
        let mut acks = set.members.iter().filter(counts).count();
        if self.spec.mode == Mode::Strict || self.spec.sets.len() == 1 {
            return acks;
        }
        let others = self.spec.primaries.iter().filter(|uid| !set.members.contains(uid));
        let mut substitutes = Vec::from_iter(others.filter(counts).copied());
        // A responsive member is awaited, because reads may already use only this set.
        let is_awaited = |uid: &Uid| !self.is_overdue && self.waiting.contains_key(uid);
        let mut unreplaced = 0;
        for &member in set.members.iter().filter(|uid| !counts(uid) && !is_awaited(uid)) {
            if let Some(at) = substitutes.iter().position(|uid| self.spec.can_replace(*uid, member))
            {
                substitutes.swap_remove(at);
                acks += 1;
            } else {
                unreplaced += 1;
            }
        }
        // A fallback could replace a dead member until its removal, which must not make writes fail.
        let vacancies = self.spec.vacancies.iter().filter(|vacant| *vacant == set).count();
        acks + vacancies.min(unreplaced).min(substitutes.len())
    }

    /// Returns whether `primary`, or a fallback on its behalf, has persisted the write.
    fn is_stored_for(&self, primary: Uid) -> bool {
        self.acked.contains(&primary) || self.hinted.values().any(|hinted| *hinted == primary)
    }

    /// Returns whether a request to `primary`, or to a fallback on its behalf, is outstanding.
    fn is_pending_for(&self, primary: Uid) -> bool {
        self.waiting.iter().any(|(to, hint)| hint.unwrap_or(*to) == primary)
    }

    /// Assigns an unused fallback to each primary that an unmet quorum still lacks. Call this when the
    /// write has failed or is overdue. Outstanding requests still count if they succeed. Returns no
    /// steps if no fallback or substitute is left.
    ///
    /// A write to healthy replicas starts without fallbacks, because finding them is expensive.
    pub fn fall_back(&mut self, available: Fallbacks) -> Vec<WriteStep> {
        self.spec.fallbacks = available.nodes;
        for (uid, region) in available.regions {
            self.spec.regions.insert(uid, region);
        }
        self.is_overdue = true;
        if self.is_quorum_met() {
            return self.end(WriteStep::Respond);
        }
        let is_unmet = |set: &&WriteSet| self.count_acks(set, false) < usize::from(set.needed);
        let unmet = Vec::from_iter(self.spec.sets.iter().filter(is_unmet));
        let demand =
            |primary: &Uid| unmet.iter().filter(|set| set.members.contains(primary)).count();
        let mut missing = self.spec.primaries.clone();
        missing.retain(|it| {
            demand(it) > 0 && *it != self.spec.coordinator && !self.is_stored_for(*it)
        });
        // Fallbacks may be scarce, so they go first where they are certain to be needed.
        missing.sort_by_key(|it| (self.is_pending_for(*it), Reverse(demand(it))));
        let mut steps =
            Vec::from_iter(missing.into_iter().filter_map(|it| self.send_to_fallback(it)));
        if !steps.is_empty() {
            self.ended = false;
            steps.extend(self.fail_if_quorum_unreachable());
        }
        steps
    }

    /// Records that a node failed or is unreachable, and replaces it with a fallback if possible.
    pub fn record_failure(&mut self, from: Uid) -> Vec<WriteStep> {
        let Some(hint) = self.waiting.remove(&from) else {
            return Vec::new();
        };
        let primary = hint.unwrap_or(from);
        // If the coordinator's own disk rejected the write, it cannot store a hint either.
        let is_local = from == self.spec.coordinator && hint.is_none();
        let mut steps = if is_local || self.is_stored_for(primary) || self.is_pending_for(primary) {
            Vec::new()
        } else {
            self.assign_fallback(primary)
        };
        if self.is_quorum_met() {
            steps.extend(self.end(WriteStep::Respond));
        }
        steps.extend(self.fail_if_quorum_unreachable());
        steps
    }

    /// Fails the write if some replica set can no longer reach its quorum.
    fn fail_if_quorum_unreachable(&mut self) -> Vec<WriteStep> {
        let possible = |set: &WriteSet| self.count_acks(set, true) >= usize::from(set.needed);
        if self.spec.sets.iter().all(possible) { Vec::new() } else { self.end(WriteStep::Fail) }
    }

    /// Marks a previously down primary as up and sends it the object. A write that has already
    /// failed is resumed if an acknowledgement from this primary could complete the quorum.
    pub fn mark_up(&mut self, primary: Uid) -> Vec<WriteStep> {
        if !self.spec.down.remove(&primary) || self.waiting.contains_key(&primary) {
            return Vec::new();
        }
        self.waiting.insert(primary, None);
        let mut steps = vec![WriteStep::Send(primary)];
        if !self.is_quorum_met() {
            self.ended = false;
            steps.extend(self.fail_if_quorum_unreachable());
        }
        steps
    }

    /// Ends the write because its deadline has passed. Stores hints for the replicas that have not
    /// responded, because they may not have the write.
    pub fn expire(&mut self) -> Vec<WriteStep> {
        let mut steps = self.end(WriteStep::Fail);
        let waiting = std::mem::take(&mut self.waiting);
        let silent = waiting.into_iter().filter(|(node, _)| *node != self.spec.coordinator);
        steps.extend(silent.map(|(node, hint)| WriteStep::StoreHint(hint.unwrap_or(node))));
        steps
    }

    /// Returns whether `replica` is in a region that the write does not wait for.
    pub fn is_remote(&self, replica: Uid) -> bool {
        self.spec.remote.contains(&replica)
    }

    /// Returns the number of acknowledgements that the write may need from `replicas`.
    pub fn needed_from(&self, replicas: &[Uid]) -> u8 {
        let overlaps = |set: &&WriteSet| set.members.iter().any(|uid| replicas.contains(uid));
        let needed = self.spec.sets.iter().filter(overlaps).map(|set| usize::from(set.needed));
        needed.sum::<usize>().min(replicas.len()) as u8
    }

    /// Returns the primaries that have persisted the write.
    pub fn acked(&self) -> &BTreeSet<Uid> {
        &self.acked
    }

    /// Returns a map from each fallback that has persisted a hint to the primary that it replaces.
    pub fn hinted(&self) -> &SmallMap<Uid, Uid> {
        &self.hinted
    }

    /// Returns whether the write has ended and has no outstanding acknowledgements.
    pub fn is_finished(&self) -> bool {
        self.ended && self.waiting.is_empty()
    }

    fn initial_steps(&mut self) -> Vec<WriteStep> {
        let (mut steps, mut down) = (Vec::new(), Vec::new());
        self.waiting.insert(self.spec.coordinator, self.fallback_for);
        for primary in [&self.spec.primaries[..], &self.spec.remote].concat() {
            if Some(primary) == self.fallback_for {
                // the coordinator stores the hint for this primary
            } else if self.spec.down.contains(&primary) {
                down.push(primary);
            } else if primary != self.spec.coordinator {
                self.waiting.insert(primary, None);
                steps.push(WriteStep::Send(primary));
            }
        }
        // Fallbacks may be scarce, so each one goes where it is needed most.
        while let Some(next) = (0..down.len()).min_by_key(|it| Reverse(self.demand_for(down[*it])))
        {
            steps.extend(self.assign_fallback(down.remove(next)));
        }
        steps
    }

    /// Counts the replica sets that contain `primary` and cannot reach their quorum with the requests
    /// made so far.
    fn demand_for(&self, primary: Uid) -> usize {
        let sets = self.spec.sets.iter().filter(|set| set.members.contains(&primary));
        sets.filter(|set| self.count_acks(set, true) < usize::from(set.needed)).count()
    }

    fn assign_fallback(&mut self, primary: Uid) -> Vec<WriteStep> {
        vec![self.send_to_fallback(primary).unwrap_or(WriteStep::StoreHint(primary))]
    }

    fn send_to_fallback(&mut self, primary: Uid) -> Option<WriteStep> {
        let mut unused = self.spec.fallbacks.iter().filter(|it| !self.used_fallbacks.contains(it));
        let next = unused.find(|fallback| self.spec.can_replace(**fallback, primary));
        let to = *next.filter(|_| self.spec.mode == Mode::Sloppy)?;
        self.used_fallbacks.push(to);
        self.waiting.insert(to, Some(primary));
        Some(WriteStep::SendHinted { to, primary })
    }

    fn end(&mut self, step: WriteStep) -> Vec<WriteStep> {
        if std::mem::replace(&mut self.ended, true) { Vec::new() } else { vec![step] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use test_support::tier::by_tier;

    const A: Uid = Uid(1);
    const B: Uid = Uid(2);
    const C: Uid = Uid(3);
    const F: Uid = Uid(9);

    fn make_write_spec(w: u8, mode: Mode, down: &[Uid], fallbacks: &[Uid]) -> WriteSpec {
        WriteSpec {
            sets: vec![WriteSet { members: vec![A, B, C], needed: w }],
            vacancies: Vec::new(),
            mode,
            coordinator: A,
            primaries: vec![A, B, C],
            down: down.iter().copied().collect(),
            fallbacks: fallbacks.to_vec(),
            regions: Default::default(),
            remote: Default::default(),
        }
    }

    #[test]
    fn write_goes_to_every_replica_and_responds_after_w_acks() {
        let (mut write, steps) = Write::start(make_write_spec(2, Mode::Sloppy, &[], &[])).unwrap();
        assert_eq!(steps, [WriteStep::Send(B), WriteStep::Send(C)]);
        assert_eq!(write.record_ack(C), []);
        assert_eq!(write.record_ack(C), [], "a duplicate acknowledgement should not count");
        assert_eq!(write.record_ack(A), [WriteStep::Respond]);
        assert!(!write.is_finished(), "the third replica should still be outstanding");
        assert_eq!(write.record_ack(B), []);
        assert!(write.is_finished());
    }

    #[test]
    fn strict_write_with_too_few_replicas_is_rejected_before_sending() {
        let refused = Write::start(make_write_spec(2, Mode::Strict, &[B, C], &[F])).unwrap_err();
        assert_eq!(refused, TooFewNodesUp { up: 1, needed: 2 });
    }

    #[test]
    fn sloppy_write_uses_a_fallback_for_a_down_primary() {
        let (mut write, steps) =
            Write::start(make_write_spec(2, Mode::Sloppy, &[B, C], &[F])).unwrap();
        // There is only one fallback, so the coordinator stores the hint for the other primary.
        assert_eq!(steps, [WriteStep::SendHinted { to: F, primary: B }, WriteStep::StoreHint(C)]);
        write.record_ack(A);
        assert_eq!(write.record_ack(F), [WriteStep::Respond]);
        assert!(write.hinted().contains_key(&F));
    }

    #[test]
    fn sloppy_write_uses_a_fallback_when_a_primary_fails() {
        let (mut write, _) = Write::start(make_write_spec(3, Mode::Sloppy, &[], &[F])).unwrap();
        assert_eq!(write.record_failure(B), [WriteStep::SendHinted { to: F, primary: B }]);
        assert_eq!(write.record_failure(F), [WriteStep::StoreHint(B), WriteStep::Fail]);
    }

    #[test]
    fn write_that_started_without_fallbacks_uses_them_once_it_fails_or_is_overdue() {
        let available = || Fallbacks { nodes: vec![F], ..Fallbacks::default() };
        for has_failed in [false, true] {
            let (mut write, _) = Write::start(make_write_spec(2, Mode::Sloppy, &[], &[])).unwrap();
            write.record_ack(A);
            if has_failed {
                write.record_failure(B);
                assert_eq!(write.record_failure(C), [WriteStep::StoreHint(C), WriteStep::Fail]);
            }
            assert_eq!(write.fall_back(available()), [WriteStep::SendHinted { to: F, primary: B }]);
            assert_eq!(write.fall_back(available()), [], "a fallback counts only once");
            assert_eq!(write.record_ack(F), [WriteStep::Respond]);
        }
    }

    #[test]
    fn strict_write_never_uses_a_fallback() {
        let (mut write, _) = Write::start(make_write_spec(3, Mode::Strict, &[], &[F])).unwrap();
        assert_eq!(write.record_failure(B), [WriteStep::StoreHint(B), WriteStep::Fail]);
    }

    #[test]
    fn local_hint_for_a_primary_does_not_count_toward_w() {
        let (mut write, steps) =
            Write::start(make_write_spec(2, Mode::Strict, &[C], &[F])).unwrap();
        assert_eq!(steps, [WriteStep::Send(B), WriteStep::StoreHint(C)]);
        assert_eq!(write.record_ack(A), []);
        assert_eq!(write.record_ack(B), [WriteStep::Respond]);
        assert!(write.hinted().is_empty());
        // A primary that does not respond before the deadline also gets a hint.
        let (mut write, _) = Write::start(make_write_spec(2, Mode::Sloppy, &[], &[])).unwrap();
        write.record_ack(A);
        assert_eq!(write.record_ack(B), [WriteStep::Respond]);
        assert_eq!(write.expire(), [WriteStep::StoreHint(C)]);
        assert!(write.is_finished());
    }

    #[test]
    fn recovered_primary_can_complete_quorum_of_failed_write() {
        let (mut write, steps) = Write::start(make_write_spec(2, Mode::Strict, &[C], &[])).unwrap();
        assert_eq!(steps, [WriteStep::Send(B), WriteStep::StoreHint(C)]);
        write.record_ack(A);
        assert_eq!(write.record_failure(B), [WriteStep::StoreHint(B), WriteStep::Fail]);
        assert_eq!(write.mark_up(B), [], "B already received the write and failed");
        assert_eq!(write.mark_up(C), [WriteStep::Send(C)]);
        assert_eq!(write.mark_up(C), [], "the object should be sent only once");
        assert_eq!(write.record_ack(C), [WriteStep::Respond]);
        // The write stays failed if the returning primary cannot complete the quorum. A primary
        // that returns after the response does not change the result.
        let (mut write, _) = Write::start(make_write_spec(3, Mode::Sloppy, &[C], &[F])).unwrap();
        assert_eq!(write.record_failure(B), [WriteStep::StoreHint(B), WriteStep::Fail]);
        assert_eq!(write.mark_up(C), [WriteStep::Send(C), WriteStep::Fail]);
        let (mut write, _) = Write::start(make_write_spec(1, Mode::Strict, &[C], &[])).unwrap();
        assert_eq!(write.record_ack(A), [WriteStep::Respond]);
        assert_eq!(write.mark_up(C), [WriteStep::Send(C)]);
        assert_eq!(write.record_ack(C), []);
    }

    #[test]
    fn fallback_coordinates_when_no_primary_is_up() {
        let mut spec = make_write_spec(1, Mode::Sloppy, &[A, B, C], &[F]);
        spec.coordinator = Uid(99);
        let (mut write, steps) = Write::start(spec.clone()).unwrap();
        // The coordinator replaces the first primary, and the other fallback replaces the second.
        // The coordinator also stores a hint for the third.
        assert_eq!(steps, [WriteStep::SendHinted { to: F, primary: B }, WriteStep::StoreHint(C)]);
        assert_eq!(write.record_ack(Uid(99)), [WriteStep::Respond]);
        assert!(write.acked().is_empty() && write.hinted().contains_key(&Uid(99)));
        spec.mode = Mode::Strict;
        assert_eq!(Write::start(spec).unwrap_err(), TooFewNodesUp { up: 0, needed: 1 });
    }

    /// Places the nodes with an even ID in one region, and the others in another.
    fn alternate_regions() -> SmallMap<Uid, RegionId> {
        (0..14).map(|id| (Uid(id), RegionId::new(["us", "eu"][id as usize % 2]))).collect()
    }

    #[test]
    fn coordinating_fallback_replaces_a_primary_in_its_own_region() {
        let spec = make_write_spec(2, Mode::Sloppy, &[A, B, C], &[F]);
        let spec = WriteSpec { coordinator: Uid(10), regions: alternate_regions(), ..spec };
        let (write, steps) = Write::start(spec).unwrap();
        assert_eq!(write.fallback_for(), Some(B));
        assert_eq!(steps, [WriteStep::SendHinted { to: F, primary: A }, WriteStep::StoreHint(C)]);
    }

    #[test]
    fn one_fallback_can_complete_the_quorums_of_two_sets() {
        let (d, e) = (Uid(4), Uid(5));
        let mut spec = make_write_spec(2, Mode::Sloppy, &[B, C, d, e], &[F, Uid(10)]);
        spec.sets.push(WriteSet { members: vec![A, d, e], needed: 2 });
        spec.primaries.extend([d, e]);
        let (mut write, _) = Write::start(spec).unwrap();
        assert_eq!(write.record_ack(A), []);
        assert_eq!(write.record_ack(F), [WriteStep::Respond]);
    }

    #[test]
    fn write_succeeds_despite_coordinator_disk_failure() {
        let (mut write, _) = Write::start(make_write_spec(2, Mode::Strict, &[], &[])).unwrap();
        assert_eq!(write.record_failure(A), []);
        write.record_ack(B);
        assert_eq!(write.record_ack(C), [WriteStep::Respond]);
    }

    #[test]
    fn replacement_of_a_dead_replica_counts_while_another_region_is_down() {
        // C replaces a dead node in the region of A, and B is alone in the other region.
        let old = WriteSet { members: vec![A, B], needed: 2 };
        let mut spec = make_write_spec(2, Mode::Sloppy, &[B], &[]);
        spec.sets.insert(0, old.clone());
        for (uid, region) in [(A, "eu"), (B, "us"), (C, "eu")] {
            spec.regions.insert(uid, RegionId::new(region));
        }
        assert!(Write::start(spec.clone()).is_err(), "only a dead member leaves a vacancy");
        spec.vacancies.push(old);
        for (down, expected) in [([B].into(), vec![WriteStep::Respond]), ([].into(), vec![])] {
            let (mut write, _) = Write::start(WriteSpec { down, ..spec.clone() }).unwrap();
            assert_eq!(write.record_ack(A), []);
            assert_eq!(write.record_ack(C), expected, "a responsive member should be awaited");
        }
        assert!(Write::start(WriteSpec { mode: Mode::Strict, ..spec }).is_err());
    }

    #[test]
    fn every_replica_set_must_reach_its_quorum() {
        let mut spec = make_write_spec(2, Mode::Strict, &[], &[]);
        spec.sets.push(WriteSet { members: vec![B, C, F], needed: 2 });
        spec.primaries.push(F);
        let (mut write, steps) = Write::start(spec.clone()).unwrap();
        assert_eq!(steps, [WriteStep::Send(B), WriteStep::Send(C), WriteStep::Send(F)]);
        assert_eq!(write.record_ack(A), []);
        assert_eq!(write.record_ack(B), [], "the second set has only one acknowledgement");
        assert_eq!(write.record_ack(F), [WriteStep::Respond]);

        let (mut write, _) = Write::start(spec.clone()).unwrap();
        write.record_ack(A);
        write.record_failure(B);
        assert_eq!(
            write.record_failure(F),
            [WriteStep::StoreHint(F), WriteStep::Fail],
            "only one replica of the second set remains"
        );

        spec.down = [C, F].into();
        assert_eq!(Write::start(spec.clone()).unwrap_err(), TooFewNodesUp { up: 1, needed: 2 });
        // A fallback counts in the sets of the primary that it replaces.
        (spec.mode, spec.down, spec.fallbacks) = (Mode::Sloppy, [F].into(), vec![Uid(10)]);
        let (mut write, _) = Write::start(spec).unwrap();
        write.record_ack(Uid(10));
        assert_eq!(write.record_ack(A), [], "the fallback should not count in the first set");
        assert_eq!(write.record_ack(C), [WriteStep::Respond]);
    }

    #[test]
    fn expired_write_fails_exactly_once() {
        let (mut write, _) = Write::start(make_write_spec(3, Mode::Sloppy, &[], &[])).unwrap();
        assert_eq!(
            write.expire(),
            [WriteStep::Fail, WriteStep::StoreHint(B), WriteStep::StoreHint(C)]
        );
        assert_eq!(write.expire(), []);
        assert_eq!(write.record_ack(B), [], "a late acknowledgement should change nothing");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(by_tier(200, 4_000)))]

        #[test]
        fn started_write_succeeds_if_every_recipient_acknowledges_it(
            sets in prop::collection::vec((prop::collection::btree_set(0u128..6, 3), 1u8..=3), 1..3),
            coordinator in 0u128..8, down in any::<u8>(), has_regions in any::<bool>(),
            fallbacks in prop::collection::btree_set(10u128..14, 0..4),
        ) {
            let to_set = |(ids, needed): (BTreeSet<u128>, u8)| WriteSet { members: ids.into_iter().map(Uid).collect(), needed };
            let sets = Vec::from_iter(sets.into_iter().map(to_set));
            let primaries = Vec::from_iter(BTreeSet::from_iter(sets.iter().flat_map(|set| set.members.clone())));
            let coordinator = Uid(coordinator);
            let is_down = |uid: &Uid| !primaries.contains(&coordinator) || (*uid != coordinator && down >> uid.0 & 1 == 1);
            let spec = WriteSpec {
                down: primaries.iter().copied().filter(is_down).collect(),
                fallbacks: fallbacks.into_iter().map(Uid).collect(),
                regions: if has_regions { alternate_regions() } else { SmallMap::new() },
                sets, mode: Mode::Sloppy, coordinator, primaries, remote: Vec::new(), vacancies: Vec::new(),
            };
            if let Ok((mut write, _)) = Write::start(spec) {
                let steps = Vec::from_iter((0..14).flat_map(|id| write.record_ack(Uid(id))));
                prop_assert_eq!(steps, [WriteStep::Respond]);
            }
        }

        #[test]
        fn write_responds_at_most_once_for_any_event_order(
            n in 1u8..=5, w in 1u8..=5, strict in any::<bool>(),
            down in any::<u8>(), fallbacks in 0u128..4,
            events in prop::collection::vec((0u128..14, 0u8..4), 0..40)
        ) {
            let w = w.min(n);
            let primaries: Vec<Uid> = (0..u128::from(n)).map(Uid).collect();
            let down = primaries.iter().skip(1).filter(|uid| down >> uid.0 & 1 == 1).copied().collect();
            let mode = if strict { Mode::Strict } else { Mode::Sloppy };
            let spec = WriteSpec {
                sets: vec![WriteSet { members: primaries.clone(), needed: w }],
                vacancies: Vec::new(),
                mode, coordinator: primaries[0], primaries: primaries.clone(),
                down, fallbacks: (10..10 + fallbacks).map(Uid).collect(), regions: Default::default(), remote: Default::default()
            };
            let Ok((mut write, mut steps)) = Write::start(spec.clone()) else {
                let up = primaries.len() - spec.down.len() + if strict { 0 } else { fallbacks as usize };
                prop_assert!(up < usize::from(w));
                return Ok(());
            };
            let mut sent = BTreeSet::from([primaries[0]]);
            let mut acked = BTreeSet::new();
            let (mut ends, mut answers, mut returned) = (0, 0, 0);
            for (node, what) in events.into_iter().map(Some).chain([None]).map(|m| m.unwrap_or((99, 0))) {
                for step in std::mem::take(&mut steps) {
                    match step {
                        WriteStep::Send(to) => prop_assert!(sent.insert(to) && primaries.contains(&to)),
                        WriteStep::SendHinted { to, .. } => {
                            prop_assert!(!strict && to.0 >= 10 && sent.insert(to));
                        }
                        WriteStep::StoreHint(primary) => {
                            prop_assert!(primaries.contains(&primary) && primary != primaries[0]);
                        }
                        WriteStep::Respond => {
                            (ends, answers) = (ends + 1, answers + 1);
                            prop_assert!(acked.len() >= usize::from(w));
                        }
                        WriteStep::Fail => ends += 1,
                    }
                }
                if node == 99 {
                    break;
                }
                let node = Uid(node);
                steps = match what {
                    0 => write.record_failure(node),
                    1 => {
                        if write.waiting.contains_key(&node) {
                            acked.insert(node);
                        }
                        write.record_ack(node)
                    }
                    2 => write.mark_up(node),
                    _ => write.fall_back(Fallbacks { nodes: (10..14).map(Uid).collect(), ..Fallbacks::default() }),
                };
                returned += usize::from(what >= 2 && !steps.is_empty());
            }
            steps.extend(write.expire());
            let of = |end| steps.iter().filter(|step| **step == end).count();
            (ends, answers) = (ends + of(WriteStep::Respond) + of(WriteStep::Fail), answers + of(WriteStep::Respond));
            prop_assert!((1..=1 + returned).contains(&ends), "the write ended {} times after resuming {} times", ends, returned);
            prop_assert!(answers <= 1, "the client should get at most one success response");
        }
    }
}
