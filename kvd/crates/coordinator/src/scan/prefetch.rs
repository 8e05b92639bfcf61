//! Reads consecutive partitions concurrently, so that a scan over many small partitions does not
//! need one round trip for each.
//!
//! A prefetched read is used only if it covers its whole partition and reached its quorum.
//! Otherwise the scan reads the partition again when it gets there. Prefetching therefore changes
//! neither the keys of a page nor how failures are reported.

use super::scanner::{QuorumRead, Scanner};
use bytes::Bytes;
use futures_util::stream::{FuturesOrdered, StreamExt};
use kvd_core::id::Uid;
use kvd_core::placement::preference::ReplicaSets;
use kvd_core::quorum::prefetch::compute_response_limit;
use proto::token::Token;
use tokio::time::{Instant, timeout_at};

impl Scanner {
    /// Returns the replicas' pages at the scan position, and prefetches the following partitions
    /// until `until`. The error is the UID of a replica that reported a newer layout.
    pub(super) async fn read_with_prefetch(
        &mut self,
        replica_sets: &ReplicaSets,
        until: Instant,
    ) -> Result<QuorumRead, Uid> {
        // The fetch limit may have decreased since the prefetch, and it determines the cursor.
        let limit = self.page.fetch_limit() as usize;
        if let Some(read) = self.prefetched.pop_front()
            && read.from == self.from
            && read.pages.iter().all(|page| page.entries.len() < limit)
        {
            return Ok(read);
        }
        self.prefetched.clear();
        let (read, following) = self.read_window(replica_sets, until).await?;
        // The remainder of a partition does not show how large the partitions are.
        let is_whole = read.reaches_end() && read.from.0 == self.token_range_at(read.from.0).0;
        let bytes = following.iter().map(|it| it.bytes).sum::<usize>();
        match is_whole {
            true => self.window.record(following.len() + 1, bytes + read.bytes),
            false => self.window.record(following.len(), bytes),
        }
        self.prefetched = following.into();
        Ok(read)
    }

    /// Returns the read at the scan position and the usable reads that directly follow it. The
    /// other reads are cancelled, so that they hold no permits while the results are processed.
    async fn read_window(
        &self,
        replica_sets: &ReplicaSets,
        until: Instant,
    ) -> Result<(QuorumRead, Vec<QuorumRead>), Uid> {
        let size = self.window.size(self.page.keys.len(), self.page.remaining_capacity());
        let partitions = self.following_partitions(size - 1);
        let mut reads = FuturesOrdered::new();
        reads.push_back(self.read_replicas(self.from.clone(), replica_sets, None));
        for (first, sets) in &partitions {
            let bytes_max = Some(compute_response_limit(size, sets.r));
            reads.push_back(self.read_replicas((*first, Bytes::new()), sets, bytes_max));
        }
        let read = reads.next().await.expect("the window contains the current partition")?;
        let mut following = Vec::new();
        if read.reaches_end() {
            for _ in &partitions {
                let Ok(Some(Ok(next))) = timeout_at(until, reads.next()).await else { break };
                if !next.reaches_end() || !next.is_complete {
                    break;
                }
                following.push(next);
            }
        }
        Ok((read, following))
    }

    /// Returns the first token and the replicas of up to `count` partitions after the current one.
    fn following_partitions(&self, count: usize) -> Vec<(Token, ReplicaSets)> {
        let next = |token: &Token| {
            let (_, last) = self.token_range_at(*token);
            (last < self.end).then(|| Token(last.0 + 1))
        };
        let firsts = std::iter::successors(Some(self.from.0), next).skip(1).take(count);
        firsts.map_while(|first| Some((first, self.replica_sets_at(first)?))).collect()
    }
}
