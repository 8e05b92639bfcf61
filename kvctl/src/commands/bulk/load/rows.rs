//! Splits delimited text into rows, after detecting its separator and line terminator.

use super::Dialect;
use super::dialect::{hide_escaped_quotes, infer_dialect};
use super::item::{Columns, TEXT_BYTES_MAX};
use super::quoting::PaddingFilter;
use csv_core::ReadRecordResult;
use std::io::{self, BufRead, Read};

/// The supported column separators. Semicolons are common in locales that use a decimal comma. The
/// reader picks the separator that splits the header row into the requested columns.
pub(super) const SEPARATORS: [u8; 4] = *b",;\t|";

/// A table row, stored as one buffer of concatenated fields plus the end offset of each field.
#[derive(Debug, Default)]
pub(super) struct Row {
    pub line: u64,
    text: Vec<u8>,
    ends: Vec<usize>,
    /// The row's text before it was split.
    pub source: Vec<u8>,
}

impl Row {
    pub(super) fn fields(&self) -> impl Iterator<Item = &[u8]> {
        let starts = [0].into_iter().chain(self.ends.iter().copied());
        starts.zip(&self.ends).map(|(start, end)| &self.text[start..*end])
    }
}

/// A reader that splits delimited text into rows and tracks line numbers. The reader reports an
/// unclosed quote as an error instead of treating the rest of the input as a single field.
pub(super) struct RowReader<R> {
    source: R,
    parser: csv_core::Reader,
    pub separator: u8,
    /// The dialect, if it was specified or the header implies it. Otherwise, the text is read as CSV.
    pub dialect: Option<Dialect>,
    /// Removes the spaces after separators, if the header shows that the table is written that way.
    padding: Option<PaddingFilter>,
    /// The line terminator.
    newline: u8,
    /// The most recently read line. Its first `used` bytes have already been consumed.
    text: Vec<u8>,
    used: usize,
    line: u64,
    /// The line number on which the most recently read row starts.
    pub row_start_line: u64,
}

impl<R: BufRead> RowReader<R> {
    fn new(source: R) -> Self {
        Self {
            source,
            parser: csv_core::Reader::new(),
            separator: b',',
            dialect: None,
            padding: None,
            newline: b'\n',
            text: Vec::new(),
            used: 0,
            line: 0,
            row_start_line: 1,
        }
    }

    /// Creates a reader whose first row is the header.
    pub(super) fn open(source: R, columns: &Columns) -> io::Result<Self> {
        let mut rows = Self { dialect: columns.dialect, ..Self::new(source) };
        if let Some(header) = &columns.header {
            rows.text = format!("{}\n", header.replace(r"\t", "\t")).into_bytes();
        }
        rows.detect_format(columns)?;
        // A header from the command line says nothing about the conventions of the file.
        if columns.header.is_none() {
            rows.dialect = rows.dialect.or_else(|| infer_dialect(&rows.text));
            rows.set_separator(rows.separator);
            rows.detect_padding()?;
        }
        Ok(rows)
    }

    fn set_separator(&mut self, separator: u8) {
        let is_quoted = !matches!(self.dialect, Some(Dialect::Plain | Dialect::Escaped));
        self.separator = separator;
        self.parser =
            csv_core::ReaderBuilder::new().delimiter(separator).quoting(is_quoted).build();
    }

    /// Detects the line terminator and the column separator from the first line.
    fn detect_format(&mut self, columns: &Columns) -> io::Result<()> {
        let head = self.source.fill_buf()?;
        // Classic Mac OS files end lines with a carriage return only.
        if head.contains(&b'\r') && !head.contains(&b'\n') {
            self.newline = b'\r';
        }
        while self.text[self.used..].trim_ascii().is_empty() && self.read_next_line()? {}
        // Excel can declare the separator explicitly.
        if let Some(separator) = parse_declared_separator(&self.text) {
            self.used = self.text.len();
            self.dialect.get_or_insert(Dialect::Csv);
            self.set_separator(separator);
            return Ok(());
        }
        let wanted = [Some(&columns.key), columns.value.as_ref()];
        let wanted: Vec<String> = wanted
            .into_iter()
            .flatten()
            .map(|text| normalize_column_name(text.as_bytes()))
            .collect();
        let rank = |separator: &u8| {
            let names = split_column_names(&self.text, *separator);
            (
                wanted.iter().filter(|name| !find_columns(&names, name).is_empty()).count(),
                names.len(),
            )
        };
        // Reverse so that the first separator wins a tie, because `max_by_key` returns the last.
        let separator = SEPARATORS.iter().rev().max_by_key(|separator| rank(separator)).copied();
        self.set_separator(separator.unwrap_or(b','));
        Ok(())
    }

    /// Enables the padding filter if the header has a space after every separator, as in `name, id`.
    fn detect_padding(&mut self) -> io::Result<()> {
        while self.text[self.used..].trim_ascii().is_empty() && self.read_next_line()? {}
        let mut filter = PaddingFilter::new(self.separator);
        let mut header = self.text[self.used..].to_vec();
        filter.apply(&mut header);
        // An isolated space is more likely a typo than a convention that the rows follow.
        let mut names = self.text[self.used..].split(|byte| *byte == self.separator).skip(1);
        let is_uniform = names.all(|name| name.starts_with(b" ") && !name.trim_ascii().is_empty());
        if is_uniform && self.used + header.len() < self.text.len() {
            (self.text, self.used, self.padding) = (header, 0, Some(filter));
        }
        Ok(())
    }

    /// Returns the next row, or `None` at the end of the input.
    pub(super) fn next(&mut self) -> io::Result<Option<Row>> {
        let mut row = Row::default();
        let (mut length, mut fields) = (0, 0);
        loop {
            if self.used == self.text.len() && !self.read_next_line()? {
                if row.line == 0 {
                    return Ok(None);
                }
                return Err(io::Error::other("the quote opened on this line is never closed"));
            }
            if row.line == 0 {
                let rest = &self.text[self.used..];
                let breaks = rest.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
                self.used += breaks;
                if self.used == self.text.len() {
                    continue;
                }
                (row.line, self.row_start_line) = (self.line, self.line);
            }
            let rest = &self.text[self.used..];
            row.text.resize(length + rest.len() + 1, 0);
            let separators = rest.iter().filter(|byte| **byte == self.separator).count();
            row.ends.resize(fields + separators + 2, 0);
            let (result, read, written, ended) =
                self.parser.read_record(rest, &mut row.text[length..], &mut row.ends[fields..]);
            row.source.extend(&rest[..read]);
            self.used += read;
            (length, fields) = (length + written, fields + ended);
            if result == ReadRecordResult::Record {
                row.text.truncate(length);
                row.ends.truncate(fields);
                return Ok(Some(row));
            }
            if length > TEXT_BYTES_MAX {
                return Err(io::Error::other(
                    "the row exceeds the maximum value size; check for an unclosed quote",
                ));
            }
        }
    }

    /// Reads the next line. Returns false at the end of the input.
    fn read_next_line(&mut self) -> io::Result<bool> {
        self.text.clear();
        self.used = 0;
        let limit = TEXT_BYTES_MAX as u64 + 1;
        (&mut self.source).take(limit).read_until(self.newline, &mut self.text)?;
        if self.text.is_empty() {
            return Ok(false);
        }
        self.line += 1;
        if self.text.len() > TEXT_BYTES_MAX {
            return Err(io::Error::other("the line exceeds the maximum value size"));
        }
        if !self.text.ends_with(&[self.newline]) {
            // Terminate the last line so that it is parsed like any other.
            self.text.push(self.newline);
        }
        if self.dialect == Some(Dialect::Cqlsh) {
            self.text = hide_escaped_quotes(&self.text);
        }
        if let Some(padding) = &mut self.padding {
            padding.apply(&mut self.text);
        }
        Ok(true)
    }
}

/// Returns the column names in a table's header line.
pub(super) fn parse_header_columns(line: &[u8]) -> Vec<String> {
    let split = SEPARATORS.map(|separator| split_column_names(line, separator));
    split.into_iter().max_by_key(Vec::len).unwrap_or_default()
}

/// Parses the optional `sep=;` line that Excel allows before the header row. Returns the column
/// separator that the line declares.
pub(super) fn parse_declared_separator(line: &[u8]) -> Option<u8> {
    match line.trim_ascii_end() {
        [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', separator] => Some(*separator),
        _ => None,
    }
}

fn split_column_names(line: &[u8], separator: u8) -> Vec<String> {
    let mut rows = RowReader::new(line);
    rows.set_separator(separator);
    let row = rows.next().ok().flatten().unwrap_or_default();
    row.fields().map(normalize_column_name).collect()
}

/// Returns the indexes of the columns named `wanted`. Case is ignored unless a name matches
/// exactly.
pub(super) fn find_columns(names: &[String], wanted: &str) -> Vec<usize> {
    let (has_exact_match, lowercase) = (names.iter().any(|it| it == wanted), wanted.to_lowercase());
    let matches = |name: &String| match has_exact_match {
        true => name == wanted,
        false => name.to_lowercase() == lowercase,
    };
    (0..names.len()).filter(|at| matches(&names[*at])).collect()
}

/// Normalizes the whitespace in a column name and removes byte order marks.
pub(super) fn normalize_column_name(field: &[u8]) -> String {
    let text = String::from_utf8_lossy(field);
    let words: Vec<&str> = text.split(|c: char| c.is_whitespace() || c == '\u{feff}').collect();
    words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
}
