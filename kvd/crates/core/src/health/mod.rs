//! The state of the cluster as it is reported to operators.
//!
//! | Module | Contents |
//! |---|---|
//! | [`lag`] | The estimated lag of a replica |
//! | [`arc`] | Replica lag by partition |
//! | [`availability`] | Which requests a partition can serve |
//! | [`sweep`] | Evaluating all partitions of a large ring |
//! | [`holders`] | The nodes whose reports determine the lag of a replica |
//! | [`rereplication`] | When a node that is down is marked out |
//! | [`safety`] | Whether a node can be stopped safely |
//! | [`forecast`] | The effect of a layout change on the replication of each keyspace |
//! | [`plan_risk`] | Whether a layout change loses data |
//! | [`suspicion`] | Nodes that are unreachable but not yet declared down |
//! | [`crashes`] | Detection of crash loops |
//! | [`fitness`] | The effect of sick nodes and faulty links on stop safety |
//! | [`margins`] | The number of partitions in which a keyspace fails or has no spare replica |
//! | [`heavy_hitters`] | The most frequent keys and clients |
//! | [`usage`] | The number and size of a keyspace's live keys |

pub mod arc;
pub mod availability;
pub mod crashes;
pub mod fitness;
pub mod forecast;
pub mod heavy_hitters;
pub mod holders;
pub mod lag;
pub mod margins;
pub mod plan_risk;
pub mod rereplication;
pub mod safety;
pub mod suspicion;
pub mod sweep;
pub mod usage;
