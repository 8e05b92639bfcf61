//! The wall clock and timestamp formatting.

use proto::format::clock;
use std::time::{SystemTime, UNIX_EPOCH};

pub(crate) use kvd_history::time::{format_rfc3339, format_rfc3339_seconds, parse_rfc3339};

/// Returns the local clock's time in Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

/// Parses a timestamp or an age into Unix milliseconds.
pub(crate) fn parse_past_time(text: &str) -> Result<u64, String> {
    kvd_history::time::resolve_past_time(text, now_ms())
}

/// Formats a timestamp's time of day in UTC, such as `14:02:07Z`.
pub(crate) fn format_time_of_day(unix_ms: u64) -> String {
    format!("{}Z", clock(unix_ms))
}
