//! Retry policies for a write that a node forwards to a replica: how long to wait, when another
//! attempt is safe, and whether a failure must be reported with the outcome `unknown`.

use std::time::Duration;

/// The retry policy of a forwarded write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Policy {
    /// The policy for puts and deletes. Attempts with the same request ID are deduplicated, so the
    /// write is retried on the next replica even if an earlier replica may have applied it.
    Idempotent,
    /// The policy for increments and touches. The write is not retried on another replica if an
    /// earlier replica may have applied it, because a duplicate would increment twice or undo a
    /// later touch.
    AtMostOnce,
    /// The policy for writes to a linearizable keyspace. After a failed attempt, the forwarding
    /// node proposes the write itself and relies on the register to detect duplicates.
    Linearizable,
    /// The policy for puts in a batch. After a failed attempt, the put is retried individually,
    /// which allows it to read the key first or to use fallbacks.
    Batched,
}

/// The reason that an attempt to forward a write failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// The call was not sent, or no valid response arrived.
    NoResponse,
    /// The replica cannot coordinate the write now, for example because it is draining.
    Unavailable,
    /// The replica could not reach a quorum.
    QuorumUnmet,
    /// The request is invalid or its condition failed.
    Invalid,
    /// The replica returned any other error.
    Other,
}

/// The state of one forwarded write across its attempts.
#[derive(Clone, Copy, Debug)]
pub struct Attempts {
    policy: Policy,
    is_in_doubt: bool,
}

impl Attempts {
    /// Creates the state before the first attempt.
    pub fn new(policy: Policy) -> Self {
        Self { policy, is_in_doubt: false }
    }

    /// Returns the timeout of the next attempt, or `None` if another attempt is not safe.
    pub fn next_timeout(self, remaining: Duration) -> Option<Duration> {
        match self.policy {
            Policy::AtMostOnce => (!self.is_in_doubt).then(|| remaining * 7 / 8),
            // A replica that hangs must leave time for another attempt.
            _ => Some(remaining / 2),
        }
    }

    /// Records a failed attempt. Returns `true` if the attempt's error is final, so that the write
    /// must not be retried.
    pub fn fail(&mut self, cause: Cause, may_be_applied: bool) -> bool {
        let is_final = match (self.policy, cause) {
            (_, Cause::NoResponse) => false,
            (Policy::Idempotent | Policy::AtMostOnce, _) => cause != Cause::Unavailable,
            (Policy::Linearizable, _) => may_be_applied || cause == Cause::Invalid,
            (Policy::Batched, _) => may_be_applied && cause == Cause::QuorumUnmet,
        };
        // A final error already reports the outcome of its own attempt.
        self.is_in_doubt |= may_be_applied && !is_final;
        is_final
    }

    /// Returns whether an abandoned attempt may still be applied. If so, any later failure of the
    /// write has the outcome `unknown`.
    pub fn is_in_doubt(self) -> bool {
        self.is_in_doubt
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Cause::{Invalid, NoResponse, Other, QuorumUnmet, Unavailable};
    use Policy::{AtMostOnce, Batched, Idempotent, Linearizable};

    const CAUSES: [Cause; 5] = [NoResponse, Unavailable, QuorumUnmet, Invalid, Other];
    const REMAINING: Duration = Duration::from_secs(8);

    #[test]
    fn each_policy_has_its_own_final_errors() {
        let finals = |policy, may_be_applied| {
            let is_final = |cause: &Cause| Attempts::new(policy).fail(*cause, may_be_applied);
            CAUSES.into_iter().filter(is_final).collect::<Vec<_>>()
        };
        for may_be_applied in [false, true] {
            assert_eq!(finals(Idempotent, may_be_applied), [QuorumUnmet, Invalid, Other]);
            assert_eq!(finals(AtMostOnce, may_be_applied), [QuorumUnmet, Invalid, Other]);
        }
        assert_eq!(finals(Linearizable, false), [Invalid]);
        assert_eq!(finals(Linearizable, true), [Unavailable, QuorumUnmet, Invalid, Other]);
        assert_eq!(finals(Batched, false), []);
        assert_eq!(finals(Batched, true), [QuorumUnmet]);
    }

    #[test]
    fn an_add_that_may_have_been_applied_is_never_forwarded_again() {
        for cause in [NoResponse, Unavailable] {
            let (mut add, mut put) = (Attempts::new(AtMostOnce), Attempts::new(Idempotent));
            add.fail(cause, false);
            assert_eq!(add.next_timeout(REMAINING), Some(Duration::from_secs(7)));
            add.fail(cause, true);
            assert_eq!(add.next_timeout(REMAINING), None);
            put.fail(cause, true);
            assert_eq!(put.next_timeout(REMAINING), Some(Duration::from_secs(4)));
        }
    }

    #[test]
    fn abandoned_attempt_stays_in_doubt_after_later_failures() {
        for policy in [Idempotent, AtMostOnce, Linearizable, Batched] {
            for cause in CAUSES {
                let mut attempts = Attempts::new(policy);
                attempts.fail(cause, false);
                assert!(!attempts.is_in_doubt());
                attempts.fail(NoResponse, true);
                attempts.fail(cause, false);
                assert!(attempts.is_in_doubt());
            }
        }
    }
}
