//! Error reporting. Each error describes what happened, its cause, the resulting state, and
//! suggested next steps.

use crate::advice;
use crate::exit::Exit;
use crate::printable::escape_control_chars;
use crate::replica::ReplicaResponse;
use proto::bearer::redact;
use proto::channel::is_gateway_failure;
use proto::v1::{ErrorDetail, Outcome, ReplicaAnswer};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};
use std::fmt;
use std::io::{self, Write};
use tonic::Status;

/// A command failure, with its exit code and message.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub exit: Exit,
    /// The components of the error message, boxed to keep `Result` small.
    message: Box<FailureMessage>,
}

#[derive(Clone, Debug, Default)]
struct FailureMessage {
    code: &'static str,
    what: String,
    why: String,
    state: String,
    /// Suggested next steps, one per line. Each is either a command to run or a plain-text
    /// instruction.
    advice: String,
    outcome: Option<Outcome>,
    acks: u32,
    needed: u32,
    replicas: Vec<ReplicaAnswer>,
    /// Detail lines printed below the error description in human-readable output.
    lines: Vec<String>,
    /// Additional fields included in JSON output.
    fields: Map<String, Value>,
}

/// The error document printed on stderr when the output format is JSON.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct ErrorDocument {
    error: ErrorJson,
}

/// The JSON output for an error: its code and its details.
#[derive(Debug, JsonSchema, Serialize)]
struct ErrorJson {
    /// The error code, such as `QUORUM_UNMET`.
    code: &'static str,
    #[serde(flatten)]
    words: FailureDetails,
}

/// The details of an error, without its code.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct FailureDetails {
    /// A description of what failed.
    what: String,
    why: String,
    /// The state in which the failure left the cluster or the data.
    state: String,
    /// Suggested next steps as plain-text instructions, one per line.
    help: String,
    /// Suggested commands that can be run without modification, one per line.
    #[serde(rename = "try")]
    tries: String,
    /// The outcome of a write: `applied`, `not_applied` or `unknown`.
    outcome: Option<&'static str>,
    /// The exit code of the kvctl process.
    exit: u8,
    /// Number of replicas that acknowledged the request. The `needed` field gives the required
    /// number.
    #[serde(skip_serializing_if = "Option::is_none")]
    acks: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    needed: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replicas: Vec<ReplicaResponse>,
    /// Additional fields that are specific to some errors.
    #[serde(flatten)]
    fields: Map<String, Value>,
}

/// Options that control how an error is printed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ErrorFormat {
    pub json: bool,
    pub verbose: bool,
    pub color: bool,
}

impl Failure {
    /// Creates a failure from an exit code, an error code and a description.
    pub(crate) fn new(exit: Exit, code: &'static str, what: impl Into<String>) -> Self {
        let words = FailureMessage { code, what: what.into(), ..FailureMessage::default() };
        Self { exit, message: Box::new(words) }
    }

    /// Creates a failure for invalid arguments or configuration.
    pub(crate) fn usage(what: impl Into<String>) -> Self {
        // The message often quotes an argument, which may contain a password.
        Self::new(Exit::Usage, "USAGE", redact(&what.into()))
    }

    /// Creates a failure for an unexpected internal error.
    pub(crate) fn internal(what: impl Into<String>) -> Self {
        Self::new(Exit::Internal, "INTERNAL", what).advice("please report this as a bug")
    }

    /// Creates the failure for an output that its reader has closed. It prints no message.
    pub(crate) fn broken_pipe() -> Self {
        Self::new(Exit::BrokenPipe, "BROKEN_PIPE", "")
    }

    /// Creates a failure for a local file that could not be read or written.
    pub(crate) fn file(path: &std::path::Path, error: &io::Error) -> Self {
        Self::new(Exit::Internal, "FILE", format!("{}: {error}", path.display()))
    }

    /// Creates a failure from the gRPC status of a failed call. `action` describes the call, such
    /// as "get user:42".
    pub(crate) fn from_status(status: &Status, action: &str) -> Self {
        let exit = Exit::from_status(status);
        if let Some(detail) = proto::error::detail(status) {
            return Self::from_detail(exit, detail, action);
        }
        match exit {
            Exit::TimedOut => {
                Self::new(exit, "DEADLINE_EXCEEDED", format!("{action}: request timed out"))
                    .advice("increase --timeout\nkvctl status")
            }
            Exit::Unreachable if is_gateway_failure(status) => {
                Self::new(exit, "CONNECTION_LOST", format!("{action}: no node responded"))
                    .why(status.message())
                    .advice("check the nodes behind the proxy, or add another --endpoint")
            }
            Exit::Unreachable => {
                Self::new(exit, "CONNECTION_LOST", format!("{action}: the connection was lost"))
                    .why(proto::client::root_cause(status))
                    .advice("retry the command\nkvctl status")
            }
            _ => Self::new(exit, "INTERNAL", format!("{action} failed")).why(format!(
                "{:?}: {}",
                status.code(),
                status.message()
            )),
        }
    }

    fn from_detail(exit: Exit, detail: ErrorDetail, action: &str) -> Self {
        let outcome = Some(detail.outcome()).filter(|o| *o != Outcome::Unspecified);
        let mut failure = Self::new(exit, proto::error::code_name(detail.code()), detail.what);
        let words = &mut failure.message;
        if words.what.is_empty() {
            words.what = format!("{action} failed");
        }
        words.why = detail.why;
        words.state = detail.state;
        words.advice = detail.advice;
        words.outcome = outcome;
        (words.acks, words.needed) = (detail.acks, detail.needed);
        words.replicas = detail.replicas;
        if let Some(force_flag) = words.advice.split(' ').find(|word| word.starts_with("--force="))
        {
            words.advice =
                format!("{}\n{}", words.advice, advice::format_rerun_command(force_flag));
        }
        failure
    }

    /// Prefixes the description with the number of the input line that caused the failure.
    pub(crate) fn at_line(mut self, line: u64) -> Self {
        self.message.what.insert_str(0, &format!("line {line}: "));
        self
    }

    /// Sets the text that explains the cause of the failure.
    pub(crate) fn why(mut self, why: impl Into<String>) -> Self {
        self.message.why = why.into();
        self
    }

    /// Sets the text that describes the state in which the failure left the cluster or the data.
    pub(crate) fn state(mut self, state: impl Into<String>) -> Self {
        self.message.state = state.into();
        self
    }

    /// Sets the suggested next steps, one per line. Each is either a runnable command or a
    /// plain-text instruction.
    pub(crate) fn advice(mut self, advice: impl Into<String>) -> Self {
        self.message.advice = advice.into();
        self
    }

    /// Adds detail lines that appear only in human-readable output.
    pub(crate) fn lines(mut self, lines: Vec<String>) -> Self {
        self.message.lines = lines;
        self
    }

    /// Adds a field that appears only in JSON output.
    pub(crate) fn field(mut self, name: &str, value: Value) -> Self {
        self.message.fields.insert(name.to_owned(), value);
        self
    }

    /// Marks the outcome of a write as unknown, meaning that it may have been stored even though it
    /// was not acknowledged.
    pub(crate) fn with_unknown_outcome(mut self) -> Self {
        // The last attempt may have reported that nothing was written, which does not cover earlier ones.
        if !self.is_outcome_unknown() || self.message.state.is_empty() {
            self.message.state =
                "the write may have been stored, or may become visible later (outcome: unknown)"
                    .to_owned();
        }
        self.message.outcome = Some(Outcome::Unknown);
        self
    }

    /// Returns whether a write may have been stored even though it was not acknowledged.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        self.message.outcome == Some(Outcome::Unknown)
    }

    /// Formats the failure's description and cause as a single line.
    pub(crate) fn summary(&self) -> String {
        let FailureMessage { what, why, .. } = &*self.message;
        if why.is_empty() { what.clone() } else { format!("{what}: {why}") }
    }

    /// Returns the error code, such as `QUORUM_UNMET`.
    pub(crate) fn code(&self) -> &'static str {
        self.message.code
    }

    /// Returns the details for JSON output.
    pub(crate) fn details(&self) -> FailureDetails {
        let words = &self.message;
        let (help, tries) = self.split_advice();
        let counted = words.needed > 0;
        FailureDetails {
            what: words.what.clone(),
            why: words.why.clone(),
            state: words.state.clone(),
            help: help.join("\n"),
            tries: tries.join("\n"),
            outcome: words.outcome.map(outcome_name),
            exit: self.exit as u8,
            acks: counted.then_some(words.acks),
            needed: counted.then_some(words.needed),
            replicas: words.replicas.iter().map(ReplicaResponse::from_answer).collect(),
            fields: words.fields.clone(),
        }
    }

    /// Serializes the error as one line of JSON.
    fn render_json(&self) -> String {
        let error = ErrorJson { code: self.message.code, words: self.details() };
        serde_json::to_string(&ErrorDocument { error }).unwrap_or_default()
    }

    /// Prints the failure on stderr and returns its exit code. Prints nothing for a broken pipe.
    pub(crate) fn report(&self, format: ErrorFormat) -> Exit {
        if self.exit != Exit::BrokenPipe {
            let text =
                if format.json { self.render_json() + "\n" } else { self.render_text(format) };
            let _ = io::stderr().write_all(text.as_bytes());
        }
        self.exit
    }

    /// Splits the suggested next steps into plain-text instructions and runnable commands.
    fn split_advice(&self) -> (Vec<String>, Vec<String>) {
        let lines = self
            .message
            .advice
            .lines()
            .filter(|line| !line.is_empty())
            .map(advice::add_current_flags);
        lines.partition(|line| !proto::shell::is_command(line))
    }

    fn render_text(&self, format: ErrorFormat) -> String {
        let words = &self.message;
        let style = console::Style::new().red().bold().force_styling(format.color);
        let label = style.apply_to(format!("error[{}]", words.code));
        let what = escape_control_chars(&words.what);
        let mut text = format!("{label}: {what}\n");
        for line in &words.lines {
            text += &format!("  {}\n", escape_control_chars(line));
        }
        let mut part = |name: &str, content: &str| {
            if !content.is_empty() {
                text += &format!("  {name:<5}  {}\n", escape_control_chars(content));
            }
        };
        part("why", &words.why);
        part("state", &words.state);
        let (help, tries) = self.split_advice();
        help.iter().for_each(|line| part("help", line));
        tries.iter().for_each(|line| part("try", line));
        if format.verbose {
            part("exit", &(self.exit as u8).to_string());
            if let Some(outcome) = words.outcome {
                part("write", &format!("outcome {}", outcome_name(outcome)));
            }
            for answer in &words.replicas {
                let replica = ReplicaResponse::from_answer(answer);
                part("node", &replica.to_string());
            }
        }
        text
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message.what)
    }
}

/// Prints a clap argument parsing error and returns the exit code for usage errors.
pub(crate) fn report_usage_error(error: &clap::Error, json: bool) -> Exit {
    let text = error.render().to_string();
    if !json {
        // Only clap can print the message in color, but it would repeat a password.
        let redacted = redact(&text);
        let _ = if redacted == text { error.print() } else { write!(io::stderr(), "{redacted}") };
        return Exit::Usage;
    }
    let what = text.split("\n\n").next().unwrap_or_default();
    let what = what.trim().trim_start_matches("error: ").replace('\n', " ");
    let format = ErrorFormat { json, ..ErrorFormat::default() };
    Failure::usage(what).advice("kvctl help").report(format)
}

fn outcome_name(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Unspecified => "none",
        Outcome::Applied => "applied",
        Outcome::NotApplied => "not_applied",
        Outcome::Unknown => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::ErrorCode;

    fn sample_quorum_failure() -> Failure {
        let detail = ErrorDetail {
            code: ErrorCode::QuorumUnmet as i32,
            what: "put k needed W=2, got 1".into(),
            why: "n2 is down".into(),
            outcome: Outcome::Unknown as i32,
            acks: 1,
            needed: 2,
            ..Default::default()
        };
        Failure::from_status(&proto::error::status(&detail), "put k")
    }

    fn to_json_value(failure: &Failure) -> Value {
        serde_json::from_str(&failure.render_json()).unwrap()
    }

    #[test]
    fn text_output_shows_description_cause_and_suggestions() {
        let failure = sample_quorum_failure()
            .advice("when n2 is back\nkvctl sta\x1b[2Jtus\nkvctl nodes list");
        assert_eq!(
            failure.render_text(ErrorFormat::default()),
            "error[QUORUM_UNMET]: put k needed W=2, got 1\n  why    n2 is down\n  help   when n2 is back\n  try    kvctl sta\\x1b[2Jtus\n  try    kvctl nodes list\n"
        );
    }

    #[test]
    fn json_output_is_one_object() {
        let error = &to_json_value(&sample_quorum_failure())["error"];
        assert_eq!(error["code"], "QUORUM_UNMET");
        assert_eq!(error["outcome"], "unknown");
        assert_eq!((error["exit"].as_u64(), error["acks"].as_u64()), (Some(5), Some(1)));
    }

    #[test]
    fn unknown_outcome_replaces_the_state_of_a_rejected_retry() {
        let rejected = proto::error::status(&proto::v1::ErrorDetail {
            code: proto::v1::ErrorCode::QuorumUnmet.into(),
            outcome: Outcome::NotApplied.into(),
            state: "no data was written".into(),
            ..Default::default()
        });
        let failure = Failure::from_status(&rejected, "put k").with_unknown_outcome();
        assert!(failure.message.state.starts_with("the write may have been stored"));
    }

    #[test]
    fn write_on_a_lost_connection_reports_unknown_outcome() {
        let failure =
            Failure::from_status(&Status::unavailable("gone"), "put k").with_unknown_outcome();
        assert_eq!(failure.exit, Exit::Unreachable);
        assert_eq!(to_json_value(&failure)["error"]["outcome"], "unknown");
    }
}
