//! Access control and the [`audit`] log. A client is identified by the common name of its
//! certificate, and the access file maps each name to its permissions per keyspace. The TLS layer
//! has already decided whether the certificate is trusted.

pub mod audit;

use crate::errors::{self, Failure};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// A permission level. The levels are ordered: `Admin` includes `Write`, which includes `Read`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Permission {
    /// Allows gets and scans.
    Read,
    /// Allows gets, scans, puts and deletes.
    Write,
    /// Allows all reads and writes, as well as cluster administration.
    Admin,
}

impl Permission {
    /// Returns the permission's name as written in the access file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }
}

/// The wildcard keyspace name in the access file. It matches every keyspace that is not listed
/// explicitly.
const ANY_KEYSPACE: &str = "*";

/// The access control list: certificate name → keyspace → permission. Without an access file, every
/// client is allowed to do everything.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Access {
    map: Option<BTreeMap<String, BTreeMap<String, Permission>>>,
}

/// An error that occurred while loading the access file.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The access file could not be read.
    #[error("failed to read access file {0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// The access file could not be parsed. The error message shows the offending line.
    #[error("invalid access file {0}:\n{1}")]
    Parse(PathBuf, String),
    /// The access file does not grant admin rights to any certificate.
    #[error("access file {0} defines no admin: set \"*\" = \"admin\" for at least one certificate")]
    NoAdmin(PathBuf),
    /// The access file grants admin rights on an individual keyspace. Admin rights can only be
    /// granted cluster-wide.
    #[error(
        "access file {0}: cannot grant {1} admin permission on keyspace {2} only, because admin \
         permission is cluster-wide; use \"*\" = \"admin\""
    )]
    KeyspaceScopedAdmin(PathBuf, String, String),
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
        let map: BTreeMap<String, BTreeMap<String, Permission>> = toml::from_str(text)
            .map_err(|error| AccessError::Parse(file.to_owned(), error.to_string()))?;
        for (name, rights) in &map {
            let is_scoped_admin = |(keyspace, right): &(&String, &Permission)| {
                **right == Permission::Admin && keyspace.as_str() != ANY_KEYSPACE
            };
            if let Some((keyspace, _)) = rights.iter().find(is_scoped_admin) {
                return Err(AccessError::KeyspaceScopedAdmin(
                    file.to_owned(),
                    name.clone(),
                    keyspace.clone(),
                ));
            }
        }
        let access = Self { map: Some(map) };
        let is_admin =
            |name: &String| access.permission_for(name, ANY_KEYSPACE) == Some(Permission::Admin);
        match access.map.iter().flatten().any(|(name, _)| is_admin(name)) {
            true => Ok(access),
            false => Err(AccessError::NoAdmin(file.to_owned())),
        }
    }

    /// Returns whether access control is enabled. If it is, clients must present a certificate.
    pub fn is_enabled(&self) -> bool {
        self.map.is_some()
    }

    fn permission_for(&self, name: &str, keyspace: &str) -> Option<Permission> {
        let rights = self.map.as_ref()?.get(name)?;
        rights.get(keyspace).or_else(|| rights.get(ANY_KEYSPACE)).copied()
    }

    /// Checks that the client whose certificate has the common name `name` holds the permission
    /// `right` on `keyspace`.
    pub fn check(
        &self,
        name: Option<&str>,
        right: Permission,
        keyspace: &str,
    ) -> Result<(), Failure> {
        let keyspace = if keyspace.is_empty() { "default" } else { keyspace };
        match self.is_allowed(name, right, keyspace) {
            true => Ok(()),
            false => Err(permission_error(name, right, Some(keyspace))),
        }
    }

    /// Checks that the client is allowed to administer the cluster.
    pub fn check_admin(&self, name: Option<&str>) -> Result<(), Failure> {
        match self.is_allowed(name, Permission::Admin, ANY_KEYSPACE) {
            true => Ok(()),
            false => Err(permission_error(name, Permission::Admin, None)),
        }
    }

    /// Checks that the client is allowed to view the cluster's status.
    pub fn check_status_access(&self, name: Option<&str>) -> Result<(), Failure> {
        match self.can_view_status(name) {
            true => Ok(()),
            false => Err(permission_error(name, Permission::Read, None)),
        }
    }

    fn is_allowed(&self, name: Option<&str>, right: Permission, keyspace: &str) -> bool {
        match (&self.map, name) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(_), Some(name)) => {
                self.permission_for(name, keyspace).is_some_and(|has| has >= right)
            }
        }
    }

    /// Returns whether the client may view the cluster's status. Any permission on any keyspace is
    /// sufficient.
    pub fn can_view_status(&self, name: Option<&str>) -> bool {
        match (&self.map, name) {
            (None, _) => true,
            (Some(map), Some(name)) => map.get(name).is_some_and(|rights| !rights.is_empty()),
            (Some(_), None) => false,
        }
    }
}

fn permission_error(name: Option<&str>, right: Permission, keyspace: Option<&str>) -> Failure {
    match name {
        None => errors::certificate_required(),
        Some(name) => errors::permission_denied(name, right.name(), keyspace),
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

    fn parse_access_file(text: &str) -> Result<Access, AccessError> {
        Access::parse(Path::new("access.toml"), text)
    }

    #[test]
    fn permissions_are_cumulative_and_keyspace_entry_overrides_wildcard() {
        let access = parse_access_file(MAP).unwrap();
        let is_allowed = |name, right, keyspace| access.is_allowed(Some(name), right, keyspace);
        assert!(
            is_allowed("orders", Permission::Write, "orders")
                && is_allowed("orders", Permission::Read, "orders")
        );
        assert!(
            is_allowed("orders", Permission::Read, "billing")
                && !is_allowed("orders", Permission::Write, "billing")
        );
        assert!(!is_allowed("orders", Permission::Admin, "*"));
        assert!(
            is_allowed("audit", Permission::Read, "billing")
                && !is_allowed("audit", Permission::Read, "orders")
        );
        assert!(
            is_allowed("ops", Permission::Write, "orders")
                && is_allowed("ops", Permission::Admin, "*")
        );
        assert!(
            !is_allowed("nobody", Permission::Read, "orders")
                && !access.can_view_status(Some("nobody"))
        );
        assert!(
            !access.is_allowed(None, Permission::Read, "orders")
                && access.can_view_status(Some("audit"))
        );
        assert!(Access::default().is_allowed(None, Permission::Admin, "*"));
    }

    #[test]
    fn invalid_access_file_is_rejected_with_an_explanation() {
        let error_message = |text| parse_access_file(text).unwrap_err().to_string();
        assert!(error_message("a = { default = \"read\" }").contains("defines no admin"));
        assert!(
            error_message("a = { default = \"admin\" }")
                .contains("admin permission on keyspace default only")
        );
        let unknown = error_message("\na = { default = \"rw\" }");
        assert!(unknown.contains("line 2") && unknown.contains("rw"), "{unknown}");
        assert!(error_message("a = 1").contains("line 1"));
    }
}
