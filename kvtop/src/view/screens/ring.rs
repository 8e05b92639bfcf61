//! The ring screen. It shows each node's share, the replicas in token order, and one node's partitions.

use super::holdings::{NAME_MAX, build_node_summary, render_partitions};
use super::share_table::build_share_table;
use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{Node, Ring, Severity};
use crate::view::context::{RenderContext, SizeClass};
use crate::view::text::{truncate_to_width, width};
use crate::view::theme::{Hue, MOVING, SPARKS, Theme, severity_symbol};
use crate::view::widgets::cells::{format_deviation_cell, format_share};
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::status_text::{StatusText, TextLines};
use crate::view::widgets::table;
use crate::view::widgets::token_strip::{Mark, TokenAxis, TokenStrip};
use crate::view::widgets::{chrome, ring_diagram, ring_health};
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::Span;
use ratatui::widgets::Widget;

/// The lines of the token order that do not belong to a node: the live replicas and the axis.
const FIXED_STRIP_LINES: u16 = 2;

/// The maximum number of nodes that have a line in the token order.
const LANES_MAX: u16 = 12;

/// The smallest area in which the partitions are listed beside the ring instead of below it.
const WIDE_MIN: (u16, u16) = (110, 26);

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (app, theme) = (context.app, context.theme);
    match context.size {
        SizeClass::Tiny => {
            StatusText::tiny(build_tiny_lines(app, context), theme).render(area, buf)
        }
        SizeClass::Brief => build_share_table(context).render(area, buf),
        SizeClass::Pane => render_shares_pane(context, area, buf),
        SizeClass::Full => {
            let [summary, panes] = Layout::vertical([Length(1), Fill(1)]).areas(area);
            let line = format_placement_summary(app, context, inset(summary).width.into());
            StatusText::new(vec![line], theme).render(inset(summary), buf);
            render_panes(context, panes, buf);
        }
    }
}

fn render_shares_pane(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let title = chrome::format_list_title(context.app, "Shares", "most unbalanced first");
    build_share_table(context).render(pane::render(&title, context.theme, area, buf), buf);
}

fn build_tiny_lines(app: &App, context: &RenderContext<'_>) -> TextLines {
    let line = |node: &Node| {
        let (text, level) = format_deviation_cell(node, context);
        (format!("{} {}", node.view.name, text.trim()), level)
    };
    app.visible_nodes().into_iter().map(line).collect()
}

fn render_panes(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (app, inside) = (context.app, pane::inner(area));
    let is_wide = inside.width >= WIDE_MIN.0 && inside.height >= WIDE_MIN.1;
    let nodes = app.visible_nodes().len().clamp(1, usize::from(LANES_MAX)) as u16;
    let lanes = nodes
        .min(if is_wide { inside.height / 4 } else { inside.height.saturating_sub(20) / 3 })
        .max(1);
    let strip_lines = FIXED_STRIP_LINES + lanes;
    let upper_lines = if is_wide {
        inside.height - strip_lines - 1
    } else {
        (inside.height - strip_lines).saturating_sub(5).min(inside.width / 6).max(6)
    };

    let [upper, lower] = pane::split_top(area, upper_lines);
    let ring_width = ring_diagram::pane_width(upper_lines.min(inside.width / 5));
    let [ring, mut shares] = pane::split_left(upper, ring_width);
    let [strips, mut partitions] = pane::split_top(lower, strip_lines);
    if is_wide {
        let table_lines = table::preferred_height(app).max(2).min(upper_lines * 3 / 5);
        [shares, partitions] = pane::split_top(shares, table_lines);
    }

    let focused = app.focused_node();
    let placement = app.displayed_ring(focused).zip(focused);
    let placement = placement.map(|((keyspace, ring), node)| Placement { keyspace, ring, node });
    ring_health::render_ring_pane(context, ring, buf);
    render_shares_pane(context, shares, buf);
    // The upper pane must be rendered first.
    if is_wide {
        render_partition_pane(placement, context, partitions, buf);
    }
    render_token_order_pane(placement, context, strips, buf);
    if !is_wide {
        render_partition_pane(placement, context, partitions, buf);
    }
}

fn render_waiting_pane(title: &str, context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let inside = inset(pane::render(title, context.theme, area, buf));
    context.cluster.describe_missing("the layout").dim().render(inside, buf);
}

/// The keyspace and the node whose replicas are shown.
#[derive(Clone, Copy)]
struct Placement<'a> {
    keyspace: &'a str,
    ring: &'a Ring,
    node: &'a Node,
}

/// Renders the live replicas, and a line for each node that fits, starting at the selected one if necessary.
fn render_token_order_pane(
    placement: Option<Placement<'_>>,
    context: &RenderContext<'_>,
    area: Rect,
    buf: &mut Buffer,
) {
    let (app, theme) = (context.app, context.theme);
    let Some(Placement { keyspace, ring, .. }) = placement else {
        return render_waiting_pane("Token order", context, area, buf);
    };
    let area =
        inset(pane::render(&format!("Replicas of {keyspace} in token order"), theme, area, buf));
    let lanes = usize::from(area.height.saturating_sub(FIXED_STRIP_LINES));
    let first = app.selected_row().map_or(0, |row| (row + 1).saturating_sub(lanes));
    let nodes = Vec::from_iter(app.visible_nodes().into_iter().skip(first).take(lanes));

    let names = nodes.iter().map(|node| width(&node.view.name).min(NAME_MAX));
    let label_width = names.max().unwrap_or(0).max(width("live")) as u16 + 1;
    let columns = Layout::horizontal([Length(label_width), Fill(1)]);
    let [lanes, rest] = Layout::vertical([Length(nodes.len() as u16), Fill(1)]).areas(area);
    for (node, line) in nodes.into_iter().zip(lanes.rows()) {
        let [label, lane] = columns.areas(line);
        let style = theme.text(Hue::for_name(&node.view.name)).patch(theme.bold());
        Span::styled(truncate_to_width(&node.view.name, NAME_MAX), style).render(label, buf);
        build_lane(node, ring, theme).render(lane, buf);
        context.add_click_region(line, ClickTarget::Node(node.uid.clone()));
    }

    // The connected node counts live replicas only for the placement of the default keyspace.
    let [label, strip] = columns.areas(rest);
    if ring.keyspace == "default" {
        "live".dim().render(label, buf);
        TokenStrip::live_replicas(context.cluster, theme).render(strip, buf);
    } else {
        TokenAxis::default().render(strip, buf);
    }
}

/// Returns the strip of a node's replicas. The height of a cell is the fraction of its partitions that the node holds.
fn build_lane<'a>(node: &Node, ring: &'a Ring, theme: &'a Theme) -> TokenStrip<'a> {
    let slot = ring.find_slot(&node.uid);
    let holds = move |partition: &usize| {
        slot.is_some_and(|slot| ring.replica_slots(*partition).contains(&slot))
    };
    let style = theme.text(Hue::for_name(&node.view.name));
    TokenStrip::new(ring.partition_count(), move |partitions| {
        // The two highest bars would touch the line above.
        let level = (partitions.clone().filter(holds).count() * (SPARKS.len() - 2))
            .div_ceil(partitions.len());
        match level.checked_sub(1).and_then(|index| SPARKS[index].chars().next()) {
            Some(glyph) => Mark { glyph, style, severity: Severity::Ok, meaning: "" },
            None => {
                Mark { glyph: '·', style: theme.border(), severity: Severity::Ok, meaning: "" }
            }
        }
    })
}

fn render_partition_pane(
    placement: Option<Placement<'_>>,
    context: &RenderContext<'_>,
    area: Rect,
    buf: &mut Buffer,
) {
    let Some(Placement { keyspace, ring, node }) = placement else {
        return render_waiting_pane("Partitions", context, area, buf);
    };
    let title = format!("Partitions on {}, fewest live replicas first", node.view.name);
    let inside = pane::render(&title, context.theme, area, buf);

    // The list has priority over the summary.
    let mut lines = build_node_summary(node, ring, context, inside.width.into());
    lines.truncate(inside.height.saturating_sub(5).into());
    let [summary, list] = Layout::vertical([Length(lines.len() as u16), Fill(1)]).areas(inside);
    StatusText::new(lines, context.theme).render(inset(summary), buf);
    render_partitions(node, keyspace, ring, context, list, buf);
}

/// Formats a one-line summary of the replica placement. Parts that do not fit are omitted.
fn format_placement_summary(
    app: &App,
    context: &RenderContext<'_>,
    available: usize,
) -> (String, Severity) {
    let mut parts = Vec::new();
    let mut level = Severity::Ok;
    if let Some((keyspace, ring)) = app.displayed_ring(app.focused_node()) {
        let has_choice = context.cluster.view.keyspaces.len() > 1;
        let choice = if has_choice { format!("← {keyspace} →   ") } else { String::new() };
        parts.push(format!("{choice}{} partitions x {} replicas", ring.partition_count(), ring.n));
        // Spanning a single zone is trivially true, so it is not shown.
        let zones = ring.required_zones;
        parts.extend((zones > 1).then(|| match ring.under_spread {
            0 => format!("every partition spans {zones} zones"),
            narrow => format!(
                "{} {narrow} span fewer than {zones} zones",
                severity_symbol(Severity::Warn)
            ),
        }));
        level = if ring.under_spread > 0 { Severity::Warn } else { level };
    }
    let leaving = context.cluster.departing_nodes(context.local_now);
    parts.extend(leaving.first().map(|node| {
        let more = match leaving.len() {
            1 => String::new(),
            all => format!(" and {} more", all - 1),
        };
        let (now, name) =
            (format_share(node.share_now, context), truncate_to_width(&node.node, NAME_MAX));
        format!("{MOVING} {name} leaving, at {now}{more}")
    }));
    if context.cluster.is_ring_outdated() && context.cluster.ring().is_some() {
        parts.insert(1, format!("{} outdated layout", severity_symbol(Severity::Warn)));
    }
    let mut text = String::new();
    for part in parts {
        let longer = if text.is_empty() { part } else { format!("{text}   {part}") };
        if width(&longer) <= available {
            text = longer;
        }
    }
    (text, level)
}
