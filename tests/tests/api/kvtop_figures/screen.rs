//! Reads figures from the text of a kvtop frame, as a user would.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use tests::process::{Cluster, binary_path, to_string_lossy};

/// The output of `kvtop --once`.
pub(super) struct Screen {
    pub(super) text: String,
    pub(super) exit_code: Option<i32>,
}

/// The cells of a table row, by column title.
pub(super) type Row = BTreeMap<String, String>;

impl Screen {
    /// Runs kvtop against n1, on a terminal that is wide enough for every column.
    pub(super) fn capture(cluster: &Cluster, args: &[&str]) -> Self {
        Self::capture_from(&cluster.nodes[0].address, cluster.dir(), args)
    }

    pub(super) fn capture_from(endpoint: &str, home: &Path, args: &[&str]) -> Self {
        let mut kvtop = Command::new(binary_path("kvtop"));
        kvtop.env_clear().env("LANG", "C.UTF-8").env("HOME", home);
        kvtop.args(["--once", "--size", "330x90", "--endpoint", endpoint]);
        let output = kvtop.args(args).output().unwrap();
        Self { text: to_string_lossy(&output.stdout), exit_code: output.status.code() }
    }

    /// Returns the lines of the pane whose title starts with `title`.
    pub(super) fn pane(&self, title: &str) -> Vec<String> {
        let title = format!("─ {title}");
        let mut lines = self.text.lines().skip_while(|line| !line.contains(&title));
        let Some(border) = lines.next() else { return Vec::new() };
        let left = border[..border.find(&title).unwrap()].chars().count();
        let inside = lines.map(|line| {
            line.chars().skip(left).take_while(|cell| !"│├┤".contains(*cell)).collect::<String>()
        });
        inside.take_while(|line| !line.starts_with('─')).collect()
    }

    /// Returns the figure at the right of a pane's top border.
    pub(super) fn badge(&self, title: &str) -> String {
        let after = self.text.split_once(&format!("─ {title} ")).map_or("", |(_, after)| after);
        let mut labels = after.split('─').filter(|label| label.starts_with(' '));
        labels.next().unwrap_or_default().trim().to_owned()
    }

    /// Returns the rows of the table in a pane. Its header is the line that starts with `first_column`.
    pub(super) fn table(&self, title: &str, first_column: &str) -> Vec<Row> {
        let pane = self.pane(title);
        let mut lines = pane.iter().skip_while(|line| !line.trim_start().starts_with(first_column));
        let columns = split_cells(lines.next().map_or("", String::as_str));
        let rows = lines.map(|line| split_cells(line)).take_while(|cells| cells.len() > 1);
        let to_row = |cells: Vec<(Range<usize>, String)>| {
            let mut row =
                Row::from_iter(columns.iter().map(|(_, title)| (title.clone(), String::new())));
            for (span, text) in cells {
                // A figure is below its title, or to the right of it if a meter or a swatch precedes it.
                let (_, title) =
                    columns.iter().rfind(|(column, _)| column.start < span.end).unwrap();
                row.insert(title.clone(), text);
            }
            row
        };
        rows.map(to_row).collect()
    }
}

/// Splits a line at runs of spaces, and ignores meters, swatches and the selection marker.
fn split_cells(line: &str) -> Vec<(Range<usize>, String)> {
    let line = line.replace(['■', '·', '█', '>'], " ");
    let (mut cells, mut start) = (Vec::new(), 0);
    for part in line.split("  ") {
        let (text, length) = (part.trim(), part.chars().count());
        let indent = usize::from(part.starts_with(' '));
        cells.extend((!text.is_empty()).then(|| (start + indent..start + length, text.to_owned())));
        start += length + 2;
    }
    cells
}

/// Parses a figure such as `1.5k/s`, `69MiB`, `4.1ms`, `1m36s` or `▲ 19%`. Durations are in seconds.
pub(super) fn parse_figure(text: &str) -> Option<f64> {
    const UNITS: [(&str, f64); 12] = [
        ("", 1.0),
        ("%", 1.0),
        ("k", 1e3),
        ("B", 1.0),
        ("KiB", 1024.0),
        ("MiB", 1_048_576.0),
        ("GiB", 1_073_741_824.0),
        ("us", 1e-6),
        ("ms", 1e-3),
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
    ];
    let mut rest = text.trim_start_matches(['▲', '✖', ' ', '~', '≥']).trim_end_matches("/s");
    let mut sum = None;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(
            rest.find(|next: char| next.is_alphabetic() || next == '%').unwrap_or(rest.len()),
        );
        let (unit, after) =
            after.split_at(after.find(|next: char| next.is_ascii_digit()).unwrap_or(after.len()));
        let (_, size) = UNITS.iter().find(|(name, _)| *name == unit)?;
        *sum.get_or_insert(0.0) += number.parse::<f64>().ok()? * size;
        rest = after;
    }
    sum
}

/// What a cell must show.
#[derive(Debug)]
pub(super) enum Expected {
    Text(String),
    StartsWith(&'static str),
    Between(f64, f64),
    /// A figure in the range, or `-` if the sample contained nothing to measure.
    BetweenOrIdle(f64, f64),
}

impl Expected {
    pub(super) fn text(text: impl ToString) -> Self {
        Self::Text(text.to_string())
    }

    pub(super) fn near(value: f64, tolerance: f64) -> Self {
        Self::Between(value - tolerance, value + tolerance)
    }

    /// Describes the mismatch, if there is one.
    pub(super) fn compare(&self, what: &str, shown: &str) -> Option<String> {
        let is_between = |low: f64, high: f64| {
            parse_figure(shown).is_some_and(|value| (low..=high).contains(&value))
        };
        let matches = match self {
            Self::Text(text) => shown == text,
            Self::StartsWith(prefix) => shown.starts_with(prefix),
            Self::Between(low, high) => is_between(*low, *high),
            Self::BetweenOrIdle(low, high) => shown == "-" || is_between(*low, *high),
        };
        (!matches).then(|| format!("{what} is {shown:?} instead of {self:?}"))
    }
}
