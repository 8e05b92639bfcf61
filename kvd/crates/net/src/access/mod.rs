//! Access control and the [`audit`] log. A client is identified by the common name of its
//! certificate, and the access file maps each name to its permissions per keyspace. The TLS layer
//! has already decided whether the certificate is trusted.

pub mod audit;

use crate::errors::{self, Failure};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// A permission level. Each level includes the levels before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Right {
    /// Allows gets and scans.
    Read,
    /// Also allows puts and deletes.
    Write,
    /// Also allows cluster administration.
    Admin,
}

impl Right {
    /// Returns the permission's name as written in the access file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }
}

/// The wildcard that matches every keyspace without an entry of its own.
const EVERY: &str = "*";

/// The access control list: certificate name → keyspace → permission. Without an access file, every
/// client is allowed to do everything.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Access {
    map: Option<BTreeMap<String, BTreeMap<String, Right>>>,
}

/// An error in loading the access file.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The file could not be read.
    #[error("failed to read access file {0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// The file could not be parsed. The message shows the offending line.
    #[error("access file {0} is not valid\n{1}")]
    Parse(PathBuf, String),
    /// The file does not grant admin rights to any certificate.
    #[error("access file {0} defines no admin: give at least one certificate \"*\" = \"admin\"")]
    NoAdmin(PathBuf),
    /// The file grants admin rights for a single keyspace, which is not supported.
    #[error("access file {0}: {1} has admin rights on keyspace {2} only, but admin rights are \
         cluster-wide: use \"*\" = \"admin\"")]
    PartAdmin(PathBuf, String, String),
}

impl Access {
    /// Loads and validates the access file.
    ///
    /// # Errors
    /// Returns an error if the file is unreadable or malformed, defines no admin, or grants admin
    /// rights for a single keyspace.
    pub fn load(file: &Path) -> Result<Self, AccessError> {
        let text = std::fs::read_to_string(file)
            .map_err(|error| AccessError::Read(file.to_owned(), error))?;
        Self::parse(file, &text)
    }

    fn parse(file: &Path, text: &str) -> Result<Self, AccessError> {
        let map: BTreeMap<String, BTreeMap<String, Right>> = toml::from_str(text)
            .map_err(|error| AccessError::Parse(file.to_owned(), error.to_string()))?;
        for (name, rights) in &map {
            let part = |(keyspace, right): &(&String, &Right)| {
                **right == Right::Admin && keyspace.as_str() != EVERY
            };
            if let Some((keyspace, _)) = rights.iter().find(part) {
                return Err(AccessError::PartAdmin(
                    file.to_owned(),
                    name.clone(),
                    keyspace.clone(),
                ));
            }
        }
        let access = Self { map: Some(map) };
        let is_admin = |name: &String| access.right(name, EVERY) == Some(Right::Admin);
        match access.map.iter().flatten().any(|(name, _)| is_admin(name)) {
            true => Ok(access),
            false => Err(AccessError::NoAdmin(file.to_owned())),
        }
    }

    /// Returns whether access control is enabled, in which case clients must present a certificate.
    pub fn is_limited(&self) -> bool {
        self.map.is_some()
    }

    fn right(&self, name: &str, keyspace: &str) -> Option<Right> {
        let rights = self.map.as_ref()?.get(name)?;
        rights.get(keyspace).or_else(|| rights.get(EVERY)).copied()
    }

    /// Checks that the client with certificate name `name` has `right` in `keyspace`.
    pub fn check(&self, name: Option<&str>, right: Right, keyspace: &str) -> Result<(), Failure> {
        let keyspace = if keyspace.is_empty() { "default" } else { keyspace };
        match self.allows(name, right, keyspace) {
            true => Ok(()),
            false => Err(refused(name, right, Some(keyspace))),
        }
    }

    /// Checks that the client is allowed to administer the cluster.
    pub fn check_admin(&self, name: Option<&str>) -> Result<(), Failure> {
        match self.allows(name, Right::Admin, EVERY) {
            true => Ok(()),
            false => Err(refused(name, Right::Admin, None)),
        }
    }

    /// Checks that the client is allowed to view the cluster's status.
    pub fn check_known(&self, name: Option<&str>) -> Result<(), Failure> {
        match self.knows(name) {
            true => Ok(()),
            false => Err(refused(name, Right::Read, None)),
        }
    }

    fn allows(&self, name: Option<&str>, right: Right, keyspace: &str) -> bool {
        match (&self.map, name) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(_), Some(name)) => self.right(name, keyspace).is_some_and(|has| has >= right),
        }
    }

    /// Returns whether the client may view the cluster's status, which any permission allows.
    pub fn knows(&self, name: Option<&str>) -> bool {
        match (&self.map, name) {
            (None, _) => true,
            (Some(map), Some(name)) => map.get(name).is_some_and(|rights| !rights.is_empty()),
            (Some(_), None) => false,
        }
    }
}

fn refused(name: Option<&str>, right: Right, keyspace: Option<&str>) -> Failure {
    match name {
        None => errors::certificate_wanted(),
        Some(name) => errors::not_permitted(name, right.name(), keyspace),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAP: &str = r#"
        ops = { "*" = "admin" }
        [orders]
        orders = "write"
        "*" = "read"
        [audit]
        billing = "read"
    "#;

    fn parse(text: &str) -> Result<Access, AccessError> {
        Access::parse(Path::new("access.toml"), text)
    }

    #[test]
    fn a_right_includes_the_lesser_ones_and_a_named_keyspace_goes_before_the_rest() {
        let access = parse(MAP).unwrap();
        let may = |name, right, keyspace| access.allows(Some(name), right, keyspace);
        assert!(may("orders", Right::Write, "orders") && may("orders", Right::Read, "orders"));
        assert!(may("orders", Right::Read, "billing") && !may("orders", Right::Write, "billing"));
        assert!(!may("orders", Right::Admin, "*"));
        assert!(may("audit", Right::Read, "billing") && !may("audit", Right::Read, "orders"));
        assert!(may("ops", Right::Write, "orders") && may("ops", Right::Admin, "*"));
        assert!(!may("nobody", Right::Read, "orders") && !access.knows(Some("nobody")));
        assert!(!access.allows(None, Right::Read, "orders") && access.knows(Some("audit")));
        assert!(Access::default().allows(None, Right::Admin, "*"));
    }

    #[test]
    fn a_map_that_cannot_be_meant_is_refused_in_words() {
        let why = |text| parse(text).unwrap_err().to_string();
        assert!(why("a = { default = \"read\" }").contains("defines no admin"));
        assert!(why("a = { default = \"admin\" }").contains("admin rights on keyspace default only"));
        let unknown = why("\na = { default = \"rw\" }");
        assert!(unknown.contains("line 2") && unknown.contains("rw"), "{unknown}");
        assert!(why("a = 1").contains("line 1"));
    }
}
