//! Connection profiles in the configuration file shared by kvctl and kvtop. Each tool ignores
//! configuration keys that it does not recognize.

use crate::bearer::{TOKEN_FILE_VARIABLE, TOKEN_VARIABLE, TokenSettings};
use crate::tls::ClientFiles;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Set for a kvctl subprocess whose parent has already resolved the settings and passes them in the
/// environment. `KVCTL_PROFILE` then does not override the other variables.
pub const RESOLVED_VARIABLE: &str = "KVCTL_RESOLVED";

/// The error for a configuration file whose `protected` setting would protect nothing.
pub const MISPLACED_PROTECTION: &str = "`protected` has no effect at the top level of the config file; \
     move it to a [profiles.NAME] section";

/// The named connection profiles and their shared defaults.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Profiles {
    /// The name of the default profile.
    pub profile: Option<String>,
    /// Settings that apply unless a profile overrides them.
    #[serde(flatten)]
    pub defaults: Profile,
    /// The profiles, by name.
    #[serde(default)]
    pub profiles: BTreeMap<String, Profile>,
}

/// The connection settings for one cluster.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Profile {
    /// The node addresses, as `host:port`.
    pub endpoints: Option<Vec<String>>,
    /// The expected cluster ID, or a prefix of it. If set, the profile can be used only with a
    /// cluster whose ID matches.
    pub cluster_id: Option<String>,
    /// The default keyspace for commands.
    pub keyspace: Option<String>,
    /// The paths of the TLS certificate and key files.
    #[serde(default)]
    pub tls: TlsPaths,
}

/// The TLS file paths in a profile. Relative paths are resolved against the configuration file's
/// directory.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsPaths {
    /// The CA bundle for verifying node certificates.
    pub ca: Option<PathBuf>,
    /// The client certificate.
    pub cert: Option<PathBuf>,
    /// The private key of the client certificate.
    pub key: Option<PathBuf>,
}

impl Profiles {
    /// Returns the profile named `requested`. If `requested` is `None`, returns the default
    /// profile, or an empty profile if no default is configured.
    ///
    /// # Errors
    ///
    /// Returns an error message if the profile does not exist.
    pub fn get(&self, requested: Option<&str>) -> Result<Profile, String> {
        let Some(name) = requested.or(self.profile.as_deref()) else {
            return Ok(Profile::default());
        };
        self.profiles.get(name).cloned().ok_or_else(|| {
            let known: Vec<&str> = self.profiles.keys().map(String::as_str).collect();
            format!("unknown profile {name}; the config file defines: {}", known.join(", "))
        })
    }

    /// Returns the environment variables that must be ignored, because the user has selected a
    /// profile with `--profile` (`flag`) or `KVCTL_PROFILE`.
    ///
    /// The profile overrides each variable whose setting it defines or inherits. If it overrides
    /// `KVCTL_ENDPOINTS`, the cluster ID and the credentials in the environment are ignored too,
    /// because they belong to those endpoints.
    pub fn list_overridden_variables(
        &self,
        flag: Option<&str>,
        tokens: &TokenSettings,
        env: impl Fn(&str) -> Option<String>,
    ) -> Vec<&'static str> {
        let exported = env("KVCTL_PROFILE").filter(|_| env(RESOLVED_VARIABLE).is_none());
        let name = flag.or(exported.as_deref());
        let Some(profile) = name.and_then(|name| self.profiles.get(name)) else {
            return Vec::new();
        };
        let defines = |is_set: fn(&Profile) -> bool| is_set(profile) || is_set(&self.defaults);
        let is_redirected =
            defines(|profile| profile.endpoints.is_some()) && env("KVCTL_ENDPOINTS").is_some();
        let has_token = tokens.token_file(name, None).is_some();
        let variables = [
            ("KVCTL_ENDPOINTS", is_redirected),
            ("KVCTL_KEYSPACE", defines(|profile| profile.keyspace.is_some())),
            ("KVCTL_CLUSTER_ID", is_redirected || defines(|profile| profile.cluster_id.is_some())),
            ("KVCTL_TLS_CA", is_redirected || defines(|profile| profile.tls.ca.is_some())),
            ("KVCTL_TLS_CERT", is_redirected || defines(|profile| profile.tls.cert.is_some())),
            ("KVCTL_TLS_KEY", is_redirected || defines(|profile| profile.tls.key.is_some())),
            (TOKEN_VARIABLE, is_redirected || has_token),
            (TOKEN_FILE_VARIABLE, is_redirected || has_token),
        ];
        let overridden = variables.into_iter().filter(|(_, is_overridden)| *is_overridden);
        overridden.map(|(variable, _)| variable).collect()
    }
}

/// Resolves the path of each TLS file. The sources, from highest to lowest precedence, are flags,
/// environment variables (such as `KVCTL_TLS_CA`), the profile, and the configuration file's
/// defaults.
pub fn tls_files(
    flags: ClientFiles,
    env: impl Fn(&str) -> Option<String>,
    folder: Option<&Path>,
    profile: &TlsPaths,
    defaults: &TlsPaths,
) -> ClientFiles {
    let beside = |path: &PathBuf| folder.map_or_else(|| path.clone(), |folder| folder.join(path));
    let first = |flag: Option<PathBuf>, name, own: &Option<PathBuf>, fallback: &Option<PathBuf>| {
        let env = || env(name).map(PathBuf::from);
        flag.or_else(env).or_else(|| own.as_ref().or(fallback.as_ref()).map(beside))
    };
    ClientFiles {
        ca: first(flags.ca, "KVCTL_TLS_CA", &profile.ca, &defaults.ca),
        cert: first(flags.cert, "KVCTL_TLS_CERT", &profile.cert, &defaults.cert),
        key: first(flags.key, "KVCTL_TLS_KEY", &profile.key, &defaults.key),
    }
}

/// Returns the path of the configuration file, and whether a missing file is an error. If
/// `KVCTL_CONFIG` is set, the file it names is required. Otherwise the path is `kvctl/config.toml`
/// in the user's configuration directory, and the file is optional.
pub fn config_path(env: impl Fn(&str) -> Option<String>) -> Option<(PathBuf, bool)> {
    if let Some(named) = env("KVCTL_CONFIG") {
        return Some((named.into(), true));
    }
    let base = env("XDG_CONFIG_HOME").map(PathBuf::from);
    let base = base.or_else(|| Some(Path::new(&env("HOME")?).join(".config")))?;
    Some((base.join("kvctl").join("config.toml"), false))
}

/// Reads the configuration file. Returns an empty string if the file is optional and does not
/// exist.
///
/// # Errors
///
/// Returns the I/O error message if the file cannot be read.
pub fn read_config(path: &Path, must_exist: bool) -> Result<String, String> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && !must_exist => Ok(String::new()),
        read => read.map_err(|error| error.to_string()),
    }
}

/// Appends the default port to `endpoint` if it does not specify a port.
pub fn with_port(endpoint: &str) -> String {
    let endpoint = endpoint.trim();
    let bare_v6 = endpoint.starts_with('[') && endpoint.ends_with(']');
    if bare_v6 || !endpoint.contains(':') {
        format!("{endpoint}:{}", crate::DEFAULT_PORT)
    } else {
        endpoint.to_owned()
    }
}

/// Converts an endpoint, which may be a URL such as `http://127.0.0.1:7400`, to `HOST:PORT`.
///
/// # Errors
///
/// Fails if the scheme is not the one that `uses_tls` implies.
pub fn parse_endpoint(endpoint: &str, uses_tls: bool) -> Result<String, String> {
    let Some((scheme, address)) = endpoint.trim().split_once("://") else {
        return Ok(with_port(endpoint));
    };
    let problem = match (scheme, uses_tls) {
        ("http", false) | ("https", true) => return Ok(with_port(address.trim_end_matches('/'))),
        ("http", true) => "TLS is configured; use https:// or HOST:PORT",
        ("https", false) => "https:// requires the cluster's CA certificate; add --tls-ca FILE",
        _ => "expected HOST:PORT, or an http:// or https:// URL",
    };
    Err(format!("invalid endpoint {endpoint}: {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_of_an_endpoint_must_match_the_tls_settings() {
        assert_eq!(parse_endpoint("http://a:1/", false).unwrap(), "a:1");
        assert_eq!(parse_endpoint("https://a", true).unwrap(), "a:7400");
        for (endpoint, uses_tls) in [("http://a", true), ("https://a", false), ("redis://a", false)]
        {
            assert!(parse_endpoint(endpoint, uses_tls).is_err(), "{endpoint}");
        }
    }

    #[test]
    fn endpoint_without_a_port_gets_the_default_port() {
        assert_eq!(with_port(" db1.example.net "), "db1.example.net:7400");
        assert_eq!(with_port("10.0.0.1:7500"), "10.0.0.1:7500");
        assert_eq!(with_port("[::1]"), "[::1]:7400");
        assert_eq!(with_port("[::1]:7500"), "[::1]:7500");
    }
}
