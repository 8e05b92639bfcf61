//! Generates random test steps from a seed.

use super::coverage::Coverage;
use super::spec::Spec;
use super::step::{
    ForeignHeader, HOUR_MS, KEYS, Keyspace, MAX_TTL_MS, Op, RequestIdFormat, RequestOption,
    SHORT_TTL_MS, Setting, Step, Transport,
};
use proto::v1;
use tests::rng::Rng;

const SEQUENCE_STEPS: usize = 40;

/// The relative frequency of each operation. Slow operations, which spawn a process or wait, have
/// low weights.
const WEIGHTS: [(Op, usize); 21] = [
    (Op::Get, 3000),
    (Op::Head, 800),
    (Op::Put, 2400),
    (Op::Delete, 1100),
    (Op::Touch, 400),
    (Op::Add, 900),
    (Op::Batch, 400),
    (Op::BatchDelete, 400),
    (Op::List, 100),
    (Op::PrefixDelete, 80),
    (Op::Resend, 900),
    (Op::Collect, 8),
    (Op::Truncate, 40),
    (Op::Reconfigure, 20),
    (Op::Sadd, 6),
    (Op::Srem, 6),
    (Op::Smembers, 4),
    (Op::Dump, 12),
    (Op::Load, 12),
    (Op::Backup, 2),
    (Op::Restore, 6),
];

pub(crate) struct Generator<'a> {
    pub(crate) spec: &'a Spec,
    pub(crate) keyspace: &'a Keyspace,
    pub(crate) rng: Rng,
}

impl Generator<'_> {
    /// Generates a random sequence of steps. Until coverage is complete, some steps are chosen to
    /// cover untested combinations.
    pub(crate) fn generate_sequence(&mut self, coverage: &Coverage) -> Vec<Step> {
        let mut planned = coverage.clone();
        let step = |_| {
            if !planned.is_complete() && self.rng.percent_chance(40) {
                let candidates: Vec<Step> = (0..30).map(|_| self.generate_uniform_step()).collect();
                let gain = |step: &Step| planned.count_newly_covered(self.keyspace, step);
                if let Some(best) =
                    candidates.into_iter().filter(|it| gain(it) > 0).max_by_key(gain)
                {
                    planned.record(self.keyspace, &best, None);
                    return best;
                }
            }
            self.generate_weighted_step()
        };
        (0..SEQUENCE_STEPS).map(step).collect()
    }

    /// Generates a step by sampling operations, transports and options uniformly.
    fn generate_uniform_step(&mut self) -> Step {
        let op = self.pick(&Op::SPECIFIED);
        let transport = self.pick(&self.spec.transports(op));
        let mut step = self.generate_step(op, transport, 8);
        let option = self.pick(&RequestOption::ALL);
        if transport.can_send(op, option) && self.rng.percent_chance(60) {
            step.settings = vec![self.generate_setting(op, transport, option)];
        }
        step
    }

    fn generate_weighted_step(&mut self) -> Step {
        let total = WEIGHTS.iter().map(|(_, weight)| weight).sum();
        let mut ticket = self.rng.below(total);
        let is_drawn = |(_, weight): &&(Op, usize)| match ticket.checked_sub(*weight) {
            Some(rest) => {
                ticket = rest;
                false
            }
            None => true,
        };
        let op = WEIGHTS.iter().find(is_drawn).unwrap().0;
        if op.is_indirect() {
            return Step { settings: Vec::new(), ..self.generate_step(op, Transport::Http, 0) };
        }
        let mut transports = self.spec.transports(op);
        if transports.len() > 1 && self.rng.below(100) > 0 {
            transports.retain(|transport| *transport != Transport::Kvctl);
        }
        let transport = self.pick(&transports);
        self.generate_step(op, transport, 1)
    }

    /// Generates a step for `op`. Each option that the specification rejects is included with a
    /// probability of `invalid_percent` percent.
    fn generate_step(&mut self, op: Op, transport: Transport, invalid_percent: u8) -> Step {
        let mut settings = Vec::new();
        for option in RequestOption::ALL {
            let percent = match op {
                _ if op.is_indirect() => 0,
                _ if !transport.can_send(op, option) => 0,
                _ if !self.spec.accepts(op, option, transport, self.keyspace.kind) => {
                    invalid_percent
                }
                _ if option == RequestOption::RequestId => 60,
                _ => 25,
            };
            if self.rng.percent_chance(percent) {
                settings.push(self.generate_setting(op, transport, option));
            }
        }
        let has_header =
            transport == Transport::Http && op != Op::PrefixDelete && self.rng.percent_chance(2);
        let header = self.pick(&[ForeignHeader::ContentRange, ForeignHeader::GrpcContentType]);
        Step {
            op,
            transport,
            at_replica: self.rng.percent_chance(50),
            key: self.rng.below(KEYS),
            variant: self.rng.below(1000),
            settings,
            is_retry: self.rng.percent_chance(if op == Op::Resend { 60 } else { 10 }),
            header: has_header.then_some(header),
        }
    }

    fn generate_setting(&mut self, op: Op, transport: Transport, option: RequestOption) -> Setting {
        use Setting::*;
        let age = self.pick(&[0, 0, 0, 1, 1, 2, 3, 6]);
        let quorum = self.pick(&[1, 1, 2, 3, 3, 3, 4]);
        match option {
            // The empty context is a documented no-op in other operations.
            RequestOption::Context if !matches!(op, Op::Put | Op::Delete) && !op.is_batch() => {
                ContextOfAnotherKey
            }
            RequestOption::Context => match self.rng.below(10) {
                0 => ContextOfAnotherKey,
                1..=3 => EmptyContext,
                _ => Context(age),
            },
            RequestOption::Condition => {
                let all = [IfUnchanged(age), IfAbsent, IfPresent, IfAnyOf(age, 4), IfChanged(age)];
                let sendable = match transport {
                    Transport::Http => 5,
                    Transport::Grpc => 3,
                    Transport::Kvctl if matches!(op, Op::Delete | Op::PrefixDelete) => 1,
                    Transport::Kvctl => 2,
                    Transport::Redis => unreachable!("Redis steps are converted from other steps"),
                };
                self.pick(&all[..sendable])
            }
            RequestOption::Ttl
                if matches!(op, Op::Put | Op::Touch | Op::Add) && self.rng.percent_chance(12) =>
            {
                Ttl(SHORT_TTL_MS)
            }
            RequestOption::Ttl => Ttl(self.pick(&[0, HOUR_MS / 2, MAX_TTL_MS, MAX_TTL_MS + 1])),
            RequestOption::RequestId => {
                use RequestIdFormat::*;
                RequestId(self.pick(&[Random, Random, UuidV7, UuidV7, Sequence, Sequence, Delayed]))
            }
            RequestOption::R => R(quorum),
            RequestOption::W => W(quorum),
            RequestOption::Strict => Strict(self.rng.percent_chance(70)),
            RequestOption::Consistency => {
                Consistency(self.pick(&[v1::Consistency::Local, v1::Consistency::Each]))
            }
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len())]
    }
}
