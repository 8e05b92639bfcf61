//! The state machine for one get. It consumes replica responses and decides which replicas to
//! query, which to repair, and when to respond. It has no clock and performs no I/O. The design
//! follows Basho's `riak_kv_get_core`.
//!
//! The state machine queries R replicas, plus one more for each failure and each hedge. It merges
//! their copies and responds once R replicas have replied. Stale replicas are sent the merged
//! object.
//!
//! Strict keyspaces use blocking repair: the merged object is stored on a write quorum before the
//! response is sent, so that a later get cannot return an older result. This is the second phase of
//! Attiya, Bar-Noy and Dolev (1995). The guarantee requires R > N/2, because copies that agree are
//! not written back. With a smaller R, one get may see an in-flight write that a later get misses
//! by querying other replicas.
//!
//! A replica with a corrupt copy rebuilds the copy before responding (see [`crate::repair::heal`]),
//! and its response then counts normally. A get that needs every replica therefore waits for the
//! rebuild instead of failing permanently. If the copy cannot be rebuilt, the replica reports the
//! corruption and is treated as failed. Read repair then leaves it with a partial copy, which does
//! not count toward read quorums either.
//!
//! During rebalancing, a key has several replica sets, and a get reads from one of them. A strict
//! get must store its result on a write quorum of every other set before responding, because a
//! later get that reads from another set could otherwise miss the result.

use crate::id::Uid;
use crate::placement::preference::WriteSet;
use crate::quorum::sizes::Quorum;
use crate::small_map::SmallMap;
use crate::version::object::Object;
use std::collections::BTreeSet;
use std::time::Duration;

/// The parameters of a get.
#[derive(Clone, Debug)]
pub struct ReadSpec {
    /// The replication factor N and the read quorum R.
    pub quorum: Quorum,
    /// The key's replicas, in the order in which to query them.
    pub order: Vec<Uid>,
    /// The fallback nodes, which may hold hints for the key and are queried after the replicas. The
    /// list is empty in a strict keyspace. A fallback that has no data for the key counts toward R,
    /// but does not prove that the key is absent.
    pub fallbacks: Vec<Uid>,
    /// The number of replicas that must store the merged object before the client gets a response
    /// (blocking read repair). `None` means that read repair runs in the background.
    pub blocking_repair: Option<u8>,
    /// The key's other active replica sets. With blocking repair, the result must also be stored on
    /// a write quorum of each of these sets.
    pub other_sets: Vec<WriteSet>,
    /// The replicas and fallbacks of each region, with the region's read quorum. Empty unless the
    /// get needs a quorum in several regions. `other_sets` then lists every region's write quorum.
    pub regions: Vec<WriteSet>,
}

/// An action for the caller to perform. A read emits `Respond` or `Fail` exactly once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadStep {
    /// Request the stored object from this replica.
    Query(Uid),
    /// Send the merged object to this replica.
    Repair(Uid),
    /// Respond to the client with the merged object.
    Respond,
    /// Report to the client that the read quorum cannot be met.
    Fail,
}

/// The reason why a replica's response does not count toward the read quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IneligibleReason {
    /// The replica's stored object is corrupt, and no other node has any data for the key.
    Unrecoverable,
    /// The replica's stored object is corrupt, and too few other replicas responded to rebuild it.
    Corrupt,
    /// The replica's node lost data and is not in sync yet.
    LostData,
}

/// The state of one in-flight get.
#[derive(Debug)]
pub struct Read {
    spec: ReadSpec,
    next: usize,
    waiting: BTreeSet<Uid>,
    copies: SmallMap<Uid, Object>,
    failed: BTreeSet<Uid>,
    /// The primary replicas that responded but do not count toward read quorums.
    ineligible: BTreeSet<Uid>,
    /// The replicas that reported corruption. Read repair sends them the merged object.
    corrupt: BTreeSet<Uid>,
    merged: Object,
    /// The replicas that were added to `copies` during blocking repair. `merged` may lack their writes.
    unmerged: BTreeSet<Uid>,
    repairing: BTreeSet<Uid>,
    repaired: BTreeSet<Uid>,
    /// The replica sets that must each store the merged object on a write quorum before the client
    /// gets a response. The list is populated when the read quorum is met.
    required_sets: Vec<WriteSet>,
    phase: Phase,
    /// Whether fallbacks may substitute for replicas that have neither responded nor failed.
    is_overdue: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Querying,
    BlockingRepair,
    Finished,
}

impl Read {
    /// Starts a get by querying the first R replicas.
    pub fn start(spec: ReadSpec) -> (Self, Vec<ReadStep>) {
        assert!(
            spec.order.len() >= usize::from(spec.quorum.needed),
            "R must not exceed the number of replicas"
        );
        assert!(
            spec.fallbacks.is_empty() || spec.blocking_repair.is_none(),
            "a strict get must not use fallbacks"
        );
        let mut read = Self {
            next: 0,
            waiting: BTreeSet::new(),
            copies: SmallMap::new(),
            failed: BTreeSet::new(),
            ineligible: BTreeSet::new(),
            corrupt: BTreeSet::new(),
            merged: Object::default(),
            unmerged: BTreeSet::new(),
            repairing: BTreeSet::new(),
            repaired: BTreeSet::new(),
            required_sets: Vec::new(),
            phase: Phase::Querying,
            is_overdue: false,
            spec,
        };
        let steps = (0..read.spec.quorum.needed).flat_map(|_| read.query_next()).collect();
        (read, steps)
    }

    /// Processes a replica's response. `is_eligible` indicates that the replica's data is known to
    /// be complete, so the response counts toward the read quorum. Returns the next steps, plus the
    /// reason if the response was not counted.
    pub fn handle_response(
        &mut self,
        from: Uid,
        copy: Object,
        is_eligible: bool,
    ) -> (Vec<ReadStep>, Option<IneligibleReason>) {
        if is_eligible {
            return (self.record_reply(from, copy), None);
        }
        if copy.is_lost() {
            return (self.record_corrupt_reply(from), Some(IneligibleReason::Unrecoverable));
        }
        let reason =
            if copy.is_partial() { IneligibleReason::Corrupt } else { IneligibleReason::LostData };
        // In a sloppy keyspace, the copy counts like a fallback's.
        let reason = self.spec.blocking_repair.map(|_| reason);
        (self.record_ineligible_reply(from, copy), reason)
    }

    /// Records a response that counts toward the read quorum. If the replica does not have the key,
    /// `copy` is an empty object.
    pub fn record_reply(&mut self, from: Uid, copy: Object) -> Vec<ReadStep> {
        if !self.waiting.remove(&from) {
            return Vec::new();
        }
        // The merged object must not change during blocking repair, because the response must equal
        // what the replicas were sent.
        if self.phase == Phase::BlockingRepair {
            self.unmerged.insert(from);
        } else {
            self.merged.merge(&copy);
        }
        self.copies.insert(from, copy);
        match self.phase {
            Phase::Querying if self.is_quorum_met() => self.on_quorum_met(),
            Phase::Finished => self.repair_stale_replicas(),
            Phase::BlockingRepair => self.repair_until_quorum(),
            // R nodes responded, but none has the key and none can prove its absence.
            Phase::Querying if self.waiting.is_empty() && self.has_enough_responses() => {
                match self.query_next() {
                    none if none.is_empty() => self.end(ReadStep::Fail),
                    another => another,
                }
            }
            Phase::Querying => Vec::new(),
        }
    }

    /// Records a response from a replica that lost data. `copy` is valid but may be missing writes.
    /// In a strict keyspace, the response does not count toward R. In a sloppy keyspace, it counts
    /// toward R but does not prove that the key is absent.
    pub fn record_ineligible_reply(&mut self, from: Uid, copy: Object) -> Vec<ReadStep> {
        if self.waiting.contains(&from) {
            self.ineligible.insert(from);
        }
        match self.spec.blocking_repair {
            None => self.record_reply(from, copy),
            Some(_) => self.record_failure(from),
        }
    }

    /// Records that a replica did not respond or returned an error.
    pub fn record_failure(&mut self, from: Uid) -> Vec<ReadStep> {
        if !self.waiting.remove(&from) {
            return Vec::new();
        }
        // A replica that is only ineligible for reads can still be sent the merged object.
        if !self.ineligible.contains(&from) {
            self.failed.insert(from);
        }
        if self.phase != Phase::Querying {
            return Vec::new();
        }
        let steps = self.query_next();
        let possible = self.copies.len() + self.waiting.len();
        let over = self.waiting.is_empty() && !self.is_quorum_met();
        let is_region_short = self.spec.regions.iter().any(|it| self.shortfall(it, true) > 0);
        if possible < usize::from(self.spec.quorum.needed) || over || is_region_short {
            self.end(ReadStep::Fail)
        } else {
            steps
        }
    }

    /// Records that a replica's stored object is corrupt and could not be rebuilt. The response
    /// does not count toward the quorum, because treating the key as absent could hide a value. The
    /// replica is repaired as soon as a merged object is available.
    pub fn record_corrupt_reply(&mut self, from: Uid) -> Vec<ReadStep> {
        if !self.waiting.contains(&from) {
            return Vec::new();
        }
        self.corrupt.insert(from);
        let mut steps = self.record_failure(from);
        if self.phase == Phase::Finished && !self.copies.is_empty() {
            steps.extend(self.repair_stale_replicas());
        }
        steps
    }

    /// Sends a hedged query or repair to one more replica. Called when the outstanding requests are
    /// slow.
    pub fn hedge(&mut self) -> Vec<ReadStep> {
        match self.phase {
            Phase::Querying => self.query_next(),
            Phase::BlockingRepair => {
                let all: Vec<Uid> =
                    self.required_sets.iter().flat_map(|set| set.members.clone()).collect();
                self.repair_idle_replicas(1, &all)
            }
            Phase::Finished => Vec::new(),
        }
    }

    /// Records how much of the timeout has elapsed. After half of it, a hedged query may go to a
    /// fallback, so that a hung replica does not make a sloppy get fail.
    pub fn record_elapsed(&mut self, elapsed: Duration, timeout: Duration) {
        self.is_overdue = elapsed >= timeout / 2;
    }

    /// Records the result of a read repair. `stored` indicates whether the replica persisted the
    /// merged object.
    pub fn record_repair(&mut self, on: Uid, stored: bool) -> Vec<ReadStep> {
        self.repairing.remove(&on);
        if stored {
            self.repaired.insert(on);
        } else {
            self.failed.insert(on);
        }
        if self.phase != Phase::BlockingRepair {
            return Vec::new();
        }
        if stored {
            self.unmerged.extend((!self.copies.contains_key(&on)).then_some(on));
            self.copies.insert(on, self.merged.clone());
        }
        self.repair_until_quorum()
    }

    /// Fails the read with a timeout. Does nothing if the read has already finished.
    pub fn expire(&mut self) -> Vec<ReadStep> {
        self.end(ReadStep::Fail)
    }

    /// Returns the object obtained by merging all replica responses so far.
    pub fn merged(&self) -> &Object {
        &self.merged
    }

    /// Returns the object received from each replica. Once a replica has completed a blocking read
    /// repair, its entry holds the merged object instead.
    pub fn copies(&self) -> &SmallMap<Uid, Object> {
        &self.copies
    }

    /// Returns a replica whose copy is corrupt, if no other response has shown any version of the key.
    pub fn find_sign_of_loss(&self) -> Option<Uid> {
        self.corrupt.first().copied().filter(|_| self.merged.clock().is_empty())
    }

    /// Returns the replicas that stored the merged object after a repair.
    pub fn repaired(&self) -> &BTreeSet<Uid> {
        &self.repaired
    }

    /// Returns the replicas that were queried and have not responded.
    pub fn waiting(&self) -> &BTreeSet<Uid> {
        &self.waiting
    }

    /// Returns the replicas whose stored object matches the merged object.
    pub fn up_to_date_replicas(&self) -> impl Iterator<Item = Uid> {
        self.copies.iter().filter(|(_, copy)| copy.agrees_with(&self.merged)).map(|(uid, _)| *uid)
    }

    /// Returns the replicas with a repair in flight.
    pub fn repairing(&self) -> &BTreeSet<Uid> {
        &self.repairing
    }

    /// Returns whether the get has finished and has no outstanding responses or repairs.
    pub fn is_finished(&self) -> bool {
        self.phase == Phase::Finished && self.waiting.is_empty() && self.repairing.is_empty()
    }

    fn query_next(&mut self) -> Vec<ReadStep> {
        let next = match self.spec.regions.is_empty() {
            true if self.next < self.spec.order.len() => Some(self.spec.order[self.next]),
            true if self.needs_fallback(self.spec.quorum.needed, |_| true) => {
                self.spec.fallbacks.get(self.next - self.spec.order.len()).copied()
            }
            true => None,
            false => self.find_next_in_regions(),
        };
        let Some(node) = next else { return Vec::new() };
        self.next += 1;
        self.waiting.insert(node);
        vec![ReadStep::Query(node)]
    }

    /// Returns whether the nodes that satisfy `is_member` need a fallback to supply `needed`
    /// responses. A fallback must not race a slow replica, because its empty response would complete
    /// the quorum and hide a write that the replica has.
    fn needs_fallback(&self, needed: u8, is_member: impl Fn(&Uid) -> bool) -> bool {
        let is_awaited = |uid: &&Uid| !self.is_overdue || !self.spec.order.contains(uid);
        let expected = self.copies.keys().chain(self.waiting.iter().filter(is_awaited));
        self.waiting.is_empty() || expected.filter(|uid| is_member(uid)).count() < needed.into()
    }

    /// Returns an unqueried node, preferably in a region with too few queries in flight, and
    /// otherwise in a region with too few responses.
    fn find_next_in_regions(&self) -> Option<Uid> {
        let is_unqueried = |uid: &Uid| {
            ![&self.waiting, &self.failed, &self.ineligible].iter().any(|set| set.contains(uid))
                && !self.copies.contains_key(uid)
        };
        let find = |with_waiting| {
            let mut short =
                self.spec.regions.iter().filter(|it| self.shortfall(it, with_waiting) > 0);
            short.find_map(|WriteSet { members, needed }| {
                members.iter().copied().find(is_unqueried).filter(|uid| {
                    self.spec.order.contains(uid)
                        || self.needs_fallback(*needed, |it| members.contains(it))
                })
            })
        };
        find(true).or_else(|| find(false))
    }

    /// Returns the number of responses that `region` still needs. If `with_waiting` is set, queries
    /// in flight count as responses.
    fn shortfall(&self, region: &WriteSet, with_waiting: bool) -> usize {
        let counts = |uid: &&Uid| {
            self.copies.contains_key(uid) || (with_waiting && self.waiting.contains(uid))
        };
        usize::from(region.needed).saturating_sub(region.members.iter().filter(counts).count())
    }

    fn end(&mut self, step: ReadStep) -> Vec<ReadStep> {
        if self.phase == Phase::Finished {
            return Vec::new();
        }
        self.phase = Phase::Finished;
        vec![step]
    }

    fn on_quorum_met(&mut self) -> Vec<ReadStep> {
        let all_agree = self.stale_replicas().next().is_none();
        if let Some(needed) = self.spec.blocking_repair {
            if !all_agree && self.spec.regions.is_empty() {
                let members = self.spec.order.clone();
                self.required_sets.push(WriteSet { members, needed });
            }
            if !self.merged.clock().is_empty() {
                self.required_sets.extend(self.spec.other_sets.iter().cloned());
            }
        }
        if !self.required_sets.is_empty() {
            self.phase = Phase::BlockingRepair;
            return self.repair_until_quorum();
        }
        let mut steps = self.end(ReadStep::Respond);
        steps.extend(self.repair_stale_replicas());
        steps
    }

    /// Returns the number of `replicas` whose complete copies are included in the merged object.
    /// Fallback nodes are not counted.
    pub(super) fn count_merged_responses(&self, replicas: &[Uid]) -> usize {
        let counts = |uid: &&Uid| {
            self.spec.order.contains(uid)
                && !self.ineligible.contains(uid)
                && !self.unmerged.contains(uid)
        };
        self.copies.keys().filter(counts).filter(|uid| replicas.contains(uid)).count()
    }

    /// Returns whether this is a strict get that has received R responses.
    pub(super) fn has_strict_quorum(&self) -> bool {
        self.spec.blocking_repair.is_some() && self.has_enough_responses()
    }

    /// Returns whether R nodes have responded, in every region that the get needs.
    pub fn has_enough_responses(&self) -> bool {
        self.copies.len() >= usize::from(self.spec.quorum.needed)
            && self.spec.regions.iter().all(|region| self.shortfall(region, false) == 0)
    }

    /// Returns whether the read quorum is met, which requires responses from R nodes. If none of
    /// those nodes has the key, at least one of them must be a primary that counts toward read
    /// quorums.
    fn is_quorum_met(&self) -> bool {
        self.has_enough_responses()
            && (!self.merged.clock().is_empty()
                || self.count_merged_responses(&self.spec.order) > 0)
    }

    /// Returns the primary replicas whose stored object differs from the merged object.
    fn stale_replicas(&self) -> impl Iterator<Item = Uid> {
        let behind = self.copies.iter().filter(|(_, copy)| !copy.agrees_with(&self.merged));
        behind.map(|(uid, _)| *uid).filter(|uid| self.spec.order.contains(uid))
    }

    fn repair_stale_replicas(&mut self) -> Vec<ReadStep> {
        let corrupt = std::mem::take(&mut self.corrupt);
        let behind = self.stale_replicas().filter(|uid| !self.failed.contains(uid)).chain(corrupt);
        let behind: Vec<Uid> = behind.filter(|uid| !self.repairing.contains(uid)).collect();
        self.repairing.extend(&behind);
        behind.into_iter().map(ReadStep::Repair).collect()
    }

    /// Issues read repairs until the merged object is stored on a write quorum of each replica set.
    /// Stale replicas are repaired first, followed by as many unqueried replicas as needed.
    fn repair_until_quorum(&mut self) -> Vec<ReadStep> {
        let mut steps = self.repair_stale_replicas();
        let (mut met, mut possible) = (true, true);
        for set in self.required_sets.clone() {
            let needed = usize::from(set.needed);
            let holding =
                self.up_to_date_replicas().filter(|uid| set.members.contains(uid)).count();
            if holding >= needed {
                continue;
            }
            met = false;
            let in_flight = self.repairing.iter().filter(|uid| set.members.contains(uid)).count();
            let more = needed.saturating_sub(holding + in_flight);
            let idle = self.repair_idle_replicas(more, &set.members);
            possible &= idle.len() >= more;
            steps.extend(idle);
        }
        match () {
            () if met => steps.extend(self.end(ReadStep::Respond)),
            () if !possible => steps.extend(self.end(ReadStep::Fail)),
            () => {}
        }
        steps
    }

    /// Sends the merged object to up to `count` idle replicas in `among`. A replica is idle if it
    /// has not responded, has not failed and is not being repaired.
    fn repair_idle_replicas(&mut self, count: usize, among: &[Uid]) -> Vec<ReadStep> {
        let busy = |uid: &Uid| {
            self.copies.contains_key(uid)
                || self.repairing.contains(uid)
                || self.failed.contains(uid)
        };
        let idle: Vec<Uid> = among.iter().copied().filter(|uid| !busy(uid)).take(count).collect();
        self.repairing.extend(&idle);
        idle.into_iter().map(ReadStep::Repair).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::RequestId;
    use crate::value::Value;
    use crate::version::hlc::Counter;
    use crate::version::object::Record;
    use crate::version::vector::{Actor, Clock, Dot};
    use proptest::prelude::*;
    use test_support::tier::by_tier;

    const A: Uid = Uid(1);
    const B: Uid = Uid(2);
    const C: Uid = Uid(3);

    fn start_read(r: u8, blocking_repair: Option<u8>) -> (Read, Vec<ReadStep>) {
        let quorum = Quorum { n: 3, needed: r };
        let order = vec![A, B, C];
        Read::start(ReadSpec {
            quorum,
            order,
            fallbacks: Vec::new(),
            blocking_repair,
            other_sets: Vec::new(),
            regions: Default::default(),
        })
    }

    /// Returns an object with `writes` siblings, each written by a different actor.
    fn make_object_with_siblings(writes: u64) -> Object {
        let mut object = Object::default();
        for write in 1..=writes {
            object.merge(&make_single_write_object(write));
        }
        object
    }

    fn make_single_write_object(write: u64) -> Object {
        let dot = Dot { actor: Actor(write), counter: Counter(1) };
        let mut clock = Clock::new();
        clock.advance(dot);
        let record = Record {
            value: Some(Value::Plain("v".into())),
            request: RequestId(write.into()),
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        Object::from_parts(clock, [(dot, record)])
    }

    #[test]
    fn get_queries_r_replicas_and_responds_after_r_replies() {
        let (mut read, steps) = start_read(2, None);
        assert_eq!(steps, [ReadStep::Query(A), ReadStep::Query(B)]);
        assert_eq!(read.record_reply(A, make_object_with_siblings(1)), []);
        assert_eq!(read.record_reply(B, make_object_with_siblings(1)), [ReadStep::Respond]);
        assert!(read.is_finished());
    }

    #[test]
    fn fallbacks_replace_failed_primaries_but_cannot_prove_absence() {
        let fallen_back = |r| {
            let quorum = Quorum { n: 3, needed: r };
            let (order, fallbacks) = (vec![A, B, C], vec![Uid(10), Uid(11)]);
            let (mut read, _) = Read::start(ReadSpec {
                quorum,
                order,
                fallbacks,
                blocking_repair: None,
                other_sets: Vec::new(),
                regions: Default::default(),
            });
            assert_eq!(read.record_failure(B), [ReadStep::Query(C)]);
            assert_eq!(read.hedge(), [], "a hedge should not go to a fallback");
            assert_eq!(read.record_failure(C), [ReadStep::Query(Uid(10))]);
            read
        };
        // A hint counts toward R, and the fallback that holds it is not repaired.
        let mut read = fallen_back(2);
        assert_eq!(read.record_reply(A, make_object_with_siblings(2)), []);
        assert_eq!(read.record_reply(Uid(10), make_object_with_siblings(1)), [ReadStep::Respond]);
        // The fallback has no hint, so the primary's response decides.
        let mut read = fallen_back(2);
        assert_eq!(read.record_reply(Uid(10), make_object_with_siblings(0)), []);
        assert_eq!(read.record_reply(A, make_object_with_siblings(0)), [ReadStep::Respond]);
        // No primary responds and no fallback has a hint, so the get cannot report that the key is
        // absent.
        let mut read = fallen_back(2);
        assert_eq!(read.record_reply(Uid(10), make_object_with_siblings(0)), []);
        assert_eq!(read.record_failure(A), [ReadStep::Query(Uid(11))]);
        assert_eq!(read.record_reply(Uid(11), make_object_with_siblings(0)), [ReadStep::Fail]);
    }

    /// Returns a local and a regional get in which A is stale, B is slow and C is down.
    fn start_reads_with_a_failed_hedge() -> [Read; 2] {
        let region = WriteSet { members: vec![A, B, C, Uid(10), Uid(11)], needed: 2 };
        [Vec::new(), vec![region]].map(|regions| {
            let (mut read, _) = Read::start(ReadSpec {
                quorum: Quorum { n: 3, needed: 2 },
                order: vec![A, B, C],
                fallbacks: vec![Uid(10), Uid(11)],
                blocking_repair: None,
                other_sets: Vec::new(),
                regions,
            });
            assert_eq!(read.record_reply(A, make_object_with_siblings(0)), []);
            assert_eq!(read.hedge(), [ReadStep::Query(C)]);
            assert_eq!(read.record_failure(C), [], "an empty fallback could respond before B");
            read
        })
    }

    #[test]
    fn fallback_does_not_replace_a_replica_that_is_only_slow() {
        for mut read in start_reads_with_a_failed_hedge() {
            read.record_elapsed(Duration::from_millis(999), Duration::from_secs(2));
            assert_eq!(read.hedge(), []);
            let steps = read.record_reply(B, make_object_with_siblings(1));
            assert_eq!(steps, [ReadStep::Respond, ReadStep::Repair(A)]);
        }
    }

    #[test]
    fn one_fallback_replaces_a_slow_replica_that_fails_or_is_overdue() {
        for mut read in start_reads_with_a_failed_hedge() {
            assert_eq!(read.record_failure(B), [ReadStep::Query(Uid(10))]);
        }
        for mut read in start_reads_with_a_failed_hedge() {
            read.record_elapsed(Duration::from_secs(1), Duration::from_secs(2));
            assert_eq!(read.hedge(), [ReadStep::Query(Uid(10))]);
            assert_eq!(read.hedge(), []);
            let steps = read.record_reply(Uid(10), make_object_with_siblings(0));
            assert_eq!(steps, [ReadStep::Respond]);
        }
    }

    #[test]
    fn ineligible_copy_supplies_values_but_cannot_prove_absence() {
        let (mut read, _) = start_read(1, None);
        assert_eq!(
            read.record_ineligible_reply(A, make_object_with_siblings(0)),
            [ReadStep::Query(B)],
            "another replica may have the key"
        );
        assert_eq!(read.record_reply(B, make_object_with_siblings(1))[0], ReadStep::Respond);
        let (mut read, _) = start_read(1, None);
        assert_eq!(
            read.record_ineligible_reply(A, make_object_with_siblings(1)),
            [ReadStep::Respond]
        );
        let (mut read, _) = start_read(1, None);
        for (uid, then) in [(A, ReadStep::Query(B)), (B, ReadStep::Query(C)), (C, ReadStep::Fail)] {
            assert_eq!(
                read.record_ineligible_reply(uid, make_object_with_siblings(0)),
                [then],
                "no replica can prove that the key is absent"
            );
        }
    }

    #[test]
    fn strict_get_ignores_ineligible_copy_but_may_repair_it() {
        let (mut read, _) = start_read(2, Some(2));
        assert_eq!(
            read.record_ineligible_reply(A, make_object_with_siblings(0)),
            [ReadStep::Query(C)]
        );
        assert_eq!(read.record_reply(B, make_object_with_siblings(1)), []);
        assert_eq!(read.record_reply(C, make_object_with_siblings(0)), [ReadStep::Repair(C)]);
        assert_eq!(
            read.record_repair(C, false),
            [ReadStep::Repair(A)],
            "a replica that lost data should count toward the write quorum"
        );
        assert_eq!(read.record_repair(A, true), [ReadStep::Respond]);
    }

    #[test]
    fn a_failed_replica_is_replaced_by_the_next() {
        let (mut read, _) = start_read(2, None);
        assert_eq!(read.record_failure(A), [ReadStep::Query(C)]);
        assert_eq!(read.record_reply(B, make_object_with_siblings(1)), []);
        assert_eq!(read.record_failure(C), [ReadStep::Fail]);
        assert_eq!(
            read.record_reply(C, make_object_with_siblings(1)),
            [],
            "a late response should be ignored"
        );
    }

    #[test]
    fn stale_replica_is_repaired_after_the_response() {
        let (mut read, _) = start_read(2, None);
        read.record_reply(A, make_object_with_siblings(2));
        assert_eq!(
            read.record_reply(B, make_object_with_siblings(1)),
            [ReadStep::Respond, ReadStep::Repair(B)]
        );
        assert_eq!(read.merged(), &make_object_with_siblings(2));
        assert_eq!(read.record_repair(B, true), []);
        assert!(read.is_finished() && read.repaired().contains(&B));
    }

    #[test]
    fn late_reply_triggers_read_repair() {
        let (mut read, _) = start_read(2, None);
        assert_eq!(read.hedge(), [ReadStep::Query(C)]);
        read.record_reply(A, make_object_with_siblings(1));
        assert_eq!(read.record_reply(B, make_object_with_siblings(1)), [ReadStep::Respond]);
        assert_eq!(
            read.record_reply(C, make_object_with_siblings(2)),
            [ReadStep::Repair(A), ReadStep::Repair(B)]
        );
    }

    #[test]
    fn strict_get_responds_once_a_write_quorum_has_the_merged_object() {
        let (mut read, _) = start_read(2, Some(2));
        read.record_reply(A, make_object_with_siblings(2));
        assert_eq!(read.record_reply(B, make_object_with_siblings(1)), [ReadStep::Repair(B)]);
        assert_eq!(read.record_repair(B, true), [ReadStep::Respond]);
    }

    #[test]
    fn strict_get_result_is_stored_on_a_write_quorum_of_every_set() {
        let (d, e) = (Uid(4), Uid(5));
        let begin = || {
            let quorum = Quorum { n: 3, needed: 2 };
            let other_sets = vec![WriteSet { members: vec![B, d, e], needed: 2 }];
            let (order, blocking_repair) = (vec![A, B, C], Some(2));
            Read::start(ReadSpec {
                quorum,
                order,
                fallbacks: Vec::new(),
                blocking_repair,
                other_sets,
                regions: Default::default(),
            })
            .0
        };
        // The copies agree and B is in both sets, so one more replica of the other set is needed.
        let mut read = begin();
        read.record_reply(A, make_object_with_siblings(1));
        assert_eq!(read.record_reply(B, make_object_with_siblings(1)), [ReadStep::Repair(d)]);
        assert_eq!(read.record_repair(d, false), [ReadStep::Repair(e)]);
        assert_eq!(read.record_repair(e, true), [ReadStep::Respond]);
        // The key is absent, so there is nothing to write back.
        let mut read = begin();
        read.record_reply(A, make_object_with_siblings(0));
        assert_eq!(read.record_reply(B, make_object_with_siblings(0)), [ReadStep::Respond]);
        // The copies differ, so both sets must store the merged object.
        let mut read = begin();
        read.record_reply(A, make_object_with_siblings(2));
        assert_eq!(
            read.record_reply(B, make_object_with_siblings(1)),
            [ReadStep::Repair(B), ReadStep::Repair(d)]
        );
        assert_eq!(read.record_repair(d, true), []);
        assert_eq!(read.record_repair(B, true), [ReadStep::Respond]);
    }

    #[test]
    fn strict_get_repairs_an_unqueried_replica_when_a_repair_fails() {
        let (mut read, _) = start_read(2, Some(2));
        read.record_reply(A, make_object_with_siblings(2));
        read.record_reply(B, make_object_with_siblings(1));
        assert_eq!(read.record_repair(B, false), [ReadStep::Repair(C)]);
        assert_eq!(read.record_repair(C, false), [ReadStep::Fail]);
    }

    #[test]
    fn strict_get_is_not_blocked_by_one_slow_repair() {
        let (mut read, _) = start_read(2, Some(2));
        assert_eq!(read.hedge(), [ReadStep::Query(C)]);
        read.record_reply(A, make_object_with_siblings(2));
        assert_eq!(read.record_reply(B, make_object_with_siblings(1)), [ReadStep::Repair(B)]);
        assert_eq!(
            read.record_reply(C, make_object_with_siblings(2)),
            [ReadStep::Respond],
            "A and C should form a write quorum"
        );

        let (mut read, _) = start_read(2, Some(2));
        read.record_reply(A, make_object_with_siblings(2));
        assert_eq!(read.record_reply(B, make_object_with_siblings(1)), [ReadStep::Repair(B)]);
        assert_eq!(read.hedge(), [ReadStep::Repair(C)]);
        assert_eq!(read.record_repair(C, true), [ReadStep::Respond]);
    }

    #[test]
    fn strict_get_skips_repair_when_replicas_agree() {
        let (mut read, _) = start_read(2, Some(2));
        read.record_reply(A, make_object_with_siblings(1));
        assert_eq!(read.record_reply(B, make_object_with_siblings(1)), [ReadStep::Respond]);
    }

    #[test]
    fn corrupt_copy_does_not_count_and_is_repaired() {
        let (mut read, _) = start_read(2, None);
        assert_eq!(read.record_corrupt_reply(A), [ReadStep::Query(C)]);
        assert_eq!(
            read.record_reply(B, Object::default()),
            [],
            "one absent copy should not form a quorum"
        );
        assert_eq!(
            read.record_reply(C, make_object_with_siblings(1)),
            [ReadStep::Respond, ReadStep::Repair(B), ReadStep::Repair(A)]
        );
        assert_eq!(read.merged(), &make_object_with_siblings(1));
    }

    #[test]
    fn expired_get_fails_exactly_once() {
        let (mut read, _) = start_read(3, None);
        read.record_reply(A, make_object_with_siblings(1));
        assert_eq!(read.expire(), [ReadStep::Fail]);
        assert_eq!(read.expire(), []);
    }

    #[derive(Clone, Debug)]
    enum Event {
        Reply(usize, u64),
        ReplyIneligible(usize, u64),
        Corrupt(usize),
        Fail(usize),
        Hedge,
        RepairEnded(usize, bool),
    }

    fn arbitrary_event() -> impl Strategy<Value = Event> {
        prop_oneof![
            4 => (0usize..5, 0u64..4).prop_map(|(node, writes)| Event::Reply(node, writes)),
            1 => (0usize..5, 0u64..4)
                .prop_map(|(node, writes)| Event::ReplyIneligible(node, writes)),
            1 => (0usize..5).prop_map(Event::Corrupt),
            2 => (0usize..5).prop_map(Event::Fail),
            1 => Just(Event::Hedge),
            3 => (0usize..5, any::<bool>()).prop_map(|(node, ok)| Event::RepairEnded(node, ok)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(by_tier(200, 4_000)))]

        #[test]
        fn get_ends_exactly_once_for_any_event_order(
            n in 1u8..=5, r in 1u8..=5, w in prop::option::of(1u8..=5),
            events in prop::collection::vec(arbitrary_event(), 0..40)
        ) {
            let (r, w) = (r.min(n), w.map(|w| w.min(n)));
            let order: Vec<Uid> = (0..u128::from(n)).map(Uid).collect();
            let quorum = Quorum { n, needed: r };
            let spec = ReadSpec { quorum, order, fallbacks: Vec::new(), blocking_repair: w, other_sets: Vec::new(), regions: Default::default()  };
            let (mut read, steps) = Read::start(spec);
            let mut asked: BTreeSet<Uid> = BTreeSet::new();
            let mut replied = BTreeSet::new();
            let mut repairing = BTreeSet::new();
            let mut ends = 0;
            let mut check = |read: &Read, steps: Vec<ReadStep>, replied: &BTreeSet<Uid>| {
                for step in steps {
                    match step {
                        ReadStep::Query(node) => assert!(asked.insert(node), "a replica was queried twice"),
                        ReadStep::Repair(node) => { repairing.insert(node); }
                        ReadStep::Respond => {
                            ends += 1;
                            assert!(replied.len() >= usize::from(r));
                            let mut voters = read.copies().keys().filter(|uid| !read.ineligible.contains(uid));
                            let absent = read.merged().clock().is_empty();
                            assert!(!absent || voters.next().is_some(), "the key was reported absent without an eligible replica");
                            let agree = read.copies().values().filter(|c| c.agrees_with(read.merged()));
                            let agree = agree.count();
                            let differed = agree < replied.len() || !read.repaired().is_empty();
                            if let (Some(w), true) = (w, differed) {
                                assert!(agree >= usize::from(w), "the get responded before a write quorum stored the merged \
                                     object");
                            }
                        }
                        ReadStep::Fail => ends += 1,
                    }
                }
                (asked.clone(), repairing.clone(), ends)
            };
            let (mut now_asked, mut now_repairing, _) = check(&read, steps, &replied);
            for m in events {
                let steps = match m {
                    Event::Reply(node, writes) => {
                        let node = Uid(node as u128);
                        if now_asked.contains(&node) && read.waiting.contains(&node) {
                            replied.insert(node);
                        }
                        read.record_reply(node, make_object_with_siblings(writes))
                    }
                    Event::ReplyIneligible(node, writes) => {
                        let node = Uid(node as u128);
                        // In a strict keyspace, the copy does not count.
                        if w.is_none() && now_asked.contains(&node) && read.waiting.contains(&node) {
                            replied.insert(node);
                        }
                        read.record_ineligible_reply(node, make_object_with_siblings(writes))
                    }
                    Event::Corrupt(node) => read.record_corrupt_reply(Uid(node as u128)),
                    Event::Fail(node) => read.record_failure(Uid(node as u128)),
                    Event::Hedge => read.hedge(),
                    Event::RepairEnded(node, ok) if read.repairing.contains(&Uid(node as u128)) => {
                        read.record_repair(Uid(node as u128), ok)
                    }
                    Event::RepairEnded(..) => Vec::new(),
                };
                (now_asked, now_repairing, _) = check(&read, steps, &replied);
            }
            let steps = read.expire();
            let (_, _, ends) = check(&read, steps, &replied);
            prop_assert_eq!(ends, 1, "a get should end exactly once");
            prop_assert!(now_repairing.iter().all(|uid| uid.0 < u128::from(n)));
        }
    }
}
