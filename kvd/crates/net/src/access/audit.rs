//! The audit log: an append-only file with one JSON line per administrative action and its outcome.
//! It is stored in the data directory of the node that received the request.

use super::AuthMethod;
use kvd_runtime::clock;
use kvd_runtime::permissions::private_file_options;
use kvd_runtime::sync::Mutex;
use proto::error::{code_name, detail};
use serde::Serialize;
use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tonic::Status;

const FILE: &str = "audit.jsonl";

/// File name that the audit log is renamed to when it is rotated.
const ROTATED_FILE: &str = "audit.1.jsonl";

/// The size at which the audit log is rotated. Rotation overwrites the previous rotated file.
const BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Maximum length, in characters, of the target and the error message in an audit log entry.
const TEXT_MAX: usize = 256;

/// The outcome of a successful action.
const DONE: &str = "done";

/// The identity of the client that requested an administrative action.
#[derive(Clone, Copy, Debug, Default)]
pub struct Caller<'a> {
    /// The name of the client's token, or the common name in its certificate.
    pub name: Option<&'a str>,
    /// The kind of credential that `name` comes from.
    pub method: Option<AuthMethod>,
    /// The client's socket address.
    pub from: Option<SocketAddr>,
}

impl Caller<'_> {
    /// Returns the name of the client's credential or, if it presented none, its IP address.
    pub fn name_or_address(&self) -> String {
        let address = || self.from.map(|from| from.ip().to_string());
        self.name.map(str::to_owned).or_else(address).unwrap_or_default()
    }
}

/// A node's audit log.
pub struct AuditLog {
    dir: PathBuf,
    file: Mutex<Option<File>>,
}

#[derive(Serialize)]
struct AuditEntry<'a> {
    at_ms: u64,
    who: &'a str,
    auth: Option<AuthMethod>,
    from: String,
    what: &'a str,
    /// The target of the action: a plan, an operation, a node or a keyspace.
    on: &'a str,
    /// The result of the action: "done" on success, or the error code on failure.
    outcome: &'a str,
    why: &'a str,
}

impl AuditEntry<'_> {
    fn describe(&self) -> String {
        let Self { what, on, outcome, why, .. } = self;
        let target = if on.is_empty() { String::new() } else { format!(": {on}") };
        let failure = if *outcome == DONE { String::new() } else { format!(" ({outcome}: {why})") };
        format!("{what}{target}{failure}")
    }
}

impl AuditLog {
    /// Creates a handle for the audit log in `data_dir`. The file is opened lazily, on the first
    /// write.
    pub fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.to_owned(), file: Mutex::new(None) }
    }

    /// Appends an entry to the audit log. If the write fails, the entry is written to the server
    /// log instead, so that an unwritable audit log never blocks an administrative change. Returns a
    /// description of the action and its outcome.
    pub fn record(
        &self,
        caller: Caller<'_>,
        action: &str,
        target: &str,
        outcome: Result<(), &Status>,
    ) -> String {
        let truncate = |text: &str| text.chars().take(TEXT_MAX).collect::<String>();
        let detail = outcome.err().and_then(detail);
        let reason = match (&detail, outcome) {
            (Some(detail), _) => detail.what.as_str(),
            (None, Err(status)) => status.message(),
            (None, Ok(())) => "",
        };
        let line = AuditEntry {
            at_ms: clock::now_ms(),
            who: caller.name.unwrap_or("anybody"),
            auth: caller.method,
            from: caller.from.map(|from| from.to_string()).unwrap_or_default(),
            what: action,
            on: &truncate(target),
            outcome: match (&detail, outcome) {
                (_, Ok(())) => DONE,
                (Some(detail), Err(_)) => code_name(detail.code()),
                (None, Err(_)) => "FAILED",
            },
            why: &truncate(reason),
        };
        let Ok(mut text) = serde_json::to_vec(&line) else { return line.describe() };
        text.push(b'\n');
        if let Err(error) = self.write(&text, outcome.is_ok()) {
            let line = String::from_utf8_lossy(&text);
            tracing::error!(%error, line = line.trim_end(), "failed to write to the audit log");
        }
        line.describe()
    }

    fn write(&self, line: &[u8], sync: bool) -> io::Result<()> {
        let mut open = self.file.lock();
        let path = self.dir.join(FILE);
        if let Some(file) = &*open
            && file.metadata()?.len() + line.len() as u64 > BYTES_MAX
        {
            std::fs::rename(&path, self.dir.join(ROTATED_FILE))?;
            *open = None;
        }
        let file = match &mut *open {
            Some(file) => file,
            none => none.insert(private_file_options().create(true).append(true).open(path)?),
        };
        // Truncate after a failed write so that a full disk cannot leave a partial line.
        let length = file.metadata()?.len();
        if let Err(error) = file.write_all(line) {
            let _ = file.set_len(length);
            return Err(error);
        }
        // A rejected action changed nothing, so its entry does not need to be synced.
        if sync { file.sync_data() } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_log_records_actions_and_rotates_at_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let audit = AuditLog::new(dir.path());
        audit.record(Caller::default(), "drain", "n2", Ok(()));
        audit.record(Caller::default(), "drain", "n9", Err(&Status::not_found("no such node")));
        let text = std::fs::read_to_string(dir.path().join(FILE)).unwrap();
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!((&lines[0]["what"], &lines[0]["outcome"]), (&"drain".into(), &"done".into()));
        assert_eq!((&lines[1]["on"], &lines[1]["why"]), (&"n9".into(), &"no such node".into()));

        let full = File::options().append(true).open(dir.path().join(FILE)).unwrap();
        full.set_len(BYTES_MAX).unwrap();
        audit.record(Caller::default(), "gc", "", Ok(()));
        let size = |name| std::fs::metadata(dir.path().join(name)).unwrap().len();
        assert!(size(ROTATED_FILE) == BYTES_MAX && size(FILE) < 1000);
        audit.record(Caller::default(), "gc", "", Ok(()));
        assert!(size(FILE) > 0);
    }
}
