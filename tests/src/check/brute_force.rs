//! Tests the linearizability checker against a brute-force search of all permutations.

use super::linearizability::{Observation, State, Step, check_linearizable};
use crate::rng::Rng;

/// Returns whether any permutation of `steps` is a valid linearization. An operation that received
/// no response may be omitted from the permutation.
fn is_linearizable_by_brute_force(steps: &[Step], left: &[usize], state: State) -> bool {
    let is_over = |at: &usize| steps[*at].completed_at.is_none();
    left.iter().all(is_over)
        || left.iter().any(|at| {
            let comes_first = left.iter().all(|other| {
                steps[*other].completed_at.is_none_or(|end| steps[*at].invoked_at <= end)
            });
            let rest: Vec<usize> = left.iter().copied().filter(|other| other != at).collect();
            comes_first
                && steps[*at].is_valid_in(state)
                && is_linearizable_by_brute_force(steps, &rest, steps[*at].written.unwrap_or(state))
        })
}

fn random_below(rng: &mut Rng, end: usize) -> u64 {
    rng.below(end) as u64
}

fn generate_random_step(rng: &mut Rng, number: u64) -> Step {
    let some_state = |rng: &mut Rng| (rng.below(3) > 0).then(|| random_below(rng, 4));
    let asked = random_below(rng, 20);
    let found = match rng.below(4) {
        0 => Observation::Any,
        1 => Observation::Not(some_state(rng)),
        _ => Observation::Exactly(some_state(rng)),
    };
    let left = match rng.below(3) {
        0 => None,
        1 => Some(None),
        _ => Some(Some(number % 4)),
    };
    let answered = (rng.below(5) > 0).then(|| asked + random_below(rng, 8));
    Step { invoked_at: asked, completed_at: answered, observed: found, written: left }
}

#[test]
fn checker_agrees_with_brute_force() {
    let (mut linearizable_count, mut non_linearizable_count) = (0, 0);
    for seed in 0..20_000 {
        let mut rng = Rng::new(seed);
        let steps: Vec<Step> = (0..1 + random_below(&mut rng, 6))
            .map(|number| generate_random_step(&mut rng, number))
            .collect();
        let all: Vec<usize> = (0..steps.len()).collect();
        let is_linearizable = is_linearizable_by_brute_force(&steps, &all, None);
        assert_eq!(check_linearizable(&steps).is_ok(), is_linearizable, "seed {seed}: {steps:#?}");
        if is_linearizable { linearizable_count += 1 } else { non_linearizable_count += 1 }
    }
    assert!(
        linearizable_count > 1000 && non_linearizable_count > 1000,
        "{linearizable_count} linearizable, {non_linearizable_count} not linearizable"
    );
}

#[test]
fn long_history_is_checked_quickly_and_stale_read_is_detected() {
    let mut rng = Rng::new(7);
    let (mut steps, mut state) = (Vec::new(), None);
    for at in 0..2000 {
        // Each step takes effect at one instant, and is invoked shortly before and completed
        // shortly after it.
        let (asked, answered) = (
            (at * 10_u64).saturating_sub(random_below(&mut rng, 60)),
            at * 10 + random_below(&mut rng, 60),
        );
        let writes = rng.below(3) == 0;
        let found = if writes { Observation::Any } else { Observation::Exactly(state) };
        let left = writes.then_some(Some(at));
        state = left.unwrap_or(state);
        steps.push(Step {
            invoked_at: asked,
            completed_at: Some(answered),
            observed: found,
            written: left,
        });
    }
    assert_eq!(check_linearizable(&steps), Ok(()));
    let (at, old) = (1500, steps[..1300].iter().rev().find_map(|step| step.written).unwrap());
    (steps[at].observed, steps[at].written) = (Observation::Exactly(old), None);
    assert!(check_linearizable(&steps).is_err());
}
