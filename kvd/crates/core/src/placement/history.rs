//! The active layouts: the newest layout, and the earlier ones that requests must still honor
//! during rebalancing. A change to a key's replicas or quorum sizes never makes a read miss a
//! write, and it waits only for the replicas concerned.
//!
//! For each partition of a keyspace, a layout defines a *config*: the replicas, R and W. If exactly
//! one newest config precedes a layout and the layout defines the same values, the layout inherits
//! that config. Otherwise it starts a new config, which goes through four steps:
//!
//! 1. *Learn*: a replica rejects writes from a coordinator that does not know every config that the
//!    replica knows. From then on, a write needs W acknowledgements in every config.
//! 2. *Sync*: each new replica synchronizes with the replicas of a readable config, once those have
//!    learned of the new config. Any N-W+1 of them together hold every write that W replicas
//!    acknowledged. Because a request may have asked for a smaller W, the new replica synchronizes
//!    with all of them that are alive (`crate::placement::partners`).
//! 3. *Flip*: once W replicas of the new config are synced, the config is readable.
//! 4. *Close*: a replica that knows of a newer readable config rejects reads under its older
//!    config. Once W replicas have closed it, too few remain to read or sync from. The config is
//!    then *retired*, and writers drop it.
//!
//! In a regional keyspace, R and W apply to each region's replicas separately. A config flips and
//! retires only when the condition holds in every changed region. See [`QuorumGroup`].
//!
//! A replica persists its progress (synced, closed) before it announces it. Progress is never
//! revoked, so each node's knowledge only grows and updates may arrive in any order.
//!
//! The newest layout is *settled*, and the older ones are dropped, when its transitions are
//! complete. See [`Settlement::can_settle`].
//!
//! Layouts form a chain, because each one is decided by consensus. Below protocol level 10, they
//! can be concurrent, and are then merged.
//!
//! This transition protocol follows Garage's layout history and RAMBO's reconfiguration (Lynch and
//! Shvartsman, DISC 2002).

mod bitset;
mod blockers;
mod branch;
mod chain;
mod config;
mod delta;
mod fencing;
mod former_holders;
mod former_replicas;
mod group;
mod holders;
mod index;
mod legacy;
mod marks;
mod neighbors;
mod progress;
mod rebase;
mod settlement;
mod steps;
mod transitions;
mod truncation;
mod undecided;

pub use blockers::WaitReason;
pub use branch::{KeyspaceFate, RejoinObstacle, decide_keyspace_fate};
pub use config::{KeyspacePartition, ReplicaConfig};
pub use delta::ProgressDelta;
pub use fencing::ConfigCoverage;
pub use fencing::Fencing;
pub use former_replicas::FormerPartitions;
pub use group::QuorumGroup;
pub use holders::Holders;
pub use marks::{PartitionSet, TransitionMark, TransitionMarks};
pub use neighbors::Topology;
pub use progress::{FetchReport, InboundProgress, KeyspaceSizes, TransitionProgress, Volume};
pub use settlement::Exemptions;
pub use settlement::Settlement;
pub use steps::{SyncSource, SyncTask};
pub use transitions::Transitions;
pub use undecided::{
    AddressRecord, BackupRecord, PROVISIONAL_CHANGES_MAX, ReportedBackup, Undecided,
};

use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::layout::{Layout, LayoutError, Member, RegionId};
use bitset::BitSet;
use index::LayoutIndex;
use legacy::{find_heads, find_merge_parents, sort_topologically};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of active layouts for ordinary layout changes. Changes that only update quorums
/// or addresses have higher limits. Node removals are exempt, because an operator may need to
/// remove a node to unblock a stalled transition. Layouts that only create or drop keyspaces do not
/// count toward these limits.
pub const ACTIVE_LAYOUTS_MAX: usize = 16;

/// Limit on the number of active layouts that applies to changes that only update R or W. It is
/// higher than [`ACTIVE_LAYOUTS_MAX`] so that an operator can still lower a quorum during an
/// outage, when earlier layout transitions are stalled by a node that is down.
pub const ACTIVE_LAYOUTS_FOR_QUORUM_MAX: usize = 24;

/// Limit on the number of active layouts that applies to address-only changes. It is higher than
/// [`ACTIVE_LAYOUTS_MAX`] because nodes make these changes automatically. A node with a new address
/// must not stay unreachable just because another node is down and is stalling layout transitions.
pub const ACTIVE_LAYOUTS_FOR_ADDRESS_MAX: usize = 32;

/// Maximum number of active layouts that only create or drop keyspaces. They move no data, so they
/// have a separate limit.
pub const KEYSPACE_LAYOUTS_MAX: usize = 128;

/// Maximum number of layouts that a node can track.
///
/// This limit must be well above the sum of the other limits, because each side of a network
/// partition may create that many layouts. Concurrent changes also produce intermediate merge
/// layouts, because each node merges the changes that it has received so far. These intermediate
/// layouts can differ between nodes and remain active until the layout transition completes.
const LAYOUTS_MAX: usize = 1024;

/// Maximum number of superseded layout IDs to retain. Below protocol level 10, a node that falls
/// behind by more than this many layouts must be removed from the cluster and added again.
pub const PAST_LAYOUTS_MAX: usize = 1024;

/// Maximum number of superseded layouts whose attached notes are retained. The most recent layouts
/// are kept.
pub const NOTES_MAX: usize = 64;

/// The reason a layout history cannot be built or extended.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HistoryError {
    /// The layouts are invalid or cannot be merged.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The number of active layouts exceeds [`ACTIVE_LAYOUTS_MAX`] or the number that a node can
    /// track.
    #[error(
        "too many layout changes are pending: {found} layouts would be active, and the limit is {allowed}"
    )]
    TooMany {
        /// The number of layouts that would be active.
        found: usize,
        /// The maximum number of active layouts.
        allowed: usize,
    },
    /// The histories belong to different branches of the chain.
    #[error(
        "the two nodes have decided different layouts, as happens when both sides of a forced recovery survive"
    )]
    Diverged,
    /// The history contains no layouts.
    #[error("layout history is empty")]
    Empty,
}

/// A record of a superseded layout.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PastLayout {
    /// The ID of the layout.
    pub id: LayoutId,
    /// The depth of the layout.
    pub depth: u64,
    /// The note that the layout's creator attached to it.
    pub note: Vec<u8>,
    /// The time the layout was superseded, in Unix milliseconds.
    pub ended_at_ms: u64,
}

/// Metadata about a settled layout (one whose transition is complete). Records when the layout
/// settled and which layouts it superseded.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SettledLayout {
    /// The time the layout settled, in Unix milliseconds.
    pub at_ms: u64,
    /// The superseded layouts that preceded the settled layout, oldest first.
    pub past: Vec<PastLayout>,
    /// The members that have not reported a handoff, each with the partitions that it may still store
    /// although it is no longer one of their holders.
    pub former_holders: FormerPartitions,
    /// The members that may still store linearizable keys of partitions that they have lost, or
    /// `None` if any member may. See [`History::with_former_replicas_tracked`].
    pub former_replicas: Option<FormerPartitions>,
}

/// The rebalancing settings that an operator can change.
///
/// Conflicting updates are resolved by this type's `Ord` implementation. The update with the higher
/// `stamp` wins, and ties are broken identically on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct RebalanceControl {
    /// A logical clock that increases with every change to the settings.
    pub stamp: u64,
    /// Whether rebalancing is paused.
    pub paused: bool,
    /// The maximum rate at which a node may receive data, in bytes per second. 0 means unlimited,
    /// and `None` means that each node uses its startup configuration.
    pub bytes_per_second: Option<u64>,
}

/// A node's view of the active layouts and of the transitions between them. See the module
/// documentation.
///
/// A history stores and merges this state, and computes the replica configurations. The decisions
/// that depend on it belong to five read-only views: [`Fencing`], [`Holders`], [`Topology`],
/// [`Transitions`] and [`Settlement`].
#[derive(Clone, Debug)]
pub struct History {
    /// The active layouts in topological order, ancestors first.
    layouts: Vec<Arc<Layout>>,
    /// For each layout, the set of layouts that strictly precede it.
    predecessors: Vec<BitSet>,
    /// The index of the newest layout.
    head: usize,
    settled: BTreeMap<LayoutId, SettledLayout>,
    marks: TransitionMarks,
    /// The newest layout that each node has acknowledged. A leaving node acknowledges the layout
    /// that removes it only after handing off all its data.
    acknowledged: BTreeMap<Uid, LayoutId>,
    /// See [`Self::handed_off`].
    handed_off: BTreeMap<Uid, LayoutId>,
    control: RebalanceControl,
    undecided: Arc<Undecided>,
    /// See [`Self::serving`]. Set only in an [effective](Self::effective) history.
    provisional_quorums: Option<Arc<Layout>>,
    /// Data derived from `layouts`, shared by all histories that differ only in their progress.
    index: Arc<LayoutIndex>,
}

impl PartialEq for History {
    fn eq(&self, other: &Self) -> bool {
        self.has_same_layouts(other)
            && self.handed_off == other.handed_off
            && self.marks == other.marks
            && self.acknowledged == other.acknowledged
            && self.control == other.control
    }
}

impl History {
    /// Creates a history that contains only the cluster's initial layout.
    pub fn new(first: Layout) -> Self {
        let settled = BTreeMap::from([(first.id(), SettledLayout::default())]);
        Self {
            layouts: vec![Arc::new(first)],
            predecessors: vec![BitSet::default()],
            head: 0,
            settled,
            marks: TransitionMarks::default(),
            acknowledged: BTreeMap::new(),
            handed_off: BTreeMap::new(),
            control: RebalanceControl::default(),
            undecided: Arc::default(),
            provisional_quorums: None,
            index: Arc::default(),
        }
    }

    /// Builds a history from its components, as received from a peer or loaded from disk.
    ///
    /// # Errors
    ///
    /// Fails if there are no layouts, if there are too many, or if the layouts cannot be merged.
    pub fn from_parts(
        layouts: Vec<Arc<Layout>>,
        settled: BTreeMap<LayoutId, SettledLayout>,
        marks: TransitionMarks,
        left: BTreeMap<Uid, LayoutId>,
        control: RebalanceControl,
    ) -> Result<Self, HistoryError> {
        let layouts = layouts.into_iter().map(|layout| (layout.id(), layout)).collect();
        Self::build(layouts, settled, marks, left, control)
    }

    fn build(
        mut layouts: BTreeMap<LayoutId, Arc<Layout>>,
        settled: BTreeMap<LayoutId, SettledLayout>,
        marks: TransitionMarks,
        left: BTreeMap<Uid, LayoutId>,
        control: RebalanceControl,
    ) -> Result<Self, HistoryError> {
        let mut history = loop {
            let mut all: Vec<Arc<Layout>> = layouts.values().cloned().collect();
            all.sort_by_key(|layout| (layout.depth(), layout.id()));
            let (found, allowed) = (all.len(), LAYOUTS_MAX);
            if found > allowed {
                return Err(HistoryError::TooMany { found, allowed });
            }
            let (all, below) = sort_topologically(all, &settled);
            let heads = find_heads(&below);
            match heads[..] {
                [] => return Err(HistoryError::Empty),
                [head] => {
                    let (marks, left) = (TransitionMarks::default(), left.clone());
                    let settled = settled.clone();
                    break Self {
                        layouts: all,
                        predecessors: below,
                        head,
                        settled,
                        marks,
                        acknowledged: left,
                        handed_off: BTreeMap::new(),
                        control,
                        undecided: Arc::default(),
                        provisional_quorums: None,
                        index: Arc::default(),
                    };
                }
                _ => {
                    let parents = find_merge_parents(&all, &below, &heads);
                    let merged = Layout::merge(&parents)?;
                    layouts.insert(merged.id(), Arc::new(merged));
                }
            }
        };
        let known: BTreeSet<LayoutId> = history.layouts.iter().map(|it| it.id()).collect();
        history.settled.retain(|id, _| known.contains(id));
        // If the newest layout is settled, pruning discards all marks.
        if !history.settled.contains_key(&history.head().id()) {
            history.marks = history.normalize_marks(&marks);
        }
        history.prune();
        history.drop_stale_progress();
        Ok(history)
    }

    pub fn fencing(&self) -> Fencing<'_> {
        Fencing { history: self }
    }

    pub fn holders(&self) -> Holders<'_> {
        Holders { history: self }
    }

    pub fn topology(&self) -> Topology<'_> {
        Topology { history: self }
    }

    pub fn settlement(&self) -> Settlement<'_> {
        Settlement { history: self }
    }

    pub fn transitions(&self) -> Transitions<'_> {
        Transitions { history: self }
    }

    /// Returns the newest layout.
    pub fn head(&self) -> &Arc<Layout> {
        &self.layouts[self.head]
    }

    /// Returns all active layouts, ancestors first.
    pub fn layouts(&self) -> &[Arc<Layout>] {
        &self.layouts
    }

    /// Returns whether the newest layout is the only active one.
    pub fn is_settled(&self) -> bool {
        self.layouts.len() == 1
    }

    /// Returns the layouts whose transitions are complete, indexed by ID.
    pub fn settled(&self) -> &BTreeMap<LayoutId, SettledLayout> {
        &self.settled
    }

    /// Returns each node's progress in the layout transition, as the partitions that it has synced
    /// and the partitions that it has closed for reads.
    pub fn marks(&self) -> &TransitionMarks {
        &self.marks
    }

    /// Returns the newest layout that each node has acknowledged. A node that acknowledges a layout
    /// in which it is not a member has handed off all its data.
    pub fn acknowledged(&self) -> &BTreeMap<Uid, LayoutId> {
        &self.acknowledged
    }

    /// Returns the rebalancing settings.
    pub fn control(&self) -> RebalanceControl {
        self.control
    }

    /// Returns whether the history contains the layout `id`, either as an active layout or as a
    /// superseded one.
    pub fn contains_layout(&self, id: LayoutId) -> bool {
        self.position(id).is_some() || self.is_past(id)
    }

    fn is_past(&self, id: LayoutId) -> bool {
        self.settled.values().any(|settled| settled.past.iter().any(|past| past.id == id))
    }

    fn position(&self, id: LayoutId) -> Option<usize> {
        // Most lookups are for the newest layout.
        self.layouts.iter().rposition(|layout| layout.id() == id)
    }

    /// Returns the base-2 logarithm of the largest partition count among the active layouts.
    pub fn partition_bits(&self) -> u32 {
        let bits = self.layouts.iter().map(|layout| layout.partition_bits()).max();
        bits.expect("history should contain at least one layout")
    }

    /// Returns the members of all active layouts, ordered by UID. Nodes that were removed as dead
    /// are excluded.
    pub fn members(&self) -> Vec<Member> {
        self.iter_members().cloned().collect()
    }

    /// Iterates over [`Self::members`] without copying them.
    pub fn iter_members(&self) -> impl Iterator<Item = &Member> {
        // The sort is stable, so the entry from the newest layout comes first and wins.
        let mut all = Vec::from_iter(self.layouts.iter().rev().flat_map(|layout| layout.members()));
        all.sort_by_key(|member| member.uid);
        all.dedup_by_key(|member| member.uid);
        all.into_iter().filter(|member| !self.is_lost(member.uid))
    }

    /// Returns the region of a node in any active layout.
    pub fn region_of(&self, uid: Uid) -> Option<&RegionId> {
        self.layouts.iter().rev().find_map(|layout| Some(&layout.member(uid)?.region))
    }

    /// Returns the keyspaces of all active layouts.
    pub fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.layouts.iter().flat_map(|layout| layout.keyspaces().keys().copied()).collect()
    }

    /// Returns the number of active layouts, excluding those that only create or drop keyspaces.
    pub fn placement_layout_count(&self) -> usize {
        let changes = self.layouts.windows(2);
        1 + changes.filter(|pair| !pair[1].differs_only_by_keyspace_list(&pair[0])).count()
    }

    // === Extending the history ===

    /// Checks that adding `child`, a child of the newest layout, keeps the number of active layouts
    /// within its limit. The limit does not apply if `child` removes a node.
    ///
    /// # Errors
    ///
    /// Fails if too many layouts would be active.
    pub fn check_layout_limit(&self, child: &Layout) -> Result<(), HistoryError> {
        let (placement_layouts, head) = (self.placement_layout_count(), self.head());
        let (found, allowed) = if child.differs_only_by_addresses(head) {
            (placement_layouts + 1, ACTIVE_LAYOUTS_FOR_ADDRESS_MAX)
        } else if child.differs_only_by_keyspace_list(head) {
            (self.layouts.len() - placement_layouts + 1, KEYSPACE_LAYOUTS_MAX)
        } else if child.differs_only_by_quorums(head) {
            (placement_layouts + 1, ACTIVE_LAYOUTS_FOR_QUORUM_MAX)
        } else {
            (placement_layouts + 1, ACTIVE_LAYOUTS_MAX)
        };
        let removes = child.removed().len() > self.head().removed().len()
            || child.removed().values().any(|removed| removed.stamp == child.depth());
        if found > allowed && !removes {
            return Err(HistoryError::TooMany { found, allowed });
        }
        Ok(())
    }

    /// Returns a copy of the history extended with `child`, which must be a child of the newest
    /// layout.
    ///
    /// # Errors
    ///
    /// Fails if [`Self::check_layout_limit`] rejects `child`.
    pub fn with_child(&self, child: Layout) -> Result<Self, HistoryError> {
        self.check_layout_limit(&child)?;
        self.with_decided_child(child)
    }

    /// Like [`Self::with_child`], but ignores the limit, which the proposer of `child` has checked.
    pub fn with_decided_child(&self, child: Layout) -> Result<Self, HistoryError> {
        if self.is_ordered() && child.parents() != [self.head().id()] {
            return Err(HistoryError::Diverged);
        }
        let mut layouts = self.layouts_by_id();
        layouts.insert(child.id(), Arc::new(child));
        let (settled, marks, left) =
            (self.settled.clone(), self.marks.clone(), self.acknowledged.clone());
        let next = Self::build(layouts, settled, marks, left, self.control)?;
        Ok(next.with_handed_off(&self.handed_off).with_undecided(&self.undecided))
    }

    /// Merges this history with a peer's history. The merge is commutative and loses no information
    /// from either side.
    ///
    /// # Errors
    ///
    /// Fails if the layouts belong to different clusters or branches, or if the merged history would
    /// contain too many layouts.
    pub fn merge(&self, other: &Self) -> Result<Self, HistoryError> {
        if let Some(delta) = other.progress_since(self) {
            return Ok(self.with_progress(&delta));
        }
        let control = self.control.max(other.control);
        if let Some(snapshot) = self.select_snapshot(other)? {
            let next = Self { control, ..snapshot.clone() };
            return Ok(next.with_undecided(&self.undecided).with_undecided(&other.undecided));
        }
        let mut layouts = self.layouts_by_id();
        layouts.extend(other.layouts_by_id());
        let mut settled = self.settled.clone();
        for (id, theirs) in &other.settled {
            settled
                .entry(*id)
                .and_modify(|ours| ours.merge(theirs))
                .or_insert_with(|| theirs.clone());
        }
        // Layouts that one side has dropped are pruned again, unless the other side has a
        // concurrent branch.
        let mut marks = self.marks.clone();
        marks.merge(&other.marks);
        let mut next = Self::build(layouts, settled, marks, self.acknowledged.clone(), control)?;
        if next.predecessors == self.predecessors && next.ids().eq(self.ids()) {
            next.index = Arc::clone(&self.index);
        }
        next.merge_acknowledgements(&other.acknowledged, &other.handed_off);
        let next = next.with_undecided(&other.undecided);
        Ok(next.with_handed_off(&self.handed_off).with_undecided(&self.undecided))
    }

    /// Returns the history with updated rebalancing settings.
    pub fn with_control(&self, paused: Option<bool>, bytes_per_second: Option<u64>) -> Self {
        let mut next = self.clone();
        next.control.stamp += 1;
        next.control.paused = paused.unwrap_or(self.control.paused);
        next.control.bytes_per_second = bytes_per_second.or(self.control.bytes_per_second);
        next
    }

    /// Returns the history with another rate limit. With `None`, each node uses its own configuration.
    pub fn with_rate_limit(&self, bytes_per_second: Option<u64>) -> Self {
        let mut next = self.with_control(None, None);
        next.control.bytes_per_second = bytes_per_second;
        next
    }

    fn ids(&self) -> impl Iterator<Item = LayoutId> {
        self.layouts.iter().map(|layout| layout.id())
    }

    fn layouts_by_id(&self) -> BTreeMap<LayoutId, Arc<Layout>> {
        self.layouts.iter().map(|layout| (layout.id(), Arc::clone(layout))).collect()
    }

    /// Drops superseded layouts. Finds the newest settled layout that is not concurrent with any
    /// other layout, and drops all its predecessors.
    fn prune(&mut self) {
        let base = (0..self.layouts.len()).rev().find(|&at| {
            let others = (0..self.layouts.len()).filter(|&other| other != at);
            self.settled.contains_key(&self.layouts[at].id())
                && others.into_iter().all(|other| {
                    self.predecessors[at].contains(other) || self.predecessors[other].contains(at)
                })
        });
        let Some(base) = base.filter(|_| self.layouts.len() > 1) else { return };
        let gone = self.predecessors[base].clone();
        if gone.is_empty() {
            return;
        }
        // Rebase the marks first, while the dropped layouts can still identify the origin of each
        // config.
        let root = self.layouts[base].id();
        let marks = match base == self.head {
            true => TransitionMarks::default(),
            false => self.rebase_marks(base, &gone),
        };
        let mut settled = self.settled.get(&root).cloned().unwrap_or_default();
        for at in gone.iter() {
            let layout = &self.layouts[at];
            let below = self.settled.remove(&layout.id());
            let ended_at_ms = below.as_ref().map_or(settled.at_ms, |it| it.at_ms);
            let ended_at_ms = if ended_at_ms == 0 { settled.at_ms } else { ended_at_ms };
            settled.past.extend(below.unwrap_or_default().past);
            let (id, depth, note) = (layout.id(), layout.depth(), layout.note().to_vec());
            settled.past.push(PastLayout { id, depth, note, ended_at_ms });
        }
        settled.compact();
        self.settled.insert(root, settled);
        self.index = Arc::default();
        let head = self.head().id();
        let kept = |at: &usize| !gone.contains(*at);
        let left = (0..self.layouts.len()).filter(kept).map(|at| Arc::clone(&self.layouts[at]));
        (self.layouts, self.predecessors) = sort_topologically(left.collect(), &self.settled);
        self.head = self.position(head).expect("the newest layout should never be pruned");
        self.marks = self.normalize_marks(&marks);
        self.drop_stale_progress();
    }

    /// Drops acknowledgements of inactive layouts. If no layout transition is in progress, also
    /// drops all transition progress records.
    fn drop_stale_progress(&mut self) {
        let known: BTreeSet<LayoutId> = self.layouts.iter().map(|it| it.id()).collect();
        self.acknowledged.retain(|_, id| known.contains(id));
        self.handed_off.retain(|_, id| known.contains(id));
        if self.is_settled() {
            self.acknowledged.clear();
            self.handed_off.clear();
            self.marks = TransitionMarks::default();
        }
    }

    /// Creates the history of a fork of this settled cluster, whose disks hold the same data.
    pub fn fork(&self, layout: Layout) -> Self {
        let mut fork = Self::new(layout);
        for settled in fork.settled.values_mut() {
            settled
                .former_holders
                .extend(self.holders().former_holders().map(|(uid, it)| (*uid, it.clone())));
        }
        fork
    }

    /// Returns whether the layout at index `ancestor` is the layout at index `at` or one of its
    /// ancestors.
    fn has_ancestor(&self, at: usize, ancestor: usize) -> bool {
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
}

impl SettledLayout {
    fn merge(&mut self, other: &Self) {
        self.at_ms = match (self.at_ms, other.at_ms) {
            (0, at) | (at, 0) => at,
            (ours, theirs) => ours.min(theirs),
        };
        self.past.extend(other.past.iter().cloned());
        // Each side's record is an upper bound on what a member stores, so their intersection is too.
        let intersect = |ours: &mut FormerPartitions, theirs: &FormerPartitions| {
            ours.retain(|uid, ours| {
                *ours = theirs.get(uid).map(|it| ours.intersection(it)).unwrap_or_default();
                !ours.is_empty()
            });
        };
        intersect(&mut self.former_holders, &other.former_holders);
        if let Some(theirs) = &other.former_replicas {
            intersect(self.former_replicas.get_or_insert_with(|| theirs.clone()), theirs);
        }
        self.compact();
    }

    fn compact(&mut self) {
        // Among duplicate entries, prefer one that still has its note, and then the earlier end
        // time.
        self.past.sort_by_key(|it| (it.depth, it.id, it.note.is_empty(), it.ended_at_ms));
        self.past.dedup_by_key(|it| it.id);
        let over = self.past.len().saturating_sub(PAST_LAYOUTS_MAX);
        self.past.drain(..over);
        let bare = self.past.len().saturating_sub(NOTES_MAX);
        self.past[..bare].iter_mut().for_each(|past| past.note.clear());
    }
}

#[cfg(test)]
mod tests;
