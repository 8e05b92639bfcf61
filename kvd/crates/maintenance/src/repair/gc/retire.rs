//! Drives actor retirement. It needs the same agreement as removing a tombstone, so it shares the
//! tombstone collection pass.

use super::{ASK_TIMEOUT, BATCH_MAX, Candidate, Walk};
use kvd_cluster::replica::hand_over;
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::Object;
use kvd_runtime::clock;
use kvd_storage::{Store, StoreError};
use proto::v1::{Level, ReapSay};

/// Returns this node's status for the retirement with this digest. The caller has checked that it
/// holds no hint for the key.
pub(super) fn say(
    store: &Store,
    key: &Key,
    digest: Digest,
    votes: bool,
) -> Result<ReapSay, StoreError> {
    Ok(match store.read(key) {
        Ok(None) if votes => ReapSay::Clear,
        Ok(Some(copy)) if votes && copy.retirement_digest() == Some(digest.0) => ReapSay::Holds,
        Ok(_) | Err(StoreError::BadRecord) => ReapSay::Lacks,
        Err(error) => return Err(error),
    })
}

impl Walk<'_> {
    /// Advances the retirement of every candidate key that this node drives.
    pub(super) async fn retire_actors(&mut self) -> Result<(), String> {
        if !self.node.has_feature(Feature::ObjectMetadata) {
            return Ok(());
        }
        self.all_there()?;
        self.ripening.begin_walk();
        let mut retired = 0_u64;
        for keys in self.node.store.take_retirement_candidates().chunks(BATCH_MAX) {
            let mut marked = Vec::new();
            for key in keys {
                marked.extend(self.mark(key).await);
            }
            if marked.is_empty() {
                continue;
            }
            for Candidate { key, digest, .. } in self.ripe(marked).await {
                self.ripening.forget(&key);
                let copy = self.advance(&key, Some(digest)).await;
                retired += u64::from(copy.is_some_and(|copy| copy.retirement_digest().is_none()));
            }
        }
        self.ripening.end_walk();
        if retired > 0 {
            let keys = if retired == 1 { "key" } else { "keys" };
            self.node.events.add(Level::Ok, format!("retired old actors of {retired} {keys}"));
        }
        Ok(())
    }

    /// Marks a key's old actors unless they are marked already, and returns what the members must confirm.
    async fn mark(&self, key: &Key) -> Option<Candidate> {
        let homes = self.replicas_if_driver(key)?;
        self.node.intake.yield_to_requests().await;
        let mut copy = self.own_copy(key).await?;
        self.node.store.note_for_retirement(key, &copy);
        if copy.retirement_digest().is_none() && copy.mark_for_retirement() {
            copy = self.advance(key, None).await?;
        }
        Some(Candidate { key: key.clone(), digest: Digest(copy.retirement_digest()?), homes })
    }

    /// Applies a step to this node's copy and sends the result to the other replicas.
    async fn advance(&self, key: &Key, confirmed: Option<Digest>) -> Option<Object> {
        self.node.store.retire(key.clone(), confirmed).await.ok()?.ok()?;
        let copy = self.own_copy(key).await?;
        let until = clock::now() + ASK_TIMEOUT;
        if let Err(why) = hand_over(self.node, self.cluster, key, &copy, until).await {
            tracing::debug!(why, "failed to replicate a retirement step; repair will deliver it");
        }
        Some(copy)
    }

    async fn own_copy(&self, key: &Key) -> Option<Object> {
        let key = key.clone();
        self.gc.tree.read(move |store| store.read(&key)).await.ok()?
    }
}
