//! A reference model that predicts a store's contents from its acknowledged writes.

use kvd_core::id::{Incarnation, RequestId};
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::value::Value;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::{DotSource, LocalActor, Object, Record, WriteAction, WriteIntent};
use kvd_core::version::vector::{Actor, Dot};
use kvd_storage::record;
use std::fmt;

/// The reason why a test run failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Data that had been acknowledged or returned to a reader is missing.
    Lost(String),
    /// The store violated the model in a way other than losing data.
    Incorrect(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(message) => write!(f, "data loss: {message}"),
            Self::Incorrect(message) => write!(f, "incorrect behavior: {message}"),
        }
    }
}

pub(crate) fn fail<T>(message: impl Into<String>) -> Result<T, Failure> {
    Err(Failure::Incorrect(message.into()))
}

/// A write that was submitted for a key.
#[derive(Clone, Debug)]
pub(crate) enum ModelWrite {
    Coordinate(WriteIntent),
    Merge(Object),
    /// A TTL update (touch).
    Touch(TouchTimes),
    /// A tombstone removal that applies only if the stored object still has the given digest.
    CollectTombstone(Key, Digest),
    /// The unconditional removal of a hint.
    DropHint,
}

/// The timestamp of a TTL update and the expiry time that it sets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TouchTimes {
    pub(crate) now_ms: u64,
    pub(crate) expiry_ms: u64,
}

/// The expected state of one key. It consists of the last acknowledged state and an ordered list of
/// later, unacknowledged writes, each of which may or may not have been applied.
#[derive(Default)]
pub(crate) struct KeyModel {
    pub(crate) acknowledged: Option<Object>,
    pub(crate) in_doubt: Vec<(ModelWrite, Option<Dot>)>,
}

/// The expected state of one node metadata entry. It consists of the last acknowledged value and an
/// ordered list of later, unacknowledged values, each of which may or may not have been stored.
#[derive(Default)]
pub(crate) struct MetadataModel {
    pub(crate) acknowledged: Option<Vec<u8>>,
    pub(crate) in_doubt: Vec<Vec<u8>>,
}

/// Applies `write` to the object `local` in the model, and returns the resulting object. `dot` is
/// the dot that the store assigned to the write, if any.
pub(crate) fn apply_write(
    local: Option<&Object>,
    write: &ModelWrite,
    dot: Option<Dot>,
) -> Result<Option<Object>, Failure> {
    match (write, dot) {
        (ModelWrite::Merge(object), _) => {
            let mut copy = local.cloned().unwrap_or_default();
            copy.merge(object);
            Ok(Some(copy))
        }
        (ModelWrite::Touch(times), _) => {
            Ok(local.map(|copy| apply_touch(copy, *times).unwrap_or_else(|| copy.clone())))
        }
        (ModelWrite::DropHint, _) => Ok(None),
        (ModelWrite::CollectTombstone(key, digest), _) => {
            let is_collectable = |copy: &&Object| {
                copy.live_values(0).is_empty()
                    && Digest::from_object(&record::build_stored_key(key), copy) == *digest
            };
            Ok(local.filter(|copy| !is_collectable(copy)).cloned())
        }
        (ModelWrite::Coordinate(intent), Some(dot)) => {
            let incarnation = Incarnation(1); // arbitrary, because only the actor is compared
            let mine = Some(LocalActor { incarnation, actor: dot.actor });
            let local = local.cloned().map(|copy| copy.with_local_actor(mine));
            let mut clock = HybridClock::resume(Counter(dot.counter.0 - 1));
            let dot_source =
                DotSource { incarnation, clock: &mut clock, now_ms: 0, fresh_actor: dot.actor };
            match Object::coordinate(local, intent, dot_source) {
                Ok(done) => Ok(Some(done.object.with_local_actor(None))),
                Err(refused) => {
                    fail(format!("the store accepted a write that the model rejects: {refused}"))
                }
            }
        }
        (ModelWrite::Coordinate(_), None) => fail("a coordinated write has no dot"),
    }
}

pub(crate) fn make_touch_intent(expiry_ms: u64) -> WriteIntent {
    let (request, expiry_ms) = (RequestId(0), Some(expiry_ms));
    let record = Record {
        value: None,
        request,
        checksum: 0,
        rank: None,
        expires_at_ms: expiry_ms,
        attempt_tag: None,
        value_type: Default::default(),
    };
    WriteIntent { action: WriteAction::Touch, ..WriteIntent::new(None, record) }
}

/// Applies a TTL update (touch) to the object `copy` and returns the updated object. Returns `None`
/// if the object does not have exactly one value.
pub(crate) fn apply_touch(
    copy: &Object,
    TouchTimes { now_ms, expiry_ms }: TouchTimes,
) -> Option<Object> {
    let clock = &mut HybridClock::resume(Counter(0));
    let dot_source =
        DotSource { incarnation: Incarnation(1), clock, now_ms, fresh_actor: Actor(0) };
    Some(
        Object::coordinate(Some(copy.clone()), &make_touch_intent(expiry_ms), dot_source)
            .ok()?
            .object,
    )
}

impl KeyModel {
    pub(crate) fn record_write(
        &mut self,
        write: ModelWrite,
        dot: Option<Dot>,
        acked: bool,
    ) -> Result<(), Failure> {
        if !acked {
            self.in_doubt.push((write, dot));
            return Ok(());
        }
        if !self.in_doubt.is_empty() {
            return fail("a write was acknowledged after an earlier write failed");
        }
        self.acknowledged = apply_write(self.acknowledged.as_ref(), &write, dot)?;
        Ok(())
    }

    /// Checks that the object recovered after a restart is in a state that the model allows. The
    /// recovered object then becomes the model's acknowledged state.
    pub(crate) fn verify_recovered_state(&mut self, found: Option<Object>) -> Result<(), Failure> {
        let found = found.map(|object| object.with_local_actor(None));
        let mut state = self.acknowledged.clone();
        let mut possible = vec![state.clone()];
        for (write, dot) in std::mem::take(&mut self.in_doubt) {
            // If a write was never reported as prepared, its dot can only be learned from the
            // stored copy.
            let dot = dot.or_else(|| find_dot(found.as_ref()?, &write));
            if dot.is_none() && matches!(write, ModelWrite::Coordinate(_)) {
                break;
            }
            state = apply_write(state.as_ref(), &write, dot)?;
            possible.push(state.clone());
        }
        if possible.contains(&found) {
            self.acknowledged = found;
            return Ok(());
        }
        let possible: Vec<String> =
            possible.iter().map(|copy| format_object(copy.as_ref())).collect();
        let message = format!(
            "found {}, expected one of {}",
            format_object(found.as_ref()),
            possible.join(" | ")
        );
        let covered = |copy: &Object| {
            let upto = copy.clock().upto().iter();
            let dots = upto.map(|(&actor, &counter)| Dot { actor, counter });
            let seen = found.as_ref().map(Object::clock);
            let mut dots = dots.chain(copy.clock().dots().iter().copied());
            seen.is_some_and(|seen| dots.all(|dot| seen.covers(dot)))
        };
        match self.acknowledged.as_ref().is_none_or(covered) {
            true => fail(message),
            false => Err(Failure::Lost(message)),
        }
    }
}

impl MetadataModel {
    pub(crate) fn verify_recovered_state(&mut self, found: Option<Vec<u8>>) -> Result<(), Failure> {
        let in_doubt = std::mem::take(&mut self.in_doubt);
        if found == self.acknowledged
            || found.as_ref().is_some_and(|found| in_doubt.contains(found))
        {
            self.acknowledged = found;
            return Ok(());
        }
        Err(Failure::Lost(format!(
            "node metadata entry: found {found:?}, expected {:?}",
            self.acknowledged
        )))
    }
}

fn find_dot(object: &Object, write: &ModelWrite) -> Option<Dot> {
    let ModelWrite::Coordinate(intent) = write else { return None };
    let mut siblings = object.siblings().iter();
    siblings.find(|(_, record)| record.request == intent.record.request).map(|(dot, _)| *dot)
}

/// Formats an object for failure messages, showing its clock and the length of each sibling.
pub(crate) fn format_object(object: Option<&Object>) -> String {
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
        let value = record.value.as_ref().map(|value| &value.stored_bytes()[..]);
        if record.checksum != record::compute_value_checksum(key.bytes(), value) {
            return fail(format!("{key:?} has a value that was never written"));
        }
    }
    Ok(())
}
