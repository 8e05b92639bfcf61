//! Validates the TTL of a write against the limits of its keyspace.

use kvd_cluster::node::Node;
use kvd_core::membership::feature::Feature;
use kvd_core::placement::layout::Keyspace;
use kvd_core::version::object::{SkewRepair, WriteAction};
use kvd_net::errors::{self, Failure};
use proto::ttl;

/// Returns the effective TTL of a write, using the keyspace's default if none is requested. A
/// result of `None` means no expiry.
pub fn resolve_ttl_ms(keyspace: &Keyspace, requested: Option<u64>) -> Result<Option<u64>, Failure> {
    match keyspace.effective_ttl(requested).ok_or_else(|| errors::ttl_too_long(keyspace))? {
        0 => Ok(None),
        ttl_ms if ttl_ms > ttl::TTL_MS_MAX => {
            Err(errors::invalid_argument("invalid TTL", format!("the TTL must be {}", ttl::WANTED)))
        }
        ttl_ms => Ok(Some(ttl_ms)),
    }
}

/// Returns the permission to correct a counter's expiry, if this node may do so in such a write.
pub(super) fn permit_skew_repair(
    node: &Node,
    keyspace: &Keyspace,
    action: WriteAction,
) -> Option<SkewRepair> {
    (action != WriteAction::Write
        && node.has_feature(Feature::SkewRepair)
        && node.clock.is_verified())
    .then_some(SkewRepair { ttl_max_ms: keyspace.ttl_max_ms })
}
