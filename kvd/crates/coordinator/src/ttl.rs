//! Validates the TTL of a write against the limits of its keyspace.

use kvd_cluster::node::Node;
use kvd_core::placement::layout::Keyspace;
use kvd_core::version::object::{SkewRepair, WriteAction};
use kvd_net::errors::{self, Failure};
use proto::ttl;
use proto::v1::PutRequest;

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

/// Returns the TTL that a put requests at `now_ms`, either directly or as an expiry time.
///
/// An expiry time yields a positive TTL, because the removal of expired records assumes that no write
/// is later than its expiry. Clock skew can put an existing expiry time beyond the maximum TTL, so the
/// maximum shortens it instead of rejecting the put.
pub(super) fn request_ttl_ms(put: &PutRequest, keyspace: &Keyspace, now_ms: u64) -> Option<u64> {
    if put.expires_at_ms == 0 {
        return put.ttl_ms;
    }
    let ttl_max_ms = if keyspace.ttl_max_ms > 0 { keyspace.ttl_max_ms } else { ttl::TTL_MS_MAX };
    Some(put.expires_at_ms.saturating_sub(now_ms).clamp(1, ttl_max_ms))
}

/// Rejects a touch that would remove a TTL although it does not request that.
pub(super) fn require_touch_ttl(
    keyspace: &Keyspace,
    requested: Option<u64>,
) -> Result<(), Failure> {
    if requested.is_some() || resolve_ttl_ms(keyspace, None)?.is_some() {
        return Ok(());
    }
    let reason = format!("keyspace {} has no default TTL", keyspace.name);
    let mut rejection = errors::invalid_argument("the touch has no TTL", reason);
    rejection.advice = "specify a TTL, or 0 to keep the value permanently".into();
    Err(rejection)
}

/// Returns the permission to correct a counter's expiry, if this node may do so in such a write.
pub(super) fn permit_skew_repair(
    node: &Node,
    keyspace: &Keyspace,
    action: WriteAction,
) -> Option<SkewRepair> {
    (action != WriteAction::Write && node.clock.is_verified())
        .then_some(SkewRepair { ttl_max_ms: keyspace.ttl_max_ms })
}
