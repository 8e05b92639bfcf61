//! Non-blocking standard error.
//!
//! Output is queued, and a dedicated thread writes it. A full disk or an unread pipe therefore
//! drops lines instead of blocking the process. A warning with the number of dropped lines is
//! written in their place.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, ErrorKind, Write};
use std::panic::PanicHookInfo;
use std::sync::{Condvar, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

/// The maximum size of the queued output. The writer thread may hold the same amount in addition.
const WAITING_BYTES_MAX: usize = 1024 * 1024;

/// Dropped lines are reported before the next line, or after this interval if no line follows.
const TELL_AFTER: Duration = Duration::from_secs(1);

/// The maximum time that the process waits for queued output when it exits.
const END_MAX: Duration = Duration::from_secs(1);

/// The interval between retries on a full pipe, if another process has made it non-blocking.
const PIPE_LOOK: Duration = Duration::from_millis(10);

static LINES: LazyLock<Lines> = LazyLock::new(Lines::default);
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
pub fn begin() -> End {
    let thread = std::thread::Builder::new().name("kvd-stderr".into());
    let work = || LINES.write_all_to(Out::new(io::stderr()));
    thread.spawn(work).expect("failed to spawn the stderr thread");
    // The default panic hook would block if standard error is not being read.
    std::panic::set_hook(Box::new(|info| say(&report(info))));
    End
}

/// A guard returned by [`start`] that flushes the queued output when it is dropped.
pub struct End;

impl Drop for End {
    fn drop(&mut self) {
        finish();
    }
}

/// Queues one line for standard error.
pub fn say(line: &str) {
    LINES.add(format!("{line}\n").as_bytes());
}

/// Waits until all queued output has been written, for at most one second.
pub fn finish() {
    LINES.finish(END_MAX);
}

/// Sets the log format, so that warnings about dropped lines match the other lines. Only the first
/// call has an effect.
pub fn looks_like(format: LogFormat) {
    let _ = FORMAT.set(format); // fails if the format is already set
}

/// Subscribes to the reason why log lines are being dropped. The value is empty while none are.
pub fn trouble() -> watch::Receiver<String> {
    LINES.trouble.subscribe()
}

/// A writer that queues output for standard error. Each write must consist of whole lines, and
/// always succeeds.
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

fn report(info: &PanicHookInfo<'_>) -> String {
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
struct Lines {
    queue: Mutex<Queue>,
    changed: Condvar,
    trouble: watch::Sender<String>,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<u8>,
    /// The number of lines dropped after `waiting` because the queue was full. No new line is
    /// accepted until the writer has taken this count, so that the warning appears at the position
    /// of the gap.
    refused: u64,
    is_writing: bool,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.refused == 0
    }
}

impl Lines {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, lines: &[u8]) {
        let mut queue = self.lock();
        if queue.refused == 0 && queue.waiting.len() + lines.len() <= WAITING_BYTES_MAX {
            queue.waiting.extend_from_slice(lines);
        } else {
            queue.refused += lines.iter().filter(|byte| **byte == b'\n').count() as u64;
            self.set_trouble(NOT_TAKEN);
        }
        drop(queue);
        self.changed.notify_all();
    }

    fn set_trouble(&self, why: &str) {
        self.trouble.send_if_modified(|trouble| {
            let is_news = trouble.is_empty() != why.is_empty();
            if is_news {
                why.clone_into(trouble);
            }
            is_news
        });
    }

    fn write_all_to(&self, mut out: Out<impl Write>) {
        loop {
            self.write_next_to(&mut out);
        }
    }

    /// Waits for the next queued lines and writes them.
    fn write_next_to(&self, out: &mut Out<impl Write>) {
        let (lines, refused) = self.next(out.missing > 0);
        lines.split_inclusive(|byte| *byte == b'\n').for_each(|line| out.line(line));
        if refused > 0 {
            out.miss(refused, NOT_TAKEN);
        }
        let _ = out.tell(); // retried on the next call if it fails
        self.set_trouble(if out.missing > 0 { &out.why } else { "" });
    }

    /// Waits for queued output, and returns it with the number of lines dropped after it. If
    /// `has_unreported_drops` is set, the wait times out and the result may be empty.
    fn next(&self, is_to_tell: bool) -> (Vec<u8>, u64) {
        let mut queue = self.lock();
        queue.is_writing = false;
        self.changed.notify_all(); // wakes callers that are waiting in `flush`
        let is_empty = |queue: &mut Queue| queue.is_empty();
        queue = match is_to_tell {
            true => {
                let waited = self.changed.wait_timeout_while(queue, TELL_AFTER, is_empty);
                waited.unwrap_or_else(PoisonError::into_inner).0
            }
            false => {
                let waited = self.changed.wait_while(queue, is_empty);
                waited.unwrap_or_else(PoisonError::into_inner)
            }
        };
        queue.is_writing = true;
        (std::mem::take(&mut queue.waiting), std::mem::take(&mut queue.refused))
    }

    fn finish(&self, patience: Duration) {
        let is_busy = |queue: &mut Queue| queue.is_writing || !queue.is_empty();
        let _ = self.changed.wait_timeout_while(self.lock(), patience, is_busy);
    }
}

const NOT_TAKEN: &str = "standard error was not read fast enough";

/// The output destination, and the count of lines that could not be written to it.
struct Out<W> {
    to: W,
    /// Whether the last line was only partially written.
    is_torn: bool,
    /// The number of lines dropped since the last successful write.
    missing: u64,
    why: String,
}

impl<W: Write> Out<W> {
    fn new(to: W) -> Self {
        Self { to, is_torn: false, missing: 0, why: String::new() }
    }

    fn miss(&mut self, lines: u64, why: &str) {
        self.missing += lines;
        why.clone_into(&mut self.why);
    }

    fn line(&mut self, line: &[u8]) {
        if let Err(error) = self.tell().and_then(|()| self.write(line)) {
            self.miss(1, &error.to_string());
        }
    }

    /// Writes a warning about dropped lines, if there are any.
    fn tell(&mut self) -> io::Result<()> {
        if self.missing > 0 {
            let said = missing(self.missing, &self.why, FORMAT.get().copied().unwrap_or_default());
            self.write(said.as_bytes())?;
            self.missing = 0;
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
            match self.to.write(bytes) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => {
                    bytes = &bytes[written..];
                    self.is_torn = !bytes.is_empty();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    std::thread::sleep(PIPE_LOOK);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Formats the warning that replaces dropped log lines.
fn missing(lines: u64, why: &str, format: LogFormat) -> String {
    let what = match lines {
        1 => "1 log line was dropped".to_owned(),
        lines => format!("{lines} log lines were dropped"),
    };
    let mut at = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut at)); // same format as other log lines
    match format {
        LogFormat::Text => format!("{at}  WARN {what}: {why}\n"),
        LogFormat::Json => {
            let fields = serde_json::json!({ "message": what, "lines": lines, "why": why });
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

    /// A writer that accepts only `capacity` more bytes.
    struct Disk {
        holds: Vec<u8>,
        room: usize,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let taken = bytes.len().min(self.room);
            if taken == 0 {
                return Err(ErrorKind::StorageFull.into());
            }
            self.holds.extend(&bytes[..taken]);
            self.room -= taken;
            Ok(taken)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn lines(out: &Out<Disk>) -> Vec<&str> {
        std::str::from_utf8(&out.to.holds).unwrap().lines().collect()
    }

    #[test]
    fn what_a_full_disk_does_not_take_is_counted_in_its_place() {
        let log = Lines::default();
        let mut out = Out::new(Disk { holds: Vec::new(), room: "one\ntw".len() });
        log.add(b"one\n");
        log.add(b"two\nthree\n");
        log.write_next_to(&mut out);
        assert_eq!(lines(&out), ["one", "tw"]);
        assert!(!log.trouble.borrow().is_empty());
        // Space becomes available again.
        out.to.room = usize::MAX;
        log.add(b"four\n");
        log.write_next_to(&mut out);
        let [_, _, told, "four"] = lines(&out)[..] else { panic!("{:?}", lines(&out)) };
        assert!(told.contains(" WARN 2 log lines were dropped: "), "{told}");
        assert!(log.trouble.borrow().is_empty());
    }

    #[test]
    fn what_nobody_takes_is_bounded_and_what_is_missing_is_told_between_what_came_before_and_after()
    {
        let log = Lines::default();
        let mut out = Out::new(Disk { holds: Vec::new(), room: usize::MAX });
        let line = [&[b'x'; 1023][..], b"\n"].concat();
        (0..WAITING_BYTES_MAX / line.len() + 7).for_each(|_| log.add(&line));
        log.add(b"short\n"); // would fit, but must not precede the warning
        assert_eq!(log.lock().waiting.len(), WAITING_BYTES_MAX);
        assert_eq!(*log.trouble.borrow(), NOT_TAKEN);
        log.write_next_to(&mut out);
        log.add(b"after\n");
        log.write_next_to(&mut out);
        let all = lines(&out);
        assert_eq!(all.len(), 1024 + 2);
        assert!(all[1024].contains("8 log lines were dropped"), "{}", all[1024]);
        assert_eq!(all[1025], "after");
        assert!(log.trouble.borrow().is_empty());
    }

    #[test]
    fn what_is_missing_is_told_as_the_other_lines_are() {
        let line = missing(3, "No \"space\"", LogFormat::Json);
        let line: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&line["level"], &line["fields"]["lines"]), (&"WARN".into(), &3.into()));
    }
}
