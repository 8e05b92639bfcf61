//! Background work and administration. Each module depends only on those listed before it.
//!
//! | Module | Contents |
//! |---|---|
//! | [`repair`] | Hinted handoff, anti-entropy, scrubbing and garbage collection |
//! | [`rebalance`] | Moves partitions to the replicas of the newest layout |
//! | [`change`] | Plans and applies topology changes |
//! | [`admin`] | Status reports and operator commands |

pub mod admin;
pub mod change;
pub mod rebalance;
pub mod repair;
