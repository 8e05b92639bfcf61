//! TLS support: loading PEM certificates and keys, building client configurations, and describing
//! TLS errors. The daemon also uses this module for its outgoing peer connections.

use crate::reload::Reloaded;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, Error, InvalidMessage, PeerIncompatible,
    RootCertStore,
};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The subject alternative name (SAN) that every node certificate must include, in addition to its
/// host names. A peer is accepted as a node only if its certificate has this SAN. Because peers
/// verify this fixed name instead of the node's address, a node can change its address without a
/// new certificate.
pub const NODE_NAME: &str = "node.kvd.internal";

/// The ALPN protocol identifier for HTTP/2.
pub const ALPN: &[u8] = b"h2";

/// An error in the TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, io::Error),
    /// A file has invalid contents.
    #[error("{0} {1}")]
    Content(PathBuf, String),
    /// A setting requires another setting that is missing.
    #[error("{0}")]
    Combination(&'static str),
}

/// The paths of a client's TLS files.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClientFiles {
    /// The CA bundle for verifying node certificates. Setting it enables TLS.
    pub ca: Option<PathBuf>,
    /// The client certificate, including any intermediates.
    pub cert: Option<PathBuf>,
    /// The private key of the client certificate.
    pub key: Option<PathBuf>,
}

/// A client-side TLS configuration. If it was loaded from files, each new connection uses their
/// latest valid contents.
#[derive(Clone)]
pub struct ClientTls {
    config: Arc<Reloaded<Arc<ClientConfig>>>,
    name: Option<ServerName<'static>>,
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls").field("name", &self.name).finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Loads the TLS files. Returns `None` if no file is set.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid, or if a required file is not set.
    pub fn load(files: &ClientFiles) -> Result<Option<Self>, TlsError> {
        if files.ca.is_none() {
            return match files.cert.as_ref().or(files.key.as_ref()) {
                None => Ok(None),
                Some(_) => Err(TlsError::Combination(
                    "a client certificate requires TLS: also specify the CA that signed the node \
                     certificates",
                )),
            };
        }
        Self::from_roots(RootCertStore::empty(), files).map(Some)
    }

    /// Like [`Self::load`], but always enables TLS and also trusts the [system's CAs](system_roots).
    ///
    /// # Errors
    ///
    /// Fails if the system has no CAs, or if a file is unreadable or invalid.
    pub fn load_with_system_roots(files: &ClientFiles) -> Result<Self, TlsError> {
        Self::from_roots(system_roots()?, files)
    }

    fn from_roots(trusted: RootCertStore, files: &ClientFiles) -> Result<Self, TlsError> {
        let paths = [&files.ca, &files.cert, &files.key].into_iter().flatten().cloned().collect();
        let files = files.clone();
        let load = move || Self::read_config(trusted.clone(), &files).map(Arc::new);
        Ok(Self { config: Arc::new(Reloaded::new(paths, load)?), name: None })
    }

    fn read_config(
        mut trusted: RootCertStore,
        files: &ClientFiles,
    ) -> Result<ClientConfig, TlsError> {
        let identity = match (&files.cert, &files.key) {
            (None, None) => None,
            (Some(cert), Some(key)) => Some((certificates(cert)?, key_for(key, cert)?)),
            _ => {
                return Err(TlsError::Combination(
                    "a client certificate and its key must be specified together",
                ));
            }
        };
        if let Some(ca) = &files.ca {
            trusted.extend(roots(ca)?.roots);
        }
        let config = client_config(trusted, identity);
        config.map_err(|why| TlsError::Content(files.cert.clone().unwrap_or_default(), why))
    }

    /// Wraps a rustls configuration. The server's certificate must be valid for `name`, or for the
    /// host being connected to if `name` is `None`.
    pub fn new(config: ClientConfig, name: Option<ServerName<'static>>) -> Self {
        Self { config: Arc::new(Reloaded::fixed(Arc::new(config))), name }
    }

    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        self.config.get()
    }

    pub(crate) fn name(&self) -> Option<&ServerName<'static>> {
        self.name.as_ref()
    }
}

/// Builds a TLS client configuration that trusts the CAs in `roots`. If the server requests a
/// client certificate, the client presents `identity`.
pub fn client_config(
    roots: RootCertStore,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots);
    let mut config = match identity {
        Some((chain, key)) => {
            builder.with_client_auth_cert(chain, key).map_err(|error| mismatch(&error))?
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(config)
}

/// Returns the cryptography provider used for all TLS connections.
#[expect(deprecated, reason = "the post-quantum provider needs AWS-LC, a much larger C build")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Describes why a certificate and private key cannot be used together. Error messages print the
/// returned text after the certificate's path.
pub fn mismatch(error: &Error) -> String {
    match error {
        Error::InconsistentKeys(_) => "does not match the private key".into(),
        other => format!("cannot be used: {other}"),
    }
}

/// Reads the certificates in a PEM file. In a chain, the leaf certificate comes first.
///
/// # Errors
///
/// Fails if the file cannot be read or contains no certificate.
pub fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read_tls_file(file)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(TlsError::Content(file.to_owned(), "contains no PEM certificate".into())),
        Err(error) => Err(TlsError::Content(file.to_owned(), format!("is not valid PEM: {error}"))),
    }
}

/// Reads the private key from the PEM file `file`. `cert` is the path of the matching certificate
/// and is used only in error messages.
///
/// # Errors
///
/// Fails if the file cannot be read or contains no private key.
pub fn key_for(file: &Path, cert: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read_tls_file(file)?;
    PrivateKeyDer::from_pem_slice(&text).map_err(|error| {
        let why = match error {
            pem::Error::NoItemsFound => {
                format!("contains no PEM private key; expected the key for {}", cert.display())
            }
            other => format!("is not valid PEM: {other}"),
        };
        TlsError::Content(file.to_owned(), why)
    })
}

/// Reads the trusted CA certificates in a PEM file.
///
/// # Errors
///
/// Fails if the file cannot be read, contains no certificate, or contains an invalid one.
pub fn roots(file: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(file)? {
        roots.add(certificate).map_err(|error| {
            TlsError::Content(
                file.to_owned(),
                format!("contains an invalid CA certificate: {error}"),
            )
        })?;
    }
    Ok(roots)
}

/// Reads the CAs that the operating system trusts, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
///
/// # Errors
///
/// Fails if there is no valid certificate.
pub fn system_roots() -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    match roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs) {
        (0, _) => Err(TlsError::Combination(
            "no system CAs were found: install ca-certificates, or check SSL_CERT_FILE",
        )),
        _ => Ok(roots),
    }
}

fn read_tls_file(file: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(file).map_err(|error| TlsError::Read(file.to_owned(), error))
}

/// The subject names, issuer and validity period of an X.509 certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Facts {
    /// The subject's common name (CN). Falls back to the first subject alternative name if the
    /// certificate has no CN.
    pub name: String,
    /// The DNS names and IP addresses that the certificate is valid for.
    pub names: Vec<String>,
    /// The issuer's name.
    pub issuer: String,
    /// Start of the validity period, in Unix seconds.
    pub not_before: i64,
    /// End of the validity period, in Unix seconds.
    pub not_after: i64,
    /// The extended key usages, out of `clientAuth` and `serverAuth`, that the certificate does not
    /// permit.
    pub ruled_out: Vec<&'static str>,
    /// Whether this is a CA certificate.
    pub is_ca: bool,
}

impl Facts {
    /// Parses a DER-encoded certificate.
    ///
    /// # Errors
    ///
    /// Returns a message if the certificate is malformed.
    pub fn of(certificate: &[u8]) -> Result<Self, String> {
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|error| format!("is a malformed certificate: {error}"))?;
        let others = parsed.subject_alternative_name().ok().flatten();
        let others = others.iter().flat_map(|others| &others.value.general_names);
        let names: Vec<String> = others.filter_map(format_general_name).collect();
        let common = |name: &x509_parser::x509::X509Name<'_>| {
            let common = name.iter_common_name().next()?;
            Some(common.as_str().ok()?.to_owned())
        };
        let name = common(parsed.subject()).or_else(|| names.first().cloned()).unwrap_or_default();
        let issuer = common(parsed.issuer()).unwrap_or_else(|| parsed.issuer().to_string());
        let mut ruled_out = Vec::new();
        if let Ok(Some(purposes)) = parsed.extended_key_usage() {
            let purposes = purposes.value;
            ruled_out.extend((!purposes.client_auth).then_some("clientAuth"));
            ruled_out.extend((!purposes.server_auth).then_some("serverAuth"));
        }
        Ok(Self {
            name,
            names,
            issuer,
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            ruled_out,
            is_ca: parsed.is_ca(),
        })
    }

    /// Returns whether this is a node certificate, meaning that its alternative names include
    /// [`NODE_NAME`].
    pub fn is_node(&self) -> bool {
        self.names.iter().any(|name| name == NODE_NAME)
    }
}

fn format_general_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => Some(std::net::IpAddr::from(<[u8; 4]>::try_from(*bytes).ok()?).to_string()),
            16 => Some(std::net::IpAddr::from(<[u8; 16]>::try_from(*bytes).ok()?).to_string()),
            _ => None,
        },
        _ => None,
    }
}

/// Describes a connection error. Error messages print the returned text after the remote address.
pub fn words(error: &io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    match inner {
        Some(error) => describe_tls_error(error),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "closed the connection during the TLS handshake".into()
        }
        None => crate::error::root_cause(error),
    }
}

/// The reason why a TLS connection could not be established. If endpoints fail for different
/// reasons, the one that is declared first is reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TlsProblem {
    /// The client uses TLS, but the node does not.
    NodeUsesPlaintext,
    /// The node or the client's token requires TLS, but the client does not use it.
    TlsRequired,
    /// The node did not accept the client's certificate, or the client has none.
    ClientCertificate,
    /// The node's certificate is not signed by a trusted CA.
    UntrustedIssuer,
    /// The node's certificate has expired or is not valid yet.
    Validity,
    /// The node's certificate is for another name.
    WrongName,
    /// Any other TLS error.
    Other,
}

impl TlsProblem {
    /// Classifies a connection error. Returns `None` if the underlying connection failed.
    pub(crate) fn from_io_error(error: &io::Error) -> Option<Self> {
        use CertificateError as Bad;
        Some(match error.get_ref()?.downcast_ref::<Error>()? {
            Error::InvalidMessage(
                InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
            ) => Self::NodeUsesPlaintext,
            Error::AlertReceived(
                AlertDescription::CertificateRequired
                | AlertDescription::UnknownCA
                | AlertDescription::CertificateExpired
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::BadCertificate
                | AlertDescription::CertificateRevoked
                | AlertDescription::CertificateUnknown
                | AlertDescription::AccessDenied,
            ) => Self::ClientCertificate,
            Error::InvalidCertificate(Bad::UnknownIssuer) => Self::UntrustedIssuer,
            Error::InvalidCertificate(
                Bad::Expired
                | Bad::ExpiredContext { .. }
                | Bad::NotValidYet
                | Bad::NotValidYetContext { .. },
            ) => Self::Validity,
            Error::InvalidCertificate(
                Bad::NotValidForName | Bad::NotValidForNameContext { .. },
            ) => Self::WrongName,
            _ => Self::Other,
        })
    }
}

fn describe_tls_error(error: &Error) -> String {
    use CertificateError as Bad;
    match error {
        Error::InvalidCertificate(bad) => match bad {
            Bad::Expired | Bad::ExpiredContext { .. } => {
                format!("presented a certificate that expired{}", describe_validity_offset(bad))
            }
            Bad::NotValidYet | Bad::NotValidYetContext { .. } => {
                format!(
                    "presented a certificate that is not valid yet{}",
                    describe_validity_offset(bad)
                )
            }
            Bad::UnknownIssuer => {
                "presented a certificate that is not signed by a trusted CA".into()
            }
            Bad::BadSignature => "presented a certificate with an invalid signature".into(),
            Bad::NotValidForName => "presented a certificate for a different name".into(),
            Bad::NotValidForNameContext { expected, presented } => {
                // rustls writes `DnsName("x")`.
                let names: Vec<&str> = presented
                    .iter()
                    .map(|name| name.split('"').nth(1).unwrap_or(name.as_str()))
                    .filter(|name| *name != NODE_NAME)
                    .collect();
                let names = if names.is_empty() { "no host name".into() } else { names.join(", ") };
                match expected.to_str() {
                    expected if expected == NODE_NAME => {
                        format!(
                            "presented a certificate for {names}, which is not a node certificate"
                        )
                    }
                    expected => format!("presented a certificate for {names}, not for {expected}"),
                }
            }
            Bad::InvalidPurpose | Bad::InvalidPurposeContext { .. } => {
                "presented a certificate whose extendedKeyUsage does not allow this use".into()
            }
            other => format!("presented an invalid certificate: {other}"),
        },
        Error::AlertReceived(alert) => match alert {
            AlertDescription::CertificateRequired => "requires a client certificate".into(),
            AlertDescription::UnknownCA => {
                "rejected our certificate: it is not signed by a CA that the peer trusts".into()
            }
            AlertDescription::CertificateExpired => {
                "rejected our certificate: it has expired or is not valid yet".into()
            }
            AlertDescription::UnsupportedCertificate => {
                "rejected our certificate: its extendedKeyUsage does not allow this use".into()
            }
            AlertDescription::BadCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateUnknown
            | AlertDescription::AccessDenied => "rejected our certificate".into(),
            AlertDescription::ProtocolVersion => "has no TLS version in common with us".into(),
            other => format!("rejected the connection with TLS alert {other:?}"),
        },
        // The peer sent data that is not a TLS record.
        Error::InvalidMessage(
            InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
        ) => "does not use TLS".into(),
        Error::NoCertificatesPresented => "presented no certificate".into(),
        Error::PeerIncompatible(PeerIncompatible::NoCertificateRequestSignatureSchemesInCommon) => {
            "requires a certificate with a different signature scheme".into()
        }
        other => format!("failed the TLS handshake: {other}"),
    }
}

fn describe_validity_offset(bad: &CertificateError) -> String {
    match bad {
        CertificateError::ExpiredContext { time, not_after } => {
            let ago = time.as_secs().saturating_sub(not_after.as_secs());
            format!(" {} ago", span(ago))
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            let ahead = not_before.as_secs().saturating_sub(time.as_secs());
            format!(": by the local clock, it becomes valid in {}", span(ahead))
        }
        _ => String::new(),
    }
}

/// Formats a number of seconds in a suitable unit, such as `5 s`, `10 min`, `24 h` or `10 days`.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_as_io_error(error: Error) -> String {
        words(&io::Error::other(error))
    }

    #[test]
    fn tls_error_messages_name_the_peer_problem() {
        let name = ServerName::try_from("db1.example.net").unwrap();
        let presented =
            vec!["DnsName(\"db2.example.net\")".to_owned(), format!("DnsName(\"{NODE_NAME}\")")];
        let expected = name.clone();
        let name_mismatch = CertificateError::NotValidForNameContext { expected, presented };
        assert_eq!(
            describe_as_io_error(Error::InvalidCertificate(name_mismatch)),
            "presented a certificate for db2.example.net, not for db1.example.net"
        );
        let node = ServerName::try_from(NODE_NAME).unwrap();
        let presented = vec!["DnsName(\"app\")".to_owned()];
        let name_mismatch = CertificateError::NotValidForNameContext { expected: node, presented };
        assert!(
            describe_as_io_error(Error::InvalidCertificate(name_mismatch))
                .ends_with("for app, which is not a node certificate")
        );
        let alert = Error::AlertReceived(AlertDescription::CertificateRequired);
        assert_eq!(describe_as_io_error(alert), "requires a client certificate");
        assert_eq!(
            describe_as_io_error(Error::InvalidMessage(InvalidMessage::InvalidContentType)),
            "does not use TLS"
        );
        assert_eq!(
            [span(5), span(600), span(86_400), span(864_000)],
            ["5 s", "10 min", "24 h", "10 days"]
        );
    }

    #[test]
    fn tls_errors_are_classified() {
        use TlsProblem::*;
        for (error, expected) in [
            (Error::InvalidMessage(InvalidMessage::InvalidContentType), NodeUsesPlaintext),
            (Error::AlertReceived(AlertDescription::CertificateRequired), ClientCertificate),
            (Error::AlertReceived(AlertDescription::CertificateExpired), ClientCertificate),
            (CertificateError::UnknownIssuer.into(), UntrustedIssuer),
            (CertificateError::Expired.into(), Validity),
            (CertificateError::NotValidYet.into(), Validity),
            (CertificateError::NotValidForName.into(), WrongName),
            (Error::DecryptError, Other),
        ] {
            assert_eq!(TlsProblem::from_io_error(&io::Error::other(error)), Some(expected));
        }
        assert_eq!(TlsProblem::from_io_error(&io::ErrorKind::ConnectionReset.into()), None);
    }

    #[test]
    fn invalid_tls_settings_are_rejected() {
        assert!(ClientTls::load(&ClientFiles::default()).unwrap().is_none());
        let only = |ca: Option<&str>, cert: Option<&str>| ClientFiles {
            ca: ca.map(Into::into),
            cert: cert.map(Into::into),
            key: None,
        };
        let refused = |files| ClientTls::load(&files).unwrap_err().to_string();
        assert!(refused(only(None, Some("c.pem"))).contains("specify the CA"));
        assert!(
            refused(only(Some("ca.pem"), Some("c.pem"))).contains("must be specified together")
        );
        assert!(refused(only(Some("/nonexistent"), None)).contains("cannot read"));
        assert!(refused(only(Some("Cargo.toml"), None)).contains("contains no PEM certificate"));
    }
}
