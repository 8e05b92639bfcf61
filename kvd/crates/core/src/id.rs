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
    /// The unique ID of a node. It is generated when the node's data directory is created and is
    /// never reused.
    Uid
}
name_128! {
    /// The ID of a node incarnation, which is a period during which the node has not lost any
    /// state. A new incarnation begins when the data directory is new or the last shutdown was
    /// unclean. It invalidates every actor ID created in an earlier incarnation.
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

/// The ID of a keyspace, derived from the keyspace name. If the same keyspace is created on both
/// sides of a network partition, both sides assign the same ID, so no records have to be rewritten
/// when the partition heals.
///
/// The ID also encodes the key group separator, if any, and whether the keyspace is linearizable. A
/// node can therefore determine a key's placement and type from the key and its keyspace ID, even
/// before it has received the keyspace definition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct KeyspaceId(pub u64);

/// Three-byte markers that identify the ID of a keyspace with key groups (ASCII "grp") or of a
/// linearizable keyspace (ASCII "cas"). Such an ID ends with the marker, followed by the key group
/// separator (0 if there is none).
///
/// The hash of an ordinary keyspace's name matches this pattern with a probability of one in
/// several million. A matching hash is never assigned as an ID.
const GROUPED_MARKER: u64 = 0x67_7270;
const LINEARIZABLE_MARKER: u64 = 0x63_6173;

impl KeyspaceId {
    /// Derives the ID of a non-linearizable keyspace without key groups. The ID is the first eight
    /// bytes of the MD5 hash of `name`.
    pub fn from_name(name: &str) -> Self {
        Self((proto_base::token::Token::of(name.as_bytes()).0 >> 64) as u64)
    }

    /// Derives the ID of a keyspace that is linearizable or uses key groups. The ID consists of the
    /// first four bytes of the MD5 hash of `name`, a three-byte type marker, and the key group
    /// separator.
    pub fn with_marker(name: &str, separator: Option<u8>, is_linearizable: bool) -> Self {
        let mark = if is_linearizable { LINEARIZABLE_MARKER } else { GROUPED_MARKER };
        Self(Self::from_name(name).0 >> 32 << 32 | mark << 8 | u64::from(separator.unwrap_or(0)))
    }

    /// Returns the separator byte that terminates a key's group prefix, or `None` if the keyspace
    /// does not use key groups.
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
