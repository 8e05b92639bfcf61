//! Tables with aligned columns.

use crate::config::StreamProperties;
use crate::printable::escape_control_chars;
use crate::{key, tsv};
use console::Style;
use std::borrow::Cow;
use unicode_width::UnicodeWidthStr;

/// Number of spaces between columns.
const GAP: usize = 2;

/// Preferred minimum width of a column whose text is word-wrapped. A column is wrapped to a smaller
/// width only if the table still does not fit after all optional columns have been dropped.
const WRAP_WIDTH: usize = 32;

/// Absolute minimum width of a wrapped column, used when all optional columns have already been
/// dropped.
const WRAP_WIDTH_MIN: usize = 8;

/// A table with a header row. Columns marked as wide are omitted from the default output format.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    columns: Vec<Column>,
    rows: Vec<Vec<Cell>>,
    /// Titles of the columns that may be dropped on a narrow terminal, least important first.
    optional_columns: &'static [&'static str],
}

#[derive(Clone, Debug)]
struct Column {
    title: Cow<'static, str>,
    /// The column's name in TSV output, if it is not derived from the title.
    tsv_name: Option<&'static str>,
    wide: bool,
}

/// One cell of a table row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cell {
    text: String,
    /// The cell's escaped TSV field, unless it is derived from the displayed text.
    tsv_text: Option<String>,
    tone: Tone,
}

/// The colour of a cell. The cell's text must convey the same meaning when colour is disabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Tone {
    #[default]
    Plain,
    Heading,
    Progress,
    Warning,
    Alarm,
}

impl From<proto::v1::Level> for Tone {
    fn from(level: proto::v1::Level) -> Self {
        match level {
            proto::v1::Level::Ok | proto::v1::Level::Unspecified => Self::Plain,
            proto::v1::Level::Degraded => Self::Warning,
            proto::v1::Level::Critical => Self::Alarm,
        }
    }
}

impl Tone {
    /// Returns the style of this tone, which has no effect unless `color` is true.
    pub(crate) fn style(self, color: bool) -> Style {
        let style = Style::new().force_styling(color);
        match self {
            Self::Plain => style,
            Self::Heading => style.dim(),
            Self::Progress => style.cyan(),
            Self::Warning => style.yellow(),
            Self::Alarm => style.red().bold(),
        }
    }
}

impl Cell {
    /// Creates a coloured cell.
    pub(crate) fn with_tone(text: impl Into<String>, tone: Tone) -> Self {
        let exact = text.into();
        let text = escape_control_chars(&exact);
        Self { tsv_text: (text != exact).then(|| tsv::escape(exact.as_bytes())), text, tone }
    }

    /// Creates a cell for a key, which may contain any bytes.
    pub(crate) fn from_key(key: &[u8]) -> Self {
        Self::from(key::to_display_string(key)).with_tsv_field(tsv::escape(key))
    }

    /// Creates a cell that is shortened only in the tables for people. TSV output has the full text.
    pub(crate) fn abbreviated(full: &str, short: impl Into<String>) -> Self {
        Self::with_tone(short, Tone::Plain).with_tsv_text(full)
    }

    /// Overrides the cell's text in TSV output. Scripts depend on the TSV text, so it must not
    /// change when the displayed text is reworded.
    pub(crate) fn with_tsv_text(self, text: &str) -> Self {
        self.with_tsv_field(tsv::escape(text.as_bytes()))
    }

    /// Sets the cell's TSV field, which must already be escaped.
    pub(crate) fn with_tsv_field(self, field: String) -> Self {
        Self { tsv_text: Some(field), ..self }
    }

    /// Applies `change` to both the displayed text and the TSV text.
    fn map_text(self, change: impl Fn(&str) -> String) -> Self {
        let cell = Self::with_tone(change(&self.text), self.tone);
        match self.tsv_text.and_then(|field| tsv::unescape(field.as_bytes())) {
            Some(text) => cell.with_tsv_text(&change(&String::from_utf8_lossy(&text))),
            None => cell,
        }
    }

    /// Appends `more` to the cell's text, separated by a comma.
    pub(crate) fn append(self, more: &str) -> Self {
        self.map_text(|text| format!("{text}, {more}"))
    }

    /// Changes the cell's colour.
    pub(crate) fn recolor(self, tone: Tone) -> Self {
        Self { tone, ..self }
    }

    /// Prepends `name` to the cell's text.
    pub(crate) fn prefixed_with(self, name: &str) -> Self {
        self.map_text(|text| format!("{name} {text}"))
    }
}

impl<T: Into<String>> From<T> for Cell {
    fn from(text: T) -> Self {
        Self::with_tone(text, Tone::Plain)
    }
}

impl Table {
    /// Creates an empty table with the given column titles. A title that starts with `+` marks a
    /// column that is shown only in the wide output format.
    pub(crate) fn new(titles: &[&'static str]) -> Self {
        let columns = titles.iter().map(|title| match title.strip_prefix('+') {
            Some(title) => Column { title: title.into(), tsv_name: None, wide: true },
            None => Column { title: (*title).into(), tsv_name: None, wide: false },
        });
        Self { columns: columns.collect(), rows: Vec::new(), optional_columns: &[] }
    }

    /// Sets the columns that may be dropped on a narrow terminal, least important first.
    pub(crate) fn with_optional_columns(self, titles: &'static [&'static str]) -> Self {
        Self { optional_columns: titles, ..self }
    }

    /// Overrides the TSV name of the column titled `title`. Scripts depend on the TSV name, so it
    /// must not change when the title is reworded.
    pub(crate) fn with_tsv_name(mut self, title: &str, name: &'static str) -> Self {
        let column = self.columns.iter_mut().find(|column| column.title == title);
        column.expect("the table must have a column with this title").tsv_name = Some(name);
        self
    }

    /// Adds a row, which must have one cell per column.
    pub(crate) fn add_row(&mut self, cells: Vec<Cell>) {
        assert_eq!(cells.len(), self.columns.len(), "a row must have one cell per column");
        self.rows.push(cells);
    }

    /// Appends a column with one text per row, unless all texts are empty. The column comes last,
    /// so that scripts find the other columns in the same positions.
    pub(crate) fn append_column_unless_empty(&mut self, title: &str, texts: Vec<String>) {
        if texts.iter().any(|text| !text.is_empty()) {
            self.insert_column("", title.into(), texts.into_iter().map(Cell::from).collect());
        }
    }

    /// Inserts a column, with one cell per row, before the column titled `before`.
    pub(crate) fn insert_column(&mut self, before: &str, title: String, cells: Vec<Cell>) {
        assert_eq!(cells.len(), self.rows.len(), "a column must have one cell per row");
        let found = self.columns.iter().position(|column| column.title == before);
        let at = found.unwrap_or(self.columns.len());
        self.columns.insert(at, Column { title: title.into(), tsv_name: None, wide: false });
        for (row, cell) in self.rows.iter_mut().zip(cells) {
            row.insert(at, cell);
        }
    }

    /// Renders the table as human-readable text. Unless `wide` is true, the table is fitted to the
    /// width of the terminal.
    pub(crate) fn render(&self, wide: bool, on: StreamProperties) -> String {
        match on.columns {
            Some(columns) if !wide => self.render_fitted(columns, on.color),
            _ => self.render_aligned(wide, on.color),
        }
    }

    /// Renders the table with aligned columns and no width limit.
    pub(crate) fn render_aligned(&self, wide: bool, color: bool) -> String {
        let shown: Vec<usize> =
            (0..self.columns.len()).filter(|at| wide || !self.columns[*at].wide).collect();
        let widths: Vec<usize> = shown.iter().map(|at| self.column_width(*at)).collect();
        self.render_columns(&shown, &widths, color)
    }

    /// Renders the table to fit the given width, by dropping optional columns and wrapping text.
    fn render_fitted(&self, available: usize, color: bool) -> String {
        let mut shown: Vec<usize> =
            (0..self.columns.len()).filter(|at| !self.columns[*at].wide).collect();
        let all = shown.len();
        for title in self.optional_columns {
            if self.fit_column_widths(&shown, available, WRAP_WIDTH).is_some() {
                break;
            }
            shown.retain(|at| self.columns[*at].title != *title);
        }
        let widths = self
            .fit_column_widths(&shown, available, WRAP_WIDTH)
            .or_else(|| self.fit_column_widths(&shown, available, WRAP_WIDTH_MIN))
            .unwrap_or_else(|| shown.iter().map(|at| self.column_width(*at)).collect());
        let text = self.render_columns(&shown, &widths, color);
        match all - shown.len() {
            0 => text,
            1 => text + "(1 more column with -o wide)\n",
            more => text + &format!("({more} more columns with -o wide)\n"),
        }
    }

    /// Computes column widths that fit within the available width. Returns `None` if the table
    /// cannot be made narrow enough.
    fn fit_column_widths(
        &self,
        shown: &[usize],
        available: usize,
        wrap_width: usize,
    ) -> Option<Vec<usize>> {
        let mut widths: Vec<usize> =
            shown.iter().map(|at| self.min_width(*at, wrap_width)).collect();
        let taken = widths.iter().sum::<usize>() + GAP * widths.len().saturating_sub(1);
        let mut left = available.checked_sub(taken)?;
        for (width, at) in widths.iter_mut().zip(shown) {
            let more = (self.column_width(*at) - *width).min(left);
            *width += more;
            left -= more;
        }
        Some(widths)
    }

    /// Returns the width that column `at` needs to display its text without wrapping.
    fn column_width(&self, at: usize) -> usize {
        self.column_texts(at).map(UnicodeWidthStr::width).max().unwrap_or(0)
    }

    /// Returns the width that a column needs if its text is wrapped at `wrap_width`.
    fn min_width(&self, at: usize, wrap_width: usize) -> usize {
        let word = |text: &str| text.split(' ').map(UnicodeWidthStr::width).max().unwrap_or(0);
        let least = |text: &str| text.width().min(wrap_width.max(word(text)));
        self.column_texts(at).map(least).max().unwrap_or(0)
    }

    fn column_texts(&self, at: usize) -> impl Iterator<Item = &str> {
        let title = std::iter::once(self.columns[at].title.as_ref());
        title.chain(self.rows.iter().map(move |row| row[at].text.as_str()))
    }

    fn render_columns(&self, shown: &[usize], widths: &[usize], color: bool) -> String {
        let titles = shown.iter().map(|at| (self.columns[*at].title.as_ref(), Tone::Heading));
        let mut text = render_row(titles, widths, color);
        for row in &self.rows {
            let cells = shown.iter().map(|at| (row[*at].text.as_str(), row[*at].tone));
            text += &render_row(cells, widths, color);
        }
        text
    }

    /// Renders all columns as tab-separated values. Titles are lowercased, and any parenthesized
    /// suffix is removed because its content can vary between runs.
    pub(crate) fn render_tsv(&self) -> String {
        let titles: Vec<String> = self
            .columns
            .iter()
            .map(|column| {
                let title = column.title.split(" (").next().unwrap_or_default();
                column.tsv_name.unwrap_or(title).to_lowercase().replace(' ', "_")
            })
            .collect();
        let mut text = titles.join("\t") + "\n";
        for row in &self.rows {
            let fields = row.iter().map(|cell| {
                cell.tsv_text.clone().unwrap_or_else(|| tsv::escape(cell.text.as_bytes()))
            });
            text += &(Vec::from_iter(fields).join("\t") + "\n");
        }
        text
    }
}

/// Renders one table row. The row spans multiple lines if any of its cells is wrapped.
fn render_row<'a>(
    cells: impl Iterator<Item = (&'a str, Tone)>,
    widths: &[usize],
    color: bool,
) -> String {
    let cells: Vec<_> =
        cells.zip(widths).map(|((text, tone), width)| (wrap_text(text, *width), tone)).collect();
    let height = cells.iter().map(|(lines, _)| lines.len()).max().unwrap_or(0);
    let mut row = String::new();
    for at in 0..height {
        let mut blank = 0;
        for ((lines, tone), width) in cells.iter().zip(widths) {
            let text = lines.get(at).map_or("", |line| line.as_ref());
            if !text.is_empty() {
                row += &" ".repeat(blank);
                blank = 0;
                row += &tone.style(color).apply_to(text).to_string();
            }
            blank += width.saturating_sub(text.width()) + GAP;
        }
        row.push('\n');
    }
    row
}

/// Wraps text at spaces into lines no longer than `width`. Words are never split, because they may be
/// names or addresses that the user copies.
pub(crate) fn wrap_text(text: &str, width: usize) -> Vec<Cow<'_, str>> {
    let options = textwrap::Options::new(width).break_words(false);
    textwrap::wrap(text, options.word_splitter(textwrap::WordSplitter::NoHyphenation))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_table() -> Table {
        let mut table = Table::new(&["NODE", "+UID", "STATE"]);
        table.add_row(vec!["n1".into(), "ab".into(), "up".into()]);
        table.add_row(vec!["节点2".into(), "cd".into(), Cell::with_tone("down", Tone::Alarm)]);
        table
    }

    #[test]
    fn columns_align_with_wide_characters() {
        assert_eq!(
            sample_table().render_aligned(false, false),
            "NODE   STATE\nn1     up\n节点2  down\n"
        );
        assert_eq!(
            sample_table().render_aligned(true, false),
            "NODE   UID  STATE\nn1     ab   up\n节点2  cd   down\n"
        );
    }

    #[test]
    fn narrow_terminal_drops_optional_columns_and_reports_it() {
        let mut table = Table::new(&["NODE", "ZONE", "KEYS", "+UID", "ADDRESS"]);
        table.add_row(["n1", "a", "12", "ab", "10.0.0.1:7400"].map(Cell::from).into());
        let table = table.with_optional_columns(&["KEYS", "ADDRESS"]);
        let all = table.render_aligned(false, false);
        let width = all.lines().map(str::len).max().unwrap();
        assert_eq!(table.render_fitted(width, false), all);
        assert_eq!(
            table.render_fitted(width - 1, false),
            "NODE  ZONE  ADDRESS\nn1    a     10.0.0.1:7400\n(1 more column with -o wide)\n"
        );
        let least = "NODE  ZONE\nn1    a\n(2 more columns with -o wide)\n";
        assert_eq!(table.render_fitted(24, false), least);
        assert_eq!(table.render_fitted(1, false), least, "required columns must remain");
    }

    #[test]
    fn text_wraps_before_a_column_is_dropped() {
        let mut table = Table::new(&["RING", "WHAT", "BY"]);
        let what = "keyspace default N=3 R=2 W=3 sloppy \u{2192} default N=3 R=2 W=2 sloppy";
        table.add_row(["7", what, "ann"].map(Cell::from).into());
        table.add_row(["6", "n1 weight 1", "bo"].map(Cell::from).into());
        let table = table.with_optional_columns(&["BY"]);
        assert_eq!(
            table.render_fitted(50, false),
            "RING  WHAT                                     BY\n\
             7     keyspace default N=3 R=2 W=3 sloppy \u{2192}    ann\n\
             \u{20}     default N=3 R=2 W=2 sloppy\n\
             6     n1 weight 1                              bo\n"
        );
        assert_eq!(table.render_fitted(200, false), table.render_aligned(false, false));
        let narrow = table.render_fitted(20, false);
        assert!(narrow.lines().take(7).all(|line| line.width() <= 20), "{narrow}");
        assert!(!narrow.contains("ann") && narrow.contains("keyspace"), "{narrow}");
    }

    #[test]
    fn text_wraps_only_at_word_boundaries() {
        assert_eq!(wrap_text("a bc  d", 4), ["a bc", "d"]);
        assert_eq!(wrap_text("a long-word b", 7), ["a", "long-word", "b"]);
        assert_eq!(wrap_text("", 0), [""]);
    }

    #[test]
    fn colour_does_not_affect_alignment() {
        let coloured = sample_table().render_aligned(false, true);
        assert!(coloured.contains("\x1b[31m\x1b[1mdown\x1b[0m"));
        let plain = console::strip_ansi_codes(&coloured);
        assert_eq!(plain, sample_table().render_aligned(false, false));
    }

    #[test]
    fn column_is_inserted_before_the_named_column() {
        let mut table = sample_table();
        table.insert_column("STATE", "SAFE (R2)".to_owned(), vec!["yes".into(), "no".into()]);
        assert_eq!(
            table.render_aligned(false, false),
            "NODE   SAFE (R2)  STATE\nn1     yes        up\n节点2  no         down\n"
        );
        assert_eq!(
            table.render_tsv(),
            "node\tuid\tsafe\tstate\nn1\tab\tyes\tup\n节点2\tcd\tno\tdown\n"
        );
    }

    #[test]
    fn tsv_has_every_column() {
        assert_eq!(sample_table().render_tsv(), "node\tuid\tstate\nn1\tab\tup\n节点2\tcd\tdown\n");
    }

    #[test]
    fn tsv_overrides_do_not_affect_the_displayed_table() {
        let mut table = Table::new(&["NODE", "+STATE"]).with_tsv_name("STATE", "is");
        let state = Cell::from("new").with_tsv_text("old").append("draining").prefixed_with("n1");
        table.add_row(vec!["n1".into(), state.recolor(Tone::Warning)]);
        assert_eq!(table.render_aligned(true, false), "NODE  STATE\nn1    n1 new, draining\n");
        assert_eq!(table.render_tsv(), "node\tis\nn1\tn1 old, draining\n");
    }
}
