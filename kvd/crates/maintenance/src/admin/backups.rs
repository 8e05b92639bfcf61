//! Records the time of each keyspace's last complete backup.

use crate::change::ops::collect_operation_notes;
use kvd_cluster::membership::exchange;
use kvd_cluster::node::{Cluster, Node, clock_monitor};
use kvd_core::placement::history::ReportedBackup;
use kvd_core::placement::layout::Keyspace;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use proto::v1::change::Change;
use proto::v1::{RecordBackupReply, RecordBackupRequest};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The minimum interval between updates. They need only read permission, but reach every node.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum length of a client's name in a record, in characters.
const NAME_CHARS_MAX: usize = 64;

/// Adds backup times to the layout history at a limited rate.
#[derive(Default)]
pub struct BackupRecorder {
    next_update: Mutex<Option<Instant>>,
}

impl BackupRecorder {
    /// Stores the time of a backup that the client `by` reports, and sends it to the peers. This does not
    /// require a majority.
    #[boxed]
    pub async fn record(
        &self,
        node: &Arc<Node>,
        request: RecordBackupRequest,
        by: &str,
    ) -> Result<RecordBackupReply, Failure> {
        clock_monitor::wait_until_checked(node).await;
        if !node.clock.is_verified() {
            return Err(errors::backup_time_unverified());
        }
        let (cluster, at_ms) =
            (node.cluster()?, clock::now_ms().saturating_sub(request.duration_ms));
        let (mut keyspaces, mut result) = (BTreeMap::new(), Ok(RecordBackupReply {}));
        for name in BTreeSet::from_iter(request.keyspaces) {
            match find_covered_keyspace(&cluster, &name, at_ms) {
                Ok(keyspace) => _ = keyspaces.insert(keyspace.name.clone(), keyspace.id()),
                Err(failure) => result = Err(failure),
            }
        }
        let backup =
            ReportedBackup { keyspaces, at_ms, by: by.chars().take(NAME_CHARS_MAX).collect() };
        self.wait_for_interval().await;
        exchange::update_history(node, |history| {
            Ok(Some(history.clone().with_backup(&backup, clock::now_ms())))
        })
        .await?;
        exchange::push_to_peers(node).await;
        result
    }

    async fn wait_for_interval(&self) {
        let mut next_update = self.next_update.lock().await;
        tokio::time::sleep_until(next_update.unwrap_or_else(clock::now)).await;
        *next_update = Some(clock::now() + UPDATE_INTERVAL);
    }
}

/// Returns the keyspace `name`, unless it has replaced the one that existed when the backup started.
fn find_covered_keyspace<'a>(
    cluster: &'a Cluster,
    name: &str,
    started_ms: u64,
) -> Result<&'a Keyspace, Failure> {
    let keyspace = cluster.keyspace(name)?;
    // An operation that creates a keyspace is recognized by its inverse.
    let drop = Some(Change::DropKeyspace(keyspace.name.clone()));
    let is_recreated = keyspace.generation > 0
        && collect_operation_notes(&cluster.history).iter().any(|(_, note)| {
            note.at_ms > started_ms && note.undo.iter().any(|undo| undo.change == drop)
        });
    if is_recreated { Err(errors::backup_predates_keyspace(name)) } else { Ok(keyspace) }
}
