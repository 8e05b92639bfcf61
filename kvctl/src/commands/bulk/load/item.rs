//! The unit of work of `kvctl load`: a key, its values and its location in the input.

use super::Dialect;
use super::expiry::Expiry;
use crate::commands::bulk::tree::TreeFile;
use crate::error::Failure;
use crate::value::SENDABLE_BYTES_MAX;
use bytes::Bytes;
use proto::v1::Sibling;
use proto::value_type::ValueType;
use std::path::PathBuf;

/// Maximum length, in bytes, of the input text for one value. The limit is large enough for a
/// maximum-size value in base64, together with its key and causal context.
pub(super) const TEXT_BYTES_MAX: usize = (SENDABLE_BYTES_MAX / 3 + 1) * 4 + 64 * 1024;

/// An iterator over the items to load, which ends at the first error.
pub(crate) type Items = Box<dyn Iterator<Item = Result<LoadItem, Failure>> + Send>;

/// A key read from the input, together with the values to store under it.
#[derive(Debug)]
pub(crate) struct LoadItem {
    pub key: Bytes,
    pub values: ItemValues,
    /// Whether `values` is known to contain all of the key's values in the source. False if an
    /// adjacent input line is invalid and may have held another sibling of this key.
    pub is_complete: bool,
    /// The key's causal context at the time of the dump.
    pub context: Option<Bytes>,
    /// The item's position in the source, for error reports.
    pub position: SourcePosition,
    pub source_bytes: u64,
    /// Names of JSON fields that `load` does not use.
    pub unknown_fields: Vec<String>,
}

#[derive(Debug)]
pub(crate) enum ItemValues {
    InMemory(Vec<LoadValue>),
    File(TreeFile),
    Invalid(Failure),
    /// A Redis value that the keyspace cannot store, and that the user has chosen to skip.
    Unsupported,
}

/// One value of a key. Siblings expire independently of each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LoadValue {
    pub bytes: Bytes,
    pub value_type: ValueType,
    pub expiry: Expiry,
}

impl LoadValue {
    pub(super) fn has_contents_of(&self, sibling: &Sibling) -> bool {
        self.bytes == sibling.value && self.value_type == sibling.stored_type()
    }
}

impl From<Bytes> for LoadValue {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, expiry: Expiry::Default, value_type: Default::default() }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum SourcePosition {
    Line(u64),
    File(PathBuf),
    /// The key was read from a server, so it has no position.
    Server,
}

/// Names of the table columns or JSON fields that contain the key and the value. If no value column
/// is specified, the whole row is stored as the value.
#[derive(Clone, Debug, Default)]
pub(super) struct Columns {
    pub key: String,
    pub value: Option<String>,
    /// The header line of a table that has none.
    pub header: Option<String>,
    pub dialect: Option<Dialect>,
}

impl Columns {
    /// Validates the column names. Empty names are rejected, because spreadsheets export unnamed
    /// columns and an unset shell variable expands to an empty string.
    pub(super) fn new(key: String, value: Option<String>) -> Result<Self, Failure> {
        let is_empty = |name: &String| name.trim().is_empty();
        if is_empty(&key) || value.as_ref().is_some_and(is_empty) {
            return Err(Failure::usage("empty column name")
                .why("--key and --value each require a column name")
                .state("nothing was loaded"));
        }
        Ok(Self { key, value, ..Self::default() })
    }
}
