//! Queries of the nodes' history, which `events` and `incidents` share.

use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Tone};
use crate::output::warn_incomplete;
use crate::time::{format_rfc3339, parse_past_time};
use clap::Args;
use kvd_history::events::{self, ObservedEvent};
use proto::natural;
use proto::v1::{EventsReply, EventsRequest, Level};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeSet;

/// The options that select a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Args)]
pub(super) struct PeriodArgs {
    /// Start of the period: an age such as 12h, or a timestamp such as 2026-11-23T02:00Z [default: the start of
    /// the history]
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    pub(super) since: Option<u64>,
    /// End of the period, as an age or a timestamp [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    pub(super) until: Option<u64>,
}

impl PeriodArgs {
    pub(super) fn validate(self) -> Result<(), Failure> {
        match self.since.zip(self.until) {
            Some((since, until)) if since > until => {
                Err(Failure::usage("--since is later than --until")
                    .why(format!(
                        "the period would run from {} to {}",
                        format_rfc3339(since),
                        format_rfc3339(until)
                    ))
                    .advice("swap the two times"))
            }
            _ => Ok(()),
        }
    }
}

/// An event and the nodes that observed it.
#[derive(Clone, Debug, JsonSchema, Serialize)]
pub(super) struct EventJson {
    /// The time at which the event was first observed, according to the clock of the node that
    /// observed it.
    pub(super) at: String,
    pub(super) level: &'static str,
    /// The kind of event, or the code of a condition that began or ended. Null for a 0.11.0 node.
    pub(super) code: Option<String>,
    /// The token, certificate or address that sent an administrative request. Set only in audit entries.
    pub(super) caller: Option<String>,
    pub(super) nodes: Vec<String>,
    pub(super) text: String,
}

impl From<ObservedEvent> for EventJson {
    fn from(ObservedEvent { event, nodes }: ObservedEvent) -> Self {
        Self {
            at: format_rfc3339(event.at_ms),
            // The documented levels of events do not include `unknown`.
            level: level_name(event.level().max(Level::Ok)),
            code: Some(event.code).filter(|code| !code.is_empty()),
            caller: Some(event.caller).filter(|caller| !caller.is_empty()),
            nodes,
            text: event.text,
        }
    }
}

pub(super) fn level_name(level: Level) -> &'static str {
    match level {
        Level::Ok => "ok",
        other => kvd_conditions::level_name(other),
    }
}

pub(super) fn tone_for_level(level: &str) -> Tone {
    match level {
        "degraded" => Tone::Warning,
        "critical" => Tone::Alarm,
        _ => Tone::Plain,
    }
}

pub(super) fn level_cell(level: &str) -> Cell {
    Cell::with_tone(level, tone_for_level(level))
}

/// Fetches the events that match `request`.
pub(super) async fn fetch_events(
    connection: &Connection,
    request: &EventsRequest,
) -> Result<EventsReply, Failure> {
    let mut reply =
        connection.call("fetching events", RetryPolicy::Read, |_| request.clone()).await?;
    for node in &mut reply.nodes {
        // A 0.11.0 node ignores most filters, and does not report that it has dropped events.
        node.truncated |= node.events.len() >= events::EVENTS_MAX
            && node.events[0].code.is_empty()
            && node.events[0].seq > 1;
        if !request.codes.is_empty() && node.events.iter().any(|event| event.code.is_empty()) {
            node.error = "runs a release whose events have no codes".into();
        }
        node.events.retain(|event| events::matches(request, event));
    }
    Ok(reply)
}

/// Returns the events of all nodes, merged and oldest first.
pub(super) fn merge_events(reply: EventsReply) -> Vec<ObservedEvent> {
    let events = reply
        .nodes
        .into_iter()
        .flat_map(|node| node.events.into_iter().map(move |event| (node.node.clone(), event)));
    events::merge(events.collect())
}

/// The nodes whose history a result lacks.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// The name and the error of each node that could not be queried.
    errors: BTreeSet<String>,
    /// The number of nodes that were not queried, because the cluster is too large.
    omitted: u32,
}

impl Coverage {
    pub(super) fn add_node(&mut self, name: &str, error: &str) {
        if !error.is_empty() {
            self.errors.insert(format!("{name} {error}"));
        }
    }

    pub(super) fn add_omitted(&mut self, nodes: u32) {
        self.omitted = self.omitted.max(nodes);
    }

    pub(super) fn add_events(&mut self, reply: &EventsReply) {
        for node in &reply.nodes {
            self.add_node(&node.node, &node.error);
        }
        self.add_omitted(reply.nodes_omitted);
    }

    /// Reports the missing nodes. Fails if any of them was queried.
    pub(super) fn check(self) -> Result<Exit, Failure> {
        if self.omitted > 0 {
            warn_incomplete(&format!(
                "the result excludes {} nodes, because only a sample of a large cluster is queried",
                self.omitted
            ));
        }
        if self.errors.is_empty() {
            return Ok(Exit::Ok);
        }
        let mut errors = Vec::from_iter(self.errors);
        natural::sort(&mut errors);
        Err(Failure::new(Exit::Partial, "INCOMPLETE", "some nodes could not be queried")
            .why(errors.join("; "))
            .state("the result excludes the events and failed requests of those nodes"))
    }
}
