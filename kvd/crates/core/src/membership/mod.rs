//! What nodes know about each other, apart from the layout.
//!
//! | Module | Contents |
//! |---|---|
//! | [`gossip`] | The encoding of SWIM packets |
//! | [`liveness`] | Whether a peer is up, suspect or down |
//! | [`start`] | Detects a node that restarted from an old data directory |
//! | [`read_eligibility`] | When a node that lost data counts toward read quorums again |
//! | [`feature`] | Protocol levels and feature gates |

pub mod feature;
pub mod gossip;
pub mod liveness;
pub mod read_eligibility;
pub mod start;
