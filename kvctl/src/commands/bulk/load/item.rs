//! A key read from the source, with its values and its position in the source.

use super::expiry::Expiry;
use crate::commands::bulk::tree::TreeFile;
use crate::error::Failure;
use crate::value::SENDABLE_BYTES_MAX;
use bytes::Bytes;
use std::path::PathBuf;

/// Longest text of one value: the largest that can be sent, in base64, with its key and context.
pub(super) const TEXT_BYTES_MAX: usize = (SENDABLE_BYTES_MAX / 3 + 1) * 4 + 64 * 1024;

/// One key to load.
#[derive(Debug)]
pub(crate) struct Item {
    pub key: Bytes,
    pub values: Values,
    /// Whether these are all its values. A line beside them that cannot be read may hold another.
    pub is_all: bool,
    /// What had been seen when the values were dumped.
    pub context: Option<Bytes>,
    /// Where it stands, for the report of a failure.
    pub place: Place,
    pub source_bytes: u64,
    /// Names of JSON fields that `load` does not use.
    pub unknown_fields: Vec<String>,
}

#[derive(Debug)]
pub(crate) enum Values {
    Here(Vec<Value>),
    File(TreeFile),
    Bad(Failure),
}

/// One value of a key. Siblings expire independently of each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Value {
    pub bytes: Bytes,
    pub expiry: Expiry,
}

impl From<Bytes> for Value {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, expiry: Expiry::Default }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Place {
    Line(u64),
    File(PathBuf),
}

/// Which column, or field, is the key and which the value; without one, the whole row is.
#[derive(Clone, Debug)]
pub(super) struct Columns {
    pub key: String,
    pub value: Option<String>,
}

impl Columns {
    /// Those that are asked for. Spreadsheets save columns without a name, and an empty name is what a
    /// shell makes of a variable that is not set.
    pub(super) fn named(key: String, value: Option<String>) -> Result<Self, Failure> {
        let is_empty = |name: &String| name.trim().is_empty();
        if is_empty(&key) || value.as_ref().is_some_and(is_empty) {
            return Err(Failure::usage("the name of a column is empty")
                .why("--key and --value each take the name of a column")
                .state("nothing was loaded"));
        }
        Ok(Self { key, value })
    }
}
