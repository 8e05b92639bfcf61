//! Merges concurrent layouts, which the nodes of a cluster from below protocol level 10 may have stored.

use super::keyspace::DroppedKeyspace;
use super::settings::Settings;
use super::tables::Replanning;
use super::{ConflictPolicy, Keyspace, Layout, LayoutError, RemovedNode, STAMP_FIRST};
use crate::id::{KeyspaceId, Uid};
use crate::placement::member::Member;
use crate::placement::region::{DEFAULT_REGION, RegionId};
use std::collections::{BTreeMap, BTreeSet};

impl Layout {
    /// Merges concurrent layouts (heads) of one cluster. The merge is deterministic: the same heads
    /// produce the same bytes on every node.
    ///
    /// For each node and keyspace, the entry with the highest stamp wins. If the stamps are equal,
    /// a removal wins, and any remaining tie is broken by comparing the encodings. The partition
    /// tables are derived from the tables of the deepest head.
    ///
    /// All changes are preserved unless they conflict. If a region has fewer nodes than a keyspace
    /// has replicas there, the number of replicas is reduced.
    ///
    /// # Errors
    ///
    /// Fails if the heads belong to different clusters or the result exceeds the limits of a
    /// layout.
    pub fn merge(heads: &[&Self]) -> Result<Self, LayoutError> {
        let base = heads.iter().max_by_key(|head| (head.depth, head.id));
        let base = *base.expect("a merge should have at least one head");
        if let Some(other) = heads.iter().find(|head| head.cluster_name != base.cluster_name) {
            let (ours, theirs) = (base.cluster_name.clone(), other.cluster_name.clone());
            return Err(LayoutError::ClusterDiffers { ours, theirs });
        }
        let mut child = base.clone();
        child.parents = heads.iter().map(|head| head.id).collect();
        child.parents.sort_unstable();
        child.depth += 1;
        child.note = Vec::new();
        child.spread = heads
            .iter()
            .map(|head| head.spread)
            .max_by_key(|(spread, at)| (*at, *spread))
            .expect("a merge should have at least one head");
        child.partition_bits = heads
            .iter()
            .map(|head| head.partition_bits)
            .max()
            .expect("a merge should have at least one head");
        child.settings = heads.iter().map(|it| it.settings).fold(base.settings, Settings::merge);
        heads.iter().for_each(|head| child.chain.merge(&head.chain));
        child.merge_members(heads);
        child.keep_needed_regions(heads);
        child.merge_default_region_name(heads);
        child.merge_keyspaces(heads);
        child.merge_redis_databases(heads);
        child.trim_removal_records();
        child.plan_tables_from(&base.members, &base.tables, &Replanning::all())?;
        child.finalize()
    }

    /// Cancels the graceful removal of nodes if it would leave a keyspace without any of its regions.
    /// The keyspace's data would otherwise have to move to a region that the keyspace does not name.
    fn keep_needed_regions(&mut self, heads: &[&Self]) {
        let mut heads = heads.to_vec();
        heads.sort_by_key(|head| head.id);
        let left: BTreeSet<RegionId> = self.members.iter().map(|it| it.region.clone()).collect();
        let is_outdated = |keyspace: &Keyspace| {
            heads.iter().any(|other| {
                let id = keyspace.id();
                other.keyspaces.get(&id).is_some_and(|it| it.stamp > keyspace.stamp)
                    || other.dropped.get(&id).is_some_and(|it| it.stamp >= keyspace.stamp)
            })
        };
        let mut members = self.take_members();
        for head in &heads {
            let is_stranded = |it: &&Keyspace| !left.iter().any(|region| it.is_in_region(region));
            for keyspace in
                head.keyspaces.values().filter(is_stranded).filter(|it| !is_outdated(it))
            {
                for member in head.members.iter().filter(|it| keyspace.is_in_region(&it.region)) {
                    if self.removed.get(&member.uid).is_some_and(|removed| !removed.lost) {
                        self.upsert_member(&mut members, member.clone());
                    }
                }
            }
        }
        self.members = members.into_values().collect();
        self.resolve_member_conflicts();
    }

    /// Keeps the newest name of the default region, unless another region took that name.
    fn merge_default_region_name(&mut self, heads: &[&Self]) {
        let names = heads.iter().filter_map(|head| head.default_region.clone());
        self.default_region = names.max_by_key(|(name, stamp)| (*stamp, name.clone()));
        if let Some((name, stamp)) = &mut self.default_region
            && self.members.iter().any(|it| !it.region.is_default() && it.region.as_str() == name)
        {
            (*name, *stamp) = (DEFAULT_REGION.into(), self.depth);
        }
    }

    fn merge_members(&mut self, heads: &[&Self]) {
        /// The sort key for choosing among the concurrent layouts' entries for one node. The entry
        /// with the greatest key wins.
        type Precedence = (u64, bool, Vec<u8>);
        let mut newest: BTreeMap<Uid, (Precedence, Result<Member, RemovedNode>)> = BTreeMap::new();
        for head in heads {
            let present = head.members.iter().map(|member| {
                let precedence = (head.stamp_of(member.uid), false, member.to_bytes());
                (member.uid, (precedence, Ok(member.clone())))
            });
            let gone = head.removed.iter().map(|(uid, removed)| {
                let precedence = (removed.stamp, true, vec![removed.lost.into()]);
                (*uid, (precedence, Err(removed.clone())))
            });
            for (uid, entry) in present.chain(gone) {
                match newest.get(&uid) {
                    Some(known) if known.0 >= entry.0 => {}
                    _ => drop(newest.insert(uid, entry)),
                }
            }
        }
        (self.members, self.stamps, self.removed) = Default::default();
        for (uid, ((stamp, ..), entry)) in newest {
            match entry {
                Ok(member) => {
                    self.members.push(member);
                    if stamp != STAMP_FIRST {
                        self.stamps.insert(uid, stamp);
                    }
                }
                Err(removed) => drop(self.removed.insert(uid, removed)),
            }
        }
        self.resolve_member_conflicts();
    }

    /// Resolves duplicate names and addresses among nodes that were added concurrently. The older
    /// node keeps the name or address. The newer node is renamed if its name conflicts, or removed
    /// as dead if its address conflicts.
    fn resolve_member_conflicts(&mut self) {
        let mut order: Vec<(u64, Uid)> =
            self.members.iter().map(|member| (self.stamp_of(member.uid), member.uid)).collect();
        order.sort_unstable();
        let (mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        let mut members = self.take_members();
        for (stamp, uid) in order {
            let mut member = members.remove(&uid).expect("each member should be visited once");
            if !addresses.insert(member.address.clone()) {
                self.stamps.remove(&uid);
                self.removed.insert(uid, RemovedNode { name: member.name, stamp, lost: true });
                continue;
            }
            if !names.insert(member.name.clone()) {
                member.name = uid.to_string(); // the UID is unique and has 32 hex digits
                names.insert(member.name.clone());
            }
            self.members.push(member);
        }
        self.members.sort_unstable_by_key(|member| member.uid);
    }

    fn merge_keyspaces(&mut self, heads: &[&Self]) {
        type Precedence = (u64, bool, Vec<u8>);
        // If a keyspace was created on both sides and one made it last-write-wins, that setting
        // wins, because ranked values supersede unranked ones.
        let lww = heads.iter().flat_map(|head| &head.keyspaces);
        let lww = lww.filter(|(_, it)| it.conflicts == ConflictPolicy::LastWriteWins);
        let lww: BTreeSet<KeyspaceId> = lww.map(|(id, _)| *id).collect();
        // Keep the larger maximum TTL, because values with that TTL may already exist.
        let longest = |id: &KeyspaceId| {
            let limits =
                heads.iter().filter_map(|head| head.keyspaces.get(id)).map(|it| it.ttl_max_ms);
            limits.reduce(|one, other| if one.min(other) == 0 { 0 } else { one.max(other) })
        };
        let mut newest: BTreeMap<KeyspaceId, (Precedence, Result<Keyspace, DroppedKeyspace>)> =
            BTreeMap::new();
        for head in heads {
            let present = head.keyspaces.iter().map(|(id, keyspace)| {
                (*id, ((keyspace.stamp, false, keyspace.to_bytes()), Ok(keyspace.clone())))
            });
            let gone = head
                .dropped
                .iter()
                .map(|(id, it)| (*id, ((it.stamp, true, Vec::new()), Err(it.clone()))));
            for (id, entry) in present.chain(gone) {
                match newest.get(&id) {
                    Some(known) if known.0 >= entry.0 => {}
                    _ => drop(newest.insert(id, entry)),
                }
            }
        }
        (self.keyspaces, self.dropped) = Default::default();
        let sizes = self.region_capacities();
        for (id, (_, entry)) in newest {
            match entry {
                Ok(mut keyspace) => {
                    if lww.contains(&id) {
                        keyspace.conflicts = ConflictPolicy::LastWriteWins;
                    }
                    keyspace.ttl_max_ms = longest(&id).unwrap_or(keyspace.ttl_max_ms);
                    keyspace.fit_to_regions(&sizes);
                    if keyspace.is_linearizable() {
                        (keyspace.r, keyspace.w) = (keyspace.n / 2 + 1, keyspace.n / 2 + 1);
                    }
                    self.keyspaces.insert(id, keyspace);
                }
                Err(dropped) => drop(self.dropped.insert(id, dropped)),
            }
        }
        self.resolve_keyspace_conflicts();
    }

    /// Resolves duplicate keyspace names after concurrent layouts are merged.
    ///
    /// If one layout modified a keyspace while another layout dropped and recreated it, the
    /// recreated keyspace is kept and the modified one is dropped.
    ///
    /// Two layouts may also each create a keyspace with the same name but a different ID, for
    /// example if only one of the keyspaces uses key groups. In that case, the keyspace with the
    /// lower stamp keeps the name, and the other is renamed to its ID in hexadecimal.
    fn resolve_keyspace_conflicts(&mut self) {
        let mut newest: BTreeMap<String, u32> = BTreeMap::new();
        for keyspace in self.keyspaces.values() {
            let newest = newest.entry(keyspace.name.clone()).or_default();
            *newest = keyspace.generation.max(*newest);
        }
        let is_old = |it: &Keyspace| it.generation < newest[&it.name];
        let old: Vec<KeyspaceId> =
            self.keyspaces.iter().filter(|(_, it)| is_old(it)).map(|(id, _)| *id).collect();
        for id in old {
            let keyspace =
                self.keyspaces.remove(&id).expect("the keyspace ID should come from this map");
            let stamp = keyspace.stamp;
            self.dropped.insert(id, DroppedKeyspace::new(keyspace, stamp));
        }
        let mut order: Vec<(u64, KeyspaceId)> =
            self.keyspaces.iter().map(|(id, it)| (it.stamp, *id)).collect();
        order.sort_unstable();
        let mut names = BTreeSet::new();
        for (_, id) in order {
            let keyspace = self.keyspaces.get_mut(&id).expect("the keyspace should still exist");
            if !names.insert(keyspace.name.clone()) {
                let name = std::mem::replace(&mut keyspace.name, format!("{:016x}", id.0));
                keyspace.original_name.get_or_insert(name);
            }
        }
    }
}
