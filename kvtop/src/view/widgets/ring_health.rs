//! Widgets that show how many live replicas the partitions have, and where on the ring the
//! under-replicated partitions are.

use crate::state::{Cluster, LiveReplicas, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::format_percentage;
use crate::view::text::{draw_text, width};
use crate::view::theme::{Theme, severity_symbol};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;
use std::ops::Range;

/// Returns the title of the live replicas pane.
pub(crate) fn format_replicas_title(cluster: &Cluster) -> String {
    match cluster.live_replicas() {
        Some(_) if cluster.view.keyspaces.len() > 1 => "Live replicas: keyspace default".into(),
        Some(replicas) => format!("Live replicas of {} partitions", replicas.partition_count()),
        None => "Live replicas".into(),
    }
}

/// Draws a histogram of the partitions by number of live replicas, starting with the fully
/// replicated ones.
pub(crate) fn draw_replica_histogram(
    cluster: &Cluster,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let Some(replicas) = cluster.live_replicas() else {
        draw_text(buf, area, area.x + 1, area.y, "? no partitions", theme.dim());
        return;
    };
    for (y, group) in (area.y..).zip(group_replica_counts(&replicas, usize::from(area.height))) {
        draw_replica_bar(
            &replicas,
            &group,
            theme,
            Rect { y, height: 1, ..area }.intersection(area),
            buf,
        );
    }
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

/// Formats the title of the partition strip. A legend is included if it fits in `max_width`
/// columns.
pub(crate) fn format_strip_title(
    cluster: &Cluster,
    area_width: u16,
    rows: u16,
    max_width: usize,
) -> String {
    let Some(replicas) = cluster.live_replicas() else {
        return "Ring".into();
    };
    let description = match partitions_per_cell(replicas.partition_count(), area_width, rows) {
        0 | 1 => "Ring 00..ff".to_owned(),
        each => format!("Ring 00..ff, cell = worst of {each}"),
    };
    let description = match cluster.failing_partition_count() {
        0 if cluster.has_unlocated_failures() => format!("{description}   ? may fail"),
        0 => description,
        _ => format!("{description}   F failing"),
    };
    let full = format!("{description}   {}", format_legend(replicas.n));
    if width(&full) <= max_width { full } else { description }
}

/// Returns the number of rows needed to give each of the cluster's partitions its own cell.
pub(crate) fn strip_height(cluster: &Cluster, width: u16) -> u16 {
    rows_needed(cluster.view.live_copies.len(), width)
}

/// Returns the number of rows needed to show `partitions` partitions with one cell each.
pub(crate) fn rows_needed(partitions: usize, width: u16) -> u16 {
    u16::try_from(partitions.div_ceil(cells_per_row(width))).unwrap_or(u16::MAX).max(1)
}

/// Returns the number of partitions that each cell must cover for the ring to fit in the given
/// width and number of rows.
pub(crate) fn partitions_per_cell(partitions: usize, width: u16, rows: u16) -> usize {
    partitions.div_ceil(cell_count(partitions, width, rows).max(1))
}

/// Draws the ring as rows of cells. Each cell shows the lowest live replica count among the
/// partitions that it covers, or `F` if they all have live replicas but some requests fail.
pub(crate) fn draw_strip(cluster: &Cluster, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let (Some(replicas), false) = (cluster.live_replicas(), area.is_empty()) else {
        return;
    };
    let live = &cluster.view.live_copies;
    let is_uncertain = cluster.has_unlocated_failures();
    draw_cells(live.len(), theme, area, buf, |part| {
        let is_failing = part.clone().any(|at| cluster.is_partition_failing(at));
        let worst = usize::from(live[part].iter().copied().min().unwrap_or(0)).min(replicas.n);
        let (glyph, severity) = match worst {
            0 => ("X", Severity::Critical),
            _ if is_failing => ("F", Severity::Critical),
            _ if is_uncertain => ("?", Severity::Unknown),
            _ if worst < replicas.n => ("o", Severity::Warn),
            _ => ("·", Severity::Ok),
        };
        (glyph, theme.severity_style(severity))
    });
}

/// Draws the ring as rows of cells. `partitions` is the total partition count. The `cell` callback
/// returns the symbol and style for the range of partitions that a cell covers.
pub(crate) fn draw_cells(
    partitions: usize,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
    cell: impl Fn(Range<usize>) -> (&'static str, Style),
) {
    let cells = cell_count(partitions, area.width, area.height);
    let per_row = cells_per_row(area.width).min(cells).max(1);
    for at in 0..cells {
        let (x, y) = ((at % per_row) as u16, (at / per_row) as u16);
        let (sign, style) = cell(at * partitions / cells..(at + 1) * partitions / cells);
        draw_text(buf, area, area.x + 4 + x, area.y + y, sign, style);
    }
    for row in 0..cells.div_ceil(per_row) {
        let y = area.y + row as u16;
        let byte = |cell: usize| format!("{:02x}", (cell * 256 / cells).min(255));
        let last = (((row + 1) * per_row).min(cells) * 256 / cells).saturating_sub(1);
        draw_text(buf, area, area.x + 1, y, &byte(row * per_row), theme.dim());
        draw_text(buf, area, area.x + 5 + per_row as u16, y, &format!("{last:02x}"), theme.dim());
    }
}

/// A bucket of the live replica histogram. It covers a range of replica counts and is drawn as one
/// bar.
struct ReplicaCountRange {
    from: usize,
    to: usize,
    count: usize,
}

/// Groups the live replica counts into at most `lines` histogram bars. Each replica count normally
/// gets its own bar. If there are too few lines, empty bars are omitted and the last bar
/// combines the lowest counts.
fn group_replica_counts(replicas: &LiveReplicas, lines: usize) -> Vec<ReplicaCountRange> {
    if lines == 0 {
        return Vec::new();
    }
    let all = (0..=replicas.n).rev().map(|live| ReplicaCountRange {
        from: live,
        to: live,
        count: replicas.count[live],
    });
    let mut groups = Vec::from_iter(all.filter(|group| replicas.n < lines || group.count > 0));
    if groups.len() > lines {
        let to = groups[lines - 1].to;
        groups.truncate(lines - 1);
        groups.push(ReplicaCountRange { from: 0, to, count: replicas.count[..=to].iter().sum() });
    }
    groups
}

fn draw_replica_bar(
    replicas: &LiveReplicas,
    group: &ReplicaCountRange,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let level =
        replicas.severity[group.from..=group.to].iter().copied().fold(Severity::Ok, Ord::max);
    let mark = if level == Severity::Ok { " " } else { severity_symbol(level) };
    let label = if group.from == group.to {
        group.to.to_string()
    } else {
        format!("{}-{}", group.from, group.to)
    };
    let head = format!(" {label}/{} {mark} ", replicas.n);
    let share = group.count as f64 / replicas.partition_count().max(1) as f64;
    let digits = replicas.partition_count().to_string().len();
    let tail = format!(" {:>digits$} {:>6}", group.count, format_percentage(share));
    let max_width = usize::from(area.width).saturating_sub(width(&head) + width(&tail) + 1);
    let full = ((share * max_width as f64).round() as usize)
        .clamp(usize::from(group.count > 0), max_width.max(1))
        .min(max_width);
    let style = theme.severity_style(level);
    let x = draw_text(buf, area, area.x, area.y, &head, style);
    let x = draw_text(buf, area, x, area.y, &"█".repeat(full), style);
    let x = draw_text(buf, area, x, area.y, &"░".repeat(max_width - full), theme.dim());
    draw_text(buf, area, x, area.y, &tail, if group.count > 0 { style } else { Style::new() });
}

/// Returns the number of cells per row of the partition strip. The number is a power of two, like
/// the partition count, so that each cell covers exactly the tokens that share a binary prefix.
fn cells_per_row(width: u16) -> usize {
    let max_width = usize::from(width).saturating_sub(8);
    if max_width == 0 { 1 } else { 1 << max_width.ilog2() }
}

fn cell_count(partitions: usize, width: u16, rows: u16) -> usize {
    partitions.min(cells_per_row(width) * usize::from(rows))
}

fn format_legend(n: usize) -> String {
    let partial = match n {
        0 | 1 => String::new(),
        2 => "o 1/2  ".into(),
        _ => format!("o 1-{}/{n}  ", n - 1),
    };
    format!("· {n}/{n}  {partial}X 0/{n}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legend_lists_each_replica_count_once() {
        let expected = ["· 1/1  X 0/1", "· 2/2  o 1/2  X 0/2", "· 5/5  o 1-4/5  X 0/5"];
        assert_eq!([1, 2, 5].map(format_legend), expected);
    }

    #[test]
    fn histogram_counts_every_partition_at_any_pane_height() {
        let replicas = LiveReplicas { n: 5, count: vec![1; 6], severity: vec![Severity::Ok; 6] };
        for lines in 1..8 {
            let counted: usize =
                group_replica_counts(&replicas, lines).iter().map(|group| group.count).sum();
            assert_eq!(counted, 6, "{lines} lines");
        }
    }
}
