//! Signs, and colours that only add to them.

use crate::state::Level;
use ratatui_core::buffer::Buffer;
use ratatui_core::style::{Color, Modifier, Style};

/// Colours a terminal can show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Palette {
    /// None at all: no cell has a foreground or background. Filtering colours out later would not
    /// do: with `NO_COLOR` crossterm writes a bare reset, which takes the modifiers with it.
    Mono,
    Ansi16,
    Indexed,
    Rgb,
}

/// What colours stand on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Background {
    /// Colours are such as can be read on either.
    Unknown,
    Dark,
    Light,
}

/// How things look.
#[derive(Clone, Copy, Debug)]
pub struct Theme {
    pub palette: Palette,
    pub background: Background,
    /// Nothing but ASCII on screen.
    pub ascii: bool,
}

/// One colour for each palette that has any.
type Colors = [Color; 3];

impl Theme {
    /// No colour, all signs.
    pub const MONO: Self =
        Self { palette: Palette::Mono, background: Background::Unknown, ascii: false };

    /// Orange and vermillion of Okabe and Ito, which nobody confuses; what is well has no colour.
    pub fn level(&self, level: Level) -> Style {
        match level {
            Level::Ok | Level::Unknown => Style::new(),
            Level::Warn => self.of(
                [Color::Yellow, Color::Indexed(214), Color::Rgb(230, 159, 0)],
                [Color::Yellow, Color::Indexed(136), Color::Rgb(180, 125, 0)],
                [Color::Red, Color::Indexed(130), Color::Rgb(150, 84, 0)],
            ),
            Level::Critical => {
                let both = [Color::LightRed, Color::Indexed(166), Color::Rgb(213, 94, 0)];
                let light = [Color::LightRed, Color::Indexed(160), Color::Rgb(190, 50, 30)];
                self.of(both, both, light).add_modifier(Modifier::BOLD)
            }
        }
    }

    /// Sky blue, for what is about kvtop itself, and for charts.
    pub fn note(&self) -> Style {
        self.of(
            [Color::Cyan, Color::Indexed(74), Color::Rgb(86, 180, 233)],
            [Color::Cyan, Color::Indexed(32), Color::Rgb(0, 125, 190)],
            [Color::Blue, Color::Indexed(25), Color::Rgb(30, 100, 160)],
        )
    }

    /// A chart, and what in it is less important; of what is not well in the colour of that.
    pub fn chart(&self, level: Level, bright: bool) -> Style {
        let style = if level > Level::Unknown { self.level(level) } else { self.note() };
        let style = style.remove_modifier(Modifier::BOLD);
        if bright { style } else { style.add_modifier(Modifier::DIM) }
    }

    /// Whether there are colours enough to tell nodes apart by them.
    pub fn has_hues(&self) -> bool {
        matches!(self.palette, Palette::Indexed | Palette::Rgb) && !self.ascii
    }

    /// Colour of node number `at` of `all`, with so much of it as `strength` says and the rest
    /// background. Warnings and charts have hues of their own.
    pub fn hue(&self, at: usize, all: usize, strength: f64) -> Color {
        // Neighbours in the list are far apart: in steps of about two fifths of the way.
        let all = all.max(1);
        let step = (2 * all / 5).max(1);
        let step = (step..).find(|step| gcd(*step, all) == 1).unwrap_or(1);
        let part = (at * step % all) as f64 / all as f64;
        // From lime to teal, and from blue to pink.
        let degrees = part * 200.0;
        let degrees = if degrees < 95.0 { 75.0 + degrees } else { 130.0 + degrees };
        let lightness = match (self.background, at % 2) {
            (Background::Light, 0) => 0.40,
            (Background::Light, _) => 0.52,
            (_, 0) => 0.64,
            _ => 0.52,
        };
        self.exact(mix(hsl(degrees, 0.50, lightness), self.ground(), 1.0 - strength))
    }

    /// The colour of what is critical, so much of it.
    pub fn alarm(&self, strength: f64) -> Color {
        let full = if self.background == Background::Light { [190, 50, 30] } else { [235, 95, 70] };
        self.exact(mix(full, self.ground(), 1.0 - strength))
    }

    /// The colour of what is on its way.
    pub fn moving(&self) -> Color {
        let light = self.background == Background::Light;
        self.exact(if light { [30, 100, 160] } else { [160, 220, 255] })
    }

    fn ground(&self) -> [u8; 3] {
        match self.background {
            Background::Light => [250, 250, 248],
            Background::Dark => [22, 24, 28],
            Background::Unknown => [70, 72, 76],
        }
    }

    /// The colour itself, or the nearest there is.
    fn exact(&self, rgb: [u8; 3]) -> Color {
        let [r, g, b] = rgb;
        if self.palette == Palette::Rgb {
            return Color::Rgb(r, g, b);
        }
        // The cube of 6 x 6 x 6 colours has its levels at 0, 95, 135, 175, 215 and 255.
        let step = |value: u8| match value {
            0..48 => 0,
            48..115 => 1,
            value => (value - 35) / 40,
        };
        Color::Indexed(16 + 36 * step(r) + 6 * step(g) + step(b))
    }

    /// Labels, lines, and what is less important.
    pub fn dim(&self) -> Style {
        Style::new().add_modifier(Modifier::DIM)
    }

    /// Titles: also where a dim line was before.
    pub fn bold(&self) -> Style {
        Style::new().add_modifier(Modifier::BOLD).remove_modifier(Modifier::DIM)
    }

    /// The selected row, and banners.
    pub fn reversed(&self) -> Style {
        Style::new().add_modifier(Modifier::REVERSED)
    }

    /// Last step of every frame: what an ASCII terminal cannot show is replaced, whoever drew it.
    pub fn finish(&self, buf: &mut Buffer) {
        if !self.ascii {
            return;
        }
        for cell in &mut buf.content {
            if !cell.symbol().is_ascii() {
                let plain = ascii(cell.symbol());
                cell.set_char(plain);
            }
        }
    }

    fn of(&self, dark: Colors, unknown: Colors, light: Colors) -> Style {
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

/// `part` of `b` in `a`.
fn mix(a: [u8; 3], b: [u8; 3], part: f64) -> [u8; 3] {
    let one = |at: usize| f64::from(a[at]) + (f64::from(b[at]) - f64::from(a[at])) * part;
    [one(0) as u8, one(1) as u8, one(2) as u8]
}

fn hsl(degrees: f64, saturation: f64, lightness: f64) -> [u8; 3] {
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

/// The sign of a level.
pub fn sign(level: Level) -> &'static str {
    match level {
        Level::Ok => "·",
        Level::Unknown => "?",
        Level::Warn => "▲",
        Level::Critical => "✖",
    }
}

/// The sign of what is on its way to another node.
pub const MOVING: &str = "»";

/// Heights of a sparkline, from nothing to the most.
pub const SPARKS: [&str; 8] = ["▁", "▂", "▃", "▄", "▅", "▆", "▇", "█"];

fn ascii(symbol: &str) -> char {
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
