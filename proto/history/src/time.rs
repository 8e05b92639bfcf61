//! Formats and parses the timestamps that users read and type.

use proto::format::clock;
use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcDateTime};

/// The latest instant that RFC 3339 can express. Later timestamps are clamped to it.
const LATEST: &str = "9999-12-31T23:59:59.999Z";

/// Formats a timestamp as RFC 3339 in UTC with milliseconds, such as `2026-11-23T14:02:07.250Z`.
pub fn format_rfc3339(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1_000).unwrap_or(i64::MAX);
    let Ok(instant) = UtcDateTime::from_unix_timestamp(seconds) else {
        return LATEST.to_owned();
    };
    let (year, month, day) = (instant.year(), u8::from(instant.month()), instant.day());
    format!("{year:04}-{month:02}-{day:02}T{}.{:03}Z", clock(unix_ms), unix_ms % 1_000)
}

/// Parses an RFC 3339 timestamp into Unix milliseconds.
pub fn parse_rfc3339(text: &str) -> Option<u64> {
    let instant = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    u64::try_from(instant.unix_timestamp_nanos() / 1_000_000).ok()
}

/// Formats a timestamp as RFC 3339 in UTC without milliseconds, such as `2026-11-23T14:02:07Z`.
pub fn format_rfc3339_seconds(unix_ms: u64) -> String {
    format!("{}Z", &format_rfc3339(unix_ms)[.."2026-11-23T14:02:07".len()])
}

/// Parses a timestamp or an age into Unix milliseconds.
pub fn resolve_past_time(text: &str, now_ms: u64) -> Result<u64, String> {
    /// Allowance for a timestamp that was read from another machine's clock.
    const SKEW_MS: u64 = 60_000;
    if let Some(age_ms) = proto::duration::parse_ms(text) {
        return Ok(now_ms.saturating_sub(age_ms));
    }
    let without_seconds = || {
        let (minutes, zone) = text.split_at_checked("2026-11-23T14:00".len())?;
        parse_rfc3339(&format!("{minutes}:00{zone}"))
    };
    match parse_rfc3339(text).or_else(without_seconds) {
        // A wrong time zone would otherwise select the present, or the newest backup.
        Some(at_ms) if at_ms > now_ms + SKEW_MS => {
            Err(format!("the time is in the future; it is now {}", format_rfc3339(now_ms)))
        }
        Some(at_ms) => Ok(at_ms),
        None => Err("expected a timestamp with a time zone, such as 2026-11-23T14:00Z or \
                     2026-11-23T15:00:00+01:00, or an age such as 90m"
            .to_owned()),
    }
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
    }

    #[test]
    fn a_past_time_is_a_timestamp_with_a_zone_or_an_age() {
        const AT_MS: u64 = 1_795_442_400_000;
        let resolve = |text| resolve_past_time(text, AT_MS + 5_400_000);
        for text in
            ["2026-11-23T14:00Z", "2026-11-23T15:00:00.000+01:00", "2026-11-23 14:00Z", "90m"]
        {
            assert_eq!(resolve(text), Ok(AT_MS), "{text}");
        }
        for text in
            ["", "5", "2026-11-23", "2026-11-23T14:00", "2026-02-30T14:00Z", "2026-11-23T16:00Z"]
        {
            assert!(resolve(text).is_err(), "{text}");
        }
    }
}
