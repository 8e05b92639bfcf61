//! Converts storage errors into the errors that clients and peers receive.

use kvd_net::errors::{self, Failure};
use kvd_storage::StoreError;

/// The client-facing error for a failure of this node's store.
pub fn store_failure(error: &StoreError) -> Failure {
    match error {
        StoreError::Overloaded => errors::overloaded("too many writes wait for the disk"),
        StoreError::HintsFull => {
            errors::overloaded("the hints for that node take all the room they may")
        }
        StoreError::Refused(refused) => errors::write_refused(refused),
        StoreError::BadRecord => errors::checksum_failed(),
        StoreError::Stopped(why) => errors::storage_stopped(why),
    }
}
