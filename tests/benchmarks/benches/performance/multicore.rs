//! Measures what limits one node on a large machine. Two cores cannot show that limit directly, so
//! this section measures the CPU time of each stage that cannot use every core.

mod puts;
mod stages;
mod threads;

use crate::measure::Build;

pub(crate) fn run() {
    let builds = Build::list();
    stages::run(&builds);
    threads::run(&builds);
    puts::run(&builds);
}
