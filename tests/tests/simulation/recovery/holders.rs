//! Tests the safety rules of tombstone collection under a fallback limit. The rules are numbered as
//! in docs/internals/repair.md.

use crate::simulation::{Simulation, make_keyspace, name_of};
use kvd::simulation::{ReplicaTarget, merge_remote};
use kvd_core::key::Key;
use proto::v1::{
    ClusterSettings, Conflicts, DeleteRequest, GetRequest, HintAction, HintsRequest, Keyspace,
    Mode, PutRequest,
};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::topology::make_remove_change;
use tests::{eventually, time};

const NODES: usize = 8;
const KEYSPACE: &str = "cache";

/// A time in which several grace periods and collection passes elapse.
const COLLECTION_TIME: Duration = Duration::from_secs(30);

/// A cluster, a key, and the roles that the nodes have for that key under a limit of two fallbacks.
struct Setup {
    simulation: Simulation,
    key: String,
    replicas: [usize; 3],
    fallback: usize,
    outsider: usize,
}

impl Setup {
    fn start_unlimited() -> Self {
        let flags = ["--gc-after", "5s", "--repair-every", "10s"];
        let simulation = Simulation::start(NODES, choose_test_seed(), &flags);
        let conflicts = Conflicts::Newest.into();
        simulation
            .create_keyspace(0, Keyspace { conflicts, ..make_keyspace(KEYSPACE, Mode::Sloppy) });
        simulation.wait_until_settled();
        // Node 0 serves the admin requests, so it must not have a role.
        let mut keys = (0..).map(|number| format!("key{number}"));
        let key =
            keys.find(|key| simulation.preference_list(KEYSPACE, key)[NODES - 1] == 0).unwrap();
        let order = simulation.preference_list(KEYSPACE, &key);
        Self {
            simulation,
            key,
            replicas: [order[0], order[1], order[2]],
            fallback: order[3],
            outsider: order[5],
        }
    }

    fn start() -> Self {
        let setup = Self::start_unlimited();
        setup.limit_fallbacks();
        setup
    }

    fn limit_fallbacks(&self) {
        self.simulation.configure(ClusterSettings { fallbacks_max: Some(2), ..Default::default() });
    }

    fn crash(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.simulation.crash(*node));
        self.simulation.wait_until_connected();
    }

    fn restart(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.simulation.restart(*node));
        self.simulation.wait_until_connected();
    }

    /// Writes the key, and returns the name of the coordinator if the write succeeded.
    fn put(&self, via: usize, w: u32) -> Option<String> {
        let (keyspace, key) = (KEYSPACE.into(), self.key.clone().into());
        let put = PutRequest {
            keyspace,
            key,
            value: "old".into(),
            w: Some(w),
            explain: true,
            ..Default::default()
        };
        let reply = self.simulation.block_on(self.simulation.client(via).kv().put(put));
        reply.ok().map(|reply| reply.into_inner().coordinator)
    }

    /// Writes the key through a node that can reach no other node, and returns whether that worked.
    fn put_in_isolation(&self, via: usize) -> bool {
        self.simulation.isolate(&[via]);
        let cluster = self.simulation.node(via).cluster().unwrap();
        eventually("the links to fail", || {
            cluster.peers.values().all(|it| !it.is_usable()).then_some(())
        });
        let is_accepted = self.put(via, 1).is_some();
        self.simulation.network.heal();
        self.simulation.wait_until_connected();
        is_accepted
    }

    fn delete(&self) {
        let (keyspace, key) = (KEYSPACE.into(), self.key.clone().into());
        let delete = DeleteRequest { keyspace, key, w: Some(3), ..Default::default() };
        self.simulation.block_on(self.simulation.client(0).kv().delete(delete)).unwrap();
    }

    fn has_value(&self, via: usize) -> bool {
        let (keyspace, key) = (KEYSPACE.into(), self.key.clone().into());
        let get = GetRequest { keyspace, key, r: Some(3), ..Default::default() };
        let reply = self.simulation.block_on(self.simulation.client(via).kv().get(get));
        !reply.unwrap().into_inner().siblings.is_empty()
    }

    fn control_hints(&self, action: HintAction) {
        let request = HintsRequest { action: action.into(), ..Default::default() };
        self.simulation.block_on(self.simulation.client(0).admin().hints(request)).unwrap();
    }

    fn stored_key(&self) -> Key {
        self.simulation.stored_key(KEYSPACE, &self.key)
    }

    fn has_hints(&self, node: usize) -> bool {
        !self.simulation.node(node).store.hint_targets().unwrap().is_empty()
    }

    fn assert_tombstone_is_kept(&self) {
        time::sleep(COLLECTION_TIME);
        assert_eq!(self.simulation.count_copies(&self.stored_key()), 3);
    }

    fn wait_until_collected(&self) {
        let key = self.stored_key();
        eventually("the tombstone to be collected", || {
            (self.simulation.count_copies(&key) == 0).then_some(())
        });
    }
}

#[test]
fn collection_waits_for_a_fallback_but_not_for_an_unrelated_node() {
    let mut setup = Setup::start();
    let Setup { replicas, fallback, outsider, .. } = setup;
    setup.crash(&[replicas[0], outsider]);
    setup.put(0, 3).unwrap();
    assert!(setup.has_hints(fallback));
    setup.crash(&[fallback]);
    setup.restart(&replicas[..1]);
    setup.delete();
    setup.assert_tombstone_is_kept();
    // A new layout does not affect the partitions that it leaves in place.
    setup.simulation.create_keyspace(0, make_keyspace("other", Mode::Strict));
    setup.restart(&[fallback]);
    setup.wait_until_collected();
    assert!(!setup.has_value(0));
}

#[test]
fn quorum_errors_explain_the_fallback_limit() {
    let mut setup = Setup::start();
    let Setup { replicas: [first, second, third], fallback, outsider, .. } = setup;
    setup.crash(&[first, second, third, fallback]);
    let (simulation, key) = (&setup.simulation, || setup.key.clone());
    let put = PutRequest {
        keyspace: KEYSPACE.into(),
        key: key().into(),
        w: Some(2),
        ..Default::default()
    };
    let get = GetRequest {
        keyspace: KEYSPACE.into(),
        key: key().into(),
        r: Some(2),
        ..Default::default()
    };
    let put = simulation.block_on(simulation.client(outsider).kv().put(put)).unwrap_err();
    let get = simulation.block_on(simulation.client(outsider).kv().get(get)).unwrap_err();
    for status in [put, get] {
        let detail = proto::error::detail(&status).unwrap();
        assert_eq!(detail.why.matches("2 per region (--fallbacks-max)").count(), 1, "{detail:?}");
        assert!(detail.advice.contains("raise --fallbacks-max"), "{detail:?}");
    }
}

#[test]
fn rule_1_outsider_forwards_a_sloppy_write_to_a_fallback_and_never_keeps_it() {
    let mut setup = Setup::start();
    let Setup { replicas, fallback, outsider, .. } = setup;
    assert!(!setup.put_in_isolation(outsider));
    setup.crash(&replicas);
    assert_eq!(setup.put(outsider, 2), Some(name_of(fallback)));
    assert!(!setup.has_hints(outsider));
    setup.restart(&replicas);
    setup.simulation.wait_until_healed();
    assert!(setup.has_value(0));
}

#[test]
fn rule_2_outsider_stores_nothing_from_a_stale_sender_even_after_a_restart() {
    let mut setup = Setup::start();
    let Setup { replicas, outsider, .. } = setup;
    setup.put(0, 3).unwrap();
    setup.crash(&[outsider]);
    setup.restart(&[outsider]);
    let (simulation, key) = (&setup.simulation, setup.stored_key());
    let (replica, store) = (simulation.node(replicas[0]), simulation.node(outsider).store.clone());
    let object = replica.store.read(&key).unwrap().unwrap();
    for write in [
        store.merge(key.clone(), object.clone()),
        store.store_hint(replica.uid, key.clone(), object, 1),
    ] {
        assert!(simulation.block_on(write).unwrap().is_err());
    }
    assert!(simulation.count_copies(&key) == 3 && !setup.has_hints(outsider));
}

#[test]
fn rule_3_leaving_fallback_passes_its_hint_only_to_replicas() {
    let mut setup = Setup::start();
    let Setup { replicas, fallback, .. } = setup;
    setup.crash(&replicas[..1]);
    setup.put(0, 3).unwrap();
    assert!(setup.has_hints(fallback));
    setup.simulation.apply(vec![make_remove_change(&name_of(fallback), false)], &[]).unwrap();
    eventually("the hint to be handed off", || (!setup.has_hints(fallback)).then_some(()));
    assert!((0..NODES).all(|node| node == replicas[0] || !setup.has_hints(node)));
    let is_flagged =
        |node| setup.simulation.node(node).store.hint_totals().values().any(|it| it.overflowed);
    assert!(replicas[1..].iter().copied().any(is_flagged));
    setup.restart(&replicas[..1]);
    let key = setup.stored_key();
    eventually("the replica to be repaired", || {
        (setup.simulation.count_copies(&key) == 3).then_some(())
    });
}

#[test]
fn rule_4_hint_from_before_the_limit_cannot_resurrect_a_value() {
    let setup = Setup::start_unlimited();
    setup.control_hints(HintAction::Pause);
    assert!(setup.put_in_isolation(setup.outsider), "without a limit, any node accepts the write");
    setup.limit_fallbacks();
    assert!(setup.has_value(0));
    setup.delete();
    setup.wait_until_collected();
    setup.control_hints(HintAction::Resume);
    setup.simulation.wait_until_healed();
    assert!(!setup.has_value(0));
}

/// Reads the key through `readers` with a layout that no other node has, and then crashes all nodes.
fn read_with_unknown_layout_and_crash(setup: &mut Setup, readers: &[usize]) {
    setup.put(0, 3).unwrap();
    // A node cannot install the layout while its lock is held.
    let nodes = setup.simulation.running_nodes();
    let mut locks = Vec::from_iter(
        nodes.iter().map(|it| Some(setup.simulation.block_on(it.layouts.changing.lock()))),
    );
    locks[readers[0]] = None;
    setup.simulation.create_keyspace(readers[0], make_keyspace("other", Mode::Strict));
    for &reader in readers {
        locks[reader] = None;
        eventually("the reader to install the layout", || {
            nodes[reader].cluster().unwrap().keyspace("other").ok().map(drop)
        });
        assert!(setup.has_value(reader));
    }
    setup.crash(&Vec::from_iter(0..NODES));
}

fn assert_collection_waits_for(setup: &mut Setup, reader: usize) {
    (0..NODES).filter(|node| *node != reader).for_each(|node| setup.simulation.restart(node));
    // The voters would recover the layout within seconds, unless their proposals are blocked.
    let nodes = setup.simulation.running_nodes();
    let _locks = Vec::from_iter(
        nodes.iter().map(|it| setup.simulation.block_on(it.layouts.proposing.lock())),
    );
    setup.simulation.wait_until_connected();
    setup.delete();
    setup.assert_tombstone_is_kept();
    setup.restart(&[reader]);
    setup.wait_until_collected();
}

#[test]
fn rule_5_reader_with_an_unknown_layout_blocks_collection_across_restarts() {
    let mut setup = Setup::start();
    let outsider = setup.outsider;
    read_with_unknown_layout_and_crash(&mut setup, &[outsider]);
    assert_collection_waits_for(&mut setup, outsider);
}

#[test]
fn rule_5_second_reader_blocks_collection_after_the_first_has_lost_the_layout() {
    let mut setup = Setup::start();
    let (first, holders) = (setup.outsider, setup.simulation.preference_list(KEYSPACE, &setup.key));
    let second = (1..NODES).find(|node| *node != first && !holders.contains(node)).unwrap();
    let old_storage = setup.simulation.machines[first].storage.snapshot();
    read_with_unknown_layout_and_crash(&mut setup, &[first, second]);
    setup.simulation.machines[first].storage = old_storage;
    assert_collection_waits_for(&mut setup, second);
}

/// Leaves the value on `absent`, and has that node marked out, which makes it a former holder.
fn assert_former_holder_revives_nothing(mut setup: Setup, absent: usize) {
    assert!(setup.put_in_isolation(absent));
    setup.simulation.crash_until_out(absent);
    setup.delete();
    setup.assert_tombstone_is_kept();
    setup.restart(&[absent]);
    setup.control_hints(HintAction::Resume);
    setup.wait_until_collected();
    assert!(!setup.has_value(0));
}

#[test(long)]
fn absent_former_replica_blocks_collection_and_revives_nothing() {
    let setup = Setup::start();
    let replica = setup.replicas[0];
    assert_former_holder_revives_nothing(setup, replica);
}

#[test(long)]
fn absent_former_fallback_blocks_collection_and_revives_nothing() {
    let setup = Setup::start();
    setup.control_hints(HintAction::Pause);
    let fallback = setup.fallback;
    assert_former_holder_revives_nothing(setup, fallback);
}

#[test(long)]
fn returning_hint_does_not_count_a_folded_increment_again() {
    const INCREMENTS: usize = 20;
    let mut setup = Setup::start();
    let (key, fallback, replica) = (setup.key.clone(), setup.fallback, setup.replicas[0]);
    let add = |simulation: &Simulation, via: usize| {
        let request =
            proto::v1::AddRequest { key: key.clone().into(), by: 1, ..Default::default() };
        simulation.block_on(simulation.client(via).kv().add(request)).unwrap();
    };
    setup.crash(&[replica]);
    add(&setup.simulation, setup.replicas[1]);
    eventually("the hint", || setup.has_hints(fallback).then_some(()));
    setup.crash(&[fallback]);
    setup.restart(&[replica]);
    setup.simulation.crash_until_out(fallback);
    // Each crash gives the coordinator a new actor, so the counter becomes due for folding.
    let coordinator = setup.replicas[1];
    for _ in 1..INCREMENTS {
        setup.crash(&[coordinator]);
        setup.restart(&[coordinator]);
        add(&setup.simulation, coordinator);
    }
    time::sleep(3 * COLLECTION_TIME);
    setup.restart(&[fallback]);
    setup.simulation.wait_until_healed();
    let get = GetRequest { key: key.clone().into(), r: Some(3), ..Default::default() };
    let reply = setup.simulation.block_on(setup.simulation.client(0).kv().get(get)).unwrap();
    assert_eq!(reply.get_ref().siblings[0].value, INCREMENTS.to_string());
}

#[test]
fn repair_with_a_copy_from_a_dead_node_revives_nothing() {
    let mut setup = Setup::start();
    let ([dead, survivor, _], key) = (setup.replicas, setup.stored_key());
    setup.put(0, 3).unwrap();
    let coordinator = setup.simulation.node(0);
    let stale = coordinator.cluster().unwrap();
    let copy = setup.simulation.node(dead).store.read(&key).unwrap().unwrap();
    setup.crash(&[dead]);
    setup.simulation.complete(make_remove_change(&name_of(dead), true));
    setup.delete();
    setup.wait_until_collected();

    let target = ReplicaTarget::request(setup.simulation.node(survivor).uid);
    let deadline = tokio::time::Instant::now() + tests::WAIT_TIMEOUT;
    let repair = merge_remote(&coordinator, &stale, target, &key, &copy, deadline);
    let rejection = setup.simulation.block_on(repair).unwrap_err().describe();
    assert!(rejection.contains("layout"), "{rejection}");
    assert!(!setup.has_value(0));
}
