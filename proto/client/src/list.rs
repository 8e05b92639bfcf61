//! Listings, which fetch one page at a time.

use crate::cluster::{Attempt, Call, PageSizer, RetryPolicy, Route, server_timeout_ms};
use crate::entry::Entry;
use crate::error::{Error, ErrorKind};
use crate::keyspace::Keyspace;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use proto::v1::{ScanReply, ScanRequest};

/// The default and maximum number of keys per page.
const PAGE_KEYS_MAX: u32 = 1024;

/// The entries of a listing. The stream ends after an error.
pub type Listing = BoxStream<'static, Result<Entry, Error>>;

/// The selection of keys for [`Keyspace::list_with`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ListOptions(ScanRequest);

impl ListOptions {
    /// Selects the keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let prefix = Bytes::copy_from_slice(prefix.as_ref());
        // Nodes below protocol level 13 allow gaps unless `require_complete` is set.
        let (limit, require_complete) = (PAGE_KEYS_MAX, true);
        Self(ScanRequest { prefix, limit, require_complete, ..ScanRequest::default() })
    }

    /// Starts at the key `prefix + from`. Requires a prefix within a key group.
    pub fn from(self, from: impl AsRef<[u8]>) -> Self {
        Self(ScanRequest { from: Bytes::copy_from_slice(from.as_ref()), ..self.0 })
    }

    /// Stops before the key `prefix + to`. Requires a prefix within a key group.
    pub fn to(self, to: impl AsRef<[u8]>) -> Self {
        Self(ScanRequest { to: Bytes::copy_from_slice(to.as_ref()), ..self.0 })
    }

    /// Lists keys in descending order. Requires a prefix within a key group.
    pub fn reverse(self) -> Self {
        Self(ScanRequest { reverse: true, ..self.0 })
    }

    /// Returns only the metadata of each value.
    pub fn without_values(self) -> Self {
        Self(ScanRequest { without_values: true, ..self.0 })
    }

    /// Fetches at most `keys` keys per request. The default and maximum is 1,024.
    pub fn page_size(self, keys: u32) -> Self {
        Self(ScanRequest { limit: keys.clamp(1, PAGE_KEYS_MAX), ..self.0 })
    }

    /// Continues if fewer than R replicas of a partition respond. The listing may then omit keys or
    /// contain stale values.
    pub fn allow_incomplete(self) -> Self {
        Self(ScanRequest { require_complete: false, allow_gaps: true, ..self.0 })
    }
}

impl Keyspace {
    /// Lists the keys that start with `prefix`, with their values. The keys of one key group are
    /// sorted, and other listings are in token order. A listing is not a snapshot.
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> Listing {
        self.list_with(ListOptions::prefix(prefix))
    }

    /// Lists keys like [`Self::list`], with further options.
    pub fn list_with(&self, ListOptions(request): ListOptions) -> Listing {
        let has_values = !request.without_values;
        let state = Some((self.clone(), request, PageSizer::default()));
        let pages = stream::try_unfold(state, move |state| async move {
            let Some((keyspace, mut request, mut sizer)) = state else { return Ok(None) };
            let page = keyspace.fetch_page(&request, sizer).await?;
            sizer.record(page.items.len());
            request.cursor = page.next;
            let live = page.items.into_iter().filter(|item| !item.siblings.is_empty());
            let entries = live.map(|item| Entry::from_item(item, has_values));
            let entries = entries.collect::<Result<Vec<_>, Error>>()?.into_iter().map(Ok);
            let next = (!request.cursor.is_empty()).then_some((keyspace, request, sizer));
            Ok::<_, Error>(Some((stream::iter(entries), next)))
        });
        pages.try_flatten().boxed()
    }

    async fn fetch_page(
        &self,
        request: &ScanRequest,
        sizer: PageSizer,
    ) -> Result<ScanReply, Error> {
        self.reject_read_quorum("a listing")?;
        let ScanRequest { prefix, cursor, .. } = request;
        let limit = self.cluster.ring().and_then(|ring| {
            Some(sizer.limit(ring.placement(&self.name)?, prefix, cursor, request.limit))
        });
        let route = Route::Scan { keyspace: &self.name, prefix, partition: None, cursor };
        let build = |attempt: &Attempt| ScanRequest {
            keyspace: self.name.clone(),
            limit: limit.unwrap_or(request.limit),
            timeout_ms: server_timeout_ms(attempt.budget),
            consistency: self.consistency.into(),
            region: self.region.clone(),
            ..request.clone()
        };
        let call = Call { route, policy: RetryPolicy::Read, timeout: self.timeout };
        let page = self.cluster.call(call, build).await?;
        match !page.next.is_empty() && page.next == cursor {
            true => Err(Error::new(ErrorKind::Internal, "the scan cursor did not advance")),
            false => Ok(page),
        }
    }
}
