//! The session table of a register, which holds the latest request of each recent
//! [session](proto_base::session).
//!
//! The table also records the highest timestamp that it has evicted, called the **horizon**. A request
//! above the horizon that is neither recorded nor superseded has certainly not been applied. This holds
//! whatever the clocks show, because all attempts of a request have the same timestamp. See Liskov,
//! Shrira and Wroclawski, "Efficient at-most-once messages based on synchronized clocks" (1991).
//!
//! ```text
//! horizon u64, horizon of retried sessions u64, count u16, count × session, by session ID
//! session: history entry, revision u64, retried u8, reply length u8, reply
//! ```

use super::entry::Entry;
use crate::id::RequestId;
use bytes::{Buf, BufMut, Bytes};
use proto_base::session::{session_of, time_us_of};

/// The deduplication window for client retries, measured from the first attempt. A retry within the
/// window is either recognized as a duplicate or reported as having an unknown outcome.
pub(super) const RETRY_WINDOW_MS: u64 = 60 * 60 * 1000;

/// The maximum number of sessions in a register. The oldest session is evicted first.
pub(super) const SESSIONS_MAX: usize = 1024;

/// The number of sessions that a register keeps regardless of their age.
const SESSIONS_KEPT: usize = 64;

/// The idle time after which a session without retries may be evicted. A session that had a retry
/// is kept for the retry window.
const IDLE_MAX_MS: u64 = 60_000;

/// The maximum number of sessions whose timestamps are in the future. It is low enough that they are
/// never evicted, which would move the horizon into the future and block all other sessions.
/// Requests from further such sessions are rejected.
pub(super) const FUTURE_SESSIONS_MAX: usize = 256;

/// The margin by which a timestamp may be ahead of the proposer's clock.
const SKEW_MAX_MS: u64 = 10_000;

/// The maximum size of a program's reply that is recorded, in bytes.
pub(super) const REPLY_BYTES_MAX: usize = 128;

/// The latest request of one session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Session {
    pub(super) entry: Entry,
    /// The key's revision after the request.
    pub(super) revision: u64,
    /// Whether a retry completed any of the session's requests, whose first attempt may still arrive.
    pub(super) is_retried: bool,
    /// The reply of a program, or empty if it is too large.
    pub(super) reply: Bytes,
}

/// What the table shows about a request.
pub(super) enum SessionLookup<'a> {
    Recorded(&'a Session),
    /// The session has sent a later request.
    Fenced,
    /// A retry may have applied the request.
    RetryEvicted,
    /// The first attempt may have applied the request, but no retry has.
    Evicted,
    NotApplied,
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Sessions {
    horizon_us: u64,
    retried_horizon_us: u64,
    /// Sorted by session ID.
    latest: Vec<Session>,
}

impl Session {
    fn id(&self) -> u64 {
        session_of(self.entry.request.0)
    }

    fn time_us(&self) -> u64 {
        time_us_of(self.entry.request.0)
    }
}

impl Sessions {
    /// Returns the table that replaces one that cannot be decoded.
    pub(super) fn lost() -> Self {
        Self { horizon_us: u64::MAX, ..Self::default() }
    }

    pub(super) fn look_up(&self, request: RequestId) -> SessionLookup<'_> {
        let time_us = time_us_of(request.0);
        match self.position(request).map(|index| &self.latest[index]) {
            Ok(session) if session.time_us() == time_us => SessionLookup::Recorded(session),
            Ok(session) if session.time_us() > time_us => SessionLookup::Fenced,
            _ if time_us <= self.retried_horizon_us => SessionLookup::RetryEvicted,
            _ if time_us <= self.horizon_us => SessionLookup::Evicted,
            _ => SessionLookup::NotApplied,
        }
    }

    /// Returns whether recording `request` would exceed [`FUTURE_SESSIONS_MAX`].
    pub(super) fn is_too_far_ahead(&self, request: RequestId, now_ms: u64) -> bool {
        let is_future = |time_us: u64| time_us / 1000 > now_ms + SKEW_MAX_MS;
        let others = self.latest.iter().filter(|it| it.id() != session_of(request.0));
        is_future(time_us_of(request.0))
            && others.filter(|it| is_future(it.time_us())).count() >= FUTURE_SESSIONS_MAX
    }

    pub(super) fn record(&mut self, mut session: Session) {
        if session.reply.len() > REPLY_BYTES_MAX {
            session.reply = Bytes::new();
        }
        match self.position(session.entry.request) {
            Ok(index) => {
                session.is_retried |= self.latest[index].is_retried;
                self.latest[index] = session;
            }
            Err(index) => self.latest.insert(index, session),
        }
    }

    /// Evicts idle and excess sessions, oldest first. Without a verified time, no session counts as
    /// idle, because a clock that is ahead could move the horizon into the future.
    pub(super) fn evict(&mut self, verified_now_ms: Option<u64>) {
        let mut count = self.latest.len();
        if count <= SESSIONS_KEPT {
            return;
        }
        let mut retried = self.latest.iter().filter(|it| it.is_retried).count();
        self.latest.sort_unstable_by_key(Session::time_us);
        self.latest.retain(|session| {
            let idle_max_ms = if session.is_retried { RETRY_WINDOW_MS } else { IDLE_MAX_MS };
            let is_idle = verified_now_ms > Some(session.time_us() / 1000 + idle_max_ms);
            let is_excess =
                count > SESSIONS_MAX && (!session.is_retried || retried > SESSIONS_MAX / 2);
            let is_evicted = is_excess || (is_idle && count > SESSIONS_KEPT);
            if is_evicted {
                count -= 1;
                self.horizon_us = self.horizon_us.max(session.time_us());
                if session.is_retried {
                    retried -= 1;
                    self.retried_horizon_us = self.retried_horizon_us.max(session.time_us());
                }
            }
            !is_evicted
        });
        self.latest.sort_unstable_by_key(Session::id);
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.horizon_us);
        out.put_u64(self.retried_horizon_us);
        out.put_u16(self.latest.len() as u16);
        for session in &self.latest {
            session.entry.encode(out);
            out.put_u64(session.revision);
            out.put_slice(&[session.is_retried.into(), session.reply.len() as u8]);
            out.put_slice(&session.reply);
        }
    }

    /// Parses the table at the start of `bytes`, which is a slice of `source`.
    pub(super) fn parse(bytes: &mut &[u8], source: &Bytes) -> Option<Self> {
        let (horizon_us, retried_horizon_us) =
            (bytes.try_get_u64().ok()?, bytes.try_get_u64().ok()?);
        let count = bytes.try_get_u16().ok()?;
        let parse_session = |_| {
            let (entry, revision) = (Entry::parse(bytes)?, bytes.try_get_u64().ok()?);
            let is_retried = bytes.try_get_u8().ok().filter(|flag| *flag <= 1)? == 1;
            let length = usize::from(bytes.try_get_u8().ok()?);
            Some(Session {
                entry,
                revision,
                is_retried,
                reply: source.slice_ref(bytes.split_off(..length)?),
            })
        };
        let latest: Vec<Session> = (0..count).map(parse_session).collect::<Option<_>>()?;
        latest.is_sorted_by(|a, b| a.id() < b.id()).then_some(Self {
            horizon_us,
            retried_horizon_us,
            latest,
        })
    }

    fn position(&self, request: RequestId) -> Result<usize, usize> {
        self.latest.binary_search_by_key(&session_of(request.0), Session::id)
    }
}
