//! Converts the rows of a delimited table to keys and values.

use super::Dialect;
use super::dialect::{AmbiguityCheck, DIALECT_ADVICE, may_be_unquoted};
use super::item::{Columns, ItemValues, LoadItem, SourcePosition};
use super::quoting::{Quoting, classify_quoting};
use super::rows::{Row, RowReader, find_columns, normalize_column_name};
use crate::error::Failure;
use crate::{key, tsv};
use bytes::Bytes;
use proto::format::counted;
use serde::Serializer;
use std::io::{self, BufRead};

/// An iterator that yields the rows of a table as keys and values.
pub(super) struct TableReader<R> {
    rows: RowReader<R>,
    names: Vec<String>,
    key: usize,
    /// Index of the value column. If `None`, the value is the whole row as a JSON object.
    value: Option<usize>,
    ambiguity: AmbiguityCheck,
    /// Whether a surplus separator may be part of a value, even if only empty fields follow it.
    may_be_unquoted: bool,
    /// Whether any row has been returned.
    has_started: bool,
    has_supplied_header: bool,
}

impl<R: BufRead> TableReader<R> {
    /// Creates a reader and parses the header row.
    pub(super) fn new(source: R, columns: &Columns) -> Result<Self, Failure> {
        let unreadable = |error: io::Error| Failure::usage(format!("line 1: {error}"));
        let mut rows = RowReader::open(source, columns).map_err(unreadable)?;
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
        let loaded = value.map_or_else(|| (0..names.len()).collect(), |value| vec![key, value]);
        let ambiguity = AmbiguityCheck::new(&first.source, rows.separator, names.len(), loaded);
        let may_be_unquoted = match rows.dialect {
            Some(dialect) => matches!(dialect, Dialect::Plain | Dialect::Escaped),
            None => may_be_unquoted(&first.source, rows.separator),
        };
        let has_supplied_header = columns.header.is_some();
        Ok(Self {
            rows,
            names,
            key,
            value,
            ambiguity,
            may_be_unquoted,
            has_started: false,
            has_supplied_header,
        })
    }

    /// Returns the next row. After an error, the boundaries of the remaining rows are unknown.
    fn read_row(&mut self) -> Result<Option<Row>, Failure> {
        let dialect_error = |reason: &str| Failure::usage(reason).advice(DIALECT_ADVICE);
        let row = self.rows.next().map_err(|error| dialect_error(&error.to_string()))?;
        let Some(row) = row else { return Ok(None) };
        let dialect = self.rows.dialect;
        if !matches!(dialect, Some(Dialect::Plain | Dialect::Escaped))
            && row.source.contains(&b'"')
            && classify_quoting(&row.source, self.rows.separator) == Quoting::Malformed
        {
            return Err(dialect_error("text follows the closing quote of a field"));
        }
        if dialect.is_none()
            && let Some(reason) =
                self.ambiguity.find_ambiguity(&row.source, &Vec::from_iter(row.fields()))
        {
            return Err(dialect_error(reason));
        }
        if self.has_supplied_header
            && !self.has_started
            && row.fields().map(normalize_column_name).eq(self.names.iter().cloned())
        {
            return Err(Failure::usage("the table already has a header").advice("omit --columns"));
        }
        Ok(Some(row))
    }

    /// Returns the bytes that a field represents.
    fn decode_field(&self, field: &[u8]) -> Result<Vec<u8>, Failure> {
        if str::from_utf8(field).is_err() {
            return Err(encoding_error(field));
        }
        if !matches!(self.rows.dialect, Some(Dialect::Escaped | Dialect::Cqlsh)) {
            return Ok(field.to_vec());
        }
        tsv::unescape(field).ok_or_else(|| {
            let why = match field {
                br"\N" => "a null cannot be loaded",
                [b'\\', b'(', ..] => "a Redis collection can be loaded only from a dump",
                _ => "in this dialect, a literal backslash must be doubled",
            };
            Failure::usage(format!("{} has an invalid escape", quote_field(field))).why(why)
        })
    }

    fn extract_key_and_value(&self, row: &Row) -> Result<(Bytes, Bytes), Failure> {
        let line_error = |message: String| Failure::usage(format!("line {}: {message}", row.line));
        let (fields, separator) = (Vec::from_iter(row.fields()), self.rows.separator as char);
        let named = self.names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        if fields.len() < named {
            let begin = quote_field(fields[0]);
            let there = counted(fields.len() as u64, "field");
            let wanted = counted(named as u64, "column");
            let message =
                format!("found {there}, but the table has {wanted}; the first field is {begin}");
            return Err(
                line_error(message).why(format!("the delimiter is not {separator:?}, or a field contains a line break that is not quoted or escaped"))
            );
        }
        let unnamed = |at: usize| self.names.get(at).is_none_or(String::is_empty);
        let stray = (0..fields.len()).find(|at| {
            let is_surplus = self.may_be_unquoted && *at >= self.names.len();
            is_surplus || (unnamed(*at) && !is_blank(fields[*at]))
        });
        if let Some(at) = stray {
            let message =
                format!("{} is in column {}, which has no name", quote_field(fields[at]), at + 1);
            return Err(line_error(message)
                .why(format!("a field that contains {separator:?} must be quoted or escaped")));
        }
        let decode = |at: usize| {
            // A row may omit trailing unnamed columns.
            let field = fields.get(at).copied().unwrap_or_default();
            self.decode_field(field).map_err(|failure| failure.at_line(row.line))
        };
        let key = key::validate(decode(self.key)?).map_err(|failure| failure.at_line(row.line))?;
        if let Some(at) = self.value {
            return Ok((key, decode(at)?.into()));
        }
        let text = |at: usize| {
            String::from_utf8(decode(at)?)
                .map_err(|error| encoding_error(error.as_bytes()).at_line(row.line))
        };
        let columns = (0..fields.len()).filter(|at| !unnamed(*at));
        let columns: Vec<(&String, String)> =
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
            let row = match self.read_row() {
                Ok(row) => row?,
                Err(failure) => {
                    let state = if self.has_started {
                        "all earlier lines were loaded"
                    } else {
                        "nothing was loaded"
                    };
                    return Some(Err(failure.at_line(self.rows.row_start_line).state(state)));
                }
            };
            self.has_started = true;
            // Spreadsheets export blank rows that once had content.
            if row.fields().all(is_blank) {
                continue;
            }
            let (key, values) = match self.extract_key_and_value(&row) {
                Ok((key, value)) => (key, ItemValues::InMemory(vec![value.into()])),
                Err(failure) => (Bytes::new(), ItemValues::Invalid(failure)),
            };
            let place = SourcePosition::Line(row.line);
            let (is_all, source_bytes) = (true, row.source.len() as u64);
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

fn header_error(first: &Row, message: &str, names: &[String]) -> Failure {
    Failure::usage(format!("line {} {message}", first.line.max(1)))
        .why(format!("the first line must name the columns; found: {}", names.join(", ")))
        .state("nothing was loaded")
        .advice("if the table has no header, name its columns with --columns")
}

fn encoding_error(field: &[u8]) -> Failure {
    Failure::usage(format!("{} is not UTF-8", quote_field(field)))
        .why("save the table as UTF-8, or convert it: iconv -f WINDOWS-1252 -t UTF-8")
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

#[cfg(test)]
mod tests {
    use super::super::rows::SEPARATORS;
    use super::*;
    use proptest::prelude::*;

    type ParsedRow = Result<(String, String, u64), String>;

    fn make_columns(key: &str, value: &str) -> Columns {
        let value = Some(value.to_owned()).filter(|value| !value.is_empty());
        Columns { key: key.to_owned(), value, ..Columns::default() }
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

    /// Asserts that a load without a dialect yields the `expected` rows, or stops at an error.
    fn assert_same_until_rejected(
        guessed: &[ParsedRow],
        expected: &[ParsedRow],
        must_succeed: bool,
    ) {
        match guessed.iter().position(Result::is_err) {
            Some(rejected) if !must_succeed => {
                assert_eq!(guessed[..rejected], expected[..rejected])
            }
            _ => assert_eq!(guessed, expected),
        }
    }

    proptest! {
        #[test]
        fn other_dialects_are_read_exactly_or_rejected(
            values in prop::collection::vec("[an\\\\\",=é]{0,5}", 0..6),
            dialect in prop::sample::select(&[Dialect::Plain, Dialect::Escaped, Dialect::Cqlsh][..]),
        ) {
            let separator = if dialect == Dialect::Cqlsh { ',' } else { '\t' };
            let encode = |value: &String| match (dialect, value.replace('\\', r"\\")) {
                (Dialect::Escaped, escaped) => escaped,
                (Dialect::Cqlsh, escaped) if value.contains(',') => format!("\"{}\"", escaped.replace('"', "\\\"")),
                (Dialect::Cqlsh, escaped) => escaped.replace('"', "\\\""),
                _ => value.clone(),
            };
            let rows = values.iter().map(|value| format!("k{separator}{}\n", encode(value)));
            let text = format!("id{separator}v\n{}", String::from_iter(rows));
            let expected = Vec::from_iter(values.iter().zip(2..).map(|(value, line)| Ok(("k".into(), value.clone(), line))));
            let columns = Columns { dialect: Some(dialect), ..make_columns("id", "v") };
            prop_assert_eq!(&read_table(text.as_bytes(), &columns).unwrap(), &expected);
            let guessed = read_table(text.as_bytes(), &make_columns("id", "v")).unwrap();
            assert_same_until_rejected(&guessed, &expected, false);
        }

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
            let columns = make_columns("id", "the name");
            let guessed = read_table(text.as_bytes(), &columns).unwrap();
            let found = read_table(text.as_bytes(), &Columns { dialect: Some(Dialect::Csv), ..columns }).unwrap();
            let is_decidable = quotes_all || matches!(separator.as_str(), "," | ";");
            assert_same_until_rejected(&guessed, &found, is_decidable);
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
    fn quotes_and_backslashes_need_no_dialect_if_they_have_one_reading() {
        for (text, name) in [
            ("id,name\n1,C:\\dir\\new\n", r"C:\dir\new"),
            ("id;name\n1;C:\\new\n", r"C:\new"),
            ("id\tname\n1\t12\" pipe\n", "12\" pipe"),
            ("id\tname\n1\t\"a\tb\"\n", "a\tb"),
            ("id\tname\tnote\n1\ta\t\"b\\n\"\n", "a"),
            ("\"id\"\t\"name\"\n1\t\"a\"\n", "a"),
            ("id,name\n1,\"{\"\"a\"\":\"\"\\n\"\"}\"\n", r#"{"a":"\n"}"#),
        ] {
            assert_eq!(read_valid_table(text, "id", "name"), to_owned_pairs(&[("1", name)]));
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
