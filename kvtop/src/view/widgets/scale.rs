//! The vertical scale of a chart.

use crate::view::number::{bytes, count, format_millis, format_usage, latency, rate};

/// What a chart measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    PerSecond,
    Count,
    Microseconds,
    Milliseconds,
    Bytes,
    /// A percentage on a scale that adapts to the values.
    Usage,
    /// A percentage on a scale from 0 to 100.
    Progress,
}

/// The durations at which an axis may end, in seconds. Half of each is a round duration too.
const DURATIONS: [f64; 12] = [2., 4., 10., 20., 30., 60., 120., 240., 600., 1_200., 3_600., 7_200.];

impl Unit {
    /// Formats the current value.
    pub(crate) fn format(self, value: f64) -> String {
        match self {
            Self::PerSecond => rate(value) + "/s",
            Self::Count => count(value as u64),
            Self::Microseconds => latency(value as u64),
            Self::Milliseconds => format_millis(value as u64),
            Self::Bytes => bytes(value as u64),
            Self::Usage => format_usage(value / 100.0),
            Self::Progress => format!("{}%", value as u64),
        }
    }

    /// Formats a round value as briefly as possible, for an axis.
    pub(crate) fn format_tick(self, value: f64) -> String {
        let steps: &[(f64, &str)] = match self {
            Self::PerSecond | Self::Count => &[(1e9, "G"), (1e6, "M"), (1e3, "k"), (1.0, "")],
            Self::Microseconds => &[(1e6, "s"), (1e3, "ms"), (1.0, "us")],
            Self::Milliseconds => &[(86_400e3, "d"), (3_600e3, "h"), (60e3, "m"), (1e3, "s")],
            Self::Bytes => {
                &[(1_073_741_824.0, "G"), (1_048_576.0, "M"), (1_024.0, "K"), (1.0, "B")]
            }
            Self::Usage | Self::Progress => &[(1.0, "%")],
        };
        let (size, suffix) =
            steps.iter().find(|(size, _)| value >= *size).unwrap_or(&steps[steps.len() - 1]);
        format!("{}{suffix}", (value / size * 10.0).round() / 10.0)
    }

    /// Returns a round value for the top of an axis that must reach `maximum`.
    pub(crate) fn round_up(self, maximum: f64) -> f64 {
        match self {
            Self::Progress => 100.0,
            Self::Usage => round_up_decimal(maximum.max(10.0)).min(100.0),
            Self::Bytes => maximum.max(2.0).log2().ceil().exp2(),
            Self::Milliseconds => {
                let hours = || (maximum / 7_200e3).ceil() * 7_200e3;
                let mut durations = DURATIONS.into_iter().map(|seconds| seconds * 1e3);
                durations.find(|duration| *duration >= maximum).unwrap_or_else(hours)
            }
            Self::PerSecond | Self::Count => round_up_decimal(maximum.max(10.0)),
            Self::Microseconds => round_up_decimal(maximum.max(1_000.0)),
        }
    }
}

fn round_up_decimal(value: f64) -> f64 {
    let magnitude = 10_f64.powf(value.log10().floor());
    let mut candidates = [1.0, 2.0, 3.0, 4.0, 6.0, 8.0].into_iter().map(|digit| digit * magnitude);
    candidates.find(|candidate| *candidate >= value).unwrap_or(10.0 * magnitude)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_ends_at_a_round_value_above_the_maximum() {
        let top = |unit: Unit, maximum| unit.format_tick(unit.round_up(maximum));
        let rates = [0.0, 268.0, 1_000.0, 8_001.0].map(|maximum| top(Unit::PerSecond, maximum));
        assert_eq!(rates, ["10", "300", "1k", "10k"]);
        assert_eq!(top(Unit::Microseconds, 4_100.0), "6ms");
        assert_eq!(top(Unit::Milliseconds, 61_000.0), "2m");
        assert_eq!(top(Unit::Bytes, 3e8), "512M");
        assert_eq!(Unit::PerSecond.format_tick(1_500.0), "1.5k");
    }
}
