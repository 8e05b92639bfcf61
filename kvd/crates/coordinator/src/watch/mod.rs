//! Watches of keys and key groups. `docs/internals/watches.md` describes the protocol, and
//! [`kvd_core::watch`] makes its decisions.
//!
//! | Module | Contents |
//! |---|---|
//! | `wire` | Conversions of peer messages |
//! | `publisher` | The replica side: subscriptions and outgoing notifications |
//! | `read` | Reads of the current state |
//! | `topic` | The subscriptions and reads that the watchers of one target share |
//! | `hub` | The topics of a node, and their periodic maintenance |
//! | `watcher` | One client's watch |

mod hub;
mod publisher;
mod read;
mod topic;
mod watcher;
mod wire;

pub use hub::WatchHub;
pub use watcher::Watcher;
