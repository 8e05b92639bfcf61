//! How long a value is to be there, as people and headers write it.

/// The longest time to live: a hundred years, milliseconds. Whoever means longer means for good.
pub const TTL_MS_MAX: u64 = 100 * 365 * 86_400_000;

/// What a text has to be, for messages.
pub const WANTED: &str = "a time from 1ms to 100 years such as 30m, 12h or 7d, or 0: for good";

/// Milliseconds of `500ms`, `45s`, `30m`, `12h` or `7d`; 0 of `0`: for good.
pub fn parse(text: &str) -> Option<u64> {
    if text == "0" {
        return Some(0);
    }
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let unit_ms = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    let ms = number.parse::<u64>().ok()?.checked_mul(unit_ms)?;
    Some(ms).filter(|ms| (1..=TTL_MS_MAX).contains(ms))
}

/// The shortest text that [`parse`] reads as this.
pub fn text(ttl_ms: u64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
    let whole = units.iter().find(|(_, unit_ms)| ttl_ms > 0 && ttl_ms.is_multiple_of(*unit_ms));
    whole.map_or_else(|| "0".to_owned(), |(unit, unit_ms)| format!("{}{unit}", ttl_ms / unit_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_a_unit_and_is_neither_none_nor_negative_nor_endless() {
        for (text, ms) in
            [("0", 0), ("1ms", 1), ("45s", 45_000), ("30m", 1_800_000), ("7d", 604_800_000)]
        {
            assert_eq!(parse(text), Some(ms), "{text}");
            assert_eq!(super::text(ms), text);
        }
        for text in [
            "",
            "0s",
            "-5m",
            "+5m",
            "5",
            "m",
            "1.5h",
            "5 m",
            "101y",
            "36501d",
            "99999999999999999999s",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
