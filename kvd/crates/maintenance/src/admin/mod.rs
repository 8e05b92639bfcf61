//! What operators see and do: `kvctl` and `kvtop` show it.
//!
//! | file | what |
//! |---|---|
//! | `status` | what a node says of itself |
//! | `view` | the cluster as this node sees it |
//! | `rollcall` | the same, every node asked now |
//! | `safety` | which node may be stopped, what other quorums would mean |
//! | `drain` | a node that takes no client requests |
//! | `disk` | the room on the disk: when puts are refused |
//! | `compact` | giving back what is free in the database |
//! | `events` | what happened lately |
//! | `hot` | which groups and keys take most of the requests |
//! | `heavy_hitters` | how they are counted |
//! | `certs` | which certificates are in force, and reading them again |

pub mod certs;
pub mod compact;
pub mod disk;
pub mod drain;
pub mod events;
pub mod heavy_hitters;
pub mod hot;
pub mod rollcall;
pub mod safety;
pub mod status;
pub mod view;
