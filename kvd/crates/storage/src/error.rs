//! Why storage did not do what it was asked.

use kvd_core::version::object::WriteRefused;

/// Why storage did not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The disk failed. Writes under way are in doubt.
    #[error("storage stopped: {0}")]
    Stopped(String),
    /// Too much waits to be written. Nothing was done.
    #[error("too many writes wait for the disk")]
    Overloaded,
    /// The record's checksum fails. It is logged and counted.
    #[error("the copy failed its checksum")]
    BadRecord,
    /// There is no room for another hint for that node. Nothing was done.
    #[error("the hints for that node take all the room they may")]
    HintsFull,
    /// A client write over a limit. Nothing was done.
    #[error(transparent)]
    Refused(#[from] WriteRefused),
}
