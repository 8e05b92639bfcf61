//! Commands that read and write individual keys, key groups and sets.

pub(super) mod delete;
pub(super) mod edit;
pub(super) mod exists;
pub(super) mod gaps;
pub(super) mod get;
pub(super) mod incr;
mod keyspace;
pub(super) mod ls;
mod participants;
pub(super) mod put;
pub(super) mod resolve;
pub(super) mod scan;
pub(super) mod sets;
pub(super) mod siblings;
pub(super) mod sources;
pub(super) mod touch;
pub(super) mod watch;
pub(super) mod write;
