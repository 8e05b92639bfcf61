//! Bulk data commands: `load`, `dump`, `backup` and `bench`.

pub(super) mod backup;
pub(super) mod bench;
pub(super) mod dump;
pub(super) mod gaps;
pub(super) mod load;
pub(super) mod sources;
mod spool;
mod tree;
