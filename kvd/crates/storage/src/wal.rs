//! The write-ahead log, which makes a commit group durable with one write and one sync.
//!
//! The log is a sequence of segments. These are fixed-length files that are zero-filled when created
//! and later recycled, so a sync never has to update a file's length or block map. Each group starts
//! at a block boundary, so a torn write cannot damage an earlier, acknowledged group.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `format` | Encoding of segment headers, commit groups and entries |
//! | `writer` | Opening the log, appending and segment rotation |
//! | `replay` | Recovery and corruption detection |
//! | `spares` | The pool of reusable segment files |

mod format;
mod replay;
mod spares;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use format::segment_file_name;
pub use format::{
    CommitGroup, Entry, Namespace, SEGMENT_BYTES, encoded_entry_size, is_segment_file,
    list_segments, segment_of_position,
};
pub use replay::{Corruption, LogState, ReplayReport, ReplayedLog, read_entries, replay};
pub use spares::{SparePool, remove_spares};
pub use writer::Log;
