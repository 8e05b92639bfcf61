//! The health summary: the current state, its consequences and the suggested action.

use crate::app::{App, Link};
use crate::state::{Cluster, Level, Node};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, duration, duration_short};
use crate::view::text::{put, width, wrap};
use crate::view::theme::{Theme, sign};
use proto::v1::NodeState;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

const IMPACT: &str = "  impact  ";
const WHY: &str = "  why     ";

/// A line of text with its style.
pub(crate) struct Line {
    text: String,
    style: Style,
}

/// Wraps the health summary to `room` columns. `lines` gives the maximum number of lines for the
/// headline, the impact and the next step.
pub(crate) fn lines(app: &App, theme: &Theme, room: usize, lines: [usize; 3]) -> Vec<Line> {
    let said = say(app);
    let head = format!("{} {}", sign(said.level), said.headline);
    let mut out = Vec::new();
    let mut add = |text: &str, label: &str, most: usize, style: Style| {
        let label = if room >= 50 { label } else { "" };
        let indent = " ".repeat(label.len());
        for (position, part) in
            wrap(text, room.saturating_sub(label.len()), most).into_iter().enumerate()
        {
            let lead = if position == 0 { label } else { &indent };
            out.push(Line { text: format!("{lead}{part}"), style });
        }
    };
    let bold = theme.level(said.level).patch(theme.bold());
    add(&head, "", lines[0], if said.level == Level::Ok { Style::new() } else { bold });
    add(&said.impact, said.label, lines[1], Style::new());
    add(&said.next, "  next    ", lines[2], Style::new());
    out
}

/// Draws `lines` from the top of `area` and returns the number of lines drawn.
pub(crate) fn draw(lines: &[Line], area: Rect, buf: &mut Canvas<'_>) -> u16 {
    let mut drawn = 0;
    for line in lines.iter().take(usize::from(area.height)) {
        put(buf, area, area.x, area.y + drawn, &line.text, line.style);
        drawn += 1;
    }
    drawn
}

struct Said {
    level: Level,
    headline: String,
    /// The label for the `impact` line, which shows the cause instead while disconnected.
    label: &'static str,
    impact: String,
    next: String,
}

fn say(app: &App) -> Said {
    match (app.cluster(), &app.link) {
        (None, _) => connecting(app),
        (Some(cluster), Link::Lost { endpoint, why }) => lost(app, cluster, endpoint, why),
        (Some(cluster), _) => seen(cluster),
    }
}

fn seen(cluster: &Cluster) -> Said {
    let verdict = cluster.view.verdict.clone().unwrap_or_default();
    let level = cluster.level();
    let headline = format!("{}  {}", word(level), or_unknown(&verdict.headline));
    Said { level, headline, label: IMPACT, impact: verdict.impact, next: verdict.next }
}

/// Returns the summary for a lost connection, in which the last known health is marked as outdated.
fn lost(app: &App, cluster: &Cluster, endpoint: &str, why: &str) -> Said {
    let was = cluster.view.verdict.clone().unwrap_or_default();
    let age = duration(app.age().unwrap_or(0));
    Said {
        level: Level::Unknown,
        headline: format!(
            "UNKNOWN  no data for {age}; last status {}, {}",
            word(cluster.level()),
            or_unknown(&was.headline)
        ),
        label: WHY,
        impact: format!("lost connection to {}: {why}", app.name_of(endpoint)),
        next: "kvtop keeps retrying all known nodes".into(),
    }
}

fn connecting(app: &App) -> Said {
    let at = |endpoint: &str| format!("connecting to {endpoint}");
    let headline = match (&app.attempt, &app.failure) {
        (Some(attempt), _) => {
            format!("{} ({} of {})", at(&attempt.endpoint), attempt.position, attempt.total)
        }
        (None, Some((endpoint, _))) => format!("{}, retrying", at(endpoint)),
        (None, None) => "connecting".into(),
    };
    let (impact, next) = match &app.failure {
        Some((endpoint, why)) => {
            (format!("{endpoint}: {why}"), "kvtop --endpoint HOST:PORT".into())
        }
        None => (String::new(), String::new()),
    };
    Said { level: Level::Unknown, headline, label: WHY, impact, next }
}

/// Returns the name of a cluster health level.
pub fn word(level: Level) -> &'static str {
    match level {
        Level::Ok => "OK",
        Level::Unknown => "UNKNOWN",
        Level::Warn => "DEGRADED",
        Level::Critical => "CRITICAL",
    }
}

fn or_unknown(text: &str) -> &str {
    if text.is_empty() { UNKNOWN } else { text }
}

/// Returns the health symbol and the first problem, such as `▲ n7 3m`, within `room` columns.
pub(crate) fn glance(app: &App, room: usize) -> (Level, String) {
    let (level, forms) = glance_forms(app);
    let forms = forms.into_iter().map(|form| format!("{} {form}", sign(level)));
    let fits = forms.into_iter().find(|form| width(form) <= room);
    (level, fits.unwrap_or_else(|| sign(level).to_owned()))
}

fn glance_forms(app: &App) -> (Level, Vec<String>) {
    let Some(cluster) = app.cluster() else {
        return (Level::Unknown, vec!["connecting".into(), "connect".into()]);
    };
    if app.stale() {
        let age = app.age().unwrap_or(0);
        let short = duration_short(age);
        return (
            Level::Unknown,
            vec![format!("STALE {}", duration(age)), format!("STALE {short}"), short],
        );
    }
    let level = cluster.level();
    let not_up: Vec<&Node> =
        cluster.nodes.iter().filter(|node| node.state() != NodeState::Up).collect();
    let now = cluster.viewpoint_now(app.shown_now());
    let forms = match not_up[..] {
        [] => vec![format!("{}  {} up", word(level), cluster.up()), format!("{} up", cluster.up())],
        [node] => {
            let (name, age) = (&node.seen.name, now.saturating_sub(node.seen.since_ms));
            let long = match node.state() {
                NodeState::Down => format!("{name} down {}", duration(age)),
                NodeState::Suspect => format!("{name} suspect"),
                _ => format!("{name} unknown"),
            };
            vec![long, format!("{name} {}", duration_short(age)), name.clone(), "1 down".into()]
        }
        _ => vec![
            format!("{} of {} down", not_up.len(), cluster.nodes.len()),
            format!("{} down", not_up.len()),
        ],
    };
    (level, forms)
}
