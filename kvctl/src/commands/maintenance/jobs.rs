//! Shared implementation of the `scrub`, `compact`, `repair` and `gc` commands. Each command starts
//! a background job on one node or on all nodes, or reports the job's status.

use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope};
use crate::time::{format_rfc3339, now_ms};
use proto::duration;
use proto::natural;
use proto::rpc::Rpc;
use serde::Serialize;
use std::time::Duration;

/// The action requested for a background job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobAction {
    Start,
    Status,
}

/// One node's status for a background job.
pub(crate) trait JobStatus: Sized {
    /// The JSON representation of the status.
    type Json: Serialize;

    /// The request that starts the job or reads its status.
    type Request: Rpc;

    /// Returns the JSON schema name for `action`, and a description of the action for use in error
    /// messages.
    fn schema_and_description(action: JobAction) -> (&'static str, &'static str);

    /// Builds the request for `node`, or for all nodes if the name is empty.
    fn build_request(action: JobAction, node: String) -> Self::Request;

    /// Extracts each node's status from the reply.
    fn from_reply(reply: <Self::Request as Rpc>::Reply) -> Vec<Self>;

    fn node(&self) -> &str;

    /// Returns whether the node started the job as requested.
    fn is_started(&self) -> bool;

    /// Returns whether the maintenance job's status on this node is free of errors.
    fn is_healthy(&self) -> bool;

    fn to_json(&self) -> Self::Json;

    fn build_table(nodes: &[Self], now_ms: u64) -> Table;
}

/// Runs a maintenance job subcommand and prints the job's status on each node.
pub(crate) async fn run<J: JobStatus>(
    settings: &Settings,
    connection: &Connection,
    action: JobAction,
    node: Option<String>,
) -> Result<Exit, Failure> {
    let (schema, description) = J::schema_and_description(action);
    let node = node.unwrap_or_default();
    // Starting a job is idempotent, so it is retried like a read.
    let request = |_| J::build_request(action, node.clone());
    let mut nodes = J::from_reply(connection.call(description, RetryPolicy::Read, request).await?);
    natural::sort_by_name(&mut nodes, J::node);
    let data: Vec<J::Json> = nodes.iter().map(J::to_json).collect();
    let answer = CommandResult {
        names: nodes.iter().map(|node| node.node().to_owned()).collect(),
        envelope: &Envelope::without_cluster(schema, data),
        heading: String::new(),
        table: J::build_table(&nodes, now_ms()),
    };
    answer.print(settings)?;
    Ok(match action {
        JobAction::Start if !nodes.iter().all(J::is_started) => Exit::Partial,
        JobAction::Status if !nodes.iter().all(J::is_healthy) => Exit::NegativeResult,
        _ => Exit::Ok,
    })
}

/// Formats a Unix timestamp in milliseconds as RFC 3339, or returns `None` if it is 0 (unset).
pub(crate) fn format_optional_time(unix_ms: u64) -> Option<String> {
    (unix_ms > 0).then(|| format_rfc3339(unix_ms))
}

/// Formats the age of a timestamp, or `?` if it is unknown.
pub(crate) fn format_age(unix_ms: u64, now_ms: u64) -> String {
    match unix_ms {
        0 => "?".into(),
        at => format!("{} ago", duration::format(Duration::from_millis(now_ms.saturating_sub(at)))),
    }
}

/// Returns the text as a string, or `None` if it is empty.
pub(crate) fn none_if_empty(text: &str) -> Option<String> {
    Some(text.to_owned()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_timestamp_has_no_age() {
        assert_eq!(format_age(0, 90_000), "?");
        assert_eq!(format_age(30_000, 90_000), "1m00s ago");
        assert_eq!(format_age(95_000, 90_000), "0ms ago", "the node's clock is ahead");
        assert_eq!((format_optional_time(0), none_if_empty("")), (None, None));
    }
}
