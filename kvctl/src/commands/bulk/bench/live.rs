//! Benchmark progress: a bar on a terminal, timestamped lines otherwise.

use super::stats::Counts;
use crate::config::Settings;
use crate::output::progress::LineThrottle;
use crate::time::{now_ms, time_of_day};
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

/// The progress display of a benchmark phase.
pub(super) enum Live {
    Bar(ProgressBar),
    Lines(LineThrottle),
    Nothing,
}

impl Live {
    /// Starts the display for a phase of the run.
    pub(super) fn new(settings: &Settings, doing: &'static str) -> Self {
        if settings.quiet {
            return Self::Nothing;
        }
        if !io::stderr().is_terminal() {
            return Self::Lines(LineThrottle::new());
        }
        let bar = ProgressBar::new(100);
        let style = ProgressStyle::with_template("{prefix:<10} {bar:32} {percent:>3}%  {msg}");
        if let Ok(style) = style {
            bar.set_style(style.progress_chars(if settings.ascii { "#>-" } else { "█▉░" }));
        }
        bar.set_prefix(doing);
        Self::Bar(bar)
    }

    /// Shows the percentage completed and a status message.
    pub(super) fn show(&mut self, doing: &str, percent: u64, said: &str) {
        match self {
            Self::Bar(bar) => {
                bar.set_prefix(doing.to_owned());
                bar.set_position(percent);
                bar.set_message(said.to_owned());
            }
            Self::Lines(throttle) => {
                if throttle.due(percent) {
                    let line = format!("{} {doing} {percent}% {said}", time_of_day(now_ms()));
                    let _ = writeln!(io::stderr(), "{}", line.trim_end());
                }
            }
            Self::Nothing => {}
        }
    }
}

impl Drop for Live {
    /// Clears the bar so that later output does not overwrite it.
    fn drop(&mut self) {
        if let Self::Bar(bar) = self {
            bar.finish_and_clear();
        }
    }
}

/// Summarizes the last interval of length `time`, such as `9120/s p50=1.2ms p99=4.9ms failed=0`.
pub(super) fn lately(recent: &Counts, time: Duration) -> String {
    let answered = recent.of_all();
    let rate = answered.len() as f64 / time.as_secs_f64().max(0.001);
    let at = |q| quantile(&answered, q).map_or_else(|| "-".to_owned(), latency);
    format!("{rate:.0}/s p50={} p99={} failed={}", at(0.5), at(0.99), recent.failures(None))
}

/// Returns the latency at quantile `q` in microseconds, or `None` if there were no requests.
pub(super) fn quantile(latencies: &Histogram<u64>, q: f64) -> Option<u64> {
    (!latencies.is_empty()).then(|| latencies.value_at_quantile(q))
}

/// Formats a latency with three digits, such as `0.412ms`, `4.12ms`, `41.2ms` or `4.12s`.
pub(super) fn latency(us: u64) -> String {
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
    fn latencies_have_three_digits() {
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
            assert_eq!(latency(us), text);
        }
    }

    #[test]
    fn a_line_is_of_the_last_second_and_makes_nothing_up() {
        let mut recent = Counts::new();
        assert_eq!(lately(&recent, Duration::from_secs(1)), "0/s p50=- p99=- failed=0");
        (0..99).for_each(|_| recent.answered(Operation::Get, Duration::from_micros(500)));
        recent.answered(Operation::Put, Duration::from_millis(7));
        let said = lately(&recent, Duration::from_millis(500));
        assert_eq!(said, "200/s p50=0.500ms p99=0.500ms failed=0");
    }
}
