//! Checks that a node removes a record or a hint only if the true state of the other nodes makes that
//! safe. The checks do not use the node's own reason for the removal.

use super::version::Version;
use super::{Shadow, fail};
use crate::simulation::name_of;
use kvd::simulation::Cluster;
use kvd_core::id::Uid;
use kvd_core::key::Key;

impl Shadow {
    pub(super) fn check_record_removal(&mut self, node: usize, key: &Key, old: &Version) {
        let daemon = self.daemon(node);
        let Ok(cluster) = daemon.cluster() else { return };
        if cluster.layout.keyspace_by_id(key.keyspace()).is_none() {
            return self.keys.get_mut(key).unwrap().writes.clear();
        }

        let record = self.keys.get_mut(key).unwrap().records_as_replica.remove(&node);
        if !self.is_replica(node, key) {
            let record =
                record.filter(|record| record.is_live(self.unix_ms()) && !record.is_partial);
            if let Some(record) = record.filter(|_| !self.replicas[node].is_recovering) {
                self.check_handoff(node, &cluster, key, &record);
            }
            self.release_from_writes(node, key);
        } else if self.replicas[node].is_recovering && old.is_live(self.unix_ms()) {
            self.check_screening(node, key);
        } else if !self.replicas[node].is_recovering && !old.is_partial {
            self.check_collection(node, &cluster, key, old);
        }
    }

    /// A former replica may drop its copy once a write quorum of the replicas in an active layout has
    /// stored it. If a newer layout replaces those replicas, they hand it off in turn.
    fn check_handoff(&self, node: usize, cluster: &Cluster, key: &Key, old: &Version) {
        let configs = cluster.history.configs(key.keyspace(), key.token());
        let has_stored = |uid: &&Uid| self.keys[key].has_stored(self.index_of(**uid), old);
        let has_quorum = configs
            .iter()
            .filter(|config| !config.is_retired)
            .flat_map(|config| config.groups())
            .any(|group| group.members.iter().filter(has_stored).count() >= group.w().into());
        if !has_quorum {
            fail("safe removal", node, format_args!("dropped {key:?} before a quorum had {old:?}"));
        }
    }

    /// A node that lost data may quarantine old values, but not the writes that it has acknowledged
    /// since.
    fn check_screening(&self, node: usize, key: &Key) {
        let state = &self.keys[key];
        for write in state.writes.iter().filter(|write| self.is_intact_holder(node, write)) {
            let version = &write.version;
            if version.is_live(self.unix_ms()) && !state.has_record(node, version) {
                fail(
                    "safe removal",
                    node,
                    format_args!("quarantined its own write {version:?} of {key:?}"),
                );
            }
        }
    }

    /// A replica may remove only a deleted or expired key, once no value that it replaced can return.
    fn check_collection(&mut self, node: usize, cluster: &Cluster, key: &Key, old: &Version) {
        let unix_ms = self.unix_ms();
        if old.is_live(unix_ms) {
            fail("safe removal", node, format_args!("removed the live value {old:?} of {key:?}"));
        }

        let state = self.keys.get_mut(key).unwrap();
        for (holder, copy) in state.copies() {
            let replica = &self.replicas[holder];
            let is_member = cluster.layout.member(replica.uid.unwrap()).is_some();
            let is_replaced =
                old.includes(copy, &state.retired) && !copy.includes(old, &state.retired);
            if is_member && !replica.is_recovering && is_replaced && copy.is_live(unix_ms) {
                let holder = name_of(holder);
                fail(
                    "safe removal",
                    node,
                    format_args!("collected {key:?} while {holder} has {copy:?}"),
                );
            }
        }
        let retired = &state.retired;
        state.writes.retain(|write| {
            write.version.is_live(unix_ms) && !old.includes(&write.version, retired)
        });
    }

    /// A hint may be removed once its target has the write. If the target is no longer a replica, or the
    /// node is leaving, some other node must have the write instead.
    pub(super) fn check_hint_removal(&self, node: usize, target: Uid, key: &Key, hint: &Version) {
        let daemon = self.daemon(node);
        let Ok(cluster) = daemon.cluster() else { return };
        let is_dropped = cluster.layout.keyspace_by_id(key.keyspace()).is_none();
        let is_expired = hint.is_live(0) && !hint.is_live(self.unix_ms());
        let state = &self.keys[key];
        if is_dropped
            || is_expired
            || self.replicas[node].is_recovering
            || self.replicas[node].has_had_read_errors
            || state.has_stored(self.index_of(target), hint)
        {
            return;
        }

        let needs_target = cluster.history.is_settled()
            && !cluster.history.is_foreign_key(target, key.keyspace(), key.token())
            && cluster.history.holders().may_keep_hint(daemon.uid, key.keyspace(), key.token())
            && cluster.layout.member(daemon.uid).is_some();
        let has_other_copy = state.has_record(node, hint)
            || (0..self.replicas.len()).any(|other| other != node && state.has_stored(other, hint));
        if needs_target || !has_other_copy {
            let target = name_of(self.index_of(target));
            fail(
                "safe removal",
                node,
                format_args!("dropped an undelivered hint for {target}: {key:?} {hint:?}"),
            );
        }
    }
}
