//! Parsing, formatting and range checks for time-to-live (TTL) values.

use crate::duration;

/// The maximum TTL in milliseconds (100 years). To keep a value longer, store it without a TTL.
pub const TTL_MS_MAX: u64 = 100 * 365 * 86_400_000;

/// A description of the accepted TTL syntax, for use in error messages.
pub const WANTED: &str =
    "a duration from 1ms to 100 years, such as 30m, 12h or 7d, or 0 for no expiry";

/// Parses a TTL in the [`duration`] syntax and returns it in milliseconds. The literal `0` means no
/// expiry; other zero durations, such as `0s`, are rejected.
pub fn parse(text: &str) -> Option<u64> {
    if text == "0" {
        return Some(0);
    }
    duration::parse_ms(text).filter(|ms| (1..=TTL_MS_MAX).contains(ms))
}

/// Formats a TTL in the largest unit that represents it exactly, so that [`parse`] returns the same
/// value.
pub fn text(ttl_ms: u64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
    let whole = units.iter().find(|(_, unit_ms)| ttl_ms > 0 && ttl_ms.is_multiple_of(*unit_ms));
    whole.map_or_else(|| "0".to_owned(), |(unit, unit_ms)| format!("{}{unit}", ttl_ms / unit_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_requires_a_unit_and_must_be_in_range() {
        for (text, ms) in
            [("0", 0), ("1ms", 1), ("45s", 45_000), ("30m", 1_800_000), ("7d", 604_800_000)]
        {
            assert_eq!(parse(text), Some(ms), "{text}");
            assert_eq!(super::text(ms), text);
        }
        assert_eq!(["1.5h", "1h30m"].map(parse), [Some(5_400_000); 2]);
        for text in ["", "0s", "-5m", "5", "m", "400us", "101y", "36501d", "99999999999999999999s"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
