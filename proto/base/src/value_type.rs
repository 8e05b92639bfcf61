//! The type of a stored value. It is kept outside the value's bytes, so a string cannot forge it.

use serde::{Deserialize, Serialize};

/// The type of a value. The numbers appear on disk and in gRPC messages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ValueType {
    /// Opaque bytes.
    #[default]
    String = 0,
    /// A Redis hash.
    Hash = 1,
    /// A Redis set.
    Set = 2,
    /// A Redis sorted set.
    #[serde(rename = "zset")]
    SortedSet = 3,
}

impl ValueType {
    const ALL: [Self; 4] = [Self::String, Self::Hash, Self::Set, Self::SortedSet];

    /// Returns the type with this number.
    pub fn from_number(number: i32) -> Option<Self> {
        Self::ALL.into_iter().find(|it| *it as i32 == number)
    }

    /// Returns the name that Redis's `TYPE` command uses.
    pub fn name(self) -> &'static str {
        ["string", "hash", "set", "zset"][self as usize]
    }

    /// Returns the name of any type except a string, for formats that omit the default.
    pub fn collection_name(self) -> Option<&'static str> {
        self.is_collection().then(|| self.name())
    }

    /// Returns whether the value is an encoded [`Collection`](crate::collection::Collection).
    pub fn is_collection(self) -> bool {
        self != Self::String
    }
}

impl std::str::FromStr for ValueType {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::ALL
            .into_iter()
            .find(|it| it.name() == name)
            .ok_or("expected string, hash, set or zset")
    }
}
