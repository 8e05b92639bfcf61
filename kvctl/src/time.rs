//! The wall clock and timestamp formatting.

use proto::format::clock;
use std::time::{SystemTime, UNIX_EPOCH};
use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcDateTime};

/// The latest instant that RFC 3339 can express. Later timestamps are clamped to it.
const LATEST: &str = "9999-12-31T23:59:59.999Z";

/// Returns the local clock's time in Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

/// Formats a timestamp as RFC 3339 in UTC with milliseconds, such as `2026-11-23T14:02:07.250Z`.
pub(crate) fn format_rfc3339(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1_000).unwrap_or(i64::MAX);
    let Ok(instant) = UtcDateTime::from_unix_timestamp(seconds) else {
        return LATEST.to_owned();
    };
    let (year, month, day) = (instant.year(), u8::from(instant.month()), instant.day());
    format!("{year:04}-{month:02}-{day:02}T{}.{:03}Z", clock(unix_ms), unix_ms % 1_000)
}

/// Parses an RFC 3339 timestamp into Unix milliseconds.
pub(crate) fn parse_rfc3339(text: &str) -> Option<u64> {
    let instant = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    u64::try_from(instant.unix_timestamp_nanos() / 1_000_000).ok()
}

/// Formats a timestamp's time of day in UTC, such as `14:02:07Z`.
pub(crate) fn format_time_of_day(unix_ms: u64) -> String {
    format!("{}Z", clock(unix_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_match_the_date_command() {
        // date -u -d @SECONDS +%FT%TZ
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999Z"),
            (951_868_799_000, "2000-02-29T23:59:59.000Z"),
            (1_709_251_200_001, "2024-03-01T00:00:00.001Z"),
            (1_795_442_527_250, "2026-11-23T14:02:07.250Z"),
            (u64::MAX, LATEST),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(format_rfc3339(ms), text);
        }
        assert_eq!(format_time_of_day(1_795_442_527_250), "14:02:07Z");
    }
}
