//! Bytes on disk: what the rest of kvd may ask of storage.
//!
//! | file | noun |
//! |---|---|
//! | `identity` | the data directory: lock, who lives in it, which life this is |
//! | `record` | the bytes of one record (pure) |
//! | `engine` | the store: reads, and the one writer that makes groups of writes durable |
//! | `wal` | the write-ahead log: one write and one sync for a group |
//! | `segments` | its segments as readers have them: large records stay there |
//! | `recent` | what is in the log and not yet in the database |
//! | `sorted` | records in the order of their keys, in memory |
//! | `stretch` | what is found of a range of records |
//! | `run` | the bytes of a sorted run of records (pure) |
//! | `shards` | the database: one redb file for each range of tokens |
//! | `reserve` | room on the disk for when there is none |
//! | `disk` | the files, as the log and the database see them |
//!
//! **Invariant: a write is answered only when it is fsynced.** **Invariant: any error of the disk
//! stops the store for good**: the write in hand may or may not be on disk, and a database handle
//! that has failed once proves nothing any more. The process says why and exits; the next start
//! is another incarnation.

pub mod disk;
mod engine;
mod error;
pub mod identity;
mod locks;
pub mod memtable;
pub mod record;
pub mod reserve;
pub mod run;
pub mod scan_chunk;
pub mod segments;
pub mod shards;
pub mod sorted_map;
pub mod wal;

pub use engine::{
    Activity, Answer, Compaction, Decided, Digests, Encoded, Facts, HintTotals, Left, Made,
    OpenError, Prepared, Proven, Store, StoreOptions,
};
pub use error::StoreError;
