//! The result of reading a key.

use crate::error::{Error, ErrorKind};
use bytes::Bytes;
use proto::v1::{GetReply, ScanItem, Sibling};

/// The state of a key.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The live values: none if the key does not exist, and several after concurrent writes in a
    /// siblings keyspace.
    pub siblings: Vec<Sibling>,
    /// The causal context with which a write replaces exactly these values.
    pub context: Bytes,
}

impl Entry {
    /// Returns whether the key has a value.
    pub fn exists(&self) -> bool {
        !self.siblings.is_empty()
    }

    /// Returns the key's only value, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// Fails with [`ErrorKind::Conflict`] if the key has several values.
    pub fn value(&self) -> Result<Option<&Bytes>, Error> {
        match &self.siblings[..] {
            [] => Ok(None),
            [only] => Ok(Some(&only.value)),
            several => {
                let (key, count) = (self.key.escape_ascii(), several.len());
                let message =
                    format!("{key} has {count} concurrent values; merge them with update");
                Err(Error::new(ErrorKind::Conflict, message))
            }
        }
    }

    /// Returns all values of the key.
    pub fn values(&self) -> Vec<Bytes> {
        self.siblings.iter().map(|sibling| sibling.value.clone()).collect()
    }

    pub(crate) fn from_reply(key: Bytes, reply: GetReply, has_values: bool) -> Result<Self, Error> {
        Self::from_item(
            ScanItem { key, siblings: reply.siblings, context: reply.context },
            has_values,
        )
    }

    /// Converts an item, and verifies the end-to-end checksum of its values.
    pub(crate) fn from_item(item: ScanItem, has_values: bool) -> Result<Self, Error> {
        let ScanItem { key, siblings, context } = item;
        let is_intact = |sibling: &Sibling| {
            let mut hasher = crc32fast::Hasher::new();
            hasher.update(&key);
            hasher.update(&sibling.value);
            hasher.finalize() == sibling.checksum
        };
        if has_values && !siblings.iter().all(is_intact) {
            let message =
                format!("corrupt value for key {}: checksum mismatch", key.escape_ascii());
            return Err(Error::new(ErrorKind::Internal, message));
        }
        Ok(Self { key, siblings, context })
    }
}
