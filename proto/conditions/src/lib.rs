//! Computes the cluster's health as a list of typed conditions.
//!
//! A node calls [`assess`] on each view that it builds. The level, the unhealthy nodes, stop safety,
//! the metrics and all text are derived from the result. The crate is separate from `kvd-core` because
//! kvctl and kvtop need the same logic for the views of older releases (see [`complete`]).
//!
//! | Module | Contents |
//! |---|---|
//! | `kinds` | The table of condition kinds, in the order of their remedies |
//! | `names` | The names of a condition's properties in output |
//! | `facts` | The inputs that a cluster view lacks |
//! | `nodes` | The kinds that apply to each node |
//! | `evidence` | The subjects and the start time of each kind |
//! | `text` | The description of a condition |
//! | `availability` | The description of partitions that are failing or have no spare replica |
//! | `remedy` | The remedy for a condition |
//! | `report` | The list of conditions, the level and the summary |
//! | `older` | Views that have no conditions |
//! | `stop` | The conditions that prevent stopping a node |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod availability;
mod evidence;
mod facts;
mod kinds;
mod names;
mod nodes;
mod older;
mod remedy;
mod report;
mod stop;
#[cfg(test)]
mod tests;
mod text;

pub use facts::{BlankNode, Facts, Split};
pub use kinds::{Alert, Definition, Kind, KindSet, rank_level};
pub use names::{action_name, level_name, stop_effect_name, subject_kind_name};
pub use nodes::{TrustDifferences, classify_nodes, list_reported_kinds};
pub use older::complete;
pub use remedy::format_remedy;
pub use report::{assess, assess_blank_node, format_condition};
pub use stop::{restrict_each_stop, restrict_stop};
