//! The decision logic of the background repair processes that make replicas converge.
//!
//! | Module | Contents |
//! |---|---|
//! | [`merkle`] | Merkle tree hashes |
//! | [`anti_entropy`] | One anti-entropy round between two replicas |
//! | [`heal`] | Rebuilding corrupt copies |
//! | [`reap`] | Tombstone collection |

pub mod anti_entropy;
pub mod heal;
pub mod merkle;
pub mod reap;
