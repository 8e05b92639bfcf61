//! `events`: lists the recent events that the nodes recorded.

use crate::args::format::Format;
use crate::args::units::parse_duration;
use crate::command::{Properties, READ, Run};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{self, CommandResult, Envelope, Names, Schema, to_json_line, warn_incomplete};
use crate::poller::Poller;
use crate::printable::escape_control_chars;
use crate::time::{format_rfc3339, now_ms};
use clap::Args;
use proto::natural;
use proto::v1::{Event, EventsReply, EventsRequest, Level};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

const SCHEMA: Schema = Schema::enveloped::<Vec<ObservedEvent>>("kvctl.events/v1");

/// Polling interval for `--follow`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time window within which identical events from different nodes are merged into one. The window
/// allows for clock skew.
const MERGE_WINDOW_MS: u64 = 10_000;

/// Number of events that a node retains.
const RETAINED_EVENTS: usize = 1024;

/// An event and the nodes that observed it.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema, Serialize)]
struct ObservedEvent {
    /// The time at which the event was first observed, according to the clock of the node that
    /// observed it.
    at: String,
    #[serde(skip)]
    at_ms: u64,
    level: &'static str,
    nodes: Vec<String>,
    text: String,
}

/// Show recent cluster events
#[derive(Debug, Args)]
#[command(after_help = "\
Each node keeps its last 1024 events in memory until it restarts. An event that several nodes
observed at about the same time is shown once, with the nodes that observed it.

Examples:
  kvctl events
  kvctl events --since 10m --node n2
  kvctl events --follow -o jsonl | jq 'select(.level != \"ok\")'")]
pub(crate) struct EventsArgs {
    /// Keep running and print new events as they occur
    #[arg(long)]
    pub follow: bool,
    /// Show only events newer than this duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub since: Option<Duration>,
    /// Show only events observed by this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}

impl Run for EventsArgs {
    const PROPERTIES: Properties =
        READ.printing(&[Format::Table, Format::Wide, Format::Json, Format::Jsonl, Format::Tsv]);
    const SCHEMAS: &[Schema] = &[SCHEMA];

    fn properties(&self) -> Properties {
        if self.follow {
            READ.printing(&[Format::Table, Format::Jsonl]).streaming()
        } else {
            Self::PROPERTIES
        }
    }

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self { follow, since, node } = self;
        let node = node.unwrap_or_default();
        let since = since.map(|ago| now_ms().saturating_sub(ago.as_millis() as u64));
        let mut last = EventCursor { from_ms: since.unwrap_or(0), ..EventCursor::default() };
        let reply = fetch_events(connection, &node, last.from_ms).await?;
        let errors: Vec<String> = collect_node_errors(&reply);
        let is_truncated = reply.nodes.iter().any(|node| has_discarded_events(&node.events));
        if is_truncated {
            warn_incomplete(&format!(
                "output truncated to the last {RETAINED_EVENTS} events of each node"
            ));
        }
        let seen = merge_events(last.take_new_events(reply));
        if !follow {
            print_table(settings, seen, is_truncated)?;
            if errors.is_empty() {
                return Ok(Exit::Ok);
            }
            return Err(Failure::new(
                Exit::Partial,
                "INCOMPLETE",
                "some nodes could not be queried",
            )
            .why(errors.join("; ")));
        }
        errors.iter().for_each(|reason| warn_incomplete(&format!("no response: {reason}")));
        print_lines(settings, &seen)?;
        let mut poller = Poller::new(None);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let answer = fetch_events(connection, &node, last.since_ms()).await;
            if let Some(reply) = poller.handle_poll_result(connection, answer).await? {
                print_lines(settings, &merge_events(last.take_new_events(reply)))?;
            }
        }
    }
}

async fn fetch_events(
    connection: &Connection,
    node: &str,
    since_ms: u64,
) -> Result<EventsReply, Failure> {
    connection
        .call("fetching events", RetryPolicy::Read, |_| EventsRequest {
            node: node.to_owned(),
            since_ms,
        })
        .await
}

/// Returns whether a node may have discarded events of the requested time range.
fn has_discarded_events(events: &[Event]) -> bool {
    events.len() >= RETAINED_EVENTS && events[0].seq > 1
}

fn collect_node_errors(reply: &EventsReply) -> Vec<String> {
    let silent = reply.nodes.iter().filter(|node| !node.error.is_empty());
    let mut silent: Vec<String> = silent.map(|it| format!("{} {}", it.node, it.error)).collect();
    natural::sort(&mut silent);
    silent
}

/// The position of the last event printed for each node.
#[derive(Debug, Default)]
struct EventCursor {
    by_node: BTreeMap<String, (u64, u64)>,
    /// The start of the requested time range.
    from_ms: u64,
}

impl EventCursor {
    /// Returns the events that have not been printed yet, each with the name of its node, and
    /// advances the cursor. The cursor orders events by timestamp and then by sequence number. The
    /// sequence number alone is not sufficient, because it is reset when a node restarts.
    fn take_new_events(&mut self, reply: EventsReply) -> Vec<(String, Event)> {
        let mut new_events = Vec::new();
        for node in reply.nodes {
            let last = self.by_node.entry(node.node.clone()).or_default();
            for event in node.events {
                if (event.at_ms, event.seq) > *last {
                    *last = (event.at_ms, event.seq);
                    new_events.push((node.node.clone(), event));
                }
            }
        }
        new_events
    }

    /// Returns the timestamp from which the next poll must request events so that none are missed.
    fn since_ms(&self) -> u64 {
        let reported = self.by_node.values().map(|(at_ms, _)| *at_ms);
        // Every event is new for a node that has not reported any yet.
        reported.filter(|at_ms| *at_ms > 0).min().unwrap_or(self.from_ms)
    }
}

/// Sorts events by time and merges those that several nodes observed at about the same time.
fn merge_events(mut events: Vec<(String, Event)>) -> Vec<ObservedEvent> {
    proto::sort::by_key(&mut events, |(_, event)| event.at_ms);
    let mut all: Vec<ObservedEvent> = Vec::new();
    for (node, event) in events {
        let level = level_name(event.level());
        let recent = all.partition_point(|seen| seen.at_ms + MERGE_WINDOW_MS < event.at_ms);
        let same = |seen: &ObservedEvent| {
            seen.text == event.text && seen.level == level && !seen.nodes.contains(&node)
        };
        match all[recent..].iter().position(same) {
            Some(at) => all[recent + at].nodes.push(node),
            None => all.push(ObservedEvent {
                at: format_rfc3339(event.at_ms),
                at_ms: event.at_ms,
                level,
                nodes: vec![node],
                text: event.text,
            }),
        }
    }
    all.iter_mut().for_each(|seen| natural::sort(&mut seen.nodes));
    all
}

fn print_table(
    settings: &Settings,
    seen: Vec<ObservedEvent>,
    is_truncated: bool,
) -> Result<(), Failure> {
    let mut table = Table::new(&["AT", "LEVEL", "EVENT", "SEEN BY"]);
    for event in &seen {
        let tone = tone_for_level(event.level);
        table.add_row(vec![
            event.at.as_str().into(),
            Cell::with_tone(event.level, tone),
            event.text.as_str().into(),
            event.nodes.join(" ").into(),
        ]);
    }
    let answer = CommandResult {
        envelope: &Envelope::without_cluster(SCHEMA.name, seen).with_truncation(is_truncated),
        heading: String::new(),
        table: table.with_optional_columns(&["SEEN BY"]),
        names: Names::default(),
    };
    answer.print(settings)
}

/// Prints one line per event. Columns are not aligned, because the widths of events that have yet
/// to arrive are unknown.
fn print_lines(settings: &Settings, seen: &[ObservedEvent]) -> Result<(), Failure> {
    let line = |event: &ObservedEvent| match settings.format {
        Format::Json | Format::Jsonl => to_json_line(event),
        _ => {
            let level =
                tone_for_level(event.level).style(settings.stdout.color).apply_to(event.level);
            let (text, nodes) =
                (escape_control_chars(&event.text), escape_control_chars(&event.nodes.join(" ")));
            Ok(format!("{}  {level:<8}  {text}  ({nodes})\n", event.at))
        }
    };
    let lines = seen.iter().map(line).collect::<Result<String, Failure>>()?;
    output::write(lines.as_bytes())
}

fn tone_for_level(level: &str) -> Tone {
    match level {
        "degraded" => Tone::Warning,
        "critical" => Tone::Alarm,
        _ => Tone::Plain,
    }
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::Ok | Level::Unspecified => "ok",
        Level::Degraded => "degraded",
        Level::Critical => "critical",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::NodeEvents;

    fn make_event(seq: u64, at_ms: u64, text: &str) -> Event {
        Event { seq, at_ms, text: text.into(), level: Level::Degraded as i32 }
    }

    #[test]
    fn same_event_from_several_nodes_is_merged() {
        let seen = |node: &str, at_ms, text: &str| (node.to_owned(), make_event(1, at_ms, text));
        let all = merge_events(vec![
            seen("n10", 2_000, "n3 down"),
            seen("n2", 1_000, "n3 down"),
            seen("n2", 2_500, "n3 up"),
            seen("n2", 3_000, "n3 down"),
            seen("n10", 60_000, "n3 down"),
        ]);
        let reported: Vec<_> =
            all.iter().map(|it| (it.text.as_str(), it.nodes.join(" "))).collect();
        let expected =
            [("n3 down", "n2 n10"), ("n3 up", "n2"), ("n3 down", "n2"), ("n3 down", "n10")];
        assert_eq!(reported, expected.map(|(text, nodes)| (text, nodes.to_owned())));
        assert_eq!(
            all[0].at, "1970-01-01T00:00:01.000Z",
            "the time must be that of the first observation"
        );
    }

    #[test]
    fn each_event_is_printed_once_across_node_restarts() {
        let reply = |events: &[Event]| EventsReply {
            nodes: vec![NodeEvents {
                node: "n1".into(),
                events: events.to_vec(),
                ..Default::default()
            }],
        };
        let mut last = EventCursor::default();
        let (first, second) = (make_event(8, 10, "a"), make_event(9, 10, "b"));
        assert_eq!(last.take_new_events(reply(std::slice::from_ref(&first))).len(), 1);
        assert_eq!(last.since_ms(), 10);
        assert_eq!(last.take_new_events(reply(&[first, second.clone()])).len(), 1);
        assert_eq!(last.take_new_events(reply(&[second, make_event(1, 500, "started")])).len(), 1);
        assert_eq!(last.since_ms(), 500);
    }
}
