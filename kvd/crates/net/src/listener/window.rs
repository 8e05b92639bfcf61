//! The node's side of write windows. See [`proto::window`].

use crate::errors::{self, Failure};
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use kvd_runtime::clock;
use std::time::Duration;
use tokio::time::Instant;

/// The request header with the end of the write window.
pub const NOT_AFTER: HeaderName = HeaderName::from_static(proto::window::NOT_AFTER_HEADER);

const TIME: HeaderName = HeaderName::from_static(proto::window::TIME_HEADER);

/// The maximum window length. It exceeds every request timeout, and cannot overflow an instant.
const WINDOW_MAX: Duration = Duration::from_secs(86_400);

/// The period in which a node may choose the precedence of a client's write.
#[derive(Clone, Copy, Debug, Default)]
pub enum WriteWindow {
    /// The request has no window.
    #[default]
    Unlimited,
    /// The window ends at this time.
    Until(Instant),
    /// The header is invalid. The handler reports this, so that the request body is read first.
    Malformed,
}

impl WriteWindow {
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let mut values = headers.get_all(NOT_AFTER).into_iter();
        let end_ms = values.next()?.to_str().ok().and_then(|text| text.parse::<u64>().ok());
        let (Some(end_ms), None) = (end_ms, values.next()) else { return Some(Self::Malformed) };
        // In this order, a pause between the two clock readings can only shorten the window.
        let now = clock::now();
        let remaining = Duration::from_millis(end_ms.saturating_sub(clock::now_ms()));
        Some(Self::Until(now + remaining.min(WINDOW_MAX)))
    }

    /// Returns the window of a request.
    pub fn from_extensions(extensions: &Extensions) -> Self {
        extensions.get::<Self>().copied().unwrap_or_default()
    }

    /// Returns the time until the window ends, if it has an end.
    pub fn remaining(self) -> Option<Duration> {
        let Self::Until(end) = self else { return None };
        Some(end.saturating_duration_since(clock::now()))
    }

    /// Fails unless the window is still open. Call this after choosing a rank or reading a context,
    /// because the process could be paused between an earlier check and that choice.
    pub fn check(self) -> Result<(), Failure> {
        match self {
            Self::Until(end) if clock::now() >= end => Err(errors::write_window_expired()),
            Self::Unlimited | Self::Until(_) => Ok(()),
            Self::Malformed => Err(errors::invalid_argument(
                "invalid Kvd-Not-After header",
                "expected a single time in Unix milliseconds",
            )),
        }
    }
}

/// Adds this node's wall-clock time to the headers of a response.
pub fn report_time(headers: &mut HeaderMap) {
    headers.insert(TIME, HeaderValue::from(clock::now_ms()));
}
