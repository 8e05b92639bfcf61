//! The connection slots that are used when a connection limit has been reached. They serve only
//! probes, metrics, admin calls and peers, so that clients cannot lock those out.

use super::session::Session;
use crate::errors::{self, Failure};
use kvd_runtime::sync::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of overflow slots. If more than half are in use, each new connection closes the oldest
/// idle one. Clients that connect and send nothing would otherwise fill them all.
const OVERFLOW_CONNECTIONS_MAX: usize = 128;

/// The paths, and the prefixes of the gRPC paths, that an overflow connection may request.
const PATHS: [&str; 3] = ["/healthz", "/readyz", "/metrics"];
const SERVICES: [&str; 4] =
    ["/kvd.v1.Admin/", "/kvd.v1.Usage/", "/kvd.v1.Replica/", "/grpc.health."];

pub(super) struct OverflowSlots {
    permits: Arc<Semaphore>,
    /// Oldest first.
    sessions: Mutex<VecDeque<Weak<Session>>>,
}

impl OverflowSlots {
    pub(super) fn new() -> Self {
        let permits = Arc::new(Semaphore::new(OVERFLOW_CONNECTIONS_MAX));
        Self { permits, sessions: Mutex::default() }
    }

    /// Reserves a slot for a connection to the main port.
    pub(super) fn reserve(&self) -> Option<OwnedSemaphorePermit> {
        if self.is_crowded() {
            let mut sessions = self.sessions.lock();
            let is_idle =
                |session: &Weak<Session>| session.upgrade().is_some_and(|it| it.is_evictable());
            let oldest = sessions.iter().position(is_idle).and_then(|index| sessions.remove(index));
            if let Some(session) = oldest.and_then(|session| session.upgrade()) {
                session.close("the connection limit has been reached");
            }
        }
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Reserves a slot in which to send an error to a Redis client.
    pub(super) fn reserve_for_error(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok().filter(|_| !self.is_crowded())
    }

    /// Restricts a session that has a slot, and makes it eligible for eviction.
    pub(super) fn track(&self, session: &Arc<Session>) {
        session.mark_as_overflow();
        let mut sessions = self.sessions.lock();
        sessions.retain(|session| session.strong_count() > 0);
        sessions.push_back(Arc::downgrade(session));
    }

    fn is_crowded(&self) -> bool {
        self.permits.available_permits() < OVERFLOW_CONNECTIONS_MAX / 2
    }
}

/// Checks that `session` may request `path`.
pub(super) fn check_request(session: &Session, path: &str) -> Result<(), Failure> {
    let is_essential = || PATHS.contains(&path) || SERVICES.iter().any(|it| path.starts_with(it));
    if session.is_overflow() && !is_essential() {
        return Err(errors::node_overloaded("the node has reached a connection limit"));
    }
    Ok(())
}
