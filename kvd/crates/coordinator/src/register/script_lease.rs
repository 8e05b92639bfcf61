//! Acquires the [advisory locks](script_locks) of a script or transaction with several keys.

use super::RegisterRequest;
use bytes::Bytes;
use kvd_cluster::node::Node;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::script_locks::{self, LEASE_TIME, compute_lock_id};
use kvd_cluster::proposer::QuorumRequirement;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_runtime::clock;
use proto::v1::script_call::Action;
use proto::v1::{ScriptCall, call};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// The maximum wait for the locks. It outlasts the lease of a holder that has failed.
const WAIT_MAX: Duration = LEASE_TIME.saturating_mul(2);

/// The interval at which a waiting script checks whether the proposer is still reachable.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The locks of one script, which are released on drop.
pub struct ScriptLease {
    node: Arc<Node>,
    id: u64,
    /// The peers that may have granted locks.
    grantors: Vec<Arc<Peer>>,
}

impl ScriptLease {
    /// Acquires as many of the locks for `keys` as possible. Scripts without keys share one lock.
    pub async fn acquire(node: &Arc<Node>, keyspace: &str, keys: &[Bytes]) -> Self {
        let (until, mut failed) = (clock::now() + WAIT_MAX, Vec::new());
        loop {
            let mut lease =
                Self { node: Arc::clone(node), id: clock::random_u64(), grantors: Vec::new() };
            let locks = group_by_proposer(node, keyspace, keys, &failed).unwrap_or_default();
            match timeout_at(until, lease.request_locks(locks, until)).await {
                Ok(Err(proposer)) => failed.push(proposer),
                _ => return lease,
            }
        }
    }

    /// Visits the proposers in a fixed order, which prevents deadlocks. Returns the one that failed.
    async fn request_locks(
        &mut self,
        locks: BTreeMap<Uid, Vec<u64>>,
        until: Instant,
    ) -> Result<(), Uid> {
        for (proposer, locks) in locks {
            let peer = self.node.cluster().ok().and_then(|it| it.peers.get(&proposer).cloned());
            let Some(peer) = peer else {
                script_locks::acquire(&self.node, self.id, locks).await;
                continue;
            };
            self.grantors.push(Arc::clone(&peer));
            let request =
                ScriptCall { action: Some(Action::Lock(self.id)), locks, ..Default::default() };
            let mut response = pin!(peer.call(call::Body::Script(request), 0, until));
            loop {
                match timeout(CHECK_INTERVAL, &mut response).await {
                    Ok(Ok(_)) => break,
                    Err(_) if peer.is_usable() => {}
                    _ => return Err(proposer),
                }
            }
        }
        Ok(())
    }
}

impl Drop for ScriptLease {
    fn drop(&mut self) {
        self.node.paxos.script_locks.release(self.id);
        for peer in self.grantors.drain(..) {
            let request =
                ScriptCall { action: Some(Action::Unlock(self.id)), ..Default::default() };
            self.node.spawn(async move {
                // If this fails, the lease expires.
                let _ = peer.call(call::Body::Script(request), 0, clock::now() + LEASE_TIME).await;
            });
        }
    }
}

/// Returns the lock IDs that each proposer grants, or `None` if the keyspace no longer exists.
fn group_by_proposer(
    node: &Arc<Node>,
    keyspace: &str,
    keys: &[Bytes],
    excluded: &[Uid],
) -> Option<BTreeMap<Uid, Vec<u64>>> {
    let cluster = &node.cluster().ok()?;
    let keyspace = cluster.keyspace(keyspace).ok()?;
    let placeholder = Bytes::from([&b"scripts"[..], keyspace.group_by.as_slice()].concat());
    let keys = keys.iter().chain(keys.is_empty().then_some(&placeholder));
    let (mut locks, now) = (BTreeMap::<Uid, Vec<u64>>::new(), clock::now());
    for key in keys.filter_map(|key| Key::new(keyspace.id(), key.clone()).ok()) {
        let required = QuorumRequirement::Majority;
        let request =
            RegisterRequest { node, cluster, key: &key, required, started: now, until: now };
        let proposer = request.find_remote_proposer(&request.replica_sets().ok()?, excluded);
        locks.entry(proposer.unwrap_or(node.uid)).or_default().push(compute_lock_id(&key));
    }
    Some(locks)
}
