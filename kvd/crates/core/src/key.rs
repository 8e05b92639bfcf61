//! Keys and their positions on the ring.

use crate::id::KeyspaceId;
use bytes::Bytes;
use proto_base::KEY_BYTES_MAX;
use proto_base::token::Token;

/// A validated key and its keyspace. A key consists of 1 to 4096 arbitrary bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Key {
    keyspace: KeyspaceId,
    token: Token,
    bytes: Bytes,
}

/// The reason a byte string is not a valid key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key is empty or longer than 4 KiB.
    #[error("key must be 1 to {KEY_BYTES_MAX} bytes long, but is {0} bytes")]
    Length(usize),
    /// The keyspace uses key groups, but the key does not contain the separator.
    #[error("key must contain the separator {:?} because this keyspace uses key groups", char::from(*.0))]
    NoGroup(u8),
}

impl Key {
    /// Validates the key and computes its token.
    pub fn new(keyspace: KeyspaceId, bytes: Bytes) -> Result<Self, KeyError> {
        if bytes.is_empty() || bytes.len() > KEY_BYTES_MAX {
            return Err(KeyError::Length(bytes.len()));
        }
        match keyspace.separator() {
            Some(separator) if extract_group_prefix(keyspace, &bytes).is_none() => {
                Err(KeyError::NoGroup(separator))
            }
            _ => Ok(Self { keyspace, token: compute_token(keyspace, &bytes), bytes }),
        }
    }

    /// Returns the ID of the key's keyspace.
    pub fn keyspace(&self) -> KeyspaceId {
        self.keyspace
    }

    /// Returns the key's position on the ring. All keys of a key group have the same token.
    pub fn token(&self) -> Token {
        self.token
    }

    /// Returns the raw key bytes, exactly as supplied by the client.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns a copy with its own allocation. A long-lived clone would keep the whole network buffer
    /// that contains the key in memory.
    pub fn to_detached(&self) -> Self {
        Self { bytes: Bytes::copy_from_slice(&self.bytes), ..*self }
    }
}

/// Returns the group prefix of `key`: the bytes up to and including the first separator. Returns
/// `None` if the keyspace does not use key groups or `key` contains no separator.
pub fn extract_group_prefix(keyspace: KeyspaceId, key: &[u8]) -> Option<&[u8]> {
    let separator = keyspace.separator()?;
    let end = key.iter().position(|byte| *byte == separator)?;
    Some(&key[..=end])
}

/// Computes a key's token (its position on the ring). The token is the MD5 hash of the key group
/// prefix, or of the whole key if the key is not in a group.
pub fn compute_token(keyspace: KeyspaceId, key: &[u8]) -> Token {
    Token::of(extract_group_prefix(keyspace, key).unwrap_or(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_and_oversized_keys_are_rejected() {
        let keyspace = KeyspaceId::from_name("default");
        let of = |len: usize| Key::new(keyspace, vec![7; len].into());
        assert_eq!(of(0), Err(KeyError::Length(0)));
        assert_eq!(of(4097), Err(KeyError::Length(4097)));
        assert!(of(1).is_ok() && of(4096).is_ok());
    }

    #[test]
    fn grouped_keys_share_a_token_and_require_the_separator() {
        let events = KeyspaceId::with_marker("events", Some(b'/'), false);
        assert_eq!(
            (events.separator(), KeyspaceId::from_name("events").separator()),
            (Some(b'/'), None)
        );
        let token =
            |key: &'static [u8]| Key::new(events, Bytes::from_static(key)).map(|key| key.token());
        assert_eq!(token(b"ann/1"), Ok(Token::of(b"ann/")));
        assert_eq!(token(b"ann/2/x"), Ok(Token::of(b"ann/")));
        assert_eq!(token(b"/"), Ok(Token::of(b"/")));
        assert_eq!(token(b"ann"), Err(KeyError::NoGroup(b'/')));
    }
}
