//! Formats the cluster's health conditions as text and as JSON.

use super::node_json::{format_optional_time, none_if_empty};
use crate::advice::{add_current_flags, add_current_flags_to_command};
use crate::config::Settings;
use crate::output::table::Tone;
use crate::printable::escape_control_chars;
use kvd_conditions::{
    action_name, format_condition, format_remedy, level_name, stop_effect_name, subject_kind_name,
};
use proto::v1::{
    ClusterView, Condition, Level, NodeSafety, NodeView, Remedy, RemedyAction, StopEffect,
};
use schemars::JsonSchema;
use serde::Serialize;

/// An active condition. `kvctl help CODE` explains its kind.
#[derive(Debug, JsonSchema, Serialize)]
pub(super) struct ConditionJson {
    /// A stable code, such as `NODE_DOWN`.
    code: String,
    /// `critical`, `degraded`, `unknown` or `notice`.
    level: &'static str,
    /// `node`, `keyspace`, `region` or `cluster`.
    subject_kind: &'static str,
    /// The names of the first 100 subjects.
    subjects: Vec<String>,
    subject_count: u32,
    /// The time at which the condition began, or null if it is unknown.
    since: Option<String>,
    summary: String,
    /// The effect on requests and data, or null if `summary` states it.
    impact: Option<String>,
    /// `none`, `weakens_quorums`, `counts_as_stopped` or `keep_running`.
    stop_effect: &'static str,
    remedy: Option<RemedyJson>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct RemedyJson {
    /// The kind of step, such as `inspect`, `undrain` or `remove_dead`.
    action: String,
    /// The nodes or the region that the step changes.
    targets: Vec<String>,
    text: Option<String>,
    /// A shell command, which may contain placeholders in upper case.
    command: Option<String>,
}

impl ConditionJson {
    pub(super) fn from_proto(condition: &Condition) -> Self {
        Self {
            code: condition.code.clone(),
            level: level_name(condition.level()),
            subject_kind: subject_kind_name(condition.subject_kind()),
            subjects: condition.subjects.clone(),
            subject_count: condition.subject_count,
            since: format_optional_time(condition.since_ms),
            summary: condition.summary.clone(),
            impact: none_if_empty(&condition.impact),
            stop_effect: stop_effect_name(condition.stop_effect()),
            remedy: condition.remedy.as_ref().map(|remedy| RemedyJson {
                action: action_name(remedy.action()),
                targets: remedy.targets.clone(),
                text: none_if_empty(&remedy.text),
                command: none_if_empty(&add_current_flags_to_command(&remedy.command)),
            }),
        }
    }
}

/// Returns the active conditions, worst first.
pub(crate) fn list(view: &ClusterView) -> &[Condition] {
    view.health.as_ref().map_or(&[], |health| &health.conditions)
}

/// Returns whether one of the node's conditions has the given effect on stopping nodes.
pub(crate) fn has_stop_effect(view: &ClusterView, node: &NodeView, effect: StopEffect) -> bool {
    list(view).iter().any(|it| it.stop_effect() == effect && node.conditions.contains(&it.code))
}

/// Describes the condition that makes a stop unsafe regardless of the quorums, if there is one.
pub(crate) fn describe_blocker(view: &ClusterView, safety: &NodeSafety) -> Option<String> {
    let code = none_if_empty(&safety.blocked_by)?;
    Some(match list(view).iter().find(|condition| condition.code == code) {
        Some(condition) => format!("{code}: {}", format_condition(condition)),
        None => format!("blocked by {code}"),
    })
}

/// Formats the remedy to apply first, or returns an empty string if there is none.
pub(super) fn format_next_step(view: &ClusterView) -> String {
    let next = view.health.as_ref().and_then(|health| health.next.as_ref());
    next.map(format_step).unwrap_or_default()
}

fn format_step(remedy: &Remedy) -> String {
    match remedy.action() {
        // The advice of a 0.11.0 node has no separate command.
        RemedyAction::Unspecified if remedy.command.is_empty() => add_current_flags(&remedy.text),
        _ => format_remedy(&remedy.text, &add_current_flags_to_command(&remedy.command)),
    }
}

/// Formats the cluster's level and summary, one line for each condition, and the next step.
pub(super) fn format_health(settings: &Settings, view: &ClusterView) -> String {
    let paint = |level: Level, text: &str| {
        let (_, symbol, ascii, tone) = level_style(level);
        let symbol = if settings.ascii { ascii } else { symbol };
        tone.style(settings.stdout.color).apply_to(format!("{symbol} {text}"))
    };
    let level = view.verdict.as_ref().map_or(Level::Unspecified, |verdict| verdict.level());
    let summary = escape_control_chars(view.health.as_ref().map_or("", |health| &health.summary));
    let mut text = format!("{}  {summary}\n", paint(level, &level_style(level).0.to_uppercase()));

    let width = list(view).iter().map(|condition| condition.code.len()).max().unwrap_or(0);
    for condition in list(view) {
        let code = format!("{:width$}", escape_control_chars(&condition.code));
        let label = match condition.level() {
            Level::Ok => format!("- {code}"),
            level => paint(level, &code).to_string(),
        };
        text += &format!("  {label}  {}\n", escape_control_chars(&format_condition(condition)));
    }

    let next = format_next_step(view);
    if !next.is_empty() {
        text += &format!("  next  {}\n", escape_control_chars(&next));
    }
    text
}

/// Returns the name, Unicode symbol, ASCII symbol and colour tone for the cluster's level.
pub(super) fn level_style(level: Level) -> (&'static str, &'static str, &'static str, Tone) {
    match level {
        Level::Ok => ("ok", "●", "*", Tone::Plain),
        Level::Degraded => ("degraded", "▲", "!", Tone::Warning),
        Level::Critical => ("critical", "✖", "X", Tone::Alarm),
        Level::Unspecified => ("unknown", "?", "?", Tone::Warning),
    }
}
