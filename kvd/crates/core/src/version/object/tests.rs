//! Tests for objects. They include fixed examples and random histories that are checked against a
//! reference model based on explicit sets of dots.

use super::*;
use crate::value::Codec;
use crate::version::hlc::{Counter, HybridClock};
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use test_support::tier::by_tier;

/// Builds a write intent. The request ID determines whether and how the value is compressed, and
/// whether the value expires.
fn make_intent(context: Option<Clock>, value: Option<&str>, request: u128) -> WriteIntent {
    let value = value.map(|v| {
        let bytes = Bytes::copy_from_slice(v.as_bytes());
        match request % 3 {
            0 => Value::Plain(bytes),
            1 => Value::Compressed { codec: Codec::Lz4, bytes, length: 100 },
            _ => Value::Compressed { codec: Codec::Zstd, bytes, length: 200 },
        }
    });
    // Some values expire shortly after the time at which these tests write.
    let expires_at_ms = [None, None, Some(1), Some(10), None][(request % 5) as usize];
    let (request, rank) = (RequestId(request), None);
    WriteIntent::new(
        context,
        Record {
            value,
            request,
            checksum: 7,
            rank,
            expires_at_ms,
            attempt_tag: None,
            value_type: Default::default(),
        },
    )
}

/// A standalone test replica, with its own copy of the key, incarnation and clock.
#[derive(Default)]
pub(super) struct Replica {
    copy: Option<Object>,
    incarnation: u128,
    clock: Option<HybridClock>,
    write_count: u64,
    name: u64,
}

impl Replica {
    fn write(&mut self, intent: &WriteIntent) -> AppliedWrite {
        self.write_count += 1;
        let clock = self.clock.get_or_insert(HybridClock::resume(Counter::default()));
        let dot_source = DotSource {
            incarnation: Incarnation(self.incarnation),
            clock,
            now_ms: 0,
            fresh_actor: Actor(self.name << 32 | self.write_count),
        };
        Object::coordinate(self.copy.clone(), intent, dot_source).unwrap()
    }

    pub(super) fn put(&mut self, context: Option<Clock>, value: &str, request: u128) -> Dot {
        let context = Some(context.unwrap_or_default());
        let done = self.write(&make_intent(context, Some(value), request));
        self.copy = Some(done.object);
        done.dot
    }

    fn merge(&mut self, from: &Object) {
        let mut copy = self.copy.take().unwrap_or_default();
        copy.merge(from);
        self.copy = Some(copy);
    }

    pub(super) fn copy(&self) -> &Object {
        self.copy.as_ref().unwrap()
    }
}

fn live_values(object: &Object) -> Vec<&[u8]> {
    object
        .live_values(0)
        .iter()
        .map(|(_, r)| &r.value.as_ref().unwrap().stored_bytes()[..])
        .collect()
}

#[test]
fn concurrent_puts_become_siblings_and_the_merged_context_supersedes_both() {
    let mut n1 = Replica::default();
    n1.put(None, "a", 1);
    let context = n1.copy().clock().clone();
    n1.put(Some(context.clone()), "b", 2);
    n1.put(Some(context), "c", 3);
    assert_eq!(live_values(n1.copy()), [b"b", b"c"]);
    let joined = n1.copy().clock().clone();
    n1.put(Some(joined), "d", 4);
    assert_eq!(live_values(n1.copy()), [b"d"]);
}

#[test]
fn a_delete_with_the_context_of_one_sibling_leaves_the_other() {
    let mut n1 = Replica::default();
    let a = n1.put(None, "a", 1);
    n1.put(None, "b", 2);
    let only_a = n1.copy().context_of(a);
    n1.copy = Some(n1.write(&make_intent(Some(only_a), None, 3)).object);
    assert_eq!(live_values(n1.copy()), [b"b"]);
    assert_eq!(n1.copy().siblings().len(), 2, "the tombstone should remain");
}

#[test]
fn context_of_a_put_does_not_cover_an_earlier_concurrent_put() {
    let mut n1 = Replica::default();
    n1.put(None, "strangers", 1);
    let own = n1.put(None, "mine", 2);
    let mut n2 = Replica { name: 2, ..Default::default() };
    n2.put(Some(Clock::from_dots([own])), "mine, again", 3);
    n2.merge(&n1.copy().clone());
    assert_eq!(live_values(n2.copy()), [b"strangers".as_slice(), b"mine, again"]);
}

#[test]
fn retry_through_another_coordinator_returns_one_value() {
    let (mut n1, mut n2) = (Replica::default(), Replica { name: 2, ..Default::default() });
    n1.put(None, "v", 9);
    n2.put(None, "v", 9);
    n1.merge(&n2.copy().clone());
    assert_eq!(live_values(n1.copy()), [b"v"]);
    let shown = n1.copy().live_values(0)[0].0;
    n1.put(Some(n1.copy().context_of(shown)), "w", 10);
    assert_eq!(
        live_values(n1.copy()),
        [b"w"],
        "the context of the returned value should cover its duplicate"
    );
}

#[test]
fn retry_through_the_same_coordinator_reuses_its_dot() {
    let mut n1 = Replica::default();
    let first = n1.put(None, "v", 9);
    let mut retry = make_intent(Some(Clock::new()), Some("v"), 9);
    retry.add_read(ReplicaRead { merged: Object::default(), coverage: ReadCoverage::All });
    let retried = n1.write(&retry);
    assert_eq!((retried.dot, retried.object.siblings().len()), (first, 1));
}

#[test]
fn different_values_with_same_request_id_are_both_kept() {
    let mut n1 = Replica::default();
    n1.put(None, "a", 9);
    let mut other = make_intent(Some(Clock::new()), Some("b"), 9);
    other.record.checksum = 8;
    n1.copy = Some(n1.write(&other).object);
    assert_eq!(live_values(n1.copy()), [b"a", b"b"]);
}

#[test]
fn repeated_deletes_with_empty_context_leave_one_tombstone() {
    let mut n1 = Replica::default();
    n1.put(None, "a", 1);
    for request in 2..9 {
        n1.copy = Some(n1.write(&make_intent(Some(Clock::new()), None, request)).object);
    }
    assert_eq!((live_values(n1.copy()).len(), n1.copy().siblings().len()), (1, 2));
}

#[test]
fn blind_put_after_data_loss_does_not_supersede_earlier_writes() {
    // basho/riak_kv#679: after the coordinator loses its copy, its next put must not claim to have
    // seen the writes in that copy.
    let mut n1 = Replica::default();
    n1.put(None, "first", 1);
    let kept_elsewhere = n1.copy().clone();
    n1.copy = None;
    n1.put(None, "second", 2);
    n1.merge(&kept_elsewhere);
    assert_eq!(live_values(n1.copy()), [b"first".as_slice(), b"second"]);
}

#[test]
fn new_incarnation_uses_new_actor() {
    let mut n1 = Replica::default();
    let before = n1.put(None, "a", 1).actor;
    n1.incarnation = 1;
    assert_ne!(n1.put(None, "b", 2).actor, before);
}

#[test]
fn local_actor_is_not_copied_from_peer() {
    let mut n1 = Replica::default();
    n1.put(None, "a", 1);
    let mut n2 = Replica { name: 2, ..Default::default() };
    n2.merge(&Object::decode(n1.copy().encode().into()).unwrap());
    assert_eq!(n2.copy().local_actor(), None);
}

#[test]
fn object_size_limit_applies_to_uncompressed_values() {
    let mut clock = HybridClock::resume(Counter::default());
    let mut copy = None;
    let mut put = |request| {
        let mut intent = make_intent(Some(Clock::new()), Some("small"), request);
        let (codec, bytes) = (Codec::Zstd, "small".into());
        let length = proto_base::VALUE_BYTES_MAX;
        intent.record.value = Some(Value::Compressed { codec, bytes, length });
        let dot_source = DotSource {
            incarnation: Incarnation(0),
            clock: &mut clock,
            now_ms: 0,
            fresh_actor: Actor(1),
        };
        copy = Some(Object::coordinate(copy.clone(), &intent, dot_source)?.object);
        Ok(copy.as_ref().map(Object::encoded_len))
    };
    for request in 0..3 {
        assert!(put(request).unwrap() < Some(1000), "the stored size should be small");
    }
    let refused = put(3).unwrap_err();
    assert!(matches!(refused, WriteRejection::TooLarge(bytes) if bytes > OBJECT_BYTES_MAX));
}

#[test]
fn sibling_limit_rejects_puts_but_allows_resolution_and_deletes() {
    let mut n1 = Replica::default();
    for request in 0..SIBLINGS_MAX as u128 {
        n1.put(None, "v", request);
    }
    let mut clock = HybridClock::resume(Counter(1 << 40));
    let mut dot_source = |copy: Option<Object>, intent: &WriteIntent| {
        let dot_source = DotSource {
            incarnation: Incarnation(0),
            clock: &mut clock,
            now_ms: 0,
            fresh_actor: Actor(99),
        };
        Object::coordinate(copy, intent, dot_source)
    };
    let blind = make_intent(Some(Clock::new()), Some("v"), 9999);
    let refused = dot_source(n1.copy.clone(), &blind).unwrap_err();
    assert_eq!(refused, WriteRejection::TooManySiblings(SIBLINGS_MAX + 1));
    let all = n1.copy().clock().clone();
    let resolved = dot_source(n1.copy.clone(), &make_intent(Some(all), Some("v"), 10_000)).unwrap();
    assert_eq!(resolved.object.live_values(0).len(), 1);
    let deleted = dot_source(n1.copy.clone(), &make_intent(None, None, 10_001)).unwrap();
    assert_eq!(deleted.object.live_values(0).len(), 0);
}

// === Random histories checked against a model ===

/// A model replica that stores explicit sets of dots instead of a compact clock.
#[derive(Clone, Default, Debug)]
struct Model {
    present: BTreeSet<Dot>,
    known: BTreeSet<Dot>,
}

impl Model {
    fn merge(&mut self, other: &Self) {
        let here = self.present.iter();
        let keep = here.filter(|d| other.present.contains(d) || !other.known.contains(d));
        let mut present: BTreeSet<Dot> = keep.copied().collect();
        present.extend(other.present.iter().filter(|d| !self.known.contains(d)));
        self.present = present;
        self.known.extend(&other.known);
    }

    fn write(&mut self, context: &BTreeSet<Dot>, dot: Dot) {
        self.present.retain(|d| !context.contains(d));
        self.present.insert(dot);
        self.known.extend(context);
        self.known.insert(dot);
    }
}

#[derive(Clone, Debug)]
enum Op {
    /// A get from the replicas selected by the bitmask `mask`. The client saves the returned causal
    /// context.
    Get { client: usize, mask: u8 },
    /// A put or delete through a replica, with or without the client's context.
    Put { client: usize, at: usize, blind: bool, delete: bool },
    /// A put whose coordinator crashes after replicating the write but before syncing it to disk.
    TornPut { client: usize, at: usize, to: usize },
    /// Replication of the object from replica `from` to replica `to`, which merges it.
    Send { from: usize, to: usize },
    /// The node crashes but keeps its disk.
    Crash { at: usize },
    /// The node loses its copy, for example through disk corruption or a wipe.
    Lose { at: usize },
}

fn arbitrary_op() -> impl Strategy<Value = Op> {
    let (client, node) = (0..3usize, 0..5usize);
    prop_oneof![
        3 => (client.clone(), any::<u8>()).prop_map(|(client, mask)| Op::Get { client, mask }),
        5 => (client.clone(), node.clone(), prop::bool::weighted(0.2), prop::bool::weighted(0.2))
            .prop_map(|(client, at, blind, delete)| Op::Put { client, at, blind, delete }),
        1 => (client, node.clone(), node.clone())
            .prop_map(|(client, at, to)| Op::TornPut { client, at, to }),
        5 => (node.clone(), node.clone()).prop_map(|(from, to)| Op::Send { from, to }),
        1 => node.clone().prop_map(|at| Op::Crash { at }),
        1 => node.prop_map(|at| Op::Lose { at }),
    ]
}

struct History {
    replicas: Vec<Replica>,
    models: Vec<Model>,
    clients: Vec<(Clock, BTreeSet<Dot>)>,
    /// A map from each write's dot to the dots covered by that write's causal context.
    writes: BTreeMap<Dot, BTreeSet<Dot>>,
    lost_a_copy: bool,
}

impl History {
    fn new(nodes: usize) -> Self {
        let replica = |name| Replica { name: name as u64 + 1, ..Default::default() };
        Self {
            replicas: (0..nodes).map(replica).collect(),
            models: vec![Model::default(); nodes],
            clients: vec![Default::default(); 3],
            writes: BTreeMap::new(),
            lost_a_copy: false,
        }
    }

    fn coordinate(&mut self, client: usize, at: usize, blind: bool, delete: bool) -> AppliedWrite {
        let (clock, dots) = self.clients[client].clone();
        let (clock, dots) = if blind { Default::default() } else { (clock, dots) };
        let value = (!delete).then_some("v");
        let request = self.writes.len() as u128;
        let siblings = self.replicas[at].copy.iter().flat_map(|copy| &copy.siblings);
        let tombstones = siblings.filter(|(_, record)| record.value.is_none());
        let tombstones: Vec<Dot> = tombstones.map(|(dot, _)| *dot).collect();
        let done = self.replicas[at].write(&make_intent(Some(clock), value, request));
        assert!(!self.writes.contains_key(&done.dot), "a dot was generated twice");
        // A write also covers the tombstones its coordinator holds.
        let dots = dots.into_iter().chain(tombstones).collect();
        self.writes.insert(done.dot, dots);
        done
    }

    /// Adds only the dot of an acknowledged write to the causal context of `client`.
    fn acknowledge(&mut self, client: usize, dot: Dot) {
        self.clients[client].0.add_dot(dot);
        self.clients[client].1.insert(dot);
    }

    fn apply(&mut self, op: &Op) {
        let n = self.replicas.len();
        match *op {
            Op::Get { client, mask } => {
                let (mut object, mut model) = (Object::default(), Model::default());
                for at in (0..n).filter(|at| mask >> at & 1 == 1) {
                    object.merge(self.replicas[at].copy.as_ref().unwrap_or(&Object::default()));
                    model.merge(&self.models[at]);
                }
                self.clients[client] = (object.clock, model.known);
            }
            Op::Put { client, at, blind, delete } => {
                let at = at % n;
                let done = self.coordinate(client, at, blind, delete);
                self.models[at].write(&self.writes[&done.dot], done.dot);
                self.replicas[at].copy = Some(done.object);
                self.acknowledge(client, done.dot);
            }
            Op::TornPut { client, at, to } if at % n != to % n => {
                let (at, to) = (at % n, to % n);
                let done = self.coordinate(client, at, false, false);
                let mut sent = self.models[at].clone();
                sent.write(&self.writes[&done.dot], done.dot);
                self.replicas[to].merge(&done.object);
                self.models[to].merge(&sent);
                self.replicas[at].incarnation += 1;
            }
            Op::TornPut { .. } => {}
            Op::Send { from, to } => {
                let Some(object) = self.replicas[from % n].copy.clone() else {
                    return;
                };
                let object = Object::decode(object.encode().into()).unwrap();
                self.replicas[to % n].merge(&object);
                let model = self.models[from % n].clone();
                self.models[to % n].merge(&model);
            }
            Op::Crash { at } => self.replicas[at % n].incarnation += 1,
            Op::Lose { at } => {
                self.replicas[at % n].copy = None;
                self.models[at % n] = Model::default();
                self.lost_a_copy = true;
            }
        }
    }

    fn assert_matches_model(&self) {
        for (replica, model) in self.replicas.iter().zip(&self.models) {
            let empty = Object::default();
            let copy = replica.copy.as_ref().unwrap_or(&empty);
            assert!(
                copy.siblings.keys().eq(&model.present),
                "copy {copy:?} does not match model {model:?}"
            );
            for dot in self.writes.keys() {
                assert_eq!(copy.clock.covers(*dot), model.known.contains(dot), "{dot:?}");
            }
        }
    }

    /// Merges all replicas and asserts that a write survives if and only if no later write's
    /// context covers it.
    fn converge_and_check(&mut self) {
        let (mut all, mut model) = (Object::default(), Model::default());
        for at in 0..self.replicas.len() {
            all.merge(self.replicas[at].copy.as_ref().unwrap_or(&Object::default()));
            model.merge(&self.models[at]);
        }
        assert!(all.siblings.keys().eq(&model.present));
        if !self.lost_a_copy {
            let covered: BTreeSet<Dot> = self.writes.values().flatten().copied().collect();
            let live = self.writes.keys().filter(|dot| !covered.contains(dot));
            assert!(all.siblings.keys().eq(live), "{all:?}, covered {covered:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(by_tier(200, 12_000)))]

    #[test]
    fn random_histories_keep_exactly_the_writes_that_no_context_covers(
        nodes in 3usize..=5, ops in prop::collection::vec(arbitrary_op(), 1..40)
    ) {
        let mut history = History::new(nodes);
        for op in &ops {
            history.apply(op);
            history.assert_matches_model();
        }
        history.converge_and_check();
    }
}

/// Generates three versions of one object, taken from different replicas after the same random
/// history.
pub(super) fn arbitrary_related_objects() -> impl Strategy<Value = (Object, Object, Object)> {
    prop::collection::vec(arbitrary_op(), 1..30).prop_map(|ops| {
        let mut history = History::new(3);
        ops.iter().for_each(|op| history.apply(op));
        let mut copies =
            history.replicas.into_iter().map(|r| r.copy.unwrap_or_default().with_local_actor(None));
        (copies.next().unwrap(), copies.next().unwrap(), copies.next().unwrap())
    })
}

fn merge_objects(a: &Object, b: &Object) -> Object {
    let mut a = a.clone();
    a.merge(b);
    a
}

proptest! {
    #[test]
    fn merge_is_commutative_associative_idempotent((a, b, c) in arbitrary_related_objects()) {
        prop_assert_eq!(merge_objects(&a, &b), merge_objects(&b, &a));
        prop_assert_eq!(merge_objects(&merge_objects(&a, &b), &c), merge_objects(&a, &merge_objects(&b, &c)));
        prop_assert_eq!(merge_objects(&a, &a), a);
    }
}
