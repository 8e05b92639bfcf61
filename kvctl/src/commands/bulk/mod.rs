//! Bulk data commands: `load`, `dump`, `backup` and `bench`.

pub(super) mod backup;
pub(super) mod bench;
pub(super) mod dump;
mod gaps;
pub(super) mod load;
mod sources;
mod spool;
mod tree;
