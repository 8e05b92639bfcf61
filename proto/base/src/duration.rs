//! Parsing and formatting of durations. All kvd programs use this syntax in flags, configuration
//! files, HTTP requests and printed output.
//!
//! A duration consists of one or more components, ordered from the largest unit to the smallest,
//! such as `500ms`, `1.5s` or `1h30m`. Range checks are left to the caller.
//!
//! The parser receives client input, so `humantime` 2.4 is not safe here. It panics on
//! `18446744073709551615s1000ms`, reads `1M` as a month and `1 5s` as 15 seconds, and rejects
//! `1.333h`. `fundu` cannot require a unit, and reads `1h30` as an hour and 30 seconds.

use std::time::Duration;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Unit names and their lengths in nanoseconds.
const UNITS: [(&str, u64); 8] = [
    ("d", 86_400 * NANOS_PER_SECOND),
    ("days", 86_400 * NANOS_PER_SECOND),
    ("h", 3_600 * NANOS_PER_SECOND),
    ("m", 60 * NANOS_PER_SECOND),
    ("min", 60 * NANOS_PER_SECOND),
    ("s", NANOS_PER_SECOND),
    ("ms", 1_000_000),
    ("us", 1_000),
];

/// Parses a duration. Every number needs a unit, except for a lone `0`.
///
/// Returns `None` if the text is malformed, negative or too large for a [`Duration`].
pub fn parse(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let (mut rest, mut total, mut previous_unit) = (text, Duration::ZERO, u64::MAX);
    loop {
        let (number, tail) = split_while(rest, |c| c.is_ascii_digit() || ".+-eE".contains(c));
        let tail = tail.strip_prefix(' ').unwrap_or(tail);
        let (name, tail) = split_while(tail, |c| c.is_ascii_alphabetic());
        let &(_, unit) = UNITS.iter().find(|(known, _)| *known == name)?;
        if unit >= previous_unit {
            return None;
        }
        total = total.checked_add(parse_scaled_number(number, unit)?)?;
        if tail.is_empty() {
            return Some(total);
        }
        // Only the first component can have a sign.
        if tail.starts_with(['+', '-']) {
            return None;
        }
        (rest, previous_unit) = (tail, unit);
    }
}

/// Parses a duration like [`parse`], but interprets a number without a unit as seconds.
pub fn parse_or_seconds(text: &str) -> Option<Duration> {
    parse(text).or_else(|| parse_scaled_number(text, NANOS_PER_SECOND))
}

/// Parses a duration like [`parse`] and returns it in milliseconds. The result is rounded to the
/// nearest millisecond and saturates at `u64::MAX`.
pub fn parse_ms(text: &str) -> Option<u64> {
    let ms = (parse(text)?.as_nanos() + 500_000) / 1_000_000;
    Some(u64::try_from(ms).unwrap_or(u64::MAX))
}

/// Formats a duration using at most two units, such as `350ms`, `12s`, `3m12s`, `2h05m` or `4d03h`.
pub fn format(duration: Duration) -> String {
    match duration.as_secs() {
        0 => format!("{}ms", duration.as_millis()),
        seconds => format_seconds(seconds),
    }
}

/// Formats a whole number of seconds like [`format()`]. Zero is formatted as `0s`.
pub fn format_seconds(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}h{:02}m", seconds / 3_600, seconds / 60 % 60),
        _ => format!("{}d{:02}h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

/// Formats a whole number of seconds using only the largest applicable unit, such as `12s`, `3m`,
/// `2h` or `4d`.
pub fn format_coarse(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..86_400 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

fn split_while(text: &str, accept: fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !accept(c)).unwrap_or(text.len()))
}

/// Parses `number` as a count of units of `unit_ns` nanoseconds. Integers are converted exactly,
/// and fractions are rounded to the nearest nanosecond.
fn parse_scaled_number(number: &str, unit_ns: u64) -> Option<Duration> {
    let nanos = match number.parse::<u64>() {
        Ok(whole) => u128::from(whole) * u128::from(unit_ns),
        Err(_) => {
            let number = number.parse::<f64>().ok().filter(|number| *number >= 0.0)?;
            // The cast saturates, and the conversion below rejects the result.
            (number * unit_ns as f64).round() as u128
        }
    };
    let seconds = u64::try_from(nanos / u128::from(NANOS_PER_SECOND)).ok()?;
    Some(Duration::new(seconds, (nanos % u128::from(NANOS_PER_SECOND)) as u32))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn accepts_every_documented_form() {
        for (text, micros) in [
            ("0", 0),
            ("0s", 0),
            ("80us", 80),
            ("0.42ms", 420),
            ("500ms", 500_000),
            ("1e3ms", 1_000_000),
            (".5s", 500_000),
            ("+5s", 5_000_000),
            ("1.5s", 1_500_000),
            ("3m12s", 192_000_000),
            ("1h30m", 5_400_000_000),
            ("1d", 86_400_000_000),
            ("4d03h", 356_400_000_000),
            ("5 s", 5_000_000),
            ("10 min", 600_000_000),
            ("10 days", 864_000_000_000),
        ] {
            assert_eq!(parse(text), Some(Duration::from_micros(micros)), "{text}");
        }
    }

    #[test]
    fn rejects_malformed_negative_and_overflowing_text() {
        let malformed = ["", "5", "s", ".s", "1w", "1S", " 1s", "1s ", "1h30", "1..5s", "NaNs"];
        let misordered = ["30m1h", "1s1s", "1m1min", "1h+30m", "1h-30m"];
        let out_of_range = ["-1s", "-0.5s", "infs", "9e99s", "18446744073709551615m"];
        for text in [&malformed[..], &misordered, &out_of_range].concat() {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn parse_or_seconds_treats_unitless_number_as_seconds() {
        assert_eq!(parse_or_seconds("1.5"), Some(Duration::from_millis(1_500)));
        assert_eq!(parse_or_seconds("1m"), Some(Duration::from_secs(60)));
        for text in ["", "-1", "NaN", "inf", "1h30"] {
            assert_eq!(parse_or_seconds(text), None, "{text}");
        }
    }

    #[test]
    fn parse_ms_rounds_and_saturates() {
        assert_eq!(["400us", "1.5ms", "100.1d"].map(parse_ms), [0, 2, 8_648_640_000].map(Some));
        assert_eq!(parse_ms("18446744073709551615s"), Some(u64::MAX));
    }

    #[test]
    fn formats_at_most_two_units() {
        assert_eq!(
            [350, 12_000, 192_000, 7_500_000, 356_400_000].map(Duration::from_millis).map(format),
            ["350ms", "12s", "3m12s", "2h05m", "4d03h"]
        );
        assert_eq!([format_seconds(0), format_coarse(192)], ["0s", "3m"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn duration_is_the_sum_of_its_components(counts in prop::array::uniform6(prop::option::of(0_u64..1_000_000))) {
            let names = ["d", "h", "m", "s", "ms", "us"];
            let micros = [86_400_000_000, 3_600_000_000, 60_000_000, 1_000_000, 1_000, 1];
            let (mut text, mut total) = (String::new(), None);
            for ((count, name), micros) in counts.into_iter().zip(names).zip(micros) {
                let Some(count) = count else { continue };
                text += &format!("{count}{name}");
                *total.get_or_insert(0) += count * micros;
            }
            prop_assert_eq!(parse(&text), total.map(Duration::from_micros));
        }

        #[test]
        fn formatted_durations_round_trip(ms: u64, shift in 0_u32..64) {
            let ms = ms >> shift;
            let formatters: [fn(u64) -> String; 3] = [
                |ms| format(Duration::from_millis(ms)),
                |ms| format_seconds(ms / 1_000),
                |ms| format_coarse(ms / 1_000),
            ];
            for formatter in formatters {
                let text = formatter(ms);
                let parsed = parse_ms(&text).unwrap();
                prop_assert!(parsed <= ms, "{text}");
                prop_assert_eq!(formatter(parsed), text);
            }
            prop_assert_eq!(parse_ms(&crate::ttl::text(ms)), Some(ms));
        }

        #[test]
        fn arbitrary_text_never_panics(text in "([0-9.e+ -]{0,22}(us|ms|s|m|h|d|\\PC)){0,4}") {
            prop_assert_eq!(parse(&text).is_some(), parse_ms(&text).is_some());
            let _ = parse_or_seconds(&text);
        }
    }
}
