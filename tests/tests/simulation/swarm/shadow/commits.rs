//! Applies the nodes' commits to the shadow. A commit must be durable, and must not take a record, a
//! promise or a vote backward, even across a restart.

use super::version::Version;
use super::{Shadow, fail};
use crate::simulation::swarm::report::Milestone;
use bytes::Bytes;
use kvd::simulation::wal::{Entry, Namespace};
use kvd::simulation::{Commit, LayoutVote, Node, PaxosVote, record};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::paxos::Ballot;
use kvd_core::version::object::{Object, RETIREMENT_THRESHOLD};
use prost::Message;
use std::sync::Arc;

const VOTES_ENTRY: &str = "votes";

/// The node metadata entry with a node's latest layout vote. It is decoded here independently.
#[derive(Clone, PartialEq, Message)]
pub(super) struct StoredVote {
    #[prost(bytes = "vec", tag = "1")]
    parent: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    promised: Option<proto::v1::Ballot>,
}

impl StoredVote {
    fn ballot(&self) -> Ballot {
        let proto::v1::Ballot { time, tag } = self.promised.unwrap_or_default();
        Ballot { time, tag }
    }
}

impl Shadow {
    pub(super) fn record_commit(&mut self, node: usize, commit: &Commit) {
        let replica = &mut self.replicas[node];
        if replica.disk.as_ref().unwrap().has_unsynced_log_writes() {
            fail("durable commit", node, format_args!("committed before its WAL was synced"));
        }
        replica.unpublished.push_back(commit.clone());
    }

    pub(super) fn apply_oldest_commit(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        let Some(commit) = replica.unpublished.pop_front() else {
            fail("durable commit", node, format_args!("published a group before its sync"));
        };
        if commit.ballot_floor < replica.ballot_floor {
            fail("monotonic promises", node, format_args!("lowered its ballot floor"));
        }
        replica.ballot_floor = commit.ballot_floor;

        let mut removed = Vec::new();
        for entry in &commit.entries {
            match entry {
                Entry::NodeMetadata { name, value } if name == VOTES_ENTRY => {
                    self.store_vote(node, value);
                }
                Entry::NodeMetadata { .. } => {}
                Entry::Record { space: Namespace::Records, key: stored_key, value } => {
                    let key = record::parse_consistent_key(stored_key).unwrap();
                    match Version::from_entry(stored_key, value) {
                        Some(version) => self.store_record(node, &key, version),
                        None => {
                            removed.extend(self.remove_record(node, &key).map(|old| (key, old)))
                        }
                    }
                }
                Entry::Record { space: Namespace::Hints, key: hint_key, value } => {
                    let (target, stored_key) = hint_key.split_at(size_of::<Uid>());
                    let key = record::parse_consistent_key(stored_key).unwrap();
                    let target = Uid::from_slice(target).unwrap();
                    self.store_hint(node, target, &key, Version::from_entry(hint_key, value));
                }
            }
        }

        // Screening removes a record and writes back its valid part, so only the final state counts.
        for (key, old) in removed {
            self.check_record_removal(node, &key, &old);
        }
    }

    fn store_vote(&mut self, node: usize, entry: &[u8]) {
        let new = StoredVote::decode(entry).unwrap();
        let old = self.replicas[node].vote.replace(new.clone());
        if old.is_some_and(|old| old.parent == new.parent && old.ballot() > new.ballot()) {
            fail("monotonic votes", node, format_args!("went back to an earlier layout vote"));
        }
    }

    fn store_record(&mut self, node: usize, key: &Key, mut new: Version) {
        let epoch = self.find_replica_set_epoch(node, key);
        let is_replica = self.is_replica(node, key);
        let state = self.keys.entry(key.clone()).or_default();
        state.has_had_value |= new.is_live(0);
        state.records_by_epoch.insert((node, epoch), new.clone());
        if is_replica {
            state.records_as_replica.insert(node, new.clone());
        }
        let Some(old) = state.records.remove(&node) else {
            state.records.insert(node, new);
            return;
        };
        new.promised = new.promised.or(old.promised);
        state.records.insert(node, new.clone());
        // A repair cannot restore a write whose only copy is unreadable.
        let is_rebuilt =
            self.replicas[node].has_had_read_errors && !new.includes(&old, &state.retired);
        if old.is_partial || new.is_partial || is_rebuilt {
            state.former.push((node, old));
            if !new.is_partial && !self.replicas[node].is_recovering {
                // A repaired record counts toward read quorums again.
                self.check_voted_copy(node, key, &new);
            }
            return;
        }

        let retired = old.find_retired_actors(&new);
        if retired.len() > RETIREMENT_THRESHOLD / 2 {
            Milestone::ActorsRetired.reach();
        }
        state.retired.extend(retired);
        if !new.includes(&old, &state.retired) {
            fail(
                "monotonic records",
                node,
                format_args!("went from {old:?} to {new:?} for {key:?}"),
            );
        }
        if key.keyspace().is_linearizable() && new.highest_ballot() < old.highest_ballot() {
            fail("monotonic promises", node, format_args!("forgot a promise for {key:?}"));
        }
    }

    /// Returns the epoch of the layout that introduced the newest replica set that a node knows for `key`.
    fn find_replica_set_epoch(&self, node: usize, key: &Key) -> u64 {
        let Some(view) = self.view_of(node) else { return 0 };
        let newest = view.history.configs(key.keyspace(), key.token()).pop();
        let Some(origin) = newest.map(|config| config.origin) else { return 0 };
        view.history.layouts().iter().find(|layout| layout.id() == origin).unwrap().depth()
    }

    fn remove_record(&mut self, node: usize, key: &Key) -> Option<Version> {
        let state = self.keys.get_mut(key)?;
        let old = state.records.remove(&node)?;
        state.former.push((node, old.clone()));

        let is_forgotten = old.highest_ballot().time > self.replicas[node].ballot_floor;
        if key.keyspace().is_linearizable() && is_forgotten && !old.is_partial {
            fail(
                "monotonic promises",
                node,
                format_args!("removed {key:?} above its ballot floor"),
            );
        }
        Some(old)
    }

    fn store_hint(&mut self, node: usize, target: Uid, key: &Key, new: Option<Version>) {
        let state = self.keys.entry(key.clone()).or_default();
        state.has_had_value |= new.as_ref().is_some_and(|hint| hint.is_live(0));
        let is_removal = new.is_none();
        let old = match new {
            Some(new) => state.hints.insert((node, target), new),
            None => state.hints.remove(&(node, target)),
        };
        let Some(old) = old else { return };
        state.former.push((node, old.clone()));
        if is_removal {
            self.check_hint_removal(node, target, key, &old);
        }
    }

    /// Checks that a node starts with everything that it had committed, and adds what else it has. That
    /// can be a commit group whose sync failed, or the contents of a restored snapshot.
    pub(super) fn check_recovery(&mut self, node: usize, daemon: &Arc<Node>) {
        self.replicas[node].unpublished.clear();
        self.replicas[node].uid = Some(daemon.uid);
        self.replicas[node].node = Some(Arc::clone(daemon));
        let store = &daemon.store;

        let vote = store.node_metadata(VOTES_ENTRY).unwrap().map(Bytes::from);
        if vote.is_none() && self.replicas[node].vote.is_some() {
            fail("monotonic votes", node, format_args!("lost its layout vote in a restart"));
        }
        vote.inspect(|entry| self.store_vote(node, entry));

        let targets = store.hint_targets().unwrap();
        for key in Vec::from_iter(self.keys.keys().cloned()) {
            // A record that was unreadable before the restart is still reported as corrupt.
            let stored = store.read(&key).unwrap_or_else(|_| Some(Object::corrupt()));
            match stored {
                Some(object) => self.store_record(node, &key, Version::from_object(&object)),
                None => {
                    let state = self.keys.get_mut(&key).unwrap();
                    if let Some(old) = state.records.remove(&node) {
                        // Only a removal in the last commit group can explain this.
                        state.former.push((node, old.clone()));
                        self.check_record_removal(node, &key, &old);
                    }
                }
            }

            let known = self.keys[&key].hints.keys().filter(|(holder, _)| *holder == node);
            let known = Vec::from_iter(known.map(|(_, target)| *target));
            for &target in targets.iter().chain(&known) {
                let hint = store.read_hint(target, &key).unwrap_or_default();
                self.store_hint(node, target, &key, hint.as_ref().map(Version::from_object));
            }
        }
    }

    /// Checks that a Paxos promise or acceptance is durable when it is granted, and that the proposer
    /// knows every replica set that the acceptor does.
    pub(super) fn check_paxos_vote(&mut self, node: usize, vote: &PaxosVote) {
        let PaxosVote { key, ballot, layout, reported } = vote;
        let view = self.view_of(node).unwrap();
        let known = view.history.layouts().iter().find(|known| known.id() == *layout);
        if known.is_none_or(|known| known.depth() < self.find_replica_set_epoch(node, key)) {
            fail("fenced writes", node, format_args!("voted on {key:?} under an outdated layout"));
        }

        let record = self.keys.get(key).and_then(|state| state.records.get(&node));
        let durable = match (record, reported) {
            (Some(record), _) if record.is_partial => *ballot,
            (Some(record), Some(_)) => record.highest_ballot(),
            (Some(record), None) => record.accepted_ballot(),
            (None, _) => Ballot::default(),
        };
        if durable < *ballot && self.replicas[node].ballot_floor < ballot.time {
            fail(
                "durable votes",
                node,
                format_args!("voted on {key:?} before committing the vote"),
            );
        }
        if let Some(reported) = reported {
            self.check_voted_copy(node, key, &Version::from_object(reported));
        }
    }

    pub(super) fn check_layout_vote(&self, node: usize, vote: &LayoutVote) {
        let is_durable = self.replicas[node].vote.as_ref().is_some_and(|stored| {
            stored.parent == vote.parent.to_bytes() && stored.ballot() >= vote.ballot
        });
        if !is_durable {
            fail(
                "durable votes",
                node,
                format_args!("voted on a layout before committing the vote"),
            );
        }
    }
}
