//! Converts storage errors into the errors that clients and peers receive.

use kvd_net::errors::{self, Failure};
use kvd_storage::StoreError;

/// Converts an error from this node's store into a client-facing error.
pub fn store_error_to_failure(error: &StoreError) -> Failure {
    match error {
        StoreError::Overloaded => {
            errors::node_overloaded("too many writes are queued for the disk")
        }
        StoreError::HintsFull => {
            errors::node_overloaded("hint storage for the target node is full (see --hint-mib)")
        }
        StoreError::AllHintsFull => {
            errors::node_overloaded("hint storage on this node is full (see --hint-total-mib)")
        }
        StoreError::NotHolder => errors::layout_stale(),
        StoreError::Refused(rejection) => errors::write_rejected(rejection),
        StoreError::BadRecord => errors::checksum_failed(),
        StoreError::Stopped(reason) => errors::storage_stopped(reason),
    }
}
