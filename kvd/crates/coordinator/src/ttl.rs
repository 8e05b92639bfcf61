//! The TTL of a write, within the limits of its keyspace.

use kvd_core::placement::layout::Keyspace;
use kvd_net::errors::{self, Failure};
use proto::ttl;

/// The TTL of a write that requests this one, or that leaves it to the keyspace. `None` means no expiry.
pub(super) fn ttl_ms(keyspace: &Keyspace, asked: Option<u64>) -> Result<Option<u64>, Failure> {
    match keyspace.ttl_of(asked).ok_or_else(|| errors::ttl_too_long(keyspace))? {
        0 => Ok(None),
        ttl_ms if ttl_ms > ttl::TTL_MS_MAX => {
            Err(errors::argument("the ttl is not allowed", format!("it has to be {}", ttl::WANTED)))
        }
        ttl_ms => Ok(Some(ttl_ms)),
    }
}
