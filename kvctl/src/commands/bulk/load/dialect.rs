//! Detects the rows of a table whose meaning depends on its dialect. Nothing in a file declares the
//! dialect, and a wrong guess would silently merge rows or alter values.

use super::Dialect;
use super::quoting::{Quoting, classify_quoting};
use crate::tsv::unescape;

/// The header of `kvctl ls -o tsv`.
const LISTING_HEADER: &[u8] = b"key\tsize\twritten\tvalue";

pub(super) const DIALECT_ADVICE: &str = "repeat the load with the table's dialect: --dialect csv \
    (spreadsheets), --dialect plain (the list and tabs modes of sqlite3), --dialect escaped (PostgreSQL, MySQL) or --dialect cqlsh";

/// Returns the dialect that a header line implies.
pub(super) fn infer_dialect(header: &[u8]) -> Option<Dialect> {
    (header.trim_ascii() == LISTING_HEADER).then_some(Dialect::Escaped)
}

/// Returns whether a table of unknown dialect may come from a program that never quotes a field.
/// Programs that separate fields with commas or semicolons quote them.
pub(super) fn may_be_unquoted(header: &[u8], separator: u8) -> bool {
    matches!(separator, b'\t' | b'|') && classify_quoting(header, separator) == Quoting::None
}

/// Rewrites cqlsh's `\"` as an equivalent escape that the CSV parser does not mistake for a quote.
pub(super) fn hide_escaped_quotes(line: &[u8]) -> Vec<u8> {
    let mut is_escaped = false;
    let mut hidden = Vec::with_capacity(line.len());
    for &byte in line {
        match byte {
            b'"' if is_escaped => hidden.extend(b"x22"),
            _ => hidden.push(byte),
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    hidden
}

/// Checks the rows of a table that is read as CSV because its dialect is unknown.
pub(super) struct AmbiguityCheck {
    separator: u8,
    columns: usize,
    /// The indexes of the columns that are loaded.
    loaded: Vec<usize>,
    /// Whether the rows so far are also valid in a dialect without quoting.
    may_be_unquoted: bool,
    /// Whether the rows so far are also valid in a dialect with backslash escapes.
    may_be_escaped: bool,
}

impl AmbiguityCheck {
    pub(super) fn new(header: &[u8], separator: u8, columns: usize, loaded: Vec<usize>) -> Self {
        let may_be_unquoted = may_be_unquoted(header, separator);
        Self { separator, columns, loaded, may_be_unquoted, may_be_escaped: separator != b';' }
    }

    /// Returns the reason if the row is ambiguous. `fields` is the result of reading `source` as CSV.
    pub(super) fn find_ambiguity(
        &mut self,
        source: &[u8],
        fields: &[&[u8]],
    ) -> Option<&'static str> {
        if !source.iter().any(|byte| matches!(byte, b'"' | b'\\')) {
            return None;
        }
        let lines =
            source.split(|byte| matches!(byte, b'\r' | b'\n')).filter(|line| !line.is_empty());
        let split = |line| Vec::from_iter(<[u8]>::split(line, |byte| *byte == self.separator));
        let unquoted_rows = Vec::from_iter(lines.map(split));
        self.may_be_unquoted &= fields.len() != self.columns
            || unquoted_rows.iter().all(|row| row.len() == self.columns);
        let is_changed = |column: &usize| unquoted_rows[0].get(*column) != fields.get(*column);
        if self.may_be_unquoted && (unquoted_rows.len() > 1 || self.loaded.iter().any(is_changed)) {
            return Some("ambiguous quote: cannot determine the table's dialect");
        }

        // `\N` is a null in PostgreSQL and MySQL.
        let is_valid = |field: &&[u8]| *field == br"\N" || unescape(field).is_some();
        let quoting = classify_quoting(&hide_escaped_quotes(source), self.separator);
        // cqlsh never doubles a quote.
        self.may_be_escaped &= unquoted_rows.iter().flatten().all(is_valid)
            && (self.may_be_unquoted || quoting != Quoting::Doubled);
        let has_backslash =
            |column: &usize| fields.get(*column).is_some_and(|field| field.contains(&b'\\'));
        let is_affected = self.loaded.iter().any(has_backslash)
            || (fields.len() != self.columns && source.contains(&b'\\'));
        (self.may_be_escaped && is_affected)
            .then_some("ambiguous backslash: cannot determine the table's dialect")
    }
}
