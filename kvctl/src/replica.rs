//! Formats one replica's response to a request, for JSON and human-readable output.

use proto::v1::ReplicaAnswer;
use proto::v1::replica_answer::Verdict;
use schemars::JsonSchema;
use serde::Serialize;
use std::fmt;

/// One replica's response to a request.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct ReplicaResponse {
    pub node: String,
    pub verdict: &'static str,
    pub latency_us: Option<u64>,
    pub clock: String,
    pub error: String,
    pub repaired: bool,
}

impl ReplicaResponse {
    pub(crate) fn from_answer(answer: &ReplicaAnswer) -> Self {
        let verdict = match answer.verdict() {
            Verdict::Unspecified => "unknown",
            Verdict::Match => "match",
            Verdict::Behind => "behind",
            Verdict::Absent => "absent",
            Verdict::Acked => "acked",
            Verdict::Pending => "pending",
            Verdict::Failed => "failed",
            Verdict::NotAsked => "not_asked",
        };
        let answered = !matches!(answer.verdict(), Verdict::Pending | Verdict::NotAsked);
        Self {
            node: answer.node.clone(),
            verdict,
            latency_us: answered.then_some(answer.latency_us),
            clock: answer.clock.clone(),
            error: answer.error.clone(),
            repaired: answer.repaired,
        }
    }

    /// Formats the replica's latency for display.
    pub(crate) fn format_latency(&self) -> String {
        self.latency_us.map_or_else(|| "-".to_owned(), |us| format!("{:.1}ms", us as f64 / 1e3))
    }
}

impl fmt::Display for ReplicaResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.node, self.verdict, self.format_latency())?;
        if !self.error.is_empty() {
            write!(f, " ({})", self.error)?;
        }
        Ok(())
    }
}
