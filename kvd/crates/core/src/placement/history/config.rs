//! The replica configs of one partition, and the transition steps that nodes must perform for them.

use super::{Bits, History, Mark, Marks, Parts};
use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::layout::{Keyspace, Layout};
use proto_base::token::Token;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The replica set, R and W of one partition of a keyspace, together with the progress of its
/// transition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// The layout that introduced this config, which also identifies it.
    pub origin: LayoutId,
    /// The replicas, in the order of the layout's table row.
    pub members: Vec<Uid>,
    /// The number of responses that a read waits for.
    pub r: u8,
    /// The number of acknowledgements that a write waits for.
    pub w: u8,
    /// The replicas that hold all writes made under earlier configs.
    pub synced: Vec<Uid>,
    /// The replicas that no longer serve reads under this config.
    pub closed: Vec<Uid>,
    /// The replicas that were removed as dead.
    pub lost: Vec<Uid>,
    /// Whether reads may use this config.
    pub flipped: bool,
    /// Whether requests may ignore this config, because too few of its replicas still serve reads.
    pub certified: bool,
    /// Whether this config has no predecessor.
    initial: bool,
    /// Whether this config belongs to a settled layout, in which case all its replicas are
    /// complete.
    settled: bool,
    /// The configs that precede this one, as a bit set of their positions.
    below: Bits,
}

impl Config {
    /// Returns the replication factor, N.
    pub fn n(&self) -> u8 {
        self.members.len() as u8
    }

    /// Returns the number of acknowledgements that a write needs in this config: `requested`,
    /// capped at the number of replicas that are not lost.
    pub fn write_quorum(&self, asked: u8) -> u8 {
        asked.min((self.members.len() - self.lost.len()) as u8)
    }

    /// Returns whether this config has no predecessor.
    pub fn is_initial(&self) -> bool {
        self.initial
    }

    /// Returns whether this config precedes `other`. Both must be elements of `all`.
    pub fn is_below(&self, other: &Self, all: &[Self]) -> bool {
        let at = all.iter().position(|config| config.origin == self.origin);
        at.is_some_and(|at| other.below >> at & 1 == 1)
    }

    /// Returns the replicas that still serve reads under this config.
    pub fn readable(&self) -> impl Iterator<Item = Uid> {
        let off = |uid: &Uid| self.closed.contains(uid) || self.lost.contains(uid);
        self.members.iter().copied().filter(move |uid| !off(uid))
    }

    /// Returns whether the replica holds all writes made under earlier configs.
    pub fn has_all(&self, uid: Uid) -> bool {
        self.initial || self.settled || self.synced.contains(&uid)
    }

    /// Returns whether enough replicas are synced that every read quorum includes one of them. That
    /// requires W synced replicas, or all that are not lost. A replica that synced before it was
    /// lost still counts toward W, because a readable config must stay readable.
    fn has_enough_synced(&self) -> bool {
        let is_off = |uid: &Uid| self.synced.contains(uid) || self.lost.contains(uid);
        self.synced.len() >= self.w.into() || self.members.iter().all(is_off)
    }

    /// Returns N - W + 1, the number of replicas to synchronize with in order to obtain every write
    /// that W replicas acknowledged.
    fn whole_quorum(&self) -> usize {
        (self.members.len() + 1).saturating_sub(self.w.into())
    }

    /// Returns N - W + 1, capped at the number of replicas that are not lost.
    fn sync_quorum(&self) -> usize {
        self.whole_quorum().min(self.members.len() - self.lost.len())
    }
}

/// A keyspace and one of its 2^[`History::partition_bits`] partitions.
pub type Part = (KeyspaceId, u32);

/// The result of checking a coordinator's view of a partition against this node's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coverage {
    /// The coordinator knows every active config.
    Known,
    /// The coordinator is missing an active config, or uses one that is no longer active.
    Stale,
    /// The coordinator knows a layout that this node does not.
    Ahead,
}

/// A partition that a node must synchronize before it counts as synced in a config.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SyncTask {
    /// The keyspace to synchronize.
    pub keyspace: KeyspaceId,
    /// The partition to synchronize, out of 2^`bits`.
    pub partition: u32,
    /// The number of partition bits when the task was created. Partitions may be split before the
    /// task completes.
    pub bits: u32,
    /// The origin of the config that this task is for.
    pub origin: LayoutId,
    /// The origin of the config to synchronize from.
    pub under: LayoutId,
    /// The replicas of the source config, possibly including this node. The node synchronizes with
    /// all of them that are alive.
    pub candidates: Vec<Uid>,
    /// The minimum number of candidates to synchronize with, counting this node. Beyond that
    /// number, the task does not wait for dead nodes.
    pub needed: usize,
    /// Additional configs to synchronize from. A keyspace created on both sides of a network
    /// partition starts with two replica sets, and each has writes that the other lacks.
    pub also: Vec<Source>,
    /// Whether the node held no data for the partition, in which case a bulk transfer is faster
    /// than anti-entropy.
    pub is_new: bool,
}

/// A config that a replica must synchronize from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Source {
    /// The layout that introduced the config.
    pub under: LayoutId,
    /// The replicas to synchronize with, possibly including this node.
    pub candidates: Vec<Uid>,
    /// The minimum number of candidates to synchronize with, counting this node.
    pub needed: usize,
}

impl Source {
    fn of(config: &Config) -> Self {
        let (candidates, needed) = (config.readable().collect(), config.sync_quorum());
        Self { under: config.origin, candidates, needed }
    }
}

impl History {
    /// Returns every config that the active layouts define for a token of a keyspace, oldest first.
    /// The last one belongs to the newest layout, if that layout has the keyspace.
    pub fn configs(&self, keyspace: KeyspaceId, token: Token) -> Vec<Config> {
        self.configs_by_layout(keyspace, token).0
    }

    /// Returns the configs of `partition`, which is one of 2^[`History::partition_bits`]
    /// partitions. See [`History::configs`].
    pub fn configs_of(&self, keyspace: KeyspaceId, partition: u32) -> Vec<Config> {
        self.configs(keyspace, Token::range(partition, self.bits()).0)
    }

    /// Returns the configs of a token and, for each layout, the index of its config.
    fn configs_by_layout(
        &self,
        keyspace: KeyspaceId,
        token: Token,
    ) -> (Vec<Config>, Vec<Option<usize>>) {
        if let Some(mut config) = self.only_config(keyspace, token) {
            config.lost = config.members.iter().copied().filter(|it| self.is_lost(*it)).collect();
            return (vec![config], vec![Some(0); self.layouts.len()]);
        }
        let (configs, of_layout) = self.lineage(keyspace, token);
        let configs = self.judged(configs, &of_layout, keyspace, token);
        (configs, of_layout)
    }

    /// Returns the single config of a partition on which all layouts agree, or `None` if they
    /// differ. This is a fast path, because most partitions are not in transition.
    fn only_config(&self, keyspace: KeyspaceId, token: Token) -> Option<Config> {
        let (first, others) = self.layouts.split_first()?;
        let policy = first.keyspace_by_id(keyspace)?;
        let slots = first.row(policy.n, first.partition_of(token));
        let is_kept = |(layout, below): (&Arc<Layout>, &Bits)| {
            let theirs = layout.keyspace_by_id(keyspace);
            let same = |it: &Keyspace| (it.n, it.r, it.w) == (policy.n, policy.r, policy.w);
            below & 1 == 1 && theirs.is_some_and(same) && {
                let theirs = layout.row(policy.n, layout.partition_of(token));
                uids(first, slots).all(|uid| uids(layout, theirs).any(|it| it == uid))
            }
        };
        let all_keep_it = others.iter().zip(&self.below[1..]).all(is_kept);
        all_keep_it.then(|| Config::new(first, policy, slots, 0))
    }

    /// Computes the configs and the index of each layout's config, without the nodes' progress.
    fn lineage(&self, keyspace: KeyspaceId, token: Token) -> (Vec<Config>, Vec<Option<usize>>) {
        let mut configs: Vec<Config> = Vec::with_capacity(1);
        let mut of_layout: Vec<Option<usize>> = Vec::with_capacity(self.layouts.len());
        for (at, layout) in self.layouts.iter().enumerate() {
            let Some(policy) = layout.keyspace_by_id(keyspace) else {
                of_layout.push(None);
                continue;
            };
            let lower = (0..at).filter(|one| self.below[at] >> one & 1 == 1);
            let all =
                lower.filter_map(|one| of_layout[one]).fold(0, |all: Bits, one| all | 1 << one);
            let covered = (0..configs.len()).filter(|one| all >> one & 1 == 1);
            let covered = covered.fold(0, |covered, one| covered | configs[one].below);
            let newest = all & !covered;
            let only = (newest.count_ones() == 1).then(|| newest.trailing_zeros() as usize);
            let slots = layout.row(policy.n, layout.partition_of(token));
            let kept = only.filter(|only| configs[*only].is(layout, policy, slots));
            of_layout.push(Some(kept.unwrap_or(configs.len())));
            if kept.is_none() {
                let below = configs_below(&configs, all);
                configs.push(Config::new(layout, policy, slots, below));
            }
        }
        (configs, of_layout)
    }

    fn judged(
        &self,
        mut configs: Vec<Config>,
        of_layout: &[Option<usize>],
        keyspace: KeyspaceId,
        token: Token,
    ) -> Vec<Config> {
        // Fast path: no transition is in progress.
        if self.layouts.len() == 1 && self.marks.is_empty() {
            return configs;
        }
        let bits = self.bits();
        let place = (bits, token.partition(bits));
        let settled: Vec<usize> = (0..self.layouts.len())
            .filter(|at| self.settled.contains_key(&self.layouts[*at].id()))
            .filter_map(|at| of_layout[at])
            .collect();
        for (at, config) in configs.iter_mut().enumerate() {
            let key = (config.origin, keyspace);
            let ours = |uid: &Uid| config.members.contains(uid);
            config.synced = self.marks.who(key, place, |mark: &Mark| &mark.synced);
            config.closed = self.marks.who(key, place, |mark: &Mark| &mark.closed);
            config.synced.retain(ours);
            config.closed.retain(ours);
            config.lost = config.members.iter().copied().filter(|uid| self.is_lost(*uid)).collect();
            config.settled = settled.contains(&at);
            config.flipped = config.initial || config.settled || config.has_enough_synced();
            let gone = |uid: &&Uid| config.closed.contains(uid) || config.lost.contains(uid);
            config.certified = config.members.iter().filter(gone).count() >= usize::from(config.w)
                && (!config.closed.is_empty() || config.lost.len() == config.members.len());
        }
        // Every config that precedes a settled one is retired, regardless of which marks are known.
        for above in settled {
            let below = configs[above].below;
            for at in (0..configs.len()).filter(|at| below >> at & 1 == 1) {
                configs[at].certified = true;
            }
        }
        configs
    }

    /// Returns the config that `layout` uses for a token.
    fn config_at(&self, layout: LayoutId, keyspace: KeyspaceId, token: Token) -> Option<Config> {
        let at = self.position(layout)?;
        let (mut configs, of_layout) = self.configs_by_layout(keyspace, token);
        Some(configs.swap_remove(of_layout[at]?))
    }

    /// Returns the origin of the config that `layout` uses for a token.
    fn origin_at(&self, layout: LayoutId, keyspace: KeyspaceId, token: Token) -> Option<LayoutId> {
        let at = self.position(layout)?;
        if let Some(config) = self.only_config(keyspace, token) {
            return Some(config.origin);
        }
        let (configs, of_layout) = self.lineage(keyspace, token);
        Some(configs[of_layout[at]?].origin)
    }

    /// Checks whether a coordinator whose newest layout is `theirs` knows every active config of
    /// this key that this node knows. If it does not, its write must not count toward a quorum.
    /// `sets` lists the origins of the configs that the coordinator writes to.
    ///
    /// Knowing a layout does not imply knowing all layouts that precede it: a merge of more changes
    /// follows a merge of fewer, which its creator may never have seen. Only the ancestors of
    /// `theirs` and the origins in `sets` are therefore treated as known.
    pub fn covers(
        &self,
        (theirs, sets): (LayoutId, &[LayoutId]),
        keyspace: KeyspaceId,
        token: Token,
    ) -> Coverage {
        if self.is_settled() && theirs == self.head().id() {
            return Coverage::Known;
        }
        let Some(at) = self.position(theirs) else {
            return if self.is_past(theirs) { Coverage::Stale } else { Coverage::Ahead };
        };
        let line = self.line(at);
        let known = |config: &Config| {
            let origin = self.position(config.origin).expect("the origin of a config should be an active layout");
            line >> origin & 1 == 1 || sets.contains(&config.origin)
        };
        let counting = self.configs(keyspace, token);
        let mut counting = counting.iter().filter(|config| !config.certified);
        if counting.all(known) { Coverage::Known } else { Coverage::Stale }
    }

    /// Returns the layout at index `at` and its ancestors, as a bit set.
    fn line(&self, at: usize) -> Bits {
        let (mut line, mut to_visit): (Bits, _) = (1 << at, vec![at]);
        while let Some(at) = to_visit.pop() {
            let layout = &self.layouts[at];
            let past = self.settled.get(&layout.id()).into_iter().flat_map(|it| &it.past);
            let before = layout.parents().iter().copied().chain(past.map(|past| past.id));
            for one in before.filter_map(|id| self.position(id)) {
                if line >> one & 1 == 0 {
                    line |= 1 << one;
                    to_visit.push(one);
                }
            }
        }
        line
    }

    /// Checks whether `me` may serve reads and anti-entropy as a replica of the config that layout
    /// `under` uses for this key.
    pub fn may_read(
        &self,
        me: Uid,
        under: LayoutId,
        keyspace: KeyspaceId,
        token: Token,
    ) -> Coverage {
        if self.layouts.len() == 1 && under == self.head().id() {
            return Coverage::Known;
        }
        if self.position(under).is_none() {
            return if self.is_past(under) { Coverage::Stale } else { Coverage::Ahead };
        }
        match self.config_at(under, keyspace, token) {
            Some(config) if config.certified || config.closed.contains(&me) => Coverage::Stale,
            Some(_) => Coverage::Known,
            None => Coverage::Stale,
        }
    }

    /// Checks whether `me`, as a replica of the config that layout `under` uses for this key, may
    /// be a sync source for the config introduced by `origin`. The node must know the new config.
    /// Otherwise it could continue to acknowledge writes that the new config never receives.
    pub fn may_compare(
        &self,
        me: Uid,
        (origin, under): (LayoutId, LayoutId),
        keyspace: KeyspaceId,
        token: Token,
    ) -> Coverage {
        match self.knows(origin) {
            true => self.may_read(me, under, keyspace, token),
            false => Coverage::Ahead,
        }
    }

    // === Transition steps for a node ===

    /// Returns the sync tasks that `me` must perform and, as far as this node knows, can perform.
    pub fn to_sync(&self, me: Uid) -> Vec<SyncTask> {
        self.to_sync_of(me, self.open_parts().iter().copied())
    }

    /// Works like [`History::sync_tasks`], but considers only the given partitions.
    pub fn to_sync_of(&self, me: Uid, parts: impl IntoIterator<Item = Part>) -> Vec<SyncTask> {
        let mut tasks = Vec::new();
        self.each_open_of(parts, |keyspace, partition, configs| {
            for (at, config) in configs.iter().enumerate() {
                if config.certified
                    || !config.members.contains(&me)
                    || config.synced.contains(&me)
                    || config.initial
                {
                    continue;
                }
                let place = (keyspace, partition, self.bits());
                tasks.extend(sync_task(me, place, configs, at));
            }
        });
        tasks
    }

    /// Returns the replicas of the task's config that did not hold the partition before and are not
    /// synced yet. The flip should wait for them, so that the number of complete copies does not
    /// fall when an old replica drops its copy.
    pub fn newcomers(&self, task: &SyncTask) -> Vec<Uid> {
        let configs = self.configs(task.keyspace, Token::range(task.partition, task.bits).0);
        let held = |uid: &Uid| {
            let readable = configs.iter().filter(|it| it.flipped && it.origin != task.origin);
            readable.into_iter().any(|config| config.members.contains(uid))
        };
        let config = configs.iter().find(|config| config.origin == task.origin);
        let members = config
            .into_iter()
            .flat_map(|config| config.members.iter().filter(|uid| !config.synced.contains(uid)));
        members.copied().filter(|uid| !held(uid)).collect()
    }

    /// Returns the history with `me` marked as synced for the completed tasks.
    pub fn with_synced(&self, me: Uid, done: &[SyncTask]) -> Self {
        let mut next = self.clone();
        for task in done {
            // The config's origin may have changed, if this node has since learned of an earlier
            // layout.
            let token = Token::range(task.partition, task.bits).0;
            let origin = self.origin_at(task.origin, task.keyspace, token);
            if let Some(origin) = origin.filter(|origin| !self.is_simple(*origin)) {
                next.marks.synced((origin, task.keyspace, me), task.bits, task.partition);
            }
        }
        next
    }

    /// Returns the history after `me` has closed every superseded config and acknowledged the
    /// newest layout. Returns `None` if there is nothing to change.
    pub fn with_closed(&self, me: Uid) -> Option<Self> {
        self.with_closed_of(me, self.open_parts().iter().copied())
    }

    /// Works like [`History::with_closed`], but considers only the given partitions.
    pub fn with_closed_of(&self, me: Uid, parts: impl IntoIterator<Item = Part>) -> Option<Self> {
        let (mut next, bits, mut any) = (self.clone(), self.bits(), false);
        self.each_open_of(parts, |keyspace, partition, configs| {
            let flipped = configs.iter().filter(|config| config.flipped);
            let outdone = flipped.fold(0, |outdone, config| outdone | config.below);
            for (at, config) in configs.iter().enumerate() {
                let ours = config.members.contains(&me) && !config.closed.contains(&me);
                if ours && outdone >> at & 1 == 1 {
                    any |= next.marks.closed((config.origin, keyspace, me), bits, partition);
                }
            }
        });
        if !self.is_settled() && self.head().member(me).is_some() && !self.has_left(me) {
            next.left.insert(me, self.head().id());
            any = true;
        }
        any.then_some(next)
    }

    /// Returns the history with `me` marked as having handed off all its data.
    pub fn with_left(&self, me: Uid) -> Self {
        let mut next = self.clone();
        next.left.insert(me, self.head().id());
        next
    }

    /// Returns whether `me` has acknowledged the newest layout. For a node that is not a member of
    /// that layout, this means that it has handed off all its data.
    pub fn has_left(&self, me: Uid) -> bool {
        self.left.get(&me) == Some(&self.head().id())
    }

    /// Returns whether `me` is a replica of this partition in any active config.
    pub fn holds(&self, me: Uid, keyspace: KeyspaceId, partition: u32) -> bool {
        let configs = self.configs_of(keyspace, partition);
        configs.iter().any(|config| !config.certified && config.members.contains(&me))
    }

    /// Returns the partitions of a keyspace, out of 2^[`History::partition_bits`], for which both
    /// nodes are replicas in the same active config.
    pub fn shared(&self, keyspace: KeyspaceId, one: Uid, other: Uid) -> Vec<u32> {
        let both = |config: &Config| {
            let has = |uid| config.members.contains(&uid) && !config.lost.contains(&uid);
            !config.certified && has(one) && has(other)
        };
        let is_shared = |partition: &u32| self.configs_of(keyspace, *partition).iter().any(both);
        (0..1 << self.bits()).filter(is_shared).collect()
    }

    /// Returns whether the key has configs but `me` is not a replica in any active one. Such a node
    /// may be about to drop any data that it receives for the key, other than through a write that
    /// names its replica sets.
    pub fn is_foreign(&self, me: Uid, keyspace: KeyspaceId, token: Token) -> bool {
        let configs = self.configs(keyspace, token);
        let has_part = |config: &Config| !config.certified && config.members.contains(&me);
        !configs.is_empty() && !configs.iter().any(has_part)
    }

    /// Returns whether the newest layout cannot settle yet, because an older config is still active
    /// or a node has yet to acknowledge the layout, receive data or hand off data.
    ///
    /// Every node must acknowledge the layout, because a node that has not may be part of a
    /// concurrent change that closes a config that this layout keeps. This ensures that settled
    /// layouts are totally ordered.
    pub(super) fn waits_for_any(&self, parts: impl IntoIterator<Item = Part>) -> bool {
        let mut waits = self.members().iter().any(|it| !self.has_left(it.uid));
        if waits {
            return true;
        }
        self.each_of(parts, |keyspace, _, configs| {
            let Some((newest, before)) = configs.split_last() else { return };
            waits |= before.iter().any(|config| !config.certified);
            if self.head().keyspace_by_id(keyspace).is_none() {
                return; // the keyspace was dropped, so no replica needs to sync
            }
            let is_synced = |uid: &Uid| newest.synced.contains(uid) || newest.lost.contains(uid);
            waits |= !newest.initial && !newest.members.iter().all(is_synced);
        });
        waits
    }

    /// Returns every partition of every keyspace in the newest layout.
    pub fn parts(&self) -> impl Iterator<Item = Part> + use<> {
        let keyspaces: Vec<KeyspaceId> = self.head().keyspaces().keys().copied().collect();
        let partitions = 1_u32 << self.bits();
        keyspaces.into_iter().flat_map(move |id| (0..partitions).map(move |at| (id, at)))
    }

    /// Returns the partitions that have more than one config.
    pub fn open_parts(&self) -> &[Part] {
        self.open.get_or_init(|| {
            let is_open = |part: &Part| {
                let token = Token::range(part.1, self.bits()).0;
                self.only_config(part.0, token).is_none() && self.lineage(part.0, token).0.len() > 1
            };
            self.parts().filter(is_open).collect()
        })
    }

    /// Calls `visit` with the configs of every partition that has more than one, for each keyspace
    /// in the newest layout.
    pub fn each_open(&self, visit: impl FnMut(KeyspaceId, u32, &[Config])) {
        self.each_open_of(self.open_parts().iter().copied(), visit);
    }

    fn each_of(
        &self,
        parts: impl IntoIterator<Item = Part>,
        mut visit: impl FnMut(KeyspaceId, u32, &[Config]),
    ) {
        for (keyspace, partition) in parts {
            visit(keyspace, partition, &self.configs_of(keyspace, partition));
        }
    }

    fn each_open_of(
        &self,
        parts: impl IntoIterator<Item = Part>,
        mut visit: impl FnMut(KeyspaceId, u32, &[Config]),
    ) {
        if self.is_settled() {
            return;
        }
        self.each_of(parts, |keyspace, partition, configs| {
            if configs.len() > 1 {
                visit(keyspace, partition, configs);
            }
        });
    }

    // === Updating marks when layouts are added or dropped ===

    /// Returns whether the layout has no active predecessor to synchronize from.
    fn is_simple(&self, layout: LayoutId) -> bool {
        self.position(layout).is_some_and(|at| self.below[at] == 0)
    }

    /// Returns the marks keyed by the current origin of each config. All marks stored in a history
    /// have this form.
    pub(super) fn normalized(&self, marks: &Marks) -> Marks {
        let mut out = Marks::default();
        // Cache the origins, because many nodes have marks for the same partitions.
        let mut origins: BTreeMap<(LayoutId, KeyspaceId, u32, u32), Option<LayoutId>> =
            BTreeMap::new();
        for ((layout, keyspace, uid), mark) in marks.iter() {
            if self.position(*layout).is_none() {
                continue;
            }
            if self.is_simple(*layout) {
                // The layout has no predecessor, so its sync marks are meaningless.
                let mark = Mark { synced: Parts::default(), closed: mark.closed.clone() };
                if !mark.closed.is_empty() {
                    out.put((*layout, *keyspace, *uid), &mark);
                }
                continue;
            }
            let bits = self.bits().max(mark.synced.bits()).max(mark.closed.bits());
            for partition in 0..1 << bits {
                let which = (mark.synced.has(bits, partition), mark.closed.has(bits, partition));
                if which == (false, false) {
                    continue;
                }
                let origin = origins.entry((*layout, *keyspace, bits, partition));
                let origin = origin.or_insert_with(|| {
                    self.origin_at(*layout, *keyspace, Token::range(partition, bits).0)
                });
                if let Some(origin) = *origin {
                    put(&mut out, (origin, *keyspace, *uid), (bits, partition), which);
                }
            }
        }
        out
    }

    /// Returns the marks that remain after the layouts in `gone` are dropped. Marks for a config
    /// that layout `base` still uses are keyed by `base`.
    pub(super) fn marks_renamed(&self, base: usize, gone: Bits) -> Marks {
        let root = self.layouts[base].id();
        let mut out = Marks::default();
        for ((layout, keyspace, uid), mark) in self.marks.iter() {
            let at = self.position(*layout);
            if at.is_none_or(|at| gone >> at & 1 == 0) {
                out.put((*layout, *keyspace, *uid), mark);
                continue;
            }
            // Keep a mark only for partitions in which its config survives.
            let bits = self.bits();
            for partition in 0..1 << bits {
                let (synced, closed) =
                    (mark.synced.has(bits, partition), mark.closed.has(bits, partition));
                if !synced && !closed {
                    continue;
                }
                let token = Token::range(partition, bits).0;
                if self.origin_at(root, *keyspace, token) == Some(*layout) {
                    put(&mut out, (root, *keyspace, *uid), (bits, partition), (synced, closed));
                }
            }
        }
        out
    }
}

/// Returns the IDs of the members in the given slots of a layout.
fn uids(layout: &Layout, slots: &[u16]) -> impl Iterator<Item = Uid> {
    slots.iter().map(|slot| layout.members()[usize::from(*slot)].uid)
}

fn put(
    out: &mut Marks,
    key: (LayoutId, KeyspaceId, Uid),
    (bits, partition): (u32, u32),
    (synced, closed): (bool, bool),
) {
    if synced {
        out.synced(key, bits, partition);
    }
    if closed {
        out.closed(key, bits, partition);
    }
}

/// Builds the task with which `me` synchronizes for the config at index `at`. The source is the
/// newest readable config at or before it that has enough replicas left.
fn sync_task(
    me: Uid,
    (keyspace, partition, bits): (KeyspaceId, u32, u32),
    configs: &[Config],
    at: usize,
) -> Option<SyncTask> {
    let config = &configs[at];
    let sources = (0..=at).rev().filter(|one| *one == at || config.below >> one & 1 == 1);
    let sources: Vec<&Config> =
        sources.map(|one| &configs[one]).filter(|source| source.flipped).collect();
    let has = |source: &&&Config, needed: usize| source.readable().count() >= needed;
    // Prefer a config that still has every acknowledged write over the remains of a newer one.
    let whole = sources.iter().find(|source| has(source, source.whole_quorum()));
    let source = whole.or_else(|| sources.iter().find(|source| has(source, source.sync_quorum())));
    let source = source?;
    let has_its_writes = |other: &Config| {
        let at_other = configs.iter().position(|it| it.origin == other.origin);
        other.origin == source.origin || at_other.is_some_and(|it| source.below >> it & 1 == 1)
    };
    let also = (0..at).filter(|one| config.below >> one & 1 == 1).map(|one| &configs[one]);
    let also = also.filter(|it| it.initial && !it.certified && !has_its_writes(it));
    let also: Vec<Source> = also.map(Source::of).collect();
    if also.iter().any(|source| source.candidates.len() < source.needed) {
        return None;
    }
    let held = |other: &&Config| {
        other.origin != config.origin && other.flipped && other.members.contains(&me)
    };
    let is_new = !configs.iter().any(|other| held(&other));
    Some(SyncTask {
        keyspace,
        partition,
        bits,
        origin: config.origin,
        under: source.origin,
        candidates: source.readable().collect(),
        needed: source.sync_quorum(),
        also,
        is_new,
    })
}

fn configs_below(configs: &[Config], all: Bits) -> Bits {
    let under = (0..configs.len()).filter(|one| all >> one & 1 == 1);
    under.fold(all, |below, one| below | configs[one].below)
}

impl Config {
    fn new(layout: &Arc<Layout>, policy: &Keyspace, slots: &[u16], below: Bits) -> Self {
        Self {
            origin: layout.id(),
            members: uids(layout, slots).collect(),
            r: policy.r,
            w: policy.w,
            synced: Vec::new(),
            closed: Vec::new(),
            lost: Vec::new(),
            flipped: below == 0,
            certified: false,
            initial: below == 0,
            settled: false,
            below,
        }
    }

    /// Returns whether a layout defines the same replicas, R and W as this config.
    fn is(&self, layout: &Layout, policy: &Keyspace, slots: &[u16]) -> bool {
        (self.r, self.w) == (policy.r, policy.w)
            && self.members.len() == slots.len()
            && uids(layout, slots).all(|uid| self.members.contains(&uid))
    }
}
