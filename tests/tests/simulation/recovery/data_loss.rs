//! Tests the recovery of nodes that were wiped or restored from a snapshot.

mod horizon;

use crate::simulation::harness::machine::Storage;
use crate::simulation::{Simulation, make_keyspace};
use kvd_core::key::Key;
use proto::v1::{ErrorCode, Mode};
use std::sync::Arc;
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::topology::extract_error_code;
use tests::{eventually, time};

const N1: usize = 0;
const N2: usize = 1;
const N3: usize = 2;
const N4: usize = 3;
const N5: usize = 4;

/// Longer than the tombstone grace period, and than the interval at which nodes report positions.
const GRACE: Duration = Duration::from_secs(5);

fn start(count: usize) -> Simulation {
    let flags = ["--gc-after", "2s", "--repair-every", "off"];
    let simulation = Simulation::start(count, choose_test_seed(), &flags);
    simulation.create_keyspaces([
        make_keyspace("strict", Mode::Strict),
        make_keyspace("locks", Mode::Linearizable),
    ]);
    simulation.wait_until_level_is_active();
    simulation
}

impl Simulation {
    fn wipe(&mut self, index: usize) {
        self.crash(index);
        self.machines[index].storage.disk = Arc::default();
    }

    fn take_snapshot(&self, index: usize) -> Storage {
        self.machines[index].storage.snapshot()
    }

    fn restore(&mut self, index: usize, snapshot: Storage) {
        self.crash(index);
        self.machines[index].storage = snapshot;
    }

    fn reboot(&mut self, index: usize) {
        self.crash(index);
        self.restart(index);
    }

    /// Returns keys whose replicas are exactly `replicas`, which must be sorted.
    fn find_keys(&self, keyspace: &str, replicas: [usize; 3], count: usize) -> Vec<String> {
        let is_match = |key: &String| {
            let mut found = self.preference_list(keyspace, key)[..3].to_vec();
            found.sort_unstable();
            found == replicas
        };
        let keys = (0..5000).map(|number| format!("key{number}"));
        let keys = Vec::from_iter(keys.filter(is_match).take(count));
        assert_eq!(keys.len(), count, "too few keys have the replicas {replicas:?}");
        keys
    }

    /// Returns whether the node's own store has a value for the key.
    fn stores_value(&self, index: usize, keyspace: &str, key: &str) -> bool {
        let node = self.node(index);
        let Ok(cluster) = node.cluster() else { return false };
        let id = cluster.keyspace(keyspace).unwrap().id();
        let copy = node.store.read(&Key::new(id, key.to_owned().into()).unwrap());
        copy.unwrap()
            .is_some_and(|copy| copy.siblings().values().any(|record| record.value.is_some()))
    }

    /// Deletes a key through n1, and waits until its tombstone has been collected.
    fn delete_and_collect(&self, keyspace: &str, key: &str) {
        eventually("a delete", || self.delete(N1, keyspace, key).ok());
        let key = self.stored_key(keyspace, key);
        eventually("the tombstone to be collected", || {
            (self.count_copies(&key) == 0).then_some(())
        });
    }

    /// Advances the collection horizons of n1, n4 and n5.
    fn collect_without_n2_and_n3(&self) {
        time::sleep(GRACE);
        let key = &self.find_keys("locks", [N1, N4, N5], 1)[0];
        eventually("a put", || self.put(N1, "locks", key, None).ok());
        self.delete_and_collect("locks", key);
    }

    fn wait_until_counted(&self, index: usize, keyspace: &str, key: &str) {
        let (node, key) = (self.node(index), self.stored_key(keyspace, key));
        eventually("the node to count", || {
            (node.read_eligibility.covers(&key) && node.fence().is_open()).then_some(())
        });
    }

    fn wait_until_recovered(&self, index: usize) {
        let node = self.node(index);
        eventually("the loss to be detected", || node.identity.start().knows_loss.then_some(()));
        eventually("the node to recover", || node.read_eligibility.is_eligible().then_some(()));
    }

    /// Heals the network, and waits until the node has screened its records again.
    fn heal_and_screen(&self, index: usize) {
        self.network.heal();
        let node = self.node(index);
        eventually("screening to start", || node.fence().check().err());
        self.wait_until_connected();
        eventually("screening to end", || node.fence().is_open().then_some(()));
    }
}

/// Wipes n2 while n5 is down, and lets n2 and n3 acknowledge writes while the other nodes collect a
/// tombstone. `disturb` runs before n2 first meets n5.
fn check_acknowledged_writes_survive(clock_error_ms: i64, disturb: impl FnOnce(&mut Simulation)) {
    let mut simulation = start(5);
    let [locks, mut values] =
        ["locks", "strict"].map(|keyspace| simulation.find_keys(keyspace, [N1, N2, N3], 4));
    // n2 does not count in these partitions, but acknowledges writes.
    values.extend(simulation.find_keys("strict", [N2, N3, N5], 4));
    simulation.crash(N5);
    simulation.wipe(N2);
    simulation.machines[N2].set_clock_offset(clock_error_ms);
    simulation.restart(N2);
    simulation.wait_until_counted(N2, "locks", &locks[0]);
    time::sleep(GRACE);
    simulation.split(&[N2, N3]);
    simulation.restart(N5);
    for key in &locks {
        simulation.acquire(N3, "locks", key).unwrap();
    }
    for key in &values {
        simulation.put(N3, "strict", key, None).unwrap();
    }
    simulation.collect_without_n2_and_n3();
    simulation.crash(N3);
    disturb(&mut simulation);
    simulation.heal_and_screen(N2);

    for (keyspace, keys) in [("locks", &locks), ("strict", &values)] {
        for key in keys {
            assert!(simulation.stores_value(N2, keyspace, key), "{keyspace}/{key} was removed");
        }
    }
    simulation.restart(N3);
    for key in &locks {
        eventually("the lock to be refused", || {
            let code = extract_error_code(&simulation.acquire(N1, "locks", key).unwrap_err());
            (code == ErrorCode::ConditionFailed).then_some(())
        });
    }
}

#[test]
fn screening_keeps_writes_acknowledged_since_the_loss() {
    check_acknowledged_writes_survive(0, |_| ());
}

#[test]
fn screening_keeps_writes_acknowledged_before_a_restart() {
    check_acknowledged_writes_survive(0, |simulation| simulation.reboot(N2));
}

#[test]
fn screening_keeps_writes_of_a_node_that_started_with_a_wrong_clock() {
    check_acknowledged_writes_survive(3_600_000, |simulation| {
        simulation.machines[N2].set_clock_offset(0);
        simulation.reboot(N2);
    });
}

/// n2 recovers an old write from n3, which is then the only other node that has it.
#[test]
fn node_that_quarantines_a_copy_does_not_count_until_it_has_synchronized_again() {
    let mut simulation = start(5);
    let key = &simulation.find_keys("strict", [N2, N3, N5], 1)[0];
    simulation.split(&[N2, N3]);
    simulation.put(N2, "strict", key, None).unwrap();
    simulation.collect_without_n2_and_n3();
    simulation.wipe(N2);
    simulation.restart(N2);
    eventually("n2 to copy the value", || simulation.stores_value(N2, "strict", key).then_some(()));
    time::sleep(GRACE);
    simulation.crash(N3);
    simulation.heal_and_screen(N2);
    tests::assert_throughout(Duration::from_secs(10), || {
        assert!(simulation.exists(N5, "strict", key, None).unwrap_or(true));
    });
    simulation.restart(N3);
    simulation.wait_until_recovered(N2);
    assert!(simulation.stores_value(N2, "strict", key));
}

/// n2 cannot recover while n3 is down, so no partition has a read quorum.
#[test]
fn status_does_not_count_a_peer_that_lost_data() {
    let mut simulation = start(3);
    simulation.crash(N3);
    simulation.wipe(N2);
    simulation.restart(N2);
    time::sleep(GRACE);
    assert!(simulation.exists(N1, "strict", "key", None).is_err());

    let view = simulation.view(N1);
    let strict =
        view.keyspaces.iter().find(|view| view.keyspace.as_ref().unwrap().name == "strict");
    assert_eq!(strict.unwrap().gets_fail, strict.unwrap().partitions);
}

/// The write exists only as a hint, and is older than the loss.
#[test]
fn hint_outlasts_the_screening_of_its_target() {
    let mut simulation = start(5);
    let key = &simulation.find_keys("default", [N2, N3, N5], 1)[0];
    [N2, N3, N5].into_iter().for_each(|index| simulation.crash(index));
    simulation.split(&[N4]);
    simulation.put(N4, "default", key, Some(1)).unwrap();
    // Only the hint for n2 remains.
    let stored = simulation.stored_key("default", key);
    let store = simulation.node(N4).store.clone();
    let hint = |target| store.read_hint(target, &stored).unwrap().unwrap();
    let targets = store.hint_targets().unwrap();
    let n2 = simulation.node(N4).cluster().unwrap().layout.member_named("n2").unwrap().uid;
    simulation
        .block_on(store.store_hint(n2, stored.clone(), hint(targets[0]), 0))
        .unwrap()
        .unwrap();
    for target in targets.into_iter().filter(|target| *target != n2) {
        simulation.block_on(store.drop_hint(target, stored.clone(), None)).unwrap().unwrap();
    }
    simulation.network.heal();
    simulation.restart(N5);
    simulation.collect_without_n2_and_n3();
    simulation.crash(N5);
    simulation.wipe(N2);
    simulation.restart(N2);
    eventually("the hint", || simulation.stores_value(N2, "default", key).then_some(()));
    time::sleep(GRACE);
    [N5, N3].into_iter().for_each(|index| simulation.restart(index));
    simulation.wait_until_recovered(N2);
    simulation.wait_until_healed();
    assert!(simulation.exists(N1, "default", key, Some(3)).unwrap());
}

/// Only n1 can detect that n2 was rolled back, and n3 copies a deleted value from n2 in its absence.
#[test]
fn screening_removes_values_copied_from_a_node_that_was_rolled_back() {
    let mut simulation = start(3);
    let keyspaces = ["strict", "locks"];
    for keyspace in keyspaces {
        simulation.put(N1, keyspace, "deleted", None).unwrap();
        simulation.wait_for_copies(keyspace, &["deleted".into()]);
    }
    let snapshot = simulation.take_snapshot(N2);
    keyspaces.iter().for_each(|keyspace| simulation.delete_and_collect(keyspace, "deleted"));
    simulation.crash(N1);
    simulation.restore(N2, snapshot);
    simulation.wipe(N3);
    [N2, N3].into_iter().for_each(|index| simulation.restart(index));
    eventually("n3 to copy the values", || {
        keyspaces.iter().all(|name| simulation.stores_value(N3, name, "deleted")).then_some(())
    });
    simulation.put(N3, "strict", "new", None).unwrap();
    simulation.reboot(N3);
    time::sleep(GRACE);
    simulation.restart(N1);
    simulation.wait_until_recovered(N2);
    eventually("n3 to recover", || {
        simulation.node(N3).read_eligibility.is_eligible().then_some(())
    });
    keyspaces.iter().for_each(|keyspace| assert_deleted_everywhere(&simulation, keyspace));
    assert!(simulation.exists(N1, "strict", "new", Some(3)).unwrap());
}

/// The snapshot contains the time of the first loss, which must not protect its values.
#[test]
fn snapshot_taken_during_a_recovery_is_screened_as_a_new_loss() {
    let mut simulation = start(3);
    simulation.crash(N3);
    simulation.wipe(N2);
    simulation.restart(N2);
    time::sleep(GRACE);
    eventually("a put", || simulation.put(N1, "strict", "deleted", None).ok());
    let snapshot = simulation.take_snapshot(N2);
    simulation.restart(N3);
    simulation.wait_until_recovered(N2);
    simulation.delete_and_collect("strict", "deleted");
    simulation.restore(N2, snapshot);
    simulation.restart(N2);
    simulation.wait_until_recovered(N2);
    assert_deleted_everywhere(&simulation, "strict");
}

#[test]
fn restored_node_with_a_slow_clock_is_screened() {
    let mut simulation = start(3);
    simulation.put(N1, "strict", "deleted", Some(3)).unwrap();
    let snapshot = simulation.take_snapshot(N2);
    simulation.delete_and_collect("strict", "deleted");
    simulation.restore(N2, snapshot);
    simulation.machines[N2].set_clock_offset(-3_600_000);
    simulation.restart(N2);
    simulation.wait_until_recovered(N2);
    assert_deleted_everywhere(&simulation, "strict");
}

/// Restores n2 to just before some writes that only n1 and n2 have stored. There is no time for a
/// heartbeat in between.
fn check_recent_rollback_is_detected(keyspace: &str, via: usize, keys: &[&str]) {
    let mut simulation = start(3);
    simulation.crash(N3);
    eventually("a put", || simulation.put(via, keyspace, "earlier", None).ok());
    time::sleep(GRACE);

    let snapshot = simulation.take_snapshot(N2);
    for key in keys {
        simulation.put(via, keyspace, key, None).unwrap();
    }
    simulation.restore(N2, snapshot);
    simulation.restart(N2);
    simulation.restart(N3);

    simulation.wait_until_recovered(N2);
    for key in keys {
        assert!(simulation.stores_value(N2, keyspace, key), "n2 did not recover {key}");
    }
}

#[test]
fn recent_rollback_of_a_replica_is_detected() {
    check_recent_rollback_is_detected("strict", N1, &["only"]);
}

#[test]
fn recent_rollback_of_an_acceptor_is_detected() {
    check_recent_rollback_is_detected("locks", N1, &["only"]);
}

/// A coordinator replicates a write before its own fsync, so only its next message can report the
/// write's WAL position.
#[test]
fn recent_rollback_of_a_coordinator_is_detected() {
    check_recent_rollback_is_detected("strict", N2, &["first", "second"]);
}

#[test]
fn recent_rollback_of_a_proposer_is_detected() {
    check_recent_rollback_is_detected("locks", N2, &["first", "second"]);
}

#[test]
fn rollback_is_detected_after_all_nodes_have_crashed() {
    let mut simulation = start(3);
    simulation.crash(N3);
    eventually("a put", || simulation.put(N1, "strict", "earlier", None).ok());
    let snapshot = simulation.take_snapshot(N2);
    simulation.put(N2, "strict", "latest", None).unwrap();
    time::sleep(Duration::from_secs(12));

    // n1 crashes first, so it never sees its link to n2 fail.
    simulation.crash(N1);
    simulation.restore(N2, snapshot);
    [N1, N2, N3].into_iter().for_each(|index| simulation.restart(index));

    simulation.wait_until_recovered(N2);
    assert!(simulation.stores_value(N2, "strict", "latest"));
}

/// The put is still waiting for its fsync when n1 persists the positions for the last time before
/// it becomes idle.
#[test]
fn rollback_of_a_write_that_overlaps_the_persisting_of_positions_is_detected() {
    let mut simulation = start(3);
    simulation.crash(N3);
    eventually("a put", || simulation.put(N1, "strict", "first", None).ok());
    time::sleep(GRACE);
    let position = simulation.node(N1).store.log_position();
    eventually("n1 to persist the positions", || {
        (simulation.node(N1).store.log_position() > position).then_some(())
    });

    // After this put, n1 persists the positions twice more, at intervals of 10 seconds.
    simulation.put(N1, "strict", "second", None).unwrap();
    time::sleep(Duration::from_millis(19_900));
    let snapshot = simulation.take_snapshot(N2);
    for daemon in simulation.machines.iter().filter_map(|machine| machine.running()) {
        daemon.process.set_disk_latency(Duration::from_secs(1));
    }
    simulation.put(N1, "strict", "latest", None).unwrap();
    time::sleep(Duration::from_secs(30));

    simulation.crash(N1);
    simulation.restore(N2, snapshot);
    [N1, N2, N3].into_iter().for_each(|index| simulation.restart(index));

    simulation.wait_until_recovered(N2);
    assert!(simulation.stores_value(N2, "strict", "latest"));
}

#[test]
fn idle_nodes_stop_persisting_their_neighbors_positions() {
    let simulation = start(3);
    simulation.put(N1, "strict", "key", None).unwrap();
    let positions = || [N1, N2, N3].map(|index| simulation.node(index).store.log_position());

    time::sleep(Duration::from_secs(60));
    let settled = positions();
    time::sleep(Duration::from_secs(60));
    assert_eq!(positions(), settled);
}

fn assert_deleted_everywhere(simulation: &Simulation, keyspace: &str) {
    for index in [N1, N2, N3] {
        assert!(!simulation.stores_value(index, keyspace, "deleted"), "{keyspace} on {index}");
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Loss {
    Wipe,
    Restore,
}

#[derive(Clone, Copy, PartialEq)]
enum Release {
    Current,
    /// The nodes forget their losses, which earlier releases did not record.
    Earlier,
}

/// Restores n3 to before n1 and n2 lost their data, and starts it `starts` times.
fn check_restored_node_rejoins(loss: Loss, release: Release, starts: usize) {
    let mut simulation = start(3);
    simulation.put(N1, "strict", "deleted", Some(3)).unwrap();
    let early = [N1, N2].map(|index| (index, simulation.take_snapshot(index)));
    // Every start advances the WAL position by a segment.
    for index in [N1, N2].repeat(12) {
        simulation.reboot(index);
        simulation.wait_until_connected();
    }
    time::sleep(GRACE);
    let snapshot = simulation.take_snapshot(N3);
    for (index, early) in early {
        match loss {
            Loss::Wipe => simulation.wipe(index),
            Loss::Restore => simulation.restore(index, early),
        }
        simulation.restart(index);
        simulation.wait_until_recovered(index);
        if release == Release::Earlier {
            simulation.forget_loss(index);
        }
        simulation.reboot(index);
        simulation.wait_until_connected();
    }
    simulation.delete_and_collect("strict", "deleted");
    simulation.put(N1, "strict", "new", None).unwrap();
    simulation.restore(N3, snapshot);
    simulation.isolate(&[N3]);
    (0..starts).for_each(|_| simulation.reboot(N3));
    simulation.network.heal();

    simulation.wait_until_recovered(N3);
    simulation.wait_until_connected();
    assert_deleted_everywhere(&simulation, "strict");
    assert!(simulation.stores_value(N3, "strict", "new"));
    for index in [N1, N2] {
        assert!(!simulation.node(index).identity.start().knows_loss, "{index} lost its vote");
    }
}

impl Simulation {
    /// Erases a node's record of its loss, and the positions that its peers derived from it.
    fn forget_loss(&mut self, index: usize) {
        let (uid, store) = (self.node(index).uid, self.node(index).store.clone());
        self.block_on(store.put_node_metadata("latest loss", Vec::new())).unwrap().unwrap();
        self.crash(index);
        for peer in [N1, N2, N3].into_iter().filter(|peer| *peer != index) {
            self.reboot(peer);
            let store = self.node(peer).store.clone();
            let erased = store.put_node_metadata(&format!("start/{uid}"), Vec::new());
            self.block_on(erased).unwrap().unwrap();
            self.reboot(peer);
            time::sleep(GRACE);
        }
    }
}

#[test]
fn restored_node_rejoins_peers_that_were_wiped() {
    check_restored_node_rejoins(Loss::Wipe, Release::Current, 1);
}

#[test]
fn restored_node_rejoins_peers_that_were_restored() {
    check_restored_node_rejoins(Loss::Restore, Release::Current, 3);
}

#[test]
fn restored_node_rejoins_peers_that_were_wiped_under_an_earlier_release() {
    check_restored_node_rejoins(Loss::Wipe, Release::Earlier, 1);
}

#[test]
fn restarted_restored_node_rejoins_peers_that_were_restored_under_an_earlier_release() {
    check_restored_node_rejoins(Loss::Restore, Release::Earlier, 3);
}

#[test]
fn node_that_was_down_does_not_accuse_a_peer_that_has_recovered() {
    let mut simulation = start(3);
    for _ in 0..8 {
        simulation.reboot(N2);
        simulation.wait_until_connected();
    }
    simulation.crash(N3);
    simulation.wipe(N2);
    simulation.restart(N2);
    simulation.wait_until_connected();
    simulation.reboot(N2);
    simulation.restart(N3);
    simulation.wait_until_connected();
    assert!(!simulation.node(N2).identity.start().knows_loss);
}
