//! Retires old actors from version vectors. Retirement requires the same confirmation from all
//! holders as tombstone collection, so it runs in the same pass.

use super::{BATCH_MAX, CollectionPass, Participants, QUERY_TIMEOUT, Query, TombstoneCandidate};
use kvd_cluster::node::events::EventCode;
use kvd_cluster::replica::write_to_replicas;
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::Object;
use kvd_runtime::clock;
use kvd_storage::{Store, StoreError};
use proto::v1::{Level, ReapSay};

/// Returns this node's status for the pending actor retirement that `digest` identifies. The caller
/// must already have checked that this node holds no hint for the key.
pub(super) fn read_retirement_status(
    store: &Store,
    key: &Key,
    digest: Digest,
    is_read_eligible: bool,
) -> Result<ReapSay, StoreError> {
    Ok(match store.read(key) {
        Ok(None) if is_read_eligible => ReapSay::Clear,
        Ok(Some(copy)) if is_read_eligible && copy.retirement_digest() == Some(digest.0) => {
            ReapSay::Holds
        }
        Ok(_) | Err(StoreError::BadRecord) => ReapSay::Lacks,
        Err(error) => return Err(error),
    })
}

/// Returns the latest time of the versions that a retirement forgets, unless it is no longer pending.
pub(super) fn read_marked_time(
    store: &Store,
    key: &Key,
    digest: Digest,
) -> Result<Option<u64>, StoreError> {
    let copy = store.read(key)?.filter(|copy| copy.retirement_digest() == Some(digest.0));
    Ok(copy.map(|copy| copy.marked_until_ms()))
}

impl CollectionPass<'_> {
    /// Advances actor retirement for every candidate key for which this node coordinates garbage
    /// collection.
    pub(super) async fn retire_actors(&mut self) -> Result<(), String> {
        self.check_all_members_available()?;
        let candidates = self.node.store.take_retirement_candidates();
        self.grace_tracker.retain(&candidates);
        let mut retired = 0_u64;
        for keys in candidates.chunks(BATCH_MAX) {
            let mut marked = Vec::new();
            for key in keys {
                marked.extend(self.mark_old_actors(key).await);
            }
            if marked.is_empty() {
                continue;
            }
            let confirmed = self.confirm_candidates(marked).await;
            for TombstoneCandidate { key, digest, .. } in self.advance_horizons(confirmed).await? {
                self.grace_tracker.remove(&key);
                let copy = self.advance_retirement(&key, Some(digest)).await;
                retired += u64::from(copy.is_some_and(|copy| copy.retirement_digest().is_none()));
            }
        }
        self.node.events.count(EventCode::ActorsRetired, Level::Ok, "", retired);
        Ok(())
    }

    /// Returns the confirmed retirements that the horizons of all their replicas cover.
    async fn advance_horizons(
        &mut self,
        confirmed: Vec<TombstoneCandidate>,
    ) -> Result<Vec<TombstoneCandidate>, String> {
        let (confirmed, horizon) = self.select_forgettable(confirmed).await?;
        if horizon.is_none() {
            return Ok(confirmed); // the confirmation has advanced the estimates
        }
        let responses = self.query_holders(&confirmed, Query::Forget(horizon)).await;
        let covered = confirmed.into_iter().zip(responses).filter(|(candidate, statuses)| {
            candidate.nodes.primaries.iter().all(|uid| statuses.contains_key(uid))
        });
        Ok(covered.map(|(candidate, _)| candidate).collect())
    }

    /// Marks a key's old actors for retirement, unless they are already marked. Returns the
    /// retirement candidate that all holders must confirm.
    async fn mark_old_actors(&mut self, key: &Key) -> Option<TombstoneCandidate> {
        let primaries = self.find_primaries_if_coordinator(key)?;
        self.node.admission.yield_to_requests().await;
        let mut copy = self.read_local_copy(key).await?;
        self.node.store.add_retirement_candidate(key, &copy);
        let holders = self.find_available_holders(key)?;
        if copy.retirement_digest().is_none() && copy.mark_for_retirement() {
            copy = self.advance_retirement(key, None).await?;
        }
        Some(TombstoneCandidate {
            key: key.clone(),
            digest: Digest(copy.retirement_digest()?),
            nodes: Participants { primaries, holders },
        })
    }

    /// Applies the next actor retirement step to the local copy of a key, and replicates the
    /// result.
    async fn advance_retirement(&self, key: &Key, confirmed: Option<Digest>) -> Option<Object> {
        self.node.store.retire_actors(key.clone(), confirmed).await.ok()?.ok()?;
        let copy = self.read_local_copy(key).await?;
        let until = clock::now() + QUERY_TIMEOUT;
        if let Err(why) = write_to_replicas(self.node, self.cluster, key, &copy, until).await {
            tracing::debug!(
                why,
                "failed to replicate an actor retirement step; repair will propagate it later"
            );
        }
        Some(copy)
    }

    async fn read_local_copy(&self, key: &Key) -> Option<Object> {
        let key = key.clone();
        self.gc.tree.run_blocking_read(move |store| store.read(&key)).await.ok()?
    }
}
