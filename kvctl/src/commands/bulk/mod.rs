//! Bulk data commands: `load`, `dump`, `backup` and `bench`.

pub(super) mod backup;
pub(super) mod bench;
pub(super) mod dump;
pub(super) mod load;
mod spool;
mod tree;
