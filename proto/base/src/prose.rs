//! Formats names and times for use in sentences.

/// Formats a list of names, followed by the `singular` or `plural` suffix. A list of more than three
/// names is abbreviated, as in "a, b and 3 more". Returns `None` for an empty list.
pub fn format_names(names: &[String], singular: &str, plural: &str) -> Option<String> {
    match names {
        [] => None,
        [a] => Some(format!("{a}{singular}")),
        [a, b] => Some(format!("{a} and {b}{plural}")),
        [a, b, c] => Some(format!("{a}, {b} and {c}{plural}")),
        [a, b, rest @ ..] => Some(format!("{a}, {b} and {} more{plural}", rest.len())),
    }
}

/// Describes a clock's offset to the nearest second, as in `3m12s ahead`.
pub fn describe_clock_offset(offset_ms: i64) -> String {
    let direction = if offset_ms > 0 { "ahead" } else { "behind" };
    format!("{} {direction}", format_duration((offset_ms.unsigned_abs() + 500) / 1000 * 1000))
}

/// Formats a duration compactly, such as `850ms`, `12s`, `3m12s`, `2h05m` or `4d03h`.
pub fn format_duration(ms: u64) -> String {
    crate::duration::format(std::time::Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_compactly() {
        let all = [850, 12_000, 192_000, 7_500_000, 356_400_000].map(format_duration);
        assert_eq!(all, ["850ms", "12s", "3m12s", "2h05m", "4d03h"]);
    }
}
