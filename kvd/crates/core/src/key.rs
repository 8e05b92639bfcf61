//! Keys, and where they lie.

use crate::id::KeyspaceId;
use bytes::Bytes;
use proto_base::KEY_BYTES_MAX;
use proto_base::token::Token;

/// A key within its keyspace: 1 B to 4 KiB of anything.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Key {
    keyspace: KeyspaceId,
    token: Token,
    bytes: Bytes,
}

/// Why these bytes are no key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// None, or more than 4 KiB.
    #[error("a key has 1 to {KEY_BYTES_MAX} bytes, this one has {0}")]
    Length(usize),
    /// In a keyspace of groups it has to be in one.
    #[error("keys of this keyspace lie in groups, each named by what comes before a {:?}, and this one has none", char::from(*.0))]
    NoGroup(u8),
}

impl Key {
    /// Checks the bytes and places the key on the ring.
    pub fn new(keyspace: KeyspaceId, bytes: Bytes) -> Result<Self, KeyError> {
        if bytes.is_empty() || bytes.len() > KEY_BYTES_MAX {
            return Err(KeyError::Length(bytes.len()));
        }
        match keyspace.separator() {
            Some(separator) if group(keyspace, &bytes).is_none() => {
                Err(KeyError::NoGroup(separator))
            }
            _ => Ok(Self { keyspace, token: token(keyspace, &bytes), bytes }),
        }
    }

    /// The keyspace it belongs to.
    pub fn keyspace(&self) -> KeyspaceId {
        self.keyspace
    }

    /// Its place on the ring, that of its group if it is in one.
    pub fn token(&self) -> Token {
        self.token
    }

    /// The client's bytes.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

/// The group that a key, or the beginning of one, is in: its bytes through the first separator.
pub fn group(keyspace: KeyspaceId, key: &[u8]) -> Option<&[u8]> {
    let separator = keyspace.separator()?;
    let end = key.iter().position(|byte| *byte == separator)?;
    Some(&key[..=end])
}

/// Where a key lies: at the MD5 of its group, or of all of it if it is in none.
pub fn token(keyspace: KeyspaceId, key: &[u8]) -> Token {
    Token::of(group(keyspace, key).unwrap_or(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_length_is_checked_at_both_ends() {
        let keyspace = KeyspaceId::of("default");
        let of = |len: usize| Key::new(keyspace, vec![7; len].into());
        assert_eq!(of(0), Err(KeyError::Length(0)));
        assert_eq!(of(4097), Err(KeyError::Length(4097)));
        assert!(of(1).is_ok() && of(4096).is_ok());
    }

    #[test]
    fn keys_of_a_group_lie_together_and_a_key_without_one_is_refused() {
        let events = KeyspaceId::marked("events", Some(b'/'), false);
        assert_eq!((events.separator(), KeyspaceId::of("events").separator()), (Some(b'/'), None));
        let token =
            |key: &'static [u8]| Key::new(events, Bytes::from_static(key)).map(|key| key.token());
        assert_eq!(token(b"ann/1"), Ok(Token::of(b"ann/")));
        assert_eq!(token(b"ann/2/x"), Ok(Token::of(b"ann/")));
        assert_eq!(token(b"/"), Ok(Token::of(b"/")));
        assert_eq!(token(b"ann"), Err(KeyError::NoGroup(b'/')));
    }
}
