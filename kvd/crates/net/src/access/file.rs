//! The syntax of the access file.
//!
//! Each top-level table grants rights to the certificate with that common name. Tokens are listed in
//! an array of tables named `token`. A plain table named `token` still refers to a certificate, so
//! the array does not reserve any certificate name or keyspace name.

use super::Permission;
use super::token::TokenHash;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::fmt;

/// A client's permission for each keyspace name.
pub type Rights = BTreeMap<String, Permission>;

/// The name of the array of tokens.
const TOKEN_KEY: &str = "token";

/// Maximum length of a token's name, in bytes.
const TOKEN_NAME_BYTES_MAX: usize = 64;

/// The entries of an access file.
#[derive(Default)]
pub(super) struct AccessFile {
    pub certificates: BTreeMap<String, Rights>,
    pub tokens: Vec<TokenEntry>,
}

/// A `[[token]]` entry. Several entries may have the same name, which allows a token to be rotated.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenEntry {
    /// The name that identifies the client in errors and in the audit log.
    pub name: TokenName,
    /// The hash of the token.
    pub sha256: TokenHash,
    /// The permissions that the token grants.
    pub rights: Rights,
}

/// A valid token name.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct TokenName(String);

impl TokenName {
    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for TokenName {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        if name.contains(proto::bearer::PREFIX) {
            return Err("expected a name for the token, not the token itself".into());
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '@');
        match (1..=TOKEN_NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
            true => Ok(Self(name)),
            false => Err(format!(
                "a token name must consist of 1 to {TOKEN_NAME_BYTES_MAX} letters, digits, '-', \
                 '_', '.' or '@'"
            )),
        }
    }
}

/// Formats the entry as TOML that can be appended to an access file.
impl fmt::Display for TokenEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let grant = |(keyspace, right): (&String, &Permission)| {
            format!("{} = \"{}\"", serde_json::Value::from(keyspace.as_str()), right.name())
        };
        let rights: Vec<String> = self.rights.iter().map(grant).collect();
        writeln!(f, "[[{TOKEN_KEY}]]")?;
        writeln!(f, "name = \"{}\"", self.name.as_str())?;
        writeln!(f, "sha256 = \"{}\"", self.sha256)?;
        writeln!(f, "rights = {{ {} }}", rights.join(", "))
    }
}

// The visitors are written by hand because an untagged enum would lose the line numbers of errors.
impl<'de> Deserialize<'de> for AccessFile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FileVisitor)
    }
}

struct FileVisitor;

impl<'de> Visitor<'de> for FileVisitor {
    type Value = AccessFile;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table of clients")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<AccessFile, A::Error> {
        let mut file = AccessFile::default();
        while let Some(name) = entries.next_key::<String>()? {
            let value = match name.as_str() {
                TOKEN_KEY => entries.next_value()?,
                _ => TopLevelValue::Certificate(entries.next_value()?),
            };
            match value {
                TopLevelValue::Certificate(rights) => drop(file.certificates.insert(name, rights)),
                TopLevelValue::Tokens(tokens) => file.tokens = tokens,
            }
        }
        Ok(file)
    }
}

enum TopLevelValue {
    Certificate(Rights),
    Tokens(Vec<TokenEntry>),
}

impl<'de> Deserialize<'de> for TopLevelValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TopLevelVisitor)
    }
}

struct TopLevelVisitor;

impl<'de> Visitor<'de> for TopLevelVisitor {
    type Value = TopLevelValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[[token]] entries, as printed by `kvd token create`")
    }

    fn visit_map<A: MapAccess<'de>>(self, rights: A) -> Result<TopLevelValue, A::Error> {
        Rights::deserialize(MapAccessDeserializer::new(rights)).map(TopLevelValue::Certificate)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, tokens: A) -> Result<TopLevelValue, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(tokens)).map(TopLevelValue::Tokens)
    }
}
