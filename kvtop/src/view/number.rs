//! Number formats that are specific to the dashboard. Unknown values are shown as `?`.

use crate::state::Millis;
use kvd_history::time::format_rfc3339_seconds;
use proto::duration::{format_coarse, format_seconds};
use proto::format::size_progress_compact;

pub use proto::format::{clock, count, latency, rate, size_compact as bytes};

/// The placeholder for an unknown value. Unknown values are never shown as 0.
pub const UNKNOWN: &str = "?";

/// Formats a per-second rate. Returns `?` if the rate is unknown.
pub fn format_rate_per_s(per_second: Option<f64>) -> String {
    per_second.map_or_else(|| UNKNOWN.into(), |r| format!("{}/s", rate(r)))
}

/// Formats progress in bytes, such as `57.1/91.6GiB`. A total of 0 is shown as unknown.
pub fn format_byte_progress(part: u64, whole: u64) -> String {
    match whole {
        0 => format!("{}/{UNKNOWN}", bytes(part)),
        _ => size_progress_compact(part, whole),
    }
}

/// Formats a ratio as a percentage, such as `8.3%` or `100%`.
pub fn format_percentage(ratio: f64) -> String {
    let percent = ratio * 100.0;
    if percent.abs() < 99.95 { proto::format::percent(ratio) } else { format!("{percent:.0}%") }
}

/// Formats the used fraction of a resource, such as `0.4%` or `37%`.
pub fn format_usage(ratio: f64) -> String {
    let percent = ratio * 100.0;
    if percent < 9.95 { format!("{percent:.1}%") } else { format!("{percent:.0}%") }
}

/// Formats a node's share of the data as a percentage without the `%` sign. The number of decimal
/// places grows with `node_count`, so that the shares remain distinguishable in large clusters.
pub fn format_share_value(ratio: f64, node_count: usize) -> String {
    let decimals = match node_count {
        ..50 => 1,
        50..500 => 2,
        500..5_000 => 3,
        _ => 4,
    };
    format!("{:.decimals$}", ratio * 100.0)
}

/// Formats a ratio as a signed integer percentage, such as `+12%` or `0%`.
pub fn format_deviation(ratio: f64) -> String {
    match (ratio * 100.0).round() as i64 {
        0 => "0%".into(),
        percent if percent > 999 => ">999%".into(),
        percent => format!("{percent:+}%"),
    }
}

/// Formats a duration with at most two units, such as `12s` or `3m12s`.
pub fn format_millis(millis: Millis) -> String {
    format_seconds(millis / 1000)
}

/// Formats a duration with one unit, such as `12s` or `3m`.
pub fn format_millis_short(millis: Millis) -> String {
    format_coarse(millis / 1000)
}

/// Formats a sampling interval in seconds, such as `0.25s` or `1s`.
pub fn format_interval(millis: Millis) -> String {
    format!("{}s", millis as f64 / 1000.0)
}

/// Formats a timestamp in UTC as month, day, hour and minute, such as `11-23 14:02`.
pub(crate) fn format_day_and_minute(unix_ms: u64) -> String {
    format_rfc3339_seconds(unix_ms)["2026-".len().."2026-11-23T14:02".len()].replace('T', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_bytes_and_shares_include_their_unit() {
        assert_eq!(
            [80, 420, 4_100, 41_000, 1_200_000].map(latency),
            ["80us", "0.42ms", "4.1ms", "41ms", "1.2s"]
        );
        assert_eq!([0, 812, 4_300_000, 1 << 40].map(bytes), ["0B", "812B", "4.1MiB", "1.0TiB"]);
        assert_eq!(format_byte_progress(61_310_658_151, 98_354_753_536), "57.1/91.6GiB");
        assert_eq!(
            [format_byte_progress(3 << 20, 0), format_byte_progress(12, 800)],
            ["3.0MiB/?", "12/800B"]
        );
        assert_eq!(format_rate_per_s(None), "?");
        assert_eq!([0.0833, 1.0].map(format_percentage), ["8.3%", "100%"]);
        assert_eq!(
            [12, 100, 1_000].map(|node_count| format_share_value(0.00951, node_count)),
            ["1.0", "0.95", "0.951"]
        );
        assert_eq!([-0.121, 0.004, 0.12].map(format_deviation), ["-12%", "0%", "+12%"]);
    }

    #[test]
    fn durations_are_formatted_with_at_most_two_units() {
        assert_eq!(
            [12_000, 192_000, 10_560_000, 356_400_000].map(format_millis),
            ["12s", "3m12s", "2h56m", "4d03h"]
        );
        assert_eq!([12_000, 192_000].map(format_millis_short), ["12s", "3m"]);
        assert_eq!(clock(1_700_000_000_000), "22:13:20");
    }
}
