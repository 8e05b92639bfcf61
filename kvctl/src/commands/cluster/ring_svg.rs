//! Renders the ring as SVG. Each position in the preference list is a concentric band, with the
//! first replica outermost, and each segment is coloured by the node that owns it.

use crate::error::Failure;
use crate::exit::Exit;
use proto::natural;
use proto::v1::{Keyspace, LayoutView, Table};
use std::f64::consts::TAU;
use std::fmt::Write;

/// Base-2 logarithm of the maximum number of partitions that can be drawn. With more partitions,
/// the segments would be too small to see.
const PARTITION_BITS_MAX: u32 = 14;

const CENTRE: f64 = 320.0;
const OUTER: f64 = 300.0;
/// Radius of the empty circle at the centre of the ring diagram, in SVG user units.
const INNER: f64 = 110.0;
const BAND_MAX: f64 = 48.0;
/// Horizontal position of the legend.
const LEGEND_X: f64 = 660.0;
const LEGEND_LINE_HEIGHT: f64 = 22.0;

/// Renders the ring as an SVG document.
pub(crate) fn render(
    layout: &LayoutView,
    keyspace: &Keyspace,
    table: &Table,
) -> Result<String, Failure> {
    if layout.partition_bits > PARTITION_BITS_MAX {
        let message =
            format!("cannot draw a ring with {} partitions", 1_u64 << layout.partition_bits);
        return Err(Failure::new(Exit::Refused, "RING_TOO_LARGE", message)
            .why(format!("at most {} partitions can be drawn legibly", 1 << PARTITION_BITS_MAX))
            .advice("kvctl ring export -o json"));
    }
    let colors = assign_colors(layout);
    let listed = layout.members.len() as f64 * LEGEND_LINE_HEIGHT + 60.0;
    let height = listed.max(2.0 * CENTRE);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 900 {height}\" \
         font-family=\"sans-serif\" font-size=\"14\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n"
    );
    let n = table.n as usize;
    let band = ((OUTER - INNER) / n as f64).min(BAND_MAX);
    let partitions = table.slots.len() / n;
    for rank in 0..n {
        let slots: Vec<u32> = table.slots.iter().skip(rank).step_by(n).copied().collect();
        let outer = OUTER - rank as f64 * band;
        let mut first = 0;
        for run in slots.chunk_by(|a, b| a == b) {
            let last = first + run.len() - 1;
            let slot = run[0] as usize;
            let span = match first == last {
                true => format!("#{first}"),
                false => format!("#{first} to #{last}"),
            };
            let _ = writeln!(
                svg,
                "<path fill=\"{}\" d=\"{}\"><title>{span}: {}, replica {}</title></path>",
                colors[slot],
                build_arc_path(first, run.len(), partitions, outer, band - 1.0),
                escape_xml(&layout.members[slot].name),
                rank + 1,
            );
            first = last + 1;
        }
    }
    svg += &render_caption(layout, keyspace, partitions);
    svg += &render_legend(layout, table, &colors);
    Ok(svg + "</svg>\n")
}

/// Renders the caption in the centre of the ring.
fn render_caption(layout: &LayoutView, keyspace: &Keyspace, partitions: usize) -> String {
    let depth = layout.layout.as_ref().map(|layout| layout.depth).unwrap_or_default();
    let lines = [
        format!("{}, layout {depth}", layout.cluster_name),
        format!("{partitions} partitions"),
        format!("{}, N={}", keyspace.name, keyspace.n),
    ];
    let line = |(at, line): (usize, &String)| {
        let y = CENTRE - 15.0 + at as f64 * 20.0;
        format!(
            "<text x=\"{CENTRE}\" y=\"{y}\" text-anchor=\"middle\">{}</text>\n",
            escape_xml(line)
        )
    };
    lines.iter().enumerate().map(line).collect()
}

/// Renders the legend, which shows each node's colour and share.
fn render_legend(layout: &LayoutView, table: &Table, colors: &[String]) -> String {
    let mut members: Vec<usize> = (0..layout.members.len()).collect();
    proto::sort::by(&mut members, |a, b| {
        natural::order(&layout.members[*a].name, &layout.members[*b].name)
    });
    let mut text = String::new();
    for (line, slot) in members.into_iter().enumerate() {
        let copies = table.slots.iter().filter(|it| **it as usize == slot).count();
        let share = 100.0 * copies as f64 / table.slots.len() as f64;
        let member = &layout.members[slot];
        let y = 40.0 + line as f64 * LEGEND_LINE_HEIGHT;
        let _ = writeln!(
            text,
            "<rect x=\"{LEGEND_X}\" y=\"{}\" width=\"14\" height=\"14\" fill=\"{}\"/>\
             <text x=\"{}\" y=\"{y}\">{}  {}  {share:.1}%</text>",
            y - 12.0,
            colors[slot],
            LEGEND_X + 22.0,
            escape_xml(&member.name),
            escape_xml(&member.zone),
        );
    }
    text
}

/// Builds the SVG path of an arc that covers `count` of the `total` partitions, starting at
/// partition `first`. Partitions run clockwise from the top of the ring.
///
/// A full circle is drawn as two halves, because SVG does not render an arc whose endpoints
/// coincide.
fn build_arc_path(first: usize, count: usize, total: usize, outer: f64, width: f64) -> String {
    if count == total && total > 1 {
        let half = total / 2;
        return build_arc_path(0, half, total, outer, width)
            + &build_arc_path(half, total - half, total, outer, width);
    }
    let at = |partition: usize, radius: f64| {
        let (sin, cos) = (TAU * partition as f64 / total as f64).sin_cos();
        format!("{:.2} {:.2}", CENTRE + radius * sin, CENTRE - radius * cos)
    };
    let (inner, end) = (outer - width, first + count);
    let large = u8::from(2 * count > total);
    format!(
        "M{}A{outer} {outer} 0 {large} 1 {}L{}A{inner} {inner} 0 {large} 0 {}Z",
        at(first, outer),
        at(end, outer),
        at(end, inner),
        at(first, inner),
    )
}

/// Returns a colour for each member. Hues advance by the golden angle so that consecutive members
/// look different.
fn assign_colors(layout: &LayoutView) -> Vec<String> {
    let color = |slot: usize| {
        let hue = (slot as f64 * 137.508) % 360.0;
        let lightness: f64 = [0.55, 0.42, 0.68][slot / 8 % 3];
        let part = |shift: f64| {
            let k = (shift + hue / 30.0) % 12.0;
            let value = lightness
                - 0.6 * lightness.min(1.0 - lightness) * (k - 3.0).min(9.0 - k).clamp(-1.0, 1.0);
            (value * 255.0).round() as u8
        };
        format!("#{:02x}{:02x}{:02x}", part(0.0), part(8.0), part(4.0))
    };
    (0..layout.members.len()).map(color).collect()
}

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::Member;

    fn make_layout(names: &[&str], bits: u32) -> LayoutView {
        let member = |name: &&str| Member { name: (*name).into(), ..Default::default() };
        let members = names.iter().map(member).collect();
        LayoutView { members, partition_bits: bits, ..Default::default() }
    }

    #[test]
    fn adjacent_partitions_on_one_node_form_one_segment() {
        let keyspace = Keyspace { name: "a<b".into(), n: 2, ..Default::default() };
        let table = Table { n: 2, slots: vec![0, 1, 0, 2, 1, 2, 2, 2], ..Default::default() };
        let drawn = render(&make_layout(&["n1", "n2", "n3"], 2), &keyspace, &table).unwrap();
        for piece in ["#0 to #1: n1, replica 1", "#2: n2, replica 1", "#1 to #3: n3, replica 2"] {
            assert!(drawn.contains(&format!("<title>{piece}</title>")), "{piece}: {drawn}");
        }
        assert!(drawn.contains("a&lt;b") && drawn.contains("50.0%"), "{drawn}");
        assert_eq!(drawn.matches("<path").count(), 5);
    }

    #[test]
    fn single_node_fills_the_whole_circle() {
        assert_eq!(build_arc_path(0, 4, 4, 300.0, 40.0).matches('M').count(), 2);
        assert!(
            build_arc_path(0, 3, 4, 300.0, 40.0).contains(" 0 1 1 "),
            "the large-arc flag must be set"
        );
    }

    #[test]
    fn consecutive_nodes_have_distinct_colors() {
        let names: Vec<String> = (0..24).map(|i| format!("n{i}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut colors = assign_colors(&make_layout(&names, 8));
        colors.sort();
        colors.dedup();
        assert_eq!(colors.len(), 24);
    }

    #[test]
    fn ring_with_too_many_partitions_is_rejected() {
        let refused = render(&make_layout(&["n1"], 15), &Keyspace::default(), &Table::default());
        assert_eq!(refused.unwrap_err().exit, Exit::Refused);
    }
}
