//! `events`: lists the events that the nodes recorded.

use super::recorded::{
    Coverage, EventJson, PeriodArgs, fetch_events, level_cell, merge_events, tone_for_level,
};
use crate::args::format::Format;
use crate::command::{Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{self, CommandResult, Envelope, Names, Schema, to_json_line, warn_incomplete};
use crate::poller::Poller;
use crate::printable::escape_control_chars;
use clap::{Args, ValueEnum};
use kvd_conditions::Kind;
use kvd_history::events::{self, EVENTS_MAX};
use proto::event::EventCode;
use proto::v1::{Event, EventsReply, EventsRequest, Level};
use std::collections::BTreeMap;
use std::time::Duration;

const SCHEMA: Schema = Schema::enveloped::<Vec<EventJson>>("kvctl.events/v1");

/// Polling interval for `--follow`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Show the events that the nodes have recorded
#[derive(Debug, Args)]
#[command(after_help = "\
Each node keeps its events for 30 days, and returns the newest 1024 that match. An event that several \
nodes observed at about the same time is shown once, and recurring events are aggregated. The entries \
of the audit log have the code AUDIT, and are shown only with admin permission.

Examples:
  kvctl events
  kvctl events --since 10m --node n2
  kvctl events --since 12h --until 6h --level degraded
  kvctl events --code NODE_DOWN,AUDIT
  kvctl events --follow -o jsonl | jq 'select(.level != \"ok\")'")]
pub(crate) struct EventsArgs {
    /// Keep running and print new events as they occur
    #[arg(long, conflicts_with = "until")]
    follow: bool,
    #[command(flatten)]
    period: PeriodArgs,
    /// Show only events at this level or higher
    #[arg(long, visible_alias = "severity", value_name = "LEVEL")]
    level: Option<Severity>,
    /// Show only events with these event or condition codes (comma-separated)
    #[arg(long, value_name = "CODE", value_delimiter = ',', value_parser = parse_code)]
    code: Vec<&'static str>,
    /// Show only events observed by this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Severity {
    Ok,
    Degraded,
    Critical,
}

fn parse_code(text: &str) -> Result<&'static str, String> {
    let code =
        EventCode::from_name(text).map(EventCode::name).or(Kind::from_code(text).map(Kind::code));
    code.ok_or_else(|| {
        let names = Vec::from_iter(EventCode::ALL.iter().map(|code| code.name())).join(", ");
        format!("expected a code that `kvctl help conditions` lists, or one of {names}")
    })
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

    fn validate(&self) -> Result<(), Failure> {
        self.period.validate()
    }

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let mut request = self.to_request();
        let mut last = EventCursor { from_ms: request.since_ms, ..EventCursor::default() };
        let reply = fetch_events(connection, &request).await?;
        let mut coverage = Coverage::default();
        coverage.add_events(&reply);
        let is_truncated = reply.nodes.iter().any(|node| node.truncated);
        if is_truncated {
            warn_incomplete(&format!(
                "output truncated to the last {EVENTS_MAX} events of each node; use --until to show earlier ones"
            ));
        }
        if !self.follow {
            print_table(settings, to_json(merge_events(reply)), is_truncated)?;
            return coverage.check();
        }

        if let Err(incomplete) = coverage.check() {
            warn_incomplete(&incomplete.summary());
        }
        print_lines(settings, &to_json(events::merge(last.take_new_events(reply))))?;
        let mut poller = Poller::new(None);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            request.since_ms = last.since_ms();
            let answer = fetch_events(connection, &request).await;
            if let Some(reply) = poller.handle_poll_result(connection, answer).await? {
                print_lines(settings, &to_json(events::merge(last.take_new_events(reply))))?;
            }
        }
    }
}

impl EventsArgs {
    fn to_request(&self) -> EventsRequest {
        let level_min = match self.level {
            None | Some(Severity::Ok) => Level::Unspecified,
            Some(Severity::Degraded) => Level::Degraded,
            Some(Severity::Critical) => Level::Critical,
        };
        EventsRequest {
            node: self.node.clone().unwrap_or_default(),
            since_ms: self.period.since.unwrap_or(0),
            // In the request, 0 means the present.
            until_ms: self.period.until.map_or(0, |until_ms| until_ms.max(1)),
            level_min: level_min.into(),
            codes: self.code.iter().map(|code| (*code).to_owned()).collect(),
        }
    }
}

fn to_json(seen: Vec<events::ObservedEvent>) -> Vec<EventJson> {
    seen.into_iter().map(EventJson::from).collect()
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

fn print_table(
    settings: &Settings,
    seen: Vec<EventJson>,
    is_truncated: bool,
) -> Result<(), Failure> {
    let mut table = Table::new(&["AT", "LEVEL", "EVENT", "SEEN BY", "CODE"]);
    for event in &seen {
        table.add_row(vec![
            event.at.as_str().into(),
            level_cell(event.level),
            event.text.as_str().into(),
            event.nodes.join(" ").into(),
            event.code.as_deref().unwrap_or("-").into(),
        ]);
    }
    let answer = CommandResult {
        envelope: &Envelope::without_cluster(SCHEMA.name, seen).with_truncation(is_truncated),
        heading: String::new(),
        table: table.with_optional_columns(&["CODE", "SEEN BY"]),
        names: Names::default(),
    };
    answer.print(settings)
}

/// Prints one line per event. Columns are not aligned, because the widths of events that have yet
/// to arrive are unknown.
fn print_lines(settings: &Settings, seen: &[EventJson]) -> Result<(), Failure> {
    let line = |event: &EventJson| match settings.format {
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

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::NodeEvents;

    fn make_event(seq: u64, at_ms: u64, text: &str) -> Event {
        Event { seq, at_ms, text: text.into(), ..Event::default() }
    }

    #[test]
    fn each_event_is_printed_once_across_node_restarts() {
        let reply = |events: &[Event]| EventsReply {
            nodes: vec![NodeEvents {
                node: "n1".into(),
                events: events.to_vec(),
                ..Default::default()
            }],
            nodes_omitted: 0,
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
