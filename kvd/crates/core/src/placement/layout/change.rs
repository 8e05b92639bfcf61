//! Creates child layouts, either by applying an operator's changes or by merging concurrent
//! layouts.

use super::keyspace::DroppedKeyspace;
use super::settings::Settings;
use super::{
    ConflictPolicy, KEYSPACES_MAX, KEYSPACES_MERGED_MAX, Keyspace, Layout, LayoutError,
    MEMBERS_MAX, N_MAX, NOTE_BYTES_MAX, REGIONS_MAX, REMOVED_MAX, RedisOptions, RemovedNode,
    STAMP_FIRST,
};
use crate::id::{KeyspaceId, Uid};
use crate::placement::member::Member;
use crate::placement::region::{DEFAULT_REGION, RegionId, TableKey};
use crate::placement::table::Table;
use std::collections::{BTreeMap, BTreeSet};

/// The members of a layout while it is being changed, by UID.
type MemberMap = BTreeMap<Uid, Member>;

/// A change that is applied to a layout to create a child layout.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Adds a node.
    Add(Member),
    /// Removes a node.
    Remove {
        /// The node to remove.
        uid: Uid,
        /// Whether the node is dead, and therefore cannot hand off its data.
        lost: bool,
    },
    /// Replaces a node with a new one that takes over the same partitions.
    Replace {
        /// The node to remove.
        uid: Uid,
        /// The node to add.
        with: Member,
        /// Whether the removed node is dead.
        lost: bool,
    },
    /// Changes a member's name, address, zone or weight.
    Set(Member),
    /// Creates a keyspace.
    CreateKeyspace(Keyspace),
    /// Changes a keyspace's N, R, W, mode or limits.
    SetKeyspace(Keyspace),
    /// Drops a keyspace.
    DropKeyspace(KeyspaceId),
    /// Replaces a keyspace with its next generation, which has the same settings and no data.
    TruncateKeyspace(Keyspace),
    /// Maps a Redis database number to the named keyspace, or removes the mapping.
    MapRedisDatabase(u8, Option<(String, RedisOptions)>),
    /// Sets the number of zones that a partition's replicas must span.
    Spread(u8),
    /// Limits the number of fallbacks per region that may store hints for a partition, or removes
    /// the limit.
    FallbacksMax(Option<u8>),
    /// Sets the largest number of members for which the cluster is a full mesh.
    FullMeshMax(u16),
    /// Renames the default region.
    RenameDefaultRegion(String),
    /// Recomputes the partition assignments without changing any members or keyspaces.
    Rebalance,
}

impl Layout {
    /// Creates a child layout by applying `changes` in order.
    ///
    /// The new partition tables are derived from the tables in `base`, or from the parent's tables
    /// if `base` is `None`. Existing assignments are kept unless balancing requires a move. The
    /// tables in `base` refer to nodes by index into the member list in `base`, which must be
    /// ordered by UID.
    ///
    /// # Errors
    ///
    /// Fails if the resulting layout has too few nodes for a replication factor, a duplicate name
    /// or an invalid field.
    pub fn with_changes(
        &self,
        changes: &[Change],
        note: Vec<u8>,
        base: Option<(&[Member], &BTreeMap<TableKey, Table>)>,
    ) -> Result<Self, LayoutError> {
        if note.len() > NOTE_BYTES_MAX {
            return Err(LayoutError::Note { found: note.len() });
        }
        let mut child = self.clone();
        (child.parents, child.note) = (vec![self.id], note);
        child.depth += 1;
        let (mut replacements, mut replans) = (BTreeMap::new(), base.is_some());
        let mut members = child.take_members();
        for change in changes {
            replans |= child.apply_change(change, &mut members, &mut replacements)?;
        }
        child.members = members.into_values().collect();
        // A transition reads the records of all active layouts, so only older ones may be trimmed.
        let found = child.removed.values().filter(|it| it.stamp == child.depth).count();
        let allowed = child.removal_records_max();
        if found > allowed {
            return Err(LayoutError::TooManyRemovals { found, allowed });
        }
        child.trim_removal_records();
        // A merge may exceed the limit, but a change must not add to the excess.
        let found = child.regions().len();
        if found > REGIONS_MAX.max(self.regions().len()) {
            return Err(LayoutError::TooManyRegions { found });
        }
        let (from, base) = base.unwrap_or((&self.members, &self.tables));
        child.plan_tables_from(from, base, &replacements, replans)?;
        child.finalize()
    }

    /// Creates the layout of a separate cluster that runs on copies of this cluster's disks. Only the
    /// cluster name and the members' addresses differ. `addresses` is keyed by member name.
    ///
    /// # Errors
    ///
    /// Fails if the name or an address is invalid, or if two members share an address.
    pub fn fork(
        &self,
        name: &str,
        addresses: &BTreeMap<String, String>,
    ) -> Result<Self, LayoutError> {
        let mut child = self.with_changes(&[], Vec::new(), None)?;
        name.clone_into(&mut child.cluster_name);
        for member in &mut child.members {
            member.address = addresses.get(&member.name).cloned().unwrap_or_default();
        }
        child.finalize()
    }

    /// Applies one layout change and returns whether the partition tables must be recomputed.
    fn apply_change(
        &mut self,
        change: &Change,
        members: &mut MemberMap,
        replacements: &mut BTreeMap<Uid, Uid>,
    ) -> Result<bool, LayoutError> {
        match change {
            Change::Add(member) => self.upsert_member(members, member.clone()),
            Change::Remove { uid, lost } => self.remove_member(members, *uid, *lost)?,
            Change::Replace { uid, with, lost } => {
                self.remove_member(members, *uid, *lost)?;
                self.upsert_member(members, with.clone());
                replacements.insert(*uid, with.uid);
            }
            Change::Set(member) => {
                let before = members.get(&member.uid);
                let before = before.ok_or(LayoutError::NoSuchMember { uid: member.uid })?;
                let replans = (before.weight, &before.zone) != (member.weight, &member.zone);
                self.upsert_member(members, member.clone());
                return Ok(replans);
            }
            Change::CreateKeyspace(keyspace) => {
                self.create_keyspace(keyspace.clone())?;
                return Ok(false);
            }
            Change::SetKeyspace(keyspace) => {
                let stamp = self.depth;
                if !self.keyspaces.contains_key(&keyspace.id()) {
                    return Err(LayoutError::NoSuchKeyspace { name: keyspace.name.clone() });
                }
                self.keyspaces.insert(keyspace.id(), Keyspace { stamp, ..keyspace.clone() });
                return Ok(false);
            }
            Change::DropKeyspace(id) => {
                if let Some(keyspace) = self.keyspaces.remove(id) {
                    self.dropped.insert(*id, DroppedKeyspace::new(keyspace, self.depth));
                }
                self.unmap_redis_keyspace(*id);
                return Ok(false);
            }
            Change::TruncateKeyspace(keyspace) => {
                let name = || LayoutError::NoSuchKeyspace { name: keyspace.name.clone() };
                let old = self.keyspaces.remove(&keyspace.id()).ok_or_else(name)?;
                self.dropped.insert(old.id(), DroppedKeyspace::new(old.clone(), self.depth));
                self.create_keyspace(old)?;
                self.follow_keyspace_generations();
                return Ok(false);
            }
            Change::MapRedisDatabase(number, target) => {
                self.map_redis_database(*number, target.as_ref())?;
                return Ok(false);
            }
            Change::Spread(spread) => self.spread = (*spread, self.depth),
            Change::FallbacksMax(max) => {
                self.settings.fallbacks_max = (*max, self.depth);
                return Ok(false);
            }
            Change::FullMeshMax(max) => {
                self.settings.full_mesh_max = (*max, self.depth);
                return Ok(false);
            }
            Change::RenameDefaultRegion(name) => {
                self.default_region = Some((name.clone(), self.depth));
                return Ok(false);
            }
            Change::Rebalance => {}
        }
        Ok(true)
    }

    /// Moves the members into a map, so that each change takes logarithmic time.
    fn take_members(&mut self) -> MemberMap {
        self.members.drain(..).map(|member| (member.uid, member)).collect()
    }

    fn upsert_member(&mut self, members: &mut MemberMap, member: Member) {
        let uid = member.uid;
        members.insert(uid, member);
        self.removed.remove(&uid);
        self.stamps.insert(uid, self.depth);
    }

    fn remove_member(
        &mut self,
        members: &mut MemberMap,
        uid: Uid,
        lost: bool,
    ) -> Result<(), LayoutError> {
        let stamp = self.depth;
        if let Some(member) = members.remove(&uid) {
            self.stamps.remove(&uid);
            self.removed.insert(uid, RemovedNode { name: member.name, stamp, lost });
            return Ok(());
        }
        // The node was leaving gracefully and died before it finished.
        match self.removed.get_mut(&uid) {
            Some(removed) if lost => (removed.stamp, removed.lost) = (stamp, true),
            _ => return Err(LayoutError::NoSuchMember { uid }),
        }
        Ok(())
    }

    fn create_keyspace(&mut self, keyspace: Keyspace) -> Result<(), LayoutError> {
        if self.keyspace(&keyspace.name).is_some() {
            return Err(LayoutError::KeyspaceExists { name: keyspace.name });
        }
        let before = self.dropped.values().filter(|it| it.name == keyspace.name_at_creation());
        let generation = before.map(|it| it.generation.saturating_add(1)).max().unwrap_or(0);
        let keyspace = Keyspace { stamp: self.depth, generation, ..keyspace };
        if let Some(other) = self.keyspaces.get(&keyspace.id()) {
            let (name, other) = (keyspace.name, other.name.clone());
            return Err(LayoutError::KeyspaceIdClash { name, other });
        }
        let (found, allowed) = (self.keyspaces.len() + 1, KEYSPACES_MAX);
        if found > allowed {
            return Err(LayoutError::TooManyKeyspaces { found, allowed });
        }
        self.keyspaces.insert(keyspace.id(), keyspace);
        Ok(())
    }

    /// Returns the number of removed nodes that the layout may record. A lost region may have more
    /// than [`REMOVED_MAX`] nodes. A changed setting proves that no member runs a release that
    /// would trim the records, and so compute a different merge.
    fn removal_records_max(&self) -> usize {
        if self.settings == Settings::INITIAL { REMOVED_MAX } else { MEMBERS_MAX }
    }

    /// Drops the oldest records of removed nodes and dropped keyspaces if there are more than the
    /// maximum number.
    fn trim_removal_records(&mut self) {
        let allowed = self.removal_records_max();
        let mut by_age = Vec::from_iter(self.removed.iter().map(|(uid, it)| (it.stamp, *uid)));
        by_age.sort_unstable();
        for (_, uid) in &by_age[..by_age.len().saturating_sub(allowed)] {
            self.removed.remove(uid);
        }
        while self.dropped.len() > KEYSPACES_MERGED_MAX {
            let oldest = self.dropped.iter().min_by_key(|(id, it)| (it.stamp, **id));
            let oldest = *oldest.expect("the dropped keyspaces should not be empty").0;
            self.dropped.remove(&oldest);
        }
    }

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
        child.merge_members(heads);
        child.keep_needed_regions(heads);
        child.merge_default_region_name(heads);
        child.merge_keyspaces(heads);
        child.merge_redis_databases(heads);
        child.trim_removal_records();
        child.plan_tables_from(&base.members, &base.tables, &BTreeMap::new(), true)?;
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
        let sizes = self.regions().into_iter();
        let sizes: BTreeMap<RegionId, u8> =
            sizes.map(|(region, size)| (region.clone(), size.min(N_MAX.into()) as u8)).collect();
        for (id, (_, entry)) in newest {
            match entry {
                Ok(mut keyspace) => {
                    if lww.contains(&id) {
                        keyspace.conflicts = ConflictPolicy::LastWriteWins;
                    }
                    keyspace.ttl_max_ms = longest(&id).unwrap_or(keyspace.ttl_max_ms);
                    fit_to_regions(&mut keyspace, &sizes);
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

/// Reduces a keyspace's replicas and quorums to what the regions can hold. `sizes` is the number of
/// replicas that each region can hold. If all of the keyspace's regions were removed as dead, it
/// moves to another region.
fn fit_to_regions(keyspace: &mut Keyspace, sizes: &BTreeMap<RegionId, u8>) {
    let fit = |(region, n): (&RegionId, u8)| Some((region.clone(), n.min(*sizes.get(region)?)));
    let mut counts: Vec<(RegionId, u8)> = keyspace.region_counts().filter_map(fit).collect();
    if counts.is_empty() {
        let region = sizes.keys().next();
        counts.extend(region.and_then(|region| fit((region, keyspace.quorum_n()))));
    }
    keyspace.set_regions(counts, keyspace.is_global);
    let n = keyspace.quorum_n();
    (keyspace.r, keyspace.w) = (keyspace.r.min(n), keyspace.w.min(n));
}
