//! `incidents`: lists the periods in which the cluster was unhealthy or requests failed, and shows the
//! timeline of one of them.

use super::recorded::{
    Coverage, EventJson, PeriodArgs, fetch_events, level_cell, level_name, merge_events,
};
use crate::command::{Properties, READ, Run};
use crate::commands::group::{CommandFuture, Dispatch, SchemaCollector, subcommands};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table};
use crate::output::{CommandResult, Envelope, Names, Schema, render_text, warn_incomplete};
use crate::time::{format_rfc3339, format_rfc3339_seconds, format_time_of_day, parse_past_time};
use clap::Args;
use kvd_history::events::{EVENTS_MAX, ObservedEvent};
use kvd_history::incidents::{self, Incidents, PAUSE_MAX_MS};
use proto::error::code_name;
use proto::event::EventCode;
use proto::v1::{
    ClusterView, Event, EventsRequest, FailureCount, GetHistoryRequest, Incident, Level, Period,
};
use schemars::JsonSchema;
use serde::Serialize;
use std::cmp::Reverse;
use std::time::Duration;

const LIST_SCHEMA: Schema = Schema::enveloped::<Vec<IncidentJson>>("kvctl.incidents/v1");
const SHOW_SCHEMA: Schema = Schema::enveloped::<Option<TimelineJson>>("kvctl.incidents.show/v1");

/// The time before an incident that its timeline covers, and the number of events that it shows from then.
const LEAD_MS: u64 = 15 * 60_000;
const LEAD_EVENTS_MAX: usize = 20;

/// The time after an incident that its timeline covers. It includes the reports of delivered hints.
const TRAIL_MS: u64 = 20_000;

/// The number of nodes above which the timeline counts the observers of an event instead of naming them.
const NAMED_NODES_MAX: usize = 4;

/// The first protocol level whose nodes record their history.
const HISTORY_LEVEL: u32 = 13;

/// List the periods in which the cluster was unhealthy or requests failed
#[derive(Debug, Args)]
#[command(after_help = "\
Problems that are at most a minute apart form one incident. Requests that were invalid or not \
permitted are not counted. A period in which no node was recording is an incident of level unknown.

Examples:
  kvctl incidents
  kvctl incidents --since 12h -o json | jq '.data[].failed_requests'")]
pub(crate) struct IncidentsCommand {
    #[command(subcommand)]
    command: Option<IncidentCommand>,
    #[command(flatten)]
    list: ListIncidentsArgs,
}

subcommands! {
    IncidentCommand {
        Show(ShowIncidentArgs),
    }
}

impl Dispatch for IncidentsCommand {
    fn properties(&self) -> Properties {
        self.command.as_ref().map_or(ListIncidentsArgs::PROPERTIES, Dispatch::properties)
    }

    fn validate(&self) -> Result<(), Failure> {
        if self.command.is_some() && self.list.period != PeriodArgs::default() {
            return Err(Failure::usage(
                "--since and --until do not apply to `kvctl incidents show`",
            )
            .advice("pass a time during the incident instead"));
        }
        self.list.period.validate()
    }

    fn start<'a>(self, settings: &'a Settings, connection: &'a Connection) -> CommandFuture<'a> {
        match self.command {
            Some(command) => command.start(settings, connection),
            None => self.list.start(settings, connection),
        }
    }

    fn collect_schemas(definition: &clap::Command, path: &str, found: &mut Vec<(String, Schema)>) {
        ListIncidentsArgs::collect_schemas(definition, path, found);
        IncidentCommand::collect_schemas(definition, path, found);
    }
}

#[derive(Debug, Args)]
struct ListIncidentsArgs {
    #[command(flatten)]
    period: PeriodArgs,
}

impl Run for ListIncidentsArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[LIST_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        reject_keyspace(settings)?;
        let (view, found, coverage) = fetch_incidents(connection).await?;
        let PeriodArgs { since, until } = self.period;
        let overlaps = |incident: &&Incident| {
            incident.to_ms >= since.unwrap_or(0) && incident.from_ms <= until.unwrap_or(u64::MAX)
        };
        let listed = Vec::from_iter(
            found
                .all
                .iter()
                .filter(overlaps)
                .map(|incident| IncidentJson::new(incident, &found.gaps)),
        );

        let mut table = Table::new(&["BEGAN", "LASTED", "LEVEL", "FAILED", "CONDITIONS"]);
        for incident in &listed {
            table.add_row(vec![
                incident.id.as_str().into(),
                Cell::from(incident.describe_duration())
                    .with_tsv_text(&format_duration(incident.duration_ms)),
                level_cell(incident.level),
                incident.describe_failures().into(),
                if incident.conditions.is_empty() {
                    "-".into()
                } else {
                    incident.conditions.join(" ").into()
                },
            ]);
        }
        let text = match listed.last() {
            None => format!("no incidents{}\n", describe_retention(&found)),
            Some(last) => {
                render_text(settings, "", &table)
                    + &suggest("timeline", &["kvctl", "incidents", "show", &last.id])
            }
        };
        let names = listed.iter().map(|incident| incident.id.clone()).collect();
        let envelope = &Envelope::from_view(LIST_SCHEMA.name, &view, listed);
        CommandResult { envelope, heading: String::new(), table, names }
            .print_as(settings, &text)?;
        coverage.check()
    }
}

/// Show the timeline of an incident
#[derive(Debug, Args)]
#[command(after_help = "\
Shows the failed requests by error code and keyspace, up to 20 events from the preceding 15 minutes, \
and the events during the incident. It shows only what the nodes recorded, and does not infer a cause.

Examples:
  kvctl incidents show
  kvctl incidents show -o json | jq '.data.failures'")]
pub(crate) struct ShowIncidentArgs {
    /// A time during the incident, such as its start in `kvctl incidents` [default: the latest incident]
    #[arg(value_name = "TIME", value_parser = parse_past_time)]
    at: Option<u64>,
}

impl Run for ShowIncidentArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SHOW_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        reject_keyspace(settings)?;
        let (view, found, mut coverage) = fetch_incidents(connection).await?;
        let timeline = match self.select(&found) {
            Ok(Some(incident)) => {
                Some(fetch_timeline(connection, incident, &found.gaps, &mut coverage).await?)
            }
            Ok(None) => None,
            // The incident may be known only to the nodes that did not respond.
            Err(not_found) => return coverage.check().and(Err(not_found)),
        };

        let table =
            build_timeline_table(timeline.as_ref().map_or(&[], |timeline| &timeline.timeline));
        let text = match &timeline {
            Some(timeline) => timeline.render(settings, &table),
            None => format!("no incidents{}\n", describe_retention(&found)),
        };
        let names: Names = timeline.iter().map(|timeline| timeline.incident.id.clone()).collect();
        let envelope = &Envelope::from_view(SHOW_SCHEMA.name, &view, timeline);
        CommandResult { envelope, heading: String::new(), table, names }
            .print_as(settings, &text)?;
        coverage.check()
    }
}

impl ShowIncidentArgs {
    fn select<'a>(&self, found: &'a Incidents) -> Result<Option<&'a Incident>, Failure> {
        let Some(at_ms) = self.at else { return Ok(found.all.last()) };
        // The start of an incident is rounded, and changes if other nodes respond.
        let distance_ms = |incident: &&Incident| incidents::distance_ms(incident, at_ms);
        let nearest = found
            .all
            .iter()
            .min_by_key(distance_ms)
            .filter(|incident| distance_ms(incident) <= PAUSE_MAX_MS);
        nearest.map(Some).ok_or_else(|| {
            let message = format!(
                "no incident is recorded within a minute of {}",
                format_rfc3339_seconds(at_ms)
            );
            Failure::new(Exit::NotFound, "INCIDENT_UNKNOWN", message + &describe_retention(found))
                .advice("kvctl incidents")
        })
    }
}

/// Fails if `--keyspace` is given, because a user would expect it to filter the result.
fn reject_keyspace(settings: &Settings) -> Result<(), Failure> {
    if !settings.has_keyspace_flag {
        return Ok(());
    }
    Err(Failure::usage("--keyspace does not apply to incidents")
        .why("an incident covers all keyspaces")
        .advice("omit --keyspace"))
}

/// Fetches all incidents. One that began before a requested period would otherwise be cut off.
async fn fetch_incidents(
    connection: &Connection,
) -> Result<(ClusterView, Incidents, Coverage), Failure> {
    let view = connection.fetch_metadata().await?;
    let request = |_| GetHistoryRequest { incidents: true, ..GetHistoryRequest::default() };
    let reply = connection.call("fetching the history", RetryPolicy::Read, request).await.map_err(
        |failure| {
            if failure.code() != "INTERNAL" || view.protocol_level >= HISTORY_LEVEL {
                return failure;
            }
            Failure::new(Exit::Refused, "UPGRADE_REQUIRED", "cannot list incidents")
                .why(format!(
                    "{} runs kvd {}, which does not record its history",
                    view.viewpoint, view.version
                ))
                .advice("upgrade the nodes, or connect to one that is upgraded")
        },
    )?;
    let mut coverage = Coverage::default();
    for node in &reply.nodes {
        coverage.add_node(&node.node, &node.error);
    }
    coverage.add_omitted(reply.nodes_omitted);
    let found = Incidents::combine(&reply);
    if reply.nodes.iter().any(|node| node.complete_since_ms > 0) {
        warn_incomplete(&format!(
            "there are too many incidents to list the older ones{}",
            describe_retention(&found)
        ));
    }
    Ok((view, found, coverage))
}

/// Formats the last line of the output, which has the command for the next step.
fn suggest(label: &str, command: &[&str]) -> String {
    format!("\n{label}: {}\n", command.join(" "))
}

fn describe_retention(found: &Incidents) -> String {
    found
        .since_ms
        .map(|since_ms| format!(" (the history starts at {})", format_rfc3339_seconds(since_ms)))
        .unwrap_or_default()
}

async fn fetch_timeline(
    connection: &Connection,
    incident: &Incident,
    gaps: &[Period],
    coverage: &mut Coverage,
) -> Result<TimelineJson, Failure> {
    let mut fetch = async |since_ms, until_ms| {
        let reply = fetch_events(
            connection,
            &EventsRequest { since_ms, until_ms, ..EventsRequest::default() },
        )
        .await?;
        coverage.add_events(&reply);
        let is_truncated = reply.nodes.iter().any(|node| node.truncated);
        Ok::<_, Failure>((merge_events(reply), is_truncated))
    };
    let (mut events, _) =
        fetch(incident.from_ms.saturating_sub(LEAD_MS), incident.from_ms.saturating_sub(1)).await?;
    let routine = [EventCode::PeerUp, EventCode::LayoutSettled].map(EventCode::name);
    events
        .retain(|seen| seen.event.total.is_none() && !routine.contains(&seen.event.code.as_str()));
    events.drain(..events.len().saturating_sub(LEAD_EVENTS_MAX));

    let (mut during, is_truncated) =
        fetch(incident.from_ms, incident.to_ms.saturating_add(TRAIL_MS)).await?;
    if is_truncated {
        warn_incomplete(&format!(
            "the timeline has only the last {EVENTS_MAX} events of each node; for earlier ones, list the events with --until"
        ));
    }
    // These are reported some seconds late, and the incident has the exact times.
    during.retain(|seen| seen.event.code != EventCode::RequestsFailed.name());
    events.extend(during);
    events.extend(
        list_milestones(incident, gaps)
            .into_iter()
            .map(|event| ObservedEvent { event, nodes: Vec::new() }),
    );
    proto::sort::by_key(&mut events, |seen| seen.event.at_ms);

    let entry = |seen: ObservedEvent| TimelineEntry {
        time_of_day: format_time_of_day(seen.event.at_ms),
        offset_ms: seen.event.at_ms as i64 - incident.from_ms as i64,
        event: EventJson { level: level_name(seen.event.level()), ..seen.into() },
    };
    Ok(TimelineJson {
        incident: IncidentJson::new(incident, gaps),
        worst_at: format_rfc3339_seconds(
            incidents::find_worst_moment(incident).next_multiple_of(1_000).min(incident.to_ms),
        ),
        timeline: events.into_iter().map(entry).collect(),
    })
}

/// Returns entries for the facts that the nodes record in samples rather than as events.
fn list_milestones(incident: &Incident, gaps: &[Period]) -> Vec<Event> {
    let milestone = |at_ms, code: EventCode, level: Level, text| Event {
        at_ms,
        code: code.name().into(),
        level: level.into(),
        text,
        ..Event::default()
    };
    let failed = |which: &str, at_ms, failures: &FailureCount| {
        let text = format!("{which} failed request: {}", code_name(failures.code()));
        milestone(at_ms, EventCode::RequestsFailed, Level::Degraded, text)
    };
    let first = incident.failures.iter().min_by_key(|failures| failures.first_ms);
    let last = incident.failures.iter().max_by_key(|failures| failures.last_ms);
    let mut milestones =
        Vec::from_iter(first.map(|failures| failed("first", failures.first_ms, failures)));
    if incidents::count_failures(incident) > 1 {
        milestones.extend(last.map(|failures| failed("last", failures.last_ms, failures)));
    }
    for gap in find_gaps(incident, gaps) {
        let text =
            format!("no node was recording for {}", format_duration(gap.to_ms - gap.from_ms));
        milestones.push(milestone(gap.from_ms, EventCode::History, Level::Unspecified, text));
    }
    milestones
}

fn find_gaps<'a>(incident: &'a Incident, gaps: &'a [Period]) -> impl Iterator<Item = &'a Period> {
    gaps.iter().filter(|gap| incidents::distance_ms(incident, gap.from_ms) == 0)
}

fn format_duration(ms: u64) -> String {
    proto::duration::format(Duration::from_millis(ms))
}

/// A period in which the cluster was unhealthy or requests failed.
#[derive(Debug, JsonSchema, Serialize)]
struct IncidentJson {
    /// The start in whole seconds, which `kvctl incidents show` accepts.
    id: String,
    began_at: String,
    /// Null if the incident is ongoing.
    ended_at: Option<String>,
    duration_ms: u64,
    /// The part of the duration in which no node was recording, so that no failures were counted.
    unrecorded_ms: u64,
    /// The cluster's worst level: `critical`, `degraded`, `unknown` if no node was recording, or `ok` if
    /// requests failed although no condition applied.
    level: &'static str,
    /// The codes of the conditions that made the cluster unhealthy.
    conditions: Vec<String>,
    failed_requests: u64,
    /// The failed requests by error code and keyspace, most frequent first.
    failures: Vec<FailuresJson>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct FailuresJson {
    code: &'static str,
    /// Null if the keyspace is unknown, or if too many keyspaces had failures.
    keyspace: Option<String>,
    requests: u64,
    first_at: String,
    last_at: String,
}

/// An incident with its events.
#[derive(Debug, JsonSchema, Serialize)]
struct TimelineJson {
    #[serde(flatten)]
    incident: IncidentJson,
    /// A time at which the cluster was at its worst level, for the option `--at` of kvtop.
    worst_at: String,
    /// Oldest first.
    timeline: Vec<TimelineEntry>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct TimelineEntry {
    /// The time since the incident began. It is negative for earlier events.
    offset_ms: i64,
    #[serde(skip)]
    time_of_day: String,
    #[serde(flatten)]
    event: EventJson,
}

impl IncidentJson {
    fn new(incident: &Incident, gaps: &[Period]) -> Self {
        let mut failures = Vec::from_iter(incident.failures.iter().map(|failures| FailuresJson {
            code: code_name(failures.code()),
            keyspace: Some(failures.keyspace.clone()).filter(|name| !name.is_empty()),
            requests: failures.count,
            first_at: format_rfc3339(failures.first_ms),
            last_at: format_rfc3339(failures.last_ms),
        }));
        proto::sort::by_key(&mut failures, |failures| Reverse(failures.requests));
        Self {
            id: format_rfc3339_seconds(incident.from_ms),
            began_at: format_rfc3339(incident.from_ms),
            ended_at: (!incident.ongoing).then(|| format_rfc3339(incident.to_ms)),
            duration_ms: incident.to_ms.saturating_sub(incident.from_ms),
            unrecorded_ms: find_gaps(incident, gaps).map(|gap| gap.to_ms - gap.from_ms).sum(),
            level: level_name(incident.level()),
            conditions: incident.conditions.clone(),
            failed_requests: incidents::count_failures(incident),
            failures,
        }
    }

    fn describe_duration(&self) -> String {
        let mut text = format_duration(self.duration_ms);
        if self.unrecorded_ms > 0 {
            text += &format!(" ({} not recorded)", format_duration(self.unrecorded_ms));
        }
        text + if self.ended_at.is_some() { "" } else { " (ongoing)" }
    }

    fn describe_failures(&self) -> String {
        let is_partial = self.unrecorded_ms > 0;
        match self.failed_requests {
            0 if is_partial => "unknown".into(),
            count if is_partial => format!("{count} or more"),
            count => count.to_string(),
        }
    }
}

impl TimelineJson {
    fn render(&self, settings: &Settings, timeline: &Table) -> String {
        let IncidentJson { id, level, failures, .. } = &self.incident;
        let (duration, failed) =
            (self.incident.describe_duration(), self.incident.describe_failures());
        let mut text = format!(
            "incident {id}: worst level {level}, lasted {duration}, failed requests: {failed}\n"
        );
        if !failures.is_empty() {
            let mut table = Table::new(&["ERROR", "KEYSPACE", "REQUESTS", "FIRST", "LAST"]);
            for failed in failures {
                let keyspace = failed.keyspace.as_deref().unwrap_or("-");
                let cells = [
                    failed.code,
                    keyspace,
                    &failed.requests.to_string(),
                    &failed.first_at,
                    &failed.last_at,
                ];
                table.add_row(cells.map(Into::into).into());
            }
            text += &render_text(settings, "\n", &table);
        }
        text + &render_text(settings, "\n", timeline)
            + &suggest("dashboard", &["kvtop", "--at", &self.worst_at])
    }
}

fn build_timeline_table(entries: &[TimelineEntry]) -> Table {
    let mut table = Table::new(&["AT", "OFFSET", "LEVEL", "SEEN BY", "EVENT"]);
    for TimelineEntry { offset_ms, time_of_day, event } in entries {
        let sign = if *offset_ms < 0 { '-' } else { '+' };
        let offset =
            format!("{sign}{}", proto::duration::format_seconds(offset_ms.unsigned_abs() / 1_000));
        table.add_row(vec![
            Cell::from(time_of_day.as_str()).with_tsv_text(&event.at),
            offset.into(),
            level_cell(event.level),
            match event.nodes.len() {
                0 => "-".into(),
                1..=NAMED_NODES_MAX => event.nodes.join(" ").into(),
                count => Cell::abbreviated(&event.nodes.join(" "), format!("{count} nodes")),
            },
            event.text.as_str().into(),
        ]);
    }
    table.with_optional_columns(&["SEEN BY"])
}
