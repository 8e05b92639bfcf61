//! The trace of a simulation: every network write, disk write and client result, with its virtual
//! time. Two runs of a seed must have the same trace.

use parking_lot::Mutex;
use std::fmt::Arguments;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::OnceLock;
use tokio::time::Instant;

struct Trace {
    start: Instant,
    file: Mutex<BufWriter<File>>,
}

static TRACE: OnceLock<Trace> = OnceLock::new();

/// The environment variable that names the trace file. Without it, no trace is recorded.
pub(in crate::simulation) const VARIABLE: &str = "KVD_TRACE";

pub(in crate::simulation) fn start(path: &Path) {
    let file = Mutex::new(BufWriter::new(File::create(path).unwrap()));
    TRACE.get_or_init(|| Trace { start: Instant::now(), file });
}

pub(in crate::simulation) fn record(event: Arguments<'_>, bytes: &[u8]) {
    let Some(Trace { start, file }) = TRACE.get() else { return };
    let (at, checksum) = (start.elapsed().as_millis(), crc32fast::hash(bytes));
    writeln!(file.lock(), "{at} {event} {} {checksum:x}", bytes.len()).unwrap();
}

pub(in crate::simulation) fn flush() {
    TRACE.get().into_iter().for_each(|trace| trace.file.lock().flush().unwrap());
}
