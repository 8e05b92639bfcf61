//! Creates a child layout by applying changes.

use super::OutageChange;
use super::keyspace::DroppedKeyspace;
use super::settings::Settings;
use super::tables::Replanning;
use super::{
    KEYSPACES_MAX, KEYSPACES_MERGED_MAX, Keyspace, Layout, LayoutError, MEMBERS_MAX,
    NOTE_BYTES_MAX, REGIONS_MAX, REMOVED_MAX, RedisOptions, RemovedNode,
};
use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::member::Member;
use crate::placement::region::TableKey;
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
    /// Plans the other changes around nodes that are down.
    Avoid(BTreeSet<Uid>),
    /// Changes the state of automatic re-replication.
    Outage(OutageChange),
    /// Makes the layout the start of the chain. See [`Layout::is_ordered`].
    StartChain,
    /// Records that a provisional change has been applied or cancelled.
    Resolve(LayoutId),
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
        let mut replanning = Replanning { rebalances: base.is_some(), ..Replanning::default() };
        let mut members = child.take_members();
        for change in changes {
            replanning.rebalances |= child.apply_change(change, &mut members, &mut replanning)?;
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
        child.plan_tables_from(from, base, &replanning)?;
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
        replanning: &mut Replanning,
    ) -> Result<bool, LayoutError> {
        match change {
            Change::Add(member) => self.upsert_member(members, member.clone()),
            Change::Remove { uid, lost } => self.remove_member(members, *uid, *lost)?,
            Change::Replace { uid, with, lost } => {
                self.remove_member(members, *uid, *lost)?;
                self.upsert_member(members, with.clone());
                replanning.replacements.insert(*uid, with.uid);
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
            Change::Avoid(down) => {
                replanning.down.extend(down);
                return Ok(false);
            }
            Change::Outage(change) => return Ok(self.outages.apply(*change)),
            Change::StartChain => {
                self.chain.is_ordered = true;
                return Ok(false);
            }
            Change::Resolve(id) => {
                self.chain.record_resolution(*id, self.depth);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Moves the members into a map, so that each change takes logarithmic time.
    pub(super) fn take_members(&mut self) -> MemberMap {
        self.members.drain(..).map(|member| (member.uid, member)).collect()
    }

    pub(super) fn upsert_member(&mut self, members: &mut MemberMap, member: Member) {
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
        // Once records are trimmed, an absent node may still store a forgotten keyspace of this name.
        let may_be_forgotten = self.is_ordered()
            && self.dropped.len() >= KEYSPACES_MERGED_MAX
            && keyspace.original_name.is_none();
        let first = if may_be_forgotten { self.depth as u32 } else { 0 };
        let generation = before.map(|it| it.generation.saturating_add(1)).max().unwrap_or(first);
        let keyspace = Keyspace { stamp: self.depth, generation, ..keyspace };
        if let Some(other) = self.keyspaces.get(&keyspace.id()) {
            let (name, other) = (keyspace.name, other.name.clone());
            return Err(LayoutError::KeyspaceIdClash { name, other });
        }
        // A provisional keyspace may already contain data, so the ordinary limit must not reject it.
        let allowed =
            if keyspace.original_name.is_some() { KEYSPACES_MERGED_MAX } else { KEYSPACES_MAX };
        let found = self.keyspaces.len() + 1;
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
    pub(super) fn trim_removal_records(&mut self) {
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
}
