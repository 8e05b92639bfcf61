//! Keeps a node from serving or replicating records that may come from an old snapshot.
//!
//! The fence is raised briefly after a restart, until the neighbors have had a chance to report a
//! rollback. After a data loss, it stays raised until the node has screened its records (see
//! [`kvd_core::repair::screening`]).

use kvd_core::membership::data_loss::{Access, ScreeningId};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::call;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The time after the start of screening during which client requests wait instead of failing.
const CLIENT_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Default)]
struct State {
    access: Access,
    /// The time at which `access` last changed.
    since: Option<Instant>,
}

/// The fence around a node's records.
#[derive(Default)]
pub struct Fence {
    /// Lets the request path skip the lock around `state`.
    is_raised: AtomicBool,
    state: watch::Sender<State>,
}

impl Fence {
    /// Returns whether the node may serve and replicate its records.
    pub fn is_open(&self) -> bool {
        !self.is_raised.load(Ordering::Acquire)
    }

    /// Returns an error while the node is screening its records.
    pub fn check(&self) -> Result<(), Failure> {
        if self.is_open() || self.screening().is_none() {
            Ok(())
        } else {
            Err(errors::node_screening())
        }
    }

    /// Admits a client request, which has not read any record yet and can therefore wait.
    pub async fn admit_client(&self) -> Result<(), Failure> {
        if self.admit_call().await.is_err()
            && let Some((_, since)) = self.screening()
        {
            let opened = self.wait_until(|access| access == Access::Open);
            let _ = Box::pin(tokio::time::timeout_at(since + CLIENT_WAIT, opened)).await;
        }
        self.check()
    }

    /// Admits a call to or from a peer.
    pub(crate) async fn admit_call(&self) -> Result<(), Failure> {
        if !self.is_open() {
            Box::pin(self.wait_until(|access| access != Access::CheckingIn)).await;
        }
        self.check()
    }

    /// Waits until screening is required. Returns its ID, and the time at which it became necessary.
    pub async fn wait_for_screening(&self) -> (ScreeningId, Instant) {
        loop {
            self.wait_until(|access| matches!(access, Access::Screening(_))).await;
            if let Some(screening) = self.screening() {
                return screening;
            }
        }
    }

    fn screening(&self) -> Option<(ScreeningId, Instant)> {
        let State { access: Access::Screening(id), since } = *self.state.borrow() else {
            return None;
        };
        Some((id, since?))
    }

    async fn wait_until(&self, is_reached: fn(Access) -> bool) {
        // `self` owns the sender.
        let _ = self.state.subscribe().wait_for(|state| is_reached(state.access)).await;
    }

    pub(super) fn set_access(&self, access: Access) {
        self.state.send_if_modified(|state| {
            let is_changed = state.access != access;
            if is_changed {
                *state = State { access, since: Some(clock::now()) };
                self.is_raised.store(access != Access::Open, Ordering::Release);
            }
            is_changed
        });
    }
}

/// Returns whether a call can reveal the records of its sender.
pub(crate) fn exposes_sender(body: &call::Body) -> bool {
    use call::Body::{Decide, Hint, Merge, MergeMany, Reap, Relay, Tree};
    matches!(body, Decide(_) | Hint(_) | Merge(_) | MergeMany(_) | Reap(_) | Relay(_) | Tree(_))
}

/// Returns whether a call depends on the records of its receiver. A replicated write does not, so a
/// fenced node still counts toward write quorums.
pub(crate) fn exposes_receiver(body: &call::Body) -> bool {
    use call::Body::{
        Coordinate, CoordinateMany, Decide, Digests, Prove, Read, ReadMany, Reap, Relay, Scan, Tree,
    };
    matches!(
        body,
        Coordinate(_)
            | CoordinateMany(_)
            | Decide(_)
            | Digests(_)
            | Prove(_)
            | Read(_)
            | ReadMany(_)
            | Reap(_)
            | Relay(_)
            | Scan(_)
            | Tree(_)
    )
}
