//! Loads, validates and reloads a node's TLS certificates. After a reload, new connections use the
//! new certificates. Existing connections stay open until they reach their maximum age or their
//! certificate is no longer trusted. kvd manages TLS connections directly because tonic cannot
//! reload certificates.

use crate::digest::digest_set;
use arc_swap::ArcSwap;
use kvd_runtime::clock;
use proto::tls::{
    ALPN, ClientTls, Facts, NODE_NAME, TlsError, certificates, client_config, key_for, mismatch,
    provider, span,
};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error, RootCertStore, ServerConfig};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The paths of a node's TLS files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    /// The node's certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The node's private key.
    pub key: PathBuf,
    /// The CA bundle for verifying node certificates.
    pub ca: PathBuf,
    /// An additional CA bundle for verifying client certificates. If `None`, only `ca` is used.
    pub client_ca: Option<PathBuf>,
}

/// A node's reloadable TLS configuration.
pub struct Tls {
    files: TlsFiles,
    current: ArcSwap<TlsSnapshot>,
    /// The number of successful reloads.
    generation: watch::Sender<u64>,
}

/// An immutable snapshot of the TLS configuration, built each time the TLS files are loaded.
pub struct TlsSnapshot {
    /// The configuration for inbound connections.
    pub server: Arc<ServerConfig>,
    /// The configuration for connections to other nodes.
    pub client: ClientTls,
    /// The parsed fields of this node's certificate. `not_after` is the earliest expiry in its chain.
    pub facts: Facts,
    /// The name of the CA that expires first, if it expires before this node's certificate.
    pub expiring_ca: Option<String>,
    /// The names of the CAs that are trusted for nodes or clients.
    pub ca_names: Vec<String>,
    /// A digest of the trusted CAs and their roles.
    pub ca_digest: u64,
    /// The result of [`TlsFiles::digest_identity`] from just before the files were loaded.
    identity_digest: u64,
    clients: Arc<dyn ClientCertVerifier>,
    nodes: Arc<dyn ClientCertVerifier>,
}

impl TlsFiles {
    /// Returns a digest of the certificate and key files. Their timestamps are unreliable, because
    /// Kubernetes updates a mounted secret by replacing a symbolic link.
    fn digest_identity(&self) -> u64 {
        digest_set([&self.cert, &self.key].into_iter().flat_map(std::fs::read))
    }
}

impl Tls {
    /// Loads and validates the TLS files.
    ///
    /// # Errors
    /// Returns an error that names the invalid file and explains the problem.
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let now = ArcSwap::from_pointee(TlsSnapshot::read(&files)?);
        Ok(Self { files, current: now, generation: watch::Sender::new(0) })
    }

    /// Reloads the TLS files. If they are invalid, the current configuration stays in effect.
    ///
    /// # Errors
    /// Returns the same errors as [`Tls::load`].
    pub fn reload(&self) -> Result<Facts, TlsError> {
        let read = TlsSnapshot::read(&self.files)?;
        let facts = read.facts.clone();
        self.current.store(Arc::new(read));
        self.generation.send_modify(|generation| *generation += 1);
        Ok(facts)
    }

    /// Checks that the TLS files could be loaded, without using them.
    ///
    /// # Errors
    /// Returns the same errors as [`Tls::load`].
    pub fn check_files(&self) -> Result<(), TlsError> {
        TlsSnapshot::read(&self.files).map(drop)
    }

    /// Returns a digest of the certificate and key files if they differ from the loaded ones.
    pub fn find_change(&self) -> Option<u64> {
        Some(self.files.digest_identity()).filter(|it| *it != self.current().identity_digest)
    }

    /// Returns the current configuration.
    pub fn current(&self) -> Arc<TlsSnapshot> {
        self.current.load_full()
    }

    /// Returns a receiver that is notified after each reload.
    pub fn subscribe_to_reloads(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }
}

impl TlsSnapshot {
    fn read(files: &TlsFiles) -> Result<Self, TlsError> {
        let cert_error = |reason: String| TlsError::Content(files.cert.clone(), reason);
        let identity_digest = files.digest_identity();
        let chain = certificates(&files.cert)?;
        let key = key_for(&files.key, &files.cert)?;
        let node_cas = certificates(&files.ca)?;
        let nodes = build_root_store(&node_cas, &files.ca)?;
        let (mut signers, mut client_cas) = (nodes.clone(), Vec::new());
        if let Some(client_ca) = &files.client_ca {
            client_cas = certificates(client_ca)?;
            client_cas.retain(|ca| !node_cas.contains(ca));
            signers.extend(build_root_store(&client_cas, client_ca)?.roots);
        }
        let verifier = |signers: RootCertStore| {
            WebPkiClientVerifier::builder_with_provider(Arc::new(signers), provider())
                // Clients without a certificate may connect. Access control is applied to each
                // request.
                .allow_unauthenticated()
                .build()
                .map_err(|error| TlsError::Content(files.ca.clone(), error.to_string()))
        };
        let (verifies_nodes, clients) = (verifier(nodes.clone())?, verifier(signers)?);
        let facts = verify_own_certificate(&chain, nodes.clone(), &*verifies_nodes, &files.ca);
        let mut facts = facts.map_err(cert_error)?;
        // A renewed or cross-signed CA provides several paths, and the last one to expire counts.
        let paths = node_cas.iter().filter_map(|ca| {
            let root = build_root_store(std::slice::from_ref(ca), &files.ca);
            find_first_to_expire(&chain, ca, &*root.and_then(verifier).ok()?)
        });
        let expiring_ca =
            paths.max_by_key(|it| it.not_after).filter(|it| it.not_after < facts.not_after);
        facts.not_after = expiring_ca.as_ref().map_or(facts.not_after, |ca| ca.not_after);
        let server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| cert_error(error.to_string()))?
            .with_client_cert_verifier(Arc::clone(&clients))
            .with_single_cert(chain.clone(), key.clone_key());
        let mut server = server.map_err(|error| cert_error(mismatch(&error)))?;
        server.alpn_protocols = vec![ALPN.to_vec(), b"http/1.1".to_vec()];
        let client = client_config(nodes, Some((chain, key))).map_err(cert_error)?;
        let client = ClientTls::new(client, Some(node_server_name()));
        let cas = node_cas.iter().chain(&client_cas);
        Ok(Self {
            server: Arc::new(server),
            client,
            facts,
            expiring_ca: expiring_ca.map(name_ca),
            ca_names: cas.clone().filter_map(|ca| Facts::of(ca).ok()).map(name_ca).collect(),
            ca_digest: digest_set(
                cas.map(|ca| [&[u8::from(node_cas.contains(ca))], &ca[..]].concat()),
            ),
            identity_digest,
            clients,
            nodes: verifies_nodes,
        })
    }

    /// Returns whether a previously presented certificate chain would still be accepted now.
    pub fn still_trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((own, intermediates)) = chain.split_first() else { return true };
        self.clients.verify_client_cert(own, intermediates, current_unix_time()).is_ok()
    }

    /// Returns whether `chain` identifies a cluster node. The certificate must be issued for the
    /// DNS name `NODE_NAME` and be signed by a node CA. A CA that is trusted only for clients
    /// cannot issue node certificates.
    pub fn is_node_certificate(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((own, intermediates)) = chain.split_first() else { return false };
        Facts::of(own).is_ok_and(|facts| facts.is_node())
            && self.nodes.verify_client_cert(own, intermediates, current_unix_time()).is_ok()
    }
}

fn build_root_store(cas: &[CertificateDer<'_>], file: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    cas.iter().try_for_each(|ca| roots.add(ca.clone())).map_err(|error| {
        TlsError::Content(file.to_owned(), format!("contains an invalid CA certificate: {error}"))
    })?;
    Ok(roots)
}

/// Returns a CA's common name, or the name of its issuer if it has none.
fn name_ca(ca: Facts) -> String {
    if ca.name.is_empty() { ca.issuer } else { ca.name }
}

fn node_server_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME)
        .unwrap_or_else(|_| unreachable!("NODE_NAME is a valid DNS name"))
}

fn current_unix_time() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(clock::now_ms()))
}

/// Verifies that this node's certificate is valid for both server and client authentication. Peers
/// apply the same checks, so problems are detected before the certificate is used.
fn verify_own_certificate(
    chain: &[CertificateDer<'static>],
    nodes: RootCertStore,
    clients: &dyn ClientCertVerifier,
    ca: &Path,
) -> Result<Facts, String> {
    let own = Facts::of(&chain[0])?;
    let servers = WebPkiServerVerifier::builder_with_provider(Arc::new(nodes), provider())
        .build()
        .map_err(|error| error.to_string())?;
    let verdict = servers
        .verify_server_cert(&chain[0], &chain[1..], &node_server_name(), &[], current_unix_time())
        .and_then(|_| clients.verify_client_cert(&chain[0], &chain[1..], current_unix_time()));
    if let Err(error) = verdict {
        return Err(describe_verify_error(&error, &own, &chain[1..], ca));
    }
    // Peers require this exact name. A wildcard such as *.kvd.internal would satisfy only the
    // verifier.
    if !own.is_node() {
        return Err(describe_missing_node_name(&own));
    }
    Ok(own)
}

/// Returns the first certificate to expire on the path from `chain` to `root`, or `None` if there
/// is no such path. `verifier` must trust only `root`. rustls ignores the validity period of a root,
/// but other TLS libraries enforce it.
fn find_first_to_expire(
    chain: &[CertificateDer<'_>],
    root: &CertificateDer<'_>,
    verifier: &dyn ClientCertVerifier,
) -> Option<Facts> {
    let verify_at = |time| verifier.verify_client_cert(&chain[0], &chain[1..], time);
    verify_at(current_unix_time()).ok()?;
    let ends_path = |it: &Facts| {
        let after =
            UnixTime::since_unix_epoch(Duration::from_secs(it.not_after.unsigned_abs() + 1));
        after > current_unix_time() && verify_at(after).is_err()
    };
    let path = chain.iter().filter_map(|it| Facts::of(it).ok()).filter(ends_path);
    path.chain(Facts::of(root).ok()).min_by_key(|it| it.not_after)
}

/// Formats a certificate verification error. The text is worded to follow the certificate's file
/// name in an error message.
fn describe_verify_error(
    error: &Error,
    own: &Facts,
    intermediates: &[CertificateDer<'_>],
    ca: &Path,
) -> String {
    // The error does not identify which certificate in the chain is at fault.
    let find_culprit = |predicate: &dyn Fn(&Facts) -> bool| {
        let intermediates =
            || intermediates.iter().filter_map(|it| Facts::of(it).ok()).find(predicate);
        match predicate(own) {
            true => (String::new(), own.clone()),
            false => intermediates().map_or((String::new(), own.clone()), |it| {
                (format!("contains the intermediate certificate {:?}, which ", it.name), it)
            }),
        }
    };
    let now = current_unix_time().as_secs();
    let since = |at: i64| span(now.abs_diff(at.max(0) as u64));
    match error {
        Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => {
            let (which, it) = find_culprit(&|it| it.not_after < now as i64);
            format!("{which}expired {} ago", since(it.not_after))
        }
        Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => {
            let (which, it) = find_culprit(&|it| it.not_before > now as i64);
            let ahead = since(it.not_before);
            format!(
                "{which}is not valid yet: according to this machine's clock, it becomes valid in \
                 {ahead}"
            )
        }
        Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => {
            let (which, it) = find_culprit(&|it| !it.ruled_out.is_empty());
            format!(
                "{which}lacks {} in its extendedKeyUsage: nodes act as both servers and clients, \
                 so they need clientAuth and serverAuth",
                it.ruled_out.join(" and ")
            )
        }
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => describe_missing_node_name(own),
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => format!(
            "was signed by {:?}, which is not in {}, so the other nodes would reject this \
             certificate",
            own.issuer,
            ca.display()
        ),
        _ if own.is_ca => {
            "is a CA certificate: a node needs a leaf certificate signed by a CA".into()
        }
        other => format!("would be rejected by the other nodes: {other}"),
    }
}

fn describe_missing_node_name(own: &Facts) -> String {
    format!(
        "is not a node certificate: its names ({}) do not include {NODE_NAME}, which nodes use \
         to authenticate each other",
        own.names.join(", ")
    )
}
