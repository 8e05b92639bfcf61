//! The progress of one group watch. The caller reads what [`GroupWatch::plan`] requests, and sends
//! the client what the resulting [`Delivery`] selects.
//!
//! A change list is *anchored* if everything on its replica has either been delivered or follows
//! the watch's position in the list. A listing anchors the lists of the replicas that it reads,
//! at positions taken before it starts. Replicas converge, so one anchored list on a current replica
//! guarantees that every change is eventually delivered. The other lists only speed up delivery.
//! When no anchored list is left, the group is listed again.
//!
//! A replica does not report a change twice. A list therefore stays anchored only if each delivered
//! state covers the copy on its replica, because a stale read could otherwise undo that change.

use super::list::{Changes, Position};
use super::view::ClientView;
use super::{KeyState, StateHash};
use crate::id::Uid;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The minimum interval between two listings that search for expired values.
const SWEEP_INTERVAL_MS: u64 = 1_000;

/// A watch's position in the change list of one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FollowedList {
    pub(super) replica: Uid,
    pub(super) position: Position,
    pub(super) is_anchored: bool,
}

/// The reason for listing the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// The listing replaces the client's copy.
    Snapshot,
    /// The listing is not delivered. If it has this digest, it equals the client's copy and anchors
    /// the lists without a reset.
    Verify(u64),
    /// The listing finds the values that expired at or after this time, and those that expire next.
    Sweep(u64),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    Following,
    /// The changed keys did not fit into one reply. Of the keys that changed before the positions in
    /// `through`, those up to `after` have been delivered.
    Paging {
        after: Bytes,
        through: Vec<Position>,
    },
    /// The group has been listed up to `after`, which is empty before the first page.
    Listing {
        after: Bytes,
        purpose: Purpose,
    },
}

/// The guarantee that a keyspace gives for successive reads of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadOrder {
    /// A read never returns an older state than an earlier read did.
    Monotonic,
    /// A read can miss a write that an earlier read returned.
    Unordered,
}

/// The next read of a group watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Plan {
    /// List the keys that follow this key, and call [`GroupWatch::apply_listing`].
    List(Bytes),
    /// Read some of the first keys, and call [`GroupWatch::apply_changes`].
    Read(ChangedKeys),
}

/// The keys that may have changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangedKeys {
    /// Each key, with the replicas whose copies the read must cover. They include those that reported
    /// the key, because a quorum could miss a write that is still in flight.
    pub keys: BTreeMap<Bytes, Vec<Uid>>,
    /// The anchored replicas that did not respond, and whose copies the read could miss.
    uncovered: Vec<Uid>,
    through: Vec<Position>,
    has_more: bool,
}

/// The result of one step of a watch.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Delivery {
    /// The indexes of the states that the client must receive.
    pub selected: Vec<usize>,
    /// Whether the reply starts a snapshot.
    pub is_reset: bool,
    /// Whether a reply must be sent, even if it has no items.
    pub must_reply: bool,
    /// Whether the next step can run without waiting for a notification.
    pub has_next_step: bool,
}

impl Delivery {
    /// Returns the delivery for a key watch whose client last received the state `delivered`.
    pub fn for_key(delivered: Option<StateHash>, current: StateHash) -> Self {
        let has_item = delivered.unwrap_or(StateHash::ABSENT) != current;
        Self {
            selected: Vec::from_iter(has_item.then_some(0)),
            is_reset: delivered.is_none(),
            must_reply: delivered != Some(current),
            has_next_step: false,
        }
    }
}

/// The state of a group watch. It is also the content of the watch's cursor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupWatch {
    pub(super) lists: Vec<FollowedList>,
    pub(super) phase: Phase,
    pub(super) view: ClientView,
    /// The time at which the last sweep ended, in Unix milliseconds.
    pub(super) swept_at_ms: u64,
    /// Whether the last reply announced another.
    pub(super) owes_reply: bool,
}

impl Default for GroupWatch {
    fn default() -> Self {
        let (phase, view) = (Phase::Following, ClientView::unknown());
        Self { lists: Vec::new(), phase, view, swept_at_ms: 0, owes_reply: false }
    }
}

impl GroupWatch {
    /// Returns the position from which to request the changes on `replica`.
    pub fn position(&self, replica: Uid) -> Option<Position> {
        self.lists.iter().find(|list| list.replica == replica).map(|list| list.position)
    }

    /// Returns whether a listing is in progress. [`Self::plan`] then ignores its reports.
    pub fn is_listing(&self) -> bool {
        matches!(self.phase, Phase::Listing { .. })
    }

    /// Returns whether any list is anchored. Otherwise, only periodic listings reveal changes.
    pub fn is_anchored(&self) -> bool {
        self.lists.iter().any(|list| list.is_anchored)
    }

    /// Returns whether another reply follows the last one without waiting for a change.
    pub fn owes_reply(&self) -> bool {
        self.owes_reply
    }

    /// Returns whether [`Self::compact`] would discard nothing.
    pub fn is_compact(&self) -> bool {
        self.view.is_compact()
    }

    /// Reduces the watch's memory use to a few KiB, at the cost of more duplicates and sweeps.
    pub fn compact(&mut self) {
        self.view.compact();
    }

    /// Returns the time at which the next step is due even without a notification, in Unix
    /// milliseconds.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.view
            .expiries
            .first()
            .map(|(at_ms, _)| *at_ms)
            .into_iter()
            .chain(self.sweep_at_ms())
            .min()
    }

    fn sweep_at_ms(&self) -> Option<u64> {
        let earliest_ms = self.swept_at_ms.saturating_add(SWEEP_INTERVAL_MS);
        (self.view.horizon_ms != u64::MAX).then(|| self.view.horizon_ms.max(earliest_ms))
    }

    /// Decides what to read next. `replicas` are the group's current replicas. `reports` holds the
    /// changes since [`Self::position`] for each of them that responded.
    pub fn plan(
        &mut self,
        replicas: &[Uid],
        reports: Vec<(Uid, Changes)>,
        order: ReadOrder,
        now_ms: u64,
    ) -> Plan {
        if let Phase::Listing { after, .. } = &self.phase {
            return Plan::List(after.clone());
        }
        let is_reported = |uid: Uid| reports.iter().any(|(replica, _)| *replica == uid);
        self.lists.retain(|list| replicas.contains(&list.replica));
        for (replica, changes) in reports.iter().filter(|(_, changes)| !changes.is_continuous) {
            let (replica, position) = (*replica, changes.position);
            self.lists.retain(|list| list.replica != replica);
            self.lists.push(FollowedList { replica, position, is_anchored: false });
        }
        if !self.lists.iter().any(|list| list.is_anchored && is_reported(list.replica)) {
            let follow = |(replica, changes): (Uid, Changes)| FollowedList {
                replica,
                position: changes.position,
                is_anchored: true,
            };
            self.lists = reports.into_iter().map(follow).collect();
            let purpose = self.view.digest.map_or(Purpose::Snapshot, Purpose::Verify);
            self.view = ClientView::empty();
            return self.start_listing(purpose);
        }
        if self.phase == Phase::Following && self.sweep_at_ms().is_some_and(|at_ms| at_ms <= now_ms)
        {
            let horizon_ms = std::mem::replace(&mut self.view.horizon_ms, u64::MAX);
            let times = self.view.expiries.drain(..).map(|(at_ms, _)| at_ms);
            let since_ms = times.fold(horizon_ms, u64::min);
            return self.start_listing(Purpose::Sweep(since_ms));
        }
        let anchored =
            self.lists.iter().filter(|it| it.is_anchored && order == ReadOrder::Unordered);
        let (covered, uncovered): (Vec<Uid>, _) =
            anchored.map(|it| it.replica).partition(|uid| is_reported(*uid));
        Plan::Read(ChangedKeys {
            uncovered,
            ..self.collect_changed_keys(reports, &covered, now_ms)
        })
    }

    fn start_listing(&mut self, purpose: Purpose) -> Plan {
        self.phase = Phase::Listing { after: Bytes::new(), purpose };
        Plan::List(Bytes::new())
    }

    fn collect_changed_keys(
        &self,
        reports: Vec<(Uid, Changes)>,
        covered: &[Uid],
        now_ms: u64,
    ) -> ChangedKeys {
        let mut changed = ChangedKeys {
            keys: BTreeMap::new(),
            uncovered: Vec::new(),
            through: Vec::new(),
            has_more: false,
        };
        for (_, key) in self.view.expiries.iter().take_while(|(at_ms, _)| *at_ms <= now_ms) {
            changed.keys.insert(key.clone(), covered.to_vec());
        }
        for (replica, changes) in reports {
            changed.through.push(changes.position);
            changed.has_more |= changes.has_more;
            for key in changes.keys {
                let reporters = changed.keys.entry(key).or_insert_with(|| covered.to_vec());
                if !reporters.contains(&replica) {
                    reporters.push(replica);
                }
            }
        }
        if let Phase::Paging { after, through } = &self.phase {
            // The earlier pages did not cover the changes that have been reported since.
            changed.keys.retain(|key, _| key > after);
            changed.through.retain_mut(|position| {
                let earlier = through.iter().find(|it| it.list == position.list);
                earlier.map(|it| position.sequence = position.sequence.min(it.sequence)).is_some()
            });
            changed.has_more = true;
        }
        changed
    }

    /// Processes the current states of the first keys of `changed`.
    pub fn apply_changes(&mut self, changed: ChangedKeys, states: &[&KeyState]) -> Delivery {
        let selected = self.select_unknown(states, |_| true);
        if !selected.is_empty() {
            self.retain_anchors(|uid| !changed.uncovered.contains(uid));
        }
        let is_finished = states.len() == changed.keys.len();
        if is_finished {
            for list in &mut self.lists {
                if let Some(end) = changed.through.iter().find(|it| it.list == list.position.list) {
                    list.position.sequence = list.position.sequence.max(end.sequence);
                }
            }
            self.phase = Phase::Following;
        } else if let Some(last) = states.last() {
            self.phase = Phase::Paging { after: last.key.clone(), through: changed.through };
        }
        self.deliver(selected, changed.has_more || !is_finished)
    }

    /// Processes one page of a listing that read the replicas in `covered`. `through` is the last key
    /// that the page covers, or `None` at the end of the group.
    pub fn apply_listing(
        &mut self,
        states: &[&KeyState],
        through: Option<Bytes>,
        covered: &[Uid],
        now_ms: u64,
    ) -> Delivery {
        let Phase::Listing { after, purpose } = &self.phase else { return Delivery::default() };
        let (is_first, is_last, purpose) = (after.is_empty(), through.is_none(), *purpose);
        self.phase = through.map_or(Phase::Following, |after| Phase::Listing { after, purpose });
        if let Purpose::Sweep(since_ms) = purpose {
            self.swept_at_ms = now_ms;
            let selected = self.select_unknown(states, |it| it.expired_at_ms >= Some(since_ms));
            if !selected.is_empty() {
                self.retain_anchors(|uid| covered.contains(uid));
            }
            return self.deliver(selected, true);
        }
        self.retain_anchors(|uid| covered.contains(uid));
        let is_live = |index: &usize| states[*index].hash != StateHash::ABSENT;
        let selected: Vec<usize> = (0..states.len()).filter(is_live).collect();
        for index in &selected {
            self.view.record(states[*index], true);
            self.view.schedule_expiry(states[*index]);
        }
        // Without an anchor, another step would only list the group again.
        let has_next_step = !is_last || self.is_anchored();
        match purpose {
            Purpose::Verify(expected) if is_last && self.view.digest != Some(expected) => {
                *self = Self::default();
                self.deliver(Vec::new(), true)
            }
            Purpose::Verify(_) => self.deliver(Vec::new(), has_next_step),
            _ => {
                self.owes_reply = !is_last;
                Delivery { selected, is_reset: is_first, must_reply: true, has_next_step }
            }
        }
    }

    fn retain_anchors(&mut self, is_covered: impl Fn(&Uid) -> bool) {
        self.lists.iter_mut().for_each(|list| list.is_anchored &= is_covered(&list.replica));
    }

    /// Schedules the expiry of all `states`, and selects the relevant ones that the client may lack.
    fn select_unknown(
        &mut self,
        states: &[&KeyState],
        is_relevant: impl Fn(&KeyState) -> bool,
    ) -> Vec<usize> {
        let is_selected =
            |index: &usize| is_relevant(states[*index]) && !self.view.holds(states[*index]);
        let selected: Vec<usize> = (0..states.len()).filter(is_selected).collect();
        selected.iter().for_each(|index| self.view.record(states[*index], false));
        states.iter().for_each(|state| self.view.schedule_expiry(state));
        selected
    }

    fn deliver(&mut self, selected: Vec<usize>, has_next_step: bool) -> Delivery {
        let must_reply = !selected.is_empty() || (self.owes_reply && !has_next_step);
        if must_reply {
            self.owes_reply = has_next_step;
        }
        Delivery { selected, is_reset: false, must_reply, has_next_step }
    }
}
