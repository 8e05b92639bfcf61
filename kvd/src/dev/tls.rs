//! `kvd dev --tls`: the certificates of the nodes and of the admin client.

use crate::certs::{self, CertPaths};
use proto::tls::{ClientFiles, ClientTls};
use std::path::{Path, PathBuf};

/// The variables that give kvctl and kvtop the CA certificate, a client certificate and its key.
pub(super) const CLIENT_VARIABLES: [&str; 3] = ["KVCTL_TLS_CA", "KVCTL_TLS_CERT", "KVCTL_TLS_KEY"];

/// Validity period of the generated certificates, in days.
const CERTS_DAYS: u32 = 365;

/// Name of the admin client certificate.
const ADMIN: &str = "admin";

/// The directory that holds the certificates. Its path is absolute, so that the variables that refer to
/// it work in any directory.
pub(super) struct CertDir(PathBuf);

impl CertDir {
    /// Generates the CA and the admin certificate if they are missing.
    pub(super) fn open(cluster_dir: &Path) -> anyhow::Result<Self> {
        let dir = std::path::absolute(cluster_dir.join("certs"))?;
        if !CertPaths::new(&dir, ADMIN).cert.exists() {
            certs::generate_certificates(&dir, &[], &[], &[ADMIN.to_owned()], CERTS_DAYS)?;
        }
        Ok(Self(dir))
    }

    pub(super) fn load_client_tls(&self) -> anyhow::Result<Option<ClientTls>> {
        let [ca, cert, key] = self.list_files(ADMIN).map(Some);
        Ok(ClientTls::load(&ClientFiles { ca, cert, key })?)
    }

    /// Returns the environment variables that configure kvctl and kvtop.
    pub(super) fn list_client_variables(&self) -> impl Iterator<Item = (&'static str, PathBuf)> {
        CLIENT_VARIABLES.into_iter().zip(self.list_files(ADMIN))
    }

    /// Generates a node's certificate if it is missing, and returns the node's TLS flags.
    pub(super) fn prepare_node(&self, name: &str, host: String) -> anyhow::Result<Vec<String>> {
        if !CertPaths::new(&self.0, name).cert.exists() {
            certs::generate_certificates(&self.0, &[name.to_owned()], &[host], &[], CERTS_DAYS)?;
        }
        let flags = ["--tls-ca", "--tls-cert", "--tls-key"].into_iter().zip(self.list_files(name));
        Ok(flags.flat_map(|(flag, file)| [flag.to_owned(), file.display().to_string()]).collect())
    }

    fn list_files(&self, name: &str) -> [PathBuf; 3] {
        let CertPaths { cert, key } = CertPaths::new(&self.0, name);
        [CertPaths::new(&self.0, "ca").cert, cert, key]
    }
}
