//! Compares the linearizability checker with a search through all permutations.

use super::linearizability::{Found, State, Step, one_order};
use crate::rng::Rng;

/// Searches all permutations of the steps for a valid order. Steps without a response may be
/// omitted.
fn by_force(steps: &[Step], left: &[usize], state: State) -> bool {
    let is_over = |at: &usize| steps[*at].answered.is_none();
    left.iter().all(is_over)
        || left.iter().any(|at| {
            let comes_first = left
                .iter()
                .all(|other| steps[*other].answered.is_none_or(|end| steps[*at].asked <= end));
            let rest: Vec<usize> = left.iter().copied().filter(|other| other != at).collect();
            comes_first
                && steps[*at].fits(state)
                && by_force(steps, &rest, steps[*at].left.unwrap_or(state))
        })
}

fn below(rng: &mut Rng, end: usize) -> u64 {
    rng.below(end) as u64
}

fn any_step(rng: &mut Rng, number: u64) -> Step {
    let some_state = |rng: &mut Rng| (rng.below(3) > 0).then(|| below(rng, 4));
    let asked = below(rng, 20);
    let found = match rng.below(4) {
        0 => Found::Whatever,
        1 => Found::Not(some_state(rng)),
        _ => Found::This(some_state(rng)),
    };
    let left = match rng.below(3) {
        0 => None,
        1 => Some(None),
        _ => Some(Some(number % 4)),
    };
    let answered = (rng.below(5) > 0).then(|| asked + below(rng, 8));
    Step { asked, answered, found, left }
}

#[test]
fn it_finds_what_trying_all_orders_finds() {
    let (mut sound, mut wrong) = (0, 0);
    for seed in 0..20_000 {
        let mut rng = Rng::new(seed);
        let steps: Vec<Step> =
            (0..1 + below(&mut rng, 6)).map(|number| any_step(&mut rng, number)).collect();
        let all: Vec<usize> = (0..steps.len()).collect();
        let there_is_one = by_force(&steps, &all, None);
        assert_eq!(one_order(&steps).is_ok(), there_is_one, "seed {seed}: {steps:#?}");
        if there_is_one { sound += 1 } else { wrong += 1 }
    }
    assert!(sound > 1000 && wrong > 1000, "{sound} linearizable, {wrong} not linearizable");
}

#[test]
fn a_long_history_is_judged_soon_and_one_stale_read_in_it_is_found() {
    let mut rng = Rng::new(7);
    let (mut steps, mut state) = (Vec::new(), None);
    for at in 0..2000 {
        // Each step takes effect at one instant, and is invoked shortly before and completed
        // shortly after it.
        let (asked, answered) =
            ((at * 10_u64).saturating_sub(below(&mut rng, 60)), at * 10 + below(&mut rng, 60));
        let writes = rng.below(3) == 0;
        let found = if writes { Found::Whatever } else { Found::This(state) };
        let left = writes.then_some(Some(at));
        state = left.unwrap_or(state);
        steps.push(Step { asked, answered: Some(answered), found, left });
    }
    assert_eq!(one_order(&steps), Ok(()));
    let (at, old) = (1500, steps[..1300].iter().rev().find_map(|step| step.left).unwrap());
    (steps[at].found, steps[at].left) = (Found::This(old), None);
    assert!(one_order(&steps).is_err());
}
