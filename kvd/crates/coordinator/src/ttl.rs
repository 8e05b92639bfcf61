//! Validates the TTL of a write against the limits of its keyspace.

use kvd_core::placement::layout::Keyspace;
use kvd_net::errors::{self, Failure};
use proto::ttl;

/// Returns the effective TTL of a write, using the keyspace's default if none is requested. A
/// result of `None` means no expiry.
pub(super) fn resolve_ttl_ms(
    keyspace: &Keyspace,
    requested: Option<u64>,
) -> Result<Option<u64>, Failure> {
    match keyspace.effective_ttl(requested).ok_or_else(|| errors::ttl_too_long(keyspace))? {
        0 => Ok(None),
        ttl_ms if ttl_ms > ttl::TTL_MS_MAX => {
            Err(errors::invalid_argument("invalid TTL", format!("the TTL must be {}", ttl::WANTED)))
        }
        ttl_ms => Ok(Some(ttl_ms)),
    }
}
