//! Finds and checks the ports of a local cluster.

use anyhow::Context;
use kvd_runtime::clock;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

/// The ports that `--base-port 0` picks from. They are below the ephemeral range, so an outgoing
/// connection cannot take the port of a stopped node.
const CANDIDATES: Range<u16> = 10_000..30_000;

const ATTEMPTS_MAX: usize = 1000;

/// Returns the first of `count` consecutive free ports, and reserves them until the process exits.
pub(super) fn pick(count: u16) -> anyhow::Result<u16> {
    let try_random_range = |_| {
        let first = CANDIDATES.start + (clock::random_u64() % CANDIDATES.len() as u64) as u16;
        let markers = (first..first + count).map(mark).collect::<Option<Vec<_>>>()?;
        markers.leak();
        Some(first)
    };
    (0..ATTEMPTS_MAX).find_map(try_random_range).with_context(|| {
        format!("cannot find {count} consecutive free ports; choose them with --base-port")
    })
}

/// Binds the UDP port with the same number as a free TCP port. Other clusters then skip the port, even
/// while no node is listening on it.
fn mark(port: u16) -> Option<UdpSocket> {
    let marker = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
    is_free((Ipv4Addr::LOCALHOST, port).into()).then_some(marker)
}

/// Reserves a port that an earlier run picked, if it is still free.
pub(super) fn reserve(port: u16) {
    std::mem::forget(mark(port));
}

pub(super) fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok()
}

/// Fails if a node could not listen on `address`. Without this check, the responses of another cluster
/// on the same ports would be mistaken for those of the new nodes.
pub(super) fn check_available(address: SocketAddr) -> anyhow::Result<()> {
    TcpListener::bind(address).map(drop).with_context(|| {
        format!(
            "cannot listen on {address}: stop the program that uses the port, or create a cluster \
             in another --dir with --base-port 0"
        )
    })
}
