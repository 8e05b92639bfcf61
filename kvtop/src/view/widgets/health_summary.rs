//! The health summary widget, which shows the cluster's level, its conditions and a suggested
//! action.

use crate::app::{App, ConnectionState};
use crate::state::{Cluster, Node, Severity};
use crate::view::NO_CLUSTER_ADVICE;
use crate::view::number::{UNKNOWN, format_millis, format_millis_short};
use crate::view::text::{truncate_to_width, width, wrap};
use crate::view::theme::{Hue, Theme, severity_symbol};
use kvd_conditions::{format_condition, format_remedy};
use proto::v1::{Condition, NodeState};
use ratatui::style::Style;
use ratatui::text::{Line, Span};

/// The width from which lines have labels, and conditions have their codes.
const LABELS_WIDTH_MIN: usize = 50;

/// Builds the lines of the health summary, at most `max_width` columns wide. The array gives the
/// maximum line count for each of its three parts: the headline, the details and the next step. The
/// details are the conditions, or the reason why kvtop is not connected.
pub(crate) fn build_lines(
    app: &App,
    theme: &Theme,
    max_width: usize,
    [headline_lines, detail_lines, next_lines]: [usize; 3],
) -> Vec<Line<'static>> {
    let health = build_health_text(app, detail_lines);
    let badge = format!(" {} {} ", severity_symbol(health.severity), health_name(health.severity));
    let badge_style = match health.severity {
        Severity::Unknown => theme.reversed().patch(theme.bold()),
        known => theme.badge(Hue::for_severity(known, Hue::Green)),
    };
    let label = |name: &str| match max_width {
        ..LABELS_WIDTH_MIN => Span::raw(""),
        _ => Span::styled(format!("{name:>0$} ", width(&badge).max(8) - 1), theme.dim()),
    };
    let paragraph = |label: Span<'static>, text: &str, style: Style, lines_max: usize| {
        let indent = if label.width() == 0 { 0 } else { label.width() + 1 };
        let lines = wrap(text, max_width.saturating_sub(indent), lines_max).into_iter();
        let labels = std::iter::once(label).chain(std::iter::repeat(Span::raw("")));
        lines.zip(labels).map(move |(text, label)| {
            let gap = Span::raw(" ".repeat(indent - label.width()));
            label + gap + Span::styled(text, style)
        })
    };

    let badge = Span::styled(badge.clone(), badge_style);
    let mut lines =
        Vec::from_iter(paragraph(badge, &health.headline, theme.bold(), headline_lines));
    lines.extend(paragraph(label("why"), &health.why, Style::new(), detail_lines));
    lines.extend(build_condition_lines(health.conditions, theme, max_width, detail_lines));
    lines.extend(paragraph(label("next"), &health.next, Style::new(), next_lines));
    lines
}

/// Builds one line for each condition. If they do not all fit, the last line has the remaining codes.
fn build_condition_lines(
    conditions: &[Condition],
    theme: &Theme,
    max_width: usize,
    lines_max: usize,
) -> Vec<Line<'static>> {
    let fitting =
        if conditions.len() > lines_max { lines_max.saturating_sub(1) } else { conditions.len() };
    let (shown, omitted) = conditions.split_at(fitting);
    let code_width = shown.iter().map(|condition| width(&condition.code)).max().unwrap_or(0);
    let build_line = |condition: &Condition| {
        let (symbol, style) = match Severity::from_proto(condition.level()) {
            Severity::Ok => ("-", theme.dim()),
            severity => (severity_symbol(severity), theme.severity_style(severity)),
        };
        let label = match max_width {
            ..LABELS_WIDTH_MIN => format!("{symbol} "),
            _ => format!(" {symbol} {:code_width$}  ", condition.code),
        };
        let text = truncate_to_width(
            &format_condition(condition),
            max_width.saturating_sub(width(&label)),
        );
        Span::styled(label, style) + Span::raw(text)
    };
    let mut lines = Vec::from_iter(shown.iter().map(build_line));
    if !omitted.is_empty() && lines_max > 0 {
        let codes = Vec::from_iter(omitted.iter().map(|condition| condition.code.as_str()));
        let text = format!(" + {} more: {}", omitted.len(), codes.join(" "));
        lines.push(Line::styled(truncate_to_width(&text, max_width), theme.dim()));
    }
    lines
}

struct HealthText<'a> {
    severity: Severity,
    headline: String,
    conditions: &'a [Condition],
    /// The reason why kvtop is not connected.
    why: String,
    next: String,
}

fn build_health_text(app: &App, detail_lines: usize) -> HealthText<'_> {
    if let Some(reason) = &app.denial {
        return HealthText {
            severity: Severity::Unknown,
            headline: "access denied".into(),
            conditions: &[],
            why: reason.clone(),
            next: "replace the token or the client certificate".into(),
        };
    }
    match (app.cluster(), &app.connection) {
        (None, _) => build_connecting_text(app),
        (Some(cluster), ConnectionState::Lost { endpoint, reason: why }) => {
            build_disconnected_text(app, cluster, endpoint, why)
        }
        (Some(cluster), _) => build_connected_text(cluster, detail_lines),
    }
}

fn build_connected_text(cluster: &Cluster, detail_lines: usize) -> HealthText<'_> {
    let health = cluster.view.health.as_ref();
    let conditions = health.map_or(&[][..], |health| &health.conditions);
    // Without lines for the conditions, the headline must name them.
    let headline = match &cluster.view.verdict {
        Some(verdict) if detail_lines == 0 && cluster.severity() > Severity::Ok => {
            &verdict.headline
        }
        _ => health.map_or("", |health| &health.summary),
    };
    let next = health.and_then(|health| health.next.as_ref());
    HealthText {
        severity: cluster.severity(),
        headline: text_or_unknown(headline).to_owned(),
        conditions,
        why: String::new(),
        next: next.map(|remedy| format_remedy(&remedy.text, &remedy.command)).unwrap_or_default(),
    }
}

/// Builds the health summary to show after the connection is lost. The summary includes the last
/// known health status and marks it as outdated.
fn build_disconnected_text(
    app: &App,
    cluster: &Cluster,
    endpoint: &str,
    reason: &str,
) -> HealthText<'static> {
    let was = cluster.view.verdict.clone().unwrap_or_default();
    let age = format_millis(app.last_sample_age().unwrap_or(0));
    HealthText {
        severity: Severity::Unknown,
        headline: format!(
            "no data for {age}; last status {}, {}",
            health_name(cluster.severity()),
            text_or_unknown(&was.headline)
        ),
        conditions: &[],
        why: format!("lost connection to {}: {reason}", app.endpoint_display_name(endpoint)),
        next: "kvtop keeps retrying all known nodes".into(),
    }
}

fn build_connecting_text(app: &App) -> HealthText<'static> {
    let at = |endpoint: &str| format!("connecting to {endpoint}");
    let headline = match (&app.attempt, &app.failure) {
        (Some(attempt), _) => {
            format!("{} ({} of {})", at(&attempt.endpoint), attempt.position, attempt.total)
        }
        (None, Some((endpoint, _))) => format!("{}, retrying", at(endpoint)),
        (None, None) => "connecting".into(),
    };
    let (why, next) = match &app.failure {
        Some((endpoint, reason)) => (format!("{endpoint}: {reason}"), NO_CLUSTER_ADVICE.into()),
        None => (String::new(), String::new()),
    };
    HealthText { severity: Severity::Unknown, headline, conditions: &[], why, next }
}

/// Returns the name of a cluster health level.
pub fn health_name(level: Severity) -> &'static str {
    match level {
        Severity::Ok => "OK",
        Severity::Unknown => "UNKNOWN",
        Severity::Warn => "DEGRADED",
        Severity::Critical => "CRITICAL",
    }
}

fn text_or_unknown(text: &str) -> &str {
    if text.is_empty() { UNKNOWN } else { text }
}

/// Formats a minimal health summary that fits in `max_width` columns. It consists of the health
/// symbol and the main problem, such as `▲ n7 3m`.
pub(crate) fn format_short_summary(app: &App, max_width: usize) -> (Severity, String) {
    let (level, forms) = build_short_summary_candidates(app);
    let forms = forms.into_iter().map(|form| format!("{} {form}", severity_symbol(level)));
    let fits = forms.into_iter().find(|form| width(form) <= max_width);
    (level, fits.unwrap_or_else(|| severity_symbol(level).to_owned()))
}

fn build_short_summary_candidates(app: &App) -> (Severity, Vec<String>) {
    let Some(cluster) = app.cluster() else {
        return (Severity::Unknown, vec!["connecting".into(), "connect".into()]);
    };
    if app.is_stale() {
        let age = app.last_sample_age().unwrap_or(0);
        let short = format_millis_short(age);
        return (
            Severity::Unknown,
            vec![format!("STALE {}", format_millis(age)), format!("STALE {short}"), short],
        );
    }
    if cluster.is_unrecorded() {
        return (Severity::Unknown, vec!["not recorded".into(), UNKNOWN.into()]);
    }
    let level = cluster.severity();
    let not_up: Vec<&Node> =
        cluster.nodes.iter().filter(|node| node.state() != NodeState::Up).collect();
    let now = cluster.connected_node_time(app.displayed_time());
    let down = cluster.node_count().saturating_sub(cluster.up_count());
    let forms = match not_up[..] {
        _ if down == 0 => vec![
            format!("{}  {} up", health_name(level), cluster.up_count()),
            format!("{} up", cluster.up_count()),
        ],
        [node] if down == 1 => {
            let (name, age) = (&node.view.name, now.saturating_sub(node.view.since_ms));
            let long = match node.state() {
                NodeState::Down => format!("{name} down {}", format_millis(age)),
                NodeState::Suspect => format!("{name} suspect"),
                _ => format!("{name} unknown"),
            };
            vec![
                long,
                format!("{name} {}", format_millis_short(age)),
                name.clone(),
                "1 down".into(),
            ]
        }
        _ => vec![format!("{down} of {} down", cluster.node_count()), format!("{down} down")],
    };
    (level, forms)
}
