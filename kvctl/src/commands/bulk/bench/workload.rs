//! Chooses the operation and key of each benchmark request. This module performs no I/O, and the
//! caller supplies the random number generator.

use super::ledger::Ledger;
use super::rng::Rng;
use crate::args::{Distribution, Mix};

/// A type of benchmark request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Get,
    Put,
    /// A read-modify-write: a get, followed by a put that replaces its result.
    ReadModifyWrite,
}

impl Operation {
    pub(super) const ALL: [Self; 3] = [Self::Get, Self::Put, Self::ReadModifyWrite];

    /// Returns the operation's name in reports.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::ReadModifyWrite => "change",
        }
    }
}

/// The next request to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NextRequest {
    pub operation: Operation,
    pub key: u64,
}

/// A request mix and its key distribution.
#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    pub mix: Mix,
    pub distribution: Distribution,
}

impl Workload {
    pub(super) fn new(mix: Mix, distribution: Option<Distribution>) -> Self {
        let usual = match mix {
            Mix::A | Mix::B | Mix::C | Mix::F => Distribution::Zipfian,
            Mix::D => Distribution::Latest,
            Mix::Get | Mix::Put => Distribution::Uniform,
        };
        Self { mix, distribution: distribution.unwrap_or(usual) }
    }

    /// Returns whether the workload reads keys. If it does, the keys must be loaded before the run.
    pub(super) fn has_reads(self) -> bool {
        self.mix != Mix::Put
    }

    /// Returns whether the workload inserts new keys.
    pub(super) fn has_inserts(self) -> bool {
        self.mix == Mix::D
    }

    /// Chooses the operation and key of the next request.
    pub(super) fn next(self, rng: &mut Rng, ledger: &Ledger) -> NextRequest {
        let percent = rng.below(100);
        let operation = match self.mix {
            Mix::A if percent < 50 => Operation::Put,
            Mix::B | Mix::D if percent < 5 => Operation::Put,
            Mix::F if percent < 50 => Operation::ReadModifyWrite,
            Mix::Put => Operation::Put,
            _ => Operation::Get,
        };
        let added =
            if self.has_inserts() && operation == Operation::Put { ledger.add() } else { None };
        let key = added.unwrap_or_else(|| self.key(rng, ledger));
        NextRequest { operation, key }
    }

    fn key(self, rng: &mut Rng, ledger: &Ledger) -> u64 {
        let given = ledger.allocated();
        let key = match self.distribution {
            Distribution::Uniform => return rng.below(given),
            Distribution::Zipfian => return rng.zipfian(given),
            Distribution::Latest => given - 1 - rng.zipfian(given),
        };
        // The first put of the newest keys may still be in flight.
        let exists = |key: &u64| !self.has_inserts() || ledger.acknowledged(*key) > 0;
        (0..=key).rev().find(exists).unwrap_or(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draw_requests(mix: Mix, ledger: &Ledger) -> Vec<NextRequest> {
        let workload = Workload::new(mix, None);
        let mut rng = Rng::new(3);
        (0..10_000).map(|_| workload.next(&mut rng, ledger)).collect()
    }

    #[test]
    fn each_mix_has_its_documented_proportions() {
        for (mix, operation, percent) in [
            (Mix::A, Operation::Put, 50),
            (Mix::B, Operation::Put, 5),
            (Mix::C, Operation::Get, 100),
            (Mix::D, Operation::Put, 5),
            (Mix::F, Operation::ReadModifyWrite, 50),
            (Mix::Get, Operation::Get, 100),
            (Mix::Put, Operation::Put, 100),
        ] {
            let ledger = Ledger::new(100, 1000);
            (0..100).for_each(|key| ledger.acknowledge(key, 1));
            let drawn = draw_requests(mix, &ledger);
            let found = drawn.iter().filter(|next| next.operation == operation).count();
            assert!(found.abs_diff(percent * 100) < 200, "{mix:?}: {found} of {}", drawn.len());
        }
    }

    #[test]
    fn new_keys_are_read_only_after_acknowledgement() {
        let ledger = Ledger::new(10, 100);
        (0..10).for_each(|key| ledger.acknowledge(key, 1));
        let drawn = draw_requests(Mix::D, &ledger);
        assert_eq!(ledger.allocated(), 110, "the ledger must be full");
        let of = |operation| drawn.iter().filter(move |next| next.operation == operation);
        assert!(of(Operation::Get).all(|next| next.key < 10), "only acknowledged keys may be read");
        assert!(of(Operation::Put).take(100).map(|next| next.key).eq(10..110));
    }
}
