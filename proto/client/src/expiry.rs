//! The expiry that a write requests: a new TTL, none, or that of the values that it replaces.

use crate::cluster::{CallError, Cause, Cluster, Route, learn_clock};
use crate::error::{Error, ErrorKind};
use proto::v1::{PutRequest, Sibling};
use proto::window::ClockSample;
use std::time::Duration;

/// The expiry of the values that a put replaces, for callers that build their own `PutRequest`.
/// [`Keyspace::update`](crate::Keyspace::update) keeps the expiry automatically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeptExpiry {
    ttl_ms: Option<u64>,
    expires_at_ms: u64,
    keep_ttl: bool,
}

/// The expiry option of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Expiry {
    Never,
    After(Duration),
    Kept(KeptExpiry),
}

impl KeptExpiry {
    /// Returns the expiry of the longest-lived of `siblings`, or the keyspace's default if there are
    /// none. The client's wall clock has no effect on the result.
    ///
    /// # Errors
    ///
    /// Fails if a value expires and no node reports its time within `timeout`.
    pub async fn from_siblings(
        cluster: &Cluster,
        siblings: &[Sibling],
        timeout: Duration,
    ) -> Result<Self, Error> {
        let Some(last) = siblings.iter().max_by_key(|sibling| expiry_order(sibling)) else {
            return Ok(Self::default());
        };
        if last.expires_at_ms == 0 {
            return Ok(Self { ttl_ms: Some(0), ..Self::default() });
        }
        if last.revision > 0 {
            // The TTL applies only if the linearizable value has expired since it was read.
            return Ok(Self { ttl_ms: Some(1), keep_ttl: true, ..Self::default() });
        }
        // Nodes before version 0.12.0 ignore the expiry time, and use the remaining TTL instead.
        let clock = fetch_clock(cluster, timeout).await?;
        let arrival_ms = clock.estimate_now_ms() + clock.round_trip.as_millis() as u64 + 1;
        let ttl_ms = last.expires_at_ms.saturating_sub(arrival_ms).max(1);
        Ok(Self { ttl_ms: Some(ttl_ms), expires_at_ms: last.expires_at_ms, keep_ttl: false })
    }

    /// Returns whether the values have expired, so that their replacement would expire immediately.
    /// Always false in a linearizable keyspace, where the put's condition detects the expiry.
    pub fn has_passed(&self) -> bool {
        self.expires_at_ms > 0 && self.ttl_ms == Some(1)
    }

    /// Gives `put` this expiry.
    pub fn apply(self, put: PutRequest) -> PutRequest {
        let Self { ttl_ms, expires_at_ms, keep_ttl } = self;
        PutRequest { ttl_ms, expires_at_ms, keep_ttl, ..put }
    }
}

impl Expiry {
    pub(crate) fn apply(self, put: PutRequest) -> Result<PutRequest, Error> {
        match self {
            Self::Kept(kept) => Ok(kept.apply(put)),
            Self::Never | Self::After(_) => Ok(PutRequest { ttl_ms: self.ttl_ms()?, ..put }),
        }
    }

    /// Returns the `ttl_ms` field of a request, in which 0 means no expiry.
    pub(crate) fn ttl_ms(self) -> Result<Option<u64>, Error> {
        match self {
            Self::Never => Ok(Some(0)),
            // A computed TTL is zero if its deadline has passed, which is the opposite of no expiry.
            Self::After(Duration::ZERO) => Err(Error::invalid(
                "a TTL must not be zero; to keep a value permanently, use without_expiry or persist",
            )),
            Self::After(ttl) => {
                Ok(Some(u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)))
            }
            Self::Kept(kept) => Ok(kept.ttl_ms),
        }
    }
}

fn expiry_order(sibling: &Sibling) -> u64 {
    if sibling.expires_at_ms == 0 { u64::MAX } else { sibling.expires_at_ms }
}

/// Returns a seed's clock. Sends a request only if the seed has not reported it yet.
async fn fetch_clock(cluster: &Cluster, timeout: Duration) -> Result<ClockSample, Error> {
    if let Some(clock) = cluster.seed().and_then(|link| link.client().clock()) {
        return Ok(clock);
    }
    let link = cluster.select(Route::Any).await.map_err(|failure| CallError {
        cause: Cause::Unreachable(failure),
        unusable: Vec::new(),
        is_in_doubt: false,
    })?;
    learn_clock(link.client(), timeout).await;
    link.client().clock().ok_or_else(|| {
        let message = format!("cannot keep the TTL: {} did not report its time", link.endpoint());
        Error::new(ErrorKind::Unavailable, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_ttl_does_not_become_permanent() {
        let convert = |nanos| Expiry::After(Duration::from_nanos(nanos)).ttl_ms().ok().flatten();
        assert_eq!([0, 1, 1_000_001].map(convert), [None, Some(1), Some(2)]);
    }
}
