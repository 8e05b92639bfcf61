//! Access control and the [`audit`] log. A client is identified by a bearer [`token`] or by the
//! common name of its certificate, and the access [`mod@file`] lists each client's permissions per
//! keyspace. The TLS layer has already decided whether the certificate is trusted.

pub mod audit;
pub mod file;
pub mod token;

use crate::digest::digest_set;
use crate::errors::{self, Failure};
use file::{AccessFile, Rights, TokenEntry};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use token::{PresentedToken, TokenHash};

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
pub const ANY_KEYSPACE: &str = "*";

/// The access control list. Without an access file, every client is allowed to do everything.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Access {
    is_enabled: bool,
    /// The rights of each certificate name.
    certificates: BTreeMap<String, Rights>,
    /// The lookup does not take constant time, but its timing can reveal only part of a hash, from
    /// which no token can be derived.
    tokens: BTreeMap<TokenHash, TokenEntry>,
    digest: u64,
}

/// The credentials that a client presented, by any protocol.
#[derive(Clone, Copy, Hash, Debug, Default)]
pub struct Credentials<'a> {
    /// The common name in the client's certificate.
    pub certificate: Option<&'a str>,
    /// The client's token. It takes precedence over the certificate even if it is invalid, so that a
    /// revoked token never gains the rights of a proxy's certificate.
    pub token: Option<PresentedToken>,
}

/// The kind of credential that identified a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AuthMethod {
    /// A TLS client certificate.
    Certificate,
    /// A bearer token.
    Token,
}

/// An authenticated client.
#[derive(Clone, Copy, Debug)]
pub struct Principal<'a> {
    /// The name of the client's token, or the common name in its certificate.
    pub name: &'a str,
    /// The kind of credential that identified the client.
    pub method: AuthMethod,
    /// The client's entry in the access file, or `None` for a certificate that is not listed.
    rights: Option<&'a Rights>,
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
    /// The access file does not grant admin rights to any client.
    #[error(
        "access file {0} defines no admin: set \"*\" = \"admin\" for at least one certificate or \
         token"
    )]
    NoAdmin(PathBuf),
    /// TLS is disabled, and the access file grants admin rights only to certificates.
    #[error(
        "access file {0} defines no admin token, and clients cannot present certificates because \
         TLS is disabled; set --tls-cert, --tls-key and --tls-ca, or add a token with: kvd token \
         create NAME --grant '*=admin' --out FILE"
    )]
    NoAdminToken(PathBuf),
    /// Two token entries have the same hash.
    #[error("access file {0}: tokens {1} and {2} have the same hash; remove one of the entries")]
    DuplicateToken(PathBuf, String, String),
    /// The access file grants admin rights on an individual keyspace. Admin rights can only be
    /// granted cluster-wide.
    #[error(
        "access file {0}: cannot grant {1} admin permission on keyspace {2} only, because admin \
         permission is cluster-wide; use \"*\" = \"admin\""
    )]
    KeyspaceScopedAdmin(PathBuf, String, String),
}

impl Access {
    /// Loads and validates the access file of a node. `uses_tls` indicates whether clients can
    /// present certificates to the node.
    ///
    /// # Errors
    /// Returns an error if the file is unreadable or malformed, defines no admin that can
    /// authenticate, lists a token twice, or grants admin rights for a single keyspace.
    pub fn load(file: &Path, uses_tls: bool) -> Result<Self, AccessError> {
        let text = std::fs::read_to_string(file)
            .map_err(|error| AccessError::Read(file.to_owned(), error))?;
        Self::parse(file, &text, uses_tls)
    }

    fn parse(file: &Path, text: &str, uses_tls: bool) -> Result<Self, AccessError> {
        let path = || file.to_owned();
        // The parser quotes the offending line, and the message reaches the log and the event list.
        let AccessFile { certificates, tokens } = toml::from_str(text).map_err(|error| {
            AccessError::Parse(path(), proto::bearer::redact(&error.to_string()))
        })?;
        let of_certificates = certificates.iter().map(|(name, rights)| (name.as_str(), rights));
        let of_tokens = tokens.iter().map(|token| (token.name.as_str(), &token.rights));
        for (name, rights) in of_certificates.chain(of_tokens) {
            let is_scoped_admin = |(keyspace, right): &(&String, &Permission)| {
                **right == Permission::Admin && keyspace.as_str() != ANY_KEYSPACE
            };
            if let Some((keyspace, _)) = rights.iter().find(is_scoped_admin) {
                let name = proto::bearer::redact(name);
                return Err(AccessError::KeyspaceScopedAdmin(path(), name, keyspace.clone()));
            }
        }
        let is_admin = |rights: &Rights| rights.get(ANY_KEYSPACE) == Some(&Permission::Admin);
        if !tokens.iter().any(|token| is_admin(&token.rights)) {
            if !uses_tls {
                return Err(AccessError::NoAdminToken(path()));
            }
            if !certificates.values().any(is_admin) {
                return Err(AccessError::NoAdmin(path()));
            }
        }
        let mut access = Self { is_enabled: true, certificates, ..Self::default() };
        for token in tokens {
            let name = token.name.as_str().to_owned();
            if let Some(first) = access.tokens.insert(token.sha256, token) {
                return Err(AccessError::DuplicateToken(path(), first.name.as_str().into(), name));
            }
        }
        access.digest = access.compute_digest();
        Ok(access)
    }

    fn compute_digest(&self) -> u64 {
        let encode = |name: &str, hash: String, rights: &Rights| {
            let rights = Vec::from_iter(rights.iter().map(|(keyspace, it)| (keyspace, it.name())));
            serde_json::json!([name, hash, rights]).to_string()
        };
        let certificates =
            self.certificates.iter().map(|(name, rights)| encode(name, String::new(), rights));
        let tokens = self
            .tokens
            .values()
            .map(|it| encode(it.name.as_str(), it.sha256.to_string(), &it.rights));
        digest_set(certificates.chain(tokens))
    }

    /// Returns a digest of the rules, or 0 if access control is disabled. Neither a token nor its
    /// hash can be derived from it.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the number of tokens that the node accepts.
    pub fn token_count(&self) -> usize {
        self.tokens.len()
    }

    /// Returns whether access control is enabled. If it is, clients must present a certificate or a
    /// token.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Identifies the client that presented `credentials`. Tokens are ignored while access control
    /// is disabled, so that clients can start to send them before it is enabled.
    ///
    /// # Errors
    /// Returns an error if the client presented no credentials, or a token that is not listed.
    pub fn authenticate<'a>(
        &'a self,
        credentials: Credentials<'a>,
    ) -> Result<Principal<'a>, Failure> {
        match credentials.token.filter(|_| self.is_enabled) {
            Some(PresentedToken::Malformed) => Err(errors::token_malformed()),
            Some(PresentedToken::Hashed(hash)) => {
                let entry = self.tokens.get(&hash).ok_or_else(errors::token_not_listed)?;
                let (name, rights) = (entry.name.as_str(), Some(&entry.rights));
                Ok(Principal { name, method: AuthMethod::Token, rights })
            }
            None => {
                let missing = || errors::credentials_required(!self.tokens.is_empty());
                let name = credentials.certificate.ok_or_else(missing)?;
                let rights = self.certificates.get(name);
                Ok(Principal { name, method: AuthMethod::Certificate, rights })
            }
        }
    }

    /// Checks that the client holds the permission `right` on `keyspace`.
    pub fn check(
        &self,
        credentials: Credentials<'_>,
        right: Permission,
        keyspace: &str,
    ) -> Result<(), Failure> {
        let keyspace = if keyspace.is_empty() { "default" } else { keyspace };
        self.authorize(credentials, right, Some(keyspace), |it| grants(it, right, keyspace))
    }

    /// Checks that the client is allowed to administer the cluster.
    pub fn check_admin(&self, credentials: Credentials<'_>) -> Result<(), Failure> {
        let right = Permission::Admin;
        self.authorize(credentials, right, None, |rights| grants(rights, right, ANY_KEYSPACE))
    }

    /// Checks that the client is allowed to view the cluster's status. Any permission on any
    /// keyspace is sufficient.
    pub fn check_status_access(&self, credentials: Credentials<'_>) -> Result<(), Failure> {
        self.authorize(credentials, Permission::Read, None, |rights| !rights.is_empty())
    }

    fn authorize(
        &self,
        credentials: Credentials<'_>,
        right: Permission,
        keyspace: Option<&str>,
        is_sufficient: impl FnOnce(&Rights) -> bool,
    ) -> Result<(), Failure> {
        if !self.is_enabled {
            return Ok(());
        }
        let Principal { name, method, rights } = self.authenticate(credentials)?;
        if rights.is_some_and(is_sufficient) {
            return Ok(());
        }
        let client = match method {
            AuthMethod::Certificate => name.to_owned(),
            AuthMethod::Token => format!("token {name}"),
        };
        Err(errors::permission_denied(&client, right.name(), keyspace))
    }
}

fn grants(rights: &Rights, right: Permission, keyspace: &str) -> bool {
    rights.get(keyspace).or_else(|| rights.get(ANY_KEYSPACE)).is_some_and(|has| *has >= right)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::bearer::BearerToken;
    use proto::v1::ErrorCode;

    const MAP: &str = r#"
        ops = { "*" = "admin" }
        [orders]
        orders = "write"
        "*" = "read"
        [audit]
        billing = "read"
    "#;

    fn parse_access_file(text: &str) -> Result<Access, AccessError> {
        Access::parse(Path::new("access.toml"), text, true)
    }

    fn certificate(name: &str) -> Credentials<'_> {
        Credentials { certificate: Some(name), token: None }
    }

    fn make_token(byte: u8) -> String {
        BearerToken::from_random_bytes(&[byte; 32]).expose_secret().to_owned()
    }

    fn token(byte: u8) -> Credentials<'static> {
        let token = Some(PresentedToken::new(make_token(byte).as_bytes()));
        Credentials { certificate: None, token }
    }

    fn format_entry(name: &str, byte: u8, keyspace: &str, right: Permission) -> String {
        let name = name.to_owned().try_into().unwrap();
        let sha256 = TokenHash::of(make_token(byte).as_bytes());
        TokenEntry { name, sha256, rights: [(keyspace.into(), right)].into() }.to_string()
    }

    fn error_code(outcome: Result<(), Failure>) -> ErrorCode {
        outcome.unwrap_err().code()
    }

    #[test]
    fn token_has_only_its_own_rights() {
        let entries = format_entry("ops", 1, "a.b", Permission::Write)
            + &format_entry("ci", 2, "*", Permission::Admin);
        let access = parse_access_file(&format!("{MAP}\n{entries}")).unwrap();
        assert!(access.check(token(1), Permission::Write, "a.b").is_ok());
        assert!(
            access.check_status_access(token(1)).is_ok() && access.check_admin(token(2)).is_ok()
        );
        assert_eq!(
            error_code(access.check(token(1), Permission::Read, "")),
            ErrorCode::NotPermitted
        );
        // Tokens and certificates do not share a namespace.
        assert_eq!(error_code(access.check_admin(token(1))), ErrorCode::NotPermitted);
        assert_eq!(error_code(access.check_admin(certificate("ci"))), ErrorCode::NotPermitted);
        let through_proxy = |byte| Credentials { certificate: Some("ops"), ..token(byte) };
        assert_eq!(error_code(access.check_admin(through_proxy(1))), ErrorCode::NotPermitted);
        assert_eq!(error_code(access.check_admin(through_proxy(3))), ErrorCode::TokenInvalid);
        let without_tokens = parse_access_file(MAP).unwrap();
        assert_eq!(
            error_code(without_tokens.check_admin(through_proxy(2))),
            ErrorCode::TokenInvalid
        );
        assert!(Access::default().check_admin(token(3)).is_ok());
    }

    #[test]
    fn token_is_still_a_valid_certificate_name_and_keyspace_name() {
        let text = "token = { \"*\" = \"admin\" }\napp = { token = \"read\", sha256 = \"write\" }";
        let access = parse_access_file(text).unwrap();
        assert!(access.check_admin(certificate("token")).is_ok());
        assert!(access.check(certificate("app"), Permission::Read, "token").is_ok());
    }

    #[test]
    fn admin_must_be_a_token_without_tls() {
        let parse = |text: &str| Access::parse(Path::new("access.toml"), text, false);
        assert!(matches!(parse(MAP), Err(AccessError::NoAdminToken(_))));
        assert!(parse(&format_entry("ops", 1, "*", Permission::Admin)).is_ok());
    }

    #[test]
    fn invalid_token_entry_is_rejected_without_quoting_the_token() {
        let (secret, entry) = (make_token(0xab), format_entry("ops", 1, "*", Permission::Admin));
        let hash = TokenHash::of(make_token(1).as_bytes()).to_string();
        for (text, expected) in [
            (entry.replace(&hash, &secret), "line 3"),
            (entry.replace("ops", &secret), "not the token itself"),
            (format!("{entry}secret = \"{secret}\""), "unknown field `secret`"),
            (format!("token = \"{secret}\""), "[[token]] entries"),
            (format!("app = {{ token = \"{secret}\" }}"), "line 1"),
            (format!("{entry}{secret}\n"), "line 5"),
            (entry.replace('*', "orders"), "on keyspace orders only"),
            (entry.repeat(2), "have the same hash"),
        ] {
            let message = parse_access_file(&text).unwrap_err().to_string();
            assert!(message.contains(expected) && !message.contains("abab"), "{message}");
        }
    }

    #[test]
    fn permissions_are_cumulative_and_keyspace_entry_overrides_wildcard() {
        let access = parse_access_file(MAP).unwrap();
        let is_allowed =
            |name, right, keyspace| access.check(certificate(name), right, keyspace).is_ok();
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
                && access.check_status_access(certificate("nobody")).is_err()
        );
        assert!(
            access.check(Credentials::default(), Permission::Read, "orders").is_err()
                && access.check_status_access(certificate("audit")).is_ok()
        );
        assert!(Access::default().check_admin(Credentials::default()).is_ok());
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
