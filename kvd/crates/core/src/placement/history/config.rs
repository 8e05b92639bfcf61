//! The replica configurations (replica set, R and W) of one partition.

use super::{BitSet, History, PartitionSet, QuorumGroup};
use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::layout::{Keyspace, Layout};
use crate::placement::region::{RegionCounts, RegionId};
use proto_base::token::Token;
use std::sync::Arc;

/// The replica set, R and W of one partition of a keyspace, together with the progress of its
/// transition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaConfig {
    /// The ID of the layout that introduced this replica configuration. It also identifies the
    /// configuration.
    pub origin: LayoutId,
    /// The replicas, in the order in which the layout's partition table lists them.
    pub members: Vec<Uid>,
    /// The distribution of `members` over regions.
    pub regions: RegionCounts,
    /// Whether one quorum spans all regions.
    is_global: bool,
    /// The number of responses that a read waits for in each quorum group.
    pub r: u8,
    /// The number of acknowledgements that a write waits for in each quorum group.
    pub w: u8,
    /// The replicas that hold all writes made under earlier replica configurations.
    pub synced: Vec<Uid>,
    /// The replicas that no longer serve reads under this replica configuration.
    pub closed: Vec<Uid>,
    /// The replicas that were removed as dead.
    pub lost: Vec<Uid>,
    /// Whether reads may use this replica configuration.
    pub is_readable: bool,
    /// Whether this replica configuration is retired. Requests may ignore a retired configuration,
    /// because too few of its replicas still serve reads.
    pub is_retired: bool,
    /// Whether this replica configuration has no predecessor.
    pub(super) initial: bool,
    /// Whether this replica configuration belongs to a layout whose transition is complete. If so,
    /// all of its replicas hold the partition's full data.
    settled: bool,
    /// The replica configurations that precede this one, as a bit set of indexes into the
    /// partition's configuration list.
    pub(super) predecessors: BitSet,
    /// Whether the layout that introduced this configuration is ordered. See [`QuorumGroup::threshold`].
    pub(super) is_ordered: bool,
}

impl ReplicaConfig {
    /// Returns the replication factor, N.
    pub fn n(&self) -> u8 {
        self.members.len() as u8
    }

    /// Returns the groups of replicas that form quorums. A regional keyspace has one group for each
    /// region, and any other keyspace has one group.
    pub fn groups(&self) -> impl Iterator<Item = QuorumGroup<'_>> + Clone {
        let group = |region, members| QuorumGroup { config: self, region, members };
        let regions = self.regions.columns(self.n()).filter(|_| !self.is_global);
        let regional = regions.map(move |(region, at)| group(Some(region), &self.members[at]));
        self.is_global.then(|| group(None, &self.members[..])).into_iter().chain(regional)
    }

    /// Returns the number of acknowledgements that a write needs in all regions together.
    pub fn write_quorum(&self, requested: u8) -> u8 {
        self.groups().map(|group| group.cap_quorum(requested)).sum()
    }

    /// Returns the quorum group that contains `uid`.
    pub fn group_of(&self, uid: Uid) -> Option<QuorumGroup<'_>> {
        self.groups().find(|group| group.members.contains(&uid))
    }

    /// Returns the region that serves the regions without replicas, or `None` if the config is
    /// global.
    pub fn first_region(&self) -> Option<&RegionId> {
        self.groups().next()?.region
    }

    /// Returns whether `region` has its own quorum group.
    pub fn has_group(&self, region: &RegionId) -> bool {
        self.groups().any(|group| group.region == Some(region))
    }

    /// Returns whether this config has no predecessor.
    pub fn is_initial(&self) -> bool {
        self.initial
    }

    /// Returns whether this config precedes `other`. Both must be elements of `all`.
    pub fn precedes(&self, other: &Self, all: &[Self]) -> bool {
        let at = all.iter().position(|config| config.origin == self.origin);
        at.is_some_and(|at| other.predecessors.contains(at))
    }

    /// Returns the replicas that are new compared with the `earlier` configs. They succeed the
    /// former replicas, which must keep their copies until every successor holds the partition.
    pub fn successors(&self, earlier: &[Self]) -> Vec<Uid> {
        let is_new = |uid: &Uid| Self::is_new_replica(*uid, earlier);
        self.members.iter().copied().filter(is_new).collect()
    }

    /// Returns whether `uid` is missing from any of the `earlier` configs that has served reads.
    pub(super) fn is_new_replica(uid: Uid, earlier: &[Self]) -> bool {
        earlier.iter().any(|config| config.is_readable && !config.members.contains(&uid))
    }

    /// Returns the replicas that still serve reads under this config.
    pub fn readable_members(&self) -> impl Iterator<Item = Uid> {
        let off = |uid: &Uid| self.closed.contains(uid) || self.lost.contains(uid);
        self.members.iter().copied().filter(move |uid| !off(uid))
    }

    /// Returns whether the replica holds all writes made under earlier configs.
    pub fn has_complete_copy(&self, uid: Uid) -> bool {
        self.initial || self.settled || self.synced.contains(&uid)
    }

    /// Returns the groups of this config that a member of `target` must synchronize with. `target`
    /// belongs to a later config, or to this one. The first group is the best source for a
    /// transfer.
    ///
    /// A region that is in both configs needs only its own writes, because the other regions keep
    /// theirs. The writes of a region that is being removed must reach every remaining region. A
    /// new first region takes over the clients of the old one, and needs its writes. A region that
    /// is new or has lost writes needs the writes of all others.
    pub(super) fn source_groups(&self, target: QuorumGroup<'_>) -> Vec<QuorumGroup<'_>> {
        let is_own =
            |group: &QuorumGroup<'_>| group.region.is_some() && group.region == target.region;
        let is_kept =
            |group: &QuorumGroup<'_>| group.region.is_some_and(|it| target.config.has_group(it));
        let is_taken_over = |group: &QuorumGroup<'_>| {
            group.region == self.first_region() && target.region == target.config.first_region()
        };
        let mut groups: Vec<QuorumGroup<'_>> = self.groups().collect();
        if groups.iter().any(|group| is_own(group) && group.is_intact()) {
            groups.retain(|group| is_own(group) || !is_kept(group) || is_taken_over(group));
        }
        groups.sort_by_key(|group| (group.readable_members().next().is_none(), !is_own(group)));
        groups
    }
}

/// A keyspace ID and a partition number. The ring has 2^[`History::partition_bits`] partitions.
pub type KeyspacePartition = (KeyspaceId, u32);

impl History {
    /// Returns all replica configs that the active layouts define for `token` in `keyspace`, oldest
    /// first. The last config belongs to the newest layout, if that layout contains the keyspace.
    pub fn configs(&self, keyspace: KeyspaceId, token: Token) -> Vec<ReplicaConfig> {
        match self.single_config(keyspace, token) {
            Some(config) => vec![config],
            None => self.configs_by_layout(keyspace, token).0,
        }
    }

    /// Returns whether the active layouts all define the same replica config for `token`.
    pub fn has_single_config(&self, keyspace: KeyspaceId, token: Token) -> bool {
        self.find_single_config(keyspace, token).is_some()
    }

    /// Returns the replica configs of `partition`, on a ring with 2^[`History::partition_bits`]
    /// partitions. See [`History::configs`].
    pub fn partition_configs(&self, keyspace: KeyspaceId, partition: u32) -> Vec<ReplicaConfig> {
        self.configs(keyspace, Token::range(partition, self.partition_bits()).0)
    }

    /// Returns the replica configurations for a token, and a mapping from each layout to the index
    /// of the configuration that it uses.
    fn configs_by_layout(
        &self,
        keyspace: KeyspaceId,
        token: Token,
    ) -> (Vec<ReplicaConfig>, Vec<Option<usize>>) {
        let (configs, of_layout) = self.compute_config_lineage(keyspace, token);
        let configs = self.apply_marks(configs, &of_layout, keyspace, token);
        (configs, of_layout)
    }

    /// Returns the partition's replica configuration if it is the same in all active layouts, or
    /// `None` otherwise. This is a fast path, because most partitions are not in transition.
    fn single_config(&self, keyspace: KeyspaceId, token: Token) -> Option<ReplicaConfig> {
        let (origin, policy) = self.find_single_config(keyspace, token)?;
        let slots = origin.row(&policy.table(), origin.partition_of(token));
        let mut config = ReplicaConfig::new(origin, policy, slots, BitSet::default());
        config.lost = config.members.iter().copied().filter(|it| self.is_lost(*it)).collect();
        Some(config)
    }

    /// Returns the layout that introduced the partition's only replica configuration, and the
    /// keyspace's settings in that layout.
    fn find_single_config(
        &self,
        keyspace: KeyspaceId,
        token: Token,
    ) -> Option<(&Arc<Layout>, &Keyspace)> {
        let (&first, later) = self.change_points(keyspace).split_first()?;
        let origin = &self.layouts[first];
        let policy = origin.keyspace_by_id(keyspace)?;
        let slots = origin.row(&policy.table(), origin.partition_of(token));
        let is_kept = |&at: &usize| {
            let layout = &self.layouts[at];
            let same = |it: &Keyspace| it.replication() == policy.replication();
            let is_successor = self.predecessors[at].contains(first);
            is_successor && layout.keyspace_by_id(keyspace).is_some_and(same) && {
                let theirs = layout.row(&policy.table(), layout.partition_of(token));
                slots_to_uids(origin, slots)
                    .all(|uid| slots_to_uids(layout, theirs).any(|it| it == uid))
            }
        };
        later.iter().all(is_kept).then_some((origin, policy))
    }

    /// Computes the replica configurations for a token, and a mapping from each layout to the index
    /// of the configuration that it uses. The result does not include transition progress (which
    /// replicas have synced or closed).
    pub(super) fn compute_config_lineage(
        &self,
        keyspace: KeyspaceId,
        token: Token,
    ) -> (Vec<ReplicaConfig>, Vec<Option<usize>>) {
        let mut configs: Vec<ReplicaConfig> = Vec::with_capacity(1);
        let mut of_layout: Vec<Option<usize>> = Vec::with_capacity(self.layouts.len());
        let change_points = self.change_points(keyspace);
        for (position, &at) in change_points.iter().enumerate() {
            of_layout.resize(at, of_layout.last().copied().flatten());
            let layout = &self.layouts[at];
            let Some(policy) = layout.keyspace_by_id(keyspace) else {
                of_layout.push(None);
                continue;
            };
            // A layout between change points follows the previous one and has the same config.
            let earlier = change_points[..position].iter();
            let earlier = earlier.filter(|one| self.predecessors[at].contains(**one));
            let mut all: BitSet = earlier.filter_map(|one| of_layout[*one]).collect();
            let mut covered = BitSet::default();
            all.iter().for_each(|one| _ = covered.insert_all(&configs[one].predecessors));
            let newest: Vec<usize> = all.iter().filter(|one| !covered.contains(*one)).collect();
            match newest[..] {
                [only] if configs[only].matches_layout(layout, policy, token) => {
                    of_layout.push(Some(only));
                }
                _ => {
                    all.insert_all(&covered);
                    of_layout.push(Some(configs.len()));
                    let slots = layout.row(&policy.table(), layout.partition_of(token));
                    configs.push(ReplicaConfig::new(layout, policy, slots, all));
                }
            }
        }
        of_layout.resize(self.layouts.len(), of_layout.last().copied().flatten());
        (configs, of_layout)
    }

    fn apply_marks(
        &self,
        mut configs: Vec<ReplicaConfig>,
        of_layout: &[Option<usize>],
        keyspace: KeyspaceId,
        token: Token,
    ) -> Vec<ReplicaConfig> {
        // Fast path: no transition is in progress.
        if self.layouts.len() == 1 && self.marks.is_empty() {
            return configs;
        }
        let bits = self.partition_bits();
        let partition = token.partition(bits);
        let settled = self.settled.keys().filter_map(|id| of_layout[self.position(*id)?]);
        let settled: Vec<usize> = settled.collect();
        for (at, config) in configs.iter_mut().enumerate() {
            for &uid in &config.members {
                let Some(mark) = self.marks.get((config.origin, keyspace, uid)) else { continue };
                config.synced.extend(mark.synced.contains(bits, partition).then_some(uid));
                config.closed.extend(mark.closed.contains(bits, partition).then_some(uid));
            }
            config.lost = config.members.iter().copied().filter(|uid| self.is_lost(*uid)).collect();
            config.settled = settled.contains(&at);
        }
        for at in 0..configs.len() {
            // A group that is unchanged keeps its data, so its members need not sync again.
            let inherited = at.checked_sub(1).into_iter().flat_map(|previous| {
                let (configs, source) = (&configs, &configs[previous]);
                let kept = source.groups().filter(move |it| self.is_group_kept(it, &configs[at]));
                kept.flat_map(|it| it.members).filter(|uid| source.has_complete_copy(**uid))
            });
            let inherited =
                Vec::from_iter(inherited.copied().filter(|uid| !configs[at].synced.contains(uid)));
            configs[at].synced.extend(inherited);

            let (config, next) = (&configs[at], configs.get(at + 1));
            let is_readable = config.initial
                || config.settled
                || config.groups().all(|it| it.has_enough_synced());
            let is_superseded = |group: QuorumGroup<'_>| {
                group.is_closed(next.unwrap_or(config))
                    || next.is_some_and(|next| self.is_group_kept(&group, next))
            };
            let is_retired = config.groups().all(is_superseded)
                && (!config.closed.is_empty() || config.lost.len() == config.members.len());
            (configs[at].is_readable, configs[at].is_retired) = (is_readable, is_retired);
        }
        // Every config that precedes a settled one is retired, regardless of which marks are known.
        for above in settled {
            for at in configs[above].predecessors.clone().iter() {
                configs[at].is_retired = true;
            }
        }
        configs
    }

    /// Returns whether `next` takes over `group` unchanged. Such a group has no transition, so a
    /// region that is cut off does not delay changes in other regions.
    pub(super) fn is_group_kept(&self, group: &QuorumGroup<'_>, next: &ReplicaConfig) -> bool {
        let config = group.config;
        self.is_ordered()
            && (config.r, config.w, config.is_global) == (next.r, next.w, next.is_global)
            && config.regions == next.regions
            && config.n() == next.n()
            && group.members.iter().all(|uid| next.members.contains(uid))
    }

    /// Returns the replica configuration that `layout` uses for a token.
    pub(super) fn config_at(
        &self,
        layout: LayoutId,
        keyspace: KeyspaceId,
        token: Token,
    ) -> Option<ReplicaConfig> {
        let at = self.position(layout)?;
        if let Some(config) = self.single_config(keyspace, token) {
            return self.layouts[at].keyspace_by_id(keyspace).map(|_| config);
        }
        let (mut configs, of_layout) = self.configs_by_layout(keyspace, token);
        Some(configs.swap_remove(of_layout[at]?))
    }

    /// Looks up the replica configuration that `layout` uses for `token`, and returns the ID of the
    /// layout that introduced it.
    pub(super) fn origin_at(
        &self,
        layout: LayoutId,
        keyspace: KeyspaceId,
        token: Token,
    ) -> Option<LayoutId> {
        let at = self.position(layout)?;
        if let Some((origin, _)) = self.find_single_config(keyspace, token) {
            return self.layouts[at].keyspace_by_id(keyspace).map(|_| origin.id());
        }
        let (configs, of_layout) = self.compute_config_lineage(keyspace, token);
        Some(configs[of_layout[at]?].origin)
    }

    /// Returns whether node `me` is a replica of `partition` in any active replica configuration.
    pub fn is_replica_of(&self, me: Uid, keyspace: KeyspaceId, partition: u32) -> bool {
        let configs = self.partition_configs(keyspace, partition);
        configs.iter().any(|config| !config.is_retired && config.members.contains(&me))
    }

    /// Returns the partitions of a keyspace for which nodes `one` and `other` belong to the same
    /// active replica set. Partition numbers refer to a ring with 2^[`History::partition_bits`]
    /// partitions.
    pub fn shared_partitions(&self, keyspace: KeyspaceId, one: Uid, other: Uid) -> Vec<u32> {
        let both = |config: &ReplicaConfig| {
            let has = |uid| config.members.contains(&uid) && !config.lost.contains(&uid);
            !config.is_retired && has(one) && has(other)
        };
        let is_shared =
            |partition: &u32| self.partition_configs(keyspace, *partition).iter().any(both);
        self.partitions_of(one, keyspace).into_iter().filter(is_shared).collect()
    }

    /// Returns whether a key belongs only to other nodes. This is true if the key's keyspace is in
    /// an active layout and node `me` is not in any of the key's active replica sets.
    ///
    /// Node `me` may drop its data for such a key at any time, so the key's durability must not
    /// depend on a copy stored on `me`.
    pub fn is_foreign_key(&self, me: Uid, keyspace: KeyspaceId, token: Token) -> bool {
        // This runs for every stored record, so the common case does not allocate.
        if let Some((origin, policy)) = self.find_single_config(keyspace, token) {
            let slots = origin.row(&policy.table(), origin.partition_of(token));
            return !slots_to_uids(origin, slots).any(|member| member == me);
        }
        let configs = self.configs_by_layout(keyspace, token).0;
        let has_part = |config: &ReplicaConfig| !config.is_retired && config.members.contains(&me);
        !configs.is_empty() && !configs.iter().any(has_part)
    }

    /// Returns every partition of every keyspace in the newest layout.
    pub fn all_partitions(&self) -> impl Iterator<Item = KeyspacePartition> + use<> {
        let keyspaces: Vec<KeyspaceId> = self.head().keyspaces().keys().copied().collect();
        let partitions = 1_u32 << self.partition_bits();
        keyspaces.into_iter().flat_map(move |id| (0..partitions).map(move |at| (id, at)))
    }

    /// Returns the partitions of `keyspace` that list `uid` as a replica in any active layout, in
    /// ascending order. The ring has 2^[`History::partition_bits`] partitions.
    pub fn partitions_of(&self, uid: Uid, keyspace: KeyspaceId) -> Vec<u32> {
        let (bits, mut partitions) = (self.partition_bits(), Vec::new());
        for layout in self.change_points(keyspace).iter().map(|at| &self.layouts[*at]) {
            let Some((policy, slot)) = layout.keyspace_by_id(keyspace).zip(layout.slot(uid)) else {
                continue;
            };
            let shift = bits - layout.partition_bits();
            let own = layout.tables()[&policy.table()].partitions_of(slot);
            partitions.extend(own.flat_map(|it| it << shift..(it + 1) << shift));
        }
        partitions.sort_unstable();
        partitions.dedup();
        partitions
    }

    /// Returns the partitions that `uid` replicates in every active layout that has the keyspace. During
    /// a transition, its copy of any other partition is incomplete or about to be dropped.
    pub fn stable_partitions_of(&self, uid: Uid, keyspace: KeyspaceId) -> PartitionSet {
        let layouts = self.change_points(keyspace).iter().map(|at| &self.layouts[*at]);
        let owned = layouts.filter_map(|layout| {
            let table = &layout.tables()[&layout.keyspace_by_id(keyspace)?.table()];
            let own = layout.slot(uid).into_iter().flat_map(|slot| table.partitions_of(slot));
            PartitionSet::from_sorted(layout.partition_bits(), own)
        });
        let stable = owned.reduce(|stable, owned| stable.intersection(&owned));
        stable.unwrap_or_default().refined(self.partition_bits())
    }
}

/// Maps member indexes (`slots`) in `layout` to node IDs.
fn slots_to_uids(layout: &Layout, slots: &[u16]) -> impl Iterator<Item = Uid> {
    slots.iter().map(|slot| layout.members()[usize::from(*slot)].uid)
}

impl ReplicaConfig {
    fn new(layout: &Arc<Layout>, policy: &Keyspace, slots: &[u16], below: BitSet) -> Self {
        Self {
            origin: layout.id(),
            members: slots_to_uids(layout, slots).collect(),
            regions: policy.regions.clone(),
            is_global: policy.is_global,
            r: policy.r,
            w: policy.w,
            synced: Vec::new(),
            closed: Vec::new(),
            lost: Vec::new(),
            is_readable: below.is_empty(),
            is_retired: false,
            initial: below.is_empty(),
            settled: false,
            predecessors: below,
            is_ordered: layout.is_ordered(),
        }
    }

    /// Returns whether `layout` defines the same replicas, R and W as this replica configuration.
    fn matches_layout(&self, layout: &Layout, policy: &Keyspace, token: Token) -> bool {
        let slots = layout.row(&policy.table(), layout.partition_of(token));
        (self.r, self.w, self.is_global) == (policy.r, policy.w, policy.is_global)
            && self.regions == policy.regions
            && self.members.len() == slots.len()
            && slots_to_uids(layout, slots).all(|uid| self.members.contains(&uid))
    }
}
