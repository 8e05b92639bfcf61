//! Reads delimited tables with a header row, as exported by spreadsheets.

use super::item::{Columns, ItemValues, LoadItem, SourcePosition, TEXT_BYTES_MAX};
use super::padding::PaddingFilter;
use crate::error::Failure;
use crate::key;
use bytes::Bytes;
use csv_core::ReadRecordResult;
use proto::format::counted;
use serde::Serializer;
use std::io::{self, BufRead, Read};

/// The supported column separators. Semicolons are common in locales that use a decimal comma. The
/// reader picks the separator that splits the header row into the requested columns.
const SEPARATORS: [u8; 4] = *b",;\t|";

/// An iterator that yields the rows of a table as keys and values.
pub(super) struct TableReader<R> {
    rows: RowReader<R>,
    names: Vec<String>,
    key: usize,
    /// Index of the value column. If `None`, the value is the whole row as a JSON object.
    value: Option<usize>,
}

impl<R: BufRead> TableReader<R> {
    /// Creates a reader and parses the header row.
    pub(super) fn new(source: R, columns: &Columns) -> Result<Self, Failure> {
        let mut rows = RowReader::new(source);
        let unreadable = |error: io::Error| Failure::usage(format!("line 1: {error}"));
        rows.detect_format(columns).map_err(unreadable)?;
        rows.detect_padding().map_err(unreadable)?;
        let first = rows.next().map_err(unreadable)?.unwrap_or_default();
        let names: Vec<String> = first.fields().map(normalize_column_name).collect();
        let find = |wanted: &str| {
            let wanted = normalize_column_name(wanted.as_bytes());
            let mut found = find_columns(&names, &wanted).into_iter();
            match (found.next(), found.next()) {
                (Some(at), None) => Ok(at),
                (None, _) => {
                    Err(header_error(&first, &format!("has no column named {wanted}"), &names))
                }
                _ => Err(header_error(
                    &first,
                    &format!("has more than one column named {wanted}"),
                    &names,
                )),
            }
        };
        let key = find(&columns.key)?;
        let value = columns.value.as_deref().map(find).transpose()?;
        if value.is_none() {
            // Reject duplicate column names, because the JSON object would keep only one of them.
            names
                .iter()
                .filter(|name| !name.is_empty())
                .try_for_each(|name| find(name).map(drop))?;
        }
        Ok(Self { rows, names, key, value })
    }

    fn extract_key_and_value(&self, row: &Row) -> Result<(Bytes, Bytes), Failure> {
        let line_error = |message: String| Failure::usage(format!("line {}: {message}", row.line));
        let fields: Vec<&[u8]> = row.fields().collect();
        let named = self.names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        if fields.len() < named {
            let begin = quote_field(fields[0]);
            let there = counted(fields.len() as u64, "field");
            let wanted = counted(named as u64, "column");
            let message =
                format!("found {there}, but the table has {wanted}; the first field is {begin}");
            return Err(
                line_error(message).why("a field that contains a line break must be quoted")
            );
        }
        let unnamed = |at: usize| self.names.get(at).is_none_or(String::is_empty);
        let stray = (0..fields.len()).find(|at| unnamed(*at) && !is_blank(fields[*at]));
        if let Some(at) = stray {
            let message =
                format!("{} is in column {}, which has no name", quote_field(fields[at]), at + 1);
            let separator = self.rows.separator as char;
            return Err(line_error(message)
                .why(format!("a field that contains {separator:?} must be quoted")));
        }
        let text = |at: usize| {
            // A row may omit trailing unnamed columns.
            let field = fields.get(at).copied().unwrap_or_default();
            std::str::from_utf8(field).map_err(|_| {
                line_error(format!("{} is not UTF-8", quote_field(field)))
                    .why("save the table as UTF-8, or convert it: iconv -f WINDOWS-1252 -t UTF-8")
            })
        };
        let key = text(self.key)?;
        let key = key::validate(key.into()).map_err(|failure| line_error(failure.to_string()))?;
        if let Some(at) = self.value {
            return Ok((key, text(at)?.to_owned().into()));
        }
        let columns = (0..fields.len()).filter(|at| !unnamed(*at));
        let columns: Vec<(&String, &str)> =
            columns.map(|at| Ok((&self.names[at], text(at)?))).collect::<Result<_, Failure>>()?;
        let mut json = Vec::new();
        serde_json::Serializer::new(&mut json)
            .collect_map(columns)
            .map_err(|error| Failure::internal(error.to_string()))?;
        Ok((key, json.into()))
    }
}

impl<R: BufRead> Iterator for TableReader<R> {
    type Item = Result<LoadItem, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let row = match self.rows.next() {
                Ok(row) => row?,
                Err(error) => {
                    let message = format!("line {}: {error}", self.rows.row_start_line);
                    return Some(Err(
                        Failure::usage(message).state("all earlier lines were loaded")
                    ));
                }
            };
            // Spreadsheets export blank rows that once had content.
            if row.fields().all(is_blank) {
                continue;
            }
            let (key, values) = match self.extract_key_and_value(&row) {
                Ok((key, value)) => (key, ItemValues::InMemory(vec![value.into()])),
                Err(failure) => (Bytes::new(), ItemValues::Invalid(failure)),
            };
            let place = SourcePosition::Line(row.line);
            let (is_all, source_bytes) = (true, row.length);
            return Some(Ok(LoadItem {
                key,
                values,
                is_complete: is_all,
                context: None,
                position: place,
                source_bytes,
                unknown_fields: Vec::new(),
            }));
        }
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
fn find_columns(names: &[String], wanted: &str) -> Vec<usize> {
    let (has_exact_match, lowercase) = (names.iter().any(|it| it == wanted), wanted.to_lowercase());
    let matches = |name: &String| match has_exact_match {
        true => name == wanted,
        false => name.to_lowercase() == lowercase,
    };
    (0..names.len()).filter(|at| matches(&names[*at])).collect()
}

/// Normalizes the whitespace in a column name and removes byte order marks.
fn normalize_column_name(field: &[u8]) -> String {
    let text = String::from_utf8_lossy(field);
    let words: Vec<&str> = text.split(|c: char| c.is_whitespace() || c == '\u{feff}').collect();
    words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
}

fn header_error(first: &Row, message: &str, names: &[String]) -> Failure {
    Failure::usage(format!("line {} {message}", first.line.max(1)))
        .why(format!("the first line must name the columns; found: {}", names.join(", ")))
        .state("nothing was loaded")
}

fn is_blank(field: &[u8]) -> bool {
    field.trim_ascii().is_empty()
}

/// Quotes and truncates a field for an error message.
fn quote_field(field: &[u8]) -> String {
    const SHOWN: usize = 40;
    let start = &field[..field.len().min(SHOWN)];
    let more = if field.len() > SHOWN { "…" } else { "" };
    format!("\"{}{more}\"", key::to_display_string(start))
}

/// A table row, stored as one buffer of concatenated fields plus the end offset of each field.
#[derive(Debug, Default)]
struct Row {
    line: u64,
    text: Vec<u8>,
    ends: Vec<usize>,
    /// The row's length in the source, in bytes.
    length: u64,
}

impl Row {
    fn fields(&self) -> impl Iterator<Item = &[u8]> {
        let starts = [0].into_iter().chain(self.ends.iter().copied());
        starts.zip(&self.ends).map(|(start, end)| &self.text[start..*end])
    }
}

/// A reader that splits delimited text into rows and tracks line numbers. The reader reports an
/// unclosed quote as an error instead of treating the rest of the input as a single field.
struct RowReader<R> {
    source: R,
    parser: csv_core::Reader,
    separator: u8,
    /// Removes the spaces after separators, if the header shows that the table is written that way.
    padding: Option<PaddingFilter>,
    /// The line terminator.
    newline: u8,
    /// The most recently read line. Its first `used` bytes have already been consumed.
    text: Vec<u8>,
    used: usize,
    line: u64,
    /// The line number on which the most recently read row starts.
    row_start_line: u64,
}

impl<R: BufRead> RowReader<R> {
    fn new(source: R) -> Self {
        Self {
            source,
            parser: csv_core::Reader::new(),
            separator: b',',
            padding: None,
            newline: b'\n',
            text: Vec::new(),
            used: 0,
            line: 0,
            row_start_line: 1,
        }
    }

    fn set_separator(&mut self, separator: u8) {
        self.separator = separator;
        self.parser = csv_core::ReaderBuilder::new().delimiter(separator).build();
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
    fn next(&mut self) -> io::Result<Option<Row>> {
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
            self.used += read;
            row.length += read as u64;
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
        if let Some(padding) = &mut self.padding {
            padding.apply(&mut self.text);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    type ParsedRow = Result<(String, String, u64), String>;

    fn make_columns(key: &str, value: &str) -> Columns {
        let value = Some(value.to_owned()).filter(|value| !value.is_empty());
        Columns { key: key.to_owned(), value }
    }

    /// Parses `text` as a table and returns the key, value and line number of each row. Errors are
    /// converted to strings.
    fn read_table(text: &[u8], columns: &Columns) -> Result<Vec<ParsedRow>, String> {
        let table = TableReader::new(text, columns).map_err(|failure| failure.to_string())?;
        let string = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let read = table.map(|item| {
            let item = item.map_err(|failure| failure.to_string())?;
            match (item.values, item.position) {
                (ItemValues::InMemory(values), SourcePosition::Line(line)) => {
                    Ok((string(&item.key), string(&values[0].bytes), line))
                }
                (ItemValues::Invalid(failure), _) => Err(failure.to_string()),
                other => panic!("{other:?}"),
            }
        });
        Ok(read.collect())
    }

    fn read_valid_table(text: &str, key: &str, value: &str) -> Vec<(String, String)> {
        let read = read_table(text.as_bytes(), &make_columns(key, value)).unwrap();
        read.into_iter().map(|row| row.map(|(key, value, _)| (key, value)).unwrap()).collect()
    }

    fn to_owned_pairs(expected: &[(&str, &str)]) -> Vec<(String, String)> {
        expected.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    proptest! {
        #[test]
        fn fields_round_trip_with_any_content(
            rows in prop::collection::vec(("k[a-z,;\"\n\r|\t é]{0,6}", "[a-z,;\"\n\r|\t é]{0,6}"), 0..6),
            separator in prop::sample::select(SEPARATORS.to_vec()),
            newline in prop::sample::select(vec!["\n", "\r\n"]),
            quotes_all: bool,
            ends: bool,
        ) {
            let separator = char::from(separator).to_string();
            let field = |text: &str| match quotes_all || text.contains([',', ';', '|', '\t', '"', '\n', '\r']) {
                true => format!("\"{}\"", text.replace('"', "\"\"")),
                false => text.to_owned(),
            };
            let mut lines = vec![["id", "", "the name"].map(field).join(&separator)];
            lines.extend(rows.iter().map(|(key, value)| [key, "", value].map(field).join(&separator)));
            let text = lines.join(newline) + if ends { newline } else { "" };
            let found = read_table(text.as_bytes(), &make_columns("id", "the name")).unwrap();
            let mut line = 2;
            let expected: Vec<ParsedRow> = rows.iter().zip(&lines[1..]).map(|((key, value), written)| {
                let at = line;
                line += 1 + written.matches('\n').count() as u64;
                Ok((key.clone(), value.clone(), at))
            }).collect();
            prop_assert_eq!(found, expected, "{:?}", text);
        }

        #[test]
        fn arbitrary_input_never_panics(
            text in "(id)?[a,;\"\r\n\t=s ]{0,40}",
            value in "a?",
        ) {
            let _ = read_table(text.as_bytes(), &make_columns("id", &value));
        }
    }

    #[test]
    fn spreadsheet_exports_are_parsed() {
        let expected = to_owned_pairs(&[("1", "Ann"), ("2", "5,5")]);
        for text in [
            "id,name\n1,Ann\n2,\"5,5\"\n",
            "id;name\r\n1;Ann\r\n2;5,5\r\n;\r\n;\r\n",
            "sep=;\r\nid;name\r\n1;Ann\r\n2;5,5\r\n",
            "id\tname\r1\tAnn\r2\t5,5\r",
            "\n\"id\" ,\u{a0}name ,,\n1,Ann,,\n\n2,\"5,5\",,",
            "name|since|id\nAnn|2020|1\n5,5||2",
        ] {
            assert_eq!(read_valid_table(text, "id", "name"), expected, "{text:?}");
        }
        assert_eq!(
            read_valid_table("id;name;\n1;Ann \"A\";\n", "id", ""),
            to_owned_pairs(&[("1", r#"{"id":"1","name":"Ann \"A\""}"#)])
        );
        assert_eq!(read_valid_table("id\na;b\n", " id", "id"), to_owned_pairs(&[("a;b", "a;b")]));
        assert_eq!(read_valid_table("id,name\n", "id", "name"), []);
    }

    #[test]
    fn spaces_after_separators_are_skipped_if_the_header_has_them() {
        for (text, key, name) in [
            ("name, id\nAnn, u1\n", "u1", "Ann"),
            ("id,name, notes\nu1,  Ann,\n", "u1", "  Ann"),
            ("sep=;\nid;  name\r\nu1;   Ann B\r\n", "u1", "Ann B"),
            ("\"id\", \"name\"\nu1, \" a, \"\"b\"\", \n c\"\n", "u1", " a, \"b\", \n c"),
            ("name,id\n Ann, u1\n", " u1", " Ann"),
            ("\"a, b\",id,name\nx,u1, Ann\n", "u1", " Ann"),
        ] {
            assert_eq!(read_valid_table(text, "id", "name"), to_owned_pairs(&[(key, name)]));
        }
    }

    #[test]
    fn column_names_match_in_any_case_unless_that_is_ambiguous() {
        let expected = to_owned_pairs(&[("u1", "Ann")]);
        assert_eq!(read_valid_table("Name;ID;a,b,c,d\nAnn;u1;x\n", "id", "name"), expected);
        assert_eq!(read_valid_table("ID,id,name\nx,u1,Ann\n", "id", "name"), expected);
        assert_eq!(
            read_table(b"ID,Id\n1,2\n", &make_columns("id", "")),
            Err("line 1 has more than one column named id".to_owned())
        );
    }

    #[test]
    fn ambiguous_rows_are_rejected_with_line_and_value() {
        let name_is_value = make_columns("id", "name");
        for (text, expected) in [
            (
                "id,name\n1,a\n2\n3,c",
                "line 3: found 1 field, but the table has 2 columns; the first field is \"2\"",
            ),
            (
                "id,name\n1,a\n2,Berlin, Ost\n3,c",
                "line 3: \" Ost\" is in column 3, which has no name",
            ),
            ("id,name\n1,a\n,b\n3,c", "line 3: a key must not be empty"),
        ] {
            let read = read_table(text.as_bytes(), &name_is_value).unwrap();
            assert_eq!((read.len(), &read[1]), (3, &Err(expected.to_owned())));
        }
        let latin1 = read_table(b"id,name\n1,Z\xfcrich\n", &name_is_value).unwrap();
        assert_eq!(latin1, [Err("line 2: \"Z\\xfcrich\" is not UTF-8".to_owned())]);
        let open = read_table(b"id,name\n1,a\n2,\"b\n3,c\n4,d\n", &name_is_value).unwrap();
        assert_eq!(
            open.last().unwrap(),
            &Err("line 3: the quote opened on this line is never closed".to_owned())
        );
        assert_eq!(open.len(), 2);
        for (text, expected) in [
            ("Users 2026\n\nid,name\n1,a\n", "line 1 has no column named id"),
            ("id,name,name\n1,a,b\n", "line 1 has more than one column named name"),
            ("", "line 1 has no column named id"),
        ] {
            assert_eq!(read_table(text.as_bytes(), &name_is_value), Err(expected.to_owned()));
        }
        assert!(
            read_table(b"id,x,x\n1,a,b\n", &make_columns("id", "")).is_err(),
            "duplicate column names must be rejected"
        );
    }
}
