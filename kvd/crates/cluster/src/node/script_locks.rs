//! Advisory locks that keep Redis scripts from conflicting. A key's proposer grants its lock, either
//! exclusively to a script with several keys, or to any number of scripts with only that key.
//!
//! Safety does not depend on these locks, because scripts commit conditionally. They are therefore
//! neither persisted nor replicated, and a script runs without them if it has waited too long.

use super::Node;
use kvd_core::key::Key;
use kvd_runtime::sync::Mutex;
use kvd_runtime::weak_map::WeakMap;
use kvd_storage::record::compute_value_checksum;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use tokio::time::Instant;

/// The time after which exclusive locks are released, in case their holder has failed.
pub const LEASE_TIME: Duration = Duration::from_secs(3);

/// The script locks that this node grants.
#[derive(Default)]
pub struct ScriptLocks {
    locks: WeakMap<u64, RwLock<()>>,
    leases: Mutex<BTreeMap<u64, Vec<OwnedRwLockWriteGuard<()>>>>,
}

/// Returns the ID of a key's lock. Keys whose IDs collide merely share a lock.
pub fn compute_lock_id(key: &Key) -> u64 {
    key.keyspace().0 ^ u64::from(compute_value_checksum(key.bytes(), None))
}

/// Waits for exclusive access to `locks`, and holds them under the ID `lease`.
pub async fn acquire(node: &Arc<Node>, lease: u64, locks: Vec<u64>) {
    let (table, mut guards) = (&node.paxos.script_locks, Vec::new());
    // A fixed order prevents deadlocks.
    for id in BTreeSet::from_iter(locks) {
        guards.push(table.locks.get(id).write_owned().await);
    }
    table.leases.lock().insert(lease, guards);
    let this = Arc::clone(node);
    node.spawn(async move {
        tokio::time::sleep(LEASE_TIME).await;
        this.paxos.script_locks.release(lease);
    });
}

impl ScriptLocks {
    /// Waits for shared access to a key's lock. Returns `None` at the time `until`.
    pub async fn share(&self, key: &Key, until: Instant) -> Option<OwnedRwLockReadGuard<()>> {
        tokio::time::timeout_at(until, self.locks.get(compute_lock_id(key)).read_owned()).await.ok()
    }

    /// Releases the locks of a lease, if it still has any.
    pub fn release(&self, lease: u64) {
        self.leases.lock().remove(&lease);
    }
}
