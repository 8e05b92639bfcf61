//! Displays the progress of a bulk command. Draws a progress bar if the output is a terminal, and
//! otherwise prints timestamped lines.

use crate::config::Settings;
use crate::time::{format_time_of_day, now_ms};
use indicatif::{ProgressBar, ProgressStyle};
use proto::duration;
use proto::format::size;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

/// Maximum interval between progress lines.
const LINE_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Amount of progress, in percentage points, after which a new progress line is printed without
/// waiting for `LINE_INTERVAL_MAX`.
const LINE_PERCENT_STEP: u64 = 5;
const LINE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Running totals of a bulk command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProgressTotals {
    pub keys: u64,
    /// Number of keys that already had the desired values. These keys are also counted in `keys`.
    pub unchanged: u64,
    pub skipped: u64,
    pub failed: u64,
    /// Total size of the values in bytes.
    pub bytes: u64,
    /// Number of input bytes consumed so far. Compared with the total input size to compute the
    /// percentage completed.
    pub source_bytes: u64,
}

/// The progress display of a bulk command.
pub(crate) struct Progress {
    verb: &'static str,
    mode: ProgressMode,
    total: Option<u64>,
    started: Instant,
    throttle: LineThrottle,
}

/// A rate limiter for progress lines, which keeps them from flooding the output.
pub(crate) struct LineThrottle {
    last_line: Instant,
    last_percent: u64,
}

impl LineThrottle {
    /// Creates a throttle with the current time and 0% progress as its baseline.
    pub(crate) fn new() -> Self {
        Self { last_line: Instant::now(), last_percent: 0 }
    }

    /// Returns whether the next progress line is due. If it is, the throttle assumes that the
    /// caller prints the line and resets its baseline.
    pub(crate) fn should_print(&mut self, percent: u64) -> bool {
        let waited = self.last_line.elapsed();
        let further = percent >= self.last_percent + LINE_PERCENT_STEP;
        if waited < LINE_INTERVAL_MIN || (waited < LINE_INTERVAL_MAX && !further) {
            return false;
        }
        *self = Self { last_line: Instant::now(), last_percent: percent };
        true
    }
}

enum ProgressMode {
    Bar(ProgressBar),
    Lines,
    Hidden,
}

impl Progress {
    /// Creates a progress display. `total` is the size of the source, if known.
    pub(crate) fn new(settings: &Settings, verb: &'static str, total: Option<u64>) -> Self {
        let shown = if settings.quiet {
            ProgressMode::Hidden
        } else if io::stderr().is_terminal() {
            ProgressMode::Bar(build_progress_bar(settings, total))
        } else {
            ProgressMode::Lines
        };
        Self {
            verb,
            mode: shown,
            total: total.filter(|total| *total > 0),
            started: Instant::now(),
            throttle: LineThrottle::new(),
        }
    }

    /// Updates the progress display with the totals in `tally`.
    pub(crate) fn show(&mut self, tally: &ProgressTotals) {
        match &self.mode {
            ProgressMode::Bar(bar) => {
                bar.set_position(tally.source_bytes);
                bar.set_message(format!("{} keys, {} failed", tally.keys, tally.failed));
            }
            ProgressMode::Lines => self.print_line_if_due(tally),
            ProgressMode::Hidden => {}
        }
    }

    /// Hides the progress bar while `print` runs.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        match &self.mode {
            ProgressMode::Bar(bar) => bar.suspend(print),
            _ => print(),
        }
    }

    /// Removes the progress bar and returns the elapsed time.
    pub(crate) fn finish(&self) -> Duration {
        if let ProgressMode::Bar(bar) = &self.mode {
            bar.finish_and_clear();
        }
        self.started.elapsed()
    }

    fn print_line_if_due(&mut self, tally: &ProgressTotals) {
        let percent = self.total.map_or(0, |total| tally.source_bytes * 100 / total);
        if !self.throttle.should_print(percent) {
            return;
        }
        let elapsed = self.started.elapsed();
        let text = format_progress_line(self.verb, tally, self.total, elapsed);
        let _ = writeln!(io::stderr(), "{} {text}", format_time_of_day(now_ms()));
    }
}

fn format_progress_line(
    verb: &str,
    tally: &ProgressTotals,
    total: Option<u64>,
    elapsed: Duration,
) -> String {
    let rate = tally.source_bytes as f64 / elapsed.as_secs_f64().max(0.001);
    let mut text = format!("{verb} {} keys {}", tally.keys, size(tally.bytes));
    text += &format!(" {}/s", size(rate as u64));
    if let Some(total) = total {
        let left = total.saturating_sub(tally.source_bytes) as f64 / rate.max(1.0);
        text += &format!(
            " {}% eta={}",
            tally.source_bytes * 100 / total,
            duration::format(Duration::from_secs_f64(left))
        );
    }
    text + &format!(" failed={}", tally.failed)
}

fn build_progress_bar(settings: &Settings, total: Option<u64>) -> ProgressBar {
    let bar = match total {
        Some(total) => ProgressBar::new(total),
        None => ProgressBar::new_spinner(),
    };
    let template = match total {
        Some(_) => {
            "{bar:32} {percent:>3}%  {binary_bytes}/{binary_total_bytes}  {binary_bytes_per_sec}  ETA {eta}  {msg}"
        }
        None => "{binary_bytes}  {binary_bytes_per_sec}  {elapsed}  {msg}",
    };
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.progress_chars(if settings.ascii { "#>-" } else { "█▉░" }));
    }
    bar
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_line_shows_amount_rate_and_eta() {
        let tally = ProgressTotals {
            keys: 512,
            bytes: 1 << 20,
            source_bytes: 1 << 20,
            ..ProgressTotals::default()
        };
        let text = format_progress_line("load", &tally, Some(4 << 20), Duration::from_secs(1));
        assert_eq!(text, "load 512 keys 1.0 MiB 1.0 MiB/s 25% eta=3s failed=0");
        let text = format_progress_line("dump", &tally, None, Duration::from_secs(2));
        assert_eq!(text, "dump 512 keys 1.0 MiB 512.0 KiB/s failed=0");
    }
}
