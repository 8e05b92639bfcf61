//! `kvd certs dev`: generates a CA and certificates for trying out TLS. The CA key is stored next
//! to the CA certificate so that more certificates can be issued later. Anyone who can read that
//! key can impersonate a node.

use crate::config::CertsFlags;
use anyhow::{Context, bail};
use kvd_runtime::clock;
use proto::shell::quoted;
use proto::tls::NODE_NAME;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The amount by which a certificate's validity period is backdated, so that machines with slightly
/// slow clocks accept it.
const BACKDATE: Duration = Duration::from_secs(3600);

const DAY: Duration = Duration::from_secs(86_400);
const CA_DAYS: u32 = 3650;

/// The paths of a certificate and its private key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertPaths {
    /// Path of the certificate.
    pub cert: PathBuf,
    /// Path of the private key.
    pub key: PathBuf,
}

impl CertPaths {
    /// Returns the certificate and key paths in `dir` for the node or client called `name`. The
    /// files need not exist.
    pub fn new(dir: &Path, name: &str) -> Self {
        Self { cert: dir.join(format!("{name}.pem")), key: dir.join(format!("{name}-key.pem")) }
    }
}

/// Runs `kvd certs dev`, which generates the certificates and prints usage instructions.
pub fn run(flags: &CertsFlags) -> anyhow::Result<()> {
    let or = |given: &[String], defaults: &[&str]| match given {
        [] => defaults.iter().map(|name| (*name).to_owned()).collect(),
        given => given.to_vec(),
    };
    let nodes: Vec<String> = or(&flags.nodes, &["n1", "n2", "n3"]);
    let clients: Vec<String> = or(&flags.clients, &["admin"]);
    generate_certificates(&flags.out, &nodes, &flags.hosts, &clients, flags.days)?;
    let quote_path = |file: PathBuf| quoted(&file.display().to_string());
    let files = |name: &str| {
        let CertPaths { cert, key } = CertPaths::new(&flags.out, name);
        (quote_path(cert), quote_path(key))
    };
    let (ca, ca_key) = files("ca");
    let mut output =
        format!("CA        {ca}  (keep {ca_key} secret: it can issue node certificates)\n");
    for (cert, key) in nodes.iter().map(|name| files(name)) {
        output += &format!("node      kvd --tls-ca {ca} --tls-cert {cert} --tls-key {key}\n");
    }
    for (cert, key) in clients.iter().map(|name| files(name)) {
        output +=
            &format!("client    kvctl --tls-ca {ca} --tls-cert {cert} --tls-key {key} status\n");
    }
    // The certificates have been written, so a failure to print is not an error.
    let _ = std::io::stdout().write_all(output.as_bytes());
    Ok(())
}

/// Generates node and client certificates in `dir`. The signing CA is also generated if `dir` does
/// not already contain one.
pub fn generate_certificates(
    dir: &Path,
    nodes: &[String],
    hosts: &[String],
    clients: &[String],
    days: u32,
) -> anyhow::Result<()> {
    for name in nodes.iter().chain(clients) {
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if name.is_empty() || name.starts_with('.') || !name.chars().all(plain) {
            bail!(
                "invalid certificate name {name:?}: use only letters, digits, '-', '_' and '.', \
                 and do not start with '.'"
            );
        }
        if name == "ca" || nodes.iter().chain(clients).filter(|other| *other == name).count() > 1 {
            bail!(
                "certificate name {name:?} is already in use: names must be unique, and \"ca\" \
                 is reserved for the CA certificate"
            );
        }
    }
    fs::create_dir_all(dir)
        .with_context(|| format!("cannot create directory {}", dir.display()))?;
    let issuer = load_or_create_ca(dir)?;
    for name in nodes {
        let defaults = [NODE_NAME, name, "localhost", "127.0.0.1", "::1"];
        let mut names: Vec<String> = defaults.iter().map(|name| (*name).to_owned()).collect();
        names.extend(hosts.iter().cloned());
        issue_certificate(dir, &issuer, name, names, days)?;
    }
    for name in clients {
        issue_certificate(dir, &issuer, name, Vec::new(), days)?;
    }
    Ok(())
}

/// Loads the CA from `dir`, or generates one if none exists.
fn load_or_create_ca(dir: &Path) -> anyhow::Result<Issuer<'static, KeyPair>> {
    let CertPaths { cert, key } = CertPaths::new(dir, "ca");
    if cert.exists() {
        let read = |path: &Path| {
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
        };
        let pair = KeyPair::from_pem(&read(&key)?)
            .with_context(|| format!("invalid CA private key in {}", key.display()))?;
        return Issuer::from_ca_cert_pem(&read(&cert)?, pair)
            .with_context(|| format!("invalid CA certificate in {}", cert.display()));
    }
    let mut params = build_certificate_params(Vec::new(), CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // The random suffix helps users distinguish between several development CAs.
    let name = format!("kvd development CA {:08x}", clock::random_u64() as u32);
    params.distinguished_name.push(DnType::CommonName, name);
    let pair = KeyPair::generate()?;
    let output = params.self_signed(&pair)?;
    write_pem_file(&key, &pair.serialize_pem(), 0o600)?;
    write_pem_file(&cert, &output.pem(), 0o644)?;
    Ok(Issuer::new(params, pair))
}

fn issue_certificate(
    dir: &Path,
    issuer: &Issuer<'static, KeyPair>,
    name: &str,
    names: Vec<String>,
    days: u32,
) -> anyhow::Result<()> {
    let is_node = !names.is_empty();
    let mut params = build_certificate_params(names, days)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // RFC 5280 requires this extension, and Python 3.13 enforces that.
    params.use_authority_key_identifier_extension = true;
    // Nodes also need client authentication, because they connect to each other.
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if is_node {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    let pair = KeyPair::generate()?;
    let output = params.signed_by(&pair, issuer)?;
    let files = CertPaths::new(dir, name);
    write_pem_file(&files.key, &pair.serialize_pem(), 0o600)?;
    write_pem_file(&files.cert, &output.pem(), 0o644)
}

fn build_certificate_params(names: Vec<String>, days: u32) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(clock::now_ms());
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + DAY * days).into();
    Ok(params)
}

/// Writes a PEM file. An existing file keeps its owner and mode, so that the account that runs the
/// node can still read it.
fn write_pem_file(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    proto::file::write(path, text.as_bytes(), mode)
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use x509_parser::extensions::ParsedExtension::{AuthorityKeyIdentifier, SubjectKeyIdentifier};

    #[test]
    fn certificate_identifies_the_key_of_a_new_or_existing_ca() {
        let dir = tempfile::tempdir().unwrap();
        let key_id = |name| {
            let der = proto::tls::certificates(&CertPaths::new(dir.path(), name).cert).unwrap();
            let (_, parsed) = x509_parser::parse_x509_certificate(&der[0]).unwrap();
            parsed.iter_extensions().find_map(|it| match it.parsed_extension() {
                SubjectKeyIdentifier(id) if name == "ca" => Some(id.0.to_vec()),
                AuthorityKeyIdentifier(it) => Some(it.key_identifier.as_ref()?.0.to_vec()),
                _ => None,
            })
        };
        for name in ["first", "second"] {
            issue_certificate(
                dir.path(),
                &load_or_create_ca(dir.path()).unwrap(),
                name,
                Vec::new(),
                1,
            )
            .unwrap();
            assert_eq!(key_id(name).unwrap(), key_id("ca").unwrap());
        }
    }
}
