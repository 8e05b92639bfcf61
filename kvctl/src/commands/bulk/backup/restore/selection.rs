//! The keys of a keyspace that a restore applies to.

use crate::error::Failure;
use crate::key;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeySelection {
    All,
    Prefix(Bytes),
    Keys(BTreeSet<Bytes>),
}

impl KeySelection {
    /// Parses the `--key` and `--prefix` options, which exclude each other.
    pub(super) fn new(keys: Vec<OsString>, prefix: Option<OsString>) -> Result<Self, Failure> {
        match prefix {
            // An unset shell variable must not widen the restore to the whole keyspace.
            Some(prefix) if prefix.is_empty() => Err(Failure::usage("--prefix must not be empty")
                .state("nothing was changed")
                .advice("omit --prefix to restore the whole keyspace")),
            Some(prefix) => Ok(Self::Prefix(prefix.into_vec().into())),
            None if keys.is_empty() => Ok(Self::All),
            None => {
                let keys = keys.into_iter().map(|key| key::validate(key.into_vec()));
                keys.collect::<Result<_, _>>().map(Self::Keys)
            }
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::All => true,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Keys(keys) => keys.contains(key),
        }
    }
}
