//! A node's security state: its certificates, access control list and audit log.

use arc_swap::ArcSwap;
use kvd_net::access::Access;
use kvd_net::access::audit::AuditLog;
use kvd_net::tls::Tls;
use kvd_runtime::clock;
use proto::dial::Dial;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The security configuration of a node.
pub struct Security {
    /// The TLS configuration, or `None` if connections are plaintext.
    pub tls: Option<Arc<Tls>>,
    /// The access control list for clients.
    pub access: ArcSwap<Access>,
    /// The file from which the access control list is loaded.
    pub access_file: Option<PathBuf>,
    /// The audit log of administrative actions on this node.
    pub audit: AuditLog,
    /// Maximum age of a peer connection. Older connections are replaced.
    pub link_age: Duration,
    /// The source address for connections to peers, or `None` to let the operating system choose.
    outgoing: Option<IpAddr>,
    loaded_at_ms: AtomicU64,
}

impl Security {
    /// Creates the security state from the loaded certificates and access control list. `age_max`
    /// is the maximum connection age.
    pub fn new(
        tls: Option<Arc<Tls>>,
        access: Access,
        access_file: Option<PathBuf>,
        data_dir: &Path,
        age_max: Duration,
        outgoing: Option<IpAddr>,
    ) -> Self {
        Self {
            tls,
            access: ArcSwap::from_pointee(access),
            access_file,
            audit: AuditLog::new(data_dir),
            // Replace links before the peer would close them for age.
            link_age: age_max / 2,
            outgoing,
            loaded_at_ms: AtomicU64::new(clock::now_ms()),
        }
    }

    /// Returns the settings for connecting to the peer at `address`.
    pub fn dial_options(&self, address: &str) -> Dial {
        let tls = self.tls.as_ref().map(|tls| tls.current().client.clone());
        Dial { tls, from: self.source_address_for(address) }
    }

    /// Returns the source IP address to bind when connecting to `address`, or `None` to let the
    /// operating system choose. The configured source address is not used if `address` is a host
    /// name or belongs to a different address family.
    fn source_address_for(&self, address: &str) -> Option<IpAddr> {
        let to: SocketAddr = address.parse().ok()?;
        self.outgoing.filter(|from| from.is_ipv4() == to.is_ipv4())
    }

    /// Returns when the TLS and access files were last loaded, in Unix milliseconds.
    pub fn loaded_at_ms(&self) -> u64 {
        self.loaded_at_ms.load(Ordering::Relaxed)
    }

    /// Records that the TLS and access files were just reloaded.
    pub fn mark_reloaded(&self) {
        self.loaded_at_ms.store(clock::now_ms(), Ordering::Relaxed);
    }
}
