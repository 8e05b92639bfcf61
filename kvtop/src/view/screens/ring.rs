//! The ring screen. It shows each node's share, the replicas in token order, and one node's partitions.

use super::holdings::{NAME_MAX, build_node_summary, draw_partitions};
use super::share_table::draw_share_table;
use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{Node, Ring, Severity};
use crate::view::canvas::Canvas;
use crate::view::text::{area_below, draw_text, inset, truncate_to_width, width};
use crate::view::theme::{Hue, MOVING, SPARKS, Theme, severity_symbol};
use crate::view::widgets::cells::{format_deviation_cell, format_share};
use crate::view::widgets::chrome::{
    self, SizeClass, TextLines, dim_if_stale, draw_header_and_health, draw_lines,
};
use crate::view::widgets::table::{self, RenderContext};
use crate::view::widgets::token_strip::{self, Mark};
use crate::view::widgets::{frame, ring_diagram, ring_health};
use ratatui_core::layout::Rect;

/// The lines of the token order that do not belong to a node: the live replicas and the axis.
const FIXED_STRIP_LINES: u16 = 2;

/// The maximum number of nodes that have a line in the token order.
const LANES_MAX: u16 = 12;

/// The smallest area in which the partitions are listed beside the ring instead of below it.
const WIDE_MIN: (u16, u16) = (110, 26);

/// Draws the ring view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let table = |context: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        draw_share_table(app, context, theme, inside, buf)
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => {
            chrome::draw_tiny(app, theme, area, buf, |context| build_tiny_lines(app, context))
        }
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, table),
        SizeClass::Pane => {
            let title = chrome::format_list_title(app, "Shares", "most unbalanced first");
            chrome::draw_single_pane(app, theme, area, &title, buf, table);
        }
        SizeClass::Full => {
            let Some((cluster, body)) =
                draw_header_and_health(app, theme, area, true, chrome::HEADLINE_ONLY, buf)
            else {
                return;
            };
            let context = RenderContext::new(app, cluster);
            let (text, level) =
                format_placement_summary(app, &context, usize::from(inset(body).width));
            draw_text(buf, body, body.x + 1, body.y, &text, theme.severity_style(level));
            let inside = chrome::draw_outline(app, area_below(body, 1), theme, buf);
            draw_panes(app, &context, theme, inside, buf);
            dim_if_stale(app, body, buf);
        }
    }
}

fn build_tiny_lines(app: &App, context: &RenderContext<'_>) -> TextLines {
    let line = |node: &Node| {
        let (text, level) = format_deviation_cell(node, context);
        (format!("{} {}", node.view.name, text.trim()), level)
    };
    app.visible_nodes().into_iter().map(line).collect()
}

fn draw_panes(
    app: &App,
    context: &RenderContext<'_>,
    theme: &Theme,
    inside: Rect,
    buf: &mut Canvas<'_>,
) {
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

    let (upper, lower) = frame::split_top(inside, upper_lines, theme, buf);
    let (ring, mut shares) = frame::split_left(
        upper,
        ring_diagram::pane_width(upper_lines.min(inside.width / 5)),
        theme,
        buf,
    );
    let (strips, mut partitions) = frame::split_top(lower, strip_lines, theme, buf);
    if is_wide {
        let table_lines = table::preferred_height(app).max(2).min(shares.height * 3 / 5);
        (shares, partitions) = frame::split_top(shares, table_lines, theme, buf);
    }

    ring_health::draw_ring_pane(app, context, theme, ring, buf);
    frame::draw_title(
        shares,
        &chrome::format_list_title(app, "Shares", "most unbalanced first"),
        theme,
        buf,
    );
    draw_share_table(app, context, theme, shares, buf);

    let focused = app.focused_node();
    let Some(((keyspace, ring), node)) = app.displayed_ring(focused).zip(focused) else {
        for (pane, title) in [(strips, "Token order"), (partitions, "Partitions")] {
            frame::draw_title(pane, title, theme, buf);
            draw_text(buf, pane, pane.x + 1, pane.y, "? waiting for the layout", theme.dim());
        }
        return;
    };
    let placement = Placement { keyspace, ring, node };
    draw_token_order(app, placement, context, theme, strips, buf);
    draw_partition_pane(placement, context, theme, partitions, buf);
}

/// The keyspace and the node whose replicas are shown.
#[derive(Clone, Copy)]
struct Placement<'a> {
    keyspace: &'a str,
    ring: &'a Ring,
    node: &'a Node,
}

/// Draws the live replicas, and a line for each node that fits, starting at the selected one if necessary.
fn draw_token_order(
    app: &App,
    Placement { keyspace, ring, .. }: Placement<'_>,
    context: &RenderContext<'_>,
    theme: &Theme,
    pane: Rect,
    buf: &mut Canvas<'_>,
) {
    frame::draw_title(pane, &format!("Replicas of {keyspace} in token order"), theme, buf);
    let lanes = usize::from(pane.height.saturating_sub(FIXED_STRIP_LINES));
    let first = app.selected_row().map_or(0, |row| (row + 1).saturating_sub(lanes));
    let nodes = Vec::from_iter(app.visible_nodes().into_iter().skip(first).take(lanes));

    let pane = inset(pane);
    let names = nodes.iter().map(|node| width(&node.view.name).min(NAME_MAX));
    let label_width = (names.max().unwrap_or(0).max(width("live")) as u16 + 1).min(pane.width);
    let mut strip = Rect { x: pane.x + label_width, width: pane.width - label_width, ..pane };
    for node in nodes {
        let style = theme.text(Hue::for_name(&node.view.name)).patch(theme.bold());
        draw_text(buf, pane, pane.x, strip.y, &truncate_to_width(&node.view.name, NAME_MAX), style);
        draw_lane(node, ring, theme, strip, buf);
        buf.add_click_region(
            Rect { y: strip.y, height: 1, ..pane },
            ClickTarget::Node(node.uid.clone()),
        );
        strip = area_below(strip, 1);
    }

    // The connected node counts live replicas only for the placement of the default keyspace.
    let mut marks = Vec::new();
    if ring.keyspace == "default" {
        draw_text(buf, pane, pane.x, strip.y, "live", theme.dim());
        marks = token_strip::draw_live_replicas(context.cluster, theme, strip, buf);
        strip = area_below(strip, 1);
    }
    token_strip::draw_axis(&marks, theme, strip, buf);
}

/// Draws a node's replicas. The height of a cell is the fraction of its partitions that the node holds.
fn draw_lane(node: &Node, ring: &Ring, theme: &Theme, line: Rect, buf: &mut Canvas<'_>) {
    let slot = ring.find_slot(&node.uid);
    let holds =
        |partition: &usize| slot.is_some_and(|slot| ring.replica_slots(*partition).contains(&slot));
    let style = theme.text(Hue::for_name(&node.view.name));
    token_strip::draw(ring.partition_count(), line, buf, |partitions| {
        // The two highest bars would touch the line above.
        let level = (partitions.clone().filter(holds).count() * (SPARKS.len() - 2))
            .div_ceil(partitions.len());
        match level.checked_sub(1).and_then(|index| SPARKS[index].chars().next()) {
            Some(glyph) => Mark { glyph, style, severity: Severity::Ok, meaning: "" },
            None => {
                Mark { glyph: '·', style: theme.border(), severity: Severity::Ok, meaning: "" }
            }
        }
    });
}

fn draw_partition_pane(
    Placement { keyspace, ring, node }: Placement<'_>,
    context: &RenderContext<'_>,
    theme: &Theme,
    pane: Rect,
    buf: &mut Canvas<'_>,
) {
    let title = format!("Partitions on {}, fewest live replicas first", node.view.name);
    frame::draw_title(pane, &title, theme, buf);

    // The list has priority over the summary.
    let mut summary = build_node_summary(node, ring, context, usize::from(pane.width));
    summary.truncate(usize::from(pane.height.saturating_sub(5)));
    draw_lines(&summary, theme, pane, buf);
    draw_partitions(
        node,
        keyspace,
        ring,
        context,
        theme,
        area_below(pane, summary.len() as u16),
        buf,
    );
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
