//! A linearizability checker for the history of one key. It implements the algorithm of Wing and
//! Gong ("Testing and Verifying Concurrent Objects", 1993), with the memoization of Lowe ("Testing
//! for Linearizability", 2017).
//!
//! Each search state consists of the set of operations linearized so far and the resulting value. A
//! read that matches the current value is linearized immediately, because it affects no other
//! operation.

use std::collections::HashSet;

/// The state of a key in the register model: the ID of the write that set the current value, or
/// `None` if the key is absent.
pub type State = Option<u64>;

/// The constraint that an operation's result places on the preceding state of the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Observation {
    /// The operation did not observe the key, so any state is possible.
    Any,
    /// The operation observed exactly this state.
    Exactly(State),
    /// The operation observed any state except this one.
    Not(State),
}

/// One operation in a key's history. The operation either completed or has an unknown outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    /// The time at which the operation was invoked.
    pub invoked_at: u64,
    /// The time of the response. If `None`, there was no response, so the operation may have taken
    /// effect at any time after its invocation, or not at all.
    pub completed_at: Option<u64>,
    /// The state that the operation observed.
    pub observed: Observation,
    /// The state that the operation wrote, or `None` if it changed nothing.
    pub written: Option<State>,
}

impl Step {
    /// Returns whether the step can occur in `state`.
    pub fn is_valid_in(&self, state: State) -> bool {
        match self.observed {
            Observation::Any => true,
            Observation::Exactly(found) => found == state,
            Observation::Not(other) => other != state,
        }
    }
}

/// Checks that `steps`, the operations on one key, are linearizable. The key is assumed to be
/// absent initially.
///
/// # Errors
///
/// Fails if no linearization exists. The error lists the operations that cannot extend the longest
/// valid prefix.
pub fn check_linearizable(steps: &[Step]) -> Result<(), Vec<Step>> {
    let mut steps: Vec<&Step> = steps.iter().filter(|step| is_relevant(step, steps)).collect();
    steps.sort_by_key(|step| step.invoked_at);
    let answered = steps.iter().filter(|step| step.completed_at.is_some()).count();
    let nothing = (vec![0_u64; steps.len().div_ceil(64)], 0, None);
    let (mut waiting, mut known) = (vec![nothing], HashSet::new());
    let mut furthest = (0, Vec::new());
    while let Some((happened, count, state)) = waiting.pop() {
        if count == answered {
            return Ok(());
        }
        let next = find_next_candidates(&steps, &happened);
        if count >= furthest.0 {
            furthest = (count, next.clone());
        }
        let fitting: Vec<usize> =
            next.into_iter().filter(|at| steps[*at].is_valid_in(state)).collect();
        let looks = fitting.iter().find(|at| steps[**at].written.is_none()).copied();
        // The stack is popped from the end, so push the earliest invocation last.
        for at in looks.map_or(fitting, |at| vec![at]).into_iter().rev() {
            let mut happened = happened.clone();
            happened[at / 64] |= 1 << (at % 64);
            let state = steps[at].written.unwrap_or(state);
            if known.insert((happened.clone(), state)) {
                waiting.push((
                    happened,
                    count + usize::from(steps[at].completed_at.is_some()),
                    state,
                ));
            }
        }
    }
    Err(furthest.1.into_iter().map(|at| steps[at].clone()).collect())
}

/// Returns whether the linearizability search must consider `step`. The search can skip a write
/// that received no response and that no other operation observed, because such a write can be
/// assumed not to have taken effect.
fn is_relevant(step: &Step, steps: &[Step]) -> bool {
    let is_seen = || {
        steps
            .iter()
            .any(|other| step.written.is_some_and(|it| other.observed == Observation::Exactly(it)))
    };
    let may_hide = || steps.iter().any(|other| matches!(other.observed, Observation::Not(_)));
    step.completed_at.is_some() || (step.written.is_some() && (is_seen() || may_hide()))
}

/// Returns the indexes of the steps that may be linearized next. A step qualifies only if every
/// step that completed before its invocation has already been linearized. `happened` is the bitset
/// of linearized steps.
fn find_next_candidates(steps: &[&Step], happened: &[u64]) -> Vec<usize> {
    let (mut next, mut first_answer) = (Vec::new(), u64::MAX);
    for (at, step) in steps.iter().enumerate() {
        if happened[at / 64] & 1 << (at % 64) != 0 {
            continue;
        }
        if step.invoked_at > first_answer {
            break;
        }
        first_answer = first_answer.min(step.completed_at.unwrap_or(u64::MAX));
        next.push(at);
    }
    next
}
