//! Outlines, which are objects without their values. Values are stored separately from the outline.
//! Most writes do not need to load the values, because a write that supersedes them only needs to
//! know which ones exist.

use super::encoding::{self, DecodeError, OptionalFields};
use super::metadata::NO_EXPIRY;
use super::{
    AttemptTag, CausalContext, ContextScope, LocalActor, Metadata, Object, Rank, Record,
    ShardPosition, WriteAction, WriteIntent,
};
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
    expires_at_ms: Option<u64>,
    attempt_tag: Option<AttemptTag>,
}

impl Sibling {
    fn from_record(record: &Record) -> Self {
        let Record { request, checksum, rank, expires_at_ms, attempt_tag, .. } = *record;
        let has_value = record.value.is_some();
        Self { request, checksum, has_value, rank, expires_at_ms, attempt_tag }
    }

    /// Converts the sibling into a record without a value.
    fn without_value(self) -> Record {
        let Self { request, checksum, rank, expires_at_ms, attempt_tag, .. } = self;
        Record {
            value: None,
            request,
            checksum,
            rank,
            expires_at_ms,
            attempt_tag,
            value_type: Default::default(),
        }
    }
}

impl Outline {
    /// Creates an outline by copying everything from `object` except its values.
    pub fn from_object(object: &Object) -> Self {
        let siblings =
            object.siblings.iter().map(|(dot, record)| (*dot, Sibling::from_record(record)));
        let metadata = object.metadata.clone();
        Self { clock: object.clock.clone(), siblings: siblings.collect(), metadata }
    }

    /// Returns the version vector that covers every write the object has seen.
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
            || self.metadata.shards_expire_at_ms().is_some()
    }

    /// Returns whether any sibling is a tombstone.
    pub fn has_tombstone(&self) -> bool {
        self.siblings.values().any(|sibling| !sibling.has_value)
    }

    /// Returns the time at which the last value expires. Returns `None` if any value never expires
    /// or there are no values.
    pub fn expires_at_ms(&self) -> Option<u64> {
        let values = self.siblings.iter().filter(|(_, sibling)| sibling.has_value);
        let ends =
            values.map(|(dot, sibling)| self.metadata.expires_at_ms(*dot, sibling.expires_at_ms));
        ends.chain(self.metadata.shards_expire_at_ms())
            .max()
            .filter(|expires_at_ms| *expires_at_ms != NO_EXPIRY)
    }

    /// Returns the object's horizon: the latest expiry time of its values and counter shards,
    /// including any expiry time ever set by a touch (TTL update). A value is written before it
    /// expires, so the horizon is also an upper bound on the time of every write that the object
    /// has seen.
    ///
    /// Returns `u64::MAX` if the object contains a tombstone or a counter reset. Neither has an
    /// expiry time, and either may be much newer than the values. The same applies to an object with
    /// a retried put, because an attempt that was later dropped may have removed a tombstone.
    pub fn horizon_ms(&self) -> u64 {
        if self.metadata.retries().next().is_some() || self.metadata.receipts().count_retried() > 0
        {
            return NO_EXPIRY;
        }
        let shards = self.metadata.counter().into_iter().flat_map(|it| it.shards.values());
        // A concurrent touch may have shortened the window to before the shard's last increment.
        let shards = shards.map(|shard| match shard.reset == ShardPosition::default() {
            true => shard.head.span.window.expires_at_ms,
            false => NO_EXPIRY,
        });
        let expires_at_ms =
            self.expires_at_ms().filter(|_| !self.has_tombstone()).unwrap_or(NO_EXPIRY);
        shards.fold(expires_at_ms.max(self.metadata.touched_until_ms()), u64::max)
    }

    /// Returns the last-write-wins timestamp and dot of the object's only write, or `None` if this
    /// is not a last-write-wins object.
    pub fn ranked_write(&self) -> Option<(Rank, Dot)> {
        let (dot, sibling) = self.siblings.first_key_value()?;
        Some((sibling.rank?, *dot))
    }

    /// Returns a placeholder object without values, which can be passed to [`Object::coordinate`]
    /// instead of the full object. Returns `None` if the full object is needed, for example because
    /// an existing value would survive the write. A retry of an already applied write always needs
    /// the full object.
    pub fn base_for_write(&self, intent: &WriteIntent) -> Option<Object> {
        if intent.action != WriteAction::Write
            || intent.read.is_some()
            || self.metadata.receipts().contains(&intent.record)
            || self.metadata.has_counter()
        {
            return None;
        }
        if intent.record.rank.is_some() || self.ranked_write().is_some() {
            return self.base_for_ranked_write(intent.record.rank, intent.record.request);
        }
        let context = intent.context.as_ref().map_or(&self.clock, |seen| &seen.clock);
        let survives = |dot: &Dot, it: &Sibling| it.has_value && !context.covers(*dot);
        if self.siblings.values().any(|it| it.request == intent.record.request)
            || self.siblings.iter().any(|(dot, it)| survives(dot, it))
        {
            return None;
        }
        // A delete without a context needs the placeholders to name the writes that it supersedes.
        Some(self.to_object(self.siblings.iter().map(|(dot, it)| (*dot, it.without_value()))))
    }

    /// Returns a placeholder object without values, so that `other` can be merged without loading
    /// the full object. Returns `None` if the full object is needed, for example because an
    /// existing value would survive the merge.
    pub fn base_for_merge(&self, other: &Object) -> Option<Object> {
        if self.metadata.has_counter() {
            return None;
        }
        let theirs = other.ranked_write().map(|(rank, _)| rank);
        if theirs.is_some() || self.ranked_write().is_some() {
            return self.base_for_ranked_write(theirs, RequestId(0));
        }
        if self.siblings.iter().any(|(dot, it)| it.has_value && !other.has_superseded(*dot)) {
            return None;
        }
        // Keep the siblings as placeholders, so that the merge can find and remove them.
        let siblings = self.siblings.iter().map(|(dot, it)| (*dot, it.without_value()));
        Some(self.to_object(siblings))
    }

    /// Returns a placeholder object without values, to which a last-write-wins write with timestamp
    /// `rank` can be applied. Returns `None` if the stored value might survive the write, because
    /// its timestamp is at least `rank` or its request ID equals `request`.
    fn base_for_ranked_write(&self, rank: Option<Rank>, request: RequestId) -> Option<Object> {
        let survives = |it: &Sibling| it.has_value && (it.rank >= rank || it.request == request);
        if self.siblings.values().any(survives) {
            return None;
        }
        let siblings = self.siblings.iter().map(|(dot, it)| (*dot, it.without_value()));
        Some(self.to_object(siblings))
    }

    /// Rebuilds the full object, taking the values from `other`. Returns `None` if `other` lacks
    /// any of the values.
    pub fn with_values_of(&self, other: &Object) -> Option<Object> {
        let siblings = self.siblings.iter().map(|(dot, it)| {
            let stored =
                || other.siblings.get(dot).filter(|stored| Sibling::from_record(stored) == *it);
            Some((*dot, if it.has_value { stored()?.clone() } else { it.without_value() }))
        });
        let siblings = siblings.collect::<Option<Vec<_>>>()?;
        Some(self.to_object(siblings))
    }

    /// Returns whether the outline's object [agrees with](Object::agrees_with) `other`.
    pub fn agrees_with(&self, other: &Object) -> bool {
        self.clock == other.clock
            && self.dots().eq(other.siblings.keys())
            && self.metadata == other.metadata
    }

    /// Returns a causal context that covers every version of the object. Returns `None` for a
    /// counter, whose context can become stale before the write is applied.
    pub fn context_for_overwrite(&self) -> Option<CausalContext> {
        let context = || self.to_object_with_empty_values().context(ContextScope::Everything);
        (!self.metadata.has_counter()).then(context)
    }

    /// Returns whether both outlines have the same siblings. Their version vectors and metadata may
    /// still differ.
    pub fn has_same_siblings(&self, other: &Self) -> bool {
        self.siblings == other.siblings
    }

    /// Merges two outlines as [`Object::merge`] would merge the full objects, and returns the
    /// resulting outline and local actor. Returns `None` if the merge would add or remove a
    /// sibling.
    pub fn merge(
        &self,
        local_actor: Option<LocalActor>,
        other: &Self,
    ) -> Option<(Self, Option<LocalActor>)> {
        let mut merged = self.to_object_with_empty_values().with_local_actor(local_actor);
        merged.merge(&other.to_object_with_empty_values());
        Some((Self::from_object(&merged), merged.local_actor))
            .filter(|(merged, _)| merged.has_same_siblings(self))
    }

    /// Converts the outline to an object with empty placeholder values. Use the result only for
    /// merging and for contexts, which never read value bytes.
    fn to_object_with_empty_values(&self) -> Object {
        self.to_object(self.siblings.iter().map(|(dot, it)| {
            let value = it.has_value.then(|| Value::Plain(Bytes::new()));
            (*dot, Record { value, ..it.without_value() })
        }))
    }

    fn to_object(&self, siblings: impl IntoIterator<Item = (Dot, Record)>) -> Object {
        Object::from_parts(self.clock.clone(), siblings).with_metadata(self.metadata.clone())
    }

    /// Appends the outline's encoding to `out`. The encoding consists of the clock, a u32 sibling
    /// count, the siblings, and the metadata if there is any. Each sibling has a dot, a request ID
    /// (u128), a checksum (u32), and the same flags and optional fields as in an object. Flag 1
    /// is set if the sibling has a value.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        encoding::encode_clock(out, &self.clock);
        out.put_u32(self.siblings.len() as u32);
        for (dot, it) in &self.siblings {
            encoding::encode_dot(out, *dot);
            out.put_u128(it.request.0);
            out.put_u32(it.checksum);
            it.without_value().optional_fields().encode(out, it.has_value);
        }
        self.metadata.encode_into(out);
    }

    /// Decodes the output of [`Outline::encode_into`].
    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let clock = encoding::decode_clock(&mut bytes)?;
        let count = encoding::decode_count(&mut bytes, SIBLING_BYTES)?;
        let mut siblings = SmallMap::new();
        for _ in 0..count {
            let dot = encoding::decode_dot(&mut bytes)?;
            let request = RequestId(bytes.try_get_u128().map_err(|_| DecodeError::Truncated)?);
            let checksum = bytes.try_get_u32().map_err(|_| DecodeError::Truncated)?;
            let (OptionalFields { rank, expires_at_ms, attempt_tag }, has_value) =
                OptionalFields::decode(&mut bytes)?;
            if siblings.last_key_value().is_some_and(|(last, _)| dot <= *last) {
                return Err(DecodeError::Malformed("siblings are out of order"));
            }
            if !clock.covers(dot) {
                return Err(DecodeError::Malformed(
                    "a sibling is not covered by the object's clock",
                ));
            }
            siblings.insert(
                dot,
                Sibling { request, checksum, has_value, rank, expires_at_ms, attempt_tag },
            );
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
    use crate::version::object::DotSource;
    use crate::version::object::tests::arbitrary_related_objects;
    use crate::version::vector::Actor;
    use proptest::prelude::*;

    fn apply_write(local: Object, intent: &WriteIntent) -> Result<(Object, Dot), String> {
        let mut clock = HybridClock::resume(Counter::at_ms(1_000_000));
        let incarnation = Incarnation(1);
        let minter =
            DotSource { incarnation, clock: &mut clock, now_ms: 1, fresh_actor: Actor(99) };
        let done = Object::coordinate(Some(local), intent, minter);
        done.map(|done| (done.object, done.dot)).map_err(|refused| refused.to_string())
    }

    #[test]
    fn unranked_write_to_a_ranked_object_needs_the_full_object() {
        let dot = Dot { actor: Actor(1), counter: Counter::at_ms(9) };
        let record = |rank| {
            let (value, request) = (Some(Value::Plain("v".into())), RequestId(1));
            Record {
                value,
                request,
                checksum: 0,
                rank,
                expires_at_ms: None,
                attempt_tag: None,
                value_type: Default::default(),
            }
        };
        let clock = Clock::from_dots([dot]);
        let ranked = Object::from_parts(clock.clone(), [(dot, record(Some(Rank(5))))]);
        let later = Record { request: RequestId(2), ..record(None) };
        let intent = WriteIntent::new(Some(clock.clone()), later);
        assert_eq!(
            Outline::from_object(&ranked).base_for_write(&intent),
            None,
            "the write should need the stored value"
        );
        assert_eq!(
            Outline::from_object(&ranked).base_for_merge(&Object::from_parts(clock, [])),
            None
        );
        let (done, dot) = apply_write(ranked, &intent).unwrap();
        assert!(done.ranked_write().is_some_and(|(rank, of)| rank > Rank(5) && of == dot));
    }

    #[test]
    fn retried_delete_does_not_remove_later_writes() {
        let dot = |actor| Dot { actor: Actor(actor), counter: Counter::at_ms(9) };
        let record = |value: Option<Value>, request: u64| {
            let request_id = RequestId(request.into());
            let record = Record {
                value,
                request: request_id,
                checksum: 0,
                rank: None,
                expires_at_ms: None,
                attempt_tag: None,
                value_type: Default::default(),
            };
            (dot(request), record)
        };
        let put = Some(Value::Plain("put meanwhile".into()));
        let clock = Clock::from_dots([dot(1), dot(2)]);
        let object = Object::from_parts(clock, [record(None, 1), record(put, 2)]);
        let again = WriteIntent::new(None, record(None, 1).1);
        assert_eq!(Outline::from_object(&object).base_for_write(&again), None);
    }

    proptest! {
        #[test]
        fn outline_encoding_round_trips((a, _, _) in arbitrary_related_objects()) {
            let mut bytes = Vec::new();
            Outline::from_object(&a).encode_into(&mut bytes);
            prop_assert_eq!(Outline::decode(bytes.into()), Ok(Outline::from_object(&a)));
        }

        #[test]
        fn decoding_random_bytes_never_panics(
            bytes in prop::collection::vec(any::<u8>(), 0..200)
        ) {
            if let Ok(outline) = Outline::decode(bytes.clone().into()) {
                let mut again = Vec::new();
                outline.encode_into(&mut again);
                prop_assert_eq!(again, bytes);
            }
        }

        #[test]
        fn outline_with_values_equals_the_object((a, b, _) in arbitrary_related_objects()) {
            prop_assert_eq!(Outline::from_object(&a).with_values_of(&a), Some(a.clone()));
            let mut merged = a.clone();
            merged.merge(&b);
            let has_all = a.siblings().iter().all(|(dot, it)| it.value.is_none() || merged.siblings().contains_key(dot));
            prop_assert_eq!(Outline::from_object(&a).with_values_of(&merged), has_all.then_some(a));
        }

        #[test]
        fn merge_into_an_outline_matches_merge_into_the_object((a, b, _) in arbitrary_related_objects()) {
            if let Some(mut outlined) = Outline::from_object(&a).base_for_merge(&b) {
                let mut whole = a;
                prop_assert_eq!(outlined.merge(&b), whole.merge(&b));
                prop_assert_eq!(outlined, whole);
            }
        }

        #[test]
        fn outlines_merge_like_objects_unless_the_siblings_change((a, b, _) in arbitrary_related_objects()) {
            let mut merged = a.clone();
            merged.merge(&b);
            let expected = (merged.siblings() == a.siblings()).then(|| (Outline::from_object(&merged), merged.local_actor()));
            prop_assert_eq!(Outline::from_object(&a).merge(a.local_actor(), &Outline::from_object(&b)), expected);
        }

        #[test]
        fn write_to_an_outline_matches_write_to_the_object(
            (a, b, c) in arbitrary_related_objects(), seen in 0..4_usize, deletes in any::<bool>(), retry in any::<bool>()
        ) {
            let context = [None, Some(a.clock().clone()), Some(b.clock().clone()), Some(Clock::new())];
            let earlier = c.siblings().values().next().filter(|_| retry).cloned();
            let value = (!deletes).then(|| Value::Plain("new".into()));
            let new = Record { value, request: RequestId(77), checksum: 7, rank: None, expires_at_ms: None, attempt_tag: None, value_type: Default::default() };
            let intent = WriteIntent::new(context[seen].clone(), earlier.unwrap_or(new));
            if let Some(outlined) = Outline::from_object(&a).base_for_write(&intent) {
                prop_assert_eq!(apply_write(outlined, &intent), apply_write(a, &intent));
            }
        }
    }
}
