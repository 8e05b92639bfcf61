//! The steps that a node performs during a transition: syncing, closing and acknowledging.

use super::Transitions;
use super::{History, KeyspacePartition, QuorumGroup, ReplicaConfig};
use crate::id::{KeyspaceId, LayoutId, Uid};
use proto_base::token::Token;
use std::borrow::Cow;
use std::collections::BTreeMap;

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
    /// has writes that the others lack. The list also includes the earlier replicas of a source
    /// group whose members were all removed as dead.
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
    fn from_group(group: QuorumGroup<'_>, target: QuorumGroup<'_>) -> Self {
        let (candidates, needed) =
            (group.readable_members().collect(), group.sync_quorum_for(target));
        Self { source_layout: group.config.origin, candidates, needed }
    }
}

impl Transitions<'_> {
    /// Returns the pending partition sync tasks of node `me`. Tasks that have no usable source
    /// replicas are omitted.
    pub fn sync_tasks(self, me: Uid) -> Vec<SyncTask> {
        self.sync_tasks_among(me, self.partitions_in_transition_of(me).iter().copied())
    }

    /// Returns the pending sync tasks of node `me` for the given partitions only. See
    /// [`Transitions::sync_tasks`].
    pub fn sync_tasks_among(
        self,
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
                let bits = self.history.partition_bits();
                tasks.extend(build_sync_task(me, keyspace, partition, bits, configs, at));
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
    pub fn unsynced_new_replicas(self, task: &SyncTask) -> Vec<Uid> {
        let configs =
            self.history.configs(task.keyspace, Token::range(task.partition, task.bits).0);
        let held = |uid: &Uid| {
            let readable = configs.iter().filter(|it| it.is_readable && it.origin != task.origin);
            readable.into_iter().any(|config| config.members.contains(uid))
        };
        let config = configs.iter().find(|config| config.origin == task.origin);
        let members = config
            .into_iter()
            .flat_map(|config| config.members.iter().filter(|uid| !config.synced.contains(uid)));
        members.copied().filter(|uid| !held(uid) && !self.history.is_lost(*uid)).collect()
    }
}

impl History {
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
        self.with_closed_among(
            me,
            self.transitions().partitions_in_transition_of(me).iter().copied(),
        )
    }

    /// Behaves like [`History::with_closed`], but closes superseded replica configurations only in
    /// the given partitions.
    pub fn with_closed_among(
        &self,
        me: Uid,
        parts: impl IntoIterator<Item = KeyspacePartition>,
    ) -> Option<Self> {
        let (mut next, bits, mut any) = (Cow::Borrowed(self), self.partition_bits(), false);
        self.transitions().for_each_in_transition_among(parts, |keyspace, partition, configs| {
            let flipped = || configs.iter().filter(|config| config.is_readable);
            for (at, config) in configs.iter().enumerate() {
                let ours = config.members.contains(&me) && !config.closed.contains(&me);
                let is_replaced_by = |newer: &ReplicaConfig| {
                    newer.predecessors.contains(at) && !outlives(config, newer)
                };
                if ours && flipped().any(is_replaced_by) {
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

    /// Records that `me` stores nothing that the newest layout forbids.
    pub fn with_handoff_report(mut self, me: Uid) -> Self {
        for settled in self.settled.values_mut() {
            settled.former_holders.remove(&me);
            settled.former_replicas.iter_mut().for_each(|former| _ = former.remove(&me));
        }
        let report = BTreeMap::from([(me, self.head().id())]);
        self.with_handed_off(&report)
    }
}

/// Returns whether `config` must stay open as a sync source, because `newer` has lost a whole group.
/// Such a group counts as readable even if it never received the data.
fn outlives(config: &ReplicaConfig, newer: &ReplicaConfig) -> bool {
    newer.groups().any(|later| config.groups().any(|group| group.outlives(later)))
}

/// Returns fallback sync sources for the groups of `source` without surviving replicas. They have no
/// sync quorum, because the operator has accepted the loss of the copies that are down.
fn find_surviving_predecessors(
    configs: &[ReplicaConfig],
    source: &ReplicaConfig,
    target: QuorumGroup<'_>,
) -> Vec<SyncSource> {
    let source_groups = source.source_groups(target);
    let earlier = source.predecessors.iter().map(|at| &configs[at]);
    earlier
        .filter(|config| config.is_readable)
        .flat_map(ReplicaConfig::groups)
        .filter(|group| source_groups.iter().any(|later| group.outlives(*later)))
        .map(|group| SyncSource { needed: 0, ..SyncSource::from_group(group, target) })
        .collect()
}

/// Builds the sync task of node `me` for the replica configuration at index `at`, or returns `None`
/// if there is no usable source.
///
/// The source is the newest readable configuration, among the target and its predecessors, in which
/// at least N - W + 1 replicas still serve reads. If there is none, that threshold is capped at the
/// number of replicas that have not been removed as dead.
fn build_sync_task(
    me: Uid,
    keyspace: KeyspaceId,
    partition: u32,
    bits: u32,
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
    let mut also: Vec<SyncSource> =
        groups.map(|group| SyncSource::from_group(group, target)).collect();
    also.extend(find_surviving_predecessors(configs, source, target));

    // The bulk transfer uses the first source, so prefer one with a surviving replica.
    let first = also.iter().position(|source| !source.candidates.is_empty()).unwrap_or(0);
    let SyncSource { source_layout, candidates, needed } = also.remove(first);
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
