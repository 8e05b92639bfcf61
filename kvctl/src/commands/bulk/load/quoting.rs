//! Tracks the quotes in a table's text, for the two tasks that the CSV parser does not offer: removing
//! the spaces after separators, and reporting how a row is quoted.

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    RowStart,
    AfterSeparator,
    Unquoted,
    Quoted,
    /// After a quote that either closes the field or is the first half of an escaped quote.
    AfterQuote,
}

impl Position {
    fn advance(self, byte: u8, separator: u8) -> Self {
        match (self, byte) {
            (Self::Quoted, b'"') => Self::AfterQuote,
            (Self::Quoted, _)
            | (Self::RowStart | Self::AfterSeparator | Self::AfterQuote, b'"') => Self::Quoted,
            (_, b'\r' | b'\n') => Self::RowStart,
            _ if byte == separator => Self::AfterSeparator,
            _ => Self::Unquoted,
        }
    }
}

/// The use of quotes in a row. A row has the last variant that applies to one of its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Quoting {
    None,
    /// A field is enclosed in quotes.
    Enclosed,
    /// An enclosed field contains a doubled quote.
    Doubled,
    /// Text follows a closing quote.
    Malformed,
}

pub(super) fn classify_quoting(row: &[u8], separator: u8) -> Quoting {
    let (mut position, mut quoting) = (Position::RowStart, Quoting::None);
    for &byte in row {
        let next = position.advance(byte, separator);
        quoting = quoting.max(match (position, next) {
            (Position::AfterQuote, Position::Unquoted) => Quoting::Malformed,
            (Position::AfterQuote, Position::Quoted) => Quoting::Doubled,
            (_, Position::Quoted) => Quoting::Enclosed,
            _ => Quoting::None,
        });
        position = next;
    }
    quoting
}

/// Removes the spaces that follow the separators in consecutive lines of a table such as `name, id`.
/// Trimming the parsed fields would also alter quoted ones.
pub(super) struct PaddingFilter {
    separator: u8,
    position: Position,
}

impl PaddingFilter {
    pub(super) fn new(separator: u8) -> Self {
        Self { separator, position: Position::RowStart }
    }

    /// Removes the padding from the next line.
    pub(super) fn apply(&mut self, line: &mut Vec<u8>) {
        line.retain(|&byte| {
            let is_padding = self.position == Position::AfterSeparator && byte == b' ';
            if !is_padding {
                self.position = self.position.advance(byte, self.separator);
            }
            !is_padding
        });
    }
}
