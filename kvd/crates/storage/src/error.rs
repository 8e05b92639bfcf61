//! The error type for store operations.

use kvd_core::version::object::WriteRejection;

/// An error returned by a store operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store has stopped, usually because of a disk failure. Writes that were in flight may or
    /// may not be durable.
    #[error("storage stopped: {0}")]
    Stopped(String),
    /// The write queue is full. The write was not applied.
    #[error("the storage write queue is full")]
    Overloaded,
    /// The record failed checksum verification. The failure has been logged and counted.
    #[error("corrupt record: checksum verification failed")]
    BadRecord,
    /// The hint storage for the target node is full. The hint was not stored.
    #[error("hint storage for the target node is full (see --hint-mib)")]
    HintsFull,
    /// The hints for all target nodes together have reached their limit. The hint was not stored.
    #[error("hint storage on this node is full (see --hint-total-mib)")]
    AllHintsFull,
    /// The store's [key filter](crate::Store::set_key_filter) rejected a key. No part of the job
    /// was applied.
    #[error("this node may not store the key under its current layout; retry the request")]
    NotHolder,
    /// A client write was rejected, for example because it exceeds a limit. The write was not
    /// applied.
    #[error(transparent)]
    Refused(#[from] WriteRejection),
}
