//! Client deadlines. A request's effective timeout is the shorter of the timeout in the request
//! message and the timeout in its `grpc-timeout` header.

use http::{Extensions, HeaderMap};
use kvd_runtime::clock;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum safety margin subtracted from a client's timeout. The margin is 5% of the timeout,
/// capped at this value. Responding slightly before the deadline lets the client receive a detailed
/// error instead of a generic timeout.
const DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(250);

/// The time by which the node must respond. It is stored in the extensions of requests that have a
/// `grpc-timeout` header.
#[derive(Clone, Copy, Debug)]
pub struct ResponseDeadline(Instant);

impl ResponseDeadline {
    /// Computes the response deadline from the `grpc-timeout` header, measured from now. Returns
    /// `None` if the header is missing or invalid.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let timeout = get_grpc_timeout(headers)?;
        Some(Self(clock::now() + timeout.saturating_sub(DEADLINE_MARGIN_MAX.min(timeout / 20))))
    }
}

/// Returns the value of a request's `grpc-timeout` header, if it has a valid one.
pub(super) fn get_grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    parse_grpc_timeout(headers.get("grpc-timeout")?.to_str().ok()?)
}

/// Returns a request's effective timeout in milliseconds: the shorter of `requested_ms` and the
/// time left until the deadline stored in `extensions`. A `requested_ms` of zero is treated as
/// unset. Returns zero if neither is set, in which case the node's default timeout applies.
pub fn effective_timeout_ms(extensions: &Extensions, requested_ms: u32) -> u32 {
    let deadline = extensions.get::<ResponseDeadline>();
    min_timeout(
        requested_ms,
        deadline.map(|deadline| deadline.0.saturating_duration_since(clock::now())),
    )
}

fn min_timeout(requested_ms: u32, remaining: Option<Duration>) -> u32 {
    let remaining =
        remaining.map(|remaining| u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX).max(1));
    match (requested_ms, remaining) {
        (0, remaining) => remaining.unwrap_or(0),
        (requested_ms, remaining) => {
            remaining.map_or(requested_ms, |remaining| remaining.min(requested_ms))
        }
    }
}

/// Parses a `grpc-timeout` value, which is at most eight digits followed by a unit.
fn parse_grpc_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_header_is_parsed() {
        for (text, ms) in
            [("2S", 2000), ("300m", 300), ("1M", 60_000), ("30000000u", 30_000), ("0n", 0)]
        {
            assert_eq!(parse_grpc_timeout(text), Some(Duration::from_millis(ms)), "{text}");
        }
        assert_eq!(parse_grpc_timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for text in ["", "S", "+1S", "-1S", "1", "1s", "123456789m", "1 S", "1é"] {
            assert_eq!(parse_grpc_timeout(text), None, "{text}");
        }
    }

    #[test]
    fn shorter_timeout_wins_and_default_applies_if_none_is_set() {
        let ms = |ms| Some(Duration::from_millis(ms));
        assert_eq!(
            [min_timeout(0, None), min_timeout(500, None), min_timeout(0, ms(300))],
            [0, 500, 300]
        );
        assert_eq!([min_timeout(500, ms(300)), min_timeout(200, ms(300))], [300, 200]);
        assert_eq!(
            min_timeout(0, ms(0)),
            1,
            "an expired deadline must not become 0, which selects the default timeout"
        );
        assert_eq!(min_timeout(0, Some(Duration::MAX)), u32::MAX);
    }

    #[test]
    fn response_deadline_precedes_client_deadline() {
        let headers = |timeout: &'static str| {
            HeaderMap::from_iter([("grpc-timeout".parse().unwrap(), timeout.parse().unwrap())])
        };
        for (text, ms) in [("300m", 285), ("30S", 29_750)] {
            let now = clock::now();
            let ResponseDeadline(until) = ResponseDeadline::from_headers(&headers(text)).unwrap();
            assert!(until >= now + Duration::from_millis(ms));
            assert!(until <= clock::now() + Duration::from_millis(ms));
        }
        assert!(ResponseDeadline::from_headers(&HeaderMap::new()).is_none());
    }
}
