//! Records the time of each keyspace's last complete backup.

use kvd_cluster::membership::exchange;
use kvd_cluster::node::Node;
use kvd_core::membership::feature::Feature;
use kvd_net::errors::Failure;
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use proto::v1::{RecordBackupReply, RecordBackupRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The minimum interval between updates. They need only read permission, but reach every node.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// Adds backup times to the layout history at a limited rate.
#[derive(Default)]
pub struct BackupRecorder {
    next_update: Mutex<Option<Instant>>,
}

impl BackupRecorder {
    /// Stores the time of a backup, and sends it to the peers. This does not require a majority.
    #[boxed]
    pub async fn record(
        &self,
        node: &Arc<Node>,
        request: RecordBackupRequest,
    ) -> Result<RecordBackupReply, Failure> {
        node.require_feature(Feature::BackupRecords)?;
        let cluster = node.cluster()?;
        let names = request.keyspaces.iter().map(|name| Ok(cluster.keyspace(name)?.name.clone()));
        let names = names.collect::<Result<Vec<_>, Failure>>()?;
        let at_ms = clock::now_ms().saturating_sub(request.duration_ms);
        self.wait_for_interval().await;
        let this = Arc::clone(node);
        let update = async move {
            exchange::update_history(&this, |history| {
                Ok(Some(history.clone().with_backup(&names, at_ms)))
            })
            .await?;
            exchange::push_to_peers(&this).await;
            Ok(RecordBackupReply {})
        };
        node.run(update).await.unwrap_or_else(|_| Err(kvd_net::errors::interrupted_by_shutdown()))
    }

    async fn wait_for_interval(&self) {
        let mut next_update = self.next_update.lock().await;
        tokio::time::sleep_until(next_update.unwrap_or_else(clock::now)).await;
        *next_update = Some(clock::now() + UPDATE_INTERVAL);
    }
}
