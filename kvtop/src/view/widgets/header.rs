//! The header line, which shows the cluster name, the connected node and the age of the displayed
//! data.

use crate::app::{App, ConnectionState, Permissions};
use crate::event::ReplayEnd;
use crate::state::{Cluster, Severity};
use crate::view::number::{clock, format_millis};
use crate::view::text::width;
use crate::view::theme::{Hue, Theme, severity_symbol};
use kvd_history::time::format_rfc3339_seconds;
use proto::v1::NodeState;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Style;
use ratatui::text::{Line, Span};
use ratatui::widgets::Widget;

/// A segment of the header line. If the line is too long, the segments with the highest `rank` are
/// dropped first.
struct Segment {
    text: String,
    rank: u8,
    style: Style,
}

/// The header line, which drops its least important segments if it is too narrow.
pub(super) struct Header<'a> {
    pub(super) app: &'a App,
    pub(super) theme: &'a Theme,
}

impl Widget for Header<'_> {
    fn render(self, area: Rect, buf: &mut Buffer) {
        let Self { app, theme } = self;
        let mut left = build_left_segments(app, theme);
        let mut right = build_right_segments(app, theme, area.width.into());
        let [text, _margin] = Layout::horizontal([Fill(1), Length(1)]).areas(area);
        while total_width(&left, &right) > usize::from(text.width)
            && drop_lowest_priority(&mut left, &mut right)
        {}
        if theme.has_shades() {
            buf.set_style(area, theme.bar());
        }
        join_segments(&left).render(text, buf);
        join_segments(&right).right_aligned().render(text, buf);
    }
}

fn build_left_segments(app: &App, theme: &Theme) -> Vec<Segment> {
    let plain = theme.dim();
    let logo = Segment { text: " kvtop ".into(), rank: 6, style: theme.badge(Hue::Blue) };
    let mut segments = vec![logo];
    let Some(cluster) = app.cluster() else {
        return segments;
    };
    let name = if cluster.view.name.is_empty() { "(no cluster)" } else { &cluster.view.name };
    let nodes = match cluster.node_count() {
        1 => "1 node".to_owned(),
        n => format!("{n} nodes"),
    };
    let (ring, agreed) = format_layout_agreement(cluster);
    segments.push(Segment { text: name.to_owned(), rank: 1, style: theme.bold() });
    if cluster.is_unrecorded() {
        return segments;
    }
    segments.push(Segment { text: nodes, rank: 4, style: plain });
    let style = if agreed > Severity::Unknown { theme.severity_style(agreed) } else { plain };
    segments.push(Segment { text: ring, rank: 3, style });
    if !cluster.view.viewpoint.is_empty() {
        segments.push(Segment {
            text: format!("via {}", cluster.view.viewpoint),
            rank: 5,
            style: plain,
        });
    }
    if let Some(missing) = app.missing_history() {
        segments.push(Segment { text: missing.into(), rank: 3, style: plain });
    }
    segments
}

fn format_layout_agreement(cluster: &Cluster) -> (String, Severity) {
    let Some(layout) = &cluster.view.layout else {
        return ("layout ?".into(), Severity::Unknown);
    };
    if cluster.view.sparse {
        // The layouts of the nodes outside the page are unknown.
        let (depth, mark) = (layout.depth, severity_symbol(Severity::Warn));
        let differing = cluster.nodes.iter().filter(|node| node.ring_differs);
        return match differing.filter(|node| node.state() == NodeState::Up).count() {
            0 => (format!("layout {depth}"), Severity::Ok),
            nodes => (format!("layout {depth} differs on {nodes}+ {mark}"), Severity::Warn),
        };
    }
    let (agreed, up) = (cluster.view.layout_agreed as usize, cluster.up_count());
    if agreed >= up {
        return (format!("layout {}", layout.depth), Severity::Ok);
    }
    let mark = severity_symbol(Severity::Warn);
    (format!("layout {} on {agreed} of {up} nodes {mark}", layout.depth), Severity::Warn)
}

fn build_right_segments(app: &App, theme: &Theme, max_width: usize) -> Vec<Segment> {
    let (text, highlighted) = format_connection_status(app, max_width);
    // While paused, the clock shows the time of the frozen display.
    let shown = if app.replay_end.is_some() {
        app.displayed_time()
    } else {
        app.paused_since().unwrap_or(app.now)
    };
    let state = if highlighted { theme.badge(Hue::Amber) } else { theme.text(Hue::Green) };
    let rights = match &app.permissions {
        Permissions::Admin { .. } => {
            Segment { text: "ADMIN".into(), rank: 2, style: theme.badge(Hue::Violet) }
        }
        _ => Segment { text: "read-only".into(), rank: 8, style: theme.dim() },
    };
    if let Some(cluster) = app.cluster().filter(|_| !app.is_seeking())
        && let Some(moment) = &cluster.recorded
    {
        let at = format_rfc3339_seconds(cluster.view.observed_at_ms);
        let past = Segment { text: format!("PAST {at}"), rank: 0, style: theme.badge(Hue::Amber) };
        let text = format!("rates over {}", format_millis((moment.span + 500) / 1_000 * 1_000));
        let span = (moment.span > 0).then(|| Segment { text, rank: 2, style: theme.dim() });
        return [rights].into_iter().chain(span).chain([past]).collect();
    }
    vec![
        rights,
        Segment { text, rank: 0, style: state },
        Segment { text: format!("{} UTC", clock(shown)), rank: 7, style: theme.dim() },
    ]
}

/// Formats the connection status (LIVE, REPLAY, PAUSED, STALE or connecting) in the longest form that fits
/// in `max_width` columns. Also returns whether the status should be highlighted.
fn format_connection_status(app: &App, max_width: usize) -> (String, bool) {
    let age = format_millis(app.last_sample_age().unwrap_or(0));
    let trying = |brief: bool| match &app.attempt {
        Some(attempt) if brief => {
            format!(", trying {}", app.endpoint_display_name(&attempt.endpoint))
        }
        Some(attempt) => format!(
            ", trying {} ({} of {})",
            app.endpoint_display_name(&attempt.endpoint),
            attempt.position,
            attempt.total
        ),
        None => ", waiting to retry".into(),
    };
    match &app.connection {
        _ if app.replay_end == Some(ReplayEnd::UnreadableRecord) => {
            ("REPLAY stopped: unreadable record".into(), true)
        }
        _ if app.replay_end.is_some() && app.paused_since().is_none() => {
            ("REPLAY ended".into(), true)
        }
        ConnectionState::Live if app.is_seeking() => ("LOADING".into(), true),
        ConnectionState::Live => match app.paused_since() {
            Some(since) => {
                (format!("PAUSED {}", format_millis(app.now.saturating_sub(since))), true)
            }
            None if app.permissions == Permissions::None => ("REPLAY".into(), true),
            // The age is normally below the sampling interval, and would only flicker.
            None if app.last_sample_age() < Some(app.interval + 1_000) => ("LIVE".into(), false),
            None => (format!("LIVE {age} ago"), false),
        },
        ConnectionState::Connecting => {
            let waited = format_millis(app.now.saturating_sub(app.started_at));
            select_longest_fitting(
                [format!("connecting {waited}{}", trying(false)), format!("connecting {waited}")],
                max_width,
                false,
            )
        }
        ConnectionState::Lost { endpoint, .. } => {
            let name = app.endpoint_display_name(endpoint);
            let state = if app.denial.is_some() { "denied access" } else { "unreachable" };
            let forms = [
                format!("STALE {age}, {name} {state}{}", trying(false)),
                format!("STALE {age}{}", trying(false)),
                format!("STALE {age}{}", trying(true)),
                format!("STALE {age}"),
            ];
            select_longest_fitting(forms, max_width, true)
        }
    }
}

fn select_longest_fitting<const N: usize>(
    forms: [String; N],
    max_width: usize,
    highlighted: bool,
) -> (String, bool) {
    let shortest = forms[N - 1].clone();
    let fits = forms.into_iter().find(|form| width(form) + 8 <= max_width);
    (fits.unwrap_or(shortest), highlighted)
}

fn join_segments(segments: &[Segment]) -> Line<'_> {
    let spans = segments
        .iter()
        .flat_map(|segment| [Span::raw("  "), Span::styled(&segment.text, segment.style)]);
    spans.skip(1).collect()
}

fn total_width(left: &[Segment], right: &[Segment]) -> usize {
    let gap = if left.is_empty() || right.is_empty() { 0 } else { 2 };
    join_segments(left).width() + gap + join_segments(right).width()
}

/// Shortens the header by removing the lowest-priority segments from `left` and `right`. Returns
/// `false` if there are no segments to remove.
fn drop_lowest_priority(left: &mut Vec<Segment>, right: &mut Vec<Segment>) -> bool {
    let Some(worst) = left.iter().chain(right.iter()).map(|segment| segment.rank).max() else {
        return false;
    };
    left.retain(|segment| segment.rank != worst);
    right.retain(|segment| segment.rank != worst);
    true
}
