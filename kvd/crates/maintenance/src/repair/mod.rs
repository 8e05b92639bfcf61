//! Background processes that make replicas converge, even for keys that are never read.
//!
//! | Module | Contents |
//! |---|---|
//! | `hints` | Hinted handoff |
//! | `scheduler` | Schedules anti-entropy rounds |
//! | `anti_entropy` | One anti-entropy round with a peer |
//! | `copy` | Copies pages of records from a peer |
//! | `merkle_tree` | This node's Merkle hashes and digests |
//! | `scrub` | Verifies every record and repairs corrupt ones |
//! | `gc` | Removes tombstones that every replica holds |
//! | `horizon` | Records how recently tombstones were collected |
//! | `screening` | Quarantines the deleted values on a restored node |
//! | `ttl_purge` | Removes expired records in keyspaces with a maximum TTL |
//! | `lease_expiry` | Deletes expired values in linearizable keyspaces |
//! | `lost_keys` | Finds and lists the keys that are lost on every replica |
//! | `partitions` | Replica lag by partition |

pub mod anti_entropy;
pub(crate) mod copy;
pub mod gc;
pub mod hints;
pub mod horizon;
pub mod lease_expiry;
pub mod lost_keys;
pub mod merkle_tree;
pub mod partitions;
pub mod scheduler;
pub mod screening;
pub mod scrub;
pub mod ttl_purge;
