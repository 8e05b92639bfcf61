//! Tokens, which determine the position of a key on the ring, and the hashes that identify keys in logs.

use md5::{Digest, Md5};
use std::fmt;

/// A position on the hash ring. It is the MD5 digest of a key, interpreted as a big-endian integer
/// (Dynamo, SOSP'07, section 4.1).
///
/// `printf %s KEY | md5sum` prints a key's token as 32 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(pub u128);

impl Token {
    /// Returns the token of `key`.
    pub fn of(key: &[u8]) -> Self {
        Self(u128::from_be_bytes(Md5::digest(key).into()))
    }

    /// Returns the partition that contains this token in a ring of 2^`bits` partitions. The
    /// partition number is taken from the token's most significant bits.
    pub fn partition(self, bits: u32) -> u32 {
        assert!((1..=20).contains(&bits), "a ring must have between 2 and 2^20 partitions");
        (self.0 >> (128 - bits)) as u32
    }

    /// Returns the first and last token of `partition` in a ring of 2^`bits` partitions.
    pub fn range(partition: u32, bits: u32) -> (Self, Self) {
        let first = u128::from(partition) << (128 - bits);
        (Self(first), Self(first | (u128::MAX >> bits)))
    }

    /// Returns the token as big-endian bytes, so that byte order matches token order in storage.
    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Identifies a key in logs, which must not contain the key itself because it may be a credential.
///
/// A [`Token`] cannot serve this purpose, because all keys of a key group share one. The hash is not
/// keyed, so it confirms a correct guess of a key, but it does not reveal a random key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyHash(u64);

impl KeyHash {
    /// Returns the hash of `key`.
    pub fn of(key: &[u8]) -> Self {
        // The prefix makes the hash unrelated to any digest that an application computes from the key.
        let digest = Md5::new().chain_update(b"kvd-key:").chain_update(key).finalize();
        Self((u128::from_be_bytes(digest.into()) >> 64) as u64)
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_matches_md5sum_output() {
        assert_eq!(Token::of(b"user:42").to_string(), "56dadf1868c3ba340467c942a86c29de");
        assert_eq!(Token::of(b"").to_string(), "d41d8cd98f00b204e9800998ecf8427e");
    }

    #[test]
    fn partition_range_contains_its_tokens() {
        for bits in [1, 8, 20] {
            let token = Token::of(b"k");
            let partition = token.partition(bits);
            let (first, last) = Token::range(partition, bits);
            assert!(first <= token && token <= last);
            assert_eq!((first.partition(bits), last.partition(bits)), (partition, partition));
        }
        assert_eq!(Token::range(255, 8).1, Token(u128::MAX));
    }
}
