//! Removes the spaces that follow the separators in a table such as `name, id`. The CSV parser has
//! no such option, and trimming the parsed fields would also alter quoted ones.

/// A filter over consecutive lines of a table.
pub(super) struct PaddingFilter {
    separator: u8,
    position: Position,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    RowStart,
    AfterSeparator,
    Unquoted,
    Quoted,
    /// After a quote that either closes the field or is the first half of an escaped quote.
    AfterQuote,
}

impl PaddingFilter {
    pub(super) fn new(separator: u8) -> Self {
        Self { separator, position: Position::RowStart }
    }

    /// Removes the padding from the next line.
    pub(super) fn apply(&mut self, line: &mut Vec<u8>) {
        use Position::{AfterQuote, AfterSeparator, Quoted, RowStart, Unquoted};
        line.retain(|&byte| {
            self.position = match (self.position, byte) {
                (AfterSeparator, b' ') => return false,
                (Quoted, b'"') => AfterQuote,
                (Quoted, _) | (RowStart | AfterSeparator | AfterQuote, b'"') => Quoted,
                (_, b'\r' | b'\n') => RowStart,
                _ if byte == self.separator => AfterSeparator,
                _ => Unquoted,
            };
            true
        });
    }
}
