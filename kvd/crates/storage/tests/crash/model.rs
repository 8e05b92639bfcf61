//! A model of the data that a store must contain, given the writes that it acknowledged.

use kvd_core::id::{Incarnation, RequestId};
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::value::Value;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::{Action, Intent, Mine, Minter, Object, Record};
use kvd_core::version::vector::{Actor, Dot};
use kvd_storage::record;
use std::fmt;

/// The reason why a test run failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Data that had been acknowledged or returned to a reader is missing.
    Lost(String),
    /// The store misbehaved in some other way.
    Wrong(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(what) => write!(f, "data loss: {what}"),
            Self::Wrong(what) => write!(f, "incorrect behavior: {what}"),
        }
    }
}

pub(crate) fn wrong<T>(what: impl Into<String>) -> Result<T, Failure> {
    Err(Failure::Wrong(what.into()))
}

/// A write that was submitted for a key.
#[derive(Clone, Debug)]
pub(crate) enum Write {
    Coordinate(Intent),
    Merge(Object),
    /// A touch, with its timestamp and the new expiry time.
    Touch((u64, u64)),
    /// The collection of a tombstone, conditional on its digest.
    Reap(Key, Digest),
    /// The unconditional removal of a hint.
    Drop,
}

/// A key's acknowledged copy, and the later unacknowledged writes that may have changed it, in
/// order.
#[derive(Default)]
pub(crate) struct Copies {
    pub(crate) certain: Option<Object>,
    pub(crate) doubtful: Vec<(Write, Option<Dot>)>,
}

/// A node metadata entry's acknowledged value, and the later unacknowledged values that may have
/// replaced it, in order.
#[derive(Default)]
pub(crate) struct Values {
    pub(crate) certain: Option<Vec<u8>>,
    pub(crate) doubtful: Vec<Vec<u8>>,
}

/// Returns the copy that results from applying `write`, with the dot `dot`, to the copy `local`.
pub(crate) fn after(
    local: Option<&Object>,
    write: &Write,
    dot: Option<Dot>,
) -> Result<Option<Object>, Failure> {
    match (write, dot) {
        (Write::Merge(object), _) => {
            let mut copy = local.cloned().unwrap_or_default();
            copy.merge(object);
            Ok(Some(copy))
        }
        (Write::Touch(times), _) => {
            Ok(local.map(|copy| touched(copy, *times).unwrap_or_else(|| copy.clone())))
        }
        (Write::Drop, _) => Ok(None),
        (Write::Reap(key, digest), _) => {
            let is_it = |copy: &&Object| {
                copy.live(0).is_empty() && Digest::of(&record::stored_key(key), copy) == *digest
            };
            Ok(local.filter(|copy| !is_it(copy)).cloned())
        }
        (Write::Coordinate(intent), Some(dot)) => {
            let incarnation = Incarnation(1); // arbitrary, because only the actor is compared
            let mine = Some(Mine { incarnation, actor: dot.actor });
            let local = local.cloned().map(|copy| copy.with_mine(mine));
            let mut clock = HybridClock::resume(Counter(dot.counter.0 - 1));
            let minter =
                Minter { incarnation, clock: &mut clock, now_ms: 0, fresh_actor: dot.actor };
            match Object::coordinate(local, intent, minter) {
                Ok(done) => Ok(Some(done.object.with_mine(None))),
                Err(refused) => {
                    wrong(format!("the store accepted a write that the model rejects: {refused}"))
                }
            }
        }
        (Write::Coordinate(_), None) => wrong("a coordinated write has no dot"),
    }
}

pub(crate) fn touch_intent(ends_ms: u64) -> Intent {
    let (request, ends_ms) = (RequestId(0), Some(ends_ms));
    let record = Record { value: None, request, checksum: 0, rank: None, ends_ms };
    Intent { action: Action::Touch, uses_metadata: true, ..Intent::new(None, record) }
}

/// Returns a copy after a touch, or `None` unless the copy has exactly one value.
pub(crate) fn touched(copy: &Object, (now_ms, ends_ms): (u64, u64)) -> Option<Object> {
    let clock = &mut HybridClock::resume(Counter(0));
    let minter = Minter { incarnation: Incarnation(1), clock, now_ms, fresh_actor: Actor(0) };
    Some(Object::coordinate(Some(copy.clone()), &touch_intent(ends_ms), minter).ok()?.object)
}

impl Copies {
    pub(crate) fn wrote(
        &mut self,
        write: Write,
        dot: Option<Dot>,
        acked: bool,
    ) -> Result<(), Failure> {
        if !acked {
            self.doubtful.push((write, dot));
            return Ok(());
        }
        if !self.doubtful.is_empty() {
            return wrong("a write was acknowledged after an earlier write failed");
        }
        self.certain = after(self.certain.as_ref(), &write, dot)?;
        Ok(())
    }

    /// Checks that the copy found after a restart is a possible state, and adopts it as the
    /// acknowledged copy.
    pub(crate) fn resolve(&mut self, found: Option<Object>) -> Result<(), Failure> {
        let found = found.map(|object| object.with_mine(None));
        let mut state = self.certain.clone();
        let mut possible = vec![state.clone()];
        for (write, dot) in std::mem::take(&mut self.doubtful) {
            // If a write was never reported as prepared, its dot can only be learned from the
            // stored copy.
            let dot = dot.or_else(|| dot_of(found.as_ref()?, &write));
            if dot.is_none() && matches!(write, Write::Coordinate(_)) {
                break;
            }
            state = after(state.as_ref(), &write, dot)?;
            possible.push(state.clone());
        }
        if possible.contains(&found) {
            self.certain = found;
            return Ok(());
        }
        let possible: Vec<String> = possible.iter().map(|copy| shown(copy.as_ref())).collect();
        let what = format!("found {}, expected one of {}", shown(found.as_ref()), possible.join(" | "));
        let covered = |copy: &Object| {
            let upto = copy.clock().upto().iter();
            let dots = upto.map(|(&actor, &counter)| Dot { actor, counter });
            let seen = found.as_ref().map(Object::clock);
            let mut dots = dots.chain(copy.clock().dots().iter().copied());
            seen.is_some_and(|seen| dots.all(|dot| seen.covers(dot)))
        };
        match self.certain.as_ref().is_none_or(covered) {
            true => wrong(what),
            false => Err(Failure::Lost(what)),
        }
    }
}

impl Values {
    pub(crate) fn resolve(&mut self, found: Option<Vec<u8>>) -> Result<(), Failure> {
        let doubtful = std::mem::take(&mut self.doubtful);
        if found == self.certain || found.as_ref().is_some_and(|found| doubtful.contains(found)) {
            self.certain = found;
            return Ok(());
        }
        Err(Failure::Lost(format!("node metadata entry: found {found:?}, expected {:?}", self.certain)))
    }
}

fn dot_of(object: &Object, write: &Write) -> Option<Dot> {
    let Write::Coordinate(intent) = write else { return None };
    let mut siblings = object.siblings().iter();
    siblings.find(|(_, record)| record.request == intent.record.request).map(|(dot, _)| *dot)
}

/// Formats an object for failure messages, showing its clock and the length of each sibling.
pub(crate) fn shown(object: Option<&Object>) -> String {
    let Some(object) = object else { return "nothing".to_owned() };
    let sibling = |(dot, record): (&Dot, &Record)| {
        format!("{dot:?}={:?}", record.value.as_ref().map(Value::length))
    };
    let siblings: Vec<String> = object.siblings().iter().map(sibling).collect();
    format!("[{}] {{{}}}", object.clock(), siblings.join(" "))
}

/// Checks that every value in an object matches its end-to-end checksum.
pub(crate) fn check_values(key: &Key, object: &Object) -> Result<(), Failure> {
    for record in object.siblings().values() {
        let value = record.value.as_ref().map(|value| &value.stored()[..]);
        if record.checksum != record::value_checksum(key.bytes(), value) {
            return wrong(format!("{key:?} has a value that was never written"));
        }
    }
    Ok(())
}
