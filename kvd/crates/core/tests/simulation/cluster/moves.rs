//! A node's rebalancing steps, modelled on `kvd/crates/maintenance/src/rebalance`.

use super::*;
use kvd_core::paxos::Ballot;
use kvd_core::placement::history::SyncTask;
use kvd_core::placement::partners::{Standing, partners};
use std::fmt;

/// A node's synchronization tasks in progress.
pub(super) struct Sync {
    id: u64,
    /// The tasks, each with the partners that it still has to synchronize with.
    tasks: Vec<(SyncTask, BTreeSet<Uid>)>,
}

/// One replica's copy of a key.
#[derive(Clone)]
pub(super) struct Copy {
    writes: Held,
    register: Register,
    /// An upper bound on the time of every ballot that the replica has promised.
    through: u64,
}

impl fmt::Debug for Copy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (taken, promised) = (self.register.taken(), self.register.promised());
        write!(f, "{:b} accepted {} promised {}", self.writes, taken.time, promised.time)
    }
}

/// The stage of a synchronization between two replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// The replicas exchange their copies.
    Copies,
    /// The partner reports its highest promise. Used only for registers.
    Promises,
    /// The partner confirms that it has not closed the config in the meantime.
    Still,
}

/// One synchronization request.
#[derive(Clone, Debug)]
pub(super) struct Compare {
    pub(super) sync: u64,
    pub(super) task: usize,
    pub(super) key: usize,
    pub(super) origin: LayoutId,
    pub(super) under: LayoutId,
    /// The requester's copy.
    pub(super) copy: Copy,
    pub(super) stage: Stage,
    /// Whether the requester knows that the partner lost its data.
    pub(super) is_lossy: bool,
}

/// The handoff of a copy that a node is about to drop.
pub(super) struct Giving {
    id: u64,
    key: usize,
    /// The accepted ballot when the handoff started.
    taken: Ballot,
    /// The new replicas that have not confirmed the copy yet.
    unlike: BTreeSet<usize>,
}

impl Sim {
    pub(super) fn work_somewhere(&mut self) {
        let acting = self.acting();
        if let Some(at) = self.rng.pick(&acting) {
            self.work(at);
        }
    }

    /// Returns a node's copy of a key.
    pub(super) fn copy(&self, at: usize, key: usize) -> Copy {
        let node = &self.nodes[at];
        let (register, through) = (node.registers.keys[key].clone(), node.registers.through());
        Copy { writes: node.copies[key], register, through }
    }

    /// Merges another node's copy into this node's.
    pub(super) fn take_in(&mut self, at: usize, key: usize, copy: &Copy) {
        self.nodes[at].copies[key] |= copy.writes;
        self.nodes[at].registers.keys[key].learn(&copy.register);
    }

    /// Performs one round of a node's rebalancing work.
    pub(super) fn work(&mut self, at: usize) {
        let me = uid(at);
        self.regain_vote(at);
        let parts = self.parts(&self.nodes[at].history);
        if !self.leaves_open(at)
            && let Some(next) = self.nodes[at].history.with_closed_of(me, parts.clone())
        {
            self.grow(at, next);
        }
        // Occasionally restart a synchronization, in case it is stuck.
        if self.nodes[at].sync.is_none() || self.rng.one_in(4) {
            self.begin_sync(at);
        }
        if self.nodes[at].giving.is_none() || self.rng.one_in(4) {
            self.begin_giving(at);
        }
        self.leave(at);
        let history = &self.nodes[at].history;
        if !history.is_settled() {
            let mut next = (**history).clone();
            if next.settle_of(7, parts) {
                self.grow(at, next);
            }
        }
    }

    fn begin_sync(&mut self, at: usize) {
        let (me, history) = (uid(at), Arc::clone(&self.nodes[at].history));
        self.nodes[at].sync = None;
        let tasks = history.to_sync_of(me, self.parts(&history));
        if tasks.is_empty() {
            return;
        }
        let id = self.id();
        let mut under_way = Sync { id, tasks: Vec::new() };
        for task in tasks {
            let key = self.key_of(&history, task.partition);
            let has_vote = self.nodes[at].registers.has_vote();
            let counts = usize::from(task.candidates.contains(&me) && has_vote);
            let others = task.candidates.iter().copied().filter(|uid| *uid != me);
            let others: Vec<Uid> = others.collect();
            let Some(others) = self.partners(at, &others, task.needed.saturating_sub(counts))
            else {
                continue;
            };
            for to in &others {
                let compare = Compare {
                    sync: id,
                    task: under_way.tasks.len(),
                    key,
                    origin: task.origin,
                    under: task.under,
                    copy: self.copy(at, key),
                    stage: Stage::Copies,
                    is_lossy: !self.nodes[node_of(*to)].registers.has_vote(),
                };
                self.send(at, node_of(*to), Body::Compare(compare));
            }
            under_way.tasks.push((task, others.into_iter().collect()));
        }
        self.nodes[at].sync = Some(under_way);
        self.end_sync(at);
    }

    /// Selects the candidates that a node synchronizes with, or returns `None` if it must wait.
    fn partners(&mut self, at: usize, candidates: &[Uid], needed: usize) -> Option<Vec<Uid>> {
        let mut candidates: Vec<(Uid, Standing)> =
            candidates.iter().map(|uid| (*uid, self.standing(at, node_of(*uid)))).collect();
        self.rng.shuffle(&mut candidates);
        let mut chosen = partners(&candidates, needed).ok()?;
        if self.bug == Some(Bug::LevelWithEnough) {
            chosen.truncate(needed);
        }
        Some(chosen)
    }

    fn standing(&mut self, at: usize, other: usize) -> Standing {
        match () {
            () if self.nodes[other].is_dead => Standing::Dead,
            () if self.reaches(at, other) && !self.nodes[other].registers.has_vote() => {
                Standing::Lossy
            }
            () if self.reaches(at, other) => Standing::There,
            // Writes that only this node has are missed until it is reachable again.
            () if self.takes_for_dead => {
                self.has_missed = true;
                Standing::Dead
            }
            () => Standing::Away,
        }
    }

    pub(super) fn compared(
        &mut self,
        at: usize,
        from: usize,
        compare: &Compare,
        copy: Option<Copy>,
    ) {
        let Some(copy) = copy else { return };
        if self.is_linearizable() {
            return self.registers_compared(at, from, compare, (&copy.register, copy.through));
        }
        self.take_in(at, compare.key, &copy);
        if self.nodes[at].sync.as_ref().is_none_or(|sync| sync.id != compare.sync) {
            return;
        }
        if compare.stage != Stage::Still {
            let copy = self.copy(at, compare.key);
            let again = Compare { copy, stage: Stage::Still, ..compare.clone() };
            return self.send(at, from, Body::Compare(again));
        }
        self.is_level_with(at, from, compare);
    }

    /// Records that the synchronization with one partner is complete.
    pub(super) fn is_level_with(&mut self, at: usize, with: usize, compare: &Compare) {
        let sync = self.nodes[at].sync.as_mut().filter(|sync| sync.id == compare.sync);
        if let Some(sync) = sync {
            sync.tasks[compare.task].1.remove(&uid(with));
            self.end_sync(at);
        }
    }

    /// Marks the completed tasks as synced in the node's history.
    fn end_sync(&mut self, at: usize) {
        let Some(sync) = self.nodes[at].sync.as_mut() else { return };
        let is_done = |(_, unlike): &(SyncTask, BTreeSet<Uid>)| unlike.is_empty();
        let done: Vec<SyncTask> =
            sync.tasks.iter().filter(|it| is_done(it)).map(|(task, _)| task.clone()).collect();
        if !done.is_empty() {
            let next = self.nodes[at].history.with_synced(uid(at), &done);
            self.grow(at, next);
        }
        if self.nodes[at].sync.as_ref().is_some_and(|sync| sync.tasks.iter().all(is_done)) {
            self.nodes[at].sync = None;
        }
    }

    // === Dropping copies ===

    /// Returns whether an injected bug prevents the node from closing configs.
    fn leaves_open(&self, at: usize) -> bool {
        match self.bug {
            Some(Bug::NoClose) => true,
            Some(Bug::DropBeforeRefusing) => (0..KEYS).any(|key| self.is_foreign(at, key)),
            _ => false,
        }
    }

    fn is_foreign(&self, at: usize, key: usize) -> bool {
        let history = &self.nodes[at].history;
        let part = self.keys[key].partition(history.bits());
        if self.bug == Some(Bug::DropBeforeRefusing) {
            let configs = history.configs(self.keyspace, self.keys[key]);
            let newest = configs.last().expect("the keyspace should have a config");
            return newest.flipped && !newest.members.contains(&uid(at));
        }
        !history.holds(uid(at), self.keyspace, part)
    }

    fn begin_giving(&mut self, at: usize) {
        self.nodes[at].giving = None;
        let foreign = |key: &usize| self.holds(at, *key) && self.is_foreign(at, *key);
        let Some(key) = (0..KEYS).find(foreign) else { return };
        let configs = self.nodes[at].history.configs(self.keyspace, self.keys[key]);
        let newest = configs.last().expect("the keyspace should have a config");
        let (heirs, needed) = (newest.members.clone(), newest.write_quorum(newest.w).into());
        let Some(heirs) = self.partners(at, &heirs, needed) else { return };
        let heirs: BTreeSet<usize> = heirs.into_iter().map(node_of).collect();
        let (id, copy) = (self.id(), self.copy(at, key));
        for to in &heirs {
            self.send(at, *to, Body::Rescue { giving: id, key, copy: copy.clone() });
        }
        self.nodes[at].giving =
            Some(Giving { id, key, taken: copy.register.taken(), unlike: heirs });
    }

    /// Returns whether a node has any data for a key.
    fn holds(&self, at: usize, key: usize) -> bool {
        let node = &self.nodes[at];
        node.copies[key] != 0 || node.registers.keys[key] != Register::default()
    }

    pub(super) fn rescued(&mut self, at: usize, from: usize, giving: u64, copy: Copy) {
        let under_way = self.nodes[at].giving.as_ref().filter(|it| it.id == giving);
        let Some(key) = under_way.map(|it| it.key) else { return };
        self.take_in(at, key, &copy);
        if !copy.register.has_all_of(&self.nodes[at].registers.keys[key]) {
            return self.level(at, key, None);
        }
        let Some(under_way) = &mut self.nodes[at].giving else { return };
        under_way.unlike.remove(&from);
        if under_way.unlike.is_empty() {
            self.send(at, at, Body::Drop { giving });
        }
    }

    pub(super) fn drop_copies(&mut self, at: usize, giving: u64) {
        let Some(under_way) = self.nodes[at].giving.take_if(|it| it.id == giving) else { return };
        let key = under_way.key;
        // The node may have become a replica again during the handoff.
        let has_changed = self.nodes[at].registers.keys[key].taken() != under_way.taken;
        if !self.is_foreign(at, key) || has_changed {
            return;
        }
        self.note(|sim| format!("n{at} drops k{key} {:b}", sim.nodes[at].copies[key]));
        self.nodes[at].copies[key] = 0;
        self.nodes[at].registers.give_up(key);
        self.counts.given_up += 1;
    }

    /// Records that a leaving node has handed off all its data, if it has.
    fn leave(&mut self, at: usize) {
        let (me, history) = (uid(at), &self.nodes[at].history);
        let leaves = history.head().member(me).is_none() && !history.has_left(me);
        let parts = self.parts(history);
        let holds = |(keyspace, part): &Part| history.holds(me, *keyspace, *part);
        if leaves && !parts.iter().any(holds) && !(0..KEYS).any(|key| self.holds(at, key)) {
            let next = history.with_left(me);
            self.grow(at, next);
        }
    }
}
