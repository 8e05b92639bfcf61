//! `events`: lists the recent events that the nodes recorded.

use crate::args::Events;
use crate::args::format::Format;
use crate::config::Settings;
use crate::connection::{Connection, Kind};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{self, Answer, Envelope, note, one_line};
use crate::poller::Poller;
use crate::printable::printable;
use crate::time::{now_ms, rfc3339};
use proto::natural;
use proto::v1::{Event, EventsReply, EventsRequest, Level};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// Polling interval for `--follow`.
const EVERY: Duration = Duration::from_secs(1);

/// Maximum time difference, including clock skew, at which the same event from different nodes is
/// merged.
const TOGETHER_MS: u64 = 10_000;

/// An event and the nodes that observed it.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema, Serialize)]
pub(crate) struct Seen {
    /// The time of the first observation, by the observing node's clock.
    at: String,
    #[serde(skip)]
    at_ms: u64,
    level: &'static str,
    nodes: Vec<String>,
    text: String,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    Events { follow, since, node }: Events,
) -> Result<Exit, Failure> {
    let node = node.unwrap_or_default();
    let since = since.map(|ago| now_ms().saturating_sub(ago.as_millis() as u64));
    let mut last = Last { from_ms: since.unwrap_or(0), ..Last::default() };
    let reply = ask(connection, &node, last.from_ms).await?;
    let unasked: Vec<String> = unasked(&reply);
    let seen = together(last.news(reply));
    if !follow {
        print(settings, seen)?;
        if unasked.is_empty() {
            return Ok(Exit::Ok);
        }
        return Err(Failure::new(Exit::Partial, "INCOMPLETE", "some nodes could not be queried")
            .why(unasked.join("; ")));
    }
    unasked.iter().for_each(|why| note(settings, &format!("no response: {why}")));
    print_lines(settings, &seen)?;
    let mut poller = Poller::new(None);
    loop {
        tokio::time::sleep(EVERY).await;
        let answer = ask(connection, &node, last.since_ms()).await;
        if let Some(reply) = poller.bear(connection, answer).await? {
            print_lines(settings, &together(last.news(reply)))?;
        }
    }
}

async fn ask(connection: &Connection, node: &str, since_ms: u64) -> Result<EventsReply, Failure> {
    connection
        .call("fetching events", Kind::Read, |_| EventsRequest {
            node: node.to_owned(),
            since_ms,
        })
        .await
}

fn unasked(reply: &EventsReply) -> Vec<String> {
    let silent = reply.nodes.iter().filter(|node| !node.error.is_empty());
    let mut silent: Vec<String> = silent.map(|it| format!("{} {}", it.node, it.error)).collect();
    natural::sort(&mut silent);
    silent
}

/// The position of the last event printed for each node.
#[derive(Debug, Default)]
struct Last {
    of: BTreeMap<String, (u64, u64)>,
    /// The start of the requested time range.
    from_ms: u64,
}

impl Last {
    /// Returns the events not yet printed, each with its node. Compares timestamps first, because a
    /// restarted node numbers its events from 1 again.
    fn news(&mut self, reply: EventsReply) -> Vec<(String, Event)> {
        let mut news = Vec::new();
        for node in reply.nodes {
            let last = self.of.entry(node.node.clone()).or_default();
            for event in node.events {
                if (event.at_ms, event.seq) > *last {
                    *last = (event.at_ms, event.seq);
                    news.push((node.node.clone(), event));
                }
            }
        }
        news
    }

    /// Returns the earliest time from which unprinted events may exist.
    fn since_ms(&self) -> u64 {
        let told = self.of.values().map(|(at_ms, _)| *at_ms);
        // Every event is new for a node that has not reported any yet.
        told.filter(|at_ms| *at_ms > 0).min().unwrap_or(self.from_ms)
    }
}

/// Sorts events by time and merges those that several nodes observed at about the same time.
fn together(mut events: Vec<(String, Event)>) -> Vec<Seen> {
    proto::sort::by_key(&mut events, |(_, event)| event.at_ms);
    let mut all: Vec<Seen> = Vec::new();
    for (node, event) in events {
        let level = level_name(event.level());
        let recent = all.partition_point(|seen| seen.at_ms + TOGETHER_MS < event.at_ms);
        let same = |seen: &Seen| {
            seen.text == event.text && seen.level == level && !seen.nodes.contains(&node)
        };
        match all[recent..].iter().position(same) {
            Some(at) => all[recent + at].nodes.push(node),
            None => all.push(Seen {
                at: rfc3339(event.at_ms),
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

fn print(settings: &Settings, seen: Vec<Seen>) -> Result<(), Failure> {
    let mut table = Table::new(&["AT", "LEVEL", "EVENT", "SEEN BY"]);
    for event in &seen {
        let tone = tone(event.level);
        table.row(vec![
            event.at.as_str().into(),
            Cell::toned(event.level, tone),
            event.text.as_str().into(),
            event.nodes.join(" ").into(),
        ]);
    }
    let answer = Answer {
        envelope: &Envelope::bare("kvctl.events/v1", seen),
        heading: String::new(),
        table: table.sparing(&["SEEN BY"]),
        names: Vec::new(),
    };
    answer.print(settings)
}

/// Prints events as unaligned lines, because the width of future events is unknown.
fn print_lines(settings: &Settings, seen: &[Seen]) -> Result<(), Failure> {
    let line = |event: &Seen| match settings.format {
        Format::Json | Format::Jsonl => one_line(event),
        _ => {
            let (on, off) = match tone(event.level).sequence() {
                on if settings.stdout.color && !on.is_empty() => (on, "\x1b[0m"),
                _ => ("", ""),
            };
            let (text, nodes) = (printable(&event.text), printable(&event.nodes.join(" ")));
            Ok(format!("{}  {on}{:<8}{off}  {text}  ({nodes})\n", event.at, event.level))
        }
    };
    let lines = seen.iter().map(line).collect::<Result<String, Failure>>()?;
    output::write(lines.as_bytes())
}

fn tone(level: &str) -> Tone {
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

    fn event(seq: u64, at_ms: u64, text: &str) -> Event {
        Event { seq, at_ms, text: text.into(), level: Level::Degraded as i32 }
    }

    #[test]
    fn what_several_nodes_saw_at_about_the_same_time_is_one_event() {
        let seen = |node: &str, at_ms, text: &str| (node.to_owned(), event(1, at_ms, text));
        let all = together(vec![
            seen("n10", 2_000, "n3 down"),
            seen("n2", 1_000, "n3 down"),
            seen("n2", 2_500, "n3 up"),
            seen("n2", 3_000, "n3 down"),
            seen("n10", 60_000, "n3 down"),
        ]);
        let told: Vec<_> = all.iter().map(|it| (it.text.as_str(), it.nodes.join(" "))).collect();
        let expected =
            [("n3 down", "n2 n10"), ("n3 up", "n2"), ("n3 down", "n2"), ("n3 down", "n10")];
        assert_eq!(told, expected.map(|(text, nodes)| (text, nodes.to_owned())));
        assert_eq!(all[0].at, "1970-01-01T00:00:01.000Z", "the time must be that of the first observation");
    }

    #[test]
    fn each_event_is_told_once_though_a_node_counts_from_1_again() {
        let reply = |events: &[Event]| EventsReply {
            nodes: vec![NodeEvents {
                node: "n1".into(),
                events: events.to_vec(),
                ..Default::default()
            }],
        };
        let mut last = Last::default();
        let (first, second) = (event(8, 10, "a"), event(9, 10, "b"));
        assert_eq!(last.news(reply(std::slice::from_ref(&first))).len(), 1);
        assert_eq!(last.since_ms(), 10);
        assert_eq!(last.news(reply(&[first, second.clone()])).len(), 1);
        assert_eq!(last.news(reply(&[second, event(1, 500, "started")])).len(), 1);
        assert_eq!(last.since_ms(), 500);
    }
}
