//! Puts and deletes with their options, and the request that each attempt sends.

use crate::cluster::{Attempt, server_timeout_ms};
use crate::error::Error;
use crate::expiry::Expiry;
use bytes::Bytes;
use proto::session::SessionLease;
use proto::v1::{DeleteRequest, OnlyIf, PutRequest, WriteReply};
use proto::value_type::ValueType;
use std::sync::Arc;
use std::time::Duration;

/// A put or delete. By default, it replaces all current values of the key.
#[derive(Clone, Debug)]
#[must_use = "a write has no effect until it is passed to Keyspace::write"]
pub struct Write {
    key: Bytes,
    /// `None` for a delete.
    value: Option<Bytes>,
    value_type: ValueType,
    context: Option<Bytes>,
    only_if: OnlyIf,
    expiry: Option<Expiry>,
    request_id: Option<[u8; 16]>,
    is_retry: bool,
}

/// The result of a successful write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteResult {
    /// A causal context that covers this write, but no concurrent value.
    pub context: Bytes,
    /// The number of values that the key has after the write.
    pub siblings: u32,
    /// In a linearizable keyspace, a number that is greater than every earlier revision of the key.
    /// It is 0 in other keyspaces, and if the key was written again before a retry succeeded.
    pub revision: u64,
    /// Whether an attempt before the successful one had an unknown outcome.
    pub(crate) was_in_doubt: bool,
}

/// A validated write with its request ID.
#[derive(Clone, Debug)]
pub(crate) struct PreparedWrite {
    /// The request. A delete uses the fields that it shares with a put.
    put: PutRequest,
    pub is_delete: bool,
    session: Option<Arc<SessionLease>>,
}

impl Write {
    /// Creates a put.
    pub fn put(key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        Self { value: Some(value.into()), ..Self::delete(key) }
    }

    /// Creates a delete.
    pub fn delete(key: impl AsRef<[u8]>) -> Self {
        Self {
            key: Bytes::copy_from_slice(key.as_ref()),
            value: None,
            value_type: ValueType::String,
            context: None,
            only_if: OnlyIf::Unspecified,
            expiry: None,
            request_id: None,
            is_retry: false,
        }
    }

    /// Replaces only the values that `context` covers. In a linearizable keyspace, the write fails
    /// if the key has changed since the context was issued.
    ///
    /// An empty context covers no value. In a linearizable keyspace, a put with that context
    /// succeeds only if the key has no value. A delete with that context fails with
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument), because a node would remove values
    /// that the caller has not read. A last-write-wins keyspace ignores contexts.
    pub fn context(self, context: Bytes) -> Self {
        Self { context: Some(context), ..self }
    }

    /// Sets the time to live of a put. A TTL of zero makes the put fail.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.expiry(Expiry::After(ttl))
    }

    /// Stores the value permanently, even if the keyspace has a default TTL.
    pub fn without_expiry(self) -> Self {
        self.expiry(Expiry::Never)
    }

    /// Writes only if the key has no value. Requires a linearizable keyspace.
    pub fn if_absent(self) -> Self {
        Self { only_if: OnlyIf::Absent, ..self }
    }

    /// Writes only if the key has a value. Requires a linearizable keyspace.
    pub fn if_present(self) -> Self {
        Self { only_if: OnlyIf::Present, ..self }
    }

    /// Writes only if the key has not changed since `context` was issued. Requires a linearizable
    /// keyspace.
    pub fn if_unchanged(self, context: Bytes) -> Self {
        Self { only_if: OnlyIf::Unchanged, context: Some(context), ..self }
    }

    /// Writes only if the key still has the state that the failed condition `error` reported: the
    /// same version, or no value. With any other error, writes only if the key has no value.
    pub fn if_unchanged_since(self, error: &Error) -> Self {
        match error.detail().filter(|detail| detail.current.is_some()) {
            Some(detail) => self.if_unchanged(detail.context.clone()),
            None => Self { context: None, ..self.if_absent() },
        }
    }

    /// Sets the request ID, so that the application can repeat the write after an error. Set
    /// `is_retry` if an earlier call with this ID had an unknown outcome.
    ///
    /// Outside a linearizable keyspace, each call is a separate write, so an attempt of the earlier
    /// call can still appear later.
    ///
    /// A repeated write without a context also replaces the values that were written in between. To
    /// keep them, pass the context in the earlier [`Error::detail`], if any, to [`Self::context`].
    pub fn request_id(self, id: [u8; 16], is_retry: bool) -> Self {
        Self { request_id: Some(id), is_retry, ..self }
    }

    pub(crate) fn key(&self) -> &Bytes {
        &self.key
    }

    pub(crate) fn value_type(self, value_type: ValueType) -> Self {
        Self { value_type, ..self }
    }

    pub(crate) fn expiry(self, expiry: Expiry) -> Self {
        Self { expiry: Some(expiry), ..self }
    }

    /// Combines the write with the keyspace's options in `defaults` and `default_expiry`.
    pub(crate) fn prepare(
        self,
        defaults: PutRequest,
        default_expiry: Option<Expiry>,
        session: Option<SessionLease>,
    ) -> Result<PreparedWrite, Error> {
        let is_delete = self.value.is_none();
        if is_delete && self.expiry.is_some() {
            return Err(Error::invalid("a delete cannot have a TTL"));
        }
        let value = self.value.unwrap_or_default();
        // A request beyond the transport's limit would fail every write in its batch.
        if self.key.len() > proto::KEY_BYTES_MAX || value.len() > proto::VALUE_BYTES_MAX as usize {
            return Err(Error::invalid(format!(
                "cannot write a key of {} bytes with a value of {} bytes: the limits are {} and {}",
                self.key.len(),
                value.len(),
                proto::KEY_BYTES_MAX,
                proto::VALUE_BYTES_MAX
            )));
        }
        let session = session.filter(|_| self.request_id.is_none()).map(Arc::new);
        let request_id =
            self.request_id.map_or_else(|| crate::random::request_id(session.as_deref()), Ok)?;
        let put = PutRequest {
            key: self.key,
            value,
            value_type: self.value_type as i32,
            replace: self.context.is_none(),
            context: self.context.unwrap_or_default(),
            only_if: self.only_if.into(),
            request_id: Bytes::copy_from_slice(&request_id),
            retry: self.is_retry,
            ..defaults
        };
        let put = match self.expiry.or(default_expiry).filter(|_| !is_delete) {
            Some(expiry) => expiry.apply(put)?,
            None => put,
        };
        Ok(PreparedWrite { put, is_delete, session })
    }
}

impl PreparedWrite {
    pub(crate) fn key(&self) -> &Bytes {
        &self.put.key
    }

    pub(crate) fn size(&self) -> usize {
        self.put.key.len() + self.put.value.len() + self.put.context.len()
    }

    /// Returns whether an attempt before the current call may have taken effect.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.put.retry
    }

    /// Returns whether the write has a condition, which only a linearizable keyspace accepts.
    pub(crate) fn is_conditional(&self) -> bool {
        self.put.only_if() != OnlyIf::Unspecified
    }

    /// Returns whether each attempt replaces the values that the key has when it is applied.
    pub(crate) fn replaces_all(&self) -> bool {
        self.put.replace && !self.is_conditional()
    }

    /// Returns whether the caller passed an empty context, which a node treats as no context.
    pub(crate) fn has_empty_context(&self) -> bool {
        !self.put.replace && self.put.context.is_empty() && !self.is_conditional()
    }

    pub(crate) fn require_absence(&mut self) {
        self.put.set_only_if(OnlyIf::Absent);
    }

    /// Records an attempt with an unknown outcome, and the context that it reported having used.
    ///
    /// Later attempts keep that context. If they read the key again, they would also replace the
    /// values that other clients have written since the first attempt.
    pub(crate) fn record_unknown_outcome(&mut self, context: Option<&Bytes>) {
        self.put.retry = true;
        // A delete with an empty context would remove whatever its coordinator finds.
        if let Some(context) = context.filter(|it| !(self.is_delete && it.is_empty()))
            && self.replaces_all()
        {
            (self.put.context, self.put.replace) = (context.clone(), false);
        }
    }

    /// Keeps the request ID valid for a retry by the application, if `error` has an unknown outcome.
    pub(crate) fn preserve_request_id(&self, error: &Error) {
        if let Some(session) = &self.session
            && error.outcome() == crate::error::Outcome::Unknown
        {
            session.end_session();
        }
    }

    pub(crate) fn to_put(&self, attempt: &Attempt) -> PutRequest {
        let mut write = self.clone();
        if attempt.is_retry {
            write.record_unknown_outcome(attempt.context.as_ref());
        }
        PutRequest { timeout_ms: server_timeout_ms(attempt.budget), ..write.put }
    }

    pub(crate) fn to_delete(&self, attempt: &Attempt) -> DeleteRequest {
        let put = self.to_put(attempt);
        DeleteRequest {
            keyspace: put.keyspace,
            key: put.key,
            context: put.context,
            w: put.w,
            strict: put.strict,
            timeout_ms: put.timeout_ms,
            request_id: put.request_id,
            explain: false,
            replace: put.replace,
            only_if: put.only_if,
            retry: put.retry,
            attempt: None,
            consistency: put.consistency,
            region: put.region,
        }
    }
}

impl From<WriteReply> for WriteResult {
    fn from(reply: WriteReply) -> Self {
        let WriteReply { context, siblings, revision, .. } = reply;
        Self { context, siblings, revision, was_in_doubt: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_attempt(is_retry: bool, context: Option<&'static str>) -> Attempt {
        Attempt { budget: Duration::from_secs(1), is_retry, context: context.map(Bytes::from) }
    }

    #[test]
    fn retry_keeps_the_request_id_and_pins_the_reported_context() {
        let write = Write::put("k", "v").prepare(PutRequest::default(), None, None).unwrap();
        let first = write.to_put(&make_attempt(false, None));
        assert!(first.replace && !first.retry);
        assert_eq!((first.request_id[6] >> 4, first.request_id[8] >> 6), (4, 2), "a UUID");
        assert_eq!(
            write.to_put(&make_attempt(true, None)),
            PutRequest { retry: true, ..first.clone() }
        );
        let pinned = PutRequest { retry: true, replace: false, context: "c".into(), ..first };
        assert_eq!(write.to_put(&make_attempt(true, Some("c"))), pinned);
    }

    #[test]
    fn retry_never_changes_an_explicit_context_or_makes_a_delete_blind() {
        let retry = |write: Write, context| {
            let write = write.prepare(PutRequest::default(), None, None).unwrap();
            let put = write.to_put(&make_attempt(true, Some(context)));
            (put.context, put.replace)
        };
        assert_eq!(retry(Write::put("k", "v").context("a".into()), "c"), ("a".into(), false));
        assert_eq!(retry(Write::put("k", "v").if_absent(), "c"), ("".into(), true));
        assert_eq!(retry(Write::delete("k"), ""), ("".into(), true));
    }
}
