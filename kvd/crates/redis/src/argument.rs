//! Interprets a single argument of a command.

use crate::error::Error;
use crate::number::parse_integer;

/// Returns whether an argument is the keyword `word`, in any case.
pub(crate) fn is_word(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

pub(crate) fn to_integer(argument: &[u8]) -> Result<i64, Error> {
    parse_integer(argument).ok_or_else(Error::not_an_integer)
}
