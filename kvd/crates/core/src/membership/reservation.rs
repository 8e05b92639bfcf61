//! The lease that gives one rolling restart the right to stop some nodes.
//!
//! Each node grants the lease to one holder at a time. A holder needs the grants of all live
//! [`find_grantors`], and checks that its nodes are safe to stop only once it has them. If the nodes
//! of two holders share a partition, each holder needs a grant from the other's nodes. The later one
//! is therefore either refused, or finds those nodes down, which its safety check takes into account.
//! No majority is needed, so a cluster of one or two nodes can be restarted too.

use crate::id::Uid;
use crate::placement::history::History;
use std::collections::BTreeSet;

/// The time after its last renewal at which a grant expires, in milliseconds. It allows for several
/// failed renewals, for example while the holder connects to another node.
pub const TTL_MS: u64 = 30_000;

/// The maximum length of a reservation's ID and of its description, in bytes.
pub const TEXT_BYTES_MAX: usize = 512;

/// The holder of a lease.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reservation {
    /// The random ID that identifies the holder.
    pub id: String,
    /// The subject of the restart and its operator.
    pub description: String,
}

/// The lease that one node has granted. Times are readings of that node's monotonic clock.
#[derive(Default, Debug)]
pub struct Grant {
    holder: Option<Reservation>,
    expires_at_ms: u64,
}

impl Grant {
    /// Returns the holder, unless the lease has expired.
    pub fn holder(&self, now_ms: u64) -> Option<&Reservation> {
        self.holder.as_ref().filter(|_| now_ms < self.expires_at_ms)
    }

    /// Grants or renews the lease. Fails with the current holder if that is a different one.
    pub fn acquire(&mut self, reservation: Reservation, now_ms: u64) -> Result<(), Reservation> {
        if let Some(rival) = self.holder(now_ms).filter(|holder| holder.id != reservation.id) {
            return Err(rival.clone());
        }
        *self = Self { holder: Some(reservation), expires_at_ms: now_ms + TTL_MS };
        Ok(())
    }

    /// Ends the lease if `id` holds it, and returns whether it did.
    pub fn release(&mut self, id: &str) -> bool {
        self.holder.take_if(|holder| holder.id == id).is_some()
    }

    /// Forgets the lease if it has expired, and returns whether it did.
    pub fn expire(&mut self, now_ms: u64) -> bool {
        self.holder.take_if(|_| now_ms >= self.expires_at_ms).is_some()
    }
}

/// Returns the nodes that must grant the right to stop `stopped`: those nodes and their co-replicas.
pub fn find_grantors(history: &History, stopped: &BTreeSet<Uid>) -> BTreeSet<Uid> {
    let co_replicas = stopped.iter().flat_map(|uid| history.topology().co_replicas(*uid));
    co_replicas.chain(stopped.iter().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_has_one_holder_until_it_is_released_or_expires() {
        let [first, second] =
            ["first", "second"].map(|id| Reservation { id: id.into(), description: String::new() });
        let mut grant = Grant::default();
        assert_eq!(grant.acquire(first.clone(), 0), Ok(()));
        assert_eq!(grant.acquire(first.clone(), 10), Ok(()));
        assert!(!grant.release(&second.id) && !grant.expire(TTL_MS));
        assert_eq!(grant.acquire(second.clone(), TTL_MS), Err(first.clone()), "it was renewed");
        assert_eq!(grant.acquire(second.clone(), TTL_MS + 10), Ok(()));
        assert!(grant.release(&second.id));
        assert_eq!(grant.acquire(first, TTL_MS + 10), Ok(()));
        assert!(grant.expire(2 * TTL_MS + 10));
    }
}
