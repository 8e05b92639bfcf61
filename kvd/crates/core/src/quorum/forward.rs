//! Retry policies for a write that a node forwards to a replica: how long to wait, when another
//! attempt is safe, and whether a failure must be reported with the outcome `unknown`.

use std::time::Duration;

/// The retry policy of a forwarded write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Policy {
    /// A put or delete. Attempts with the same request ID are one write, so the next replica is
    /// tried even if an earlier one may have applied it.
    Idempotent,
    /// An add or touch. It is never sent to a second replica if the first may have applied it,
    /// because a delayed attempt would count twice or undo a later touch.
    AtMostOnce,
    /// A write to a linearizable keyspace. After a failed attempt the forwarding node proposes the
    /// write itself, and the register detects the duplicate.
    Linearizable,
    /// A put in a batch. After a failed attempt it is retried as a single put, which can read the
    /// key first or use fallbacks.
    Batched,
}

/// The reason why an attempt failed.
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

    /// Records a failed attempt. Returns true if its error is the final result of the write.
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
