//! Status symbols and colors. Every status is also conveyed by a symbol, so the dashboard is fully
//! usable without color. Red and amber are reserved for problems.

use crate::state::Severity;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::{Color, Modifier, Style};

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

type Rgb = [u8; 3];

/// A color with a meaning, which the theme adapts to the palette and the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hue {
    /// Keys, meters and the charts of gets.
    Blue,
    /// The charts of puts.
    Violet,
    /// The charts of latencies and transfers.
    Teal,
    Green,
    Amber,
    Red,
    /// The color of a node or a group of nodes. See [`Hue::for_name`].
    Node(usize),
}

/// The colors of nodes. Consecutive entries contrast with each other.
const NODE_COLORS: [Rgb; 12] = [
    [86, 150, 230],
    [60, 184, 175],
    [165, 125, 235],
    [150, 195, 100],
    [225, 130, 185],
    [120, 205, 240],
    [110, 115, 225],
    [70, 170, 110],
    [200, 110, 220],
    [150, 220, 190],
    [135, 155, 185],
    [195, 180, 245],
];

const NODE_COLORS_ANSI: [Color; 8] = [
    Color::LightBlue,
    Color::Cyan,
    Color::Magenta,
    Color::Green,
    Color::LightMagenta,
    Color::LightCyan,
    Color::Blue,
    Color::LightGreen,
];

impl Hue {
    /// Returns the color of a node, a zone or a region. It depends only on the name, so it is the same
    /// in every view and every run. Consecutively numbered names get different colors.
    pub fn for_name(name: &str) -> Self {
        let prefix = name.trim_end_matches(|last: char| last.is_ascii_digit());
        let number: usize = name[prefix.len()..].parse().unwrap_or(0);
        let hash =
            prefix.bytes().fold(0_usize, |hash, byte| (hash * 31 + usize::from(byte)) % 9_600);
        // The offset gives n1 the first color of both palettes.
        Self::Node((hash + number % 9_600 + 9) % 24)
    }

    /// Returns the color of a problem, or `healthy` if there is none.
    pub fn for_severity(severity: Severity, healthy: Self) -> Self {
        match severity {
            Severity::Ok | Severity::Unknown => healthy,
            Severity::Warn => Self::Amber,
            Severity::Critical => Self::Red,
        }
    }

    fn rgb(self, background: Background) -> Rgb {
        let [dark, unknown, light] = match self {
            Self::Blue => [[97, 175, 239], [66, 150, 235], [20, 100, 190]],
            Self::Violet => [[190, 150, 250], [165, 120, 240], [120, 70, 190]],
            Self::Teal => [[70, 200, 210], [30, 170, 185], [0, 125, 140]],
            Self::Green => [[80, 200, 150], [44, 175, 120], [18, 128, 80]],
            Self::Amber => [[240, 170, 60], [214, 140, 20], [165, 100, 0]],
            Self::Red => [[240, 98, 80], [230, 80, 66], [195, 40, 30]],
            Self::Node(index) => {
                let color = NODE_COLORS[index % NODE_COLORS.len()];
                [color, color, blend(color, [0; 3], 0.1)]
            }
        };
        background.select(dark, unknown, light)
    }

    fn ansi(self, background: Background) -> Color {
        match self {
            Self::Blue => background.select(Color::LightBlue, Color::LightBlue, Color::Blue),
            Self::Violet => Color::Magenta,
            Self::Teal => Color::Cyan,
            Self::Green => Color::Green,
            Self::Amber => background.select(Color::Yellow, Color::Yellow, Color::Red),
            Self::Red => Color::LightRed,
            Self::Node(index) => NODE_COLORS_ANSI[index % NODE_COLORS_ANSI.len()],
        }
    }
}

impl Background {
    fn select<T>(self, dark: T, unknown: T, light: T) -> T {
        match self {
            Self::Dark => dark,
            Self::Unknown => unknown,
            Self::Light => light,
        }
    }
}

impl Theme {
    /// The monochrome theme with Unicode symbols.
    pub const MONO: Self =
        Self { palette: Palette::Mono, background: Background::Unknown, ascii: false };

    /// Returns the terminal color for `hue`. A `strength` below 1 blends it with the background, if the
    /// palette has enough colors.
    pub fn color(&self, hue: Hue, strength: f64) -> Color {
        let background = self.background.select([22, 24, 28], [50, 52, 58], [250, 250, 248]);
        match self.palette {
            Palette::Mono => Color::Reset,
            Palette::Ansi16 => hue.ansi(self.background),
            _ => self.nearest_color(blend(background, hue.rgb(self.background), strength)),
        }
    }

    /// Returns the style of text in the color `hue`.
    pub fn text(&self, hue: Hue) -> Style {
        Style::new().fg(self.color(hue, 1.0))
    }

    /// Returns the style of a label on a background of the color `hue`.
    pub fn badge(&self, hue: Hue) -> Style {
        let is_dark_hue = self.background == Background::Light && !matches!(hue, Hue::Node(_));
        let text = match self.palette {
            Palette::Mono => return self.bold().patch(self.reversed()),
            Palette::Ansi16 => Color::Black,
            _ => self.nearest_color(if is_dark_hue { [255; 3] } else { [16, 18, 22] }),
        };
        self.bold().fg(text).bg(self.color(hue, 1.0))
    }

    /// Returns the style of a figure. Only problems have a color.
    pub fn severity_style(&self, level: Severity) -> Style {
        match level {
            Severity::Ok | Severity::Unknown => Style::new(),
            Severity::Warn => self.text(Hue::Amber),
            Severity::Critical => self.text(Hue::Red).add_modifier(Modifier::BOLD),
        }
    }

    /// Returns the style of a state, which is green if it is healthy.
    pub fn status_style(&self, level: Severity) -> Style {
        match level {
            Severity::Ok => self.text(Hue::Green),
            Severity::Unknown => self.dim(),
            problem => self.severity_style(problem),
        }
    }

    /// Returns the style of informational messages from kvtop.
    pub fn note_style(&self) -> Style {
        self.text(Hue::Blue)
    }

    /// Returns whether the palette has shades, which gradients and subtle backgrounds need.
    pub fn has_shades(&self) -> bool {
        matches!(self.palette, Palette::Indexed | Palette::Rgb)
    }

    /// Returns the style of borders and of the empty part of meters.
    pub fn border(&self) -> Style {
        if !self.has_shades() {
            return self.dim();
        }
        let grey = self.background.select([70, 76, 88], [104, 110, 122], [184, 188, 196]);
        Style::new().fg(self.nearest_color(grey))
    }

    /// Returns the style of the header line, the active tab and the selected row. It sets both colors,
    /// because the terminal's own may be unknown.
    pub fn bar(&self) -> Style {
        if !self.has_shades() {
            return self.reversed().remove_modifier(Modifier::DIM);
        }
        let is_light = self.background == Background::Light;
        let text = if is_light { [30, 34, 40] } else { [225, 228, 234] };
        let bar = if is_light { [222, 228, 238] } else { [44, 50, 62] };
        Style::new().fg(self.nearest_color(text)).bg(self.nearest_color(bar))
    }

    /// Turns `area` into a bar. Colored text keeps its color if the palette allows that.
    pub fn highlight(&self, area: Rect, buf: &mut Buffer) {
        for position in area.intersection(buf.area).positions() {
            let cell = &mut buf[position];
            let own = cell.fg;
            cell.set_style(self.bar());
            if !self.has_shades() {
                cell.fg = Color::Reset;
            } else if own != Color::Reset {
                cell.fg = own;
            }
        }
    }

    /// Converts an RGB value to the nearest color in the palette.
    fn nearest_color(&self, [r, g, b]: Rgb) -> Color {
        if self.palette == Palette::Rgb {
            return Color::Rgb(r, g, b);
        }
        // The grey ramp has 24 levels from 8 to 238, and is much finer than the color cube.
        if r.max(g).max(b) - r.min(g).min(b) <= 20 {
            return Color::Indexed(232 + (g.saturating_sub(3) / 10).min(23));
        }
        // The 6x6x6 color cube has its levels at 0, 95, 135, 175, 215 and 255.
        let step = |value: u8| match value {
            0..48 => 0,
            48..115 => 1,
            value => (value - 35) / 40,
        };
        Color::Indexed(16 + 36 * step(r) + 6 * step(g) + step(b))
    }

    /// Returns the style for labels and secondary text.
    pub fn dim(&self) -> Style {
        Style::new().add_modifier(Modifier::DIM)
    }

    /// Returns the bold style used for titles.
    pub fn bold(&self) -> Style {
        Style::new().add_modifier(Modifier::BOLD).remove_modifier(Modifier::DIM)
    }

    /// Returns the style for prompts and banners.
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
}

/// Blends two colors. `weight` is that of `to`, from 0 to 1.
fn blend(from: Rgb, to: Rgb, weight: f64) -> Rgb {
    let channel = |index: usize| {
        let (from, to) = (f64::from(from[index]), f64::from(to[index]));
        (from + (to - from) * weight).round() as u8
    };
    [channel(0), channel(1), channel(2)]
}

/// Returns the symbol for a severity.
pub fn severity_symbol(level: Severity) -> &'static str {
    match level {
        Severity::Ok => "●",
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
        "·" | "░" => '.',
        "●" => '*',
        "■" => '#',
        "╱" => '/',
        "▲" => '!',
        "✖" => 'X',
        "»" | "→" | "≥" | "›" => '>',
        "←" | "‹" => '<',
        "↑" => '^',
        "↓" => 'v',
        "…" => '~',
        "─" | "–" => '-',
        "│" => '|',
        "━" => '=',
        "◆" => 'o',
        "╭" | "╮" | "╰" | "╯" | "├" | "┤" | "┬" | "┴" | "┼" => '+',
        "▒" => ':',
        "▓" => '+',
        _ => '?',
    }
}
