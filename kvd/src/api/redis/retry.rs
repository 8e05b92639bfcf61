//! Retries the requests that a truncation or another layout change has interrupted. kvd's own
//! clients do this themselves, but Redis clients pass every error to the application.

use super::failures::is_transient;
use kvd_cluster::node::Node;
use kvd_net::errors::Failure;
use kvd_redis::Database;
use kvd_runtime::backoff;
use proto::v1::{ErrorCode, ErrorDetail, Outcome};

const ATTEMPTS_MAX: u32 = 8;

/// The retry state of one request.
pub(super) struct Retry<'a> {
    node: &'a Node,
    database: &'a Database,
    /// The generation of the keyspace before the last attempt.
    generation: u32,
    is_write: bool,
}

impl<'a> Retry<'a> {
    pub(super) fn read(node: &'a Node, database: &'a Database) -> Self {
        Self { node, database, generation: database.generation, is_write: false }
    }

    pub(super) fn write(node: &'a Node, database: &'a Database) -> Self {
        Self { is_write: true, ..Self::read(node, database) }
    }

    pub(super) async fn run<T, F: Future<Output = Result<T, Failure>>>(
        mut self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let (mut attempts, mut in_doubt) = (1, None);
        loop {
            match attempt().await {
                Err(failure) if attempts < ATTEMPTS_MAX && self.applies_to(&failure) => {
                    in_doubt =
                        in_doubt.or(Some(failure).filter(|it| it.outcome() == Outcome::Unknown));
                }
                Err(failure) if is_transient(&failure) => {
                    return Err(in_doubt.unwrap_or(failure));
                }
                result => return result,
            }
            tokio::time::sleep(backoff::STALE_LAYOUT * attempts).await;
            (attempts, self.generation) = (attempts + 1, self.current_generation());
        }
    }

    /// Returns whether a layout change caused the failure, and the request can safely be repeated.
    pub(super) fn applies_to(&self, failure: &ErrorDetail) -> bool {
        let was_truncated = self.current_generation() != self.generation;
        // A last-write-wins write is idempotent, even if the attempt already used the new generation.
        let is_safe = !self.is_write
            || failure.outcome() == Outcome::NotApplied
            || (was_truncated && !self.database.is_linearizable);
        let is_stale = matches!(failure.code(), ErrorCode::LayoutStale | ErrorCode::ReplicaClosed);
        let is_interrupted = is_stale || (was_truncated && is_transient(failure));
        failure.is_discarded || (is_safe && is_interrupted)
    }

    fn current_generation(&self) -> u32 {
        let generation =
            self.node.cluster().and_then(|it| Ok(it.keyspace(&self.database.keyspace)?.generation));
        generation.unwrap_or(self.generation)
    }
}
