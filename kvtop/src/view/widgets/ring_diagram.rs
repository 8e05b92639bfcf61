//! The ring, with one labeled arc per node or group. An arc's area is proportional to its share.

use crate::event::ClickTarget;
use crate::state::{Arc, ArcSubject, Grouping, RingShares, Severity};
use crate::view::context::RenderContext;
use crate::view::text::{clip_to_width, truncate_to_width, width};
use crate::view::theme::{Hue, MOVING, Palette, Theme, severity_symbol};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Clear, Widget};
use std::f64::consts::TAU;

/// The height below which a ring cannot label a dozen nodes.
pub(crate) const LINES_MIN: u16 = 11;

/// The radius of the hole, as a fraction of the outer radius.
const HOLE: f64 = 0.56;

/// The length of the arc that a label needs, in columns.
const LABEL_SPACING: f64 = 3.8;

/// The maximum number of arcs that remain distinguishable, however large the ring is.
const ARCS_MAX: usize = 24;

/// The color strength of the other arcs while a node is selected, and of the gaps in a pattern.
const UNSELECTED_STRENGTH: f64 = 0.5;
const PATTERN_STRENGTH: f64 = 0.3;

/// The block characters, indexed by a bit mask of their filled quadrants: top left, top right, bottom left
/// and bottom right.
const QUADRANTS: [char; 16] =
    [' ', '▘', '▝', '▀', '▖', '▌', '▞', '▛', '▗', '▚', '▐', '▜', '▄', '▙', '▟', '█'];

/// The fills that distinguish arcs without color or without block characters.
const TEXTURES: [char; 4] = ['█', '▒', '▓', '░'];

/// A ring that is centered in a pane. Lengths are in columns, and a line is two columns high.
pub(crate) struct RingDiagram<'a> {
    context: &'a RenderContext<'a>,
    /// The bounding box of the ring.
    area: Rect,
    shares: RingShares,
    segments: Vec<Segment>,
    center: Vec<Span<'a>>,
}

/// The position and the color of an arc. Angles are fractions of a turn, clockwise from the top.
struct Segment {
    start: f64,
    end: f64,
    /// The start of the part that belongs to nodes that are not up.
    unavailable_from: f64,
    hue: Hue,
    strength: f64,
    /// Whether the arc looks like the preceding one, so that a gap must separate them.
    needs_gap: bool,
}

/// The fill pattern of a point of the ring.
#[derive(Clone, Copy, PartialEq)]
enum Fill {
    Solid,
    /// The node is joining or leaving.
    Dotted,
    /// The node is not up.
    Hatched(Severity),
}

/// Returns the number of columns of a pane in which a ring is `lines` lines high.
pub(crate) fn pane_width(lines: u16) -> u16 {
    2 * lines + 2
}

/// Returns the bounding box of the largest circle that fits in `area` with a margin on each side.
fn fit_circle(area: Rect) -> Rect {
    let lines = area.height.min(area.width.saturating_sub(2) / 2);
    Rect {
        x: area.x + (area.width - 2 * lines) / 2,
        y: area.y + (area.height - lines) / 2,
        width: 2 * lines,
        height: lines,
    }
}

impl Widget for RingDiagram<'_> {
    fn render(mut self, area: Rect, buf: &mut Buffer) {
        self.area = fit_circle(area);
        if self.area.is_empty() {
            return;
        }
        for row in 0..self.area.height {
            self.render_row(row, buf);
        }
        self.render_labels(buf);
        self.render_center(buf);
    }
}

impl<'a> RingDiagram<'a> {
    /// Creates a ring with as many arcs as it can label in `area`. Its hole shows those lines of `center`
    /// that fit.
    pub(crate) fn new(context: &'a RenderContext<'a>, center: Vec<Span<'a>>, area: Rect) -> Self {
        let (app, area) = (context.app, fit_circle(area));
        let circumference = TAU * f64::from(area.height) * (1.0 + HOLE) / 2.0;
        let arcs_max = ((circumference / LABEL_SPACING) as usize).clamp(1, ARCS_MAX);
        let shares = context.cluster.ring_shares(&app.paging.query, arcs_max, context.local_now);
        let selected = app.selected.clone().map(ArcSubject::Node);
        let segments = lay_out_segments(&shares.arcs, selected, context.theme);
        Self { context, area, shares, segments, center }
    }

    /// Returns the title of the pane, which says what the arcs stand for.
    pub(crate) fn format_title(&self) -> String {
        let location =
            self.context.app.paging.query.location_name().map(|name| format!(" in {name}"));
        let grouping = match self.shares.grouping {
            Grouping::Nodes if self.area.width < 30 || location.is_some() => "",
            Grouping::Nodes => " ownership",
            Grouping::Zones => " by zone",
            Grouping::Regions => " by region",
        };
        format!("Ring{}{grouping}", location.unwrap_or_default())
    }

    /// Returns whether the arcs stand for regions or zones, which the user can open.
    pub(crate) fn is_grouped(&self) -> bool {
        self.shares.grouping != Grouping::Nodes
    }

    fn render_row(&self, row: u16, buf: &mut Buffer) {
        let y = self.area.y + row;
        let mut clickable: Vec<(Rect, usize)> = Vec::new();
        for column in 0..self.area.width {
            let x = self.area.x + column;

            let cell = if self.is_textured() {
                self.texture_cell(column, row)
            } else {
                self.block_cell(column, row)
            };
            let Some((index, glyph, style)) = cell else { continue };
            buf[(x, y)].set_char(glyph).set_style(style);
            match clickable.last_mut() {
                Some((run, arc)) if *arc == index && run.right() == x => run.width += 1,
                _ => clickable.push((Rect::new(x, y, 1, 1), index)),
            }
        }
        for (run, index) in clickable {
            let target = match self.shares.arcs[index].subject.clone() {
                ArcSubject::Node(uid) => ClickTarget::Node(uid),
                ArcSubject::Location { region, zone } => ClickTarget::Group { region, zone },
                ArcSubject::Range => continue,
            };
            self.context.add_click_region(run, target);
        }
    }

    fn is_large(&self) -> bool {
        self.area.height >= 16
    }

    /// Returns whether the arcs differ in their fill instead of in the colors of block characters.
    fn is_textured(&self) -> bool {
        self.context.theme.palette == Palette::Mono || self.context.theme.ascii
    }

    /// A large ring keeps half a line away from the borders of its pane.
    fn radius(&self) -> f64 {
        f64::from(self.area.height - u16::from(self.is_large()))
    }

    /// Returns the index of the arc at a point, and its fill there.
    fn locate(&self, x: f64, y: f64) -> Option<(usize, Fill)> {
        let (center, radius) = (f64::from(self.area.height), self.radius());
        let (dx, dy) = (x - center, y - center);
        let distance = (dx * dx + dy * dy).sqrt();
        if distance >= radius || distance < radius * HOLE {
            return None;
        }
        let turn = (dx.atan2(-dy) / TAU).rem_euclid(1.0);
        let index = self.segments.partition_point(|segment| segment.end <= turn);
        let (segment, arc) = (self.segments.get(index)?, &self.shares.arcs[index]);
        if segment.needs_gap && (turn - segment.start) * TAU * distance < 1.0 {
            return None;
        }
        let fill = if turn >= segment.unavailable_from {
            Fill::Hatched(arc.severity)
        } else if arc.is_moving {
            Fill::Dotted
        } else {
            Fill::Solid
        };
        Some((index, fill))
    }

    fn texture_cell(&self, column: u16, row: u16) -> Option<(usize, char, Style)> {
        let (index, fill) = self.locate(f64::from(column) + 0.5, f64::from(row) * 2.0 + 1.0)?;
        let hue = self.segments[index].hue;
        Some(match fill {
            Fill::Solid => (index, select_texture(hue), self.context.theme.text(hue)),
            Fill::Dotted => (index, '»', self.context.theme.text(hue)),
            Fill::Hatched(severity) => (index, '╱', self.context.theme.severity_style(severity)),
        })
    }

    /// Combines four samples into a block character. A cell has only two colors, so a third one is lost.
    fn block_cell(&self, column: u16, row: u16) -> Option<(usize, char, Style)> {
        // A terminal with only 16 colors may lack the quadrant characters, but has half blocks.
        let offsets = if self.context.theme.has_shades() { [0.25, 0.75] } else { [0.5, 0.5] };
        let samples: [Option<(usize, Color)>; 4] = std::array::from_fn(|quadrant| {
            let half_row = 2 * row + quadrant as u16 / 2;
            let (index, fill) =
                self.locate(f64::from(column) + offsets[quadrant % 2], f64::from(half_row) + 0.5)?;
            Some((index, self.color_at(index, fill, column, half_row)))
        });
        let (index, first) = samples.into_iter().flatten().next()?;
        let colors = samples.map(|sample| sample.map(|(_, color)| color));
        let is_edge = colors.contains(&None);

        let is_foreground =
            |color: Option<Color>| color == Some(first) || (is_edge && color.is_some());
        let mask: usize =
            (0..4).filter(|bit| is_foreground(colors[*bit])).map(|bit| 1 << bit).sum();
        // A background color also fills the space between lines, which some fonts leave in a full block.
        let background =
            colors.into_iter().find(|color| !is_foreground(*color)).unwrap_or(Some(first));
        Some((
            index,
            QUADRANTS[mask],
            Style::new().fg(first).bg(background.unwrap_or(Color::Reset)),
        ))
    }

    fn color_at(&self, index: usize, fill: Fill, column: u16, half_row: u16) -> Color {
        let segment = &self.segments[index];
        let (hue, is_gap) = match fill {
            Fill::Solid => (segment.hue, false),
            Fill::Dotted => (segment.hue, column.is_multiple_of(2) && half_row.is_multiple_of(2)),
            Fill::Hatched(severity) => {
                (Hue::for_severity(severity, segment.hue), (column + half_row) % 4 < 2)
            }
        };
        match (is_gap, self.context.theme.has_shades()) {
            (false, _) => self.context.theme.color(hue, segment.strength),
            (true, true) => self.context.theme.color(hue, PATTERN_STRENGTH),
            (true, false) => Color::Black,
        }
    }

    /// Labels each arc, unless the label would cover another one. Problems are labeled first.
    fn render_labels(&self, buf: &mut Buffer) {
        let radius = f64::from(self.area.height);
        let names = shorten_names(&self.shares.arcs, ((radius * (1.0 - HOLE)) as usize + 1).max(5));
        let mut order = Vec::from_iter(0..self.segments.len());
        order.sort_by_key(|index| self.shares.arcs[*index].severity == Severity::Ok);

        let mut taken: Vec<Rect> = Vec::new();
        for index in order {
            let (arc, segment) = (&self.shares.arcs[index], &self.segments[index]);
            let (mark, hue) = match arc.severity {
                Severity::Ok => (if arc.is_moving { MOVING } else { "" }, segment.hue),
                problem if arc.unavailable_share < arc.share => {
                    (severity_symbol(problem), segment.hue)
                }
                problem => (severity_symbol(problem), Hue::for_severity(problem, segment.hue)),
            };
            let padding = if self.is_textured() && self.is_large() { " " } else { "" };
            let label = format!("{padding}{mark}{}{padding}", names[index]);
            let place = self.place_label(segment, width(&label) as u16);
            if segment.end == segment.start || taken.iter().any(|other| other.intersects(place)) {
                continue;
            }

            let mut style = self.context.theme.badge(hue);
            if self.is_textured() {
                style = self.context.theme.text(hue).patch(self.context.theme.bold());
            } else if self.context.theme.has_shades() {
                style = style.bg(self.context.theme.color(hue, segment.strength));
            }
            Clear.render(place, buf);
            Span::styled(clip_to_width(&label, place.width.into()), style).render(place, buf);
            taken.push(place);
        }
    }

    fn place_label(&self, segment: &Segment, columns: u16) -> Rect {
        let center = f64::from(self.area.height);
        let (sin, cos) = ((segment.start + segment.end) / 2.0 * TAU).sin_cos();
        let distance = self.radius() * (1.0 + HOLE) / 2.0;
        let column = (center + sin * distance - f64::from(columns) / 2.0).round() as u16;
        let row = ((center - cos * distance) / 2.0) as u16;
        let column = column.min(self.area.width.saturating_sub(columns));
        Rect::new(self.area.x + column, self.area.y + row, columns, 1).intersection(self.area)
    }

    fn render_center(&self, buf: &mut Buffer) {
        let diameter = 2.0 * self.radius() * HOLE;
        let fitting = self.center.iter().filter(|text| text.width() as f64 <= diameter * 0.9);
        let lines = Vec::from_iter(fitting.take((diameter * 0.3) as usize));
        let top = (usize::from(self.area.height) - lines.len()) / 2;
        for (text, row) in lines.into_iter().zip(self.area.rows().skip(top)) {
            Line::from(text.clone()).centered().render(row, buf);
        }
    }
}

fn lay_out_segments(arcs: &[Arc], selected: Option<ArcSubject>, theme: &Theme) -> Vec<Segment> {
    let total = arcs.iter().map(|arc| arc.share).sum::<f64>().max(f64::MIN_POSITIVE);
    let selected = selected.filter(|selected| arcs.iter().any(|arc| arc.subject == *selected));
    let appearance = |arc: &Arc| {
        let hue = Hue::for_name(arc.name.trim_end_matches('…'));
        (theme.color(hue, 1.0), (theme.palette == Palette::Mono).then(|| select_texture(hue)))
    };

    let mut start = 0.0;
    let mut segments = Vec::new();
    for (arc, previous) in arcs.iter().zip(arcs.last().into_iter().chain(arcs)) {
        let end = start + arc.share / total;
        let is_dimmed = selected.as_ref().is_some_and(|selected| *selected != arc.subject);
        segments.push(Segment {
            start,
            end,
            unavailable_from: end - arc.unavailable_share / total,
            hue: Hue::for_name(arc.name.trim_end_matches('…')),
            strength: if is_dimmed { UNSELECTED_STRENGTH } else { 1.0 },
            needs_gap: arcs.len() > 1 && appearance(arc) == appearance(previous),
        });
        start = end;
    }
    segments
}

fn select_texture(hue: Hue) -> char {
    let Hue::Node(index) = hue else { return TEXTURES[0] };
    TEXTURES[index % TEXTURES.len()]
}

/// Returns the names of the arcs in at most `max_width` columns. Long names usually differ at their end, as
/// in `kvd-prod-3`, so their common prefix is removed first.
fn shorten_names(arcs: &[Arc], max_width: usize) -> Vec<String> {
    let first = arcs.first().map_or("", |arc| &arc.name);
    let is_too_long = arcs.iter().any(|arc| width(&arc.name) > max_width);
    let is_common =
        |prefix: &&str| arcs.iter().all(|arc| arc.name.starts_with(*prefix) && arc.name != *prefix);
    let prefixes = first.char_indices().filter(|(_, last)| !last.is_ascii_digit());
    let prefixes = prefixes.map(|(index, last)| &first[..index + last.len_utf8()]);
    let common = prefixes.take_while(is_common).last().filter(|_| is_too_long && arcs.len() > 1);

    let shorten = |arc: &Arc| match common {
        Some(prefix) => truncate_to_width(&format!("…{}", &arc.name[prefix.len()..]), max_width),
        None => truncate_to_width(&arc.name, max_width),
    };
    arcs.iter().map(shorten).collect()
}
