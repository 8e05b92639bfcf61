//! Converts terminal frames to SVG. Blocks, borders and braille are drawn as shapes, because the glyphs of
//! a font would leave gaps between cells.

use kvtop::view::theme::Background;
use ratatui::buffer::{Buffer, Cell};
use ratatui::style::{Color, Modifier};
use std::collections::BTreeMap;

/// The width and the height of a cell, in pixels.
const CELL_WIDTH: usize = 8;
const CELL_HEIGHT: usize = 16;

/// The space around the terminal, in pixels.
const MARGIN: usize = 8;

type Rgb = [u8; 3];

/// The resolved colors and font weight of a terminal cell.
#[derive(Clone, Copy, PartialEq)]
struct CellStyle {
    fg: Rgb,
    bg: Rgb,
    is_bold: bool,
}

/// The way in which a cell is drawn.
#[derive(Clone, Copy, PartialEq)]
enum Glyph {
    Text,
    Braille,
    /// Rectangles within the cell, each as x, y, width and height.
    Shapes(&'static [[usize; 4]]),
    /// The whole cell, in a mixture of its colors. The value is the foreground's part, in quarters.
    Shade(u16),
}

/// Returns an SVG document that shows `frame`.
pub(crate) fn render_frame(frame: &Buffer, background: Background) -> String {
    format!(
        "{}{}</svg>\n",
        open_document(frame, background),
        list_elements(frame, background).concat()
    )
}

/// Returns an SVG document that shows each frame for `seconds`, in a loop. A program that does not play
/// animations shows the frame at index `poster`.
///
/// An element that stays the same in consecutive frames is written once, which keeps the file small.
pub(crate) fn render_animation(
    frames: &[Buffer],
    poster: usize,
    seconds: f64,
    background: Background,
) -> String {
    let mut visible_since = BTreeMap::<String, usize>::new();
    let mut by_interval = BTreeMap::<(usize, usize), String>::new();
    for index in 0..=frames.len() {
        let elements =
            frames.get(index).map(|frame| list_elements(frame, background)).unwrap_or_default();
        let visible = elements.into_iter().map(|element| {
            let since = visible_since.remove(&element).unwrap_or(index);
            (element, since)
        });
        let visible = BTreeMap::from_iter(visible);
        for (element, since) in std::mem::replace(&mut visible_since, visible) {
            by_interval.entry((since, index)).or_default().push_str(&element);
        }
    }

    let duration = seconds * frames.len() as f64;
    let mut styles = format!("g{{animation:{duration:.2}s step-end infinite}}\n");
    let mut groups = String::new();
    for (number, ((from, to), elements)) in by_interval.into_iter().enumerate() {
        let [start, end] = [from, to].map(|index| 100.0 * index as f64 / frames.len() as f64);
        styles += &format!(
            "@keyframes k{number}{{0%{{opacity:0}}{start:.2}%{{opacity:1}}{end:.2}%,to{{opacity:0}}}}\n"
        );
        let opacity = u8::from((from..to).contains(&poster));
        groups += &format!(
            "<g opacity=\"{opacity}\" style=\"animation-name:k{number}\">{elements}</g>\n"
        );
    }
    format!(
        "{}<style>{styles}</style>\n{groups}</svg>\n",
        open_document(&frames[poster], background)
    )
}

fn open_document(frame: &Buffer, background: Background) -> String {
    let width = usize::from(frame.area.width) * CELL_WIDTH + 2 * MARGIN;
    let height = usize::from(frame.area.height) * CELL_HEIGHT + 2 * MARGIN;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"-{MARGIN} -{MARGIN} {width} {height}\" \
         font-family=\"DejaVu Sans Mono, Menlo, Consolas, monospace\" font-size=\"13.3\">\n\
         <style>path{{shape-rendering:crispEdges}}.l{{shape-rendering:auto}}\
         .b{{stroke-width:2.6;stroke-dasharray:2.6 1.4;shape-rendering:auto}}</style>\n\
         <rect x=\"-{MARGIN}\" y=\"-{MARGIN}\" width=\"{width}\" height=\"{height}\" rx=\"6\" fill=\"{}\"/>\n",
        format_color(select_default_style(background).bg)
    )
}

fn select_default_style(background: Background) -> CellStyle {
    let (fg, bg) = match background {
        Background::Light => ([50, 52, 56], [250, 250, 248]),
        Background::Dark | Background::Unknown => ([205, 207, 211], [22, 24, 28]),
    };
    CellStyle { fg, bg, is_bold: false }
}

/// Returns the markup of each horizontal run of cells that have the same style and kind of glyph.
fn list_elements(frame: &Buffer, background: Background) -> Vec<String> {
    let default = select_default_style(background);
    let describe = |cell: &Cell| (resolve_style(cell, default), classify_glyph(cell.symbol()));
    let mut elements = Vec::new();
    for (row, cells) in frame.content.chunks(usize::from(frame.area.width)).enumerate() {
        let (mut x, y) = (0, row * CELL_HEIGHT);
        for run in cells.chunk_by(|a, b| describe(a) == describe(b)) {
            let ((style, glyph), width) = (describe(&run[0]), run.len() * CELL_WIDTH);
            let fill =
                |color| draw_shapes(&[[0, 0, CELL_WIDTH, CELL_HEIGHT]], color, x, y, run.len());
            let mut element = if style.bg == default.bg { String::new() } else { fill(style.bg) };
            match glyph {
                Glyph::Text => element += &draw_text(run, style, x, y),
                Glyph::Braille => element += &draw_braille(run, style.fg, x, y),
                Glyph::Shapes(_) if style.fg == style.bg => {}
                Glyph::Shapes(shapes) => element += &draw_shapes(shapes, style.fg, x, y, run.len()),
                Glyph::Shade(quarters) => element = fill(mix(style.bg, style.fg, quarters)),
            }
            elements.extend(Some(element).filter(|element| !element.is_empty()));
            x += width;
        }
    }
    elements
}

fn draw_text(cells: &[Cell], style: CellStyle, x: usize, y: usize) -> String {
    let text: String = cells.iter().map(Cell::symbol).collect();
    let x = x + (text.len() - text.trim_start().len()) * CELL_WIDTH;
    let (text, baseline, color) = (text.trim(), y + 12, format_color(style.fg));
    if text.is_empty() {
        return String::new();
    }
    // Browsers collapse ordinary spaces, which would misalign the columns.
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace(' ', "\u{a0}");
    let weight = if style.is_bold { " font-weight=\"bold\"" } else { "" };
    let length = text.chars().count() * CELL_WIDTH;
    format!(
        "<text x=\"{x}\" y=\"{baseline}\" textLength=\"{length}\" fill=\"{color}\"{weight}>{escaped}</text>"
    )
}

/// Draws the same shapes in `cells` consecutive cells.
fn draw_shapes(shapes: &[[usize; 4]], color: Rgb, x: usize, y: usize, cells: usize) -> String {
    let mut path = String::new();
    for &[left, top, width, height] in shapes {
        let (copies, width) = if width == CELL_WIDTH { (1, width * cells) } else { (cells, width) };
        for copy in 0..copies {
            path += &format!(
                "M{} {}h{width}v{height}h-{width}z",
                x + copy * CELL_WIDTH + left,
                y + top
            );
        }
    }
    // Without anti-aliasing, some lines would disappear when the picture is scaled down.
    let is_line = shapes.iter().any(|[_, _, width, height]| *width == 1 || *height == 1);
    let class = if is_line { " class=\"l\"" } else { "" };
    format!("<path{class} d=\"{path}\" fill=\"{}\"/>", format_color(color))
}

/// Draws each horizontal run of braille dots as a dashed line.
fn draw_braille(cells: &[Cell], color: Rgb, x: usize, y: usize) -> String {
    const DOT_ROWS: [[u32; 2]; 4] = [[0x01, 0x08], [0x02, 0x10], [0x04, 0x20], [0x40, 0x80]];
    const PITCH: usize = CELL_WIDTH / 2;
    let patterns =
        Vec::from_iter(cells.iter().flat_map(|cell| cell.symbol().chars()).map(u32::from));
    let mut path = String::new();
    for (row, masks) in DOT_ROWS.into_iter().enumerate() {
        let dots = Vec::from_iter(
            patterns.iter().flat_map(|pattern| masks.map(|mask| pattern & mask != 0)),
        );
        let mut left = x + 1;
        for run in dots.chunk_by(|a, b| a == b) {
            if run[0] {
                path += &format!("M{left} {}h{}", y + row * PITCH + 2, run.len() * PITCH - 1);
            }
            left += run.len() * PITCH;
        }
    }
    format!("<path class=\"b\" d=\"{path}\" stroke=\"{}\"/>", format_color(color))
}

fn classify_glyph(symbol: &str) -> Glyph {
    const TOP: [usize; 4] = [0, 0, 8, 8];
    const BOTTOM: [usize; 4] = [0, 8, 8, 8];
    const TOP_LEFT: [usize; 4] = [0, 0, 4, 8];
    const TOP_RIGHT: [usize; 4] = [4, 0, 4, 8];
    const BOTTOM_LEFT: [usize; 4] = [0, 8, 4, 8];
    const BOTTOM_RIGHT: [usize; 4] = [4, 8, 4, 8];
    const HORIZONTAL: [usize; 4] = [0, 8, 8, 1];
    const VERTICAL: [usize; 4] = [4, 0, 1, 16];
    const UP: [usize; 4] = [4, 0, 1, 8];
    const DOWN: [usize; 4] = [4, 9, 1, 7];
    const LEFT: [usize; 4] = [0, 8, 4, 1];
    const RIGHT: [usize; 4] = [5, 8, 3, 1];
    Glyph::Shapes(match symbol.chars().next().unwrap_or(' ') {
        '\u{2800}'..='\u{28ff}' => return Glyph::Braille,
        '░' => return Glyph::Shade(1),
        '▒' => return Glyph::Shade(2),
        '▓' => return Glyph::Shade(3),
        '■' => &[[0, 4, 7, 8]],
        '▁' => &[[0, 14, 8, 2]],
        '▂' => &[[0, 12, 8, 4]],
        '▃' => &[[0, 10, 8, 6]],
        '▄' => &[BOTTOM],
        '▅' => &[[0, 6, 8, 10]],
        '▆' => &[[0, 4, 8, 12]],
        '▇' => &[[0, 2, 8, 14]],
        '█' => &[[0, 0, 8, 16]],
        '▀' => &[TOP],
        '▘' => &[TOP_LEFT],
        '▝' => &[TOP_RIGHT],
        '▖' => &[BOTTOM_LEFT],
        '▗' => &[BOTTOM_RIGHT],
        '▌' => &[TOP_LEFT, BOTTOM_LEFT],
        '▐' => &[TOP_RIGHT, BOTTOM_RIGHT],
        '▞' => &[TOP_RIGHT, BOTTOM_LEFT],
        '▚' => &[TOP_LEFT, BOTTOM_RIGHT],
        '▛' => &[TOP, BOTTOM_LEFT],
        '▜' => &[TOP, BOTTOM_RIGHT],
        '▙' => &[BOTTOM, TOP_LEFT],
        '▟' => &[BOTTOM, TOP_RIGHT],
        '─' => &[HORIZONTAL],
        '│' => &[VERTICAL],
        '╭' => &[DOWN, RIGHT],
        '╮' => &[DOWN, LEFT],
        '╰' => &[UP, RIGHT],
        '╯' => &[UP, LEFT],
        '├' => &[VERTICAL, RIGHT],
        '┤' => &[VERTICAL, LEFT],
        '┬' => &[HORIZONTAL, DOWN],
        '┴' => &[HORIZONTAL, UP],
        '┼' => &[HORIZONTAL, VERTICAL],
        _ => return Glyph::Text,
    })
}

fn resolve_style(cell: &Cell, default: CellStyle) -> CellStyle {
    let mut fg = resolve_color(cell.fg).unwrap_or(default.fg);
    let mut bg = resolve_color(cell.bg).unwrap_or(default.bg);
    if cell.modifier.contains(Modifier::DIM) {
        fg = mix(bg, fg, 2);
    }
    if cell.modifier.contains(Modifier::REVERSED) {
        (fg, bg) = (bg, fg);
    }
    CellStyle { fg, bg, is_bold: cell.modifier.contains(Modifier::BOLD) }
}

/// Returns the color that a typical terminal shows, or `None` for its default color.
fn resolve_color(color: Color) -> Option<Rgb> {
    Some(match color {
        Color::Rgb(r, g, b) => [r, g, b],
        Color::Indexed(grey @ 232..) => [8 + 10 * (grey - 232); 3],
        Color::Indexed(cube @ 16..) => {
            [36, 6, 1].map(|size| [0, 95, 135, 175, 215, 255][usize::from((cube - 16) / size % 6)])
        }
        Color::Black => [0, 0, 0],
        Color::Red => [204, 0, 0],
        Color::Green => [78, 154, 6],
        Color::Yellow => [196, 160, 0],
        Color::Blue => [52, 101, 164],
        Color::Magenta => [117, 80, 123],
        Color::Cyan => [6, 152, 154],
        Color::LightRed => [239, 41, 41],
        Color::LightGreen => [138, 226, 52],
        Color::LightBlue => [114, 159, 207],
        Color::LightMagenta => [173, 127, 168],
        Color::LightCyan => [52, 226, 226],
        _ => return None,
    })
}

/// Mixes two colors. `quarters` is the part of `to`.
fn mix(from: Rgb, to: Rgb, quarters: u16) -> Rgb {
    [0, 1, 2].map(|index| {
        ((u16::from(from[index]) * (4 - quarters) + u16::from(to[index]) * quarters) / 4) as u8
    })
}

fn format_color([r, g, b]: Rgb) -> String {
    format!("#{r:02x}{g:02x}{b:02x}")
}
