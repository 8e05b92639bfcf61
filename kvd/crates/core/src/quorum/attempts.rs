//! The retry state machine for a single write to a non-linearizable keyspace. It decides
//! which node coordinates the write next, and whether a result is final. It has no clock and performs
//! no I/O.
//!
//! A write makes one or more **passes**. Each pass validates the write against the current layout, and
//! tries these coordinators until one returns a result:
//!
//! 1. This node, if [`WriteRouting::choose_coordinator`] selects it.
//! 2. The other replicas. [`ForwardAttempts`] decides when to stop trying them.
//! 3. This node as a last resort, or the fallbacks if this node cannot coordinate.
//!
//! Another pass follows if stale state caused the write to be rejected, or if a stored value outranked
//! it under last-write-wins (LWW). A write makes at most [`PASSES_MAX`] + 1 passes.
//!
//! Only the node that received the client's request retries. A forwarded write gets a single attempt,
//! because two nodes that disagree about the key's replicas could otherwise forward it in a loop.

use crate::id::Uid;
use crate::quorum::forward::ForwardAttempts;
use crate::quorum::route::{Coordinator, WriteRouting};
use crate::version::object::Rank;

/// The maximum number of passes for a write that is rejected because of stale state.
pub const PASSES_MAX: u8 = 4;

/// The parameters of a write.
#[derive(Clone, Copy, Debug)]
pub struct AttemptSpec {
    /// Whether another node forwarded the write.
    pub is_forwarded: bool,
    /// Whether this node reads the causal context, because the write replaces all current values.
    pub reads_context: bool,
}

/// The inputs for choosing the next coordinator.
#[derive(Clone, Copy, Debug)]
pub struct Candidates<'a> {
    pub routing: WriteRouting<'a>,
    /// The forwarding attempts of this pass.
    pub forwarded: ForwardAttempts,
    /// Whether the node that forwarded the write has reported that every replica failed.
    pub bypasses_replicas: bool,
    /// Whether the cluster limits each key's fallbacks. If so, older releases forward a write to a
    /// fallback without setting `bypasses_replicas`.
    pub limits_fallbacks: bool,
}

/// An action for the caller to perform within a pass. `Reject` and `Fail` end the pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AttemptStep {
    /// Coordinate the write on this node.
    Coordinate,
    /// Forward the write to each of the other replicas in turn.
    ForwardToReplicas,
    /// Coordinate the write on this node, as a retry of the forwarded attempts.
    CoordinateAsLastResort,
    /// Forward the write to each fallback in turn.
    ForwardToFallbacks { bypasses_replicas: bool },
    /// Return the write to the node that forwarded it, which tries another coordinator.
    Reject,
    /// Report that no node could coordinate the write.
    Fail,
}

/// The result of a pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PassResult {
    /// The write was stored, but lost to a value with this rank.
    Outranked(Rank),
    /// The write was not applied, because its causal context is too old.
    StaleContext,
    /// The write was not applied, because a layout change moved its key.
    StaleLayout,
    /// Any other success or failure.
    Other,
}

/// The action that follows a pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PassStep {
    /// Start a pass with the current layout. If this node reads the causal context, read it again.
    Start,
    /// Start a pass with a higher rank than the given one. The previous pass stored the write, so any failure
    /// has the outcome `unknown`.
    Outrank(Rank),
    /// Return the result to the sender.
    Respond,
}

/// The state of one write's attempts.
#[derive(Clone, Copy, Debug)]
pub struct WriteAttempts {
    spec: AttemptSpec,
    /// The number of completed passes.
    passes: u8,
    /// The latest step of the current pass.
    previous: Option<AttemptStep>,
    is_outranking: bool,
}

impl WriteAttempts {
    pub fn new(spec: AttemptSpec) -> Self {
        Self { spec, passes: 0, previous: None, is_outranking: false }
    }

    /// Returns the first step of a pass, or the next one if the previous step returned no result.
    pub fn next_step<'a>(
        &mut self,
        candidates: impl FnOnce() -> Candidates<'a>,
        is_reachable: impl Fn(Uid) -> bool,
    ) -> AttemptStep {
        let step = match self.previous {
            None => candidates().choose_first(is_reachable),
            Some(_) if self.spec.is_forwarded => AttemptStep::Reject,
            // This node's copy is corrupt, but another replica may have an intact one.
            Some(AttemptStep::Coordinate) => AttemptStep::ForwardToReplicas,
            Some(AttemptStep::ForwardToReplicas) => candidates().choose_last(is_reachable),
            Some(_) => AttemptStep::Fail,
        };
        *self.previous.insert(step)
    }

    /// Records the result of a pass.
    pub fn finish_pass(&mut self, result: PassResult) -> PassStep {
        self.passes += 1;
        self.previous = None;
        if self.spec.is_forwarded || self.is_outranking {
            return PassStep::Respond;
        }
        let may_restart = self.passes < PASSES_MAX;
        match result {
            // A node whose clock is ahead wrote the stored value. One more pass is enough, because any
            // value that outranks the retry was written concurrently.
            PassResult::Outranked(rank) => {
                self.is_outranking = true;
                PassStep::Outrank(rank)
            }
            // The client sent no context, so it must not receive a stale-context error.
            PassResult::StaleContext if may_restart && self.spec.reads_context => PassStep::Start,
            PassResult::StaleLayout if may_restart => PassStep::Start,
            _ => PassStep::Respond,
        }
    }
}

impl Candidates<'_> {
    fn choose_first(self, is_reachable: impl Fn(Uid) -> bool) -> AttemptStep {
        let is_up = |uid| !self.bypasses_replicas && is_reachable(uid);
        let is_chosen_fallback = || {
            (self.bypasses_replicas || self.limits_fallbacks)
                && self.routing.needs_fallback_coordinator(is_up)
                && !self.routing.refuses_hints
        };
        match self.routing.choose_coordinator(is_up) {
            Coordinator::Local => AttemptStep::Coordinate,
            Coordinator::Replica => AttemptStep::ForwardToReplicas,
            Coordinator::Reject if is_chosen_fallback() => AttemptStep::Coordinate,
            Coordinator::Reject => AttemptStep::Reject,
        }
    }

    fn choose_last(self, is_reachable: impl Fn(Uid) -> bool) -> AttemptStep {
        let bypasses_replicas = self.forwarded.may_bypass_replicas();
        let is_up = |uid| !bypasses_replicas && is_reachable(uid);
        if self.forwarded.may_retry() && self.routing.can_coordinate_as_last_resort(is_up) {
            AttemptStep::CoordinateAsLastResort
        } else if self.routing.needs_fallback_coordinator(is_up) {
            AttemptStep::ForwardToFallbacks { bypasses_replicas }
        } else {
            AttemptStep::Fail
        }
    }
}

#[cfg(test)]
mod tests {
    use super::AttemptStep::*;
    use super::PassResult::{Other, Outranked, StaleContext, StaleLayout};
    use super::PassStep::{Outrank, Respond, Start};
    use super::*;
    use crate::placement::history::History;
    use crate::placement::layout::Mode;
    use crate::placement::layout::samples::sample_layout;
    use crate::placement::preference::compute_replica_sets_at;
    use crate::placement::region::Consistency;
    use crate::quorum::forward::{ForwardFailure, ForwardPolicy};
    use proto_base::token::Token;

    const CLIENT: AttemptSpec = AttemptSpec { is_forwarded: false, reads_context: false };

    /// Returns the steps of a pass in which no step returns a result. `adjust` receives the
    /// candidates of a sloppy put at a node that is not a replica.
    fn list_steps(adjust: impl Fn(&mut Candidates<'_>)) -> Vec<AttemptStep> {
        let history = History::new(sample_layout(&[1; 5], 1));
        let keyspace = history.head().keyspace("default").unwrap().id();
        let sets = compute_replica_sets_at(&history, keyspace, Token(0), None, &Consistency::Each);
        let sets = sets.unwrap();
        let mut members = history.head().members().iter().map(|member| member.uid);
        let mut candidates = Candidates {
            routing: WriteRouting {
                me: members.find(|uid| !sets.primaries.contains(uid)).unwrap(),
                replica_sets: &sets,
                mode: Mode::Sloppy,
                is_blind: false,
                is_forwarded: false,
                is_read_eligible: true,
                refuses_hints: false,
                prefers_forwarding: false,
                defers_to_fallbacks: false,
            },
            forwarded: ForwardAttempts::new(ForwardPolicy::Idempotent),
            bypasses_replicas: false,
            limits_fallbacks: false,
        };
        adjust(&mut candidates);
        let is_forwarded = candidates.routing.is_forwarded;
        let mut attempts = WriteAttempts::new(AttemptSpec { is_forwarded, ..CLIENT });
        let mut steps = Vec::new();
        while !matches!(steps.last(), Some(Reject | Fail)) {
            steps.push(attempts.next_step(|| candidates, |_| true));
        }
        steps
    }

    #[test]
    fn fallback_takes_over_only_if_a_retry_is_safe_and_no_replica_is_busy() {
        assert_eq!(list_steps(|_| {}), [ForwardToReplicas, CoordinateAsLastResort, Fail]);
        assert_eq!(
            list_steps(|candidates| candidates.routing.refuses_hints = true),
            [ForwardToReplicas, ForwardToFallbacks { bypasses_replicas: true }, Fail]
        );
        let strict = list_steps(|candidates| candidates.routing.mode = Mode::Strict);
        let busy = list_steps(|candidates| {
            candidates.forwarded.record_failure(ForwardFailure::Busy, false);
        });
        assert_eq!([strict, busy], [[ForwardToReplicas, Fail]; 2]);
        let increment_in_doubt = list_steps(|candidates| {
            candidates.forwarded = ForwardAttempts::new(ForwardPolicy::AtMostOnce);
            candidates.forwarded.record_failure(ForwardFailure::NoResponse, true);
        });
        assert!(!increment_in_doubt.contains(&CoordinateAsLastResort));
    }

    #[test]
    fn forwarded_write_is_never_forwarded_or_repeated() {
        assert_eq!(list_steps(|candidates| candidates.routing.is_forwarded = true), [Reject]);
        let at_fallback = list_steps(|candidates| {
            candidates.routing.is_forwarded = true;
            candidates.bypasses_replicas = true;
        });
        assert_eq!(at_fallback, [Coordinate, Reject]);
        for result in [Outranked(Rank(7)), StaleContext, StaleLayout] {
            let spec = AttemptSpec { is_forwarded: true, reads_context: true };
            assert_eq!(WriteAttempts::new(spec).finish_pass(result), Respond);
        }
    }

    #[test]
    fn passes_are_bounded() {
        let finish = |spec, results: &[PassResult]| {
            let mut attempts = WriteAttempts::new(spec);
            Vec::from_iter(results.iter().map(|result| attempts.finish_pass(*result)))
        };
        assert_eq!(finish(CLIENT, &[StaleLayout; 4]), [Start, Start, Start, Respond]);
        assert_eq!(finish(CLIENT, &[StaleContext]), [Respond]);
        let replacing = AttemptSpec { reads_context: true, ..CLIENT };
        assert_eq!(finish(replacing, &[StaleContext, Other]), [Start, Respond]);
        for second in [Outranked(Rank(8)), StaleLayout] {
            assert_eq!(finish(CLIENT, &[Outranked(Rank(7)), second]), [Outrank(Rank(7)), Respond]);
        }
    }
}
