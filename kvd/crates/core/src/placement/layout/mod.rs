//! Defines the layout, a replicated document that records the cluster's members, its keyspaces, and
//! which nodes store each partition.
//!
//! A layout is immutable. A change creates a child layout, which references its parents and has a
//! depth one greater than theirs. A layout's ID is a hash of its encoding, so equal IDs mean equal
//! layouts.
//!
//! The members choose each layout's child by consensus ([`crate::paxos::layouts`]).
//! [`super::history`] tracks which older layouts remain active during rebalancing.

mod chain;
mod change;
mod check;
mod delta;
mod encoding;
mod error;
mod keyspace;
mod legacy;
mod limits;
mod name;
mod outages;
mod provisional;
mod redis;
mod replication;
#[doc(hidden)]
pub mod samples;
mod settings;
mod tables;
#[cfg(test)]
mod tests;

pub use crate::placement::member::{Member, WEIGHT_MAX};
pub use crate::placement::region::{RegionCounts, RegionId, TableKey};
pub use crate::placement::table::Table;
pub use change::Change;
pub use error::LayoutError;
pub use keyspace::{ConflictPolicy, Keyspace, Mode, Quota};
pub use limits::{
    ADDRESS_BYTES_MAX, DEFAULT_KEYSPACE, FALLBACKS_MAX, FULL_MESH_DEFAULT, FULL_MESH_MAX,
    FULL_MESH_MIN, KEYSPACES_MAX, KEYSPACES_MERGED_MAX, MEMBERS_MAX, N_MAX, NAME_BYTES_MAX,
    NOTE_BYTES_MAX, PARENTS_MAX, PARTITION_BITS, PARTITION_BITS_MAX, REGIONS_MAX, REMOVED_MAX,
    REPLICAS_MAX, VALUE_BYTES_MAX,
};
pub use name::is_valid_name;
pub use outages::{NodeOutage, OutageChange};
pub use provisional::ProvisionalChange;
pub use redis::RedisOptions;
pub use replication::{DEFAULT_N, NOrigin};
pub use settings::{validate_fallbacks_max, validate_full_mesh_max};

use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::planner::{self, Share};
use crate::placement::region::DEFAULT_REGION;
use chain::Chain;
use keyspace::DroppedKeyspace;
use outages::Outages;
use proto_base::token::Token;
use redis::RedisEntry;
use settings::Settings;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use tables::Replanning;

/// The version stamp assigned to the members and keyspaces in a cluster's first layout.
const STAMP_FIRST: u64 = 1;

/// The zone spread setting for layouts whose encoding predates that field. It spreads replicas
/// across as many zones as possible.
const LEGACY_SPREAD: (u8, u64) = (N_MAX, STAMP_FIRST);

/// The record of a removed node. A removed node never rejoins; a host that returns joins as a new
/// node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RemovedNode {
    /// The node's name when it was removed.
    pub name: String,
    /// The depth of the layout that removed the node.
    pub stamp: u64,
    /// Whether the node was removed as dead, without handing off its data. Layout transitions do
    /// not wait for such nodes.
    pub lost: bool,
}

/// One version of the cluster's members, keyspaces and partition tables. See the module
/// documentation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    id: LayoutId,
    parents: Vec<LayoutId>,
    depth: u64,
    cluster_name: String,
    partition_bits: u32,
    /// The zone spread setting, as `(zones, stamp)`. A partition's replicas must span `zones`
    /// zones, provided that the cluster has that many. `stamp` is the depth of the layout that last
    /// changed the setting.
    spread: (u8, u64),
    /// The name given to the default region and the depth of the layout that set it, or `None` if
    /// the region was never renamed.
    default_region: Option<(String, u64)>,
    settings: Settings,
    chain: Chain,
    outages: Outages,
    /// Opaque metadata attached when the layout was created. This crate does not interpret it.
    note: Vec<u8>,
    members: Vec<Member>,
    /// The depth of the layout that last changed each member. Members that are unchanged since the
    /// first layout are omitted.
    stamps: BTreeMap<Uid, u64>,
    removed: BTreeMap<Uid, RemovedNode>,
    keyspaces: BTreeMap<KeyspaceId, Keyspace>,
    /// The keyspaces that have been dropped.
    dropped: BTreeMap<KeyspaceId, DroppedKeyspace>,
    /// The Redis databases that are or were mapped, by number.
    redis: BTreeMap<u8, RedisEntry>,
    tables: BTreeMap<TableKey, Table>,
}

impl Layout {
    /// Creates the first layout of a cluster and plans its partition table. `default_keyspace` must
    /// be named [`DEFAULT_KEYSPACE`].
    ///
    /// # Errors
    ///
    /// Fails if there are no members, two members share a UID, name or address, N exceeds the
    /// number of members, or a field is invalid.
    pub fn genesis(
        cluster_name: &str,
        mut members: Vec<Member>,
        default_keyspace: Keyspace,
    ) -> Result<Self, LayoutError> {
        members.sort_by_key(|member| member.uid);
        let keyspace = Keyspace { stamp: STAMP_FIRST, ..default_keyspace };
        let zones: BTreeSet<&String> = members.iter().map(|member| &member.zone).collect();
        let spread = zones.len().clamp(1, N_MAX.into()) as u8;
        let mut layout = Self {
            id: LayoutId(0),
            parents: Vec::new(),
            depth: 1,
            cluster_name: cluster_name.to_owned(),
            partition_bits: PARTITION_BITS,
            spread: (spread, STAMP_FIRST),
            default_region: None,
            settings: Settings::INITIAL,
            chain: Chain::default(),
            outages: Outages::default(),
            note: Vec::new(),
            members,
            stamps: BTreeMap::new(),
            removed: BTreeMap::new(),
            keyspaces: BTreeMap::from([(keyspace.id(), keyspace)]),
            dropped: BTreeMap::new(),
            redis: BTreeMap::new(),
            tables: BTreeMap::new(),
        };
        let found = layout.regions().len();
        if found > REGIONS_MAX {
            return Err(LayoutError::TooManyRegions { found });
        }
        layout.plan_tables_from(&[], &BTreeMap::new(), &Replanning::all())?;
        layout.finalize()
    }

    /// Validates the layout and computes its ID.
    fn finalize(mut self) -> Result<Self, LayoutError> {
        self.check_metadata()?;
        self.check_tables()?;
        self.id = hash_layout(&self.encode());
        Ok(self)
    }

    fn table_keys(&self) -> BTreeSet<TableKey> {
        self.keyspaces.values().map(Keyspace::table).collect()
    }

    /// Returns the depth of the layout that last changed a member.
    pub(crate) fn stamp_of(&self, uid: Uid) -> u64 {
        self.stamps.get(&uid).copied().unwrap_or(STAMP_FIRST)
    }

    /// Returns the layout's ID, which is a hash of [`Layout::encode`].
    pub fn id(&self) -> LayoutId {
        self.id
    }

    /// Returns the IDs of the parent layouts in ascending order. The first layout has no parents,
    /// and a merged layout has two or more.
    pub fn parents(&self) -> &[LayoutId] {
        &self.parents
    }

    /// Returns the layout's depth. The first layout has depth 1, and every other layout is one
    /// deeper than its deepest parent.
    pub fn depth(&self) -> u64 {
        self.depth
    }

    /// Returns the name of the cluster.
    pub fn cluster_name(&self) -> &str {
        &self.cluster_name
    }

    /// Returns the base-2 logarithm of the number of partitions.
    pub fn partition_bits(&self) -> u32 {
        self.partition_bits
    }

    /// Returns the number of partitions, Q.
    pub fn partitions(&self) -> u32 {
        1 << self.partition_bits
    }

    /// Returns the number of zones that a partition's replicas must span, provided that the cluster
    /// has that many zones.
    pub fn spread(&self) -> u8 {
        self.spread.0
    }

    /// Returns each region that has members, with the number of members.
    pub fn regions(&self) -> BTreeMap<&RegionId, usize> {
        let mut regions = BTreeMap::new();
        self.members.iter().for_each(|member| *regions.entry(&member.region).or_default() += 1);
        regions
    }

    /// Returns the number of replicas of one partition that each region can hold.
    pub fn region_capacities(&self) -> BTreeMap<RegionId, u8> {
        let sizes = self.regions().into_iter();
        sizes.map(|(region, size)| (region.clone(), size.min(N_MAX.into()) as u8)).collect()
    }

    /// Returns whether any region has been given a name.
    pub fn uses_regions(&self) -> bool {
        self.default_region.is_some() || self.members.iter().any(|it| !it.region.is_default())
    }

    /// Returns the current name of a region.
    pub fn region_name<'a>(&'a self, region: &'a RegionId) -> &'a str {
        match &self.default_region {
            Some((name, _)) if region.is_default() => name,
            _ => region.as_str(),
        }
    }

    /// Returns the region that `name` refers to. The region need not have any members.
    pub fn region_id(&self, name: &str) -> RegionId {
        let is_default = name == self.region_name(&RegionId::DEFAULT);
        RegionId::new(if is_default { DEFAULT_REGION } else { name })
    }

    /// Returns the members in `region`, ordered by UID.
    pub fn members_in(&self, region: &RegionId) -> Vec<Member> {
        self.members.iter().filter(|member| member.region == *region).cloned().collect()
    }

    /// Returns the opaque metadata that was attached when the layout was created.
    pub fn note(&self) -> &[u8] {
        &self.note
    }

    /// Returns the nodes that have been removed.
    pub fn removed(&self) -> &BTreeMap<Uid, RemovedNode> {
        &self.removed
    }

    /// Returns the IDs of the keyspaces that have been dropped.
    pub fn dropped(&self) -> impl Iterator<Item = KeyspaceId> {
        self.dropped.keys().copied()
    }

    /// Returns the IDs of the keyspaces that this layout replaced with a new generation.
    pub fn truncated(&self) -> impl Iterator<Item = KeyspaceId> {
        let dropped_here = self.dropped.iter().filter(|(_, old)| old.stamp == self.depth);
        dropped_here.map(|(id, _)| *id).filter(|id| self.has_newer_generation(*id))
    }

    /// Returns whether the keyspace `id` was dropped or truncated.
    pub fn has_dropped(&self, id: KeyspaceId) -> bool {
        self.dropped.contains_key(&id)
    }

    /// Returns whether the keyspace `id` was dropped and replaced. A concurrent change to the old
    /// keyspace cannot cancel such a drop.
    pub fn has_newer_generation(&self, id: KeyspaceId) -> bool {
        let is_replaced = |old: &DroppedKeyspace| {
            self.keyspaces.values().any(|new| new.name_at_creation() == old.name)
        };
        self.dropped.get(&id).is_some_and(is_replaced)
    }

    /// Returns whether the node was removed as dead.
    pub fn is_lost(&self, uid: Uid) -> bool {
        self.removed.get(&uid).is_some_and(|removed| removed.lost)
    }

    /// Returns all members, ordered by UID. The partition tables refer to members by their index
    /// (slot) in this list.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns all keyspaces, by ID.
    pub fn keyspaces(&self) -> &BTreeMap<KeyspaceId, Keyspace> {
        &self.keyspaces
    }

    /// Returns the partition tables, one for each distribution of replicas in use.
    pub fn tables(&self) -> &BTreeMap<TableKey, Table> {
        &self.tables
    }

    /// Returns the keyspace with the given name.
    pub fn keyspace(&self, name: &str) -> Option<&Keyspace> {
        // A short linear search is faster than hashing the name. Another name may hash to the same ID.
        let id = (self.keyspaces.len() > 32).then(|| KeyspaceId::from_name(name));
        let first = id.and_then(|id| self.keyspace_by_id(id)).filter(|it| it.name == name);
        first.or_else(|| self.keyspaces.values().find(|it| it.name == name))
    }

    /// Returns the keyspace with the given ID.
    pub fn keyspace_by_id(&self, id: KeyspaceId) -> Option<&Keyspace> {
        self.keyspaces.get(&id)
    }

    /// Returns whether member addresses are the only difference between this layout and its parent
    /// `before`.
    pub fn differs_only_by_addresses(&self, before: &Self) -> bool {
        let elsewhere = |(now, was): (&Member, &Member)| {
            *now == Member { address: now.address.clone(), ..was.clone() }
        };
        self.members.len() == before.members.len()
            && self.members.iter().zip(&before.members).all(elsewhere)
            && self.settings == before.settings
            && (&self.tables, &self.keyspaces) == (&before.tables, &before.keyspaces)
            && self.redis == before.redis
            && (&self.dropped, self.spread) == (&before.dropped, before.spread)
    }

    /// Returns whether this layout differs from `before` in nothing but the R and W of its keyspaces.
    pub fn differs_only_by_quorums(&self, before: &Self) -> bool {
        let is_unchanged = |(now, was): (&Keyspace, &Keyspace)| {
            *now == Keyspace { r: now.r, w: now.w, stamp: now.stamp, ..was.clone() }
        };
        self.keyspaces.len() == before.keyspaces.len()
            && self.keyspaces.values().zip(before.keyspaces.values()).all(is_unchanged)
            && self.settings == before.settings
            && (&self.members, &self.tables) == (&before.members, &before.tables)
            && (&self.dropped, self.spread) == (&before.dropped, before.spread)
    }

    /// Returns whether this layout differs from `before` at most in which keyspaces exist, and in
    /// their Redis mappings.
    pub fn differs_only_by_keyspace_list(&self, before: &Self) -> bool {
        let keeps_keyspace = |(id, now)| before.keyspaces.get(id).is_none_or(|was| was == now);
        let keeps_table = |(n, now)| before.tables.get(n).is_none_or(|was| was == now);
        (&self.members, self.spread) == (&before.members, before.spread)
            && self.keyspaces.iter().all(keeps_keyspace)
            && self.settings == before.settings
            && self.tables.iter().all(keeps_table)
    }

    /// Returns whether this layout has the members of `before`, and stores all of its keyspaces on the
    /// same replicas.
    pub fn keeps_data_of(&self, before: &Self) -> bool {
        let is_kept = |(id, was): (&KeyspaceId, &Keyspace)| {
            let table = was.table();
            self.keyspaces.get(id).is_some_and(|now| now.table() == table)
                && self.tables.get(&table) == before.tables.get(&table)
        };
        self.members
            .iter()
            .map(|member| member.uid)
            .eq(before.members.iter().map(|member| member.uid))
            && self.removed == before.removed
            && before.keyspaces.iter().all(is_kept)
    }

    /// Returns the other members that share at least one partition with the member `uid`.
    pub fn neighbors(&self, uid: Uid) -> BTreeSet<Uid> {
        let Some(own) = self.slot(uid) else { return BTreeSet::new() };
        let rows = self.tables.values().flat_map(|it| it.slots().chunks(it.n().into()));
        let slots = rows.filter(|row| row.contains(&own)).flatten().filter(|slot| **slot != own);
        slots.map(|slot| self.members[usize::from(*slot)].uid).collect()
    }

    /// Returns the member with the given UID.
    pub fn member(&self, uid: Uid) -> Option<&Member> {
        self.slot(uid).map(|slot| &self.members[usize::from(slot)])
    }

    /// Returns the member with the given name.
    pub fn member_named(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Returns the member's slot, which is its index in the member list. The partition tables refer
    /// to members by slot.
    pub fn slot(&self, uid: Uid) -> Option<u16> {
        let found = self.members.binary_search_by_key(&uid, |member| member.uid);
        found.ok().map(|slot| slot as u16)
    }

    /// Returns the partition that contains `token`.
    pub fn partition_of(&self, token: Token) -> u32 {
        token.partition(self.partition_bits)
    }

    /// Returns the member indexes of the replicas of `partition`. Panics if no keyspace in this
    /// layout uses `table`.
    pub fn row(&self, table: &TableKey, partition: u32) -> &[u16] {
        self.table(table).row(partition)
    }

    /// Returns the replicas of `partition`. Panics if no keyspace uses `table`.
    pub fn replicas(
        &self,
        table: &TableKey,
        partition: u32,
    ) -> impl Iterator<Item = &Member> + use<'_> {
        self.row(table, partition).iter().map(|&slot| &self.members[usize::from(slot)])
    }

    /// Returns the number of partitions assigned to each member, in member list order. Panics if no
    /// keyspace uses `table`.
    pub fn copies_by_slot(&self, table: &TableKey) -> Vec<u32> {
        let mut copies = vec![0; self.members.len()];
        for &slot in self.table(table).slots() {
            copies[usize::from(slot)] += 1;
        }
        copies
    }

    /// Returns the number of keyspaces that use each partition table.
    pub fn count_keyspaces_by_table(&self) -> BTreeMap<TableKey, u32> {
        let mut counts = BTreeMap::new();
        for keyspace in self.keyspaces.values() {
            *counts.entry(keyspace.table()).or_default() += 1;
        }
        counts
    }

    /// Returns the number of partition replicas in all keyspaces together.
    pub fn total_copies(&self) -> u64 {
        let replicas: u64 = self.keyspaces.values().map(|keyspace| u64::from(keyspace.n)).sum();
        replicas * u64::from(self.partitions())
    }

    /// Returns the number of partition replicas that each member stores in all keyspaces together,
    /// in member list order.
    pub fn total_copies_by_slot(&self) -> Vec<u32> {
        let mut copies = vec![0; self.members.len()];
        for (table, keyspaces) in self.count_keyspaces_by_table() {
            for &slot in self.table(&table).slots() {
                copies[usize::from(slot)] += keyspaces;
            }
        }
        copies
    }

    /// Returns the ideal number of partitions for each member, in member list order. The result is
    /// based on the members' regions, weights and zones. Panics if no keyspace uses `table`.
    pub fn fair_shares(&self, table: &TableKey) -> Vec<Share> {
        let mut shares = BTreeMap::new();
        for (region, columns) in table.columns() {
            let n = columns.len() as u8;
            let members = self.assignable_members(region, n);
            let fair =
                planner::compute_fair_shares(&members, n, self.partition_bits, self.spread.0);
            let fair = fair.expect("a layout should have enough members for each of its tables");
            shares.extend(members.iter().map(|member| member.uid).zip(fair));
        }
        let share =
            |member: &Member| shares.remove(&member.uid).unwrap_or(Share { num: 0, den: 1 });
        self.members.iter().map(share).collect()
    }

    fn table(&self, key: &TableKey) -> &Table {
        self.tables.get(key).expect("a layout should have a table for each keyspace")
    }
}

fn hash_layout(bytes: &[u8]) -> LayoutId {
    let hash: [u8; 32] = Sha256::digest(bytes).into();
    LayoutId::from_bytes(
        *hash.first_chunk().expect("a SHA-256 digest should have at least 16 bytes"),
    )
}
