//! The handle for a keyspace, and its single-key operations.

use crate::cluster::{
    Attempt, AttemptLog, Call, Cluster, Placement, RetryPolicy, Route, server_timeout_ms,
};
use crate::entry::Entry;
use crate::error::{Error, ErrorKind, Outcome};
use crate::expiry::{Expiry, KeptExpiry};
use crate::retry::backoff;
use crate::write::{PreparedWrite, Write, WriteResult};
use bytes::Bytes;
use proto::v1::{
    self, AddRequest, Conflicts, Consistency, ErrorCode, ErrorDetail, GetLayoutRequest, GetRequest,
    Mode, PutRequest, TouchRequest,
};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// The maximum time for which one update of a key delays the client's next one.
const UPDATE_STALL_MAX: Duration = Duration::from_secs(1);

/// The operations on one keyspace. A handle is cheap to clone, and its `with_` methods return a
/// handle with different options.
///
/// Every operation fails with an [`Error`] if a node rejects it, or if it does not succeed on any
/// node within the timeout.
#[derive(Clone, Debug)]
pub struct Keyspace {
    pub(crate) cluster: Cluster,
    pub(crate) name: String,
    pub(crate) timeout: Duration,
    pub(crate) consistency: Consistency,
    pub(crate) region: String,
    pub(crate) r: Option<u32>,
    w: Option<u32>,
    strict: Option<bool>,
    expiry: Option<Expiry>,
    allows_lost_updates: bool,
}

/// How a keyspace treats concurrent writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Siblings,
    LastWriteWins,
    Linearizable,
}

/// The kind of a keyspace, which an operation looks up at most once, and only if it needs it.
pub(crate) type LazyKind = OnceCell<Result<Kind, Error>>;

impl Kind {
    fn of(keyspace: &v1::Keyspace) -> Self {
        match (keyspace.mode(), keyspace.conflicts()) {
            (Mode::Linearizable, _) => Self::Linearizable,
            (_, Conflicts::Newest) => Self::LastWriteWins,
            _ => Self::Siblings,
        }
    }
}

impl Keyspace {
    /// Creates a handle that uses the connections of `cluster`. Applications normally call
    /// [`Client::keyspace`](crate::Client::keyspace) instead.
    pub fn new(cluster: Cluster, name: String, timeout: Duration) -> Self {
        let (consistency, region, r, w, strict, expiry, allows_lost_updates) = Default::default();
        Self {
            cluster,
            name,
            timeout,
            consistency,
            region,
            r,
            w,
            strict,
            expiry,
            allows_lost_updates,
        }
    }

    /// Sets the time limit of each operation, including its retries. For a batch or listing, the
    /// limit applies to each request.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Sets the TTL of puts, updates and new counters. A TTL of zero makes them fail.
    #[must_use]
    pub fn with_ttl(&self, ttl: Duration) -> Self {
        Self { expiry: Some(Expiry::After(ttl)), ..self.clone() }
    }

    /// Makes puts, updates and new counters permanent, even if the keyspace has a default TTL.
    #[must_use]
    pub fn without_expiry(&self) -> Self {
        Self { expiry: Some(Expiry::Never), ..self.clone() }
    }

    /// Allows [`Self::update`] in a last-write-wins keyspace, where it can overwrite a concurrent
    /// write without an error.
    #[must_use]
    pub fn allow_lost_updates(&self) -> Self {
        Self { allows_lost_updates: true, ..self.clone() }
    }

    /// Sets the regions whose quorums requests wait for.
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { consistency, ..self.clone() }
    }

    /// Sets the region that a local quorum refers to, whichever node receives the request.
    #[must_use]
    pub fn with_local_region(&self, region: impl Into<String>) -> Self {
        Self { region: region.into(), ..self.clone() }
    }

    /// Overrides R for gets. Listings and watches reject this option.
    #[must_use]
    pub fn with_r(&self, r: u32) -> Self {
        Self { r: Some(r), ..self.clone() }
    }

    /// Overrides W for puts and deletes. Increments and touches reject this option.
    #[must_use]
    pub fn with_w(&self, w: u32) -> Self {
        Self { w: Some(w), ..self.clone() }
    }

    /// Selects a strict or sloppy quorum for puts and deletes. Increments and touches reject this
    /// option.
    #[must_use]
    pub fn with_strict(&self, strict: bool) -> Self {
        Self { strict: Some(strict), ..self.clone() }
    }

    /// Reads a key. A key that does not exist is an entry without values.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Entry, Error> {
        self.read(Bytes::copy_from_slice(key.as_ref()), true).await
    }

    /// Reads a key's metadata. The values in the entry are empty.
    pub async fn head(&self, key: impl AsRef<[u8]>) -> Result<Entry, Error> {
        self.read(Bytes::copy_from_slice(key.as_ref()), false).await
    }

    /// Replaces the current values of a key.
    ///
    /// Unless the keyspace is linearizable, a retry can also replace a value that was written
    /// during the call. In a siblings keyspace, [`Self::update`] prevents that.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Result<WriteResult, Error> {
        self.write(Write::put(key, value)).await
    }

    /// Deletes the current values of a key. Deleting a key that does not exist succeeds.
    ///
    /// In a siblings keyspace, a delete whose response is lost fails with an unknown outcome,
    /// because a retry could remove a value that was written later. A delete with a
    /// [context](Write::context) is retried. In a last-write-wins keyspace, a retry can remove a
    /// value that was written during the call.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<WriteResult, Error> {
        self.write(Write::delete(key)).await
    }

    /// Performs a put or delete with a context, a condition or a TTL.
    pub async fn write(&self, write: Write) -> Result<WriteResult, Error> {
        self.write_with_kind(write, &LazyKind::new()).await
    }

    /// Reads a key, passes its values to `change`, and replaces them with the result. A result of
    /// `None` deletes the key. Returns the value that was written.
    ///
    /// - In a siblings keyspace, `change` must merge all values that it receives. Concurrent
    ///   updates become siblings, which the next update merges.
    /// - In a linearizable keyspace, the update is atomic. If another client writes first, `change`
    ///   is called again with the new value.
    /// - In a last-write-wins keyspace, one of two concurrent updates would be lost, so the update
    ///   fails with [`ErrorKind::InvalidArgument`] unless you call [`Self::allow_lost_updates`].
    ///
    /// One client's updates of a key run one at a time, so they do not conflict with each other
    /// unless one of them stalls. The time in that queue counts toward the timeout.
    ///
    /// The new value expires when the longest-lived of the old values would have, unless you call
    /// [`Self::with_ttl`] or [`Self::without_expiry`]. A Redis collection keeps its type.
    pub async fn update<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(&[Bytes]) -> Option<V>,
    ) -> Result<Option<Bytes>, Error> {
        let (started, mut conflicts) = (Instant::now(), 0);
        let remaining = || self.timeout.saturating_sub(started.elapsed());
        let kind = self.fetch_kind().await?;
        if kind == Kind::LastWriteWins && !self.allows_lost_updates {
            return Err(Error::invalid(format!(
                "cannot update a key in last-write-wins keyspace {}, because concurrent updates \
                 would be lost; use a siblings or linearizable keyspace, or call allow_lost_updates",
                self.name
            )));
        }
        let mut ticket = self.cluster.update_queues().create_ticket(&self.name, key.as_ref());
        let stall = (self.timeout / 3).min(UPDATE_STALL_MAX);
        // The read and the write get at least 20% of the timeout.
        let wait_max = remaining().saturating_sub(self.timeout / 5);
        if tokio::time::timeout(wait_max, ticket.wait(stall)).await.is_err() {
            let message = "timed out waiting for this client's other updates of the key";
            return Err(Error::new(ErrorKind::TimedOut, message));
        }
        loop {
            let entry = self.with_timeout(remaining()).get(key.as_ref()).await?;
            let value = change(&entry.values()).map(Into::into);
            let write = match &value {
                Some(value) => {
                    let value_type =
                        entry.siblings.first().map(|it| it.stored_type()).unwrap_or_default();
                    let expiry = match self.expiry {
                        Some(expiry) => expiry,
                        None => Expiry::Kept(
                            KeptExpiry::from_siblings(&self.cluster, &entry.siblings, remaining())
                                .await?,
                        ),
                    };
                    Write::put(&entry.key, value.clone()).value_type(value_type).expiry(expiry)
                }
                None if entry.exists() => Write::delete(&entry.key),
                // Another replica may have a value that the read missed or considered expired.
                None if kind == Kind::LastWriteWins => Write::delete(&entry.key),
                None => return Ok(None),
            };
            let (write, kind) = (write.context(entry.context), LazyKind::from(Ok(kind)));
            let error = match self.with_timeout(remaining()).write_with_kind(write, &kind).await {
                Ok(_) => return Ok(value),
                Err(error) => error,
            };
            conflicts += 1;
            let pause = backoff(conflicts, crate::random::number());
            if !error.is_stale_context()
                || error.outcome() != Outcome::NotApplied
                || remaining() < pause + self.timeout / 10
            {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Adds `by` to a counter and returns the sum. A missing key counts as 0.
    ///
    /// An attempt with an unknown outcome is retried only in a linearizable keyspace. In a siblings
    /// keyspace another replica could count it again, so the error is returned instead.
    pub async fn incr(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64, Error> {
        self.reject_write_quorum("an increment")?;
        let key = Bytes::copy_from_slice(key.as_ref());
        let ttl_ms = self.expiry.map_or(Ok(None), Expiry::ttl_ms)?;
        let session = self.cluster.lease_session(&self.name, &key);
        let request_id = Bytes::copy_from_slice(&crate::random::request_id(session.as_ref())?);
        let request = |attempt: &Attempt| AddRequest {
            keyspace: self.name.clone(),
            key: key.clone(),
            by,
            timeout_ms: server_timeout_ms(attempt.budget),
            request_id: request_id.clone(),
            retry: attempt.is_retry,
            ttl_ms,
            consistency: self.consistency.into(),
            region: self.region.clone(),
        };
        let policy = if self.is_linearizable() { RetryPolicy::Write } else { RetryPolicy::Once };
        Ok(self.cluster.call(self.call(&key, policy), request).await?.number)
    }

    /// Makes a key's value expire `ttl` from now, which must not be zero. Fails with
    /// [`ErrorKind::NotFound`] if the key has no value.
    pub async fn touch(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<WriteResult, Error> {
        self.set_expiry(key.as_ref(), Expiry::After(ttl)).await
    }

    /// Removes the TTL of a key's value. Fails like [`Self::touch`].
    pub async fn persist(&self, key: impl AsRef<[u8]>) -> Result<WriteResult, Error> {
        self.set_expiry(key.as_ref(), Expiry::Never).await
    }

    async fn set_expiry(&self, key: &[u8], expiry: Expiry) -> Result<WriteResult, Error> {
        self.reject_write_quorum("a touch")?;
        let (key, ttl_ms) = (Bytes::copy_from_slice(key), expiry.ttl_ms()?);
        let request = |attempt: &Attempt| TouchRequest {
            keyspace: self.name.clone(),
            key: key.clone(),
            ttl_ms,
            timeout_ms: server_timeout_ms(attempt.budget),
            consistency: self.consistency.into(),
            region: self.region.clone(),
        };
        Ok(self.cluster.call(self.call(&key, RetryPolicy::Write), request).await?.into())
    }

    pub(crate) async fn read(&self, key: Bytes, has_values: bool) -> Result<Entry, Error> {
        let request = |attempt: &Attempt| GetRequest {
            keyspace: self.name.clone(),
            key: key.clone(),
            r: self.r,
            timeout_ms: server_timeout_ms(attempt.budget),
            explain: false,
            without_values: !has_values,
            consistency: self.consistency.into(),
            region: self.region.clone(),
        };
        let reply = self.cluster.call(self.call(&key, RetryPolicy::Read), request).await?;
        Entry::from_reply(key, reply, has_values)
    }

    async fn write_with_kind(&self, write: Write, kind: &LazyKind) -> Result<WriteResult, Error> {
        self.send_write(&self.prepare(write, kind).await?, &AttemptLog::default()).await
    }

    pub(crate) async fn prepare(
        &self,
        write: Write,
        kind: &LazyKind,
    ) -> Result<PreparedWrite, Error> {
        let session = self.cluster.lease_session(&self.name, write.key());
        let defaults = PutRequest {
            keyspace: self.name.clone(),
            w: self.w,
            strict: self.strict,
            consistency: self.consistency.into(),
            region: self.region.clone(),
            ..PutRequest::default()
        };
        let mut write = write.prepare(defaults, self.expiry, session)?;
        if !write.has_empty_context() {
            return Ok(write);
        }

        // An empty context must not replace a value that the caller has not read.
        let kind = Box::pin(kind.get_or_init(|| self.fetch_kind())).await.clone();
        match kind.map_err(|error| error.in_doubt_if(write.is_in_doubt()))? {
            Kind::Siblings | Kind::Linearizable if write.is_delete => {
                let message =
                    "a delete cannot have an empty context; skip it if the key had no value";
                return Err(Error::invalid(message));
            }
            Kind::Linearizable => write.require_absence(),
            Kind::Siblings | Kind::LastWriteWins => {}
        }
        Ok(write)
    }

    /// Returns the kind of the keyspace. Fetches the layout if the keyspace has not been discovered.
    async fn fetch_kind(&self) -> Result<Kind, Error> {
        let ring = self.cluster.ring();
        if let Some(placement) = ring.as_ref().and_then(|ring| ring.placement(&self.name)) {
            return Ok(Kind::of(placement.keyspace()));
        }
        let call = Call { route: Route::Any, policy: RetryPolicy::Read, timeout: self.timeout };
        let layout = self.cluster.call(call, |_| GetLayoutRequest {}).await?;
        let name = if self.name.is_empty() { "default" } else { &self.name };
        layout.keyspaces.iter().find(|keyspace| keyspace.name == name).map(Kind::of).ok_or_else(
            || {
                Error::from_detail(ErrorDetail {
                    code: ErrorCode::KeyspaceUnknown.into(),
                    what: format!("keyspace {name} does not exist"),
                    ..ErrorDetail::default()
                })
            },
        )
    }

    pub(crate) async fn send_write(
        &self,
        write: &PreparedWrite,
        log: &AttemptLog,
    ) -> Result<WriteResult, Error> {
        let started = Instant::now();
        let error =
            match self.call_write(write, log).await.inspect_err(|it| write.preserve_request_id(it))
            {
                Err(error) if error.is_transient() && error.outcome() == Outcome::Unknown => error,
                result => return result,
            };
        if self.write_policy(write) != RetryPolicy::Once {
            return Err(error);
        }
        // A delete becomes repeatable if the node reported the context that it used.
        let mut pinned = write.clone();
        pinned.record_unknown_outcome(error.used_context());
        match self.with_time_left(started) {
            Some(keyspace) if !pinned.replaces_all() => keyspace.call_write(&pinned, log).await,
            _ => Err(error),
        }
    }

    async fn call_write(
        &self,
        write: &PreparedWrite,
        log: &AttemptLog,
    ) -> Result<WriteResult, Error> {
        let call = self.call(write.key(), self.write_policy(write));
        let was_in_doubt = AtomicBool::new(write.is_in_doubt());
        let put = |attempt: &Attempt| {
            was_in_doubt.fetch_or(attempt.is_retry, Relaxed);
            write.to_put(attempt)
        };
        let delete = |attempt: &Attempt| {
            was_in_doubt.fetch_or(attempt.is_retry, Relaxed);
            write.to_delete(attempt)
        };
        let reply = match write.is_delete {
            true => self.cluster.call_in(log, call, delete).await,
            false => self.cluster.call_in(log, call, put).await,
        };
        let reply = reply.map_err(|it| Error::from(it).in_doubt_if(write.is_in_doubt()))?;
        Ok(WriteResult { was_in_doubt: was_in_doubt.load(Relaxed), ..WriteResult::from(reply) })
    }

    /// Returns the retry policy of a write. A siblings keyspace applies a delete without a context
    /// again, which would remove the values that were written since the first attempt.
    pub(crate) fn write_policy(&self, write: &PreparedWrite) -> RetryPolicy {
        let has_one_value = |it: &Placement| it.is_linearizable() || it.is_last_write_wins();
        match write.is_delete && write.replaces_all() && !self.is_known_to(has_one_value) {
            true => RetryPolicy::Once,
            false => RetryPolicy::Write,
        }
    }

    /// Returns whether a delayed attempt of `write` could replace a later write to its key, even
    /// after another attempt has succeeded.
    pub(crate) fn may_replace_later_writes(&self, write: &PreparedWrite) -> bool {
        let is_safe = |it: &Placement| {
            it.is_linearizable() || !(it.is_last_write_wins() || write.replaces_all())
        };
        !write.is_conditional() && !self.is_known_to(is_safe)
    }

    /// Returns a handle with the remaining time of a request, or `None` if at most 20% remains.
    pub(crate) fn with_time_left(&self, started: Instant) -> Option<Self> {
        let remaining = self.timeout.saturating_sub(started.elapsed());
        (remaining > self.timeout / 5).then(|| self.with_timeout(remaining))
    }

    pub(crate) fn call<'a>(&'a self, key: &'a [u8], policy: RetryPolicy) -> Call<'a> {
        Call { route: Route::Key { keyspace: &self.name, key }, policy, timeout: self.timeout }
    }

    pub(crate) fn reject_read_quorum(&self, operation: &str) -> Result<(), Error> {
        match self.r {
            Some(_) => Err(Error::invalid(format!("{operation} cannot override R"))),
            None => Ok(()),
        }
    }

    fn reject_write_quorum(&self, operation: &str) -> Result<(), Error> {
        match self.w.is_some() || self.strict.is_some() {
            true => Err(Error::invalid(format!("{operation} cannot override the write quorum"))),
            false => Ok(()),
        }
    }

    /// Returns whether the keyspace is known to be linearizable.
    fn is_linearizable(&self) -> bool {
        self.is_known_to(Placement::is_linearizable)
    }

    /// Returns whether the keyspace has been discovered and satisfies `predicate`.
    fn is_known_to(&self, predicate: impl FnOnce(&Placement) -> bool) -> bool {
        let ring = self.cluster.ring();
        ring.is_some_and(|ring| ring.placement(&self.name).is_some_and(predicate))
    }
}
