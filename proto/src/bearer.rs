//! Bearer tokens: their format, the sources from which clients load them, and the rule that they are
//! sent only over TLS or to a loopback address.

use crate::reload::Reloaded;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tonic::codegen::http::HeaderValue;
use tonic::metadata::{Ascii, MetadataValue};

/// The prefix of every token. It distinguishes kvd's tokens from other credentials that a proxy may
/// forward, and lets [`redact`] and secret scanners recognize them.
pub const PREFIX: &str = "kvdt_";

/// The environment variable that contains a token.
pub const TOKEN_VARIABLE: &str = "KVCTL_TOKEN";

/// The environment variable that contains the path of a token file.
pub const TOKEN_FILE_VARIABLE: &str = "KVCTL_TOKEN_FILE";

/// The allowed number of characters after [`PREFIX`].
const SECRET_CHARS: RangeInclusive<usize> = 32..=128;

/// Maximum number of bytes that are read from a token file.
const FILE_BYTES_MAX: u64 = 1024;

/// A well-formed bearer token. Its `Debug` output omits the secret.
#[derive(Clone)]
pub struct BearerToken(String);

/// An error that occurred while loading a token. The message never contains the token.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The token file cannot be read.
    #[error("cannot read token file {0}: {1}")]
    Read(String, io::Error),
    /// The named file or environment variable does not contain a well-formed token.
    #[error(
        "{0} does not contain a valid token: expected {PREFIX} followed by 32 to 128 letters, \
         digits, '-' or '_'"
    )]
    Malformed(String),
    /// Both environment variables are set.
    #[error("{TOKEN_VARIABLE} and {TOKEN_FILE_VARIABLE} are both set; unset one of them")]
    Ambiguous,
}

impl BearerToken {
    /// Parses a token, ignoring surrounding whitespace. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        is_well_formed(text.as_bytes()).then(|| Self(text.to_owned()))
    }

    /// Creates a token from 256 bits that a cryptographically secure generator produced.
    pub fn from_random_bytes(bytes: &[u8; 32]) -> Self {
        Self(format!("{PREFIX}{}", crate::format::hex(bytes)))
    }

    /// Reads a token from a file that contains nothing else.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or does not contain a well-formed token.
    pub fn read(path: &Path) -> Result<Self, TokenError> {
        // The user may have passed the token itself instead of a path.
        let name = || redact(&path.display().to_string());
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(|error| TokenError::Read(name(), error))?;
        Self::parse(&String::from_utf8_lossy(&bytes)).ok_or_else(|| TokenError::Malformed(name()))
    }

    /// Returns the token as text. The caller must not log it.
    pub fn expose_secret(&self) -> &str {
        &self.0
    }

    /// Returns the value of the HTTP `Authorization` header. It is marked as sensitive, which hides
    /// it from `Debug` output.
    pub fn to_header(&self) -> HeaderValue {
        let value = HeaderValue::try_from(format!("Bearer {}", self.0));
        let mut value = value.expect("a well-formed token is printable ASCII");
        value.set_sensitive(true);
        value
    }

    /// Returns the value of the `authorization` entry in gRPC metadata, marked as sensitive.
    pub fn to_metadata(&self) -> MetadataValue<Ascii> {
        let value = MetadataValue::try_from(format!("Bearer {}", self.0));
        let mut value = value.expect("a well-formed token is printable ASCII");
        value.set_sensitive(true);
        value
    }
}

impl fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BearerToken").finish_non_exhaustive()
    }
}

/// The source of a client's token. A token from a regular file follows changes to that file.
#[derive(Clone)]
pub struct TokenSource {
    /// The regular file, or `None` for a token from the environment or a pipe.
    path: Option<PathBuf>,
    token: Arc<Reloaded<BearerToken>>,
}

impl From<BearerToken> for TokenSource {
    fn from(token: BearerToken) -> Self {
        Self { path: None, token: Arc::new(Reloaded::fixed(token)) }
    }
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenSource").field("path", &self.path).finish_non_exhaustive()
    }
}

/// The `token_file` settings in the configuration file of kvctl and kvtop.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct TokenSettings {
    token_file: Option<PathBuf>,
    #[serde(default)]
    profiles: BTreeMap<String, ProfileTokenSettings>,
}

#[derive(Clone, Debug, Default, Deserialize)]
struct ProfileTokenSettings {
    token_file: Option<PathBuf>,
}

impl TokenSettings {
    /// Returns the token file of `profile`, or otherwise the file's default. A relative path is
    /// resolved against `folder`, the directory that contains the configuration file.
    pub fn token_file(&self, profile: Option<&str>, folder: Option<&Path>) -> Option<PathBuf> {
        let own = profile.and_then(|name| self.profiles.get(name)?.token_file.as_ref());
        let path = own.or(self.token_file.as_ref())?;
        Some(folder.map_or_else(|| path.clone(), |folder| folder.join(path)))
    }
}

impl TokenSource {
    /// Selects the source with the highest precedence: the `--token-file` flag, the environment, or
    /// the path from the configuration file. Returns `None` if no token is configured.
    ///
    /// # Errors
    ///
    /// Fails if the environment is ambiguous, or if the token is unusable.
    pub fn resolve(
        flag: Option<PathBuf>,
        env: impl Fn(&str) -> Option<String>,
        configured: Option<PathBuf>,
    ) -> Result<Option<Self>, TokenError> {
        let path = match (flag, env(TOKEN_VARIABLE), env(TOKEN_FILE_VARIABLE)) {
            (Some(path), ..) => Some(path),
            (None, Some(_), Some(_)) => return Err(TokenError::Ambiguous),
            (None, Some(text), None) => {
                let token = BearerToken::parse(&text)
                    .ok_or_else(|| TokenError::Malformed(TOKEN_VARIABLE.into()))?;
                return Ok(Some(token.into()));
            }
            (None, None, path) => path.map(PathBuf::from).or(configured),
        };
        path.map(Self::open).transpose()
    }

    fn open(path: PathBuf) -> Result<Self, TokenError> {
        let regular_file = path.is_file().then(|| path.clone());
        let token = Reloaded::new(vec![path.clone()], move || BearerToken::read(&path))?;
        Ok(Self { path: regular_file, token: Arc::new(token) })
    }

    /// Returns the token to send now.
    pub fn current(&self) -> BearerToken {
        self.token.get()
    }

    /// Configures a kvctl subprocess to use this source. The environment is used because other users
    /// can read a command line.
    pub fn pass_to(&self, kvctl: &mut std::process::Command) {
        match &self.path {
            Some(path) => kvctl.env(TOKEN_FILE_VARIABLE, path).env_remove(TOKEN_VARIABLE),
            None => kvctl
                .env(TOKEN_VARIABLE, self.current().expose_secret())
                .env_remove(TOKEN_FILE_VARIABLE),
        };
    }
}

/// Returns whether `token` consists of [`PREFIX`] and a secret of an allowed length.
pub fn is_well_formed(token: &[u8]) -> bool {
    token.strip_prefix(PREFIX.as_bytes()).is_some_and(|secret| {
        SECRET_CHARS.contains(&secret.len()) && secret.iter().all(|it| is_secret_char((*it).into()))
    })
}

/// Checks that a token may be sent to `address` (`host:port`). Without TLS, the host must be
/// `localhost` or a loopback IP address.
///
/// # Errors
///
/// Returns a sentence fragment to display after the address.
pub fn check_transport(address: &str, uses_tls: bool) -> Result<(), &'static str> {
    let is_loopback = match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_canonical().is_loopback(),
        Err(_) => address.rsplit_once(':').is_some_and(|(host, _)| host == "localhost"),
    };
    match uses_tls || is_loopback {
        true => Ok(()),
        false => Err("was not contacted: sending a token to a non-loopback address requires TLS"),
    }
}

/// Replaces the secret of every token and the password of every URL in `text` with asterisks. Use it
/// for messages that quote user input.
pub fn redact(text: &str) -> String {
    text.split_inclusive(char::is_whitespace).map(redact_argument).collect()
}

/// Like [`redact`], but for a single command-line argument, in which a password may contain spaces.
pub fn redact_argument(argument: &str) -> String {
    let argument = redact_url(argument).unwrap_or_else(|| argument.to_owned());
    let (mut redacted, mut rest) = (String::new(), argument.as_str());
    while let Some((before, secret)) = rest.split_once(PREFIX) {
        rest = secret.trim_start_matches(is_secret_char);
        redacted.extend([before, PREFIX, &"*".repeat(secret.len() - rest.len())]);
    }
    redacted + rest
}

/// Returns `None` unless `text` contains a URL with credentials.
fn redact_url(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    // An HTTP path may contain `@`. In other URLs, a slash is more likely part of the password.
    let is_http = scheme.ends_with("http") || scheme.ends_with("https");
    let authority = if is_http { rest.split('/').next()? } else { rest };
    let (credentials, location) = rest.split_at(authority.rfind('@')?);
    // Credentials without a colon are a password.
    let user = credentials.find(':').map_or("", |colon| &credentials[..=colon]);
    // A usage line such as `[[USER]:PASSWORD@]HOST` has no secret.
    (!credentials.ends_with(":PASSWORD")).then(|| format!("{scheme}://{user}***{location}"))
}

fn is_secret_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_token(byte: u8) -> BearerToken {
        BearerToken::from_random_bytes(&[byte; 32])
    }

    #[test]
    fn token_needs_the_prefix_and_a_long_printable_secret() {
        let parse = |secret: String| BearerToken::parse(&format!("{PREFIX}{secret}")).is_some();
        assert!(
            parse("a".repeat(32)) && parse("A-_9".repeat(32)) && parse("a".repeat(32) + "\r\n")
        );
        assert!(!parse("a".repeat(31)) && !parse("a".repeat(129)) && !parse("é".repeat(32)));
        assert!(!parse("a".repeat(32) + "\nx-injected: 1"));
        assert!(BearerToken::parse(&"a".repeat(64)).is_none());
    }

    #[test]
    fn debug_output_and_errors_omit_the_secret() {
        let token = make_token(0xab);
        let as_path = BearerToken::read(Path::new(token.expose_secret())).unwrap_err();
        let env = |name: &str| (name == TOKEN_VARIABLE).then(|| token.0.clone() + "!");
        let malformed = TokenSource::resolve(None, env, None).unwrap_err();
        let (header, metadata) = (token.to_header(), token.to_metadata());
        let source = TokenSource::from(token);
        let output =
            format!("{source:?} {header:?} {metadata:?} {as_path} {as_path:?} {malformed}");
        assert!(!output.contains("abab"), "{output}");
        assert_eq!(redact("s3://id:a/b@c/d redis://p@ss@h"), "s3://id:***@c/d redis://***@h");
        assert_eq!(redact("https://h/@me or a@b"), "https://h/@me or a@b");
        assert_eq!(redact("a kvdt_x1, \"kvdt_kvdt_é\""), "a kvdt_**, \"kvdt_*****é\"");
    }

    #[test]
    fn flag_overrides_environment_and_environment_overrides_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let file = |byte: u8| {
            let path = dir.path().join(byte.to_string());
            std::fs::write(&path, make_token(byte).0 + "\n").unwrap();
            path
        };
        let resolve = |flag, variables: &[(&str, String)]| {
            let env = |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.clone());
            let source = TokenSource::resolve(flag, env, Some(file(4)))?;
            Ok::<_, TokenError>(source.unwrap().current().0)
        };
        let both = [
            (TOKEN_VARIABLE, make_token(2).0),
            (TOKEN_FILE_VARIABLE, file(3).display().to_string()),
        ];
        assert_eq!(resolve(Some(file(1)), &both).unwrap(), make_token(1).0);
        assert_eq!(resolve(None, &both[..1]).unwrap(), make_token(2).0);
        assert_eq!(resolve(None, &both[1..]).unwrap(), make_token(3).0);
        assert_eq!(resolve(None, &[]).unwrap(), make_token(4).0);
        assert!(matches!(resolve(None, &both), Err(TokenError::Ambiguous)));
        assert!(TokenSource::resolve(None, |_| None, None).unwrap().is_none());
    }

    #[test]
    fn plaintext_is_allowed_only_for_loopback_addresses() {
        for local in
            ["127.0.0.1:1", "127.8.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "localhost:1"]
        {
            assert!(check_transport(local, false).is_ok(), "{local}");
        }
        for remote in ["192.0.2.1:1", "0.0.0.0:1", "db:1", "localhost.test:1", "127.0.0.1.test:1"] {
            assert!(check_transport(remote, false).is_err(), "{remote}");
            assert!(check_transport(remote, true).is_ok(), "{remote}");
        }
    }
}
