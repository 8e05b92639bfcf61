//! Finds out which process runs at a member's recorded address.

use super::forming;
use crate::node::Node;
use kvd_core::id::Uid;
use kvd_core::membership::claim::Occupant;
use proto::dial::Dial;
use std::time::Duration;

/// The timeout of a probe. The claimant waits 3 s for the first response on its link.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Probes `address` for a process of `member`. `claimant` is the ID of the process that claims to
/// be that member.
pub(super) async fn probe_address(
    node: &Node,
    address: &str,
    member: Uid,
    claimant: u64,
) -> Occupant {
    let identify =
        Box::pin(tokio::time::timeout(PROBE_TIMEOUT, forming::request_identity(node, address)));
    // The kernel completes a TCP handshake even for a paused process.
    let plain = Dial { tls: None, ..node.security.dial_options(address) };
    let target = node.resolver.substitute_if_failing(address);
    let connect = Box::pin(async { plain.stream(&target, PROBE_TIMEOUT).await.is_ok() });
    let cluster_id = node.layouts.cluster().map(|it| it.id.to_bytes()).unwrap_or_default();
    match tokio::join!(identify, connect) {
        (Ok(Ok(it)), _) if it.uid[..] == member.to_bytes() && it.cluster_id[..] == cluster_id => {
            if it.process_id == claimant {
                Occupant::Claimant
            } else {
                Occupant::OtherProcess
            }
        }
        (Err(_), true) => Occupant::Unresponsive,
        _ => Occupant::Absent,
    }
}
