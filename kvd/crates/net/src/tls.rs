//! A node's certificates: read, checked, and read again while it runs. Whoever connects gets what is
//! in force then; what was agreed on before stays, until it is too old or no longer trusted. The TLS of
//! tonic cannot read certificates again, so connections are accepted and made by code of our own.

use arc_swap::ArcSwap;
use kvd_runtime::clock;
use proto::tls::{
    ALPN, ClientTls, Facts, NODE_NAME, TlsError, certificates, client_config, key_for, mismatch,
    provider, roots, span,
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

/// The files of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    /// Its certificate, and those between it and the CA.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// Who signed the certificates of the nodes.
    pub ca: PathBuf,
    /// Who signed those of clients; none: the same.
    pub client_ca: Option<PathBuf>,
}

/// What secures a node's connections.
pub struct Tls {
    files: TlsFiles,
    now: ArcSwap<InForce>,
    /// Counts how often it was read again.
    generation: watch::Sender<u64>,
}

/// What one reading of the files gave.
pub struct InForce {
    /// For who connects to this node.
    pub server: Arc<ServerConfig>,
    /// For connecting to other nodes.
    pub client: ClientTls,
    /// Its certificate.
    pub facts: Facts,
    clients: Arc<dyn ClientCertVerifier>,
    nodes: Arc<dyn ClientCertVerifier>,
}

impl Tls {
    /// Reads and checks the files.
    ///
    /// # Errors
    /// Which file, what is wrong with it, and what it should be.
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let now = ArcSwap::from_pointee(InForce::read(&files)?);
        Ok(Self { files, now, generation: watch::Sender::new(0) })
    }

    /// Reads the files again. If anything is wrong with them, what is in force stays.
    ///
    /// # Errors
    /// As [`Tls::load`].
    pub fn reload(&self) -> Result<Facts, TlsError> {
        let read = InForce::read(&self.files)?;
        let facts = read.facts.clone();
        self.now.store(Arc::new(read));
        self.generation.send_modify(|generation| *generation += 1);
        Ok(facts)
    }

    /// What is in force.
    pub fn now(&self) -> Arc<InForce> {
        self.now.load_full()
    }

    /// Tells when the files were read again.
    pub fn reloads(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }
}

impl InForce {
    fn read(files: &TlsFiles) -> Result<Self, TlsError> {
        let of_cert = |why: String| TlsError::Content(files.cert.clone(), why);
        let chain = certificates(&files.cert)?;
        let key = key_for(&files.key, &files.cert)?;
        let nodes = roots(&files.ca)?;
        let mut signers = nodes.clone();
        if let Some(client_ca) = &files.client_ca {
            signers.extend(roots(client_ca)?.roots);
        }
        let verifier = |signers: RootCertStore| {
            WebPkiClientVerifier::builder_with_provider(Arc::new(signers), provider())
                // Who shows none is a client without one. What it may do is decided call by call.
                .allow_unauthenticated()
                .build()
                .map_err(|error| TlsError::Content(files.ca.clone(), error.to_string()))
        };
        let (verifies_nodes, clients) = (verifier(nodes.clone())?, verifier(signers)?);
        let facts = check_own(&chain, nodes.clone(), &*verifies_nodes, &files.ca);
        let facts = facts.map_err(of_cert)?;
        let server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| of_cert(error.to_string()))?
            .with_client_cert_verifier(Arc::clone(&clients))
            .with_single_cert(chain.clone(), key.clone_key());
        let mut server = server.map_err(|error| of_cert(mismatch(&error)))?;
        server.alpn_protocols = vec![ALPN.to_vec(), b"http/1.1".to_vec()];
        let client = client_config(nodes, Some((chain, key))).map_err(of_cert)?;
        let client = ClientTls::new(client, Some(node_name()));
        Ok(Self { server: Arc::new(server), client, facts, clients, nodes: verifies_nodes })
    }

    /// Whether a certificate that was shown some time ago would be accepted today.
    pub fn still_trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((own, between)) = chain.split_first() else { return true };
        self.clients.verify_client_cert(own, between, now()).is_ok()
    }

    /// Whether it is a node's: by its names, and signed by who signs for nodes. Who signs for clients
    /// alone makes no nodes.
    pub fn is_node(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((own, between)) = chain.split_first() else { return false };
        Facts::of(own).is_ok_and(|facts| facts.is_node())
            && self.nodes.verify_client_cert(own, between, now()).is_ok()
    }
}

fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).unwrap_or_else(|_| unreachable!("it is a DNS name"))
}

fn now() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(clock::now_ms()))
}

/// What the other nodes will find wrong with this node's certificate, as that of a server and of a
/// client, is better found here, before it is in force.
fn check_own(
    chain: &[CertificateDer<'static>],
    nodes: RootCertStore,
    clients: &dyn ClientCertVerifier,
    ca: &Path,
) -> Result<Facts, String> {
    let mut own = Facts::of(&chain[0])?;
    let servers = WebPkiServerVerifier::builder_with_provider(Arc::new(nodes), provider())
        .build()
        .map_err(|error| error.to_string())?;
    let verdict = servers
        .verify_server_cert(&chain[0], &chain[1..], &node_name(), &[], now())
        .and_then(|_| clients.verify_client_cert(&chain[0], &chain[1..], now()));
    if let Err(error) = verdict {
        return Err(in_words(&error, &own, &chain[1..], ca));
    }
    // They look for this very name; a pattern such as *.kvd.internal satisfies the verifier alone.
    if !own.is_node() {
        return Err(no_node(&own));
    }
    own.not_after = good_until(chain, clients).unwrap_or(own.not_after);
    Ok(own)
}

/// Until when others accept it, Unix seconds: what is between it and the CA may end before it does.
fn good_until(chain: &[CertificateDer<'_>], verifier: &dyn ClientCertVerifier) -> Option<i64> {
    let ends = chain.iter().filter_map(|certificate| Some(Facts::of(certificate).ok()?.not_after));
    let is_over = |end: &i64| {
        let after = UnixTime::since_unix_epoch(Duration::from_secs(end.unsigned_abs() + 1));
        after > now() && verifier.verify_client_cert(&chain[0], &chain[1..], after).is_err()
    };
    ends.filter(is_over).min()
}

/// What a verifier does not like, said of the file of the certificate.
fn in_words(error: &Error, own: &Facts, between: &[CertificateDer<'_>], ca: &Path) -> String {
    // It does not say which it means.
    let the_one = |is_it: &dyn Fn(&Facts) -> bool| {
        let between = || between.iter().filter_map(|it| Facts::of(it).ok()).find(is_it);
        match is_it(own) {
            true => (String::new(), own.clone()),
            false => between().map_or((String::new(), own.clone()), |it| {
                (
                    format!(
                        "has the certificate of {:?} between its own and the CA, which ",
                        it.name
                    ),
                    it,
                )
            }),
        }
    };
    let now = now().as_secs();
    let since = |at: i64| span(now.abs_diff(at.max(0) as u64));
    match error {
        Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => {
            let (which, it) = the_one(&|it| it.not_after < now as i64);
            format!("{which}has expired {} ago", since(it.not_after))
        }
        Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => {
            let (which, it) = the_one(&|it| it.not_before > now as i64);
            let ahead = since(it.not_before);
            format!("{which}is not valid yet: by the clock of this machine it will be in {ahead}")
        }
        Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => {
            let (which, it) = the_one(&|it| !it.ruled_out.is_empty());
            format!(
                "{which}lacks {} in its extendedKeyUsage: nodes are servers and clients of each other, and need both clientAuth and serverAuth",
                it.ruled_out.join(" and ")
            )
        }
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => no_node(own),
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => format!(
            "was signed by {:?}, which is not in {}: the other nodes would refuse it",
            own.issuer,
            ca.display()
        ),
        _ if own.is_ca => {
            "is the certificate of a CA: the other nodes want one that a CA has signed for a node"
                .into()
        }
        other => format!("would be refused by the other nodes: {other}"),
    }
}

fn no_node(own: &Facts) -> String {
    format!(
        "is no node's certificate: among its names ({}) there is no {NODE_NAME}, by which nodes know each other",
        own.names.join(", ")
    )
}
