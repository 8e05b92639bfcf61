//! The acknowledged writes, deletes and locks of a series of disasters.

use super::plan::Workload;
use super::report::{self, Milestone};
use crate::simulation::Simulation;
use kvd::simulation::{Node, now_ms};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use proto::v1::ErrorCode;
use std::collections::{BTreeMap, BTreeSet};
use tests::rng::Rng;
use tests::topology::extract_error_code;

const KEYS_PER_ROUND: usize = 12;
const DELETE_PERCENT: u8 = 20;

/// The partitions of each keyspace in which writes or deletes are missing.
pub(super) type LostPartitions = BTreeMap<String, BTreeSet<u32>>;

#[derive(Default)]
pub(super) struct Ledger {
    entries: Vec<Entry>,
}

/// A key whose latest write was acknowledged. In a linearizable keyspace, it is a lock.
struct Entry {
    keyspace: String,
    name: String,
    key: Key,
    is_deleted: bool,
    /// Whether every copy of that write was on a node that is lost.
    has_no_copy: bool,
    /// The replicas that had neither the value nor the tombstone when the delete was acknowledged.
    missed_by: Vec<Uid>,
}

impl Ledger {
    /// Writes new keys through the node `via`.
    pub(super) fn write_keys(
        &mut self,
        simulation: &Simulation,
        via: usize,
        workloads: &[Workload],
        rng: &mut Rng,
    ) {
        // Values with a maximum TTL disappear anyway.
        for workload in workloads.iter().filter(|workload| workload.keyspace.ttl_max_ms == 0) {
            for _ in 0..KEYS_PER_ROUND {
                let keyspace = workload.keyspace.name.clone();
                let name = format!("{}/", rng.below(1 << 30));
                let outcome = if workload.is_linearizable() {
                    simulation.acquire(via, &keyspace, &name)
                } else {
                    simulation.put(via, &keyspace, &name, None)
                };
                if outcome.is_ok() {
                    let key = simulation.stored_key(&keyspace, &name);
                    let (is_deleted, has_no_copy) = (false, false);
                    let missed_by = Vec::new();
                    self.entries.push(Entry {
                        keyspace,
                        name,
                        key,
                        is_deleted,
                        has_no_copy,
                        missed_by,
                    });
                }
            }
        }
    }

    /// Deletes some keys through the node `via`, and stops checking those whose delete failed.
    pub(super) fn delete_keys(&mut self, simulation: &Simulation, via: usize, rng: &mut Rng) {
        self.entries.retain_mut(|entry| {
            if entry.is_deleted || entry.has_no_copy || !rng.percent_chance(DELETE_PERCENT) {
                return true;
            }
            // A delete removes only the versions that it has read, which a sloppy read can miss.
            if !simulation.exists(via, &entry.keyspace, &entry.name, None).unwrap_or(false) {
                return true;
            }
            entry.is_deleted = true;
            let is_acknowledged = simulation.delete(via, &entry.keyspace, &entry.name).is_ok();

            let mut nodes = simulation.running_nodes();
            nodes.retain(|node| {
                entry.is_stored_on(node) && node.store.read(&entry.key).unwrap().is_none()
            });
            entry.missed_by = nodes.iter().map(|node| node.uid).collect();
            is_acknowledged
        });
    }

    /// Stops checking the writes that only a node that is about to be wiped had. The operator accepts
    /// their loss without a plan.
    pub(super) fn record_wipe(&mut self, simulation: &Simulation) {
        let mut intact = simulation.running_nodes();
        intact.retain(|node| node.read_eligibility.is_eligible());
        self.entries.retain(|entry| {
            entry.has_no_copy || intact.iter().any(|node| entry.is_stored_on(node))
        });
    }

    /// Records that the nodes that are down will never return.
    pub(super) fn record_loss(&mut self, simulation: &Simulation) {
        let survivors = simulation.running_nodes();
        for entry in &mut self.entries {
            // A node that lost data may quarantine its copy, and a plan does not count it.
            let mut intact =
                survivors.iter().filter(|node| node.read_eligibility.covers(&entry.key));
            entry.has_no_copy |= !intact.any(|node| entry.is_stored_on(node));
        }
    }

    /// Reads every key through the node `via`. Fails unless each one is as it was acknowledged, or has
    /// lost all its copies.
    pub(super) fn check(
        &self,
        simulation: &Simulation,
        via: usize,
    ) -> Result<LostPartitions, String> {
        let cluster = simulation.node(via).cluster().unwrap();
        let mut lost = LostPartitions::new();
        for entry @ Entry { keyspace, name, key, .. } in &self.entries {
            match simulation.exists(via, keyspace, name, None) {
                Ok(false) if entry.is_deleted => {}
                Ok(true) if !entry.is_deleted => entry.check_lock(simulation, via)?,
                Ok(_) if entry.has_no_copy => {
                    let partition = cluster.layout.partition_of(key.token());
                    lost.entry(keyspace.clone()).or_default().insert(partition);
                }
                outcome => {
                    let copies = entry.describe_copies(simulation);
                    return Err(format!(
                        "the get of {keyspace} {name} returned {outcome:?}, with the copies {copies:?}"
                    ));
                }
            }
        }
        Ok(lost)
    }
}

impl Entry {
    /// Returns whether the node's store reflects the latest write. A replica without a record may have
    /// collected a tombstone, unless it missed both the put and the delete.
    fn is_stored_on(&self, node: &Node) -> bool {
        let Ok(cluster) = node.cluster() else { return false };
        match node.store.read(&self.key).unwrap() {
            Some(copy) => copy.has_value(now_ms()) != self.is_deleted,
            None if self.missed_by.contains(&node.uid) => false,
            None => {
                let (keyspace, token) = (self.key.keyspace(), self.key.token());
                let settled = cluster.history.configs(keyspace, token).into_iter().next();
                self.is_deleted && settled.is_some_and(|config| config.members.contains(&node.uid))
            }
        }
    }

    /// Describes each copy of the key that a running node stores.
    fn describe_copies(&self, simulation: &Simulation) -> Vec<String> {
        let mut copies = Vec::new();
        for node in simulation.running_nodes() {
            if let Some(copy) = node.store.read(&self.key).unwrap() {
                copies.push(format!("{}: {copy:?}", node.name_of(node.uid)));
            }
        }
        copies
    }

    fn check_lock(&self, simulation: &Simulation, via: usize) -> Result<(), String> {
        let Self { keyspace, name, key, .. } = self;
        if !key.keyspace().is_linearizable() {
            return Ok(());
        }
        let Err(status) = simulation.acquire(via, keyspace, name) else {
            report::fail("mutual exclusion", format!("{keyspace} {name} was acquired twice"));
        };
        if extract_error_code(&status) != ErrorCode::ConditionFailed {
            return Err(format!("an attempt to acquire {name} failed: {}", status.message()));
        }
        Milestone::LockVerified.reach();
        Ok(())
    }
}
