//! The partial order of layouts: which layouts precede which, and which must be merged.
//!
//! Only the histories that were stored below protocol level 10 can have concurrent layouts.

use super::{BitSet, SettledLayout};
use crate::id::LayoutId;
use crate::placement::layout::{Layout, PARENTS_MAX};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Sorts the layouts topologically, ancestors first, and returns each layout's set of predecessors.
pub(super) fn sort_topologically(
    mut all: Vec<Arc<Layout>>,
    settled: &BTreeMap<LayoutId, SettledLayout>,
) -> (Vec<Arc<Layout>>, Vec<BitSet>) {
    all.sort_by_key(|layout| (layout.depth(), layout.id()));
    let below_each = compute_predecessors(&all, settled);
    let mut order: Vec<usize> = (0..all.len()).collect();
    // Depth is not enough, because a merge of more changes may be no deeper than a merge of fewer.
    // A later layout always has more predecessors.
    order.sort_by_key(|at| (below_each[*at].len(), *at));
    let reorder = |set: &BitSet| (0..order.len()).filter(|to| set.contains(order[*to])).collect();
    let below = order.iter().map(|at| reorder(&below_each[*at])).collect();
    (order.iter().map(|at| Arc::clone(&all[*at])).collect(), below)
}

/// Computes, for each layout, the set of layouts that strictly precede it. Layout A precedes layout
/// B if B includes all of A's changes. If two layouts include the same changes, their order in
/// `all` breaks the tie.
fn compute_predecessors(
    all: &[Arc<Layout>],
    settled: &BTreeMap<LayoutId, SettledLayout>,
) -> Vec<BitSet> {
    // Number the active layouts first, and then their parents that are no longer active.
    let mut numbers: BTreeMap<LayoutId, usize> = BTreeMap::new();
    let parent_ids = all.iter().flat_map(|layout| layout.parents().iter().copied());
    for id in all.iter().map(|layout| layout.id()).chain(parent_ids) {
        let next = numbers.len();
        numbers.entry(id).or_insert(next);
    }
    let parents_of = |layout: &Arc<Layout>| layout.parents().iter().map(|id| numbers[id]).collect();
    let parents: Vec<Vec<usize>> = all.iter().map(parents_of).collect();
    let direct_ancestry = |at: usize| -> BitSet {
        let past = settled.get(&all[at].id()).into_iter().flat_map(|settled| &settled.past);
        let past = past.filter_map(|past| numbers.get(&past.id));
        parents[at].iter().chain(past).copied().chain([at]).collect()
    };
    // Each layout and all its ancestors.
    let mut ancestries: Vec<BitSet> = (0..all.len()).map(direct_ancestry).collect();
    let is_within = |one: usize, ancestry: &BitSet| {
        let is_merge = parents[one].len() > 1;
        ancestry.contains(one) || (is_merge && parents[one].iter().all(|it| ancestry.contains(*it)))
    };
    // Iterate to a fixed point, because ancestors may be discovered in any order and a merge of
    // merges is equivalent to a merge of all their changes.
    let mut grew = true;
    while std::mem::take(&mut grew) {
        for at in 0..all.len() {
            let mut ancestry = std::mem::take(&mut ancestries[at]);
            for (other, theirs) in ancestries.iter().enumerate() {
                grew |= is_within(other, &ancestry) && ancestry.insert_all(theirs);
            }
            ancestries[at] = ancestry;
        }
    }
    let within = |one: usize, other: usize| is_within(one, &ancestries[other]);
    let is_below = |one: usize, other: usize| {
        one != other && within(one, other) && (!within(other, one) || one < other)
    };
    (0..all.len()).map(|at| (0..all.len()).filter(|&one| is_below(one, at)).collect()).collect()
}

/// Returns the layouts that precede no other layout.
pub(super) fn find_heads(below: &[BitSet]) -> Vec<usize> {
    (0..below.len()).filter(|at| !below.iter().any(|set| set.contains(*at))).collect()
}

/// Returns the layouts to use as parents when merging `heads`. A head that is itself a merge is
/// replaced by its parents, so that the same set of changes always produces the same merge layout.
pub(super) fn find_merge_parents<'a>(
    all: &'a [Arc<Layout>],
    below: &[BitSet],
    heads: &[usize],
) -> Vec<&'a Layout> {
    let position = |id: &LayoutId| all.iter().position(|layout| layout.id() == *id);
    let mut changes: BTreeSet<usize> = heads.iter().copied().collect();
    loop {
        let merge = changes.iter().copied().find_map(|at| {
            let parents = all[at].parents();
            let known: Vec<usize> = parents.iter().filter_map(position).collect();
            (parents.len() > 1 && known.len() == parents.len()).then_some((at, known))
        });
        let Some((at, parents)) = merge else { break };
        changes.remove(&at);
        changes.extend(parents);
    }
    let is_newest =
        |at: &usize| !changes.iter().any(|other| other != at && below[*other].contains(*at));
    let mut newest: Vec<usize> = changes.iter().copied().filter(is_newest).collect();
    // There are more changes than a layout can have parents. Merge some of the heads now; the
    // result is then merged with the rest.
    if newest.len() > PARENTS_MAX {
        newest = heads.to_vec();
        newest.truncate(PARENTS_MAX);
    }
    newest.into_iter().map(|at| &*all[at]).collect()
}
