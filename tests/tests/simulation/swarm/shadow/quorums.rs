//! Checks that a write is durable when it is acknowledged, and that no node then counts toward a quorum
//! without it.

use super::version::Version;
use super::{KeyState, Shadow, fail};
use crate::simulation::swarm::report::{self, Milestone};
use kvd::simulation::{Acknowledgement, Cluster, ReadVote, VotedCopy};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::placement::history::ReplicaConfig;
use kvd_core::placement::layout::Mode;
use kvd_core::placement::region::RegionId;
use kvd_core::version::object::{Object, Outline};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An acknowledged write.
pub(super) struct Write {
    pub version: Version,
    at_ms: u64,
    /// The nodes that had the write in a record, each with its number of losses at that time.
    holders: BTreeMap<usize, u32>,
    /// The same for the time of the latest handoff. These nodes take over once no holder is left.
    successors: BTreeMap<usize, u32>,
    quorum: usize,
    /// The epoch of the coordinator's newest layout, and the key's replicas in its active layouts.
    epoch: u64,
    replicas: Vec<Uid>,
    /// Whether the write's quorum overlaps every read quorum in its region.
    must_be_read: bool,
    /// In a regional keyspace, the coordinator's region and all regions that had replicas.
    regions: Option<(RegionId, Vec<RegionId>)>,
}

impl Write {
    /// Returns whether a member of a later replica set must fetch this write. A region needs its own
    /// writes only if it has a new replica, and those of another region only if it is new or the other
    /// one has been removed.
    fn is_needed_by(&self, uid: Uid, config: &ReplicaConfig) -> bool {
        let Some((origin, regions)) = &self.regions else { return true };
        let Some(group) = config.group_of(uid) else { return false };
        match group.region {
            Some(region) if region == origin => {
                group.members.iter().any(|member| !self.replicas.contains(member))
            }
            Some(region) => !regions.contains(region) || !config.has_group(origin),
            None => true,
        }
    }
}

impl Shadow {
    pub(super) fn check_acknowledgement(&mut self, node: usize, event: &Acknowledgement) {
        let Acknowledgement { key, object, needed } = event;
        let version = Version::from_object(&Object::decode(object.clone()).unwrap());
        let state = self.keys.entry(key.clone()).or_default();
        let nodes = 0..self.replicas.len();
        let copies = nodes.clone().filter(|holder| state.has_stored(*holder, &version)).count();
        if copies < usize::from(*needed) {
            fail(
                "durable writes",
                node,
                format_args!("acknowledged {key:?} with {copies} of {needed} copies"),
            );
        }

        let cluster = self.replicas[node].node.as_ref().unwrap().cluster().unwrap();
        let is_late = |holder: &usize| state.is_late(*holder, &version, cluster.layout.depth());
        let late = nodes.clone().filter(is_late).count();
        if copies < usize::from(*needed) + late {
            fail(
                "fenced writes",
                node,
                format_args!("acknowledged {key:?} with replicas that knew a newer replica set"),
            );
        }

        let Some(keyspace) = cluster.layout.keyspace_by_id(key.keyspace()) else { return };
        let configs = cluster.history.configs(key.keyspace(), key.token());
        // If an operator has removed a majority of the replicas as dead, all the others must accept.
        let is_quorum = |config: &ReplicaConfig| {
            let survivors = config.members.iter().filter(|uid| !config.lost.contains(uid)).count();
            usize::from(*needed) >= survivors.clamp(1, config.members.len() / 2 + 1)
        };
        if key.keyspace().is_linearizable() && !configs.iter().any(is_quorum) {
            fail("quorum size", node, format_args!("decided {key:?} with only {needed} acceptors"));
        }
        let holders = nodes.filter(|holder| state.has_record(*holder, &version));
        let holders =
            BTreeMap::from_iter(holders.map(|holder| (holder, self.replicas[holder].losses)));
        let groups = configs.iter().flat_map(ReplicaConfig::groups);
        let write = Write {
            at_ms: report::now_ms(),
            epoch: cluster.layout.depth(),
            replicas: configs.iter().flat_map(|config| config.members.clone()).collect(),
            must_be_read: keyspace.mode != Mode::Sloppy
                && holders.len() >= usize::from(*needed)
                && groups.clone().all(|group| {
                    group.w() <= *needed && usize::from(group.r() + group.w()) > group.members.len()
                }),
            regions: keyspace.is_regional().then(|| {
                (cluster.region.clone(), groups.filter_map(|group| group.region.cloned()).collect())
            }),
            holders,
            successors: BTreeMap::new(),
            quorum: usize::from(*needed),
            version,
        };

        // An earlier write adds nothing to the checks if the same nodes have replaced it.
        state.writes.retain(|earlier| {
            !write.version.includes(&earlier.version, &state.retired)
                || earlier.holders.keys().any(|holder| !write.holders.contains_key(holder))
        });
        state.writes.push(write);

        // A node that knows a newer layout may have synchronized before this write arrived.
        for other in 0..self.replicas.len() {
            if let Some(view) = self.view_of(other).filter(|view| view.digest != cluster.digest) {
                self.check_replica_sets(other, &view, key);
            }
        }
    }

    pub(super) fn check_read_vote(&self, node: usize, ReadVote { key, copy }: &ReadVote) {
        let version = match copy {
            VotedCopy::Local(object) => Version::from_object(object),
            VotedCopy::Remote(answer) if !answer.outline.is_empty() => {
                Version::from_outline(Outline::decode(answer.outline.clone()).unwrap())
            }
            VotedCopy::Remote(answer) if answer.object.is_empty() => {
                Version::from_object(&Object::default())
            }
            VotedCopy::Remote(answer) => {
                Version::from_object(&Object::decode(answer.object.clone()).unwrap())
            }
        };
        self.check_voted_copy(node, key, &version);
    }

    /// Checks that the copy with which a node counts toward a quorum has every write that the node has
    /// acknowledged.
    pub(super) fn check_voted_copy(&self, node: usize, key: &Key, copy: &Version) {
        let Some(state) = self.keys.get(key) else { return };
        for write in state.writes.iter().filter(|write| write.holders.contains_key(&node)) {
            if !copy.includes(&write.version, &state.retired) && self.is_required(node, key, write)
            {
                let write = &write.version;
                fail(
                    "complete votes",
                    node,
                    format_args!("voted on {key:?} with {copy:?}, which lacks its write {write:?}"),
                );
            }
        }
    }

    /// Returns whether a holder of `write` must have it. After a loss, that requires another replica
    /// from which it can be recovered.
    fn is_required(&self, node: usize, key: &Key, write: &Write) -> bool {
        if self.is_intact_holder(node, write) && !self.replicas[node].has_had_read_errors {
            return true;
        }
        let Some(view) = self.view_of(node) else { return false };
        if view.layout.keyspace_by_id(key.keyspace()).is_none() {
            return false;
        }
        let uid = self.replicas[node].uid.unwrap();
        let configs = view.history.configs(key.keyspace(), key.token());
        // A node that has become a replica again receives the write in that transition.
        let complete = configs.iter().filter(|config| config.has_complete_copy(uid));
        let groups = complete.filter_map(|config| config.group_of(uid));
        let mut sources = groups.flat_map(|group| group.readable_members().collect::<Vec<_>>());
        sources.any(|source| source != uid && self.is_intact_holder(self.index_of(source), write))
    }

    /// Returns whether a node had a write when it was acknowledged, and has not lost data since.
    pub(super) fn is_intact_holder(&self, node: usize, write: &Write) -> bool {
        write.holders.get(&node) == Some(&self.replicas[node].losses)
    }

    /// Records that a node has handed a key over to other replicas.
    pub(super) fn release_from_writes(&mut self, node: usize, key: &Key) {
        let KeyState { writes, records, retired, .. } = self.keys.get_mut(key).unwrap();
        for write in writes {
            write.holders.remove(&node);
            write.successors = records
                .iter()
                .filter(|(other, record)| {
                    **other != node && record.includes(&write.version, retired)
                })
                .map(|(other, _)| (*other, self.replicas[*other].losses))
                .collect();
        }
    }

    /// Checks that a node that reports that it has recovered from a loss has its writes again.
    pub(super) fn check_recovery_claim(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        let Some(daemon) = replica.node.clone().filter(|_| replica.is_recovering) else { return };
        if !daemon.read_eligibility.is_eligible() || !daemon.fence().is_open() {
            return;
        }

        replica.is_recovering = false;
        let absent = Version::from_object(&Object::default());
        for (key, state) in &self.keys {
            let copy = state.records.get(&node).unwrap_or(&absent);
            if !copy.is_partial {
                self.check_voted_copy(node, key, copy);
            }
        }
        Milestone::RecoveryVerified.reach();
    }

    /// Checks a node's view of a layout transition whenever that view has changed.
    pub(super) fn check_layout_claims(&mut self, node: usize) {
        let Some(view) = self.view_of(node) else { return };
        if std::mem::replace(&mut self.replicas[node].checked_history, view.digest) != view.digest {
            self.keys.keys().for_each(|key| self.check_replica_sets(node, &view, key));
        }
    }

    /// Checks that a node is marked as synchronized for a new replica set only if it has every write
    /// that was acknowledged without that set. That includes a write with a smaller W, unless a fault
    /// may have made any node appear dead.
    fn check_replica_sets(&self, node: usize, view: &Cluster, key: &Key) {
        let (state, uid) = (&self.keys[key], self.replicas[node].uid.unwrap());
        let is_earlier = |write: &&Write| write.epoch < view.layout.depth();
        for write in state.writes.iter().filter(is_earlier) {
            let has_live_holder = !self.has_had_outage && !write.holders.is_empty();
            let is_required = has_live_holder || self.must_be_read(view, write);
            if !is_required || !self.lacks(node, state, write) {
                continue;
            }
            let claims_write = |config: &ReplicaConfig| {
                let layouts = view.history.layouts().iter();
                let mut later = layouts.filter(|layout| layout.depth() > write.epoch);
                let is_new = config.members.contains(&uid) && !write.replicas.contains(&uid);
                later.any(|layout| layout.id() == config.origin)
                    && write.is_needed_by(uid, config)
                    && (config.synced.contains(&uid) || is_new && config.has_complete_copy(uid))
            };
            if view.history.configs(key.keyspace(), key.token()).iter().any(claims_write) {
                let write = &write.version;
                fail(
                    "complete sync",
                    node,
                    format_args!("is marked as synchronized without {write:?} of {key:?}"),
                );
            }
        }
    }

    /// Returns whether a node that has never lost data lacks a write.
    fn lacks(&self, node: usize, state: &KeyState, write: &Write) -> bool {
        let is_partial = state.records.get(&node).is_some_and(|record| record.is_partial);
        self.replicas[node].losses == 0 && !is_partial && !state.has_stored(node, &write.version)
    }

    /// Returns whether a write's quorums overlap, and no holder has lost it or been removed as dead.
    /// After all holders have handed it off, it must survive the loss of fewer than W successors.
    fn must_be_read(&self, view: &Cluster, write: &Write) -> bool {
        let has_lost_write = |&(node, losses): &(&usize, &u32)| {
            let replica = &self.replicas[*node];
            replica.losses != *losses || view.layout.is_lost(replica.uid.unwrap())
        };
        let has_survived = if write.holders.is_empty() {
            write.successors.iter().filter(has_lost_write).count() < write.quorum
        } else {
            !write.holders.iter().any(|holder| has_lost_write(&holder))
        };
        write.must_be_read && has_survived
    }

    /// Returns a key of which `node` is a replica and lacks a write that another replica had at `at_ms`.
    pub(in crate::simulation::swarm) fn find_missing_write(
        &self,
        node: usize,
        at_ms: u64,
    ) -> Option<&Key> {
        let (view, uid) = (self.view_of(node)?, self.replicas[node].uid?);
        let is_missing = |key: &Key, state: &KeyState, write: &Write| {
            let is_replica = |uid| !view.history.is_foreign_key(uid, key.keyspace(), key.token());
            let has_source = write.holders.keys().any(|holder| {
                self.is_intact_holder(*holder, write)
                    && is_replica(self.replicas[*holder].uid.unwrap())
            });
            write.at_ms < at_ms
                && write.version.is_live(self.unix_ms())
                && self.lacks(node, state, write)
                && view.layout.keyspace_by_id(key.keyspace()).is_some()
                && is_replica(uid)
                && has_source
        };
        let mut keys = self.keys.iter();
        keys.find(|(key, state)| state.writes.iter().any(|write| is_missing(key, state, write)))
            .map(|(key, _)| key)
    }

    /// Returns a key for which a read quorum in the newest layout of `node` lacks a write that was
    /// acknowledged before `at_ms`.
    pub(in crate::simulation::swarm) fn find_unmoved_write(
        &self,
        node: usize,
        at_ms: u64,
    ) -> Option<&Key> {
        let view = self.view_of(node)?;
        let is_unmoved = |key: &Key, state: &KeyState, write: &Write| {
            let Some(config) = view.history.configs(key.keyspace(), key.token()).pop() else {
                return false;
            };
            let lacking =
                config.members.iter().filter(|uid| self.lacks(self.index_of(**uid), state, write));
            write.at_ms < at_ms
                && write.regions.is_none()
                && write.epoch <= view.layout.depth()
                && self.must_be_read(&view, write)
                && lacking.count() >= config.r.into()
        };
        let mut keys = self.keys.iter();
        keys.find(|(key, state)| state.writes.iter().any(|write| is_unmoved(key, state, write)))
            .map(|(key, _)| key)
    }

    /// Returns the keys whose latest write is stored by `node` and at most one other node.
    pub(in crate::simulation::swarm) fn find_scarce_keys(&self, node: usize) -> Vec<Key> {
        let is_scarce = |state: &KeyState| {
            state.writes.last().is_some_and(|write| {
                let holders = (0..self.replicas.len())
                    .filter(|holder| state.has_record(*holder, &write.version));
                state.has_record(node, &write.version) && holders.count() <= 2
            })
        };
        self.keys.iter().filter(|(_, state)| is_scarce(state)).map(|(key, _)| key.clone()).collect()
    }

    pub(super) fn view_of(&self, node: usize) -> Option<Arc<Cluster>> {
        self.replicas[node].node.as_ref()?.cluster().ok()
    }
}
