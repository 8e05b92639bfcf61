//! Tests of the watch logic, including a seeded model of a group on three replicas.

use super::cursor::{Progress, decode_group};
use super::group::{GroupWatch, Plan, ReadOrder};
use super::list::{ChangeList, ListMirror};
use super::subscriptions::SubscriptionTable;
use super::{KeyState, StateHash, Target};
use crate::id::{ClusterId, KeyspaceId, Uid};
use crate::key::Key;
use crate::version::context::ContextSealer;
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeMap;
use test_support::tier::by_tier;

const REPLICAS: [Uid; 3] = [Uid(0), Uid(1), Uid(2)];

fn make_key(name: &str) -> Key {
    let keyspace = KeyspaceId::with_marker("rooms", Some(b'/'), false);
    Key::new(keyspace, Bytes::copy_from_slice(name.as_bytes())).unwrap()
}

fn make_group(prefix: &str) -> Target {
    Target { key: make_key(prefix), is_group: true }
}

fn make_sealer() -> ContextSealer {
    ContextSealer::new(ClusterId(1), [7; 16])
}

/// A group whose replicas always agree, and a client that mirrors it.
struct Model {
    /// The version and expiry time of each stored key. A delete removes the key.
    stored: BTreeMap<Bytes, (u64, Option<u64>)>,
    lists: [ChangeList; 3],
    mirrors: [Option<ListMirror>; 3],
    counter: u64,
    now_ms: u64,
    watch: GroupWatch,
    client: BTreeMap<Bytes, StateHash>,
    resets: usize,
    items: usize,
}

impl Model {
    fn new() -> Self {
        let (stored, mirrors, watch, client) = Default::default();
        let lists = [1, 2, 3].map(ChangeList::new);
        Self { stored, lists, mirrors, counter: 3, now_ms: 1, watch, client, resets: 0, items: 0 }
    }

    fn write(&mut self, number: u16, ttl_ms: Option<Option<u64>>) {
        let key = Bytes::from(format!("g/{number}"));
        self.counter += 1;
        match ttl_ms {
            Some(ttl_ms) => {
                self.stored.insert(key.clone(), (self.counter, ttl_ms.map(|it| self.now_ms + it)))
            }
            None => self.stored.remove(&key),
        };
        self.lists.iter_mut().for_each(|list| list.record(&key));
    }

    /// Removes the expired records, which replicas report like a delete.
    fn purge(&mut self) {
        let is_expired =
            |number: &u16| self.read(&format!("g/{number}").into()).expired_at_ms.is_some();
        let expired: Vec<u16> = (0..700).filter(is_expired).collect();
        expired.into_iter().for_each(|number| self.write(number, None));
    }

    fn restart(&mut self, replica: usize) {
        self.counter += 1;
        self.lists[replica] = ChangeList::new(self.counter);
    }

    fn resume_elsewhere(&mut self) {
        let cursor =
            Progress::Group(Box::new(self.watch.clone())).seal(&make_sealer(), &make_group("g/"));
        assert!(cursor.len() < 2048, "{}", cursor.len());
        let Progress::Group(watch) = Progress::open(&make_sealer(), &make_group("g/"), &cursor)
        else {
            panic!("expected the progress of a group watch")
        };
        (self.watch, self.mirrors) = (*watch, Default::default());
    }

    fn read(&self, key: &Bytes) -> KeyState {
        let (version, at_ms) = self.stored.get(key).copied().unwrap_or_default();
        let expired_at_ms = at_ms.filter(|at_ms| *at_ms <= self.now_ms);
        let hash = StateHash(if expired_at_ms.is_some() { 0 } else { version });
        KeyState {
            key: key.clone(),
            hash,
            expires_at_ms: at_ms.filter(|it| *it > self.now_ms),
            expired_at_ms,
        }
    }

    /// Runs one step that reads at most `page` keys. Returns whether another step follows.
    fn step(&mut self, page: usize) -> bool {
        let reports = REPLICAS.into_iter().zip(&self.lists).zip(&mut self.mirrors);
        let reports = reports.map(|((replica, list), mirror)| {
            let changes = list.changes_since(mirror.as_ref().map(ListMirror::end));
            let mirror = mirror.get_or_insert(ListMirror::new(changes.position));
            mirror.extend(changes);
            let since = self.watch.position(replica);
            (replica, mirror.changes_since(since).unwrap_or_else(|| list.changes_since(since)))
        });
        let reports = reports.collect();
        let states: Vec<KeyState>;
        let delivery = match self.watch.plan(&REPLICAS, reports, ReadOrder::Unordered, self.now_ms)
        {
            Plan::List(after) => {
                let keys = self.stored.keys().filter(|key| **key > after).take(page);
                states = keys.map(|key| self.read(key)).collect();
                let through = states.get(page - 1).map(|last| last.key.clone());
                self.watch.apply_listing(&Vec::from_iter(&states), through, &REPLICAS, self.now_ms)
            }
            Plan::Read(changed) => {
                states = changed.keys.keys().take(page).map(|key| self.read(key)).collect();
                self.watch.apply_changes(changed, &Vec::from_iter(&states))
            }
        };
        if delivery.is_reset {
            self.resets += 1;
            self.client.clear();
        }
        for state in delivery.selected.iter().map(|index| &states[*index]) {
            self.items += 1;
            match state.hash {
                StateHash::ABSENT => self.client.remove(&state.key),
                hash => self.client.insert(state.key.clone(), hash),
            };
        }
        delivery.has_next_step || self.watch.next_expiry_ms().is_some_and(|it| it <= self.now_ms)
    }

    fn assert_converges(&mut self) {
        for _ in 0..2 {
            assert!((0..10_000).any(|_| !self.step(50)), "the watch never becomes idle");
            self.now_ms = self.now_ms.max(self.watch.swept_at_ms + 1_000);
        }
        assert!((0..10_000).any(|_| !self.step(50)), "the watch never becomes idle");
        let states = self.stored.keys().map(|key| (key.clone(), self.read(key).hash));
        assert_eq!(self.client, states.filter(|(_, hash)| *hash != StateHash::ABSENT).collect());
        assert!(!self.watch.owes_reply());
    }
}

#[test]
fn watch_resets_only_if_no_anchored_list_is_left_and_the_group_differs() {
    let mut model = Model::new();
    (0..600).for_each(|number| model.write(number, Some(None)));
    model.assert_converges();
    (0..3).for_each(|replica| model.restart(replica));
    model.resume_elsewhere();
    model.assert_converges();
    assert_eq!((model.resets, model.items), (1, 600), "an unchanged group is only verified");
    for replica in 0..2 {
        model.restart(replica);
        model.write(7, Some(None));
        model.resume_elsewhere();
        model.assert_converges();
    }
    assert_eq!((model.resets, model.items), (1, 602));
    model.write(8, None);
    model.restart(2);
    model.assert_converges();
    assert_eq!(model.resets, 2);
}

#[test]
fn stale_read_is_corrected_after_the_lagging_replica_loses_its_list() {
    for reachable in [&REPLICAS[..1], &REPLICAS[..]] {
        let (mut model, key) = (Model::new(), Bytes::from("g/7"));
        model.write(7, Some(None));
        let stale = model.read(&key);
        model.write(7, Some(None));
        model.assert_converges();

        // The first replica receives the older write only now.
        model.lists[0].record(&key);
        let reports = reachable
            .iter()
            .zip(&model.lists)
            .map(|(uid, list)| (*uid, list.changes_since(model.watch.position(*uid))));
        let reports = reports.collect();
        let Plan::Read(changed) = model.watch.plan(&REPLICAS, reports, ReadOrder::Unordered, 1)
        else {
            panic!("expected a read")
        };
        let state = if changed.keys[&key] == REPLICAS[..1] { stale } else { model.read(&key) };
        model.watch.apply_changes(changed, &[&state]);
        model.client.insert(key, state.hash);
        model.restart(0);
        model.assert_converges();
    }
}

#[test]
fn expiry_beyond_the_horizon_is_found_by_a_sweep() {
    let mut model = Model::new();
    (0..900).for_each(|number| model.write(number, Some(Some(10 * u64::from(number) + 10_000))));
    model.assert_converges();
    for _ in 0..10 {
        model.resume_elsewhere();
        model.now_ms += 2_000;
        model.assert_converges();
    }
    assert_eq!((model.client.len(), model.resets), (0, 1));
    assert!(model.items <= 2 * 900 + 100, "{}", model.items);
}

#[test]
fn compacted_watch_delivers_every_expiry() {
    let mut model = Model::new();
    (0..400).for_each(|number| model.write(number, Some(Some(10 * u64::from(number) + 10_000))));
    model.assert_converges();
    assert!(!model.watch.is_compact());
    for _ in 0..10 {
        model.watch.compact();
        assert!(model.watch.is_compact());
        model.now_ms += 2_000;
        model.assert_converges();
    }
    assert_eq!((model.client.len(), model.resets), (0, 1));
}

#[test]
fn list_that_evicted_a_change_is_not_continuous() {
    let mut list = ChangeList::new(1);
    let start = Some(list.changes_since(None).position);
    (0..100_000).for_each(|_| list.record(&"hot".into()));
    let changes = list.changes_since(start);
    assert_eq!((changes.is_continuous, changes.keys.len()), (true, 1));
    let one_key = list.bytes();
    list.record(&"new".into());
    list.shrink_to(one_key);
    assert!(!list.changes_since(start).is_continuous);
    assert_eq!(list.changes_since(Some(changes.position)).keys, ["new"]);
    let end = Some(list.changes_since(None).position);
    list.invalidate();
    assert!(!list.changes_since(end).is_continuous);
}

#[test]
fn subscriptions_expire_and_lists_outlive_them() {
    let mut table = SubscriptionTable::new(2);
    let (group, key) = (make_group("g/"), Target { key: make_key("g/a"), is_group: false });

    let start =
        table.subscribe(Uid(1), 1_000, &group, None, || 5).unwrap().changes.unwrap().position;
    assert!(!table.subscribe(Uid(1), 1_000, &key, None, || 6).unwrap().was_subscribed);
    assert!(table.subscribe(Uid(1), 1_000, &key, None, || 6).unwrap().was_subscribed);
    assert_eq!(table.subscribe(Uid(1), 1_000, &make_group("h/"), None, || 7), None);
    table.record_change(&make_key("g/a"));
    table.record_change(&make_key("h/a"));
    assert_eq!(table.take_pending(Uid(1), 10), [group.clone(), key.clone()]);
    assert_eq!(table.expire(1_000), [key]);
    table.record_change(&make_key("g/b"));
    assert_eq!(table.pending_subscribers().count(), 0);
    assert_eq!(table.expire(60_999), []);
    let resumed = table.subscribe(Uid(2), 61_000, &group, Some(start), || 8).unwrap();
    assert_eq!(resumed.changes.unwrap().keys, ["g/a", "g/b"]);
    assert_eq!(table.expire(121_000), [group]);
}

#[test]
fn largest_lists_are_evicted_at_the_total_limit() {
    let mut table = SubscriptionTable::new(100);
    let subscribe = |table: &mut SubscriptionTable, prefix: &str, since| {
        let result = table.subscribe(Uid(1), 1_000, &make_group(prefix), since, || 1);
        result.unwrap().changes.unwrap()
    };
    let start = Some(subscribe(&mut table, "small/", None).position);
    table.record_change(&make_key("small/first"));
    // Each of these lists stays below its own limit, but together they exceed the total limit.
    let padding = "k".repeat(1_000);
    for group in 0..40 {
        assert_eq!(Some(subscribe(&mut table, &format!("{group}/"), None).position), start);
        for number in 0..1_700 {
            table.record_change(&make_key(&format!("{group}/{number}{padding}")));
        }
    }
    assert!(!subscribe(&mut table, "0/", start).is_continuous);
    table.record_change(&make_key("small/second"));
    assert_eq!(subscribe(&mut table, "small/", start).keys, ["small/first", "small/second"]);
    subscribe(&mut table, "new/", None);
    table.record_change(&make_key("new/first"));
    assert_eq!(subscribe(&mut table, "new/", start).keys, ["new/first"]);
}

#[test]
fn cursor_is_bound_to_its_target() {
    let key = Target { key: make_key("g/"), is_group: false };
    let progress = Progress::Key(Some(StateHash(9)));
    let cursor = progress.seal(&make_sealer(), &key);
    assert_eq!(Progress::open(&make_sealer(), &key, &cursor), progress);
    let other = Target { key: make_key("g/a"), is_group: false };
    assert_eq!(Progress::open(&make_sealer(), &other, &cursor), Progress::Key(None));
    let as_group = Progress::open(&make_sealer(), &make_group("g/"), &cursor);
    assert_eq!(as_group, Progress::Group(Box::default()));
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: by_tier(4, 128),
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn mirror_converges_whatever_happens(
        events in prop::collection::vec((0..13_u8, 0..400_u16, 1..300_u16), 0..60),
    ) {
        let (mut model, mut restarts) = (Model::new(), 0);
        for (kind, first, count) in events {
            let mut write = |ttl_ms| (first..first + count).for_each(|it| model.write(it, ttl_ms));
            match kind {
                0 => write(Some(None)),
                1 => write(Some(Some(u64::from(count) * 20))),
                2 => write(None),
                3 => model.write(first, Some(None)),
                4 => {
                    model.restart(usize::from(first % 3));
                    restarts += 1;
                }
                5 | 6 => model.resume_elsewhere(),
                7 => model.now_ms += u64::from(count) * 10,
                8 => model.purge(),
                _ => _ = model.step(count.into()),
            }
        }
        model.assert_converges();
        prop_assert!(model.resets <= 1 + restarts / 3, "{} resets", model.resets);
    }

    #[test]
    fn arbitrary_cursor_starts_a_snapshot(bytes in prop::collection::vec(0..6_u8, 0..200)) {
        let _ = decode_group(&bytes);
        let opened = Progress::open(&make_sealer(), &make_group("g/"), &bytes);
        prop_assert_eq!(opened, Progress::Group(Box::default()));
    }
}
