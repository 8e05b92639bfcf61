//! The daemon's decision logic, implemented as pure functions and state machines. This crate
//! determines which nodes store a key, which version supersedes another, when a quorum is met and
//! which replicas need repair.
//!
//! **Invariant: this crate does not read a clock or a random source, perform I/O, wait, or depend
//! on the order of a hash map.** Time, randomness and replies are passed in as arguments, and the
//! next step is the return value. The crate does not depend on an async runtime, and the lints
//! below ban the impure parts of the standard library.
//!
//! | Module | Contents |
//! |---|---|
//! | [`id`] | Node, cluster and request identifiers |
//! | [`key`] | Keys and their limits |
//! | [`value`] | Stored values and their compression |
//! | [`delta`] | Delta compression |
//! | [`small_map`] | Maps and sets with few entries |
//! | [`version`] | Version vectors, causal contexts and objects |
//! | [`placement`] | Layouts, the planner and preference lists |
//! | [`quorum`] | The read, write and scan state machines |
//! | [`paxos`] | Consensus for linearizable keyspaces |
//! | [`membership`] | Gossip, liveness and feature gates |
//! | [`repair`] | Anti-entropy, corrupt copies and tombstone collection |
//! | [`health`] | Replica lag, availability and the health summary |
//! | [`watch`] | Subscriptions, change lists and watch cursors |
//! | [`admission`] | The concurrency limit, fair sharing and keyspace limits |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod admission;
pub mod delta;
pub mod health;
pub mod id;
pub mod key;
pub mod membership;
pub mod paxos;
pub mod placement;
pub mod quorum;
pub mod repair;
pub mod small_map;
pub mod value;
pub mod version;
pub mod watch;
