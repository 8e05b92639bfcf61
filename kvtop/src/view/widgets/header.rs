//! The header line: cluster name, connected node and age of the data.

use crate::app::{App, ConnectionState, Permissions};
use crate::state::{Cluster, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::{clock, duration};
use crate::view::text::{put, width};
use crate::view::theme::{Theme, symbol};
use ratatui_core::layout::Rect;
use ratatui_core::style::{Modifier, Style};

/// A segment of the header line. If the line is too long, the segments with the highest `rank` are
/// dropped first.
struct Segment {
    text: String,
    rank: u8,
    style: Style,
}

/// Draws the header into the first line of `area`.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let (mut left, mut right) =
        (left_segments(app, theme), right_segments(app, theme, usize::from(area.width)));
    let room = usize::from(area.width);
    while total_width(&left, &right) > room && drop_lowest_priority(&mut left, &mut right) {}
    let mut x = area.x;
    for piece in &left {
        x = put(buf, area, x, area.y, &piece.text, piece.style) + 2;
    }
    let mut x = area.right().saturating_sub(length(&right) as u16).max(area.x);
    for piece in &right {
        x = put(buf, area, x, area.y, &piece.text, piece.style) + 2;
    }
}

fn left_segments(app: &App, theme: &Theme) -> Vec<Segment> {
    let plain = Style::new();
    let mut pieces = vec![Segment { text: "kvtop".into(), rank: 6, style: theme.bold() }];
    let Some(cluster) = app.cluster() else {
        return pieces;
    };
    let name = if cluster.view.name.is_empty() { "(no cluster)" } else { &cluster.view.name };
    let nodes = match cluster.nodes.len() {
        1 => "1 node".to_owned(),
        n => format!("{n} nodes"),
    };
    let (ring, agreed) = ring(cluster);
    pieces.push(Segment { text: name.to_owned(), rank: 1, style: theme.bold() });
    pieces.push(Segment { text: nodes, rank: 4, style: plain });
    pieces.push(Segment { text: ring, rank: 3, style: theme.severity_style(agreed) });
    if !cluster.view.viewpoint.is_empty() {
        pieces.push(Segment {
            text: format!("via {}", cluster.view.viewpoint),
            rank: 5,
            style: plain,
        });
    }
    pieces
}

fn ring(cluster: &Cluster) -> (String, Severity) {
    let Some(layout) = &cluster.view.layout else {
        return ("ring ?".into(), Severity::Unknown);
    };
    let (agreed, up) = (cluster.view.layout_agreed as usize, cluster.up_count());
    let level = if agreed < up { Severity::Warn } else { Severity::Ok };
    let mark = if level == Severity::Ok { String::new() } else { format!(" {}", symbol(level)) };
    (format!("ring {} agreed {agreed}/{up}{mark}", layout.depth), level)
}

fn right_segments(app: &App, theme: &Theme, room: usize) -> Vec<Segment> {
    let style = Style::new();
    let (text, highlighted) = status(app, room);
    // While paused, the clock shows the time of the frozen display.
    let shown = app.paused_since().unwrap_or(app.now);
    let state = if highlighted { theme.reversed().add_modifier(Modifier::BOLD) } else { style };
    let rights = match &app.permissions {
        Permissions::Admin { .. } => {
            Segment { text: "ADMIN".into(), rank: 2, style: theme.reversed() }
        }
        _ => Segment { text: "RO".into(), rank: 8, style: theme.dim() },
    };
    vec![
        rights,
        Segment { text, rank: 0, style: state },
        Segment { text: format!("{}Z", clock(shown)), rank: 7, style },
    ]
}

/// Formats the connection status (LIVE, PAUSED, STALE or connecting) in the longest form that fits
/// in `max_width` columns. Also returns whether the status should be highlighted.
fn status(app: &App, room: usize) -> (String, bool) {
    let age = duration(app.age().unwrap_or(0));
    let trying = |brief: bool| match &app.attempt {
        Some(attempt) if brief => format!(", trying {}", app.name_of(&attempt.endpoint)),
        Some(attempt) => format!(
            ", trying {} ({} of {})",
            app.name_of(&attempt.endpoint),
            attempt.position,
            attempt.total
        ),
        None => ", waiting to retry".into(),
    };
    match &app.connection {
        ConnectionState::Live => match app.paused_since() {
            Some(since) => (format!("PAUSED {}", duration(app.now.saturating_sub(since))), true),
            None => (format!("LIVE {age}"), false),
        },
        ConnectionState::Connecting => {
            let waited = duration(app.now.saturating_sub(app.started_at));
            longest_fitting(
                [format!("connecting {waited}{}", trying(false)), format!("connecting {waited}")],
                room,
                false,
            )
        }
        ConnectionState::Lost { endpoint, .. } => {
            let name = app.name_of(endpoint);
            let forms = [
                format!("STALE {age}, {name} unreachable{}", trying(false)),
                format!("STALE {age}{}", trying(false)),
                format!("STALE {age}{}", trying(true)),
                format!("STALE {age}"),
            ];
            longest_fitting(forms, room, true)
        }
    }
}

fn longest_fitting<const N: usize>(
    forms: [String; N],
    room: usize,
    highlighted: bool,
) -> (String, bool) {
    let shortest = forms[N - 1].clone();
    let fits = forms.into_iter().find(|form| width(form) + 8 <= room);
    (fits.unwrap_or(shortest), highlighted)
}

fn length(pieces: &[Segment]) -> usize {
    let gaps = 2 * pieces.len().saturating_sub(1);
    pieces.iter().map(|piece| width(&piece.text)).sum::<usize>() + gaps
}

fn total_width(left: &[Segment], right: &[Segment]) -> usize {
    let gap = if left.is_empty() || right.is_empty() { 0 } else { 2 };
    length(left) + gap + length(right)
}

/// Removes the segments with the lowest priority from both sides of the header. Returns false if
/// there were no segments to remove.
fn drop_lowest_priority(left: &mut Vec<Segment>, right: &mut Vec<Segment>) -> bool {
    let Some(worst) = left.iter().chain(right.iter()).map(|piece| piece.rank).max() else {
        return false;
    };
    left.retain(|piece| piece.rank != worst);
    right.retain(|piece| piece.rank != worst);
    true
}
