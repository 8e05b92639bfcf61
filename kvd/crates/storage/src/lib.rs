//! The storage engine: a write-ahead log that also serves as the value log, memtables, and a sharded
//! B-tree database with tiers of sorted runs.
//!
//! | Module | Contents |
//! |---|---|
//! | [`identity`] | The data directory: its lock, the node's identity and the boot ID |
//! | `engine` | The [`Store`]: reads, group commit, checkpoints and value-log garbage collection |
//! | [`record`] | The record format (pure) |
//! | [`wal`] | The write-ahead log |
//! | [`segments`] | Read access to the log segments that hold large records |
//! | [`memtable`] | Records that are in the log but not yet in the database |
//! | [`sorted_map`] | The in-memory map behind a memtable |
//! | [`scan_chunk`] | One bounded step of a range scan |
//! | [`run`] | The format of a sorted run and the merge policy (pure) |
//! | [`shards`] | The database: one redb file for each token range |
//! | `page` | The format of redb's pages (pure) |
//! | `bit_flip` | The correction of a single flipped bit (pure) |
//! | [`damage`] | The durable record of damage to the store |
//! | [`reserve`] | Disk space reserved for when the disk is full |
//! | [`deadline_file`] | A temporary file of lease deadlines, which is separate from the store |
//! | [`spool_file`] | A temporary append-only file, which is separate from the store |
//! | [`activity`] | The latency and the age of disk operations, and concurrent reads |
//! | [`disk`] | The file interface, which tests replace with a simulated disk |
//!
//! Three invariants hold throughout:
//!
//! - A write is acknowledged only after it has been synced.
//! - Every page, block and record is verified before it is used. Damage that cannot be attributed to
//!   one key stops the store, and the next start rebuilds the affected shard.
//! - An I/O error in a log write or a database operation stops the store permanently. The write in
//!   progress may or may not be on disk, and a database handle cannot be trusted after a failure.
//!   The process logs the error and exits, and its next start begins a new incarnation. A limited
//!   number of unreadable values in the log are treated as corrupt instead.

pub mod activity;
mod bit_flip;
pub mod damage;
pub mod deadline_file;
pub mod disk;
mod engine;
mod error;
pub mod identity;
pub mod legacy;
pub mod memtable;
#[cfg(test)]
mod mutation;
pub mod observed;
mod page;
pub mod record;
pub mod reserve;
pub mod run;
pub mod scan_chunk;
pub mod segments;
pub mod shards;
pub mod sorted_map;
pub mod spool_file;
pub mod wal;

pub use engine::{
    Bounded, ChangeQueue, CompactionProgress, Completion, CopyPriority, DigestPage, EncodedCopy,
    HintTotals, KeyFilter, KeyspaceSample, OpenError, PaxosResult, PrepareResult, PreparedWrite,
    RecordState, RepairStart, RepairTicket, Store, StoreMetrics, StoreOptions, StoreStats,
    VerifiedPage, WriteObserver, read_owner,
};
pub use error::StoreError;
