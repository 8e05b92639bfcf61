//! The request history of a register: its recent requests and their results, used to deduplicate
//! retries.
//!
//! From protocol level 10, it contains a [session table](super::sessions).
//!
//! For other request IDs, there are three bounded lists: applied writes, rejected requests, and
//! retried requests. The lists are separate so that one kind of request cannot evict another. The list
//! of retried requests is the most important, because another attempt of such a request may still be
//! in flight and must get the same result.
//!
//! If the value has been incremented since its TTL started, the history also records the write that
//! started the TTL (the TTL origin).
//!
//! ```text
//! flags u8 (1: an applied write has been evicted; 2: a TTL origin follows, protocol level 4;
//!           4 and 8: a time follows; 16: a session table follows; all three protocol level 10;
//!           32: a majority of the clocks confirmed the TTL start time, protocol level 13)
//! TTL origin: actor u64, counter u64 (flag 2 only)
//! write time u64 (flag 4 only), TTL start time u64 (flag 8 only), in Unix milliseconds
//! 3 × list (writes, refusals, retries): count u8, then count × entry, oldest first
//! session table, count u16, count × hash u32 of the client of an evicted write (flag 16 only)
//! entry: request id u128, fingerprint u32, verdict u8, sum i64 (verdict 1 only)
//! ```

use super::entry::Entry;
use super::sessions::Sessions;
use crate::id::RequestId;
use crate::version::hlc::Counter;
use crate::version::vector::{Actor, Dot};
use bytes::{Buf, BufMut, Bytes};

const HAS_EVICTED_WRITES: u8 = 1;
const HAS_TTL_ORIGIN: u8 = 2;
const HAS_WRITE_TIME: u8 = 4;
const HAS_TTL_START: u8 = 8;
const HAS_SESSIONS: u8 = 16;
const IS_TTL_START_CONFIRMED: u8 = 32;

/// Maximum number of applied writes in a register's request history. A retry of an evicted request
/// has the outcome `unknown`. If the client does not mark it as a retry, it is treated as a new
/// request.
pub(super) const WRITES_MAX: usize = 64;

/// Maximum number of rejected and no-op requests in a register's request history. The oldest entry
/// is evicted first.
pub(super) const REFUSALS_MAX: usize = 32;

/// Maximum number of retried requests in a register's request history. If a first attempt arrives
/// after its entry was evicted, it is treated as a new request.
pub(super) const RETRIES_MAX: usize = 32;

/// The maximum number of retried requests from protocol level 10.
const LONG_RETRIES_MAX: usize = 255;

/// The maximum number of clients of evicted writes that are remembered, from protocol level 10.
/// Beyond the limit, every unrecorded retry without a session request ID has the outcome `unknown`.
pub(super) const EVICTED_CLIENTS_MAX: usize = 1024;

/// The request history of one register.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct History {
    /// The version of the write that started the value's TTL. `None` if the value has no TTL or if
    /// the TTL was started by the current version.
    pub(super) ttl_origin: Option<Dot>,
    /// The time of the last write, if its version has a different time. A version must exceed all
    /// earlier ballots, including those from a clock that was ahead.
    pub(super) written_ms: Option<u64>,
    /// The time at which the TTL started, if `ttl_origin` has a different time.
    pub(super) ttl_started_ms: Option<u64>,
    /// See [`super::Lease::is_start_confirmed`].
    pub(super) is_ttl_start_confirmed: bool,
    /// The session table, which exists once the register has been written at protocol level 10.
    pub(super) sessions: Option<Sessions>,
    /// Whether a write was evicted whose client is not in `evicted_clients`.
    has_evicted_writes: bool,
    evicted_clients: Vec<u32>,
    writes: Vec<Entry>,
    refusals: Vec<Entry>,
    retries: Vec<Entry>,
}

impl History {
    /// Returns all recorded attempts with this request ID.
    pub(super) fn find(&self, request: RequestId) -> impl Iterator<Item = &Entry> {
        self.entries().filter(move |entry| entry.request == request)
    }

    /// Returns whether `request` is fenced, which means that its client has since sent a later
    /// request.
    pub(super) fn is_fenced(&self, request: RequestId) -> bool {
        self.entries().any(|entry| supersedes(entry.request, request))
    }

    /// Returns whether the history may have evicted an applied write that is not fenced (superseded
    /// by a later request from the same client). A retry of such a write cannot be recognized as a
    /// duplicate.
    pub(super) fn has_evicted_writes(&self) -> bool {
        self.has_evicted_writes
    }

    /// Returns whether a retry of `request` that is not recorded must not be applied. Either its first
    /// attempt may have been evicted, or that attempt might not find the retry if it arrived later.
    pub(super) fn may_have_evicted(&self, request: RequestId) -> bool {
        self.has_evicted_writes
            || self.evicted_clients.contains(&hash_client(request))
            || (!self.evicted_clients.is_empty() && self.retries.len() >= LONG_RETRIES_MAX)
    }

    /// Returns whether the history contains the write with this request ID. If it does, every later
    /// write is either recorded or fenced.
    pub(super) fn contains_write(&self, request: RequestId) -> bool {
        self.writes.iter().any(|entry| entry.request == request)
    }

    /// Records the result of a request.
    pub(super) fn record(&mut self, entry: Entry) {
        if !entry.verdict.is_write() {
            return push_bounded(&mut self.refusals, entry, REFUSALS_MAX);
        }
        self.writes.push(entry);
        if self.writes.len() > WRITES_MAX {
            // A superseded write stays fenced, so one busy client does not evict the others.
            let writes = &self.writes;
            let superseded = (0..writes.len()).find(|at| {
                writes[at + 1..].iter().any(|later| supersedes(later.request, writes[*at].request))
            });
            let evicted = self.writes.remove(superseded.unwrap_or(0));
            if superseded.is_none() {
                self.record_eviction(evicted.request);
            }
        }
    }

    fn record_eviction(&mut self, request: RequestId) {
        self.has_evicted_writes |=
            self.sessions.is_none() || self.evicted_clients.len() >= EVICTED_CLIENTS_MAX;
        if self.has_evicted_writes {
            self.evicted_clients.clear();
        } else if !self.evicted_clients.contains(&hash_client(request)) {
            self.evicted_clients.push(hash_client(request));
        }
    }

    /// Adds an entry to the list of retried requests. That list is separate so that first attempts
    /// of other requests cannot evict the entry. Returns `false` if the entry is already present.
    pub(super) fn record_retry(&mut self, entry: Entry) -> bool {
        let is_new = !self.retries.contains(&entry);
        if is_new {
            let count_max = if self.sessions.is_some() { LONG_RETRIES_MAX } else { RETRIES_MAX };
            push_bounded(&mut self.retries, entry, count_max);
        }
        is_new
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.writes.iter().chain(&self.refusals).chain(&self.retries)
    }

    /// Encodes the part of the history that describes the value and its lease.
    pub(super) fn encode_header(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        out.push(if self.has_evicted_writes { HAS_EVICTED_WRITES } else { 0 });
        if self.is_ttl_start_confirmed {
            out[0] |= IS_TTL_START_CONFIRMED;
        }
        if let Some(origin) = self.ttl_origin {
            out[0] |= HAS_TTL_ORIGIN;
            out.put_u64(origin.actor.0);
            out.put_u64(origin.counter.0);
        }
        for (flag, time_ms) in
            [(HAS_WRITE_TIME, self.written_ms), (HAS_TTL_START, self.ttl_started_ms)]
        {
            if let Some(time_ms) = time_ms {
                out[0] |= flag;
                out.put_u64(time_ms);
            }
        }
        out
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = self.encode_header();
        for list in [&self.writes, &self.refusals, &self.retries] {
            out.put_u8(list.len() as u8);
            for entry in list {
                entry.encode(&mut out);
            }
        }
        if let Some(sessions) = &self.sessions {
            out[0] |= HAS_SESSIONS;
            sessions.encode(&mut out);
            out.put_u16(self.evicted_clients.len() as u16);
            self.evicted_clients.iter().for_each(|hash| out.put_u32(*hash));
        }
        out.into()
    }

    /// Decodes a request history. A malformed history is treated as if all its entries had been
    /// evicted, so that no retry is applied twice.
    pub(super) fn decode(bytes: &Bytes) -> Self {
        if bytes.is_empty() {
            return Self::default();
        }
        Self::parse(bytes).unwrap_or_else(|| Self {
            has_evicted_writes: true,
            sessions: (bytes[0] & HAS_SESSIONS != 0).then(Sessions::lost),
            ..Self::default()
        })
    }

    /// Decodes a request history without its lists.
    pub(super) fn decode_header(mut bytes: &[u8]) -> Self {
        Self::parse_header(&mut bytes).unwrap_or_default()
    }

    fn parse_header(bytes: &mut &[u8]) -> Option<Self> {
        let known = HAS_EVICTED_WRITES
            | HAS_TTL_ORIGIN
            | HAS_WRITE_TIME
            | HAS_TTL_START
            | HAS_SESSIONS
            | IS_TTL_START_CONFIRMED;
        let flags = bytes.try_get_u8().ok().filter(|flags| flags & !known == 0)?;
        let mut ttl_origin = None;
        if flags & HAS_TTL_ORIGIN != 0 {
            let actor = Actor(bytes.try_get_u64().ok()?);
            ttl_origin = Some(Dot { actor, counter: Counter(bytes.try_get_u64().ok()?) });
        }
        let has_evicted_writes = flags & HAS_EVICTED_WRITES != 0;
        let mut parse_time = |flag| (flags & flag != 0).then(|| bytes.try_get_u64()).transpose();
        let written_ms = parse_time(HAS_WRITE_TIME).ok()?;
        let ttl_started_ms = parse_time(HAS_TTL_START).ok()?;
        Some(Self {
            ttl_origin,
            written_ms,
            ttl_started_ms,
            is_ttl_start_confirmed: flags & IS_TTL_START_CONFIRMED != 0,
            has_evicted_writes,
            ..Self::default()
        })
    }

    fn parse(source: &Bytes) -> Option<Self> {
        let mut bytes = &source[..];
        let mut header = Self::parse_header(&mut bytes)?;
        let writes = parse_list(&mut bytes, WRITES_MAX)?;
        let refusals = parse_list(&mut bytes, REFUSALS_MAX)?;
        let retries = parse_list(&mut bytes, LONG_RETRIES_MAX)?;
        if source[0] & HAS_SESSIONS != 0 {
            header.sessions = Some(Sessions::parse(&mut bytes, source)?);
            for _ in 0..bytes.try_get_u16().ok()? {
                header.evicted_clients.push(bytes.try_get_u32().ok()?);
            }
        }
        bytes.is_empty().then_some(Self { writes, refusals, retries, ..header })
    }
}

fn parse_list(bytes: &mut &[u8], count_max: usize) -> Option<Vec<Entry>> {
    let count = bytes.try_get_u8().ok().filter(|count| usize::from(*count) <= count_max)?;
    (0..count).map(|_| Entry::parse(bytes)).collect()
}

fn hash_client(request: RequestId) -> u32 {
    crc32fast::hash(&request.to_bytes()[..8])
}

fn push_bounded(list: &mut Vec<Entry>, entry: Entry, count_max: usize) {
    list.push(entry);
    if list.len() > count_max {
        list.remove(0);
    }
}

/// Returns whether `later` supersedes `earlier`: both request IDs have the same client ID, and
/// `later` has the higher sequence number.
fn supersedes(later: RequestId, earlier: RequestId) -> bool {
    later.0 >> 64 == earlier.0 >> 64 && later.0 > earlier.0 && !is_uuid_v7(earlier)
}

/// Returns whether the request ID is a UUIDv7 (RFC 9562). A UUIDv7 must not be interpreted as a
/// client ID and a sequence number: unrelated IDs from the same millisecond can share their first
/// half, and the second half is random.
fn is_uuid_v7(request: RequestId) -> bool {
    (request.0 >> 76) & 0xf == 7 && (request.0 >> 62) & 0b11 == 0b10
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paxos::entry::RecordedResult;
    use proptest::prelude::*;

    fn arbitrary_entry() -> impl Strategy<Value = Entry> {
        let verdict = prop_oneof![
            Just(RecordedResult::Written),
            any::<i64>().prop_map(|sum| RecordedResult::Added { sum }),
            Just(RecordedResult::NothingToDelete),
            Just(RecordedResult::ConditionFailed),
            Just(RecordedResult::NotANumber),
        ];
        (0..100_u128, any::<u64>(), any::<u32>(), verdict).prop_map(
            |(client, sequence, fingerprint, verdict)| {
                let request = RequestId(client << 64 | u128::from(sequence));
                Entry { request, fingerprint, verdict }
            },
        )
    }

    proptest! {
        #[test]
        fn applied_write_is_recorded_fenced_or_flagged_as_evicted(
            entries in prop::collection::vec((arbitrary_entry(), any::<bool>()), 0..300),
            origin: Option<(u64, u64)>,
            written_ms: Option<u64>,
            ttl_started_ms: Option<u64>,
            has_sessions: bool,
        ) {
            let dot = |(actor, counter)| Dot { actor: Actor(actor), counter: Counter(counter) };
            let mut history =
                History { ttl_origin: origin.map(dot), written_ms, ttl_started_ms, ..History::default() };
            history.sessions = has_sessions.then(Sessions::default);
            for (entry, is_retry) in &entries {
                history.record(*entry);
                if *is_retry {
                    history.record_retry(*entry);
                }
            }
            prop_assert_eq!(&History::decode(&history.encode()), &history);
            prop_assert_eq!(History::decode_header(&history.encode()).ttl_origin, history.ttl_origin);
            for (entry, _) in entries.iter().filter(|(entry, _)| entry.verdict.is_write()) {
                let is_recorded = history.find(entry.request).next().is_some();
                prop_assert!(
                    is_recorded
                        || history.is_fenced(entry.request)
                        || history.may_have_evicted(entry.request)
                );
            }
        }

        #[test]
        fn arbitrary_bytes_round_trip_or_count_as_evicted(
            bytes in prop::collection::vec(
                prop_oneof![4 => Just(0), 1 => 0..5_u8, 1 => Just(HAS_SESSIONS)],
                1..60,
            )
        ) {
            let history = History::decode(&bytes.clone().into());
            prop_assert!(history.has_evicted_writes() || history.encode() == bytes);
        }
    }
}
