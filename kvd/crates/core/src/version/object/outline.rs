//! Outlines: objects without their values. Values are stored separately, and most writes do not
//! need to load them, because a write that supersedes all values only needs to know which ones
//! exist.

use super::encoding::{self, DecodeError};
use super::metadata::NEVER;
use super::{Action, Intent, Metadata, Mine, Object, Position, Rank, Record};
use crate::id::RequestId;
use crate::small_map::SmallMap;
use crate::value::Value;
use crate::version::vector::{Clock, Dot};
use bytes::{Buf, BufMut, Bytes};

const SIBLING_BYTES: usize = encoding::DOT_BYTES + 16 + 4 + 1;

/// The clock, siblings and metadata of an object, without the bytes of its values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outline {
    clock: Clock,
    siblings: SmallMap<Dot, Sibling>,
    metadata: Metadata,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Sibling {
    request: RequestId,
    checksum: u32,
    has_value: bool,
    rank: Option<Rank>,
    ends_ms: Option<u64>,
}

impl Sibling {
    fn of(record: &Record) -> Self {
        let Record { request, checksum, rank, ends_ms, .. } = *record;
        Self { request, checksum, has_value: record.value.is_some(), rank, ends_ms }
    }

    /// Converts the sibling into a record without a value.
    fn emptied(self) -> Record {
        let Self { request, checksum, rank, ends_ms, .. } = self;
        Record { value: None, request, checksum, rank, ends_ms }
    }
}

impl Outline {
    /// Returns the outline of an object.
    pub fn of(object: &Object) -> Self {
        let siblings = object.siblings.iter().map(|(dot, record)| (*dot, Sibling::of(record)));
        let metadata = object.metadata.clone();
        Self { clock: object.clock.clone(), siblings: siblings.collect(), metadata }
    }

    /// Returns the clock of the writes that the object reflects.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns the siblings' dots in ascending order.
    pub fn dots(&self) -> impl ExactSizeIterator<Item = &Dot> {
        self.siblings.keys()
    }

    /// Returns the object's metadata.
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// Returns whether the object holds a value or a counter, even an expired one.
    pub fn has_value(&self) -> bool {
        self.siblings.values().any(|sibling| sibling.has_value)
            || self.metadata.shards_end_ms().is_some()
    }

    /// Returns whether any sibling is a tombstone.
    pub fn has_tombstone(&self) -> bool {
        self.siblings.values().any(|sibling| !sibling.has_value)
    }

    /// Returns the time at which the last value expires. Returns `None` if any value never expires
    /// or there are no values.
    pub fn ends_ms(&self) -> Option<u64> {
        let values = self.siblings.iter().filter(|(_, sibling)| sibling.has_value);
        let ends = values.map(|(dot, sibling)| self.metadata.ends_ms(*dot, sibling.ends_ms));
        ends.chain(self.metadata.shards_end_ms()).max().filter(|ends_ms| *ends_ms != NEVER)
    }

    /// Returns an upper bound on the time of every write that the object reflects, and on every
    /// expiry that a touch set on the key. Returns `u64::MAX` if there is no bound: a tombstone or
    /// a counter reset has no expiry and may be much newer than the other siblings.
    pub fn horizon_ms(&self) -> u64 {
        let shards = self.metadata.counter().into_iter().flat_map(|it| it.shards.values());
        // A concurrent touch may have shortened the window to before the shard's last increment.
        let shards = shards.map(|shard| match shard.reset == Position::default() {
            true => shard.head.span.window.ends_ms,
            false => NEVER,
        });
        let ends_ms = self.ends_ms().filter(|_| !self.has_tombstone()).unwrap_or(NEVER);
        shards.fold(ends_ms.max(self.metadata.touched_until_ms()), u64::max)
    }

    /// Returns the rank and dot of the object's only write, or `None` if the object is not ranked.
    pub fn newest(&self) -> Option<(Rank, Dot)> {
        let (dot, sibling) = self.siblings.first_key_value()?;
        Some((sibling.rank?, *dot))
    }

    /// Returns an object without values that gives the same result as the full object when passed
    /// to [`Object::coordinate`]. Returns `None` if the full object is needed, for example because
    /// a value survives the write. All values survive a retry of a write that was already applied.
    pub fn before_write(&self, intent: &Intent) -> Option<Object> {
        if intent.action != Action::Write || intent.read.is_some() || self.metadata.has_counter() {
            return None;
        }
        if intent.record.rank.is_some() || self.newest().is_some() {
            return self.before_newer(intent.record.rank, intent.record.request);
        }
        let context = intent.context.as_ref().map_or(&self.clock, |seen| &seen.clock);
        let stays = |dot: &Dot, it: &Sibling| it.has_value && !context.covers(*dot);
        if self.siblings.values().any(|it| it.request == intent.record.request)
            || self.siblings.iter().any(|(dot, it)| stays(dot, it))
        {
            return None;
        }
        let tombstones = self.siblings.iter().filter(|(_, it)| !it.has_value);
        let tombstones = tombstones.map(|(dot, it)| (*dot, it.emptied()));
        Some(self.object(tombstones))
    }

    /// Returns an object without values that gives the same result as the full object when `other`
    /// is merged into it. Returns `None` if the full object is needed, for example because a value
    /// survives the merge.
    pub fn before_merge(&self, other: &Object) -> Option<Object> {
        if self.metadata.has_counter() {
            return None;
        }
        let theirs = other.newest().map(|(rank, _)| rank);
        if theirs.is_some() || self.newest().is_some() {
            return self.before_newer(theirs, RequestId(0));
        }
        let goes = |dot: &Dot| !other.siblings.contains_key(dot) && other.clock.covers(*dot);
        if self.siblings.iter().any(|(dot, it)| it.has_value && !goes(dot)) {
            return None;
        }
        // Keep the siblings as placeholders, so that the merge can find and remove them.
        let siblings = self.siblings.iter().map(|(dot, it)| (*dot, it.emptied()));
        Some(self.object(siblings))
    }

    /// Returns an object without values as the base for a write of this rank. Returns `None` if the
    /// stored value may survive, because it is not older or belongs to the same request.
    fn before_newer(&self, rank: Option<Rank>, request: RequestId) -> Option<Object> {
        let stays = |it: &Sibling| it.has_value && (it.rank >= rank || it.request == request);
        if self.siblings.values().any(stays) {
            return None;
        }
        let siblings = self.siblings.iter().map(|(dot, it)| (*dot, it.emptied()));
        Some(self.object(siblings))
    }

    /// Rebuilds the full object with the values in `other`. Returns `None` if `other` lacks any of
    /// them.
    pub fn with_values_of(&self, other: &Object) -> Option<Object> {
        let siblings = self.siblings.iter().map(|(dot, it)| {
            let there = || other.siblings.get(dot).filter(|there| Sibling::of(there) == *it);
            Some((*dot, if it.has_value { there()?.clone() } else { it.emptied() }))
        });
        let siblings = siblings.collect::<Option<Vec<_>>>()?;
        Some(self.object(siblings))
    }

    /// Returns whether both outlines have the same siblings, so that they can differ only in clock
    /// and metadata.
    pub fn has_siblings_of(&self, other: &Self) -> bool {
        self.siblings == other.siblings
    }

    /// Returns the result of [`Object::merge`] for a copy with this outline and `local_actor`.
    /// Returns `None` if the merge adds or removes a sibling.
    pub fn merge(&self, mine: Option<Mine>, other: &Self) -> Option<(Self, Option<Mine>)> {
        let mut merged = self.with_empty_values().with_mine(mine);
        merged.merge(&other.with_empty_values());
        Some((Self::of(&merged), merged.mine)).filter(|(merged, _)| merged.has_siblings_of(self))
    }

    /// Returns an object with empty placeholder values. It is suitable only for a merge, which
    /// never reads the bytes of a value.
    fn with_empty_values(&self) -> Object {
        self.object(self.siblings.iter().map(|(dot, it)| {
            let value = it.has_value.then(|| Value::Plain(Bytes::new()));
            (*dot, Record { value, ..it.emptied() })
        }))
    }

    fn object(&self, siblings: impl IntoIterator<Item = (Dot, Record)>) -> Object {
        Object::from_parts(self.clock.clone(), siblings).with_metadata(self.metadata.clone())
    }

    /// Appends the encoded outline: clock as in an object · n u32 · n × (dot, request u128,
    /// checksum u32, flags, rank and expiry as in an object, with flag 1 set if there is a value) ·
    /// the metadata, if any.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        encoding::put_clock(out, &self.clock);
        out.put_u32(self.siblings.len() as u32);
        for (dot, it) in &self.siblings {
            encoding::put_dot(out, *dot);
            out.put_u128(it.request.0);
            out.put_u32(it.checksum);
            encoding::put_terms(out, (it.rank, it.ends_ms), it.has_value);
        }
        out.put_slice(&self.metadata.encode());
    }

    /// Decodes the output of [`Outline::encode_into`].
    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let clock = encoding::get_clock(&mut bytes)?;
        let count = encoding::get_count(&mut bytes, SIBLING_BYTES)?;
        let mut siblings = SmallMap::new();
        for _ in 0..count {
            let dot = encoding::get_dot(&mut bytes)?;
            let request = RequestId(bytes.try_get_u128().map_err(|_| DecodeError::Short)?);
            let checksum = bytes.try_get_u32().map_err(|_| DecodeError::Short)?;
            let (rank, ends_ms, has_value) = encoding::get_terms(&mut bytes)?;
            if siblings.last_key_value().is_some_and(|(last, _)| dot <= *last) {
                return Err(DecodeError::Malformed("siblings are out of order"));
            }
            if !clock.covers(dot) {
                return Err(DecodeError::Malformed("a sibling is not covered by the object's clock"));
            }
            siblings.insert(dot, Sibling { request, checksum, has_value, rank, ends_ms });
        }
        let metadata = match bytes.is_empty() {
            true => Metadata::default(),
            false => Metadata::decode(&mut bytes)?,
        };
        match bytes.len() {
            0 => Ok(Self { clock, siblings, metadata }),
            more => Err(DecodeError::Trailing(more)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Incarnation;
    use crate::version::hlc::{Counter, HybridClock};
    use crate::version::object::Minter;
    use crate::version::object::tests::related_objects;
    use crate::version::vector::Actor;
    use proptest::prelude::*;

    fn coordinated(local: Object, intent: &Intent) -> Result<(Object, Dot), String> {
        let mut clock = HybridClock::resume(Counter::at_ms(1_000_000));
        let incarnation = Incarnation(1);
        let minter = Minter { incarnation, clock: &mut clock, now_ms: 1, fresh_actor: Actor(99) };
        let done = Object::coordinate(Some(local), intent, minter);
        done.map(|done| (done.object, done.dot)).map_err(|refused| refused.to_string())
    }

    #[test]
    fn a_write_without_a_rank_finds_the_one_that_has_one() {
        let dot = Dot { actor: Actor(1), counter: Counter::at_ms(9) };
        let record = |rank| {
            let (value, request) = (Some(Value::Plain("v".into())), RequestId(1));
            Record { value, request, checksum: 0, rank, ends_ms: None }
        };
        let clock = Clock::of_dots([dot]);
        let ranked = Object::from_parts(clock.clone(), [(dot, record(Some(Rank(5))))]);
        let later = Record { request: RequestId(2), ..record(None) };
        let intent = Intent::new(Some(clock.clone()), later);
        assert_eq!(Outline::of(&ranked).before_write(&intent), None, "the write should need the stored value");
        assert_eq!(Outline::of(&ranked).before_merge(&Object::from_parts(clock, [])), None);
        let (done, dot) = coordinated(ranked, &intent).unwrap();
        assert!(done.newest().is_some_and(|(rank, of)| rank > Rank(5) && of == dot));
    }

    #[test]
    fn a_delete_that_is_tried_again_takes_nothing_that_came_since() {
        let dot = |actor| Dot { actor: Actor(actor), counter: Counter::at_ms(9) };
        let record = |value: Option<Value>, request: u64| {
            let request_id = RequestId(request.into());
            let record =
                Record { value, request: request_id, checksum: 0, rank: None, ends_ms: None };
            (dot(request), record)
        };
        let put = Some(Value::Plain("put meanwhile".into()));
        let clock = Clock::of_dots([dot(1), dot(2)]);
        let object = Object::from_parts(clock, [record(None, 1), record(put, 2)]);
        let again = Intent::new(None, record(None, 1).1);
        assert_eq!(Outline::of(&object).before_write(&again), None);
    }

    proptest! {
        #[test]
        fn it_reads_back((a, _, _) in related_objects()) {
            let mut bytes = Vec::new();
            Outline::of(&a).encode_into(&mut bytes);
            prop_assert_eq!(Outline::decode(bytes.into()), Ok(Outline::of(&a)));
        }

        #[test]
        fn random_bytes_are_an_error_or_an_outline_and_never_a_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..200)
        ) {
            if let Ok(outline) = Outline::decode(bytes.clone().into()) {
                let mut again = Vec::new();
                outline.encode_into(&mut again);
                prop_assert_eq!(again, bytes);
            }
        }

        #[test]
        fn with_the_values_of_others_it_is_the_object((a, b, _) in related_objects()) {
            prop_assert_eq!(Outline::of(&a).with_values_of(&a), Some(a.clone()));
            let mut joined = a.clone();
            joined.merge(&b);
            let has_all = a.siblings().iter().all(|(dot, it)| it.value.is_none() || joined.siblings().contains_key(dot));
            prop_assert_eq!(Outline::of(&a).with_values_of(&joined), has_all.then_some(a));
        }

        #[test]
        fn what_is_merged_into_an_outline_comes_to_the_same((a, b, _) in related_objects()) {
            if let Some(mut outlined) = Outline::of(&a).before_merge(&b) {
                let mut whole = a;
                prop_assert_eq!(outlined.merge(&b), whole.merge(&b));
                prop_assert_eq!(outlined, whole);
            }
        }

        #[test]
        fn outlines_merge_like_objects_unless_the_siblings_change((a, b, _) in related_objects()) {
            let mut merged = a.clone();
            merged.merge(&b);
            let expected = (merged.siblings() == a.siblings()).then(|| (Outline::of(&merged), merged.mine()));
            prop_assert_eq!(Outline::of(&a).merge(a.mine(), &Outline::of(&b)), expected);
        }

        #[test]
        fn what_is_written_to_an_outline_comes_to_the_same(
            (a, b, c) in related_objects(), seen in 0..4_usize, deletes in any::<bool>(), retry in any::<bool>()
        ) {
            let context = [None, Some(a.clock().clone()), Some(b.clock().clone()), Some(Clock::new())];
            let earlier = c.siblings().values().next().filter(|_| retry).cloned();
            let value = (!deletes).then(|| Value::Plain("new".into()));
            let new = Record { value, request: RequestId(77), checksum: 7, rank: None, ends_ms: None };
            let intent = Intent::new(context[seen].clone(), earlier.unwrap_or(new));
            if let Some(outlined) = Outline::of(&a).before_write(&intent) {
                prop_assert_eq!(coordinated(outlined, &intent), coordinated(a, &intent));
            }
        }
    }
}
