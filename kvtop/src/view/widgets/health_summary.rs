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

/// A line and how it looks.
pub(crate) struct Line {
    text: String,
    style: Style,
}

/// The verdict as lines of `room` columns: headline in at most `lines[0]`, impact in `lines[1]`,
/// next step in `lines[2]`.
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

/// Draws `lines` from the top of `area`; returns how many it drew.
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
    /// What stands before `impact`: it is not always one.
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

/// The last verdict is of the past: now nobody tells.
fn lost(app: &App, cluster: &Cluster, endpoint: &str, why: &str) -> Said {
    let was = cluster.view.verdict.clone().unwrap_or_default();
    let age = duration(app.age().unwrap_or(0));
    Said {
        level: Level::Unknown,
        headline: format!(
            "UNKNOWN  nothing heard for {age}; was {}, {}",
            word(cluster.level()),
            or_unknown(&was.headline)
        ),
        label: WHY,
        impact: format!("{} gave no more samples: {why}", app.name_of(endpoint)),
        next: "kvtop goes on trying every node it knows".into(),
    }
}

fn connecting(app: &App) -> Said {
    let at = |endpoint: &str| format!("connecting to {endpoint}");
    let headline = match (&app.attempt, &app.failure) {
        (Some(attempt), _) => {
            format!("{} ({} of {})", at(&attempt.endpoint), attempt.position, attempt.total)
        }
        (None, Some((endpoint, _))) => format!("{}, trying again", at(endpoint)),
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

/// The level as a word.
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

/// `▲ n7 3m`: the sign of the verdict and the first problem, in `room` columns.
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
                _ => format!("{name} not heard"),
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
