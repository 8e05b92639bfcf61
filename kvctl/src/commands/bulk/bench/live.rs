//! Displays benchmark progress. Draws a progress bar if the output is a terminal, and otherwise
//! prints timestamped lines.

use super::stats::RequestStats;
use crate::config::Settings;
use crate::output::progress::LineThrottle;
use crate::time::{format_time_of_day, now_ms};
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

/// The progress display of a benchmark phase.
pub(super) enum LiveProgress {
    Bar(ProgressBar),
    Lines(LineThrottle),
    Hidden,
}

impl LiveProgress {
    /// Creates the progress display for one benchmark phase.
    pub(super) fn new(settings: &Settings, phase: &'static str) -> Self {
        if settings.quiet {
            return Self::Hidden;
        }
        if !io::stderr().is_terminal() {
            return Self::Lines(LineThrottle::new());
        }
        let bar = ProgressBar::new(100);
        let style = ProgressStyle::with_template("{prefix:<10} {bar:32} {percent:>3}%  {msg}");
        if let Ok(style) = style {
            bar.set_style(style.progress_chars(if settings.ascii { "#>-" } else { "█▉░" }));
        }
        bar.set_prefix(phase);
        Self::Bar(bar)
    }

    /// Shows the percentage completed and a status message.
    pub(super) fn show(&mut self, phase: &str, percent: u64, message: &str) {
        match self {
            Self::Bar(bar) => {
                bar.set_prefix(phase.to_owned());
                bar.set_position(percent);
                bar.set_message(message.to_owned());
            }
            Self::Lines(throttle) => {
                if throttle.should_print(percent) {
                    let line =
                        format!("{} {phase} {percent}% {message}", format_time_of_day(now_ms()));
                    let _ = writeln!(io::stderr(), "{}", line.trim_end());
                }
            }
            Self::Hidden => {}
        }
    }
}

impl Drop for LiveProgress {
    /// Clears the progress bar so that it does not interfere with later output.
    fn drop(&mut self) {
        if let Self::Bar(bar) = self {
            bar.finish_and_clear();
        }
    }
}

/// Formats a summary of the most recent interval, such as `9120/s p50=1.2ms p99=4.9ms failed=0`.
/// `elapsed` is the length of the interval.
pub(super) fn format_interval_summary(recent: &RequestStats, elapsed: Duration) -> String {
    let answered = recent.total_histogram();
    let rate = answered.len() as f64 / elapsed.as_secs_f64().max(0.001);
    let at = |q| latency_at_quantile(&answered, q).map_or_else(|| "-".to_owned(), format_latency);
    format!("{rate:.0}/s p50={} p99={} failed={}", at(0.5), at(0.99), recent.failure_count(None))
}

/// Returns the latency at quantile `q` in microseconds, or `None` if there were no requests.
pub(super) fn latency_at_quantile(latencies: &Histogram<u64>, q: f64) -> Option<u64> {
    (!latencies.is_empty()).then(|| latencies.value_at_quantile(q))
}

/// Formats a latency with about three significant digits, such as `0.412ms`, `4.12ms`, `41.2ms` or
/// `4.12s`.
pub(super) fn format_latency(us: u64) -> String {
    let (value, unit) = if us < 999_500 { (us as f64 / 1e3, "ms") } else { (us as f64 / 1e6, "s") };
    let digits = match value {
        ..0.9995 => 3,
        ..9.995 => 2,
        ..99.95 => 1,
        _ => 0,
    };
    format!("{value:.digits$}{unit}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::bulk::bench::workload::Operation;

    #[test]
    fn latencies_are_formatted_with_three_digits() {
        for (us, text) in [
            (7, "0.007ms"),
            (412, "0.412ms"),
            (999, "0.999ms"),
            (4_119, "4.12ms"),
            (9_996, "10.0ms"),
            (41_150, "41.1ms"),
            (412_000, "412ms"),
            (999_600, "1.00s"),
            (61_200_000, "61.2s"),
        ] {
            assert_eq!(format_latency(us), text);
        }
    }

    #[test]
    fn summary_covers_the_last_interval_and_omits_missing_latencies() {
        let mut recent = RequestStats::new();
        assert_eq!(
            format_interval_summary(&recent, Duration::from_secs(1)),
            "0/s p50=- p99=- failed=0"
        );
        (0..99).for_each(|_| recent.record_success(Operation::Get, Duration::from_micros(500)));
        recent.record_success(Operation::Put, Duration::from_millis(7));
        let message = format_interval_summary(&recent, Duration::from_millis(500));
        assert_eq!(message, "200/s p50=0.500ms p99=0.500ms failed=0");
    }
}
