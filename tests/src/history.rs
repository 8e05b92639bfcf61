//! A record of client operations and their outcomes, stored as JSON lines.
//!
//! A file starts with one `begin` line. Every operation then has an `invoke` line and at most one
//! of `ok`, `fail` (nothing was stored) and `info` (indeterminate), in time order. An operation
//! without a completion line is indeterminate.

use anyhow::{Context, bail};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use tokio::time::Instant;

/// The maximum number of operations in a history. The load generator stops when it reaches this
/// limit.
pub const OPS_MAX: usize = 2_000_000;

/// The client operations recorded during one test run against one keyspace.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct History {
    /// The parameters of the run.
    pub run: RunInfo,
    /// The operations in invocation order. An operation's ID is its index.
    pub ops: Vec<Op>,
}

/// The parameters of the run that produced a history.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct RunInfo {
    /// The RNG seed of the load generator.
    pub seed: u64,
    /// The name of the keyspace under load.
    pub keyspace: String,
    /// Whether the keyspace uses strict quorums with R + W > N. The regular register checker
    /// requires strict quorums.
    pub strict: bool,
    /// Whether any get may read from less than a majority of the replicas. If true, the monotonic
    /// reads checker is skipped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reads_few: bool,
    /// Whether the keyspace is last-write-wins (LWW). If true, the LWW checker runs instead
    /// of the checkers for lost writes, regular registers and monotonic reads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub newest_wins: bool,
}

/// One client operation. All retries of a write under the same request ID count as one operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Op {
    /// The operation's index in the history.
    pub id: u64,
    /// The session that issued the operation. A session runs one operation at a time.
    pub session: u32,
    pub key: String,
    /// The requested action.
    pub action: Action,
    /// The invocation time, relative to the start of the load.
    pub invoked_ns: u64,
    /// The time at which the client received the response or stopped waiting. A write with an
    /// unknown outcome may still take effect after this time.
    pub ended_ns: Option<u64>,
    /// The nodes that were tried, in order.
    pub nodes: Vec<String>,
    /// The result of the operation.
    pub outcome: Outcome,
}

/// The action that an operation requests.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum Action {
    /// A read that uses the keyspace's read quorum, R.
    Get,
    /// A read of all N replicas after the load has stopped.
    Final,
    /// A put. Its value is unique within the history.
    Put {
        /// The unique name of the written value. The name also identifies the put.
        value: String,
        /// The versions that the put's causal context covered.
        covers: Vec<Version>,
        /// A short identifier for the put's causal context, or empty if no context was sent.
        context: String,
    },
    /// A delete. The load generator always sends a causal context with a delete, so that it knows
    /// which versions were deleted.
    Delete {
        /// The versions that the delete's causal context covered.
        covers: Vec<Version>,
        /// A short identifier for the delete's causal context.
        context: String,
    },
}

/// The result of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The operation succeeded.
    Ok(OpResponse),
    /// The operation failed without side effects: nothing was stored or sent to a replica. All
    /// failed reads have this outcome.
    DefiniteFail(String),
    /// The outcome of the write is unknown. It may already have been stored, or may be stored
    /// later.
    Indeterminate(String),
}

/// The response to a successful operation.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct OpResponse {
    /// The versions that a read returned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<Version>,
    /// The dot assigned to a write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dot: Option<Dot>,
    /// A short identifier for the causal context in the response.
    pub context: String,
}

/// The identifier that the cluster assigns to a stored write: an actor and a counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Dot {
    /// The actor that coordinated the write.
    pub actor: u64,
    /// The actor's sequence number for the write.
    pub counter: u64,
}

/// A stored value together with its dot. The value alone is ambiguous, because a retried write may
/// be stored under two dots and a context may cover only one of them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Version {
    /// The value's name.
    pub value: String,
    /// The dot (actor and counter) that the read reported for this value.
    pub dot: Dot,
}

impl Op {
    /// Returns whether the operation is a put or a delete.
    pub fn is_write(&self) -> bool {
        matches!(self.action, Action::Put { .. } | Action::Delete { .. })
    }

    /// Returns the value written, if the operation is a put.
    pub fn value(&self) -> Option<&str> {
        match &self.action {
            Action::Put { value, .. } => Some(value),
            _ => None,
        }
    }

    /// Returns the versions that this write supersedes, as given by its causal context.
    pub fn covers(&self) -> &[Version] {
        match &self.action {
            Action::Put { covers, .. } | Action::Delete { covers, .. } => covers,
            _ => &[],
        }
    }

    /// Returns the response, if the operation succeeded.
    pub fn response(&self) -> Option<&OpResponse> {
        match &self.outcome {
            Outcome::Ok(answer) => Some(answer),
            _ => None,
        }
    }

    /// Returns the completion time, if the operation succeeded.
    pub fn succeeded_at_ns(&self) -> Option<u64> {
        self.response().and(self.ended_ns)
    }

    /// Returns whether the write may have been stored, meaning that it succeeded or its outcome is
    /// unknown.
    pub fn may_have_been_stored(&self) -> bool {
        !matches!(self.outcome, Outcome::DefiniteFail(_))
    }
}

/// Formats the operation with enough detail to locate it in the history file.
impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.action {
            Action::Get => write!(f, "the get")?,
            Action::Final => write!(f, "the final read")?,
            Action::Put { value, .. } => write!(f, "the put of {value}")?,
            Action::Delete { .. } => write!(f, "the delete")?,
        }
        write!(
            f,
            " (op {}, session {}, from {}",
            self.id,
            self.session,
            format_seconds(self.invoked_ns)
        )?;
        match (&self.outcome, self.ended_ns) {
            (Outcome::Ok(_), Some(at)) => write!(f, ", completed at {})", format_seconds(at)),
            (Outcome::DefiniteFail(_), Some(at)) => {
                write!(f, ", rejected at {})", format_seconds(at))
            }
            (_, Some(at)) => write!(f, ", abandoned at {})", format_seconds(at)),
            (_, None) => write!(f, ", no response)"),
        }
    }
}

fn format_seconds(ns: u64) -> String {
    format!("{:.6} s", ns as f64 / 1e9)
}

// === dots and versions as text ===

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}:{:x}", self.actor, self.counter)
    }
}

impl From<Dot> for String {
    fn from(dot: Dot) -> Self {
        dot.to_string()
    }
}

impl TryFrom<String> for Dot {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        let (actor, counter) =
            text.split_once(':').context("expected a dot of the form ACTOR:COUNTER")?;
        let hex = |digits| u64::from_str_radix(digits, 16);
        Ok(Self { actor: hex(actor)?, counter: hex(counter)? })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.value, self.dot)
    }
}

impl From<Version> for String {
    fn from(version: Version) -> Self {
        version.to_string()
    }
}

impl TryFrom<String> for Version {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        let (value, dot) =
            text.rsplit_once('@').context("expected a version of the form VALUE@ACTOR:COUNTER")?;
        Ok(Self { value: value.to_owned(), dot: Dot::try_from(dot.to_owned())? })
    }
}

// === recording ===

/// A recorder for the history of client operations. All sessions of a load generator share one
/// recorder.
pub struct Recorder {
    started: Instant,
    history: Mutex<History>,
}

impl Recorder {
    /// Creates an empty recorder and starts its clock.
    pub fn new(run: RunInfo) -> Self {
        let history = Mutex::new(History { run, ops: Vec::new() });
        Self { started: crate::time::now(), history }
    }

    /// Records an invocation and returns its ID. Returns `None` if the history is full, in which
    /// case the caller must not send the request.
    pub fn invoke(&self, session: u32, key: &str, action: Action) -> Option<u64> {
        let mut history = self.history.lock();
        if history.ops.len() >= OPS_MAX {
            return None;
        }
        let id = history.ops.len() as u64;
        history.ops.push(Op {
            id,
            session,
            key: key.to_owned(),
            action,
            invoked_ns: self.now_ns(),
            ended_ns: None,
            nodes: Vec::new(),
            outcome: Outcome::Indeterminate("no response".into()),
        });
        Some(id)
    }

    /// Records the outcome of an operation.
    pub fn complete(&self, id: u64, nodes: Vec<String>, outcome: Outcome) {
        let mut history = self.history.lock();
        let at = self.now_ns();
        let op = &mut history.ops[id as usize];
        (op.ended_ns, op.nodes, op.outcome) = (Some(at), nodes, outcome);
    }

    /// Returns a copy of the history recorded so far.
    pub fn history(&self) -> History {
        self.history.lock().clone()
    }

    /// Returns the number of operations invoked so far.
    pub fn len(&self) -> usize {
        self.history.lock().ops.len()
    }

    /// Returns whether no operation has been invoked.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn now_ns(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }
}

// === lines ===

#[derive(Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
enum HistoryLine {
    Begin(RunInfo),
    Invoke {
        at_ns: u64,
        op: u64,
        session: u32,
        key: String,
        #[serde(flatten)]
        action: Action,
    },
    Ok {
        at_ns: u64,
        op: u64,
        nodes: Vec<String>,
        #[serde(flatten)]
        answer: OpResponse,
    },
    Fail {
        at_ns: u64,
        op: u64,
        nodes: Vec<String>,
        why: String,
    },
    Info {
        at_ns: u64,
        op: u64,
        nodes: Vec<String>,
        why: String,
    },
}

impl History {
    /// Serializes the history as JSON lines.
    pub fn to_lines(&self) -> serde_json::Result<String> {
        let mut lines = Vec::new();
        for op in &self.ops {
            lines.push((op.invoked_ns, op.to_invocation_line()));
            lines.extend(op.ended_ns.map(|at_ns| (at_ns, op.to_completion_line(at_ns))));
        }
        lines.sort_by_key(|(at_ns, _)| *at_ns);
        let mut text = serde_json::to_string(&HistoryLine::Begin(self.run.clone()))? + "\n";
        for (_, line) in lines {
            text += &serde_json::to_string(&line)?;
            text.push('\n');
        }
        Ok(text)
    }

    /// Parses the output of [`History::to_lines`].
    pub fn from_lines(text: &str) -> anyhow::Result<Self> {
        let mut run = None;
        let mut ops = BTreeMap::new();
        for (at, line) in text.lines().enumerate() {
            let line = serde_json::from_str(line).with_context(|| format!("line {}", at + 1))?;
            apply_history_line(line, &mut run, &mut ops)
                .with_context(|| format!("line {}", at + 1))?;
        }
        Ok(Self {
            run: run.context("invalid history: the begin line is missing")?,
            ops: ops.into_values().collect(),
        })
    }

    /// Writes the history to a file.
    pub fn save(&self, path: &Path) -> anyhow::Result<()> {
        std::fs::write(path, self.to_lines()?).with_context(|| path.display().to_string())
    }

    /// Reads a history from a file.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
        Self::from_lines(&text)
    }
}

impl Op {
    fn to_invocation_line(&self) -> HistoryLine {
        let (session, key, action) = (self.session, self.key.clone(), self.action.clone());
        HistoryLine::Invoke { at_ns: self.invoked_ns, op: self.id, session, key, action }
    }

    fn to_completion_line(&self, at_ns: u64) -> HistoryLine {
        let (op, nodes) = (self.id, self.nodes.clone());
        match self.outcome.clone() {
            Outcome::Ok(answer) => HistoryLine::Ok { at_ns, op, nodes, answer },
            Outcome::DefiniteFail(why) => HistoryLine::Fail { at_ns, op, nodes, why },
            Outcome::Indeterminate(why) => HistoryLine::Info { at_ns, op, nodes, why },
        }
    }
}

fn apply_history_line(
    line: HistoryLine,
    run: &mut Option<RunInfo>,
    ops: &mut BTreeMap<u64, Op>,
) -> anyhow::Result<()> {
    let (id, ended_ns, asked, outcome) = match line {
        HistoryLine::Begin(begun) => {
            *run = Some(begun);
            return Ok(());
        }
        HistoryLine::Invoke { at_ns, op: id, session, key, action } => {
            let outcome = Outcome::Indeterminate("no response".into());
            let (invoked_ns, ended_ns, nodes) = (at_ns, None, Vec::new());
            let op = Op { id, session, key, action, invoked_ns, ended_ns, nodes, outcome };
            if ops.insert(id, op).is_some() {
                bail!("invalid history: operation {id} is invoked twice");
            }
            return Ok(());
        }
        HistoryLine::Ok { at_ns, op, nodes, answer } => (op, at_ns, nodes, Outcome::Ok(answer)),
        HistoryLine::Fail { at_ns, op, nodes, why } => {
            (op, at_ns, nodes, Outcome::DefiniteFail(why))
        }
        HistoryLine::Info { at_ns, op, nodes, why } => {
            (op, at_ns, nodes, Outcome::Indeterminate(why))
        }
    };
    let op = ops.get_mut(&id).with_context(|| {
        format!("invalid history: operation {id} completes but was never invoked")
    })?;
    (op.ended_ns, op.nodes, op.outcome) = (Some(ended_ns), asked, outcome);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_round_trips_through_json_lines() {
        let recorder = Recorder::new(RunInfo {
            seed: 7,
            keyspace: "orders".into(),
            strict: true,
            reads_few: false,
            newest_wins: false,
        });
        let version = |value: &str, counter| Version {
            value: value.into(),
            dot: Dot { actor: u64::MAX, counter },
        };
        let (value, context) = ("w7-1".to_owned(), "c0ffee".to_owned());
        let covers = vec![version("w7-0", 3)];
        let put = Action::Put { value, covers: covers.clone(), context: context.clone() };
        let ids: Vec<u64> = [put, Action::Get, Action::Delete { covers, context }, Action::Final]
            .into_iter()
            .filter_map(|action| recorder.invoke(1, "k \"ü\"", action))
            .collect();
        let nodes = vec!["n1".to_owned(), "n3".to_owned()];
        let dot = Some(Dot { actor: 1, counter: u64::MAX });
        let answer = OpResponse { dot, ..Default::default() };
        recorder.complete(ids[0], nodes.clone(), Outcome::Ok(answer));
        let versions = vec![version("w7-1", 4), version("odd@value", 5)];
        let answer = OpResponse { versions, context: "c1".into(), ..Default::default() };
        recorder.complete(ids[1], nodes.clone(), Outcome::Ok(answer));
        recorder.complete(ids[2], nodes, Outcome::DefiniteFail("draining".into()));
        let history = recorder.history();
        let text = history.to_lines().unwrap();
        assert_eq!(text.lines().count(), 1 + 4 + 3, "{text}");
        assert_eq!(History::from_lines(&text).unwrap(), history);
        assert!(History::from_lines("").is_err());
        assert!(History::from_lines(&text.replace("invoke", "invocation")).is_err());
    }
}
