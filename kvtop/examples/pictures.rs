//! Draws frames of kvtop as SVG, as they are in a terminal: the pictures of the docs.
//!
//! `cargo run -p kvtop --features pictures --example pictures -- docs/images` writes them into `docs/images`. Append
//! `light` for a light background.

#[path = "../tests/ui/fixture/mod.rs"]
mod fixture;

use fixture::{Scene, draw, followed_closely};
use kvtop::app::App;
use kvtop::event::Event;
use kvtop::keymap::Action;
use kvtop::view::theme::{Background, Palette, Theme};
use ratatui_core::buffer::{Buffer, Cell};
use ratatui_core::style::{Color, Modifier};
use std::fmt::Write;
use std::path::PathBuf;

/// Size of a cell, and of the letters in it.
const CELL: (usize, usize) = (9, 18);
const LETTERS: usize = 15;

type Rgb = (u8, u8, u8);

fn main() -> std::io::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let folder = PathBuf::from(args.first().map_or(".", String::as_str));
    let light = args.get(1).is_some_and(|ground| ground == "light");
    let background = if light { Background::Light } else { Background::Dark };
    let theme = Theme { palette: Palette::Rgb, background, ascii: false };
    let app = followed_closely(&Scene::new(12, &[7]), 1_500);
    for (name, view) in [("kvtop-overview", Action::Overview), ("kvtop-ring", Action::Ring)] {
        let mut app: App = app.clone();
        for action in [Action::Span, view] {
            app.update(Event::Key(action), app.now);
        }
        let picture = svg(&draw(&app, &theme, 140, 44), background);
        std::fs::write(folder.join(format!("{name}.svg")), picture)?;
    }
    Ok(())
}

/// What a cell looks like: letters, ground, and whether they are bold.
#[derive(Clone, Copy, PartialEq)]
struct Look {
    ink: Rgb,
    ground: Rgb,
    bold: bool,
}

fn svg(frame: &Buffer, background: Background) -> String {
    let (ink, ground) = match background {
        Background::Light => ((50, 52, 56), (250, 250, 248)),
        _ => ((205, 207, 211), (22, 24, 28)),
    };
    let (width, height) = (usize::from(frame.area.width), usize::from(frame.area.height));
    let (across, down) = (width * CELL.0, height * CELL.1);
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {across} {down}\" \
         font-family=\"DejaVu Sans Mono, Menlo, Consolas, monospace\" font-size=\"{LETTERS}\" \
         xml:space=\"preserve\"><rect width=\"{across}\" height=\"{down}\" fill=\"{}\"/>\n",
        hex(ground)
    );
    for (row, cells) in frame.content.chunks(width).enumerate() {
        let looks: Vec<Look> = cells.iter().map(|cell| look(cell, ink, ground)).collect();
        let mut from = 0;
        while from < width {
            let kind = kind(cells[from].symbol());
            let same =
                |at: &usize| looks[*at] == looks[from] && self::kind(cells[*at].symbol()) == kind;
            let to = (from..width).take_while(same).last().unwrap_or(from) + 1;
            run(&mut out, &cells[from..to], looks[from], (from, row), ground);
            from = to;
        }
    }
    out + "</svg>\n"
}

/// Cells that look the same, as a rectangle of their ground and what stands on it.
fn run(out: &mut String, cells: &[Cell], look: Look, (column, row): (usize, usize), page: Rgb) {
    let (x, y, wide) = (column * CELL.0, row * CELL.1, cells.len() * CELL.0);
    let mut block = |y: f64, height: f64, color: Rgb| {
        let color = hex(color);
        let _ = writeln!(
            out,
            "<rect x=\"{x}\" y=\"{y}\" width=\"{wide}\" height=\"{height}\" fill=\"{color}\"/>"
        );
    };
    if look.ground != page {
        block(y as f64, CELL.1 as f64, look.ground);
    }
    if let Some((from, to)) = shape(cells[0].symbol()) {
        let high = CELL.1 as f64;
        return block(y as f64 + from * high, (to - from) * high, look.ink);
    }
    if kind(cells[0].symbol()) == Kind::Dots {
        return dots(out, cells, look.ink, (x, y));
    }
    if kind(cells[0].symbol()) == Kind::Lines {
        return lines(out, cells, look.ink, (x, y));
    }
    let text: String = cells.iter().map(Cell::symbol).collect();
    let start = text.len() - text.trim_start().len();
    let text = text.trim();
    if text.is_empty() {
        return;
    }
    let text_width = text.chars().count() * CELL.0;
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;");
    let weight = if look.bold { " font-weight=\"bold\"" } else { "" };
    let _ = writeln!(
        out,
        "<text x=\"{}\" y=\"{}\" textLength=\"{text_width}\" fill=\"{}\"{weight}>{escaped}</text>",
        x + start * CELL.0,
        y + 14,
        hex(look.ink)
    );
}

/// Lines from the middle of each cell to its sides, as one path: letters would leave gaps.
fn lines(out: &mut String, cells: &[Cell], ink: Rgb, (x, y): (usize, usize)) {
    let mut path = String::new();
    for (at, cell) in cells.iter().enumerate() {
        let (x, middle) = (x + at * CELL.0, (x + at * CELL.0 + 4, y + 9));
        let symbol = cell.symbol();
        let mut to = |signs: &str, line: String| {
            if signs.contains(symbol) {
                path += &line;
            }
        };
        to("─┐┘┤┬┴┼", format!("M{x} {}h5v1h-5z", middle.1));
        to("─┌└├┬┴┼", format!("M{} {}h5v1h-5z", middle.0, middle.1));
        to("│└┘├┤┴┼┊", format!("M{} {y}h1v10h-1z", middle.0));
        to("│┌┐├┤┬┼┊", format!("M{} {}h1v9h-1z", middle.0, middle.1));
    }
    let _ = writeln!(out, "<path d=\"{path}\" fill=\"{}\"/>", hex(ink));
}

/// Braille of charts, where dots stand on each other: a dashed line for each of its two columns.
fn dots(out: &mut String, cells: &[Cell], ink: Rgb, (x, y): (usize, usize)) {
    const SIDES: [u32; 2] = [0x47, 0xb8];
    let mut path = String::new();
    for (at, cell) in cells.iter().enumerate() {
        let bits = cell.symbol().chars().next().map_or(0, |c| u32::from(c) - 0x2800);
        for (side, mask) in SIDES.into_iter().enumerate() {
            let high = (bits & mask).count_ones() as f64;
            if high > 0.0 {
                let right = (x + at * CELL.0) as f64 + 2.2 + 4.5 * side as f64;
                let _ = write!(path, "M{right:.1} {}v-{}", y + 17, 4.5 * high - 2.5);
            }
        }
    }
    let dashes = "stroke-width=\"2\" stroke-dasharray=\"2 2.5\"";
    let _ = writeln!(out, "<path d=\"{path}\" stroke=\"{}\" {dashes}/>", hex(ink));
}

/// What is drawn in one go.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Text,
    Lines,
    Dots,
    Shape(f64, f64),
}

fn kind(symbol: &str) -> Kind {
    match (shape(symbol), symbol.chars().next()) {
        (Some((from, to)), _) => Kind::Shape(from, to),
        (None, Some('\u{2800}'..='\u{28ff}')) => Kind::Dots,
        (None, Some('\u{2500}'..='\u{257f}')) => Kind::Lines,
        _ => Kind::Text,
    }
}

/// Part of its cell, from above, that a block fills.
fn shape(symbol: &str) -> Option<(f64, f64)> {
    const HEIGHTS: [&str; 8] = ["▁", "▂", "▃", "▄", "▅", "▆", "▇", "█"];
    if symbol == "▀" {
        return Some((0.0, 0.5));
    }
    let eighths = HEIGHTS.iter().position(|height| *height == symbol)? + 1;
    Some((1.0 - eighths as f64 / 8.0, 1.0))
}

fn look(cell: &Cell, ink: Rgb, ground: Rgb) -> Look {
    let rgb = |color: Color, or: Rgb| match color {
        Color::Rgb(r, g, b) => (r, g, b),
        _ => or,
    };
    let has = |modifier| cell.modifier.contains(modifier);
    let (mut ink, mut ground) = (rgb(cell.fg, ink), rgb(cell.bg, ground));
    if has(Modifier::DIM) {
        let half = |a: u8, b: u8| ((u16::from(a) + u16::from(b)) / 2) as u8;
        ink = (half(ink.0, ground.0), half(ink.1, ground.1), half(ink.2, ground.2));
    }
    if has(Modifier::REVERSED) {
        (ink, ground) = (ground, ink);
    }
    Look { ink, ground, bold: has(Modifier::BOLD) }
}

fn hex((r, g, b): Rgb) -> String {
    format!("#{r:02x}{g:02x}{b:02x}")
}
