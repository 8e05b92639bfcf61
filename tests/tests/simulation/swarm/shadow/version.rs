//! The shadow's summary of a stored object, and its own definition of which copies contain a write.

use bytes::Bytes;
use kvd::simulation::record;
use kvd_core::paxos::{Ballot, Register};
use kvd_core::version::object::{Object, Outline};
use kvd_core::version::vector::{Actor, Dot};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct Version {
    outline: Arc<Outline>,
    /// Whether the node knows that this copy may lack writes.
    pub is_partial: bool,
    /// The ballot that a register has promised, if the entry shows it.
    pub promised: Option<Ballot>,
}

impl Version {
    pub(super) fn from_object(object: &Object) -> Self {
        Self {
            outline: Arc::new(Outline::from_object(object)),
            is_partial: object.is_partial(),
            promised: Some(Register::from_object(object.clone()).promised_ballot()),
        }
    }

    pub(super) fn from_outline(outline: Outline) -> Self {
        Self { outline: Arc::new(outline), is_partial: false, promised: None }
    }

    /// Decodes the value of a WAL entry. Returns `None` for a removal.
    pub(super) fn from_entry(stored_key: &[u8], value: &Bytes) -> Option<Self> {
        if value.is_empty() {
            return None;
        }
        if let Some(pointer) = record::decode_pointer_record(stored_key, value) {
            return Some(Self::from_outline(pointer.outline().clone()));
        }
        let object = record::decode(stored_key, value.clone());
        Some(Self::from_object(&object.unwrap_or_else(|_| Object::corrupt())))
    }

    /// Returns whether this copy has seen every write that `other` has, or has a write that outranks
    /// them. The writes of `retired` actors have been superseded everywhere.
    pub(super) fn includes(&self, other: &Self, retired: &BTreeSet<Actor>) -> bool {
        if let Some(theirs) = other.outline.ranked_write() {
            return self.outline.ranked_write().is_some_and(|ours| ours >= theirs);
        }
        other.dots().all(|dot| self.outline.clock().covers(dot) || retired.contains(&dot.actor))
    }

    /// Returns the actors that `next` has removed from this copy's clock, although it has kept or
    /// superseded all siblings.
    pub(super) fn find_retired_actors(&self, next: &Self) -> Vec<Actor> {
        let kept = BTreeSet::from_iter(next.dots().map(|dot| dot.actor));
        if kept.len() < 2 || self.outline.ranked_write().is_some() {
            return Vec::new();
        }
        self.dots().map(|dot| dot.actor).filter(|actor| !kept.contains(actor)).collect()
    }

    /// Returns the latest dot of each clock entry.
    fn dots(&self) -> impl Iterator<Item = Dot> {
        let clock = self.outline.clock();
        let latest = clock.upto().iter().map(|(&actor, &counter)| Dot { actor, counter });
        latest.chain(clock.dots().iter().copied())
    }

    pub(super) fn is_live(&self, unix_ms: u64) -> bool {
        self.outline.has_value() && self.outline.expires_at_ms().is_none_or(|at_ms| at_ms > unix_ms)
    }

    pub(super) fn accepted_ballot(&self) -> Ballot {
        let accepted = self.outline.ranked_write();
        accepted.map(|(rank, dot)| Ballot { time: rank.0, tag: dot.actor.0 }).unwrap_or_default()
    }

    /// Returns the ballot up to which this register rejects prepare requests.
    pub(super) fn highest_ballot(&self) -> Ballot {
        self.promised.unwrap_or_default().max(self.accepted_ballot())
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.outline.has_value() { "value" } else { "no value" };
        match self.outline.ranked_write() {
            Some((rank, _)) => write!(out, "({kind}, {rank:?})"),
            None => write!(out, "({kind}, {:?})", self.outline.clock()),
        }
    }
}
