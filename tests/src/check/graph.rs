//! Groups a history's operations by key and records which writes superseded which values.

use crate::history::{Action, History, Op, Version};
use std::collections::{BTreeMap, BTreeSet};

/// The operations on one key of a history, with an index of which writes supersede which values.
pub(super) struct KeyGraph<'a> {
    pub(super) key: &'a str,
    /// Successful gets in invocation order, excluding final reads.
    pub(super) gets: Vec<&'a Op>,
    /// Successful final reads.
    pub(super) finals: Vec<&'a Op>,
    /// All puts and deletes, in invocation order.
    pub(super) writes: Vec<&'a Op>,
    puts: BTreeMap<&'a str, &'a Op>,
    /// Maps each value to the writes that superseded it, meaning that their causal context included
    /// the value. Rejected writes are excluded.
    covering: BTreeMap<&'a str, Vec<&'a Op>>,
}

impl<'a> KeyGraph<'a> {
    /// Builds a graph for each key in the history, sorted by key.
    pub(super) fn from_history(history: &'a History) -> Vec<Self> {
        let mut by_key: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
        for op in &history.ops {
            by_key.entry(&op.key).or_default().push(op);
        }
        by_key.into_iter().map(|(key, ops)| Self::from_ops(key, ops)).collect()
    }

    fn from_ops(key: &'a str, mut ops: Vec<&'a Op>) -> Self {
        ops.sort_by_key(|op| op.invoked_ns);
        let (gets, finals, writes) = (Vec::new(), Vec::new(), Vec::new());
        let (puts, covering) = (BTreeMap::new(), BTreeMap::new());
        let mut graph = Self { key, gets, finals, writes, puts, covering };
        for op in ops {
            match &op.action {
                Action::Get => graph.gets.extend(op.succeeded_at_ns().map(|_| op)),
                Action::Final => graph.finals.extend(op.succeeded_at_ns().map(|_| op)),
                Action::Put { .. } | Action::Delete { .. } => graph.add_write(op),
            }
        }
        graph
    }

    fn add_write(&mut self, op: &'a Op) {
        self.writes.push(op);
        if let Some(value) = op.value() {
            let before = self.puts.insert(value, op);
            assert!(
                before.is_none(),
                "two operations put {value}; the checkers require unique values"
            );
        }
        if op.may_have_been_stored() {
            for version in op.covers() {
                self.covering.entry(&version.value).or_default().push(op);
            }
        }
    }

    /// Returns the operation that wrote this value.
    pub(super) fn find_put(&self, value: &str) -> Option<&'a Op> {
        self.puts.get(value).copied()
    }

    /// Calls `each` for every value that the write `from` superseded, directly or transitively.
    /// Values that are already in `seen` are skipped, and visited values are added to it.
    pub(super) fn visit_covered(
        &self,
        from: &'a Op,
        seen: &mut BTreeSet<&'a str>,
        mut each: impl FnMut(&'a str),
    ) {
        let mut below: Vec<&Version> = from.covers().iter().collect();
        while let Some(version) = below.pop() {
            if seen.insert(&version.value) {
                each(&version.value);
                below.extend(self.find_put(&version.value).into_iter().flat_map(|op| op.covers()));
            }
        }
    }

    /// Returns whether `read` reflects the write of `value`. This is the case if the read returned
    /// `value`, or if a chain of superseding writes leads from `value` to a returned value or to a
    /// delete. Only writes that were invoked before the read ended are considered.
    pub(super) fn accounts_for(&self, read: &'a Op, value: &'a str) -> bool {
        let until_ns = read.ended_ns.unwrap_or(u64::MAX);
        let (mut seen, mut above) = (BTreeSet::from([value]), vec![value]);
        while let Some(value) = above.pop() {
            if read_versions(read).iter().any(|version| version.value == value) {
                return true;
            }
            let covering = self.covering.get(value).into_iter().flatten();
            for write in covering.filter(|write| write.invoked_ns < until_ns) {
                match write.value() {
                    None => return true,
                    Some(by) if seen.insert(by) => above.push(by),
                    Some(_) => {}
                }
            }
        }
        false
    }
}

/// Returns the versions in a read's response.
pub(super) fn read_versions(read: &Op) -> &[Version] {
    read.response().map(|answer| &answer.versions[..]).unwrap_or_default()
}
