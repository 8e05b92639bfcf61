//! What secures a node: its certificates, who may do what, and what operators did.

use arc_swap::ArcSwap;
use kvd_net::access::Access;
use kvd_net::access::audit::Audit;
use kvd_net::tls::Tls;
use kvd_runtime::clock;
use proto::dial::Dial;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// What secures a node.
pub struct Security {
    /// Its certificates; none: connections are in the clear.
    pub tls: Option<Arc<Tls>>,
    /// Which client may do what.
    pub access: ArcSwap<Access>,
    /// The file that says so.
    pub access_file: Option<PathBuf>,
    /// What operators did here.
    pub audit: Audit,
    /// How long a connection to another node lasts before it is made anew.
    pub link_age: Duration,
    /// The address that connections to other nodes come from; none: whichever the system takes.
    outgoing: Option<IpAddr>,
    read_at_ms: AtomicU64,
}

impl Security {
    /// Of certificates and rights read just now. Connections last `age_max`.
    pub fn new(
        tls: Option<Arc<Tls>>,
        (access, access_file): (Access, Option<PathBuf>),
        data_dir: &Path,
        age_max: Duration,
        outgoing: Option<IpAddr>,
    ) -> Self {
        Self {
            tls,
            access: ArcSwap::from_pointee(access),
            access_file,
            audit: Audit::new(data_dir),
            // Before the other side would end it.
            link_age: age_max / 2,
            outgoing,
            read_at_ms: AtomicU64::new(clock::now_ms()),
        }
    }

    /// How this node connects to the one at `address`.
    pub fn dial(&self, address: &str) -> Dial {
        let tls = self.tls.as_ref().map(|tls| tls.now().client.clone());
        Dial { tls, from: self.outgoing_to(address) }
    }

    /// Where a connection to `address` comes from. A name is left to the system, since it may lead to
    /// addresses of another family, and so is an address of one.
    fn outgoing_to(&self, address: &str) -> Option<IpAddr> {
        let to: SocketAddr = address.parse().ok()?;
        self.outgoing.filter(|from| from.is_ipv4() == to.is_ipv4())
    }

    /// When the files were last read, Unix milliseconds.
    pub fn read_at_ms(&self) -> u64 {
        self.read_at_ms.load(Ordering::Relaxed)
    }

    /// They were read again.
    pub fn was_read(&self) {
        self.read_at_ms.store(clock::now_ms(), Ordering::Relaxed);
    }
}
