//! What a store has to have, by what it answered.

use kvd_core::id::{Incarnation, RequestId};
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::value::Value;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::{Action, Intent, Mine, Minter, Object, Record};
use kvd_core::version::vector::{Actor, Dot};
use kvd_storage::record;
use std::fmt;

/// Why a run failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// What had been acknowledged, or shown, is not there.
    Lost(String),
    /// Anything else.
    Wrong(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(what) => write!(f, "lost: {what}"),
            Self::Wrong(what) => write!(f, "wrong: {what}"),
        }
    }
}

pub(crate) fn wrong<T>(what: impl Into<String>) -> Result<T, Failure> {
    Err(Failure::Wrong(what.into()))
}

/// A write of a key, as it was asked for.
#[derive(Clone, Debug)]
pub(crate) enum Write {
    Coordinate(Intent),
    Merge(Object),
    /// Its time and the new expiry.
    Touch((u64, u64)),
    /// Of a tombstone, if it is just this one.
    Reap(Key, Digest),
    /// Of a hint, whatever it is.
    Drop,
}

/// A key's copy, and the writes that may have changed it since, in order.
#[derive(Default)]
pub(crate) struct Copies {
    pub(crate) certain: Option<Object>,
    pub(crate) doubtful: Vec<(Write, Option<Dot>)>,
}

/// A fact's value, and those that may have replaced it since, in order.
#[derive(Default)]
pub(crate) struct Values {
    pub(crate) certain: Option<Vec<u8>>,
    pub(crate) doubtful: Vec<Vec<u8>>,
}

/// What a replica whose copy is `local` has after `write`, if its dot was `dot`.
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
            let incarnation = Incarnation(1); // of the model; only the actor shows
            let mine = Some(Mine { incarnation, actor: dot.actor });
            let local = local.cloned().map(|copy| copy.with_mine(mine));
            let mut clock = HybridClock::resume(Counter(dot.counter.0 - 1));
            let minter =
                Minter { incarnation, clock: &mut clock, now_ms: 0, fresh_actor: dot.actor };
            match Object::coordinate(local, intent, minter) {
                Ok(done) => Ok(Some(done.object.with_mine(None))),
                Err(refused) => {
                    wrong(format!("a write was taken that is to be refused: {refused}"))
                }
            }
        }
        (Write::Coordinate(_), None) => wrong("a coordinated write has a dot"),
    }
}

pub(crate) fn touch_intent(ends_ms: u64) -> Intent {
    let (request, ends_ms) = (RequestId(0), Some(ends_ms));
    let record = Record { value: None, request, checksum: 0, rank: None, ends_ms };
    Intent { action: Action::Touch, uses_metadata: true, ..Intent::new(None, record) }
}

/// A copy after a touch; `None` unless it has exactly one value.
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
            return wrong("a write is acknowledged after one before it failed");
        }
        self.certain = after(self.certain.as_ref(), &write, dot)?;
        Ok(())
    }

    /// Takes what a restarted store shows as the truth, if it can be.
    pub(crate) fn resolve(&mut self, found: Option<Object>) -> Result<(), Failure> {
        let found = found.map(|object| object.with_mine(None));
        let mut state = self.certain.clone();
        let mut possible = vec![state.clone()];
        for (write, dot) in std::mem::take(&mut self.doubtful) {
            // A write that was not even prepared shows its dot only in what is found.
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
        let what = format!("found {}, possible {}", shown(found.as_ref()), possible.join(" | "));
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
        Err(Failure::Lost(format!("a fact: found {found:?}, not {:?}", self.certain)))
    }
}

fn dot_of(object: &Object, write: &Write) -> Option<Dot> {
    let Write::Coordinate(intent) = write else { return None };
    let mut siblings = object.siblings().iter();
    siblings.find(|(_, record)| record.request == intent.record.request).map(|(dot, _)| *dot)
}

/// An object for people: its clock, and each sibling's length.
pub(crate) fn shown(object: Option<&Object>) -> String {
    let Some(object) = object else { return "nothing".to_owned() };
    let sibling = |(dot, record): (&Dot, &Record)| {
        format!("{dot:?}={:?}", record.value.as_ref().map(Value::length))
    };
    let siblings: Vec<String> = object.siblings().iter().map(sibling).collect();
    format!("[{}] {{{}}}", object.clock(), siblings.join(" "))
}

/// Each value is one that was written, whole.
pub(crate) fn check_values(key: &Key, object: &Object) -> Result<(), Failure> {
    for record in object.siblings().values() {
        let value = record.value.as_ref().map(|value| &value.stored()[..]);
        if record.checksum != record::value_checksum(key.bytes(), value) {
            return wrong(format!("{key:?} has a value nobody wrote"));
        }
    }
    Ok(())
}
