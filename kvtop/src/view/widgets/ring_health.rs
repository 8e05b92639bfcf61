//! The pane that shows the ring, and summaries of how many live replicas its partitions have.

use super::cells::format_share;
use super::pane;
use super::ring_diagram::RingDiagram;
use crate::app::App;
use crate::state::{Cluster, Node, Severity};
use crate::view::context::RenderContext;
use crate::view::text::width;
use crate::view::theme::{Hue, MOVING, Theme, severity_symbol};
use proto::v1::Membership;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::Span;
use ratatui::widgets::Widget;

/// Renders the pane with the ring. The hole describes the selected node, or else the live replicas.
pub(crate) fn render_ring_pane(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (app, theme, inside) = (context.app, context.theme, pane::inner(area));
    let center = match app.selected_node() {
        Some(node) => describe_node(node, context, theme),
        None => {
            describe_partitions(context.cluster, inside.width >= 34 && inside.height >= 17, theme)
        }
    };
    let center = center.into_iter().map(|(text, style)| Span::styled(text, style));
    let diagram = RingDiagram::new(context, center.collect(), inside);

    let title = diagram.format_title();
    let mut notes = vec![describe_largest_share(app, context)];
    notes.extend(diagram.is_grouped().then(|| "o opens".to_owned()));
    notes.retain(|note| !note.is_empty());
    while width(&title) + width(&notes.join(", ")) + 6 > usize::from(inside.width)
        && notes.pop().is_some()
    {}
    pane::render_with_badge(
        &title,
        Span::styled(notes.join(", "), theme.note_style()),
        theme,
        area,
        buf,
    );
    diagram.render(inside, buf);
}

/// Names the node that owns the most, unless several do.
fn describe_largest_share(app: &App, context: &RenderContext<'_>) -> String {
    let cluster = context.cluster;
    let share = |node: &Node| cluster.current_share(node, context.local_now);
    let largest =
        Vec::from_iter(cluster.nodes.iter().filter(|node| share(node) >= context.largest_share));
    // Partitions rarely divide evenly, so ignore differences of less than 1%.
    let is_near_largest = |node: &Node| share(node) >= 0.99 * context.largest_share;
    match largest[..] {
        _ if cluster.view.sparse || app.paging.query.location_name().is_some() => String::new(),
        _ if cluster.nodes.len() < 2 => String::new(),
        _ if cluster.nodes.iter().all(is_near_largest) => "equal shares".into(),
        [node] => format!("{} owns most", node.view.name),
        _ => String::new(),
    }
}

fn describe_node(node: &Node, context: &RenderContext<'_>, theme: &Theme) -> Vec<(String, Style)> {
    let share = context.cluster.current_share(node, context.local_now);
    vec![
        (node.view.name.clone(), theme.text(Hue::for_name(&node.view.name)).patch(theme.bold())),
        (format_share(share, context), theme.bold()),
        ("of all replicas".into(), theme.dim()),
    ]
}

/// Describes the partitions of the `default` keyspace, and the nodes that are joining or leaving.
fn describe_partitions(cluster: &Cluster, is_roomy: bool, theme: &Theme) -> Vec<(String, Style)> {
    let Some(replicas) = cluster.live_replicas() else { return Vec::new() };
    let (n, partitions) = (replicas.n, replicas.partition_count());
    let counts = (0..=n).rev().filter(|live| replicas.count[*live] > 0);

    let mut lines = Vec::new();
    if let failing @ 1.. = cluster.failing_partition_count() {
        lines.push((format!("{failing} failing"), theme.severity_style(Severity::Critical)));
    }
    if is_roomy {
        lines.push((format!("{partitions} partitions"), theme.bold()));
        lines.push(("keyspace default".into(), theme.dim()));
        lines.push((String::new(), Style::new()));
        lines.extend(counts.map(|live| {
            let text = format!("{} at {live}/{n} live", replicas.count[live]);
            (text, theme.status_style(replicas.severity[live]))
        }));
    } else {
        let fewest = counts.min().unwrap_or(n);
        let most = (0..=n).rfind(|live| replicas.count[*live] > 0).unwrap_or(n);
        let range = if fewest == most { most.to_string() } else { format!("{fewest}-{most}") };
        let style = theme.status_style(replicas.severity[fewest]);
        lines.push((format!("{range} of {n}"), style.patch(theme.bold())));
        lines.push(("replicas".into(), theme.dim()));
        lines.push(("live".into(), theme.dim()));
    }

    for (membership, verb) in [(Membership::Joining, "joining"), (Membership::Leaving, "leaving")] {
        let subject = match Vec::from_iter(
            cluster.nodes.iter().filter(|node| node.membership() == membership),
        )[..]
        {
            [] => continue,
            [node] => node.view.name.clone(),
            ref nodes => format!("{} nodes", nodes.len()),
        };
        lines.push((format!("{MOVING} {subject} {verb}"), theme.note_style()));
    }
    lines
}

/// Formats a one-line histogram of partitions by live replica count. For example, `replicas 3/3 96
/// 2/3▲ 32` means that 96 partitions have three live replicas and 32 have two. Empty buckets are
/// omitted. The number of failing partitions, if any, comes first.
pub(crate) fn format_summary_line(cluster: &Cluster) -> String {
    let Some(replicas) = cluster.live_replicas() else {
        return "replicas ?".into();
    };
    let counted: Vec<String> = (0..=replicas.n)
        .rev()
        .filter(|live| replicas.count[*live] > 0)
        .map(|live| {
            let level = replicas.severity[live];
            let mark = if level == Severity::Ok { "" } else { severity_symbol(level) };
            format!("{live}/{}{mark} {}", replicas.n, replicas.count[live])
        })
        .collect();
    let failing = match cluster.failing_partition_count() {
        0 => String::new(),
        count => format!("{} failing partitions: {count}  ", severity_symbol(Severity::Critical)),
    };
    format!("{failing}replicas {}", counted.join("  "))
}
