//! Measures what limits one node on a large machine. Two cores cannot show that limit directly, so
//! this section measures the CPU time of each stage that cannot use every core.

mod locks;
mod puts;
mod stages;
mod threads;
mod tombstones;

use crate::measure::Build;

type Scenario = fn(&[Build]);

const SCENARIOS: [(&str, Scenario); 7] = [
    ("stages", stages::run),
    ("locks", locks::run),
    ("threads", threads::run),
    ("contexts", puts::compare_contexts),
    ("linearizable", puts::compare_linearizable),
    ("sizes", puts::compare_data_sizes),
    ("tombstones", tombstones::run),
];

pub(crate) fn run() {
    let filter = std::env::var("KVD_BENCH_SCENARIO").unwrap_or_default();
    let selected = SCENARIOS.iter().filter(|(name, _)| name.contains(&filter));
    selected.for_each(|(_, scenario)| scenario(&Build::list()));
}
