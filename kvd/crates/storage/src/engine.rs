//! The storage engine: the read path, group commit and the background threads.
//!
//! The writer thread dequeues all pending writes as one commit group. Each write is merged with the
//! stored record. The group is appended to the WAL with a single sync and inserted into the active
//! memtable, and then its writes are acknowledged. When the store is idle, a single write commits
//! immediately. Under load, the writer waits briefly to batch more writes, and builds one group while
//! the previous one is being synced.
//!
//! When the active memtable is large or old enough, it is frozen and the checkpoint thread flushes
//! it to the database while writes continue. WAL segments without live records are then recycled. A
//! read checks the active memtable, the frozen memtable and the database, in that order.

mod appender;
mod applier;
mod apply;
mod ballots;
mod batch;
mod bounded;
mod changes;
mod checkpoint;
mod commit_queue;
mod compaction;
mod compactor;
mod early_read;
mod freezer;
mod group;
mod hint_arcs;
mod hint_totals;
mod hints;
mod job;
mod job_queue;
mod merge;
mod merkle;
mod open;
mod paxos;
mod pending;
mod position;
mod publish;
mod recovery;
mod repair;
mod retire;
mod retirement_candidates;
mod scan;
mod sizes;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod throttle;
mod unreadable;
mod usage;
mod usage_counts;
mod value_log_gc;
mod verify;
mod writer;

pub use bounded::Bounded;
pub use changes::ChangeQueue;
pub use compaction::CompactionProgress;
pub use hint_totals::HintTotals;
pub use job::{Completion, KeyFilter, PaxosResult, PrepareResult, PreparedWrite, WriteObserver};
pub use merkle::{DigestPage, RecordState};
pub use open::OpenError;
pub use recovery::read_owner;
pub use repair::RepairStart;
pub use state::{StoreMetrics, StoreOptions};
pub use store::{CopyPriority, EncodedCopy, Store, StoreStats};
pub use unreadable::RepairTicket;
pub use usage::KeyspaceSample;
pub use verify::VerifiedPage;
