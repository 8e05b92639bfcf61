//! The state of one key in memory, to which commands, transactions and scripts apply their operations.

use crate::backend::{Database, Entry, Write};
use crate::error::Error;
use bytes::Bytes;
use proto_base::collection::{Collection, Edits};
use proto_base::value_type::ValueType;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The approximate memory of a decoded element in addition to its contents, in bytes.
const ELEMENT_BYTES: usize = 128;

/// The state of a key while operations are applied to it, all at the same instant.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    value: Option<Value>,
    expires_at_ms: Option<u64>,
    /// Whether an operation set the expiry time as a duration, which starts at the write.
    is_expiry_relative: bool,
    /// Whether the stored value has an expiry time that no operation has replaced.
    keeps_ttl: bool,
    now_ms: u64,
    default_ttl_ms: u64,
    value_bytes_max: usize,
    /// Whether an operation has searched the encoded collection.
    was_searched: bool,
    change: Change,
}

/// The part of a [`Slot`] that must be written to the store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Change {
    None,
    Expiry,
    Value,
}

#[derive(Clone, Debug)]
enum Value {
    /// A string, or a collection that no operation has read yet.
    Encoded(ValueType, Bytes),
    Decoded(Arc<Collection>),
}

/// An expiry time, as the client specified it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Deadline {
    AfterMs(i64),
    AtMs(i64),
}

impl Deadline {
    /// Returns the expiry time in Unix milliseconds.
    pub(crate) fn at_ms(self, now_ms: u64) -> u64 {
        match self {
            Self::AfterMs(ms) => now_ms.saturating_add_signed(ms),
            Self::AtMs(at_ms) => u64::try_from(at_ms).unwrap_or(0),
        }
    }
}

impl Slot {
    pub(crate) fn new(entry: &Entry, database: &Database, now_ms: u64) -> Self {
        Self {
            value: entry.value.clone().map(|bytes| Value::Encoded(entry.value_type, bytes)),
            expires_at_ms: entry.expires_at_ms,
            is_expiry_relative: false,
            keeps_ttl: entry.expires_at_ms.is_some(),
            now_ms,
            default_ttl_ms: database.default_ttl_ms,
            value_bytes_max: database.value_bytes_max,
            was_searched: false,
            change: Change::None,
        }
    }

    pub(crate) fn exists(&self) -> bool {
        self.value.is_some()
    }

    pub(crate) fn value_type(&self) -> Option<ValueType> {
        self.value.as_ref().map(|value| match value {
            Value::Encoded(value_type, _) => *value_type,
            Value::Decoded(collection) => collection.value_type(),
        })
    }

    /// Returns the value, which must be a string or missing.
    pub(crate) fn string(&self) -> Result<Option<Bytes>, Error> {
        match &self.value {
            None => Ok(None),
            Some(Value::Encoded(ValueType::String, bytes)) => Ok(Some(bytes.clone())),
            Some(_) => Err(Error::wrong_type()),
        }
    }

    /// Overwrites part of a string, which is padded with zeros if necessary. Returns its new length.
    pub(crate) fn write_at(&mut self, offset: usize, bytes: &[u8]) -> Result<usize, Error> {
        let (current, end) =
            (self.string()?.unwrap_or_default(), offset.saturating_add(bytes.len()));
        let length = current.len().max(end);
        self.check_size(length)?;
        // Without the slot's reference, the conversion reuses the buffer, so repeated appends take linear time.
        self.update(Bytes::new());
        let mut value = Vec::from(current);
        value.resize(length, 0);
        value[offset..end].copy_from_slice(bytes);
        self.update(value.into());
        Ok(length)
    }

    /// Returns the value as a collection of the given type. A missing key is an empty collection.
    pub(crate) fn collection(&mut self, value_type: ValueType) -> Result<Arc<Collection>, Error> {
        match &self.value {
            None => Ok(Arc::new(Collection::new(value_type))),
            Some(_) if self.value_type() != Some(value_type) => Err(Error::wrong_type()),
            Some(Value::Decoded(collection)) => Ok(Arc::clone(collection)),
            Some(Value::Encoded(_, bytes)) => {
                let collection = Collection::decode(value_type, bytes).map(Arc::new);
                let collection = collection.map_err(malformed_error)?;
                self.value = Some(Value::Decoded(Arc::clone(&collection)));
                Ok(collection)
            }
        }
    }

    /// Returns a collection that has at least those stored elements that are in `names`. Searching
    /// the encoded value is much faster than decoding it, unless the search is repeated.
    pub(crate) fn select_elements(
        &mut self,
        value_type: ValueType,
        names: &[Bytes],
    ) -> Result<Arc<Collection>, Error> {
        match &self.value {
            Some(Value::Encoded(stored, bytes)) if *stored == value_type && !self.was_searched => {
                self.was_searched = true;
                Collection::select(value_type, bytes, names).map(Arc::new).map_err(malformed_error)
            }
            _ => self.collection(value_type),
        }
    }

    /// Applies all of `edits` to a collection, or none. Removing the last element deletes the key.
    pub(crate) fn edit(&mut self, value_type: ValueType, edits: Edits) -> Result<(), Error> {
        let mut collection = self.collection(value_type)?;
        let existed = self.value.take().is_some(); // drops a reference, which avoids a copy
        let result = Arc::make_mut(&mut collection).apply(edits, self.value_bytes_max);
        self.value = existed.then(|| Value::Decoded(Arc::clone(&collection)));
        result.map_err(Error::unsupported)?;
        match collection.elements().is_empty() {
            true => self.delete(),
            false => self.replace(Value::Decoded(collection)),
        }
        Ok(())
    }

    /// Returns the approximate memory that the value uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, |value| match value {
            Value::Encoded(_, bytes) => bytes.len(),
            Value::Decoded(it) => it.encoded_len() + it.elements().len() * ELEMENT_BYTES,
        })
    }

    pub(crate) fn expires_at_ms(&self) -> Option<u64> {
        self.expires_at_ms
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub(crate) fn change(&self) -> Change {
        self.change
    }

    /// Prepares the slot to be written at `now_ms`. An inherited or absolute expiry time stays fixed,
    /// so that the time spent on the operations does not extend the TTL. A duration is not shortened.
    pub(crate) fn advance_to(&mut self, now_ms: u64) {
        if !self.is_expiry_relative {
            self.now_ms = now_ms;
        }
    }

    /// Returns the write that stores the slot's state.
    pub(crate) fn to_write(&self, key: &Bytes) -> Write {
        let ttl_ms = self.expires_at_ms.map_or(0, |at| at.saturating_sub(self.now_ms).max(1));
        let value = self.value.as_ref().map(|value| match value {
            Value::Encoded(_, bytes) => bytes.clone(),
            Value::Decoded(collection) => collection.encode(),
        });
        Write {
            key: key.clone(),
            value,
            value_type: self.value_type().unwrap_or_default(),
            ttl_ms,
            keeps_ttl: self.keeps_ttl,
        }
    }

    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Error> {
        match bytes <= self.value_bytes_max {
            true => Ok(()),
            false => Err(Error::unsupported(format!(
                "the value is too large: {bytes} bytes exceed the keyspace's limit of {}",
                self.value_bytes_max
            ))),
        }
    }

    /// Replaces the value. An existing key keeps its expiry time, and a new one gets the default.
    pub(crate) fn update(&mut self, value: Bytes) {
        self.replace(Value::Encoded(ValueType::String, value));
    }

    /// Replaces the value and the expiry time with those of another key.
    pub(crate) fn replace_with(&mut self, other: Self) {
        *self = Self { keeps_ttl: false, change: Change::Value, ..other };
    }

    /// Applies a write from [`Self::to_write`]. A write that keeps the TTL has no effect if the key
    /// has expired since.
    pub(crate) fn apply_write(&mut self, write: &Write) {
        let Some(bytes) = &write.value else { return self.delete() };
        if !write.keeps_ttl || self.exists() {
            self.replace(Value::Encoded(write.value_type, bytes.clone()));
        }
        if !write.keeps_ttl {
            self.set_expiry((write.ttl_ms > 0).then_some(Deadline::AfterMs(write.ttl_ms as i64)));
        }
    }

    fn replace(&mut self, value: Value) {
        if self.value.replace(value).is_none() && self.default_ttl_ms > 0 {
            self.expires_at_ms = Some(self.now_ms + self.default_ttl_ms);
            self.is_expiry_relative = true;
        }
        self.change = Change::Value;
    }

    /// Deletes the value. This is a change even if the key appears to be missing, because another
    /// replica may have a value or a later expiry time.
    pub(crate) fn delete(&mut self) {
        (self.expires_at_ms, self.keeps_ttl, self.change) = (None, false, Change::Value);
        self.value = None;
    }

    pub(crate) fn set_expiry(&mut self, deadline: Option<Deadline>) {
        let at_ms = deadline.map(|it| it.at_ms(self.now_ms));
        self.keeps_ttl = false;
        self.is_expiry_relative = matches!(deadline, Some(Deadline::AfterMs(_)));
        if at_ms.is_some_and(|at_ms| at_ms <= self.now_ms) {
            self.delete();
        } else if self.exists() && (at_ms.is_some() || self.expires_at_ms.is_some()) {
            (self.expires_at_ms, self.change) = (at_ms, self.change.max(Change::Expiry));
        }
    }
}

fn malformed_error(reason: String) -> Error {
    Error::unsupported(format!("the stored value is malformed: {reason}"))
}
