//! Retry policies for writes that a node forwards to a replica. A policy determines the timeout of
//! each attempt, whether a retry is safe, and whether a failure must be reported with the outcome
//! `unknown`.

use crate::version::object::Rank;
use std::time::Duration;

/// The number of attempts with an unknown outcome after which a write fails.
const IN_DOUBT_MAX: u8 = u8::MAX;

/// The maximum age at which a forwarded blind delete is applied. Its sender must outwait a lost
/// attempt, so this also bounds the delay that a failed connection adds to the delete. An older
/// delete is rejected, because it could remove later writes.
const BLIND_DELETE_AGE_MAX: Duration = Duration::from_secs(1);

/// Returns how long after it was sent a forwarded write with the given timeout may still be applied.
///
/// A blind delete has no context, and removes whichever versions the coordinator finds. If it were
/// applied after the client had received a response, it could remove the client's next write.
pub fn attempt_lifetime(timeout: Duration, is_blind_delete: bool) -> Duration {
    if is_blind_delete { timeout.min(BLIND_DELETE_AGE_MAX) } else { timeout }
}

/// Returns the lowest rank that exceeds those of all attempts to forward a write, including an
/// attempt in a batch.
pub fn rank_above_attempts(first: Rank) -> Rank {
    Rank(first.0.saturating_add(u64::from(IN_DOUBT_MAX) + 1))
}

/// The retry policy of a forwarded write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForwardPolicy {
    /// The policy for puts and deletes. Attempts with the same request ID are deduplicated, so the
    /// write is retried on the next replica even if an earlier replica may have applied it.
    Idempotent,
    /// The policy for counter increments and touches (TTL updates). The write is not retried on
    /// another replica if an earlier replica may have applied it, because a duplicate could
    /// increment the counter twice or undo a later TTL update.
    AtMostOnce,
    /// The policy for writes to a linearizable keyspace. After a failed attempt, the forwarding
    /// node tries another proposer and relies on the key's consensus register to detect
    /// duplicates.
    Linearizable,
    /// The policy for puts in a batch. After a failed attempt, the put is retried outside the
    /// batch, where it can read the key first or use fallback nodes.
    Batched,
}

/// The reason that an attempt to forward a write failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForwardFailure {
    /// The RPC was not sent, or no valid response arrived.
    NoResponse,
    /// The replica cannot coordinate the write now, for example because it is draining.
    Unavailable,
    /// The replica is overloaded, which a fallback must not conceal.
    Busy,
    /// The replica has another layout or received the write too late, which a fallback must not conceal
    /// either.
    Stale,
    /// The replica could not reach a quorum.
    QuorumUnmet,
    /// The request is invalid or its condition failed.
    Invalid,
    /// The replica returned any other error.
    Other,
}

/// The retry state of a forwarded write.
#[derive(Clone, Copy, Debug)]
pub struct ForwardAttempts {
    policy: ForwardPolicy,
    /// The number of abandoned attempts that may still be applied.
    in_doubt: u8,
    is_any_busy: bool,
}

impl ForwardAttempts {
    /// Creates the retry state for a write that has not been attempted yet.
    pub fn new(policy: ForwardPolicy) -> Self {
        Self { policy, in_doubt: 0, is_any_busy: false }
    }

    /// Returns the timeout of the next attempt, or `None` if another attempt is not safe.
    pub fn next_timeout(self, remaining: Duration) -> Option<Duration> {
        self.may_retry().then(|| match self.policy {
            ForwardPolicy::AtMostOnce => remaining * 7 / 8,
            // A replica that hangs must leave time for another attempt.
            _ => remaining / 2,
        })
    }

    /// Records a failed attempt. Returns `true` if the error is final and the write must not be
    /// retried.
    pub fn record_failure(&mut self, cause: ForwardFailure, may_be_applied: bool) -> bool {
        let is_final = match (self.policy, cause) {
            (ForwardPolicy::Batched, _) => false,
            (_, ForwardFailure::Invalid) => true,
            // A second proposer would only preempt the rounds of a busy one.
            (ForwardPolicy::Linearizable, ForwardFailure::Busy) => true,
            (ForwardPolicy::Linearizable, ForwardFailure::Stale | ForwardFailure::Other) => {
                may_be_applied
            }
            (_, ForwardFailure::Other) => true,
            // A replica that is cut off from its quorum says nothing about the other replicas.
            _ => false,
        };
        self.is_any_busy |= matches!(cause, ForwardFailure::Busy | ForwardFailure::Stale);
        // A final error already reports the outcome of its own attempt.
        self.in_doubt = self.in_doubt.saturating_add(u8::from(may_be_applied && !is_final));
        is_final
    }

    /// Returns whether another attempt is safe.
    pub fn may_retry(self) -> bool {
        self.in_doubt < if self.policy == ForwardPolicy::AtMostOnce { 1 } else { IN_DOUBT_MAX }
    }

    /// Returns the last-write-wins rank of the next attempt, given that of the first. An abandoned
    /// attempt must not replace the acknowledged one, which a touch may have changed since.
    pub fn next_rank(self, first: Rank) -> Rank {
        Rank(first.0.saturating_add(self.in_doubt.into()))
    }

    /// Returns whether a fallback may coordinate a sloppy write that every replica has failed, even if
    /// some of them are reachable.
    pub fn may_bypass_replicas(self) -> bool {
        !self.is_any_busy
    }

    /// Returns whether the sender must wait for a lost attempt of a blind delete to expire before it
    /// retries. A consensus register detects such attempts itself.
    pub fn outwaits_blind_deletes(self) -> bool {
        self.policy != ForwardPolicy::Linearizable
    }

    /// Returns whether the key records a failed condition, so that it also holds for abandoned attempts.
    pub fn records_rejections(self) -> bool {
        self.policy == ForwardPolicy::Linearizable
    }

    /// Returns whether an abandoned attempt may still be applied. If so, any later failure of the
    /// write has the outcome `unknown`.
    pub fn is_in_doubt(self) -> bool {
        self.in_doubt > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ForwardFailure::{Busy, Invalid, NoResponse, Other, QuorumUnmet, Stale, Unavailable};
    use ForwardPolicy::{AtMostOnce, Batched, Idempotent, Linearizable};

    const CAUSES: [ForwardFailure; 7] =
        [NoResponse, Unavailable, Busy, Stale, QuorumUnmet, Invalid, Other];
    const REMAINING: Duration = Duration::from_secs(8);

    #[test]
    fn final_errors_depend_on_policy() {
        let finals = |policy, may_be_applied| {
            let is_final = |cause: &ForwardFailure| {
                ForwardAttempts::new(policy).record_failure(*cause, may_be_applied)
            };
            CAUSES.into_iter().filter(is_final).collect::<Vec<_>>()
        };
        for may_be_applied in [false, true] {
            assert_eq!(finals(Idempotent, may_be_applied), [Invalid, Other]);
            assert_eq!(finals(AtMostOnce, may_be_applied), [Invalid, Other]);
        }
        assert_eq!(finals(Linearizable, false), [Busy, Invalid]);
        assert_eq!(finals(Linearizable, true), [Busy, Stale, Invalid, Other]);
        assert_eq!(finals(Batched, false), []);
        assert_eq!(finals(Batched, true), []);
    }

    #[test]
    fn possibly_applied_increment_is_not_forwarded_again() {
        for cause in [NoResponse, Unavailable] {
            let (mut add, mut put) =
                (ForwardAttempts::new(AtMostOnce), ForwardAttempts::new(Idempotent));
            add.record_failure(cause, false);
            assert_eq!(add.next_timeout(REMAINING), Some(Duration::from_secs(7)));
            add.record_failure(cause, true);
            assert_eq!(add.next_timeout(REMAINING), None);
            put.record_failure(cause, true);
            assert_eq!(put.next_timeout(REMAINING), Some(Duration::from_secs(4)));
        }
    }

    #[test]
    fn abandoned_attempt_stays_in_doubt_after_later_failures() {
        for policy in [Idempotent, AtMostOnce, Linearizable, Batched] {
            for cause in CAUSES {
                let mut attempts = ForwardAttempts::new(policy);
                attempts.record_failure(cause, false);
                assert!(!attempts.is_in_doubt());
                attempts.record_failure(NoResponse, true);
                attempts.record_failure(cause, false);
                assert!(attempts.is_in_doubt());
            }
        }
    }
}
