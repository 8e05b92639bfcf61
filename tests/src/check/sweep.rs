//! Checks a key's reads in a single pass, in invocation order, while tracking the writes that each
//! read must reflect.
//!
//! A write is *settled* once it has been acknowledged or returned by a read. A read that begins
//! later must reflect that write, and must not return the values that the write superseded.
//!
//! A read that reflects a write also reflects everything that the write superseded. For example, if
//! settled write B superseded A, a read that passes the check for B need not be checked for A. Each
//! read is therefore checked only against the settled writes that no other settled write
//! supersedes. There are about as many such writes as the key has siblings, so a pass over n
//! operations takes about O(n log n) time. In addition, each read scans the puts that are in flight
//! or received no response.

use super::graph::{KeyGraph, read_versions};
use crate::history::{Op, Version};
use std::collections::{BTreeMap, BTreeSet};

/// A write that has been acknowledged or returned by a read, and that all later reads must
/// therefore reflect.
#[derive(Clone, Copy)]
pub(super) struct SettledWrite<'a> {
    pub(super) write: &'a Op,
    pub(super) since_ns: u64,
    /// The operation that settled the write: the write itself, or a read that returned it.
    pub(super) by: &'a Op,
}

/// A violation found in a read.
pub(super) enum Finding<'a> {
    /// The read missed a settled write: it returned neither the write nor any write that superseded
    /// it.
    Missing(&'a Op, SettledWrite<'a>),
    /// The read returned a stale version that a settled write had already superseded.
    Replaced(&'a Op, &'a Version, SettledWrite<'a>),
}

/// Checks `reads`, which must be in invocation order. A missing or resurrected value is reported
/// only for the first read that reveals it.
pub(super) fn sweep_reads<'a>(
    graph: &KeyGraph<'a>,
    mut settled: Vec<SettledWrite<'a>>,
    reads: &[&'a Op],
) -> Vec<Finding<'a>> {
    settled.sort_by_key(|settled| settled.since_ns);
    let mut settling = settled.into_iter().peekable();
    let (mut walk, mut found) = (SweepState::default(), Vec::new());
    for read in reads {
        while let Some(next) = settling.next_if(|next| next.since_ns < read.invoked_ns) {
            walk.settle(graph, next);
        }
        walk.check_read(graph, read, &mut found);
    }
    found
}

#[derive(Default)]
struct SweepState<'a> {
    /// The values that every later read must reflect. Each was acknowledged or returned by a read
    /// ("settled"), and no other settled write has superseded it.
    open: BTreeMap<&'a str, SettledWrite<'a>>,
    /// The values superseded, directly or transitively, by a write that was acknowledged or
    /// returned by a read.
    covered: BTreeSet<&'a str>,
    /// The versions directly superseded by a write that was acknowledged or returned by a read. No
    /// later read may return these versions.
    replaced: BTreeMap<&'a Version, SettledWrite<'a>>,
}

impl<'a> SweepState<'a> {
    fn settle(&mut self, graph: &KeyGraph<'a>, settled: SettledWrite<'a>) {
        let Self { open, covered, replaced } = self;
        replaced.extend(settled.write.covers().iter().map(|version| (version, settled)));
        graph.visit_covered(settled.write, covered, |value| {
            open.remove(value);
        });
        if let Some(value) = settled.write.value()
            && !covered.contains(value)
        {
            open.insert(value, settled);
        }
    }

    fn check_read(&mut self, graph: &KeyGraph<'a>, read: &'a Op, found: &mut Vec<Finding<'a>>) {
        self.open.retain(|value, settled| {
            let there = graph.accounts_for(read, value);
            if !there {
                found.push(Finding::Missing(read, *settled));
            }
            there
        });
        for version in read_versions(read) {
            if let Some(settled) = self.replaced.remove(version) {
                found.push(Finding::Replaced(read, version, settled));
            }
        }
    }
}
