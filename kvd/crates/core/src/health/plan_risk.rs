//! Decides whether a layout change loses data or can split a linearizable keyspace. An operator must
//! confirm either risk before the change is applied.

use crate::health::availability::NodeStates;
use crate::health::lag::DataGap;
use crate::health::safety::{DataLoss, estimate_data_loss};
use crate::id::Uid;
use crate::placement::history::History;
use crate::placement::layout::{Change, Keyspace, Layout};
use std::collections::{BTreeMap, BTreeSet};

/// A proposed layout change.
#[derive(Clone, Copy)]
pub struct ProposedChange<'a> {
    /// The requested changes.
    pub changes: &'a [Change],
    /// The layout to which the changes apply.
    pub base: &'a Layout,
    /// The layout that results from the changes.
    pub child: &'a Layout,
    /// The members that are removed without handing off their data.
    pub dead: &'a [Uid],
    /// For each (surviving node, dead node) pair, the evidence that the survivor lacks some writes.
    pub gaps: &'a BTreeMap<(Uid, Uid), DataGap>,
    /// Whether some partitions will have fewer replicas, for lack of nodes or disk space.
    pub reduces_replicas: bool,
}

/// The risks of a layout change.
#[derive(Debug)]
pub struct PlanRisks<'a> {
    /// The keyspaces in which removing the dead members loses data.
    pub losses: Vec<(&'a Keyspace, DataLoss)>,
    /// The keyspaces that are deleted or truncated.
    pub discarded: Vec<&'a Keyspace>,
    /// The dead members that are marked out. The evidence of missing writes does not outlast a long
    /// outage, so these may have writes that `losses` omits.
    pub out: Vec<Uid>,
    /// The linearizable keyspaces in which partitions lose their majority, and the number of those.
    pub without_majority: Vec<(&'a Keyspace, usize)>,
    reduces_replicas: bool,
}

impl<'a> PlanRisks<'a> {
    /// Assesses a change, given the active layouts and the state of the nodes.
    pub fn assess(history: &History, nodes: &NodeStates, change: ProposedChange<'a>) -> Self {
        let layout = change.base;
        let find_discarded = |change: &'a Change| match change {
            Change::DropKeyspace(id) => layout.keyspace_by_id(*id),
            Change::TruncateKeyspace(keyspace) => Some(keyspace),
            _ => None,
        };
        let mut risks = Self {
            losses: Vec::new(),
            discarded: change.changes.iter().filter_map(find_discarded).collect(),
            out: change.dead.iter().copied().filter(|uid| layout.outage(*uid).is_out).collect(),
            without_majority: Vec::new(),
            reduces_replicas: change.reduces_replicas,
        };
        if change.dead.is_empty() {
            return risks;
        }

        let dead = BTreeSet::from_iter(change.dead.iter().copied());
        let is_kept = |keyspace: &&Keyspace| change.child.keyspace_by_id(keyspace.id()).is_some();
        for keyspace in layout.keyspaces().values().filter(is_kept) {
            let loss = estimate_data_loss(history, keyspace.id(), nodes, &dead, change.gaps);
            if loss != DataLoss::default() {
                risks.losses.push((keyspace, loss));
            }

            let partitions = count_lost_majorities(history, keyspace, &nodes.up, &dead);
            if partitions > 0 {
                risks.without_majority.push((keyspace, partitions));
            }
        }
        risks
    }

    /// Returns whether the change loses data or may do so.
    pub fn loses_data(&self) -> bool {
        !self.losses.is_empty()
            || !self.discarded.is_empty()
            || !self.out.is_empty()
            || self.reduces_replicas
    }

    /// Returns whether the removed members could still form a majority across a network partition.
    pub fn allows_second_majority(&self) -> bool {
        !self.without_majority.is_empty()
    }
}

/// Counts the partitions of a linearizable keyspace in which the live replicas are not a majority.
fn count_lost_majorities(
    history: &History,
    keyspace: &Keyspace,
    up: &BTreeSet<Uid>,
    dead: &BTreeSet<Uid>,
) -> usize {
    if !keyspace.is_linearizable() {
        return 0;
    }

    let is_live = |uid: &&Uid| up.contains(uid) && !dead.contains(uid);
    // During a transition, the old replicas can still decide values on their own.
    let has_majority = |partition: u32| {
        let configs = history.partition_configs(keyspace.id(), partition);
        let mut active = configs.iter().filter(|config| !config.is_retired);
        active
            .all(|config| 2 * config.members.iter().filter(is_live).count() > config.members.len())
    };
    (0..1 << history.partition_bits()).filter(|partition| !has_majority(*partition)).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::Mode;
    use crate::placement::layout::samples::{sample_keyspace, sample_members};

    /// Returns whether removing `dead` of three members loses data, and whether it allows a second majority.
    fn assess(mode: Mode, dead: usize, drops_keyspace: bool) -> (bool, bool) {
        let keyspace = Keyspace { n: 3, r: 2, w: 2, mode, ..sample_keyspace("default", 3) };
        let changes = Vec::from_iter(drops_keyspace.then(|| Change::DropKeyspace(keyspace.id())));
        let history =
            History::new(Layout::genesis("test", sample_members(&[1; 3], 1, 0), keyspace).unwrap());

        let uids = Vec::from_iter(history.members().iter().map(|member| member.uid));
        let (dead, up) = uids.split_at(dead);
        let up = BTreeSet::from_iter(up.iter().copied());
        let nodes = NodeStates { read_eligible: up.clone(), up, ..NodeStates::default() };

        let gaps = &BTreeMap::new();
        let change = ProposedChange {
            changes: &changes,
            base: history.head(),
            child: history.head(),
            dead,
            gaps,
            reduces_replicas: false,
        };
        let risks = PlanRisks::assess(&history, &nodes, change);
        (risks.loses_data(), risks.allows_second_majority())
    }

    #[test]
    fn change_is_risky_only_if_it_removes_a_write_quorum_or_a_keyspace() {
        assert_eq!(assess(Mode::Strict, 0, false), (false, false));
        assert_eq!(assess(Mode::Strict, 0, true), (true, false));
        assert_eq!(assess(Mode::Strict, 1, false), (false, false));
        assert_eq!(assess(Mode::Strict, 2, false), (true, false));
    }
}
