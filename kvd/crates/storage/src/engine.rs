//! The store: opens, reads, and hands writes to the writer.
//!
//! All waiting writes are taken together: read, merged, appended to the log with one sync, and put
//! into the recent layer; then each caller is answered. An idle store commits a lone write at once,
//! a busy one waits a moment for more. When the recent layer has grown enough, or is old enough, it is frozen and
//! a second thread brings it into the database while writes go on; then the parts of the log in which
//! nothing lies any more are used again. A read looks into the recent layer, the frozen one, and the database, in that order.

mod apply;
mod ballots;
mod batch;
mod checkpoint;
mod compaction;
mod compactor;
mod hint_arcs;
mod hint_totals;
mod hints;
mod job;
mod merkle;
mod open;
mod retire;
mod run_merger;
mod scan;
mod sizes;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod throttle;
mod value_log_gc;
mod writer;

pub use compaction::Compaction;
pub use hint_totals::HintTotals;
pub use job::{Answer, Decided, Made, Prepared};
pub use merkle::{Digests, Left};
pub use open::OpenError;
pub use scan::Proven;
pub use state::{Activity, StoreOptions};
pub use store::{Encoded, Facts, Store};
