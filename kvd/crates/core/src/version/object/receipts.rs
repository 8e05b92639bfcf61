//! Receipts, which make all attempts of a put behave as one write.
//!
//! Attempts at different coordinators get different dots, but have the same [`WriteId`]. A causal
//! context names the writes whose values it covers. The write that uses the context stores a receipt
//! for each of them, and a merge drops every attempt that a receipt supersedes.
//!
//! A put without a context reads one for each attempt, so a later attempt can replace values that an
//! earlier one did not. Such attempts are numbered, and a receipt does not supersede a higher number.
//! Otherwise two puts could each replace the other's first attempt, and both would be lost.
//!
//! A client sends the next number only when the previous attempt can no longer read a context. A
//! receipt therefore supersedes only attempts that read their contexts before its own write did, and
//! no attempt can replace the write that supersedes it.

use super::encoding::{DecodeError, decode_count};
use super::{Metadata, Object, Record, WriteIntent, WriteRejection};
use crate::version::hlc::Counter;
use crate::version::vector::{Actor, Dot};
use bytes::{Buf, BufMut, Bytes};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

/// The number of receipts for retried puts at which a key rejects further retries. These receipts are
/// removed only by retirement, because an unreachable node may hold another attempt.
pub const RETRIED_MAX: usize = 1024;

/// The maximum number of receipts for puts that are not known to have been retried. The oldest
/// receipt is evicted first.
const RECENT_MAX: usize = 16;

/// The age, relative to the key's newest receipt, at which such a receipt is evicted.
const RECENT_AGE_MAX_MS: u64 = 600_000;

/// A random ID that a node assigns to all of its attempts to forward one client request. The request
/// ID is not sufficient to identify these attempts, because a client may reuse it for a later write.
pub type ForwardingId = NonZeroU32;

const WRITE_BYTES: usize = 18;
const RECEIPT_BYTES: usize = WRITE_BYTES + 9;

/// Links a stored value to the other attempts of its put.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AttemptTag {
    /// The tag of a put that was forwarded below protocol level 10.
    Legacy(ForwardingId),
    /// The tag of a put whose sender identifies its attempts.
    Numbered {
        /// A random ID that is used for one write at a time.
        writer: u64,
        /// Increases with each write of the writer.
        sequence: u32,
        /// Increases with each attempt that may use a different context. Less than `u8::MAX`.
        number: u8,
    },
}

/// The identity that all attempts of one put share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct WriteId {
    writer: u64,
    sequence: u32,
    /// A hash of the request ID and the value, which distinguishes the puts of a batch.
    digest: u32,
}

impl WriteId {
    /// Returns the entry that stands for the write's receipt in a retirement mark or among the touches.
    fn to_mark(self) -> Dot {
        let counter = Counter(u64::from(self.sequence) << 32 | u64::from(self.digest));
        Dot { actor: Actor(self.writer), counter }
    }
}

/// The known attempts of one put.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KnownWrite {
    id: WriteId,
    /// The highest attempt number.
    number: u8,
    is_retried: bool,
}

impl KnownWrite {
    #[inline]
    pub(crate) fn encode(self, out: &mut impl BufMut) {
        out.put_u64(self.id.writer);
        out.put_u32(self.id.sequence);
        out.put_u32(self.id.digest);
        out.put_slice(&[self.number, self.is_retried.into()]);
    }

    #[inline]
    pub(crate) fn decode(bytes: &mut impl Buf) -> Result<Self, DecodeError> {
        let id = WriteId {
            writer: bytes.try_get_u64()?,
            sequence: bytes.try_get_u32()?,
            digest: bytes.try_get_u32()?,
        };
        match (bytes.try_get_u8()?, bytes.try_get_u8()?) {
            (number, retried @ (0 | 1)) => Ok(Self { id, number, is_retried: retried == 1 }),
            _ => Err(DecodeError::Malformed("a write has an invalid retry flag")),
        }
    }

    fn merge(&mut self, other: Self) {
        self.number = self.number.max(other.number);
        self.is_retried |= other.is_retried;
    }
}

impl Record {
    pub(super) fn attempt(&self) -> Option<KnownWrite> {
        let Some(AttemptTag::Numbered { writer, sequence, number }) = self.attempt_tag else {
            return None;
        };
        let mix = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        let digest = self.request.to_bytes().iter().fold(self.checksum, mix);
        Some(KnownWrite { id: WriteId { writer, sequence, digest }, number, is_retried: false })
    }

    /// Returns whether an earlier attempt of this put may have used a different context.
    pub(super) fn is_later_attempt(&self) -> bool {
        matches!(self.attempt_tag, Some(AttemptTag::Numbered { number: 1.., .. }))
    }

    fn write_id(&self) -> Option<WriteId> {
        self.attempt().map(|attempt| attempt.id)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Receipt {
    write: KnownWrite,
    /// The attempts with a lower number are superseded.
    superseded_below: u8,
    /// Orders the receipts for eviction, in Unix milliseconds.
    stamp_ms: u64,
}

/// The receipts of one key, sorted by write ID.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Receipts(Vec<Receipt>);

impl Receipts {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|receipt| self.insert(*receipt));
        self.evict();
    }

    pub(super) fn count_retried(&self) -> usize {
        self.0.iter().filter(|it| it.write.is_retried).count()
    }

    /// Returns whether there is a receipt for the put that `record` is an attempt of.
    pub(super) fn contains(&self, record: &Record) -> bool {
        record.write_id().and_then(|id| self.get(id)).is_some()
    }

    /// Returns whether `entry` stands for the receipt of a retried put.
    pub(super) fn is_retried(&self, entry: Dot) -> bool {
        let index = self.0.binary_search_by_key(&entry, |it| it.write.id.to_mark());
        index.is_ok_and(|index| self.0[index].write.is_retried)
    }

    pub(super) fn remove_marked(&mut self, is_marked: impl Fn(Dot) -> bool) {
        self.0.retain(|it| !is_marked(it.write.id.to_mark()));
    }

    pub(super) fn encoded_len(&self) -> usize {
        if self.is_empty() { 0 } else { size_of::<u32>() + RECEIPT_BYTES * self.0.len() }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.0.len() as u32);
        for receipt in &self.0 {
            // With a fixed size, the compiler removes the bounds check of each field.
            let mut entry = [0; RECEIPT_BYTES];
            let mut fields = &mut entry[..];
            receipt.write.encode(&mut fields);
            fields.put_u8(receipt.superseded_below);
            fields.put_u64(receipt.stamp_ms);
            out.extend_from_slice(&entry);
        }
    }

    /// Decodes a non-empty list. Only the canonical encoding is accepted.
    pub(super) fn decode(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let count = decode_count(bytes, RECEIPT_BYTES)?;
        // The next write usually adds one.
        let mut receipts = Vec::with_capacity(count + 1);
        for entry in &bytes.as_chunks::<RECEIPT_BYTES>().0[..count] {
            let mut fields = &entry[..];
            receipts.push(Receipt {
                write: KnownWrite::decode(&mut fields)?,
                superseded_below: fields.try_get_u8()?,
                stamp_ms: fields.try_get_u64()?,
            });
        }
        bytes.advance(count * RECEIPT_BYTES);
        if count == 0 || !receipts.is_sorted_by(|a, b| a.write.id < b.write.id) {
            return Err(DecodeError::Malformed("receipts are missing or out of order"));
        }
        Ok(Self(receipts))
    }

    fn get(&self, id: WriteId) -> Option<&Receipt> {
        self.0.binary_search_by_key(&id, |it| it.write.id).ok().map(|index| &self.0[index])
    }

    fn supersedes(&self, record: &Record) -> bool {
        let Some(attempt) = record.attempt() else { return false };
        self.get(attempt.id).is_some_and(|it| attempt.number < it.superseded_below)
    }

    fn insert(&mut self, new: Receipt) {
        match self.0.binary_search_by_key(&new.write.id, |it| it.write.id) {
            Ok(index) => {
                let known = &mut self.0[index];
                known.write.merge(new.write);
                known.superseded_below = known.superseded_below.max(new.superseded_below);
                known.stamp_ms = known.stamp_ms.max(new.stamp_ms);
            }
            Err(index) => self.0.insert(index, new),
        }
    }

    fn newest_stamp_ms(&self) -> u64 {
        self.0.iter().map(|it| it.stamp_ms).max().unwrap_or_default()
    }

    /// Evicts the receipts of puts for which a retry is no longer expected.
    fn evict(&mut self) {
        // A writer starts its next write only after the previous one has succeeded without a retry.
        self.0.dedup_by(|later, earlier| {
            let is_finished = !earlier.write.is_retried
                && earlier.write.id.writer == later.write.id.writer
                && earlier.write.id.sequence < later.write.id.sequence;
            if is_finished {
                *earlier = *later;
            }
            is_finished
        });
        let oldest_ms = self.newest_stamp_ms().saturating_sub(RECENT_AGE_MAX_MS);
        self.0.retain(|it| it.write.is_retried || it.stamp_ms >= oldest_ms);
        for _ in RECENT_MAX..self.0.len() - self.count_retried() {
            let recent = self.0.iter().enumerate().filter(|(_, it)| !it.write.is_retried);
            if let Some((oldest, _)) = recent.min_by_key(|(_, it)| it.stamp_ms) {
                self.0.remove(oldest);
            }
        }
    }
}

impl Metadata {
    pub(super) fn receipts(&self) -> &Receipts {
        static NONE: Receipts = Receipts(Vec::new());
        self.fields().map_or(&NONE, |fields| &fields.receipts)
    }
}

/// What became of the other attempts of a put.
pub(super) enum OtherAttempts {
    Unseen,
    Live(Dot),
    Superseded,
}

impl Object {
    /// Returns the writes that a context must name if it covers the given siblings.
    pub(super) fn name_writes(&self, is_covered: impl Fn(Dot) -> bool) -> Vec<KnownWrite> {
        let covered = self.siblings.iter().filter(|(dot, _)| is_covered(**dot));
        let mut writes = Vec::from_iter(covered.filter_map(|(dot, record)| {
            let mut write = record.attempt()?;
            write.merge(self.metadata.receipts().get(write.id).map_or(write, |it| it.write));
            Some((dot.counter, write))
        }));
        // Omit the writes whose receipts would be evicted immediately.
        writes.sort_by_key(|(counter, write)| (write.is_retried, Reverse(*counter)));
        let writes = writes.into_iter().map(|(_, write)| write).enumerate();
        writes
            .filter(|(index, it)| it.is_retried || *index < RECENT_MAX)
            .map(|(_, it)| it)
            .collect()
    }

    /// Stores receipts for the `writes` that the record `by` replaces, and drops their attempts.
    pub(super) fn supersede_writes(&mut self, writes: &[KnownWrite], by: &Record, now_ms: u64) {
        let next_ms = self.metadata.receipts().newest_stamp_ms().saturating_add(1);
        let stamp_ms = next_ms.max(now_ms);
        // The context that a retry has read can name the retry's own write.
        for &write in writes.iter().filter(|it| Some(it.id) != by.write_id()) {
            let superseded_below = write.number.saturating_add(1);
            self.metadata.fields_mut().receipts.insert(Receipt {
                write,
                superseded_below,
                stamp_ms,
            });
        }
        if !self.metadata.receipts().is_empty() {
            let receipts = &mut self.metadata.fields_mut().receipts;
            self.siblings.retain(|_, record| !receipts.supersedes(record));
            receipts.evict();
        }
    }

    /// Looks for other attempts of the put in `intent`, and records that the put was retried.
    pub(super) fn register_attempt(
        &mut self,
        intent: &WriteIntent,
        now_ms: u64,
    ) -> Result<OtherAttempts, WriteRejection> {
        let Some(attempt) = intent.record.attempt() else { return Ok(OtherAttempts::Unseen) };
        // A version that this copy lacks may have superseded the put, and must not be replaced by it.
        if intent.read.is_none() && self.lacks_versions_in(intent) {
            return Err(WriteRejection::NeedsRead);
        }
        let receipt = self.metadata.receipts().get(attempt.id);
        let live = self.siblings.iter().find(|(dot, record)| {
            record.write_id() == Some(attempt.id) && !self.expired_siblings(now_ms).contains(dot)
        });
        // If an attempt that the receipt does not supersede may be stored elsewhere, the put must be
        // applied again, so that later writes see its number.
        let used_below = attempt.number.saturating_add(intent.is_duplicate.into()).max(1);
        let others = match live {
            Some((dot, _)) => OtherAttempts::Live(*dot),
            None if receipt.is_some_and(|it| it.superseded_below >= used_below) => {
                OtherAttempts::Superseded
            }
            None => OtherAttempts::Unseen,
        };
        if intent.is_retry {
            let is_recorded = receipt.is_some_and(|it| it.write.is_retried);
            if !is_recorded && self.metadata.receipts().count_retried() >= RETRIED_MAX {
                return Err(WriteRejection::TooManyRetries);
            }
            let write = KnownWrite { is_retried: true, ..attempt };
            let receipts = &mut self.metadata.fields_mut().receipts;
            receipts.insert(Receipt { write, superseded_below: 0, stamp_ms: 0 });
            receipts.evict();
        }
        Ok(others)
    }

    /// Removes the attempts that a merge has shown to be superseded or redundant. The clock still
    /// covers them, so merging this object also removes them from the other replicas.
    pub(super) fn reconcile_attempts(&mut self) {
        let receipts = self.metadata.receipts();
        if receipts.is_empty() {
            return;
        }
        self.siblings.retain(|_, record| !receipts.supersedes(record));
        let is_touched = self.metadata.fields().is_some_and(|it| !it.touches.is_empty());
        if is_touched || self.metadata.has_counter() {
            self.unify_attempts();
        }
    }

    /// Extends a touch or an adoption of one attempt to the whole put. A counter keeps only the attempt
    /// with the lowest dot. An increment makes the same choice, so no two replicas can drop each
    /// other's attempt.
    fn unify_attempts(&mut self) {
        let mut writes = BTreeMap::<WriteId, Vec<Dot>>::new();
        for (dot, record) in &self.siblings {
            record.write_id().into_iter().for_each(|id| writes.entry(id).or_default().push(*dot));
        }
        for (id, dots) in writes {
            let entries = dots.iter().copied().chain([id.to_mark()]);
            if let Some(&last) = entries.filter_map(|it| self.metadata.touch_of(it)).max() {
                self.metadata.fields_mut().touches.extend(dots.iter().map(|dot| (*dot, last)));
            }
            if dots.iter().any(|dot| self.metadata.is_adopted(*dot)) {
                if dots.iter().any(|dot| self.metadata.is_initial_value(*dot)) {
                    self.metadata.counter_mut().initial_values.insert(dots[0]);
                }
                self.metadata.counter_mut().adopted.insert(dots[0]);
                self.siblings.retain(|dot, _| !dots[1..].contains(dot));
            }
        }
    }

    /// Attaches the touch of the sibling `dot` to its receipt, if its put was retried. The touch then
    /// applies to attempts that arrive after the sibling has been removed.
    pub(super) fn preserve_touch(&mut self, dot: Dot) {
        if let Some(&touch) = self.metadata.touch_of(dot)
            && let Some(id) = self.siblings.get(&dot).and_then(Record::write_id)
            && self.metadata.receipts().is_retried(id.to_mark())
        {
            let last = self.metadata.fields_mut().touches.entry(id.to_mark()).or_insert(touch);
            *last = touch.max(*last);
        }
    }

    /// Returns the retirement mark entries for the retried puts that have no attempt left.
    pub(super) fn find_retirable_receipts(&self) -> Vec<Dot> {
        let receipts = self.metadata.receipts();
        if receipts.count_retried() == 0 {
            return Vec::new();
        }
        let stored = BTreeSet::from_iter(self.siblings.values().filter_map(Record::write_id));
        let retried = receipts.0.iter().map(|it| it.write).filter(|it| it.is_retried);
        retried.filter(|it| !stored.contains(&it.id)).map(|it| it.id.to_mark()).collect()
    }
}
