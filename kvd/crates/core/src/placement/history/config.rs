//! The replica configurations (replica set, R and W) of one partition, and the steps that nodes
//! perform to transition between them.

use super::{BitSet, History, PartitionSet, QuorumGroup, TransitionMark, TransitionMarks};
use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::layout::{Keyspace, Layout};
use crate::placement::region::{RegionCounts, RegionId};
use proto_base::token::Token;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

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
    initial: bool,
    /// Whether this replica configuration belongs to a layout whose transition is complete. If so,
    /// all of its replicas hold the partition's full data.
    settled: bool,
    /// The replica configurations that precede this one, as a bit set of indexes into the
    /// partition's configuration list.
    predecessors: BitSet,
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

    /// Returns the replicas that are missing from any of the `earlier` configs. They succeed the
    /// former replicas, which must keep their copies until every successor holds the partition.
    pub fn successors(&self, earlier: &[Self]) -> Vec<Uid> {
        let is_new = |uid: &Uid| earlier.iter().any(|config| !config.members.contains(uid));
        self.members.iter().copied().filter(is_new).collect()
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
    fn source_groups(&self, target: QuorumGroup<'_>) -> Vec<QuorumGroup<'_>> {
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

/// The result of comparing a coordinator's view of a partition's replica configs with this node's
/// view.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigCoverage {
    /// The coordinator knows every active replica configuration.
    Known,
    /// The coordinator is missing an active replica configuration, or uses one that is no longer
    /// active.
    Stale,
    /// The coordinator uses a layout that this node has not received yet.
    Ahead,
}

/// A task to synchronize one partition onto a node, so that the node counts as synced in a new
/// replica configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SyncTask {
    /// The keyspace to synchronize.
    pub keyspace: KeyspaceId,
    /// The partition to synchronize, on a ring with 2^`bits` partitions.
    pub partition: u32,
    /// The base-2 logarithm of the partition count when the task was created. It is recorded
    /// because partitions may be split before the task completes.
    pub bits: u32,
    /// The ID of the layout that introduced the target replica configuration.
    pub origin: LayoutId,
    /// The ID of the layout that introduced the source replica configuration.
    pub source_layout: LayoutId,
    /// The replicas of the source configuration, possibly including this node. This node
    /// synchronizes with every candidate that is alive.
    pub candidates: Vec<Uid>,
    /// The minimum number of candidates to synchronize with, including this node. Once the minimum
    /// is reached, the task does not wait for candidates that are down.
    pub needed: usize,
    /// Additional replicas to synchronize from. They are needed if a region is added or removed, or
    /// if a keyspace was created on both sides of a network partition. Each group of replicas then
    /// has writes that the others lack.
    pub extra_sources: Vec<SyncSource>,
    /// Whether the node is a new replica with no data for the partition. In that case a bulk
    /// transfer is faster than anti-entropy.
    pub is_new: bool,
}

/// An existing replica configuration from which a new replica must synchronize data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SyncSource {
    /// The ID of the layout that introduced the source replica configuration.
    pub source_layout: LayoutId,
    /// The replicas to synchronize with, possibly including this node.
    pub candidates: Vec<Uid>,
    /// The minimum number of candidates to synchronize with, counting this node.
    pub needed: usize,
}

impl SyncSource {
    fn from_group(group: QuorumGroup<'_>) -> Self {
        let (candidates, needed) = (group.readable_members().collect(), group.sync_quorum());
        Self { source_layout: group.config.origin, candidates, needed }
    }
}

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
    fn compute_config_lineage(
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
            config.is_readable = config.initial
                || config.settled
                || config.groups().all(|it| it.has_enough_synced());
            config.is_retired = config.groups().all(|it| it.is_closed())
                && (!config.closed.is_empty() || config.lost.len() == config.members.len());
        }
        // Every config that precedes a settled one is retired, regardless of which marks are known.
        for above in settled {
            for at in configs[above].predecessors.clone().iter() {
                configs[at].is_retired = true;
            }
        }
        configs
    }

    /// Returns the replica configuration that `layout` uses for a token.
    fn config_at(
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
    fn origin_at(&self, layout: LayoutId, keyspace: KeyspaceId, token: Token) -> Option<LayoutId> {
        let at = self.position(layout)?;
        if let Some((origin, _)) = self.find_single_config(keyspace, token) {
            return self.layouts[at].keyspace_by_id(keyspace).map(|_| origin.id());
        }
        let (configs, of_layout) = self.compute_config_lineage(keyspace, token);
        Some(configs[of_layout[at]?].origin)
    }

    /// Checks whether a coordinator's write covers every replica configuration that this node
    /// considers active for the key. If it does not, the write must not count toward a quorum.
    ///
    /// `theirs` is the coordinator's newest layout. `sets` identifies the configurations that the
    /// coordinator writes to, each by the ID of the layout that introduced it.
    ///
    /// Layout order does not imply ancestry: a layout that merges changes {A, B, C} sorts after one
    /// that merges {A, B}, but need not descend from it. The coordinator may therefore be missing a
    /// layout that sorts before `theirs`. It is assumed to know only `theirs`, the ancestors of
    /// `theirs`, and the layouts in `sets`.
    pub fn check_write(
        &self,
        (theirs, sets): (LayoutId, &[LayoutId]),
        keyspace: KeyspaceId,
        token: Token,
    ) -> ConfigCoverage {
        if self.is_settled() && theirs == self.head().id() {
            return ConfigCoverage::Known;
        }
        let Some(at) = self.position(theirs) else {
            return if self.is_past(theirs) {
                ConfigCoverage::Stale
            } else {
                ConfigCoverage::Ahead
            };
        };
        if self.is_dropped(keyspace) {
            return ConfigCoverage::Stale;
        }
        let known = |config: &ReplicaConfig| {
            let is_ancestor = |origin| self.has_ancestor(at, origin);
            sets.contains(&config.origin) || self.position(config.origin).is_some_and(is_ancestor)
        };
        let active = self.configs(keyspace, token);
        let mut active = active.iter().filter(|config| !config.is_retired);
        if active.all(known) { ConfigCoverage::Known } else { ConfigCoverage::Stale }
    }

    /// Returns whether the layout at index `ancestor` is the layout at index `at` or one of its
    /// ancestors.
    pub(super) fn has_ancestor(&self, at: usize, ancestor: usize) -> bool {
        // Fast path: each layout in between is the only parent of the next one.
        let is_in_chain = |at: usize| self.layouts[at].parents() == [self.layouts[at - 1].id()];
        if ancestor <= at && (ancestor + 1..=at).all(is_in_chain) {
            return true;
        }
        let (mut ancestry, mut to_visit) = (BitSet::from_iter([at]), vec![at]);
        while let Some(at) = to_visit.pop() {
            let layout = &self.layouts[at];
            let past = self.settled.get(&layout.id()).into_iter().flat_map(|it| &it.past);
            let before = layout.parents().iter().copied().chain(past.map(|past| past.id));
            let before = before.filter_map(|id| self.position(id));
            to_visit.extend(before.filter(|one| ancestry.insert(*one)));
        }
        ancestry.contains(ancestor)
    }

    /// Checks whether node `me` may serve reads and anti-entropy requests for a key. `under`
    /// identifies the layout that the requester used to select replicas.
    pub fn check_read(
        &self,
        me: Uid,
        under: LayoutId,
        keyspace: KeyspaceId,
        token: Token,
    ) -> ConfigCoverage {
        if self.layouts.len() == 1 && under == self.head().id() {
            return ConfigCoverage::Known;
        }
        if self.position(under).is_none() {
            return if self.is_past(under) { ConfigCoverage::Stale } else { ConfigCoverage::Ahead };
        }
        match self.config_at(under, keyspace, token).filter(|_| !self.is_dropped(keyspace)) {
            Some(config) if config.is_retired || config.closed.contains(&me) => {
                ConfigCoverage::Stale
            }
            Some(_) => ConfigCoverage::Known,
            None => ConfigCoverage::Stale,
        }
    }

    /// Checks whether node `me` may act as a sync source for a new replica configuration. `origin`
    /// is the layout that introduced the new configuration, and `under` is the layout of the source
    /// configuration.
    ///
    /// The node must already know the new configuration. Otherwise, it could keep acknowledging
    /// writes that the new replicas never receive.
    pub fn check_sync_source(
        &self,
        me: Uid,
        (origin, under): (LayoutId, LayoutId),
        keyspace: KeyspaceId,
        token: Token,
    ) -> ConfigCoverage {
        match self.contains_layout(origin) {
            true => self.check_read(me, under, keyspace, token),
            false => ConfigCoverage::Ahead,
        }
    }

    // === Transition steps for a node ===

    /// Returns the pending partition sync tasks of node `me`. Tasks that have no usable source
    /// replicas are omitted.
    pub fn sync_tasks(&self, me: Uid) -> Vec<SyncTask> {
        self.sync_tasks_among(me, self.partitions_in_transition_of(me).iter().copied())
    }

    /// Returns the pending sync tasks of node `me` for the given partitions only. See
    /// [`History::sync_tasks`].
    pub fn sync_tasks_among(
        &self,
        me: Uid,
        parts: impl IntoIterator<Item = KeyspacePartition>,
    ) -> Vec<SyncTask> {
        let mut tasks = Vec::new();
        self.for_each_in_transition_among(parts, |keyspace, partition, configs| {
            for (at, config) in configs.iter().enumerate() {
                if config.is_retired
                    || !config.members.contains(&me)
                    || config.synced.contains(&me)
                    || config.initial
                {
                    continue;
                }
                let place = (keyspace, partition, self.partition_bits());
                tasks.extend(build_sync_task(me, place, configs, at));
            }
        });
        tasks
    }

    /// Returns the replicas that are new to the task's partition and have not synced yet.
    ///
    /// Reads should not switch to the new replica configuration until these replicas have synced.
    /// The old replicas stop receiving writes after the switch, so switching earlier would leave the
    /// partition with fewer complete replicas. This applies to a new replica that is down too, until
    /// it is removed as dead.
    pub fn unsynced_new_replicas(&self, task: &SyncTask) -> Vec<Uid> {
        let configs = self.configs(task.keyspace, Token::range(task.partition, task.bits).0);
        let held = |uid: &Uid| {
            let readable = configs.iter().filter(|it| it.is_readable && it.origin != task.origin);
            readable.into_iter().any(|config| config.members.contains(uid))
        };
        let config = configs.iter().find(|config| config.origin == task.origin);
        let members = config
            .into_iter()
            .flat_map(|config| config.members.iter().filter(|uid| !config.synced.contains(uid)));
        members.copied().filter(|uid| !held(uid) && !self.is_lost(*uid)).collect()
    }

    /// Returns a copy of the history in which node `me` is marked as synced for each task in
    /// `done`.
    pub fn with_synced(&self, me: Uid, done: &[SyncTask]) -> Self {
        let mut next = self.clone();
        for task in done {
            // The config's origin may have changed, if this node has since learned of an earlier
            // layout.
            let token = Token::range(task.partition, task.bits).0;
            let origin = self.origin_at(task.origin, task.keyspace, token);
            if let Some(origin) = origin.filter(|origin| !self.is_root(*origin)) {
                next.marks.mark_synced((origin, task.keyspace, me), task.bits, task.partition);
            }
        }
        next
    }

    /// Returns a copy of the history in which node `me` has acknowledged the newest layout and
    /// stopped serving reads under every superseded replica configuration. Returns `None` if
    /// nothing would change.
    pub fn with_closed(&self, me: Uid) -> Option<Self> {
        self.with_closed_among(me, self.partitions_in_transition_of(me).iter().copied())
    }

    /// Behaves like [`History::with_closed`], but closes superseded replica configurations only in
    /// the given partitions.
    pub fn with_closed_among(
        &self,
        me: Uid,
        parts: impl IntoIterator<Item = KeyspacePartition>,
    ) -> Option<Self> {
        let (mut next, bits, mut any) = (Cow::Borrowed(self), self.partition_bits(), false);
        self.for_each_in_transition_among(parts, |keyspace, partition, configs| {
            let flipped = || configs.iter().filter(|config| config.is_readable);
            for (at, config) in configs.iter().enumerate() {
                let ours = config.members.contains(&me) && !config.closed.contains(&me);
                if ours && flipped().any(|newer| newer.predecessors.contains(at)) {
                    any |= next.to_mut().marks.mark_closed(
                        (config.origin, keyspace, me),
                        bits,
                        partition,
                    );
                }
            }
        });
        if !self.is_settled() && self.head().member(me).is_some() && !self.has_acknowledged_head(me)
        {
            next.to_mut().acknowledged.insert(me, self.head().id());
            any = true;
        }
        any.then(|| next.into_owned())
    }

    /// Returns a copy of the history in which node `me` is marked as having handed off all its
    /// data.
    pub fn with_handoff_complete(&self, me: Uid) -> Self {
        let mut next = self.clone();
        next.acknowledged.insert(me, self.head().id());
        next
    }

    /// Returns whether node `me` has acknowledged the newest layout. For a leaving node, this means
    /// that the node has handed off all its data.
    pub fn has_acknowledged_head(&self, me: Uid) -> bool {
        self.acknowledged.get(&me) == Some(&self.head().id())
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
        let configs = self.configs(keyspace, token);
        let has_part = |config: &ReplicaConfig| !config.is_retired && config.members.contains(&me);
        !configs.is_empty() && !configs.iter().any(has_part)
    }

    /// Returns whether a transition to the newest layout is still in progress. This is true if an
    /// older replica configuration is still active, or if a node has yet to acknowledge the layout,
    /// receive data or hand off data.
    ///
    /// Every node must acknowledge the layout. A node that has not done so may be taking part in a
    /// concurrent change, which could close a configuration that the newest layout still uses.
    /// Waiting for all nodes ensures that settled layouts are totally ordered.
    pub(super) fn has_pending_transition(
        &self,
        parts: impl IntoIterator<Item = KeyspacePartition>,
    ) -> bool {
        let is_pending = |(keyspace, partition): KeyspacePartition| {
            let configs = self.partition_configs(keyspace, partition);
            let Some((newest, before)) = configs.split_last() else { return false };
            let is_synced = |uid: &Uid| newest.synced.contains(uid) || newest.lost.contains(uid);
            // If the keyspace was dropped, no replica needs to sync.
            let needs_sync = !newest.initial && self.head().keyspace_by_id(keyspace).is_some();
            before.iter().any(|config| !config.is_retired)
                || (needs_sync && !newest.members.iter().all(is_synced))
        };
        self.is_awaiting_members() || parts.into_iter().any(is_pending)
    }

    /// Returns whether node `uid` has yet to acknowledge the newest layout or to hand off data.
    pub fn is_awaiting(&self, uid: Uid) -> bool {
        !(self.has_acknowledged_head(uid) && self.has_handed_off(uid))
    }

    pub(super) fn is_awaiting_members(&self) -> bool {
        let mut members = self.layouts.iter().flat_map(|layout| layout.members());
        members.any(|member| self.is_awaiting(member.uid) && !self.is_lost(member.uid))
    }

    /// Returns every partition of every keyspace in the newest layout.
    pub fn all_partitions(&self) -> impl Iterator<Item = KeyspacePartition> + use<> {
        let keyspaces: Vec<KeyspaceId> = self.head().keyspaces().keys().copied().collect();
        let partitions = 1_u32 << self.partition_bits();
        keyspaces.into_iter().flat_map(move |id| (0..partitions).map(move |at| (id, at)))
    }

    /// Returns the partitions that are in transition, meaning that they have more than one replica
    /// configuration.
    pub fn partitions_in_transition(&self) -> &[KeyspacePartition] {
        let all = |_| (0..1_u32 << self.partition_bits()).collect();
        self.index.in_transition.get_or_init(|| self.select_in_transition(all))
    }

    /// Returns the partitions in transition among the `candidates` of each keyspace.
    fn select_in_transition(
        &self,
        candidates: impl Fn(KeyspaceId) -> Vec<u32>,
    ) -> Vec<KeyspacePartition> {
        let bits = self.partition_bits();
        let is_open = |&(keyspace, partition): &KeyspacePartition| {
            let token = Token::range(partition, bits).0;
            !self.has_single_config(keyspace, token)
                && self.compute_config_lineage(keyspace, token).0.len() > 1
        };
        let keyspaces = self.head().keyspaces().keys().copied();
        let changed = keyspaces.filter(|keyspace| self.stable_origin(*keyspace).is_none());
        let partitions = changed.flat_map(|id| candidates(id).into_iter().map(move |at| (id, at)));
        partitions.filter(is_open).collect()
    }

    /// Returns the partitions that are in transition and have `uid` as a replica in any active layout.
    /// A node's own transition steps concern only these partitions.
    pub fn partitions_in_transition_of(&self, uid: Uid) -> &[KeyspacePartition] {
        if self.is_settled() {
            return &[];
        }
        let by_node = self.index.in_transition_by_node.get_or_init(|| {
            let members = self.layouts.iter().flat_map(|layout| layout.members());
            members.map(|member| (member.uid, OnceLock::new())).collect()
        });
        let select = || self.select_in_transition(|keyspace| self.partitions_of(uid, keyspace));
        by_node.get(&uid).map_or(&[], |partitions| partitions.get_or_init(select))
    }

    /// Returns the number of partitions in transition that node `me` used to store and may now drop.
    pub fn released_partition_count(&self, me: Uid) -> usize {
        let own = self.partitions_in_transition_of(me).iter();
        own.filter(|(keyspace, partition)| !self.is_replica_of(me, *keyspace, *partition)).count()
    }

    /// Calls `visit` with the keyspace ID, partition number and replica configurations of each
    /// partition that is in transition. Only keyspaces in the newest layout are visited.
    pub fn for_each_in_transition(&self, visit: impl FnMut(KeyspaceId, u32, &[ReplicaConfig])) {
        self.for_each_in_transition_among(self.partitions_in_transition().iter().copied(), visit);
    }

    fn for_each_in_transition_among(
        &self,
        parts: impl IntoIterator<Item = KeyspacePartition>,
        mut visit: impl FnMut(KeyspaceId, u32, &[ReplicaConfig]),
    ) {
        if self.is_settled() {
            return;
        }
        for (keyspace, partition) in parts {
            let configs = self.partition_configs(keyspace, partition);
            if configs.len() > 1 {
                visit(keyspace, partition, &configs);
            }
        }
    }

    // === Updating marks when layouts are added or dropped ===

    /// Returns whether the layout has no active predecessor to synchronize from.
    fn is_root(&self, layout: LayoutId) -> bool {
        self.position(layout).is_some_and(|at| self.predecessors[at].is_empty())
    }

    /// Returns a copy of `marks` in which each progress record is re-keyed by the layout that,
    /// according to this history, introduced the record's replica configuration. Records for
    /// inactive layouts are dropped. A history stores its records only in this normalized form.
    pub(super) fn normalize_marks(&self, marks: &TransitionMarks) -> TransitionMarks {
        let mut out = TransitionMarks::default();
        // Cache the origins, because many nodes have marks for the same partitions.
        let mut origins: BTreeMap<(LayoutId, KeyspaceId, u32, u32), Option<LayoutId>> =
            BTreeMap::new();
        for ((layout, keyspace, uid), mark) in marks.iter() {
            if self.position(*layout).is_none() {
                continue;
            }
            if self.is_root(*layout) {
                // The layout has no predecessor, so its sync marks are meaningless.
                let mark =
                    TransitionMark { synced: PartitionSet::default(), closed: mark.closed.clone() };
                if !mark.closed.is_empty() {
                    out.merge_mark((*layout, *keyspace, *uid), &mark);
                }
                continue;
            }
            let bits = self.partition_bits().max(mark.synced.bits()).max(mark.closed.bits());
            for partition in mark.marked_partitions(bits) {
                let which =
                    (mark.synced.contains(bits, partition), mark.closed.contains(bits, partition));
                let origin = origins.entry((*layout, *keyspace, bits, partition));
                let origin = origin.or_insert_with(|| {
                    self.origin_at(*layout, *keyspace, Token::range(partition, bits).0)
                });
                if let Some(origin) = *origin {
                    insert_marks(&mut out, (origin, *keyspace, *uid), (bits, partition), which);
                }
            }
        }
        out
    }

    /// Returns the transition progress records that remain after the layouts in `gone` are dropped.
    /// If layout `base` still uses a replica configuration that a dropped layout introduced, the
    /// records for that configuration are reassigned to `base`.
    pub(super) fn rebase_marks(&self, base: usize, gone: &BitSet) -> TransitionMarks {
        let root = self.layouts[base].id();
        let mut out = TransitionMarks::default();
        for ((layout, keyspace, uid), mark) in self.marks.iter() {
            let at = self.position(*layout);
            if at.is_none_or(|at| !gone.contains(at)) {
                out.merge_mark((*layout, *keyspace, *uid), mark);
                continue;
            }
            // Keep a mark only for partitions in which its config survives.
            let bits = self.partition_bits().max(mark.synced.bits()).max(mark.closed.bits());
            for partition in mark.marked_partitions(bits) {
                let (synced, closed) =
                    (mark.synced.contains(bits, partition), mark.closed.contains(bits, partition));
                let token = Token::range(partition, bits).0;
                if self.origin_at(root, *keyspace, token) == Some(*layout) {
                    insert_marks(
                        &mut out,
                        (root, *keyspace, *uid),
                        (bits, partition),
                        (synced, closed),
                    );
                }
            }
        }
        out
    }
}

/// Maps member indexes (`slots`) in `layout` to node IDs.
fn slots_to_uids(layout: &Layout, slots: &[u16]) -> impl Iterator<Item = Uid> {
    slots.iter().map(|slot| layout.members()[usize::from(*slot)].uid)
}

fn insert_marks(
    out: &mut TransitionMarks,
    key: (LayoutId, KeyspaceId, Uid),
    (bits, partition): (u32, u32),
    (synced, closed): (bool, bool),
) {
    if synced {
        out.mark_synced(key, bits, partition);
    }
    if closed {
        out.mark_closed(key, bits, partition);
    }
}

/// Builds the sync task of node `me` for the replica configuration at index `at`, or returns `None`
/// if there is no usable source.
///
/// The source is the newest readable configuration, among the target and its predecessors, in which
/// at least N - W + 1 replicas still serve reads. If there is none, that threshold is capped at the
/// number of replicas that have not been removed as dead.
fn build_sync_task(
    me: Uid,
    (keyspace, partition, bits): (KeyspaceId, u32, u32),
    configs: &[ReplicaConfig],
    at: usize,
) -> Option<SyncTask> {
    let config = &configs[at];
    let sources = (0..=at).rev().filter(|one| *one == at || config.predecessors.contains(*one));
    let sources: Vec<&ReplicaConfig> =
        sources.map(|one| &configs[one]).filter(|source| source.is_readable).collect();
    let target = config.group_of(me)?;
    let has = |source: &ReplicaConfig, needed: fn(&QuorumGroup<'_>) -> usize| {
        let groups = source.source_groups(target);
        groups.iter().all(|group| group.readable_members().count() >= needed(group))
    };
    // Prefer a config that still has every acknowledged write over the remains of a newer one.
    let whole = sources.iter().find(|source| has(source, |it| it.full_sync_quorum()));
    let source =
        whole.or_else(|| sources.iter().find(|source| has(source, |it| it.sync_quorum())))?;
    let has_its_writes = |other: &ReplicaConfig| {
        let at_other = configs.iter().position(|it| it.origin == other.origin);
        other.origin == source.origin || at_other.is_some_and(|it| source.predecessors.contains(it))
    };
    let also = config.predecessors.iter().map(|one| &configs[one]);
    let also = also.filter(|it| it.initial && !it.is_retired && !has_its_writes(it));
    let groups = source.source_groups(target).into_iter().chain(also.flat_map(|it| it.groups()));
    let mut also: Vec<SyncSource> = groups.map(SyncSource::from_group).collect();
    let SyncSource { source_layout, candidates, needed } = also.remove(0);
    if also.iter().any(|source| source.candidates.len() < source.needed) {
        return None;
    }
    let held = |other: &&ReplicaConfig| {
        other.origin != config.origin && other.is_readable && other.members.contains(&me)
    };
    let is_new = !configs.iter().any(|other| held(&other));
    Some(SyncTask {
        keyspace,
        partition,
        bits,
        origin: config.origin,
        source_layout,
        candidates,
        needed,
        extra_sources: also,
        is_new,
    })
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
