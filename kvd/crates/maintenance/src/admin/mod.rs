//! Status reports and operator commands, used by `kvctl` and `kvtop`.
//!
//! | Module | Contents |
//! |---|---|
//! | `status` | The statistics that a node reports about itself |
//! | `view` | The cluster view from this node |
//! | `members` | The state and statistics of each member |
//! | `facts` | The inputs that the health conditions need but a cluster view lacks |
//! | `own_conditions` | The start times of this node's conditions, and their publication through gossip |
//! | `page` | The nodes that a cluster view lists |
//! | `observations` | The lag and liveness of a node, as the other members report them |
//! | `zones` | Node counts by zone |
//! | `rollcall` | The cluster view, refreshed by polling |
//! | `safety` | Which nodes are safe to stop, and the effect of other quorum settings |
//! | `drain` | Draining client requests from a node |
//! | `reservation` | The exclusive right to stop a node during a rolling restart |
//! | `disk` | Disk usage monitoring and rejecting puts when the disk is full |
//! | `compact` | Reclaiming free space in the database |
//! | `loss` | Acknowledging that keys may be missing |
//! | `hot` | Detection of hot keys and key groups |
//! | `traffic` | The clients and keys that cause the load |
//! | `backups` | The time of the last complete backup |
//! | `usage` | The size and request rates of each keyspace |
//! | `certs` | Certificate status and reloading |

pub mod backups;
pub mod certs;
pub mod compact;
pub mod disk;
pub mod drain;
mod facts;
pub mod hot;
pub mod loss;
mod members;
mod observations;
pub mod own_conditions;
pub mod page;
pub mod regions;
pub mod reservation;
pub mod rollcall;
pub mod safety;
pub mod status;
mod suspects;
pub mod traffic;
pub mod usage;
pub mod view;
mod view_detail;
mod zones;
