//! Non-blocking standard error.
//!
//! Output is queued and written by a dedicated thread. If the disk is full or the pipe is not being
//! read, lines are dropped instead of blocking the process. A warning later reports how many lines
//! were dropped.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, ErrorKind, Write};
use std::panic::PanicHookInfo;
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

/// The maximum size of the output queue, in bytes. The writer thread may hold an additional batch
/// of the same size while it writes. Further lines are dropped, and their number is logged.
const QUEUE_BYTES_MAX: usize = 1024 * 1024;

/// The maximum delay before the warning about dropped lines is written. The warning is written
/// sooner if another line is logged.
const DROP_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum time that the process waits for queued output when it exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between retries after a write to standard error fails with `WouldBlock`. This
/// happens if standard error is a full pipe in non-blocking mode.
const PIPE_RETRY_INTERVAL: Duration = Duration::from_millis(10);

static LINES: LazyLock<LineQueue> = LazyLock::new(LineQueue::default);
static FORMAT: OnceLock<LogFormat> = OnceLock::new();

/// The output format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Starts the thread that writes queued output, and routes panic messages through the queue.
/// Dropping the returned guard waits for the remaining output.
///
/// # Panics
///
/// Panics if the thread cannot be spawned.
pub fn start() -> FlushGuard {
    let thread = std::thread::Builder::new().name("kvd-stderr".into());
    let work = || LINES.write_all_to(Output::new(io::stderr()));
    std::mem::forget(thread.spawn(work).expect("failed to spawn the stderr thread"));
    // The default panic hook would block if standard error is not being read.
    std::panic::set_hook(Box::new(|info| print_line(&format_panic(info))));
    FlushGuard
}

/// A guard returned by [`start`] that flushes the queued output when it is dropped.
pub struct FlushGuard;

impl Drop for FlushGuard {
    fn drop(&mut self) {
        flush();
    }
}

/// Queues one line for standard error.
pub fn print_line(line: &str) {
    LINES.add(format!("{line}\n").as_bytes());
}

/// Waits until all queued output has been written, for at most one second.
pub fn flush() {
    LINES.flush(FLUSH_TIMEOUT);
}

/// Sets the log format, so that warnings about dropped lines match the other lines. Only the first
/// call has an effect.
pub fn set_format(format: LogFormat) {
    let _ = FORMAT.set(format); // fails if the format is already set
}

/// Returns a watch receiver for the reason why log lines are being dropped. The value is an empty
/// string while no lines are being dropped.
pub fn subscribe_to_drop_reason() -> watch::Receiver<String> {
    LINES.drop_reason.subscribe()
}

/// A writer that queues output for standard error. Callers must write whole lines. Writes never
/// fail.
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        LINES.add(lines);
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn format_panic(info: &PanicHookInfo<'_>) -> String {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => format!("thread {name} {info}\n{backtrace}"),
        _ => format!("thread {name} {info}\nset RUST_BACKTRACE=1 to display a backtrace"),
    }
}

/// The queue of output lines, shared with the writer thread.
#[derive(Default)]
struct LineQueue {
    queue: Mutex<QueueState>,
    changed: Condvar,
    drop_reason: watch::Sender<String>,
}

#[derive(Default)]
struct QueueState {
    waiting: Vec<u8>,
    /// The number of lines dropped because the queue was full. Once a line has been dropped, all
    /// later lines are dropped too until the writer thread empties the queue and resets this count.
    /// The dropped lines are therefore consecutive, and a single warning can mark their position in
    /// the output.
    dropped: u64,
    is_writing: bool,
}

impl QueueState {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.dropped == 0
    }
}

impl LineQueue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.queue.lock()
    }

    fn add(&self, lines: &[u8]) {
        let mut queue = self.lock();
        if queue.dropped == 0 && queue.waiting.len() + lines.len() <= QUEUE_BYTES_MAX {
            queue.waiting.extend_from_slice(lines);
        } else {
            queue.dropped += lines.iter().filter(|byte| **byte == b'\n').count() as u64;
            self.set_drop_reason(QUEUE_FULL_REASON);
        }
        drop(queue);
        self.changed.notify_all();
    }

    fn set_drop_reason(&self, reason: &str) {
        self.drop_reason.send_if_modified(|current| {
            let has_changed = current.is_empty() != reason.is_empty();
            if has_changed {
                reason.clone_into(current);
            }
            has_changed
        });
    }

    fn write_all_to(&self, mut out: Output<impl Write>) {
        loop {
            self.write_next_to(&mut out);
        }
    }

    /// Waits for the next queued lines and writes them.
    fn write_next_to(&self, out: &mut Output<impl Write>) {
        let (lines, dropped) = self.take_pending(out.dropped > 0);
        lines.split_inclusive(|byte| *byte == b'\n').for_each(|line| out.write_line(line));
        if dropped > 0 {
            out.record_dropped(dropped, QUEUE_FULL_REASON);
        }
        let _ = out.report_dropped(); // retried on the next call if it fails
        self.set_drop_reason(if out.dropped > 0 { &out.reason } else { "" });
    }

    /// Waits for queued output and dequeues it. Returns the bytes to write and the number of
    /// subsequent lines that were dropped. If `has_unreported_drops` is set, the wait can time out,
    /// in which case no bytes are returned.
    fn take_pending(&self, has_unreported_drops: bool) -> (Vec<u8>, u64) {
        let mut queue = self.lock();
        queue.is_writing = false;
        self.changed.notify_all(); // wakes callers that are waiting in `flush`
        let is_empty = |queue: &mut QueueState| queue.is_empty();
        if has_unreported_drops {
            self.changed.wait_while_for(&mut queue, is_empty, DROP_REPORT_INTERVAL);
        } else {
            self.changed.wait_while(&mut queue, is_empty);
        }
        queue.is_writing = true;
        (std::mem::take(&mut queue.waiting), std::mem::take(&mut queue.dropped))
    }

    fn flush(&self, timeout: Duration) {
        let is_busy = |queue: &mut QueueState| queue.is_writing || !queue.is_empty();
        self.changed.wait_while_for(&mut self.lock(), is_busy, timeout);
    }
}

const QUEUE_FULL_REASON: &str = "standard error was not read fast enough";

/// The destination of log output, with a count of the lines that could not be written.
struct Output<W> {
    writer: W,
    /// Whether the last line was only partially written.
    is_torn: bool,
    /// The number of lines dropped since the last successful write.
    dropped: u64,
    reason: String,
}

impl<W: Write> Output<W> {
    fn new(to: W) -> Self {
        Self { writer: to, is_torn: false, dropped: 0, reason: String::new() }
    }

    fn record_dropped(&mut self, lines: u64, reason: &str) {
        self.dropped += lines;
        reason.clone_into(&mut self.reason);
    }

    fn write_line(&mut self, line: &[u8]) {
        if let Err(error) = self.report_dropped().and_then(|()| self.write(line)) {
            self.record_dropped(1, &error.to_string());
        }
    }

    /// Writes a warning about dropped lines, if there are any.
    fn report_dropped(&mut self) -> io::Result<()> {
        if self.dropped > 0 {
            let warning = format_drop_warning(
                self.dropped,
                &self.reason,
                FORMAT.get().copied().unwrap_or_default(),
            );
            self.write(warning.as_bytes())?;
            self.dropped = 0;
        }
        Ok(())
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.is_torn {
            self.write_bytes(b"\n")?;
        }
        self.write_bytes(line)
    }

    fn write_bytes(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.writer.write(bytes) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => {
                    bytes = &bytes[written..];
                    self.is_torn = !bytes.is_empty();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    std::thread::sleep(PIPE_RETRY_INTERVAL);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Formats the warning that replaces dropped log lines.
fn format_drop_warning(lines: u64, reason: &str, format: LogFormat) -> String {
    let message = match lines {
        1 => "1 log line was dropped".to_owned(),
        lines => format!("{lines} log lines were dropped"),
    };
    let mut at = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut at)); // same format as other log lines
    match format {
        LogFormat::Text => format!("{at}  WARN {message}: {reason}\n"),
        LogFormat::Json => {
            let fields = serde_json::json!({ "message": message, "lines": lines, "why": reason });
            let line = serde_json::json!({
                "timestamp": at, "level": "WARN", "fields": fields, "target": module_path!(),
            });
            format!("{line}\n")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test writer that simulates a disk with `capacity` bytes of free space.
    struct LimitedWriter {
        contents: Vec<u8>,
        capacity: usize,
    }

    impl Write for LimitedWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let taken = bytes.len().min(self.capacity);
            if taken == 0 {
                return Err(ErrorKind::StorageFull.into());
            }
            self.contents.extend(&bytes[..taken]);
            self.capacity -= taken;
            Ok(taken)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn written_lines(out: &Output<LimitedWriter>) -> Vec<&str> {
        std::str::from_utf8(&out.writer.contents).unwrap().lines().collect()
    }

    #[test]
    fn lines_dropped_on_a_full_disk_are_replaced_by_a_warning() {
        let log = LineQueue::default();
        let mut out =
            Output::new(LimitedWriter { contents: Vec::new(), capacity: "one\ntw".len() });
        log.add(b"one\n");
        log.add(b"two\nthree\n");
        log.write_next_to(&mut out);
        assert_eq!(written_lines(&out), ["one", "tw"]);
        assert!(!log.drop_reason.borrow().is_empty());
        // Space becomes available again.
        out.writer.capacity = usize::MAX;
        log.add(b"four\n");
        log.write_next_to(&mut out);
        let [_, _, warning, "four"] = written_lines(&out)[..] else {
            panic!("{:?}", written_lines(&out))
        };
        assert!(warning.contains(" WARN 2 log lines were dropped: "), "{warning}");
        assert!(log.drop_reason.borrow().is_empty());
    }

    #[test]
    fn queue_is_bounded_and_the_warning_marks_the_position_of_the_gap() {
        let log = LineQueue::default();
        let mut out = Output::new(LimitedWriter { contents: Vec::new(), capacity: usize::MAX });
        let line = [&[b'x'; 1023][..], b"\n"].concat();
        (0..QUEUE_BYTES_MAX / line.len() + 7).for_each(|_| log.add(&line));
        log.add(b"short\n"); // would fit, but must not precede the warning
        assert_eq!(log.lock().waiting.len(), QUEUE_BYTES_MAX);
        assert_eq!(*log.drop_reason.borrow(), QUEUE_FULL_REASON);
        log.write_next_to(&mut out);
        log.add(b"after\n");
        log.write_next_to(&mut out);
        let all = written_lines(&out);
        assert_eq!(all.len(), 1024 + 2);
        assert!(all[1024].contains("8 log lines were dropped"), "{}", all[1024]);
        assert_eq!(all[1025], "after");
        assert!(log.drop_reason.borrow().is_empty());
    }

    #[test]
    fn dropped_lines_warning_uses_the_log_format() {
        let line = format_drop_warning(3, "No \"space\"", LogFormat::Json);
        let line: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&line["level"], &line["fields"]["lines"]), (&"WARN".into(), &3.into()));
    }
}
