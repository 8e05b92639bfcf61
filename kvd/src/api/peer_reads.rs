//! Handles read requests from a peer. A cached read is cheaper than a task, so the link's own task
//! handles a few reads itself, and shares a larger number with other cores.

use kvd_cluster::link::inbound::{InboundConnection, record_peer_call};
use kvd_cluster::node::Cluster;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::replica::{corrupt, handlers};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::failures::{self, catch_panic};
use kvd_net::listener::slow::{PeerCallKind, PeerCallSummary};
use kvd_net::listener::trace::Trace;
use kvd_runtime::{clock, panics};
use proto::v1::{ReadCall, answer};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum number of reads that justifies a separate task.
const SHARED_READS_MIN: usize = 8;

/// The maximum number of reads in one task.
const SHARED_READS_MAX: usize = 64;

/// A peer's call to read one key.
pub(super) struct PeerRead {
    pub(super) id: u64,
    pub(super) deadline_ms: u32,
    pub(super) request: ReadCall,
    pub(super) received_at: Instant,
}

/// Handles the reads of one message.
pub(super) async fn handle_all(
    link: &InboundConnection,
    cluster: &Cluster,
    mut reads: Vec<PeerRead>,
) {
    while reads.len() >= SHARED_READS_MIN
        && let Some(permit) = link.try_reserve_helper()
        && let Ok(cluster) = link.node.cluster()
    {
        let (shared, helper) =
            (reads.split_off(reads.len().saturating_sub(SHARED_READS_MAX)), link.clone());
        link.node.spawn(async move {
            for read in shared {
                read.handle(&helper, &cluster).await;
            }
            drop(permit);
        });
    }

    for read in reads {
        read.handle(link, cluster).await;
    }
}

impl PeerRead {
    /// Responds to the call, or starts a task if the read has to wait.
    pub(super) async fn handle(self, link: &InboundConnection, cluster: &Cluster) {
        match self.try_inline(link, cluster) {
            Some(outcome) => link.respond(self.id, outcome).await,
            // Boxing keeps the large future out of the one that is used for every read.
            None => Box::pin(self.spawn(link)).await,
        }
    }

    /// Returns `None` if the read must take the slow path, for example because the record is corrupt.
    fn try_inline(
        &self,
        link: &InboundConnection,
        cluster: &Cluster,
    ) -> Option<Result<answer::Body, Failure>> {
        let node = &link.node;
        if node.store.disk_activity().has_slow_reads() {
            return None; // a disk read would delay all other calls on this link
        }

        let began = clock::now();
        let outcome = panics::contain_sync(|| {
            panics::inject_test_panic("replica", &self.request.key);
            handlers::read_fast_path(node, cluster, &self.request)
        });
        let outcome = outcome.unwrap_or_else(|_| {
            Some(Err(errors::into_read_failure(failures::handler_panicked())))
        })?;

        if !link.is_bulk && (node.admission.slow.is_slow(self.received_at) || Trace::is_exported())
        {
            let failed = outcome.as_ref().map(drop).map_err(|failure| failure.code());
            record_peer_call(node, link.from, &self.describe(), began, Some(failed));
        }
        Some(outcome)
    }

    async fn spawn(self, link: &InboundConnection) {
        let summary = (!link.is_bulk).then(|| self.describe());
        let (node, from, request) = (Arc::clone(&link.node), link.from, self.request);
        let timeout = Duration::from_millis(self.deadline_ms.into());
        let lane = if link.is_bulk { Lane::Bulk } else { Lane::Requests };
        let until = corrupt::compute_repair_deadline(clock::now() + timeout);

        let work = async move { handlers::read_slow_path(&node, from, request, lane, until).await };
        link.spawn_call(self.id, timeout, summary, catch_panic(work)).await;
    }

    fn describe(&self) -> PeerCallSummary {
        PeerCallSummary {
            kind: PeerCallKind::Read,
            keyspace: self.request.keyspace,
            key: self.request.key.clone(),
            keys: 1,
            since: self.received_at,
        }
    }
}
