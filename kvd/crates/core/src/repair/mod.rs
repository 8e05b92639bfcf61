//! Decisions of the background processes that make replicas converge.
//!
//! | Module | Contents |
//! |---|---|
//! | [`merkle`] | Merkle tree hashes |
//! | [`anti_entropy`] | One anti-entropy round between two replicas |
//! | [`heal`] | When a corrupt copy has been rebuilt |
//! | [`reap`] | When a tombstone can be removed |

pub mod anti_entropy;
pub mod heal;
pub mod merkle;
pub mod reap;
