//! The layout: the one replicated document of cluster facts. Who is a member, which keyspaces there
//! are, and which node holds which partition.
//!
//! A layout never changes. A change makes a child, one deeper, that names its parents; its id is a
//! hash of its bytes, so equal ids are equal layouts. Nobody leads: two children made on two sides
//! of a split are merged by [`Layout::merge`], and every node that knows both makes the same
//! document of them, byte for byte. Which layouts count beside the newest, while copies move, is
//! told by [`super::history`].

mod change;
mod check;
mod delta;
mod encoding;
mod error;
mod keyspace;
mod limits;
mod name;
#[doc(hidden)]
pub mod samples;
#[cfg(test)]
mod tests;

pub use crate::placement::member::{Member, WEIGHT_MAX};
pub use crate::placement::table::Table;
pub use change::Change;
pub use error::LayoutError;
pub use keyspace::{Conflicts, Keyspace, Mode};
pub use limits::{
    ADDRESS_BYTES_MAX, DEFAULT_KEYSPACE, KEYSPACES_JOINED_MAX, KEYSPACES_MAX, MEMBERS_MAX, N_MAX,
    NAME_BYTES_MAX, NOTE_BYTES_MAX, PARENTS_MAX, PARTITION_BITS, PARTITION_BITS_MAX, REMOVED_MAX,
    VALUE_BYTES_MAX,
};
pub use name::is_name;

use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::planner::{self, Share};
use keyspace::Dropped;
use proto_base::token::Token;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};

/// What stamps the members of a first layout.
const STAMP_FIRST: u64 = 1;

/// As many zones as there are: what layouts had before they said it.
const SPREAD_OLD: (u8, u64) = (N_MAX, STAMP_FIRST);

/// A node that is no member any more. It never comes back: whoever returns is another node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Removed {
    /// What people called it.
    pub name: String,
    /// Depth of the layout that removed it.
    pub stamp: u64,
    /// It was dead, and gave nothing away: nobody waits for it.
    pub lost: bool,
}

/// One version of the cluster's facts; see the module's head.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    id: LayoutId,
    parents: Vec<LayoutId>,
    depth: u64,
    cluster_name: String,
    partition_bits: u32,
    /// Zones that a row must touch where there are as many, and the depth at which that was said.
    spread: (u8, u64),
    /// What its maker says of it; nothing here reads it.
    note: Vec<u8>,
    members: Vec<Member>,
    /// Depth of the layout that last changed a member, where it is not 1.
    stamps: BTreeMap<Uid, u64>,
    removed: BTreeMap<Uid, Removed>,
    keyspaces: BTreeMap<KeyspaceId, Keyspace>,
    /// Keyspaces that were dropped.
    dropped: BTreeMap<KeyspaceId, Dropped>,
    tables: BTreeMap<u8, Table>,
}

impl Layout {
    /// The first layout of a cluster, depth 1, its table planned. `default_keyspace` has to be
    /// named [`DEFAULT_KEYSPACE`].
    ///
    /// # Errors
    /// No members, two of one uid, name or address, an N above their number, or a field that is not
    /// allowed.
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
            note: Vec::new(),
            members,
            stamps: BTreeMap::new(),
            removed: BTreeMap::new(),
            keyspaces: BTreeMap::from([(keyspace.id(), keyspace)]),
            dropped: BTreeMap::new(),
            tables: BTreeMap::new(),
        };
        layout.plan_from(&[], &BTreeMap::new(), &BTreeMap::new(), true)?;
        layout.seal()
    }

    /// Checks everything and names the layout.
    fn seal(mut self) -> Result<Self, LayoutError> {
        self.check_facts()?;
        self.check_tables()?;
        self.id = id_of(&self.encode());
        Ok(self)
    }

    fn wanted_tables(&self) -> BTreeSet<u8> {
        self.keyspaces.values().map(|keyspace| keyspace.n).collect()
    }

    fn stamp_of(&self, uid: Uid) -> u64 {
        self.stamps.get(&uid).copied().unwrap_or(STAMP_FIRST)
    }

    /// A hash of [`Layout::encode`].
    pub fn id(&self) -> LayoutId {
        self.id
    }

    /// None at the first layout, two or more at a merge; ascending.
    pub fn parents(&self) -> &[LayoutId] {
        &self.parents
    }

    /// 1 at the first layout, one more than the deepest parent elsewhere.
    pub fn depth(&self) -> u64 {
        self.depth
    }

    /// What people call the cluster.
    pub fn cluster_name(&self) -> &str {
        &self.cluster_name
    }

    /// The ring has 2^this partitions.
    pub fn partition_bits(&self) -> u32 {
        self.partition_bits
    }

    /// Number of partitions, Q.
    pub fn partitions(&self) -> u32 {
        1 << self.partition_bits
    }

    /// Zones that the copies of a partition must touch, where there are as many.
    pub fn spread(&self) -> u8 {
        self.spread.0
    }

    /// What its maker said of it.
    pub fn note(&self) -> &[u8] {
        &self.note
    }

    /// Nodes that are no members any more.
    pub fn removed(&self) -> &BTreeMap<Uid, Removed> {
        &self.removed
    }

    /// Keyspaces that were dropped.
    pub fn dropped(&self) -> impl Iterator<Item = KeyspaceId> {
        self.dropped.keys().copied()
    }

    /// Whether this node is dead and removed: nobody waits for it.
    pub fn is_lost(&self, uid: Uid) -> bool {
        self.removed.get(&uid).is_some_and(|removed| removed.lost)
    }

    /// All members in order of uid: the position is the slot.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// All keyspaces.
    pub fn keyspaces(&self) -> &BTreeMap<KeyspaceId, Keyspace> {
        &self.keyspaces
    }

    /// The tables by N: one for every N that a keyspace has.
    pub fn tables(&self) -> &BTreeMap<u8, Table> {
        &self.tables
    }

    /// The keyspace called `name`.
    pub fn keyspace(&self, name: &str) -> Option<&Keyspace> {
        // Another name may hash to the same id.
        let first = self.keyspace_by_id(KeyspaceId::of(name)).filter(|it| it.name == name);
        first.or_else(|| self.keyspaces.values().find(|it| it.name == name))
    }

    /// The keyspace of `id`.
    pub fn keyspace_by_id(&self, id: KeyspaceId) -> Option<&Keyspace> {
        self.keyspaces.get(&id)
    }

    /// Whether it says the same as its parent `before`, but for where nodes are.
    pub fn differs_by_addresses(&self, before: &Self) -> bool {
        let elsewhere = |(now, was): (&Member, &Member)| {
            *now == Member { address: now.address.clone(), ..was.clone() }
        };
        self.members.len() == before.members.len()
            && self.members.iter().zip(&before.members).all(elsewhere)
            && (&self.tables, &self.keyspaces) == (&before.tables, &before.keyspaces)
            && (&self.dropped, self.spread) == (&before.dropped, before.spread)
    }

    /// The member of `uid`.
    pub fn member(&self, uid: Uid) -> Option<&Member> {
        self.slot(uid).map(|slot| &self.members[usize::from(slot)])
    }

    /// The member called `name`.
    pub fn member_named(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// The slot of `uid` in the tables.
    pub fn slot(&self, uid: Uid) -> Option<u16> {
        let found = self.members.binary_search_by_key(&uid, |member| member.uid);
        found.ok().map(|slot| slot as u16)
    }

    /// The partition `token` lies in.
    pub fn partition_of(&self, token: Token) -> u32 {
        token.partition(self.partition_bits)
    }

    /// The slots that hold `partition` in keyspaces of `n` copies. A table exists for the N of
    /// every keyspace of this layout; to ask for another is a bug, and panics.
    pub fn row(&self, n: u8, partition: u32) -> &[u16] {
        self.table(n).row(partition)
    }

    /// The members that hold `partition` in keyspaces of `n` copies; `n` as in [`Layout::row`].
    pub fn replicas(&self, n: u8, partition: u32) -> impl Iterator<Item = &Member> {
        self.row(n, partition).iter().map(|&slot| &self.members[usize::from(slot)])
    }

    /// How many partitions each slot holds in keyspaces of `n` copies; `n` as in [`Layout::row`].
    pub fn copies(&self, n: u8) -> Vec<u32> {
        let mut copies = vec![0; self.members.len()];
        for &slot in self.table(n).slots() {
            copies[usize::from(slot)] += 1;
        }
        copies
    }

    /// How many partitions each slot should hold: its share by weight, as far as zones are kept
    /// apart; `n` as in [`Layout::row`].
    pub fn fair_ratio(&self, n: u8) -> Vec<Share> {
        let (n, bits) = (self.table(n).n(), self.partition_bits);
        let shares = planner::fair_shares(&self.members, n, bits, self.spread.0);
        shares.expect("there are members for every table")
    }

    fn table(&self, n: u8) -> &Table {
        self.tables.get(&n).expect("a layout has a table for the N of each of its keyspaces")
    }
}

fn id_of(bytes: &[u8]) -> LayoutId {
    let hash: [u8; 32] = Sha256::digest(bytes).into();
    LayoutId::from_bytes(*hash.first_chunk().expect("32 bytes begin with 16"))
}
