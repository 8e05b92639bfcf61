//! Identifiers for nodes, incarnations, clusters, layouts, requests and keyspaces.

use std::fmt;

/// Defines a 128-bit identifier type that is displayed as 32 hexadecimal digits.
macro_rules! name_128 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u128);

        impl $name {
            /// Returns the identifier as big-endian bytes.
            pub fn to_bytes(self) -> [u8; 16] {
                self.0.to_be_bytes()
            }

            /// Creates an identifier from big-endian bytes.
            pub fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(u128::from_be_bytes(bytes))
            }

            /// Parses an identifier from a message field. Returns `None` unless the field is 16
            /// bytes long.
            pub fn from_slice(bytes: &[u8]) -> Option<Self> {
                Some(Self::from_bytes(bytes.try_into().ok()?))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }
    };
}

name_128! {
    /// The unique ID of a node. It is generated with the data directory and never reused.
    Uid
}
name_128! {
    /// Identifies a period in which a node has not lost any state. A new incarnation begins when
    /// the data directory is new or the last shutdown was unclean. It invalidates every actor
    /// created in an earlier incarnation.
    Incarnation
}
name_128! {
    /// The ID of a cluster, fixed when the cluster is created.
    ClusterId
}
name_128! {
    /// The ID of a layout: the first 16 bytes of the SHA-256 hash of its encoding.
    LayoutId
}
name_128! {
    /// The ID of a client write. All retries of the write use the same ID.
    #[derive(Default)]
    RequestId
}

/// The ID of a keyspace. It is derived from the name, so that keyspaces created with the same name
/// on both sides of a network partition are one keyspace, and records need no renumbering when the
/// partition heals.
///
/// The ID also encodes the key group separator, if any, and whether the keyspace is linearizable. A
/// key and its keyspace ID therefore determine the key's placement and type, even on a node that
/// does not know the keyspace yet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct KeyspaceId(pub u64);

/// The markers "grp" and "cas", which begin the last four bytes of a marked keyspace ID. The final
/// byte is the separator, or 0. One unmarked ID in millions matches this pattern by chance; such an
/// ID is never assigned to a keyspace.
const GROUPED_MARKER: u64 = 0x67_7270;
const LINEARIZABLE_MARKER: u64 = 0x63_6173;

impl KeyspaceId {
    /// Returns the ID of a plain keyspace: the first eight bytes of MD5(`name`).
    pub fn from_name(name: &str) -> Self {
        Self((proto_base::token::Token::of(name.as_bytes()).0 >> 64) as u64)
    }

    /// Returns the ID of a keyspace that has key groups ending in `separator`, is linearizable, or
    /// both. The ID is the first four bytes of MD5(`name`), followed by the marker and the
    /// separator.
    pub fn with_marker(name: &str, separator: Option<u8>, is_linearizable: bool) -> Self {
        let mark = if is_linearizable { LINEARIZABLE_MARKER } else { GROUPED_MARKER };
        Self(Self::from_name(name).0 >> 32 << 32 | mark << 8 | u64::from(separator.unwrap_or(0)))
    }

    /// Returns the byte that ends the group prefix of each key, if the keyspace has key groups.
    pub fn separator(self) -> Option<u8> {
        let [.., separator] = self.0.to_be_bytes();
        let is_marked = self.marker() == GROUPED_MARKER || self.marker() == LINEARIZABLE_MARKER;
        (is_marked && separator.is_ascii_punctuation()).then_some(separator)
    }

    /// Returns whether the keyspace's keys are linearizable registers. See [`crate::paxos`].
    pub fn is_linearizable(self) -> bool {
        let [.., separator] = self.0.to_be_bytes();
        self.marker() == LINEARIZABLE_MARKER && (separator == 0 || separator.is_ascii_punctuation())
    }

    fn marker(self) -> u64 {
        self.0 >> 8 & 0xff_ffff
    }
}
