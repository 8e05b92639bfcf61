//! Status symbols and colors. Every status is conveyed by a symbol, so the dashboard is fully
//! usable without color.

use crate::state::Severity;
use ratatui_core::buffer::Buffer;
use ratatui_core::style::{Color, Modifier, Style};

/// The color capability of a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Palette {
    /// Monochrome output, in which cells have no foreground or background color.
    ///
    /// A separate palette is needed because crossterm cannot be relied on to strip colors. Under
    /// `NO_COLOR`, it replaces each color with a full reset, which also clears text attributes.
    Mono,
    Ansi16,
    Indexed,
    Rgb,
}

/// The terminal's background color.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Background {
    /// The background color is unknown, so colors must be readable on both dark and light
    /// backgrounds.
    Unknown,
    Dark,
    Light,
}

/// The colors and character set used for drawing.
#[derive(Clone, Copy, Debug)]
pub struct Theme {
    pub palette: Palette,
    pub background: Background,
    /// Whether to draw only ASCII characters.
    pub ascii: bool,
}

/// A color in its 16-color, 256-color and RGB variants.
type Colors = [Color; 3];

impl Theme {
    /// The monochrome theme with Unicode symbols.
    pub const MONO: Self =
        Self { palette: Palette::Mono, background: Background::Unknown, ascii: false };

    /// Returns the style for a severity. Uses orange and vermilion from the colorblind-safe
    /// Okabe-Ito palette. Healthy and unknown states have no color.
    pub fn severity_style(&self, level: Severity) -> Style {
        match level {
            Severity::Ok | Severity::Unknown => Style::new(),
            Severity::Warn => self.pick_color(
                [Color::Yellow, Color::Indexed(214), Color::Rgb(230, 159, 0)],
                [Color::Yellow, Color::Indexed(136), Color::Rgb(180, 125, 0)],
                [Color::Red, Color::Indexed(130), Color::Rgb(150, 84, 0)],
            ),
            Severity::Critical => {
                let both = [Color::LightRed, Color::Indexed(166), Color::Rgb(213, 94, 0)];
                let light = [Color::LightRed, Color::Indexed(160), Color::Rgb(190, 50, 30)];
                self.pick_color(both, both, light).add_modifier(Modifier::BOLD)
            }
        }
    }

    /// Returns the sky blue style that is used for charts and for informational messages from
    /// kvtop.
    pub fn note_style(&self) -> Style {
        self.pick_color(
            [Color::Cyan, Color::Indexed(74), Color::Rgb(86, 180, 233)],
            [Color::Cyan, Color::Indexed(32), Color::Rgb(0, 125, 190)],
            [Color::Blue, Color::Indexed(25), Color::Rgb(30, 100, 160)],
        )
    }

    /// Returns the style for drawing a chart. The style is dimmed unless `bright` is set. If
    /// `level` is warning or critical, the chart uses that severity's color.
    pub fn chart_style(&self, level: Severity, bright: bool) -> Style {
        let style =
            if level > Severity::Unknown { self.severity_style(level) } else { self.note_style() };
        let style = style.remove_modifier(Modifier::BOLD);
        if bright { style } else { style.add_modifier(Modifier::DIM) }
    }

    /// Returns whether the palette has enough colors to distinguish nodes.
    pub fn can_color_nodes(&self) -> bool {
        matches!(self.palette, Palette::Indexed | Palette::Rgb) && !self.ascii
    }

    /// Returns the color for the node at `index` in a cluster of `node_count` nodes. A `strength`
    /// below 1 blends the color with the background. The hues reserved for warnings and charts are
    /// never used.
    pub fn node_color(&self, index: usize, node_count: usize, strength: f64) -> Color {
        // Step by about 2/5 of the hue range so that adjacent nodes get distinct colors.
        let node_count = node_count.max(1);
        let step = (2 * node_count / 5).max(1);
        let step = (step..).find(|step| gcd(*step, node_count) == 1).unwrap_or(1);
        let part = (index * step % node_count) as f64 / node_count as f64;
        // Use the hues from lime to teal and from blue to pink.
        let degrees = part * 200.0;
        let degrees = if degrees < 95.0 { 75.0 + degrees } else { 130.0 + degrees };
        let lightness = match (self.background, index % 2) {
            (Background::Light, 0) => 0.40,
            (Background::Light, _) => 0.52,
            (_, 0) => 0.64,
            _ => 0.52,
        };
        self.nearest_color(blend_rgb(
            hsl_to_rgb(degrees, 0.50, lightness),
            self.background_rgb(),
            1.0 - strength,
        ))
    }

    /// Returns the color for critical conditions. A `strength` below 1 blends the color with the
    /// background.
    pub fn critical_color(&self, strength: f64) -> Color {
        let full = if self.background == Background::Light { [190, 50, 30] } else { [235, 95, 70] };
        self.nearest_color(blend_rgb(full, self.background_rgb(), 1.0 - strength))
    }

    /// Returns the color of replicas that are being transferred.
    pub fn transfer_color(&self) -> Color {
        let light = self.background == Background::Light;
        self.nearest_color(if light { [30, 100, 160] } else { [160, 220, 255] })
    }

    fn background_rgb(&self) -> [u8; 3] {
        match self.background {
            Background::Light => [250, 250, 248],
            Background::Dark => [22, 24, 28],
            Background::Unknown => [70, 72, 76],
        }
    }

    /// Converts an RGB value to the nearest color in the palette.
    fn nearest_color(&self, rgb: [u8; 3]) -> Color {
        let [r, g, b] = rgb;
        if self.palette == Palette::Rgb {
            return Color::Rgb(r, g, b);
        }
        // The 6x6x6 color cube has its levels at 0, 95, 135, 175, 215 and 255.
        let step = |value: u8| match value {
            0..48 => 0,
            48..115 => 1,
            value => (value - 35) / 40,
        };
        Color::Indexed(16 + 36 * step(r) + 6 * step(g) + step(b))
    }

    /// Returns the style for labels, borders and secondary text.
    pub fn dim(&self) -> Style {
        Style::new().add_modifier(Modifier::DIM)
    }

    /// Returns the bold style used for titles. It also clears the dim attribute, because titles are
    /// drawn over dimmed borders.
    pub fn bold(&self) -> Style {
        Style::new().add_modifier(Modifier::BOLD).remove_modifier(Modifier::DIM)
    }

    /// Returns the style for the selected row and for banners.
    pub fn reversed(&self) -> Style {
        Style::new().add_modifier(Modifier::REVERSED)
    }

    /// Replaces every non-ASCII character in the buffer if the theme is ASCII-only. This is the
    /// last step of rendering a frame, so it applies to all widgets.
    pub fn apply_ascii_fallback(&self, buf: &mut Buffer) {
        if !self.ascii {
            return;
        }
        for cell in &mut buf.content {
            if !cell.symbol().is_ascii() {
                let plain = to_ascii(cell.symbol());
                cell.set_char(plain);
            }
        }
    }

    fn pick_color(&self, dark: Colors, unknown: Colors, light: Colors) -> Style {
        let [ansi16, indexed, rgb] = match self.background {
            Background::Dark => dark,
            Background::Unknown => unknown,
            Background::Light => light,
        };
        match self.palette {
            Palette::Mono => Style::new(),
            Palette::Ansi16 => Style::new().fg(ansi16),
            Palette::Indexed => Style::new().fg(indexed),
            Palette::Rgb => Style::new().fg(rgb),
        }
    }
}

/// Blends two RGB colors. `part` is the weight of `b`, from 0 to 1.
fn blend_rgb(a: [u8; 3], b: [u8; 3], part: f64) -> [u8; 3] {
    let one =
        |index: usize| f64::from(a[index]) + (f64::from(b[index]) - f64::from(a[index])) * part;
    [one(0) as u8, one(1) as u8, one(2) as u8]
}

fn hsl_to_rgb(degrees: f64, saturation: f64, lightness: f64) -> [u8; 3] {
    let spread = saturation * lightness.min(1.0 - lightness);
    let one = |offset: f64| {
        let k = (offset + degrees / 30.0) % 12.0;
        let value = lightness - spread * (k - 3.0).min(9.0 - k).clamp(-1.0, 1.0);
        (value * 255.0).round() as u8
    };
    [one(0.0), one(8.0), one(4.0)]
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// Returns the symbol for a severity.
pub fn severity_symbol(level: Severity) -> &'static str {
    match level {
        Severity::Ok => "·",
        Severity::Unknown => "?",
        Severity::Warn => "▲",
        Severity::Critical => "✖",
    }
}

/// The symbol for a transfer or membership change in progress.
pub const MOVING: &str = "»";

/// The sparkline bars, from lowest to highest.
pub const SPARKS: [&str; 8] = ["▁", "▂", "▃", "▄", "▅", "▆", "▇", "█"];

fn to_ascii(symbol: &str) -> char {
    const SPARKS_ASCII: [char; 8] = ['_', '.', ':', '-', '=', '+', '*', '#'];
    if let Some(height) = SPARKS.iter().position(|spark| *spark == symbol) {
        return SPARKS_ASCII[height];
    }
    let braille = symbol.chars().next().and_then(|c| u32::from(c).checked_sub(0x2800));
    if let Some(dots @ 0..=255) = braille {
        return [' ', '.', '.', ':', ':', ':', '#', '#', '#'][dots.count_ones() as usize];
    }
    match symbol {
        "·" | "░" | "•" => '.',
        "▲" => '!',
        "✖" => 'X',
        "»" | "→" => '>',
        "↑" => '^',
        "↓" => 'v',
        "…" => '~',
        "─" | "–" => '-',
        "│" | "┊" => '|',
        "┌" | "┐" | "└" | "┘" | "├" | "┤" | "┬" | "┴" | "┼" => '+',
        "▌" | "▐" => '=',
        "▒" => ':',
        "▓" => '+',
        _ => '?',
    }
}
