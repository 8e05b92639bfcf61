//! Checks that inspect the nodes' stores directly, so that read repair cannot hide a defect.

use super::plan::{ADMIN_NODE, Workload, WorkloadKind};
use super::report::{self, Milestone};
use super::world::World;
use crate::simulation::{Simulation, name_of};
use bytes::Bytes;
use kvd::simulation::{Node, now_ms};
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::version::object::Object;
use proto::token::Token;
use proto::v1::{DeleteRequest, PutRequest};
use std::collections::{BTreeMap, BTreeSet};
use tests::eventually;

const CANARIES_PER_KEYSPACE: usize = 12;

/// Keys that are written before the first fault and never accessed again.
pub(super) struct Canaries {
    live: Vec<Canary>,
    deleted: Vec<Key>,
}

struct Canary {
    key: Key,
    copies_min: usize,
    /// The nodes that have a copy, or that lost their copy to a fault.
    holders: BTreeSet<usize>,
}

impl Canaries {
    pub(super) fn write(simulation: &Simulation, workloads: &[Workload]) -> Self {
        let (mut live, mut deleted) = (Vec::new(), Vec::new());
        let mut kv = simulation.client(ADMIN_NODE).kv();
        for workload in workloads {
            // Inserted keys are never accessed again either.
            let is_exempt =
                matches!(workload.kind, WorkloadKind::Truncation | WorkloadKind::Inserts);
            if is_exempt || workload.keyspace.ttl_max_ms > 0 {
                continue;
            }
            let name = &workload.keyspace.name;
            for number in 0..=CANARIES_PER_KEYSPACE {
                let key = simulation.stored_key(name, &format!("canary{number}/"));
                let put = PutRequest {
                    keyspace: name.clone(),
                    key: key.bytes().clone(),
                    value: "canary".into(),
                    w: Some(3),
                    ..Default::default()
                };
                let context = simulation.block_on(kv.put(put)).unwrap().into_inner().context;
                if number == 0 {
                    let delete = DeleteRequest {
                        keyspace: name.clone(),
                        key: key.bytes().clone(),
                        context,
                        ..Default::default()
                    };
                    simulation.block_on(kv.delete(delete)).unwrap();
                    deleted.push(key);
                } else {
                    let copies_min = if workload.is_regional() { 6 } else { 3 };
                    live.push(Canary { key, copies_min, holders: BTreeSet::new() });
                }
            }
        }
        eventually("the canaries to be replicated", || {
            live.iter().all(|it| simulation.count_copies(&it.key) == it.copies_min).then_some(())
        });
        for (index, node) in simulation.running_nodes().iter().enumerate() {
            for canary in live.iter_mut().filter(|it| node.store.read(&it.key).unwrap().is_some()) {
                canary.holders.insert(index);
            }
        }
        Self { live, deleted }
    }

    /// Checks that no node has dropped a copy before its successor exists.
    pub(super) fn check(&mut self, world: &World) {
        let nodes = world.state().nodes.clone();
        for cluster in nodes.iter().filter_map(|it| it.running.as_ref()?.cluster().ok()) {
            let settled = &cluster.history.layouts()[0];
            if settled.awaited_members().any(|uid| settled.outage(uid).is_out) {
                Milestone::Rereplication.reach();
            }
            if !cluster.history.undecided().changes.is_empty() {
                Milestone::ProvisionalChange.reach();
            }
        }
        let has_copy = |index: usize, key: &Key| {
            Some(nodes[index].running.as_ref()?.store.read(key).ok()?.is_some())
        };
        for Canary { key, copies_min, holders } in &mut self.live {
            for (index, node) in nodes.iter().enumerate() {
                match has_copy(index, key) {
                    Some(true) => _ = holders.insert(index),
                    Some(false) if !node.has_lost_data => _ = holders.remove(&index),
                    _ => {}
                }
            }
            if holders.len() < *copies_min {
                report::fail("redundancy", format!("only nodes {holders:?} have {key:?}"));
            }
        }
        if self
            .deleted
            .iter()
            .any(|key| (0..nodes.len()).all(|it| has_copy(it, key) == Some(false)))
        {
            Milestone::TombstoneCollected.reach();
        }
    }
}

/// Logs each node's copy of the key that `KVD_KEY` names.
pub(super) struct KeyLog {
    key: Key,
    copies: BTreeMap<usize, Option<Object>>,
}

impl KeyLog {
    pub(super) fn from_env(simulation: &Simulation) -> Option<Self> {
        let name = std::env::var("KVD_KEY").ok()?;
        let (keyspace, key) = name.split_once(':').expect("KVD_KEY must be KEYSPACE:KEY");
        Some(Self { key: simulation.stored_key(keyspace, key), copies: BTreeMap::new() })
    }

    pub(super) fn log_changes(&mut self, world: &World) {
        for (index, node) in world.state().nodes.iter().enumerate() {
            let previous = self.copies.entry(index).or_default();
            if let Some(node) = &node.running
                && let Ok(copy) = node.store.read(&self.key)
                && copy != *previous
            {
                report::log(format_args!("{} stores {copy:?}", name_of(index)));
                *previous = copy;
            }
        }
    }
}

/// Returns an error that describes the first respect in which the cluster has not healed.
pub(super) fn check_healed(world: &World) -> Result<(), String> {
    let nodes = world.state().nodes.clone();
    let running =
        |index: usize| nodes[index].running.as_ref().ok_or(format!("{} is down", name_of(index)));
    let cluster = running(ADMIN_NODE)?.cluster().unwrap();
    let mut members = Vec::new();
    for member in cluster.layout.members() {
        let node = running(world.index_of(member.uid))?;
        let view = node.cluster().map_err(|_| format!("{} has no layout", member.name))?;
        let conditions = [
            (view.layout.id() == cluster.layout.id(), "has a different layout"),
            (node.read_eligibility.is_eligible(), "has not recovered its data"),
            (view.history.is_settled(), "has not settled its layout"),
            (view.history.undecided().changes.is_empty(), "has provisional changes"),
            (view.history.holders().former_holders().next().is_none(), "lists former holders"),
            (view.layout.awaited_members().next().is_none(), "has not given a node its share back"),
            (
                view.peers.values().all(|it| it.is_usable() && it.accepts_puts()),
                "cannot use a peer",
            ),
            (node.store.hint_totals().values().all(|it| it.keys == 0), "has hints"),
        ];
        if let Some((_, problem)) = conditions.iter().find(|(is_met, _)| !is_met) {
            return Err(format!("{} {problem}", member.name));
        }
        members.push(node);
    }
    for keyspace in cluster.layout.keyspaces().values() {
        let contents = Vec::from_iter(members.iter().map(|node| read_values(node, keyspace.id())));
        let merged = BTreeMap::from_iter(contents.iter().flatten());
        for (key, values) in merged {
            let token = Key::new(keyspace.id(), key.clone()).unwrap().token();
            for (node, stored) in members.iter().zip(&contents) {
                let is_replica = !cluster.history.is_foreign_key(node.uid, keyspace.id(), token);
                let (actual, expected) = (stored.get(key), is_replica.then_some(values));
                if actual != expected {
                    let (node, keyspace) = (node.name(), &keyspace.name);
                    return Err(format!(
                        "{node} has {actual:?} for {keyspace} {key:?}, not {expected:?}"
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Logs each node's view of the layout transition, to explain why the cluster has not healed.
pub(super) fn log_layouts(world: &World) {
    for node in world.state().nodes.iter().filter_map(|it| it.running.as_ref()) {
        let Ok(cluster) = node.cluster() else { continue };
        let history = &cluster.history;
        let awaited = Vec::from_iter(
            history
                .iter_members()
                .filter(|it| history.settlement().is_awaiting(it.uid))
                .map(|it| &it.name),
        );
        report::log(format_args!(
            "{}: history {:x}, {} layouts, {} partitions to synchronize, can settle: {}, awaits {awaited:?}",
            node.name(),
            cluster.digest,
            history.layouts().len(),
            history.transitions().sync_tasks(node.uid).len(),
            history.settlement().can_settle(&Default::default()),
        ));
    }
}

/// Returns the checksums of each key's live values.
fn read_values(node: &Node, keyspace: KeyspaceId) -> BTreeMap<Bytes, BTreeSet<u32>> {
    let (mut values, mut from) = (BTreeMap::new(), Some((Token(0), Bytes::new())));
    while let Some(position) = from {
        let page = node.store.scan(keyspace, &position, Token(u128::MAX), b"", 1000).unwrap();
        for (key, object) in page.entries.into_iter().filter(|it| it.1.has_value(now_ms())) {
            let visible = object.visible_values(now_ms(), crc32fast::hash);
            values.insert(key, visible.iter().map(|value| value.record.checksum).collect());
        }
        from = page.through;
    }
    values
}
