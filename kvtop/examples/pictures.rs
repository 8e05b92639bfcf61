//! Renders the SVG screenshots in the documentation from a kvtop recording.
//!
//! Usage: `pictures RECORDING DIRECTORY [light]`. The screenshots show the end of the recording.
//! `pictures.sh` records a real cluster and then runs this program.

use anyhow::{Context, Result, bail, ensure};
use kvtop::app::App;
use kvtop::event::Event;
use kvtop::keymap::Action;
use kvtop::record::RecordingReader;
use kvtop::view::theme::{Background, Palette, Theme};
use ratatui_core::buffer::{Buffer, Cell};
use ratatui_core::layout::Rect;
use ratatui_core::style::{Color, Modifier};
use std::fmt::Write;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;

/// The size of the simulated terminal, in cells.
const TERMINAL: Rect = Rect::new(0, 0, 140, 44);

/// The width and height of a cell, in pixels.
const CELL: (usize, usize) = (9, 18);

const FONT_SIZE: usize = 15;

type Rgb = (u8, u8, u8);

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (recording, directory, background) = match &args[..] {
        [recording, directory] => (recording, directory, Background::Dark),
        [recording, directory, light] if light == "light" => {
            (recording, directory, Background::Light)
        }
        _ => bail!("usage: pictures RECORDING DIRECTORY [light]"),
    };
    let theme = Theme { palette: Palette::Rgb, background, ascii: false };
    let mut app =
        replay_recording(recording).with_context(|| format!("failed to replay {recording}"))?;
    for (name, view) in [("kvtop-overview.svg", Action::Overview), ("kvtop-ring.svg", Action::Ring)]
    {
        app.update(Event::Key(view), app.now);
        let mut frame = Buffer::empty(TERMINAL);
        kvtop::view::render(&app, &theme, TERMINAL, &mut frame);
        let path = Path::new(directory).join(name);
        std::fs::write(&path, frame_to_svg(&frame, background))
            .with_context(|| format!("failed to write {}", path.display()))?;
    }
    Ok(())
}

/// Returns the dashboard state at the end of a recording.
fn replay_recording(path: &str) -> Result<App> {
    let mut recording = RecordingReader::new(BufReader::new(File::open(path)?))?;
    let mut app = App::new(&[], 1_000, 0);
    while let Some((time, event)) = recording.read_record()? {
        app.update(Event::Replayed(event, time), time);
    }
    ensure!(app.samples > 0, "the recording contains no samples");
    Ok(app)
}

/// The resolved colors and font weight of a terminal cell.
#[derive(Clone, Copy, PartialEq)]
struct CellStyle {
    fg: Rgb,
    bg: Rgb,
    bold: bool,
}

/// Converts a rendered frame to an SVG document.
fn frame_to_svg(frame: &Buffer, background: Background) -> String {
    let (fg, bg) = match background {
        Background::Light => ((50, 52, 56), (250, 250, 248)),
        _ => ((205, 207, 211), (22, 24, 28)),
    };
    let (width, height) = (usize::from(frame.area.width), usize::from(frame.area.height));
    let (svg_width, svg_height) = (width * CELL.0, height * CELL.1);
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {svg_width} {svg_height}\" \
         font-family=\"DejaVu Sans Mono, Menlo, Consolas, monospace\" font-size=\"{FONT_SIZE}\">\
         <rect width=\"{svg_width}\" height=\"{svg_height}\" fill=\"{}\"/>\n",
        format_hex_color(bg)
    );
    for (row, cells) in frame.content.chunks(width).enumerate() {
        let styles: Vec<CellStyle> = cells.iter().map(|cell| resolve_style(cell, fg, bg)).collect();
        let mut from = 0;
        while from < width {
            let kind = classify_glyph(cells[from].symbol());
            let same = |at: &usize| {
                styles[*at] == styles[from] && classify_glyph(cells[*at].symbol()) == kind
            };
            let to = (from..width).take_while(same).last().unwrap_or(from) + 1;
            draw_run(&mut out, &cells[from..to], styles[from], from, row, bg);
            from = to;
        }
    }
    out + "</svg>\n"
}

/// Draws a horizontal sequence of cells that have the same style and glyph kind. Draws the
/// background first, then the content.
fn draw_run(
    out: &mut String,
    cells: &[Cell],
    style: CellStyle,
    column: usize,
    row: usize,
    page_bg: Rgb,
) {
    let (x, y, width) = (column * CELL.0, row * CELL.1, cells.len() * CELL.0);
    let mut block = |y: f64, height: f64, color: Rgb| {
        let color = format_hex_color(color);
        let _ = writeln!(
            out,
            "<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" fill=\"{color}\"/>"
        );
    };
    if style.bg != page_bg {
        block(y as f64, CELL.1 as f64, style.bg);
    }
    if let Some((from, to)) = block_vertical_extent(cells[0].symbol()) {
        let high = CELL.1 as f64;
        return block(y as f64 + from * high, (to - from) * high, style.fg);
    }
    if classify_glyph(cells[0].symbol()) == GlyphKind::Braille {
        return draw_braille(out, cells, style.fg, x, y);
    }
    if classify_glyph(cells[0].symbol()) == GlyphKind::Border {
        return draw_borders(out, cells, style.fg, x, y);
    }
    let text: String = cells.iter().map(Cell::symbol).collect();
    let start = text.len() - text.trim_start().len();
    let text = text.trim();
    if text.is_empty() {
        return;
    }
    let text_width = text.chars().count() * CELL.0;
    // Use no-break spaces, because browsers collapse ordinary ones and would misalign the columns.
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace(' ', "\u{a0}");
    let weight = if style.bold { " font-weight=\"bold\"" } else { "" };
    let _ = writeln!(
        out,
        "<text x=\"{}\" y=\"{}\" textLength=\"{text_width}\" fill=\"{}\"{weight}>{escaped}</text>",
        x + start * CELL.0,
        y + 14,
        format_hex_color(style.fg)
    );
}

/// Draws box-drawing characters as a single SVG path, because font glyphs would leave gaps between
/// cells.
fn draw_borders(out: &mut String, cells: &[Cell], fg: Rgb, x: usize, y: usize) {
    let mut path = String::new();
    for (at, cell) in cells.iter().enumerate() {
        let (x, middle) = (x + at * CELL.0, (x + at * CELL.0 + 4, y + 9));
        let symbol = cell.symbol();
        let mut to = |symbols: &str, line: String| {
            if symbols.contains(symbol) {
                path += &line;
            }
        };
        to("─┐┘┤┬┴┼", format!("M{x} {}h5v1h-5z", middle.1));
        to("─┌└├┬┴┼", format!("M{} {}h5v1h-5z", middle.0, middle.1));
        to("│└┘├┤┴┼┊", format!("M{} {y}h1v10h-1z", middle.0));
        to("│┌┐├┤┬┼┊", format!("M{} {}h1v9h-1z", middle.0, middle.1));
    }
    let _ = writeln!(out, "<path d=\"{path}\" fill=\"{}\"/>", format_hex_color(fg));
}

/// Draws the braille characters of a chart, with a dashed line for each column of dots.
fn draw_braille(out: &mut String, cells: &[Cell], fg: Rgb, x: usize, y: usize) {
    const COLUMN_MASKS: [u32; 2] = [0x47, 0xb8];
    let mut path = String::new();
    for (at, cell) in cells.iter().enumerate() {
        let bits = cell.symbol().chars().next().map_or(0, |c| u32::from(c) - 0x2800);
        for (side, mask) in COLUMN_MASKS.into_iter().enumerate() {
            let high = (bits & mask).count_ones() as f64;
            if high > 0.0 {
                let right = (x + at * CELL.0) as f64 + 2.2 + 4.5 * side as f64;
                let _ = write!(path, "M{right:.1} {}v-{}", y + 17, 4.5 * high - 2.5);
            }
        }
    }
    let dashes = "stroke-width=\"2\" stroke-dasharray=\"2 2.5\"";
    let _ = writeln!(out, "<path d=\"{path}\" stroke=\"{}\" {dashes}/>", format_hex_color(fg));
}

/// The kind of character in a cell, which determines how it is drawn.
#[derive(Clone, Copy, Debug, PartialEq)]
enum GlyphKind {
    Text,
    Border,
    Braille,
    Block(f64, f64),
}

fn classify_glyph(symbol: &str) -> GlyphKind {
    match (block_vertical_extent(symbol), symbol.chars().next()) {
        (Some((from, to)), _) => GlyphKind::Block(from, to),
        (None, Some('\u{2800}'..='\u{28ff}')) => GlyphKind::Braille,
        (None, Some('\u{2500}'..='\u{257f}')) => GlyphKind::Border,
        _ => GlyphKind::Text,
    }
}

/// Returns the top and bottom of a block character as fractions of the cell height.
fn block_vertical_extent(symbol: &str) -> Option<(f64, f64)> {
    const HEIGHTS: [&str; 8] = ["▁", "▂", "▃", "▄", "▅", "▆", "▇", "█"];
    if symbol == "▀" {
        return Some((0.0, 0.5));
    }
    let eighths = HEIGHTS.iter().position(|height| *height == symbol)? + 1;
    Some((1.0 - eighths as f64 / 8.0, 1.0))
}

fn resolve_style(cell: &Cell, fg: Rgb, bg: Rgb) -> CellStyle {
    let rgb = |color: Color, or: Rgb| match color {
        Color::Rgb(r, g, b) => (r, g, b),
        _ => or,
    };
    let has = |modifier| cell.modifier.contains(modifier);
    let (mut fg, mut bg) = (rgb(cell.fg, fg), rgb(cell.bg, bg));
    if has(Modifier::DIM) {
        let half = |a: u8, b: u8| ((u16::from(a) + u16::from(b)) / 2) as u8;
        fg = (half(fg.0, bg.0), half(fg.1, bg.1), half(fg.2, bg.2));
    }
    if has(Modifier::REVERSED) {
        (fg, bg) = (bg, fg);
    }
    CellStyle { fg, bg, bold: has(Modifier::BOLD) }
}

fn format_hex_color((r, g, b): Rgb) -> String {
    format!("#{r:02x}{g:02x}{b:02x}")
}
