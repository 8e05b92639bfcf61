//! Expiry times and TTLs of the values imported by `kvctl load`.

/// Maximum difference, in milliseconds, between two expiry times that are considered equal. A
/// tolerance is needed because a put carries a TTL rather than a timestamp, so any delay in
/// delivering the put makes the stored expiry time later than intended.
pub(super) const TOLERANCE_MS: u64 = 2_000;

/// The expiry of a value, as specified in the load input. Values of the same variant are ordered
/// from earliest to latest expiry.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Expiry {
    /// The value expires at this time, in Unix milliseconds.
    At(u64),
    /// The value expires this many milliseconds after it is written.
    After(u64),
    /// The source specifies no expiry, so the keyspace's default TTL applies.
    Default,
    Never,
}

impl Expiry {
    /// Creates an expiry from a Unix timestamp in milliseconds. A timestamp of 0 means that the
    /// value never expires.
    pub(crate) fn from_timestamp(at_ms: u64) -> Self {
        if at_ms == 0 { Self::Never } else { Self::At(at_ms) }
    }

    /// Creates an expiry from a TTL in milliseconds. A TTL of 0 means that the value never expires.
    pub(super) fn from_ttl(ttl_ms: u64) -> Self {
        if ttl_ms == 0 { Self::Never } else { Self::After(ttl_ms) }
    }

    pub(super) fn has_passed(self, now_ms: u64) -> bool {
        matches!(self, Self::At(at_ms) if at_ms <= now_ms)
    }

    /// Returns the `ttl_ms` field for a put sent at `now_ms`.
    pub(super) fn ttl_ms(self, now_ms: u64) -> Option<u64> {
        match self {
            // A TTL of 0 would make a value that has just expired permanent.
            Self::At(at_ms) => Some(at_ms.saturating_sub(now_ms).max(1)),
            Self::After(ttl_ms) => Some(ttl_ms),
            Self::Default => None,
            Self::Never => Some(0),
        }
    }

    /// Returns whether this expiry is equivalent to the expiry of a stored value. A relative TTL
    /// never matches, because each write would produce a new expiry time.
    pub(super) fn matches(self, stored: Self) -> bool {
        match (self, stored) {
            (Self::At(at_ms), Self::At(stored_ms)) => at_ms.abs_diff(stored_ms) <= TOLERANCE_MS,
            (Self::Never, Self::Never) => true,
            _ => false,
        }
    }

    /// Returns whether a value written at `now_ms` with this expiry would expire later than a value
    /// with the `stored` expiry.
    pub(super) fn outlives(self, stored: Self, now_ms: u64) -> bool {
        let end = |expiry: Self| match expiry {
            Self::At(at_ms) => at_ms,
            Self::After(ttl_ms) => now_ms.saturating_add(ttl_ms),
            Self::Default | Self::Never => u64::MAX,
        };
        !self.matches(stored) && end(self) > end(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_expires_while_queued_does_not_become_permanent() {
        assert_eq!(Expiry::At(5_000).ttl_ms(1_000), Some(4_000));
        assert_eq!(Expiry::At(5_000).ttl_ms(5_000), Some(1));
        assert_eq!(Expiry::At(5_000).ttl_ms(9_000), Some(1));
    }
}
