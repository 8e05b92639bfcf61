//! Decides when a corrupt copy of a key has been fully rebuilt.
//!
//! A copy that fails its checksum has lost an unknown set of acknowledged writes, so it does not
//! count toward read quorums. Writing to a corrupt copy produces a *partial* copy, which does not
//! count either.
//!
//! The copy is complete again once it has been merged with enough other copies to contain every
//! lost write. If W of N replicas acknowledged a write, including this replica, at most N-W other
//! replicas lack it. Any N-W+1 other replicas therefore include at least one that has the write.
//! Copies that are ineligible for read quorums are merged but do not count toward N-W+1. Ineligible
//! copies are corrupt or partial copies, copies on nodes that lost data, and copies on replicas
//! that no longer serve reads.
//!
//! Fewer than N-W+1 complete copies may exist, because W is 1, other copies are corrupt too, or
//! replicas were removed as dead. In that case, the merge of all remaining copies is accepted. A write
//! is then lost only if no intact copy contains it, which the node must report. If no data remains at
//! all, the copy stays corrupt, and a get reports the corruption instead of "not found".
//!
//! A hint may be the last copy of a write. Before it accepts such an incomplete result, the node
//! therefore repeats the rebuild with the hints of every node that [may have one](find_hint_holders).
//!
//! This replica may also have acknowledged a write that is still on its way to the others. Such a
//! write is recent, so it is either in memory or in the value log, whose pointers name its version.
//! A rebuild that lacks one of these [`UnreadableVersions`] waits for it to arrive.

use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::history::History;
use crate::placement::preference;
use crate::version::object::{Object, Outline, Rank};
use crate::version::vector::{Clock, Dot};
use proto_base::token::Token;
use std::collections::BTreeSet;
use std::time::Duration;

/// The time after which a version is presumed to have failed, if every other node reports that it
/// has not arrived.
const REPLICATION_WAIT: Duration = Duration::from_millis(500);

/// The longest timeout of a write. After it, a version can no longer be acknowledged to its client.
const WRITE_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The maximum number of unreadable versions that are remembered for a key.
const UNREADABLE_VERSIONS_MAX: usize = 256;

/// The versions that a replica is known to have stored in records that it can no longer read.
#[derive(Clone, Default, Debug)]
pub struct UnreadableVersions {
    siblings: Vec<Dot>,
    /// The writes that those siblings include or supersede.
    clock: Clock,
    /// The newest last-write-wins value or Paxos state.
    ranked: Option<(Rank, Dot)>,
}

impl UnreadableVersions {
    /// Adds the versions of an unreadable record.
    pub fn add(&mut self, outline: &Outline) {
        if let Some(ranked) = outline.ranked_write() {
            self.ranked = self.ranked.max(Some(ranked));
            return;
        }
        self.siblings.retain(|dot| !outline.clock().covers(*dot));
        self.siblings.extend(outline.dots());
        self.clock.merge(outline.clock());
        self.siblings.drain(..self.siblings.len().saturating_sub(UNREADABLE_VERSIONS_MAX));
    }

    /// Returns whether `object` contains or supersedes every version.
    fn are_covered_by(&self, object: &Object) -> bool {
        self.ranked <= object.ranked_write()
            && self.siblings.iter().all(|dot| object.clock().covers(*dot))
    }

    fn is_empty(&self) -> bool {
        self.siblings.is_empty() && self.ranked.is_none()
    }

    /// Returns whether `object` lacks one of the versions, and has no later write that replaces it.
    fn are_newer_than(&self, object: &Object) -> bool {
        !self.are_covered_by(object)
            && (self.ranked.is_some() || self.clock.includes(object.clock()))
    }
}

/// The nodes from which a corrupt record can be rebuilt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RebuildSources {
    /// The ID of the layout that introduced the replica set used to read the key.
    pub read_layout: LayoutId,
    /// The other members of the replica set used to read the key. Only these nodes count toward
    /// `needed`.
    pub replicas: Vec<Uid>,
    /// The number of complete copies from `replicas` required to recover every acknowledged write.
    pub needed: usize,
    /// The number of members of the replica set that were removed as dead. They are not in
    /// `replicas`, but may have held the only other copy of a write.
    pub dead_replicas: usize,
    /// Nodes outside `replicas` that may also store the key. During rebalancing, the only intact
    /// copy may be on a node that is about to drop it.
    pub extra_nodes: Vec<Uid>,
}

impl RebuildSources {
    /// Returns the nodes from which the node identified by `corrupt` can rebuild its record for a
    /// key. Returns `None` if the keyspace is unknown or was dropped.
    pub fn for_key(
        corrupt: Uid,
        history: &History,
        keyspace: KeyspaceId,
        token: Token,
    ) -> Option<Self> {
        let configs = history.configs(keyspace, token);
        let replica_sets = preference::compute_replica_sets(history, keyspace, token, None)?;
        let read = configs.iter().find(|config| config.origin == replica_sets.read_layout)?;
        // A write that counted the corrupt copy toward its quorum is on W replicas of the same
        // region.
        let group = read.group_of(corrupt).or_else(|| read.groups().next())?;
        let needed = if read.is_readable {
            group.full_sync_quorum()
        } else {
            usize::MAX // the config may lack writes acknowledged under earlier ones
        };
        let dead_replicas = group.members.len() - group.surviving_members().count();
        let mut counted = replica_sets.read;
        counted.retain(|uid| group.members.contains(uid));
        counted.retain(|uid| *uid != corrupt);
        let extra_nodes: BTreeSet<Uid> = configs
            .iter()
            .flat_map(|config| &config.members)
            .copied()
            .filter(|uid| *uid != corrupt && !counted.contains(uid))
            .filter(|uid| !history.is_lost(*uid) && !has_left(history, *uid))
            .collect();
        let extra_nodes = extra_nodes.into_iter().collect();
        Some(Self {
            read_layout: replica_sets.read_layout,
            replicas: counted,
            needed,
            dead_replicas,
            extra_nodes,
        })
    }
}

/// Returns the nodes that may store a hint for a key.
pub fn find_hint_holders(history: &History, keyspace: KeyspaceId, token: Token) -> BTreeSet<Uid> {
    if keyspace.is_linearizable() {
        return BTreeSet::new();
    }
    let holders = history.holders().find_tombstone_holders(keyspace, token);
    let mut holders =
        holders.unwrap_or_else(|| history.iter_members().map(|member| member.uid).collect());
    holders.retain(|uid| !has_left(history, *uid));
    holders
}

/// Returns whether a node has been removed, and has handed off its data.
fn has_left(history: &History, uid: Uid) -> bool {
    history.head().member(uid).is_none() && history.has_acknowledged_head(uid)
}

/// The state machine that rebuilds a corrupt copy from the copies on other nodes.
#[derive(Debug)]
pub struct Rebuild {
    needed: usize,
    complete_copies: usize,
    /// The number of other replicas, including those that were removed as dead.
    replicas: usize,
    /// Whether the local copy has been written since it became corrupt.
    has_local_writes: bool,
    pending: BTreeSet<Uid>,
    /// The nodes that may have a hint for the key, and have not responded.
    silent_hint_holders: BTreeSet<Uid>,
    merged: Object,
    unreadable: UnreadableVersions,
    unreadable_for: Duration,
}

/// The result of rebuilding a corrupt copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RebuildOutcome {
    /// The rebuild is complete. Contains the merged object, which replaces the corrupt copy.
    Complete(Object),
    /// No node has any data for the key.
    Unrecoverable,
    /// The rebuild is waiting for the given nodes, which have not responded and may have the
    /// missing writes.
    Pending(BTreeSet<Uid>),
    /// The other nodes lack a version that may still be on its way to them.
    AwaitingReplication,
}

impl Rebuild {
    /// Starts a rebuild. `remaining` is the data that could be salvaged from the local copy.
    pub fn new(sources: &RebuildSources, remaining: Object) -> Self {
        let silent = sources.replicas.iter().chain(&sources.extra_nodes).copied().collect();
        Self {
            needed: sources.needed,
            complete_copies: 0,
            replicas: sources.replicas.len() + sources.dead_replicas,
            has_local_writes: !remaining.clock().is_empty(),
            pending: silent,
            silent_hint_holders: BTreeSet::new(),
            merged: remaining.with_partial(false),
            unreadable: UnreadableVersions::default(),
            unreadable_for: Duration::ZERO,
        }
    }

    /// Makes the rebuild wait for `versions`, which were found to be unreadable `age` ago.
    pub fn expecting(self, versions: UnreadableVersions, age: Duration) -> Self {
        Self { unreadable: versions, unreadable_for: age, ..self }
    }

    /// Merges the object received from another node into the rebuild. `copy` is empty if that
    /// node's record is also corrupt. `counts` indicates whether the response counts toward
    /// [`RebuildSources::needed`]. A response counts only if the node currently serves reads for
    /// the key and is eligible for read quorums.
    pub fn add_copy(&mut self, from: Uid, copy: &Object, counts: bool) {
        if self.pending.remove(&from) {
            self.merged.merge(copy);
            self.complete_copies += usize::from(counts);
        }
    }

    /// Merges the hints that `from` stores for the key, or records that it has not responded.
    pub fn add_hints(&mut self, from: Uid, hints: Option<&Object>) {
        match hints {
            Some(hints) => _ = self.merged.merge(hints),
            None => _ = self.silent_hint_holders.insert(from),
        }
    }

    /// Returns whether every node has responded, and the key still seems to be lost or outdated.
    pub fn needs_hints(&self) -> bool {
        self.is_done() && (self.has_no_data() || self.may_be_outdated())
    }

    /// Returns whether no further responses are needed.
    pub fn is_done(&self) -> bool {
        self.pending.is_empty() || (self.complete_copies >= self.needed && !self.lacks_version())
    }

    /// Returns whether the merged copies may be older than an acknowledged write, because another
    /// replica has lost its copy too or was removed as dead.
    pub fn may_be_outdated(&self) -> bool {
        if self.complete_copies >= self.needed.min(self.replicas) {
            return false;
        }
        if self.unreadable.is_empty() {
            return !self.has_local_writes;
        }
        self.unreadable.are_newer_than(&self.merged)
    }

    /// Returns the result, given the responses received so far.
    pub fn into_outcome(self) -> RebuildOutcome {
        if !self.is_done() {
            return RebuildOutcome::Pending(self.pending);
        }
        let has_quorum = self.complete_copies >= self.needed;
        if has_quorum && self.lacks_version() && self.unreadable_for < REPLICATION_WAIT {
            return RebuildOutcome::AwaitingReplication;
        }
        if !self.has_no_data() {
            RebuildOutcome::Complete(self.merged)
        } else if self.silent_hint_holders.is_empty() {
            RebuildOutcome::Unrecoverable
        } else {
            RebuildOutcome::Pending(self.silent_hint_holders)
        }
    }

    /// Returns whether no copy has data, and too few are complete to show that the key is absent.
    fn has_no_data(&self) -> bool {
        self.complete_copies < self.needed && self.merged.clock().is_empty()
    }

    fn lacks_version(&self) -> bool {
        self.unreadable_for < WRITE_TIMEOUT_MAX && !self.unreadable.are_covered_by(&self.merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::RequestId;
    use crate::placement::layout::samples::{sample_keyspace, sample_members};
    use crate::placement::layout::{Change, DEFAULT_KEYSPACE, Keyspace, Layout};
    use crate::quorum::read::{Read, ReadSpec, ReadStep};
    use crate::quorum::sizes::Quorum;
    use crate::value::Value;
    use crate::version::hlc::Counter;
    use crate::version::object::Record;
    use crate::version::vector::{Actor, Clock};
    use proptest::prelude::*;
    use test_support::tier::by_tier;

    const A: Uid = Uid(1);
    const B: Uid = Uid(2);
    const C: Uid = Uid(3);

    fn make_object_with_write(number: u64) -> Object {
        let dot = Dot { actor: Actor(number), counter: Counter(1) };
        let value = Some(Value::Plain("v".into()));
        let record = Record {
            value,
            request: RequestId(number.into()),
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        Object::from_parts(Clock::from_dots([dot]), [(dot, record)])
    }

    fn contains_write(object: &Object, number: u64) -> bool {
        object.siblings().keys().any(|dot| dot.actor == Actor(number))
    }

    fn make_rebuild_sources(counted: &[Uid], needed: usize, extra_nodes: &[Uid]) -> RebuildSources {
        let (counted, extra_nodes) = (counted.to_vec(), extra_nodes.to_vec());
        RebuildSources {
            read_layout: LayoutId(1),
            replicas: counted,
            needed,
            dead_replicas: 0,
            extra_nodes,
        }
    }

    #[test]
    fn one_stale_copy_is_not_enough_to_rebuild() {
        let mut rebuild = Rebuild::new(&make_rebuild_sources(&[A, B], 2, &[]), Object::corrupt());
        rebuild.add_copy(A, &make_object_with_write(1), true);
        assert!(!rebuild.is_done());
        assert_eq!(rebuild.into_outcome(), RebuildOutcome::Pending([B].into()));
        let mut rebuild = Rebuild::new(&make_rebuild_sources(&[A, B], 2, &[]), Object::corrupt());
        rebuild.add_copy(A, &make_object_with_write(1), true);
        rebuild.add_copy(B, &make_object_with_write(2), true);
        assert!(
            matches!(rebuild.into_outcome(), RebuildOutcome::Complete(merged) if contains_write(&merged, 1) && contains_write(&merged, 2))
        );
    }

    #[test]
    fn all_remaining_copies_are_merged_if_too_few_are_complete() {
        let begin = || Rebuild::new(&make_rebuild_sources(&[A, B], 2, &[C]), Object::corrupt());
        let mut rebuild = begin();
        rebuild.add_copy(A, &make_object_with_write(1), true);
        rebuild.add_copy(B, &Object::corrupt(), false);
        assert!(!rebuild.is_done(), "the node that is handing off its copy may have more writes");
        rebuild.add_copy(C, &make_object_with_write(2), false);
        assert!(rebuild.is_done());
        assert!(
            matches!(rebuild.into_outcome(), RebuildOutcome::Complete(merged) if contains_write(&merged, 1) && contains_write(&merged, 2))
        );
        // No node has any data, but too few complete copies confirm that the key is absent.
        let mut rebuild = begin();
        [A, B, C].iter().for_each(|uid| rebuild.add_copy(*uid, &Object::default(), *uid == A));
        assert_eq!(rebuild.into_outcome(), RebuildOutcome::Unrecoverable);
        // Enough complete copies confirm that the key is absent.
        let mut rebuild = begin();
        [A, B].iter().for_each(|uid| rebuild.add_copy(*uid, &Object::default(), true));
        assert_eq!(rebuild.into_outcome(), RebuildOutcome::Complete(Object::default()));
    }

    #[test]
    fn rebuild_waits_for_a_version_that_is_known_to_be_missing() {
        let mut versions = UnreadableVersions::default();
        versions.add(&Outline::from_object(&make_object_with_write(2)));
        let rebuild = |age, copies: &[(Uid, u64)]| {
            let rebuild = Rebuild::new(&make_rebuild_sources(&[A, B], 1, &[]), Object::corrupt());
            let mut rebuild = rebuild.expecting(versions.clone(), age);
            for (uid, write) in copies {
                rebuild.add_copy(*uid, &make_object_with_write(*write), true);
            }
            rebuild.into_outcome()
        };
        let complete = |write| RebuildOutcome::Complete(make_object_with_write(write));
        assert_eq!(rebuild(Duration::ZERO, &[(A, 2)]), complete(2));
        assert_eq!(rebuild(Duration::ZERO, &[(A, 1), (B, 1)]), RebuildOutcome::AwaitingReplication);
        assert_eq!(rebuild(REPLICATION_WAIT, &[(A, 1)]), RebuildOutcome::Pending([B].into()));
        assert_eq!(rebuild(REPLICATION_WAIT, &[(A, 1), (B, 1)]), complete(1));
        assert_eq!(rebuild(WRITE_TIMEOUT_MAX, &[(A, 1)]), complete(1));
    }

    #[test]
    fn rebuild_may_be_outdated_only_if_another_replica_is_damaged_too() {
        let [old, mut new, unrelated] = [1, 1, 3].map(make_object_with_write);
        new.merge(&make_object_with_write(2));
        let is_outdated = |lost: Option<&Object>, first: &Object, second: &Object| {
            let mut versions = UnreadableVersions::default();
            lost.iter().for_each(|lost| versions.add(&Outline::from_object(lost)));
            let rebuild = Rebuild::new(&make_rebuild_sources(&[A, B], 2, &[]), Object::corrupt());
            let mut rebuild = rebuild.expecting(versions, Duration::ZERO);
            rebuild.add_copy(A, first, true);
            rebuild.add_copy(B, second, !second.is_partial());
            rebuild.may_be_outdated()
        };
        let corrupt = Object::corrupt();
        assert!(is_outdated(Some(&new), &old, &corrupt) && is_outdated(None, &old, &corrupt));
        assert!(!is_outdated(Some(&new), &new, &corrupt));
        assert!(!is_outdated(Some(&new), &unrelated, &corrupt), "the key has been replaced");
        assert!(!is_outdated(Some(&new), &old, &old) && !is_outdated(None, &old, &old));
    }

    #[test]
    fn rebuild_may_be_outdated_if_a_dead_replica_completed_a_write_quorum() {
        let is_outdated = |n: u8, w: u8| {
            let default = Keyspace { w, ..sample_keyspace(DEFAULT_KEYSPACE, n) };
            let mut members = sample_members(&vec![1; usize::from(n) + 1], 1, 0);
            let replacement = members.pop().unwrap();
            let first = Layout::genesis("test", members, default).unwrap();
            let [corrupt, dead] = [0, 1].map(|at: usize| first.members()[at].uid);
            let id = first.keyspace(DEFAULT_KEYSPACE).unwrap().id();
            let changes = [Change::Add(replacement), Change::Remove { uid: dead, lost: true }];
            let next = first.with_changes(&changes, Vec::new(), None).unwrap();
            let history = History::new(first).with_child(next).unwrap();

            let sources = RebuildSources::for_key(corrupt, &history, id, Token(7)).unwrap();
            let mut rebuild = Rebuild::new(&sources, Object::corrupt());
            for &replica in &sources.replicas {
                rebuild.add_copy(replica, &make_object_with_write(1), true);
            }
            rebuild.may_be_outdated()
        };
        assert!(is_outdated(3, 1) && is_outdated(3, 2));
        assert!(!is_outdated(3, 3) && !is_outdated(5, 3));
    }

    #[test]
    fn writes_to_a_corrupt_copy_survive_the_rebuild() {
        let remaining = make_object_with_write(9).with_partial(true);
        let rebuild = Rebuild::new(&make_rebuild_sources(&[], 1, &[]), remaining);
        assert_eq!(
            rebuild.into_outcome(),
            RebuildOutcome::Complete(make_object_with_write(9)),
            "the sole replica should keep its own writes"
        );
    }

    #[test]
    fn leaving_node_is_a_source_until_its_handoff_completes() {
        let default = sample_keyspace(DEFAULT_KEYSPACE, 2);
        let first = Layout::genesis("test", sample_members(&[1, 1], 1, 0), default).unwrap();
        let [one, other] = [0, 1].map(|at: usize| first.members()[at].uid);
        let default = first.keyspace(DEFAULT_KEYSPACE).unwrap().clone();
        let (id, token) = (default.id(), Token(7));
        let history = History::new(first);
        let of = |history: &History| RebuildSources::for_key(one, history, id, token).unwrap();
        let before = of(&history);
        assert_eq!((before.replicas, before.needed), (vec![other], 3 - usize::from(default.w)));
        assert_eq!(before.extra_nodes, []);
        assert_eq!(RebuildSources::for_key(one, &history, KeyspaceId(7), token), None);

        let alone = Change::SetKeyspace(Keyspace { n: 1, r: 1, w: 1, ..default });
        let remove = Change::Remove { uid: other, lost: false };
        let next = history.head().with_changes(&[alone, remove], Vec::new(), None).unwrap();
        let mut history = history.with_child(next).unwrap();
        let tasks = history.transitions().sync_tasks(one);
        history = history.with_synced(one, &tasks);
        history = history.with_closed(one).unwrap();
        history = history.with_closed(other).unwrap();
        let after = of(&history);
        assert_eq!((after.replicas, after.needed, after.extra_nodes), (vec![], 1, vec![other]));
        assert_eq!(of(&history.with_handoff_complete(other)).extra_nodes, []);
    }

    #[derive(Clone, Debug)]
    enum Event {
        /// A write that reaches only the replicas in the given bitmask.
        Write(u8),
        Corrupt(usize),
        /// A rebuild attempt. The fields are the replica to rebuild and a bitmask of unresponsive
        /// replicas.
        Heal(usize, u8),
        /// A strict get. The fields are the replica to query first and a bitmask of unresponsive
        /// replicas.
        Get(usize, u8),
    }

    fn arbitrary_event() -> impl Strategy<Value = Event> {
        prop_oneof![
            3 => any::<u8>().prop_map(Event::Write),
            2 => (0usize..5).prop_map(Event::Corrupt),
            2 => (0usize..5, any::<u8>(), any::<u8>()).prop_map(|(at, a, b)| Event::Heal(at, a & b)),
            3 => (0usize..5, any::<u8>(), any::<u8>()).prop_map(|(at, a, b)| Event::Get(at, a & b)),
        ]
    }

    /// The N replicas of one key.
    struct Replicas {
        copies: Vec<Object>,
        w: usize,
    }

    impl Replicas {
        fn is_in_bit_set(at: usize, set: u8) -> bool {
            set >> at & 1 == 1
        }

        fn rebuild_copy(&mut self, at: usize, silent: u8) {
            if !self.copies[at].is_partial() {
                return;
            }
            let n = self.copies.len();
            let ids: Vec<Uid> = (0..n).filter(|it| *it != at).map(|it| Uid(it as u128)).collect();
            let sources = make_rebuild_sources(&ids, n + 1 - self.w, &[]);
            let mut rebuild = Rebuild::new(&sources, self.copies[at].clone());
            for uid in ids.iter().filter(|uid| !Self::is_in_bit_set(uid.0 as usize, silent)) {
                let copy = &self.copies[uid.0 as usize];
                rebuild.add_copy(*uid, copy, !copy.is_partial());
            }
            if let RebuildOutcome::Complete(merged) = rebuild.into_outcome() {
                self.copies[at] = merged;
            }
        }

        /// Runs a get with R = N-W+1 through the read state machine. Returns `None` if R cannot be
        /// met.
        fn get(&mut self, first: usize, silent: u8) -> Option<Object> {
            let n = self.copies.len();
            let quorum = Quorum { n: n as u8, needed: (n + 1 - self.w) as u8 };
            let order = (0..n).map(|at| Uid(((first + at) % n) as u128)).collect();
            let (fallbacks, also) = (Vec::new(), Vec::new());
            let repair_first = Some(self.w as u8);
            let spec = ReadSpec {
                quorum,
                order,
                fallbacks,
                blocking_repair: repair_first,
                other_sets: also,
                regions: Default::default(),
            };
            let (mut read, mut steps) = Read::start(spec);
            while let Some(step) = steps.pop() {
                let next = match step {
                    ReadStep::Respond => return Some(read.merged().clone()),
                    ReadStep::Fail => return None,
                    ReadStep::Query(on) | ReadStep::Repair(on)
                        if Self::is_in_bit_set(on.0 as usize, silent) =>
                    {
                        match step {
                            ReadStep::Query(_) => read.record_failure(on),
                            _ => read.record_repair(on, false),
                        }
                    }
                    ReadStep::Query(on) => {
                        self.rebuild_copy(on.0 as usize, silent);
                        match self.copies[on.0 as usize].clone() {
                            copy if copy.is_partial() => read.record_corrupt_reply(on),
                            copy => read.record_reply(on, copy),
                        }
                    }
                    ReadStep::Repair(on) => {
                        self.copies[on.0 as usize].merge(read.merged());
                        read.record_repair(on, true)
                    }
                };
                steps.extend(next);
            }
            None
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(by_tier(200, 4_000)))]

        /// Checks that a get with R + W > N returns every acknowledged write that is still intact
        /// on at least one replica.
        #[test]
        fn no_acknowledged_write_is_missed_under_random_corruption(
            n in 1usize..=5, w in 1usize..=5, events in prop::collection::vec(arbitrary_event(), 0..40)
        ) {
            let w = w.min(n);
            let mut replicas = Replicas { copies: vec![Object::default(); n], w };
            let mut acknowledged: Vec<u64> = Vec::new();
            for (number, event) in events.into_iter().enumerate() {
                match event {
                    Event::Write(to) => {
                        let to: Vec<usize> = (0..n).filter(|at| Replicas::is_in_bit_set(*at, to)).collect();
                        for at in &to {
                            replicas.copies[*at].merge(&make_object_with_write(number as u64));
                        }
                        if to.len() >= w {
                            acknowledged.push(number as u64);
                        }
                    }
                    // An empty copy cannot become corrupt.
                    Event::Corrupt(at) if at < n && !replicas.copies[at].clock().is_empty() => {
                        replicas.copies[at] = Object::corrupt();
                    }
                    Event::Heal(at, silent) if at < n => replicas.rebuild_copy(at, silent),
                    Event::Get(first, silent) => {
                        let Some(seen) = replicas.get(first % n, silent) else { continue };
                        for write in &acknowledged {
                            let is_left = replicas.copies.iter().any(|copy| contains_write(copy, *write));
                            prop_assert!(contains_write(&seen, *write) || !is_left, "acknowledged write {} is missing", write);
                        }
                    }
                    _ => {}
                }
            }
            // With all replicas responsive, every copy is rebuilt unless all data is lost.
            for at in 0..n {
                replicas.rebuild_copy(at, 0);
            }
            let is_anything_left = replicas.copies.iter().any(|copy| !copy.clock().is_empty());
            prop_assert!(!is_anything_left || replicas.copies.iter().all(|copy| !copy.is_partial()));
        }
    }
}
