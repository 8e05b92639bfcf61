//! The decision logic of the background repair processes that make replicas converge.
//!
//! | Module | Contents |
//! |---|---|
//! | [`merkle`] | Merkle tree hashes |
//! | [`anti_entropy`] | One anti-entropy round between two replicas |
//! | [`heal`] | Rebuilding corrupt copies |
//! | [`reap`] | Tombstone collection |
//! | [`screening`] | Checking a restored node's records for deleted values |

pub mod anti_entropy;
pub mod heal;
pub mod merkle;
pub mod reap;
pub mod screening;
