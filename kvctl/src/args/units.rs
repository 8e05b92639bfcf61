//! Parsers for durations, sizes, rates and ratios in arguments.

use bytesize::ByteSize;
use proto::duration;
use std::time::Duration;

/// Parses a duration between 1 ms and 49 days. The upper limit exists because requests encode
/// timeouts as a 32-bit number of milliseconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let ms = duration::parse_ms(text).ok_or("expected a duration such as 500ms, 10s or 1h30m")?;
    if !(1..=u64::from(u32::MAX)).contains(&ms) {
        return Err("expected a duration between 1ms and 49 days".to_owned());
    }
    Ok(Duration::from_millis(ms))
}

/// Parses a rate such as `60MiB/s`, `60MiB` or `500KB/s` into bytes per second. The inputs `0` and
/// `none` mean unlimited and are returned as 0.
pub(crate) fn parse_rate(text: &str) -> Result<u64, String> {
    if matches!(text, "0" | "none") {
        return Ok(0);
    }
    let amount = text.strip_suffix("/s").unwrap_or(text);
    parse_size(amount)
        .map_err(|reason| format!("{reason}, such as 60MiB/s, or `none` for no limit"))
}

/// Parses a limit on requests per second. The inputs `0` and `none` mean no limit.
pub(crate) fn parse_rate_limit(text: &str) -> Result<u32, String> {
    if text == "none" {
        return Ok(0);
    }
    let number = text.strip_suffix("/s").unwrap_or(text).parse();
    number.map_err(|_| {
        format!("expected a whole number of requests per second up to {}, or `none`", u32::MAX)
    })
}

/// Parses a size limit. The inputs `0` and `none` mean no limit.
pub(crate) fn parse_size_limit(text: &str) -> Result<u64, String> {
    if matches!(text, "0" | "none") {
        return Ok(0);
    }
    parse_size(text).map_err(|reason| format!("{reason}, such as 10GiB, or `none`"))
}

/// Parses a fraction written as `5%` or `0.05`.
pub(crate) fn parse_ratio(text: &str) -> Result<f64, String> {
    let ratio = match text.strip_suffix('%') {
        Some(percent) => percent.parse::<f64>().map(|percent| percent / 100.0),
        None => text.parse::<f64>(),
    };
    ratio
        .ok()
        .filter(|ratio| (0.0..=1.0).contains(ratio))
        .ok_or_else(|| "expected a percentage or a fraction, such as 5% or 0.05".to_owned())
}

/// Parses a byte count with a unit, such as `100B` or `4KiB`.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    // `1G` and a bare number are ambiguous, and `1Gb` usually means bits.
    let size = text.parse::<ByteSize>().ok().filter(|_| text.ends_with('B'));
    match size.ok_or("expected a number with a unit (B, KB, MB, GB, TB, KiB, MiB, GiB or TiB)")?.0 {
        // The parser saturates.
        0 | u64::MAX => Err("expected a positive size that fits in 64 bits".to_owned()),
        bytes => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_needs_a_unit_and_must_be_in_range() {
        for (text, ms) in [("500ms", 500), ("1.5s", 1_500), ("2m", 120_000), ("1d", 86_400_000)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)));
        }
        for bad in ["", "5", "s", "0", "0s", "-1s", "400us", "50d", "99999999999999h"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn rate_requires_a_unit_and_none_is_unlimited() {
        for (text, bytes) in [
            ("60MiB/s", 60 << 20),
            ("60MiB", 60 << 20),
            ("500KB/s", 500_000),
            ("1GiB/s", 1 << 30),
            ("1.5kB", 1_500),
            ("7B/s", 7),
            ("0", 0),
            ("none", 0),
        ] {
            assert_eq!(parse_rate(text), Ok(bytes), "{text}");
        }
        for bad in ["", "60", "MiB/s", "-1MiB", "1M", "60Mb/s", "0MiB/s", "99999999999999GiB"] {
            assert!(parse_rate(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn ratio_is_a_percentage_or_a_fraction() {
        assert_eq!(parse_ratio("5%"), Ok(0.05));
        assert_eq!(parse_ratio("0.05"), Ok(0.05));
        for bad in ["", "%", "101%", "5", "-1%", "NaN"] {
            assert!(parse_ratio(bad).is_err(), "{bad}");
        }
    }
}
