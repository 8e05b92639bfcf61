//! Hashes of bearer tokens. A node hashes a token as soon as it arrives and discards the original,
//! so that no later code can log it.

use http::HeaderMap;
use http::header::{AUTHORIZATION, Entry};
use proto::bearer::{self, PREFIX};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use std::fmt;

/// The SHA-256 hash of a token. Tokens are long and random, so unlike passwords they need neither a
/// salt nor a slow hash function.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct TokenHash([u8; 32]);

/// A token that a client presented. It does not contain the secret, so a connection can keep it and
/// have it checked again after the access file is reloaded.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum PresentedToken {
    /// The token is well-formed and has this hash.
    Hashed(TokenHash),
    /// The token is malformed, or the request carried several tokens.
    Malformed,
}

impl TokenHash {
    /// Hashes the complete text of a token, including its prefix.
    pub fn of(token: &[u8]) -> Self {
        Self(Sha256::digest(token).into())
    }
}

impl fmt::Display for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&proto::format::hex(&self.0))
    }
}

impl TryFrom<String> for TokenHash {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let digits: Option<Vec<u32>> = text.chars().map(|digit| digit.to_digit(16)).collect();
        let digits = digits.filter(|digits| digits.len() == 64).ok_or(
            "expected the SHA-256 hash of the token, as 64 hexadecimal digits; \
             `kvd token create` prints a complete entry",
        )?;
        Ok(Self(std::array::from_fn(|at| (digits[2 * at] << 4 | digits[2 * at + 1]) as u8)))
    }
}

impl PresentedToken {
    /// Hashes a token that was received by any protocol.
    pub fn new(token: &[u8]) -> Self {
        match bearer::is_well_formed(token) {
            true => Self::Hashed(TokenHash::of(token)),
            false => Self::Malformed,
        }
    }

    /// Removes the `Authorization` headers from a request, and returns the kvd token among them.
    /// Other credentials are ignored, because a proxy may forward a header that was meant for it.
    pub fn take_from(headers: &mut HeaderMap) -> Option<Self> {
        if !headers.contains_key(AUTHORIZATION) {
            return None;
        }
        let Entry::Occupied(entry) = headers.entry(AUTHORIZATION) else { return None };
        let values = entry.remove_entry_mult().1;
        values
            .filter_map(|value| Self::parse_header(value.as_bytes()))
            .reduce(|_, _| Self::Malformed)
    }

    fn parse_header(value: &[u8]) -> Option<Self> {
        let (scheme, token) = value.split_at_checked("Bearer ".len())?;
        let token = token.trim_ascii();
        let is_ours =
            scheme.eq_ignore_ascii_case(b"Bearer ") && token.starts_with(PREFIX.as_bytes());
        is_ours.then(|| Self::new(token))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "kvdt_0123456789abcdef0123456789abcdef";

    fn take(values: &[&str]) -> Option<PresentedToken> {
        let values = values.iter().map(|value| (AUTHORIZATION, value.parse().unwrap()));
        let mut headers: HeaderMap = values.collect();
        let token = PresentedToken::take_from(&mut headers);
        assert!(headers.is_empty());
        token
    }

    #[test]
    fn only_kvd_bearer_tokens_are_taken_from_the_headers() {
        let hashed = Some(PresentedToken::Hashed(TokenHash::of(TOKEN.as_bytes())));
        let header = format!("Bearer {TOKEN}");
        assert_eq!(take(&[&header]), hashed);
        assert_eq!(take(&["Basic dTpw", &format!("bearer   {TOKEN}")]), hashed);
        assert_eq!(take(&[&header, &header]), Some(PresentedToken::Malformed));
        assert_eq!(take(&["Bearer kvdt_short"]), Some(PresentedToken::Malformed));
        for other in [&[][..], &[""], &["Bearer"], &["Bearer eyJhbGciOi.e30.x"], &[TOKEN]] {
            assert_eq!(take(other), None, "{other:?}");
        }
    }

    #[test]
    fn hash_is_sha256_in_hexadecimal() {
        let abc = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(TokenHash::of(b"abc").to_string(), abc);
        assert_eq!(TokenHash::try_from(abc.to_uppercase()), Ok(TokenHash::of(b"abc")));
        for bad in [&abc[1..], &abc.replace('b', "g"), TOKEN] {
            assert!(TokenHash::try_from(bad.to_owned()).is_err(), "{bad}");
        }
    }
}
