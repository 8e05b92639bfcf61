//! The health summary widget, which shows the cluster's current state, the impact of any problems
//! and a suggested action.

use crate::app::{App, ConnectionState};
use crate::state::{Cluster, Node, Severity};
use crate::view::NO_CLUSTER_ADVICE;
use crate::view::number::{UNKNOWN, format_millis, format_millis_short};
use crate::view::text::{width, wrap};
use crate::view::theme::{Hue, Theme, severity_symbol};
use proto::v1::NodeState;
use ratatui::style::Style;
use ratatui::text::{Line, Span};

const IMPACT: &str = "impact";
const WHY: &str = "why";

/// Builds the lines of the health summary, wrapped to `max_width` columns. `lines` gives the
/// maximum line count for each of its three parts: the headline, the impact and the suggested next
/// step.
pub(crate) fn build_lines(
    app: &App,
    theme: &Theme,
    max_width: usize,
    [headline_lines, impact_lines, next_lines]: [usize; 3],
) -> Vec<Line<'static>> {
    let mut health = build_health_text(app);
    let badge = format!(" {} {} ", severity_symbol(health.severity), health_name(health.severity));
    let badge_style = match health.severity {
        Severity::Unknown => theme.reversed().patch(theme.bold()),
        known => theme.badge(Hue::for_severity(known, Hue::Green)),
    };

    // A short impact shares the line of the headline, which leaves more space for the panes.
    let joined = format!("{}: {}", health.headline, health.impact);
    if health.label == IMPACT
        && !health.impact.is_empty()
        && width(&badge) + width(&joined) < max_width
    {
        (health.headline, health.impact) = (joined, String::new());
    }

    let mut out = Vec::new();
    let mut add = |label: &str, label_style: Style, text: &str, style: Style, most: usize| {
        let indent = if label.is_empty() { 0 } else { width(label) + 1 };
        for (index, text) in
            wrap(text, max_width.saturating_sub(indent), most).into_iter().enumerate()
        {
            let label = Span::styled(
                if index == 0 { label.to_owned() } else { String::new() },
                label_style,
            );
            let gap = Span::raw(" ".repeat(indent - label.width()));
            out.push(label + gap + Span::styled(text, style));
        }
    };
    let label = |name: &str| match max_width {
        ..50 => String::new(),
        _ => format!("{name:>0$} ", width(&badge).max(IMPACT.len() + 2) - 1),
    };
    add(&badge, badge_style, &health.headline, theme.bold(), headline_lines);
    add(&label(health.label), theme.dim(), &health.impact, Style::new(), impact_lines);
    add(&label("next"), theme.dim(), &health.next, Style::new(), next_lines);
    out
}

struct HealthText {
    severity: Severity,
    headline: String,
    /// The label of the health summary's second line. The label is `impact` while kvtop is
    /// connected. While kvtop is disconnected, the label is `why` and the line explains the
    /// connection failure.
    label: &'static str,
    impact: String,
    next: String,
}

fn build_health_text(app: &App) -> HealthText {
    if let Some(reason) = &app.denial {
        return HealthText {
            severity: Severity::Unknown,
            headline: "access denied".into(),
            label: WHY,
            impact: reason.clone(),
            next: "replace the token or the client certificate".into(),
        };
    }
    match (app.cluster(), &app.connection) {
        (None, _) => build_connecting_text(app),
        (Some(cluster), ConnectionState::Lost { endpoint, reason: why }) => {
            build_disconnected_text(app, cluster, endpoint, why)
        }
        (Some(cluster), _) => build_connected_text(cluster),
    }
}

fn build_connected_text(cluster: &Cluster) -> HealthText {
    let verdict = cluster.view.verdict.clone().unwrap_or_default();
    let level = cluster.severity();
    let headline = text_or_unknown(&verdict.headline).to_owned();
    HealthText {
        severity: level,
        headline,
        label: IMPACT,
        impact: verdict.impact,
        next: verdict.next,
    }
}

/// Builds the health summary to show after the connection is lost. The summary includes the last
/// known health status and marks it as outdated.
fn build_disconnected_text(
    app: &App,
    cluster: &Cluster,
    endpoint: &str,
    reason: &str,
) -> HealthText {
    let was = cluster.view.verdict.clone().unwrap_or_default();
    let age = format_millis(app.last_sample_age().unwrap_or(0));
    HealthText {
        severity: Severity::Unknown,
        headline: format!(
            "no data for {age}; last status {}, {}",
            health_name(cluster.severity()),
            text_or_unknown(&was.headline)
        ),
        label: WHY,
        impact: format!("lost connection to {}: {reason}", app.endpoint_display_name(endpoint)),
        next: "kvtop keeps retrying all known nodes".into(),
    }
}

fn build_connecting_text(app: &App) -> HealthText {
    let at = |endpoint: &str| format!("connecting to {endpoint}");
    let headline = match (&app.attempt, &app.failure) {
        (Some(attempt), _) => {
            format!("{} ({} of {})", at(&attempt.endpoint), attempt.position, attempt.total)
        }
        (None, Some((endpoint, _))) => format!("{}, retrying", at(endpoint)),
        (None, None) => "connecting".into(),
    };
    let (impact, next) = match &app.failure {
        Some((endpoint, reason)) => (format!("{endpoint}: {reason}"), NO_CLUSTER_ADVICE.into()),
        None => (String::new(), String::new()),
    };
    HealthText { severity: Severity::Unknown, headline, label: WHY, impact, next }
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
