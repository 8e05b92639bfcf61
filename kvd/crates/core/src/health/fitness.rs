//! Determines which nodes can be relied on to form quorums while other nodes are stopped.

use super::availability::NodeStates;
use super::safety::{StopImpact, compute_joint_stop_impact, compute_stop_impact_by_node};
use crate::id::Uid;
use crate::placement::history::History;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of link faults that a node reports.
pub const LINK_FAULTS_MAX: usize = 16;

/// The maximum number of nodes with faulty links that are evaluated separately, which examines the whole
/// ring each time. The result for the others errs on the side of caution.
const LINK_ENDS_MAX: usize = 8;

/// What is known about a node that is up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reliability {
    /// The node counts as stopped because of a condition, or did not report its link faults.
    Unreliable,
    /// The node works, except for its links to these nodes.
    FaultyLinks(Vec<Uid>),
}

/// The states of the nodes, in which unreliable nodes count as drained, and the faulty links.
#[derive(Debug)]
pub struct Fitness {
    states: NodeStates,
    faulty_links: BTreeSet<[Uid; 2]>,
    /// The members that may be running on the other side of a network partition.
    unreachable: BTreeSet<Uid>,
}

impl Fitness {
    /// Combines `present` with the reliability of each node that is up.
    pub fn new(present: &NodeStates, mut reliability_of: impl FnMut(Uid) -> Reliability) -> Self {
        let (mut states, mut faulty_links) = (present.clone(), BTreeSet::new());
        for &uid in &present.up {
            match reliability_of(uid) {
                // A full list may have been truncated.
                Reliability::FaultyLinks(others) if others.len() < LINK_FAULTS_MAX => {
                    faulty_links.extend(others.iter().map(|it| [uid.min(*it), uid.max(*it)]));
                }
                _ => _ = states.drained.insert(uid),
            }
        }
        Self { states, faulty_links, unreachable: BTreeSet::new() }
    }

    /// Adds the members that are neither up nor known to have stopped. They may be serving requests on
    /// the other side of a network partition, so they are evaluated like unreliable nodes.
    pub fn add_unreachable_members(
        &mut self,
        history: &History,
        has_stopped: impl Fn(Uid) -> bool,
    ) {
        for uid in history.iter_members().map(|member| member.uid) {
            if !self.states.up.contains(&uid) && !has_stopped(uid) {
                self.states.up.insert(uid);
                self.states.drained.insert(uid);
                self.unreachable.insert(uid);
            }
        }
    }

    /// Computes the impact of stopping each live node, one node at a time.
    pub fn evaluate_each_stop(&self, history: &History) -> BTreeMap<Uid, StopImpact> {
        let mut impacts = compute_stop_impact_by_node(history, &self.while_stopping(&[].into()));
        // Stopping one end of a faulty link makes the other end reliable.
        let ends = BTreeSet::from_iter(self.faulty_links.iter().flatten().copied());
        for uid in ends.into_iter().take(LINK_ENDS_MAX) {
            let states = self.while_stopping(&[uid].into());
            impacts.extend(compute_stop_impact_by_node(history, &states).remove_entry(&uid));
        }
        for (uid, impact) in &mut impacts {
            impact.may_affect_other_side = self.may_affect_other_side(&[*uid].into());
        }
        impacts
    }

    /// Computes the impact of stopping several nodes at the same time.
    pub fn evaluate_joint_stop(&self, history: &History, stopped: &BTreeSet<Uid>) -> StopImpact {
        let impact = compute_joint_stop_impact(history, &self.while_stopping(stopped), stopped);
        StopImpact { may_affect_other_side: self.may_affect_other_side(stopped), ..impact }
    }

    /// Returns whether some unreachable nodes would stop while others remain. The remaining nodes may
    /// need them regardless of the quorum settings, because requests can lower R and W or use fallbacks.
    fn may_affect_other_side(&self, stopped: &BTreeSet<Uid>) -> bool {
        !self.unreachable.is_disjoint(stopped) && !self.unreachable.is_subset(stopped)
    }

    /// Returns the states in which one end of each faulty link counts as stopped, so that the
    /// remaining nodes can reach each other. A link to a node in `stopped` needs no further exclusion.
    fn while_stopping(&self, stopped: &BTreeSet<Uid>) -> NodeStates {
        let mut states = self.states.clone();
        let mut faults = BTreeMap::<Uid, usize>::new();
        self.faulty_links.iter().flatten().for_each(|uid| *faults.entry(*uid).or_default() += 1);
        for ends in &self.faulty_links {
            let counts = |uid: &Uid| {
                states.up.contains(uid) && !states.drained.contains(uid) && !stopped.contains(uid)
            };
            if ends.iter().all(counts) {
                states.drained.extend(ends.iter().max_by_key(|uid| faults[*uid]));
            }
        }
        states
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::samples::sample_layout;

    #[test]
    fn stop_is_unsafe_if_a_co_replica_has_unknown_link_faults() {
        let history = History::new(sample_layout(&[1, 1, 1], 1));
        let uids = Vec::from_iter(history.members().iter().map(|member| member.uid));
        let up = BTreeSet::from_iter(uids.clone());
        let present = NodeStates { read_eligible: up.clone(), up, ..NodeStates::default() };
        let is_safe = |condition: Reliability| {
            let fitness = Fitness::new(&present, |uid| match uid == uids[1] {
                true => condition.clone(),
                false => Reliability::FaultyLinks(Vec::new()),
            });
            fitness.evaluate_joint_stop(&history, &[uids[0]].into()).is_safe()
        };
        assert!(is_safe(Reliability::FaultyLinks(vec![uids[0]; LINK_FAULTS_MAX - 1])));
        assert!(!is_safe(Reliability::FaultyLinks(vec![uids[0]; LINK_FAULTS_MAX])));
        assert!(!is_safe(Reliability::Unreliable));
    }
}
