//! The state that a node keeps for linearizable keyspaces, apart from the stored registers.

use super::Cluster;
use super::decisions::DecisionCache;
use super::leases::Leases;
use super::proposals::ProposalQueues;
use super::script_locks::ScriptLocks;
use crate::store_errors::store_error_to_failure;
use kvd_core::id::KeyspaceId;
use kvd_net::errors::{self, Failure};
use kvd_runtime::sync::Mutex;
use kvd_storage::Store;
use proto::session::SessionPool;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The state of this node as a Paxos proposer and acceptor.
pub struct PaxosState {
    /// The requests that wait for a Paxos round on this node.
    pub proposals: ProposalQueues,
    pub(crate) decisions: DecisionCache,
    /// The sessions in which this node submits linearizable writes on behalf of clients.
    pub sessions: SessionPool,
    /// The deadlines of values with a TTL.
    pub leases: Arc<Leases>,
    /// The locks that order the Redis scripts on this proposer's keys.
    pub script_locks: ScriptLocks,
    /// The truncated keyspaces for which this process has raised the ballot floor.
    floored_keyspaces: Mutex<BTreeSet<KeyspaceId>>,
}

impl PaxosState {
    pub(super) fn new(leases: Arc<Leases>) -> Self {
        Self {
            proposals: ProposalQueues::default(),
            decisions: DecisionCache::default(),
            sessions: SessionPool::default(),
            leases,
            script_locks: ScriptLocks::default(),
            floored_keyspaces: Mutex::default(),
        }
    }

    /// Raises the ballot floor above all earlier promises before this process first serves a keyspace
    /// that was truncated or recreated. A key's revisions then keep increasing across generations, even
    /// if an earlier proposer's clock was ahead.
    pub(crate) async fn raise_floor_for_new_generation(
        &self,
        store: &Store,
        cluster: &Cluster,
        keyspace: KeyspaceId,
    ) -> Result<(), Failure> {
        let is_first = cluster.layout.keyspace_by_id(keyspace).is_none_or(|it| it.generation == 0);
        if is_first || self.floored_keyspaces.lock().contains(&keyspace) {
            return Ok(());
        }
        let raised = store.raise_ballot_floor(store.max_promised_time()).await;
        let raised = raised.map_err(|_| errors::storage_writer_exited())?;
        raised.map_err(|error| store_error_to_failure(&error))?;
        let mut floored = self.floored_keyspaces.lock();
        floored.retain(|id| cluster.layout.keyspace_by_id(*id).is_some());
        floored.insert(keyspace);
        Ok(())
    }
}
