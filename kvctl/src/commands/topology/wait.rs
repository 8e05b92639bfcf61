//! Waits for an admin operation to finish and shows its progress. If kvctl stops waiting, the
//! operation continues to run in the cluster.

use crate::commands::cluster::op_view::StallJson;
use crate::commands::cluster::{op_calls, op_view};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::print_note;
use crate::output::progress::LineThrottle;
use crate::poller::Poller;
use crate::printable::escape_control_chars;
use crate::time::{format_time_of_day, now_ms};
use indicatif::{ProgressBar, ProgressStyle};
use proto::duration;
use proto::op::{is_over, stuck_count};
use proto::v1::{Op, OpState};
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

/// Maximum number of transfers listed under the progress bar.
const MOVES_SHOWN: usize = 3;

/// How long an operation that transfers no data can take before its progress is displayed.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// Waits until an operation has ended and returns its final state.
pub(crate) async fn wait_for_op(
    settings: &Settings,
    connection: &Connection,
    mut op: Op,
    stall_timeout: Duration,
) -> Result<Op, Failure> {
    if is_over(&op) {
        return Ok(op);
    }
    let again = format!("kvctl ops wait {}", op.id);
    settings
        .interrupt_notice
        .set(format!("{} is still running; to wait for it again: {again}", op.id));
    let (started, mut display) = (Instant::now(), None);
    let mut poller = Poller::new(settings.wait_timeout);
    let mut stall = StallTimer::new(&op);
    while !is_over(&op) {
        let is_slow = op.state() == OpState::Paused || started.elapsed() >= QUIET_PERIOD;
        if op.copies_total > 0 || is_slow || display.is_some() {
            display.get_or_insert_with(|| WaitDisplay::new(settings, &op)).show(settings, &op);
        }
        if stall.stalled_for(&op) >= stall_timeout {
            return Err(stall_error(settings, &op, stall_timeout));
        }
        if !poller.sleep_until_next_poll().await {
            return Err(timeout_error(settings, &op));
        }
        let answer = op_calls::fetch_op(connection, &op.id).await;
        let answer = poller.handle_poll_result(connection, answer).await;
        if let Some(now) = answer.map_err(|failure| add_wait_advice(failure, &op))? {
            op = now;
        }
    }
    Ok(op)
}

/// Tracks how long an operation has gone without progress.
struct StallTimer {
    snapshot: ProgressSnapshot,
    since: Instant,
}

/// A snapshot of an operation's progress counters, used to detect stalls. Any progress, even
/// copying a single page of keys, changes at least one counter.
#[derive(PartialEq)]
struct ProgressSnapshot {
    state: i32,
    counts: [u64; 5],
    progress: f64,
}

impl ProgressSnapshot {
    fn from_op(op: &Op) -> Self {
        let moving = || op.pairs.iter().flat_map(|pair| &pair.moving);
        Self {
            state: op.state,
            counts: [
                op.copies_done,
                op.bytes_done,
                op.transitions_flipped,
                op.transitions_closed,
                moving().map(|moving| moving.bytes_done).sum(),
            ],
            progress: moving().map(|moving| moving.progress_ratio).sum::<f64>()
                + op.progress_ratio.unwrap_or(0.0),
        }
    }
}

impl StallTimer {
    fn new(op: &Op) -> Self {
        Self { snapshot: ProgressSnapshot::from_op(op), since: Instant::now() }
    }

    fn stalled_for(&mut self, op: &Op) -> Duration {
        let mark = ProgressSnapshot::from_op(op);
        if mark != self.snapshot {
            *self = Self { snapshot: mark, since: Instant::now() };
        }
        self.since.elapsed()
    }
}

/// The progress display shown while waiting for an operation.
enum WaitDisplay {
    Bar(ProgressBar),
    Lines(LineThrottle),
    Hidden,
}

impl WaitDisplay {
    fn new(settings: &Settings, op: &Op) -> Self {
        if settings.quiet {
            return Self::Hidden;
        }
        if io::stderr().is_terminal() {
            return Self::Bar(build_progress_bar(settings, &op.id));
        }
        print_note(
            settings,
            &format!(
                "{} is in progress; to wait for it from another terminal: kvctl ops wait {0}",
                op.id
            ),
        );
        if op.state() == OpState::Paused {
            print_note(settings, op_view::PAUSED_MESSAGE);
        }
        Self::Lines(LineThrottle::new())
    }

    fn show(&mut self, settings: &Settings, op: &Op) {
        match self {
            Self::Bar(bar) => {
                bar.set_position(op_view::progress_percent(op));
                bar.set_message(escape_control_chars(&format_bar_message(settings, op)));
                bar.set_prefix(escape_control_chars(&format_detail_line(settings, op)));
                bar.tick();
            }
            Self::Lines(throttle) => {
                if throttle.should_print(op_view::progress_percent(op)) {
                    let line = escape_control_chars(&op_view::format_progress_line(op));
                    let _ = writeln!(io::stderr(), "{} {line}", format_time_of_day(now_ms()));
                }
            }
            Self::Hidden => {}
        }
    }
}

impl Drop for WaitDisplay {
    /// Clears the progress bar so that it does not interfere with later output.
    fn drop(&mut self) {
        if let Self::Bar(bar) = self {
            bar.finish_and_clear();
        }
    }
}

fn build_progress_bar(settings: &Settings, id: &str) -> ProgressBar {
    let bar = ProgressBar::new(100);
    // Braces in an ID would be parsed as a template field.
    let id = escape_control_chars(id).replace(['{', '}'], "");
    let template = format!("{id} {{bar:32}} {{percent:>3}}%  {{msg}}\n        {{prefix}}");
    if let Ok(style) = ProgressStyle::with_template(&template) {
        bar.set_style(style.progress_chars(if settings.ascii { "#>-" } else { "█▉░" }));
    }
    bar
}

fn format_bar_message(settings: &Settings, op: &Op) -> String {
    let sign = if settings.ascii { "!" } else { "▲" };
    let amounts = op_view::format_progress_details(op);
    match op.stuck.first() {
        _ if op.state() == OpState::Paused => {
            format!("{amounts}  {sign} {}", op_view::PAUSED_MESSAGE)
        }
        None => amounts,
        Some(first) => {
            let (count, words) =
                (stuck_count(op), op_view::describe_stall(settings, first, now_ms()));
            format!("{amounts}  {sign} {count} stuck: {words}")
        }
    }
}

/// Formats the line shown under the progress bar, which lists the active transfers and explains
/// what Ctrl-C does.
fn format_detail_line(settings: &Settings, op: &Op) -> String {
    let arrow = if settings.ascii { "->" } else { "→" };
    let transfers = op.pairs.iter().flat_map(|pair| {
        let words = |moving| {
            format!("{}{arrow}{} {}", pair.from, pair.to, op_view::describe_transfer(moving))
        };
        pair.moving.iter().map(words)
    });
    let mut parts: Vec<String> = transfers.take(MOVES_SHOWN).collect();
    parts.push("^C stops waiting; the operation continues".to_owned());
    parts.join("   ")
}

fn timeout_error(settings: &Settings, op: &Op) -> Failure {
    let limit = settings.wait_timeout.unwrap_or_default();
    let what = format!("{} did not finish within {}", op.id, duration::format(limit));
    let mut failure =
        Failure::new(Exit::TimedOut, "WAIT_TIMED_OUT", what).why(op_view::format_progress_line(op));
    if !op.stuck.is_empty() || !op.unheard.is_empty() {
        failure = failure.lines(op_view::list_stall_reasons(settings, op, now_ms()));
    }
    add_wait_advice(failure, op)
}

fn stall_error(settings: &Settings, op: &Op, limit: Duration) -> Failure {
    let what = format!("{} has made no progress for {}", op.id, duration::format(limit));
    let stuck: Vec<StallJson> = op.stuck.iter().map(StallJson::from_proto).collect();
    let obstacles = op_view::list_stall_reasons(settings, op, now_ms());
    let failure = Failure::new(Exit::TimedOut, "WAIT_STALLED", what)
        .field("stuck", serde_json::to_value(stuck).unwrap_or_default())
        .field("obstacles", obstacles.clone().into())
        .lines(obstacles);
    add_wait_advice(failure, op)
}

/// Adds advice to the error returned when kvctl stops waiting for an operation. The advice says
/// that the operation is still running and suggests commands to monitor it.
fn add_wait_advice(failure: Failure, op: &Op) -> Failure {
    failure
        .state("the operation continues in the cluster")
        .advice(format!("kvctl ops wait {0}\nkvctl ops show {0}", op.id))
        .field("op", op.id.clone().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{MovePair, Moving};

    #[test]
    fn copied_page_counts_as_progress_but_updated_eta_does_not() {
        let moving = |bytes_done| Op {
            pairs: vec![MovePair {
                moving: vec![Moving { bytes_done, ..Default::default() }],
                ..Default::default()
            }],
            ..Default::default()
        };
        let mut stall = StallTimer::new(&moving(1));
        std::thread::sleep(Duration::from_millis(20));
        assert!(
            stall.stalled_for(&Op { eta_ms: 5, bytes_total: 9, ..moving(1) }).as_millis() >= 20
        );
        assert!(stall.stalled_for(&moving(2)).as_millis() < 20);
    }
}
