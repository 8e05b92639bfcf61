//! The in-memory list of a group's changed keys that each replica keeps, and the partial copy of it
//! on a node that serves watches.

use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// The maximum number of keys that a replica reports in one response.
pub const REPORTED_KEYS_MAX: usize = 256;

/// The maximum memory use of one change list. The oldest keys are evicted first.
const LIST_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The maximum memory use of one copy of a change list, not counting its newest batch.
const MIRROR_BYTES_MAX: usize = 64 * 1024;

/// The approximate memory that a listed key uses in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 128;

/// A position in a change list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    /// The random ID of the list. A list that is created again has a new ID.
    pub list: u64,
    /// The number of changes that were recorded before this position.
    pub sequence: u64,
}

/// The keys that changed after a requested position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Changes {
    /// The position that `keys` extends to.
    pub position: Position,
    /// The changed keys.
    pub keys: Vec<Bytes>,
    /// Whether the list still covered the requested position. Otherwise, `keys` is empty and
    /// `position` is the end of the list.
    pub is_continuous: bool,
    /// Whether more keys may follow `position`.
    pub has_more: bool,
}

/// The keys of one group that have changed on a replica. A key appears only at its latest change,
/// so a hot key cannot displace the others.
#[derive(Debug)]
pub struct ChangeList {
    end: Position,
    /// The sequence number of the newest evicted change.
    evicted: u64,
    by_sequence: BTreeMap<u64, Bytes>,
    by_key: BTreeMap<Bytes, u64>,
    bytes: usize,
}

impl ChangeList {
    /// Creates an empty list with the random ID `id`.
    pub fn new(id: u64) -> Self {
        let (by_sequence, by_key) = Default::default();
        Self { end: Position { list: id, sequence: 0 }, evicted: 0, by_sequence, by_key, bytes: 0 }
    }

    /// Returns the approximate memory use of the list.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records a change of `key`.
    pub fn record(&mut self, key: &Bytes) {
        self.end.sequence += 1;
        match self.by_key.insert(key.clone(), self.end.sequence) {
            Some(earlier) => drop(self.by_sequence.remove(&earlier)),
            None => self.bytes += key.len() + KEY_OVERHEAD_BYTES,
        }
        self.by_sequence.insert(self.end.sequence, key.clone());
        self.shrink_to(LIST_BYTES_MAX);
    }

    /// Evicts the oldest keys until the list uses at most `bytes_max`.
    pub fn shrink_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some((sequence, oldest)) = self.by_sequence.pop_first()
        {
            self.by_key.remove(&oldest);
            self.bytes -= oldest.len() + KEY_OVERHEAD_BYTES;
            self.evicted = sequence;
        }
    }

    /// Invalidates every position that has been reported so far, because changes may be missing.
    pub fn invalidate(&mut self) {
        let sequence = self.end.sequence + 1;
        *self = Self::new(self.end.list);
        (self.end.sequence, self.evicted) = (sequence, sequence);
    }

    /// Returns the first keys that changed after `since`.
    pub fn changes_since(&self, since: Option<Position>) -> Changes {
        let covered = self.evicted..=self.end.sequence;
        let since = since.filter(|it| it.list == self.end.list && covered.contains(&it.sequence));
        let is_continuous = since.is_some();
        let mut changes =
            Changes { position: self.end, keys: Vec::new(), is_continuous, has_more: false };
        let after = since.unwrap_or(self.end).sequence;
        for (sequence, key) in self.by_sequence.range(after + 1..).take(REPORTED_KEYS_MAX) {
            changes.position.sequence = *sequence;
            changes.keys.push(key.clone());
        }
        changes.has_more = changes.position != self.end;
        changes
    }
}

/// The most recent responses of one replica's change list. All watchers of a group on a node read
/// them from here, so that they share one request to the replica.
#[derive(Debug)]
pub struct ListMirror {
    /// The sequence number at which the first batch starts.
    start: u64,
    end: Position,
    /// The keys of each response, with the sequence number that they extend to.
    batches: VecDeque<(u64, Vec<Bytes>)>,
    is_behind: bool,
}

impl ListMirror {
    /// Creates an empty mirror that starts at `position`.
    pub fn new(position: Position) -> Self {
        Self { start: position.sequence, end: position, batches: VecDeque::new(), is_behind: false }
    }

    /// Returns the position from which to request further changes.
    pub fn end(&self) -> Position {
        self.end
    }

    /// Appends the replica's response to a request for the changes since [`Self::end`].
    pub fn extend(&mut self, changes: Changes) {
        if !changes.is_continuous {
            *self = Self::new(changes.position);
            return;
        }
        (self.end, self.is_behind) = (changes.position, changes.has_more);
        if changes.keys.is_empty() {
            return;
        }
        let size =
            |keys: &[Bytes]| keys.iter().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum::<usize>();
        let mut bytes: usize = self.batches.iter().map(|(_, keys)| size(keys)).sum();
        while bytes > MIRROR_BYTES_MAX
            && let Some((through, keys)) = self.batches.pop_front()
        {
            bytes -= size(&keys);
            self.start = through;
        }
        self.batches.push_back((self.end.sequence, changes.keys));
    }

    /// Discards all keys to release their memory.
    pub fn clear(&mut self) {
        (self.start, self.batches) = (self.end.sequence, VecDeque::new());
    }

    /// Returns the first keys that changed after `since`, and possibly some that changed earlier.
    /// Returns `None` if `since` precedes the mirror, so the caller must query the replica.
    pub fn changes_since(&self, since: Option<Position>) -> Option<Changes> {
        let mut changes = Changes {
            position: self.end,
            keys: Vec::new(),
            is_continuous: false,
            has_more: self.is_behind,
        };
        let Some(since) = since.filter(|it| it.list == self.end.list) else { return Some(changes) };
        if since.sequence < self.start {
            return None;
        }
        (changes.position, changes.is_continuous) = (since, true);
        for (through, keys) in self.batches.iter().filter(|(through, _)| *through > since.sequence)
        {
            if changes.keys.len() >= REPORTED_KEYS_MAX {
                changes.has_more = true;
                break;
            }
            changes.position.sequence = *through;
            changes.keys.extend_from_slice(keys);
        }
        Some(changes)
    }
}
