//! Test certificate authorities that issue valid certificates and various kinds of invalid ones.

use proto::tls::NODE_NAME;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// A certificate authority.
pub struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    /// The PEM-encoded intermediate certificates that link certificates issued by this CA to the
    /// trusted root.
    chain_pem: String,
}

/// The parameters of a certificate to issue. The constructors produce currently valid certificates.
#[derive(Clone)]
pub struct CertSpec {
    /// The common name.
    pub name: String,
    /// The subject alternative names.
    pub names: Vec<String>,
    /// The start of the validity period.
    pub not_before: SystemTime,
    /// The end of the validity period.
    pub not_after: SystemTime,
    /// The extendedKeyUsage purposes. If empty, the extension is omitted and any use is allowed.
    pub purposes: Vec<ExtendedKeyUsagePurpose>,
    /// Whether this is a CA certificate.
    pub is_ca: bool,
}

impl CertSpec {
    /// Returns the parameters of a node certificate.
    pub fn node(name: &str) -> Self {
        let names = [NODE_NAME, name, "localhost", "127.0.0.1"];
        Self { names: names.map(str::to_owned).into(), ..Self::client(name) }
    }

    /// Returns the parameters of a client certificate.
    pub fn client(name: &str) -> Self {
        let now = SystemTime::now();
        let hour = Duration::from_secs(3600);
        Self {
            name: name.into(),
            names: Vec::new(),
            not_before: now - hour,
            not_after: now + hour,
            purposes: Vec::new(),
            is_ca: false,
        }
    }

    fn to_params(&self) -> CertificateParams {
        let mut params =
            CertificateParams::new(self.names.clone()).expect("invalid subject alternative name");
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, self.name.as_str());
        (params.not_before, params.not_after) = (self.not_before.into(), self.not_after.into());
        params.extended_key_usages.clone_from(&self.purposes);
        if self.is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
    }
}

impl Ca {
    /// Creates a self-signed root CA.
    pub fn new(name: &str) -> Self {
        let mut params =
            CertificateParams::new(Vec::new()).expect("an empty list of names is valid");
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self::sign_root(params)
    }

    /// Creates a self-signed root CA with the name and validity period of `spec`.
    pub fn create_root(spec: &CertSpec) -> Self {
        Self::sign_root(CertSpec { is_ca: true, ..spec.clone() }.to_params())
    }

    fn sign_root(params: CertificateParams) -> Self {
        let key = KeyPair::generate().expect("failed to generate a key");
        let pem = params.self_signed(&key).expect("failed to sign the certificate").pem();
        Self { issuer: Issuer::new(params, key), pem, chain_pem: String::new() }
    }

    /// Creates an intermediate CA that is signed by this CA. Certificate files issued by the
    /// intermediate CA include the certificate chain.
    pub fn create_intermediate(&self, leaf: &CertSpec) -> Self {
        let params = CertSpec { is_ca: true, ..leaf.clone() }.to_params();
        let key = KeyPair::generate().expect("failed to generate a key");
        let pem =
            params.signed_by(&key, &self.issuer).expect("failed to sign the certificate").pem();
        let between = pem.clone() + &self.chain_pem;
        Self { issuer: Issuer::new(params, key), pem, chain_pem: between }
    }

    /// Returns the CA's certificate in PEM form.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Issues the certificate described by `leaf`. Writes the certificate to `{file}.pem` and its
    /// private key to `{file}-key.pem` in `dir`, and returns both paths.
    pub fn issue_certificate(&self, dir: &Path, file: &str, leaf: &CertSpec) -> (PathBuf, PathBuf) {
        let pair = KeyPair::generate().expect("failed to generate a key");
        let made = leaf
            .to_params()
            .signed_by(&pair, &self.issuer)
            .expect("failed to sign the certificate");
        let cert = dir.join(format!("{file}.pem"));
        let key = dir.join(format!("{file}-key.pem"));
        write_atomically(&cert, &(made.pem() + &self.chain_pem));
        write_atomically(&key, &pair.serialize_pem());
        (cert, key)
    }
}

/// Replaces a file atomically, so that a concurrent reader sees either the old or the new contents.
pub fn write_atomically(path: &Path, text: &str) {
    let beside = path.with_extension("new");
    fs::write(&beside, text).expect("failed to write the temporary file");
    fs::rename(&beside, path).expect("failed to rename the temporary file");
}
