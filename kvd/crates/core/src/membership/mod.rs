//! Cluster membership state that is not part of the layout: liveness, restarts and protocol levels.
//!
//! | Module | Contents |
//! |---|---|
//! | [`gossip`] | The encoding of SWIM packets |
//! | [`liveness`] | Classification of peers as up, suspect or down |
//! | [`sickness`] | Whether a running node or a link is too slow to do its work |
//! | [`directory`] | Liveness and status of all members in a sparse cluster |
//! | [`monitoring`] | The members that each node of a sparse cluster monitors |
//! | [`overlay`] | The tree along which layout updates spread, and the heartbeat interval |
//! | [`peer_clock`] | Estimation of the age of a peer's message |
//! | [`clock_vote`] | The time that a node uses if its system clock is wrong |
//! | [`start`] | Detection of nodes that restarted from an old data directory |
//! | [`claim`] | Telling a node that has moved from a copy of its disk |
//! | [`starvation`] | Longer timeouts on a node that lacks CPU time |
//! | [`data_loss`] | The steps from a data loss back to normal service |
//! | [`read_eligibility`] | Readmission to read quorums after data loss |
//! | [`rejoin`] | Readiness of a restarted node |
//! | [`reservation`] | The exclusive right to stop a node |
//! | [`feature`] | Protocol levels and feature gates |
//! | [`migration`] | When a node may migrate the data of an older release |

pub mod claim;
pub mod clock_vote;
pub mod data_loss;
pub mod directory;
pub mod feature;
pub mod gossip;
pub mod liveness;
pub mod migration;
pub mod monitoring;
pub mod overlay;
pub mod peer_clock;
pub mod read_eligibility;
pub mod rejoin;
pub mod reservation;
pub mod round_trip;
pub mod sickness;
pub mod start;
pub mod starvation;
