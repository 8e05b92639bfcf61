//! Chooses the operation and key of each benchmark request. This module performs no I/O, and the
//! caller supplies the random number generator.

use super::ledger::Ledger;
use super::{Distribution, WorkloadMix};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand_distr::Zipf;

/// The Zipfian skew constant, as in YCSB.
const SKEW: f64 = 0.99;

/// A type of benchmark request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Get,
    Put,
    /// A get followed by a put that overwrites the values returned by the get.
    ReadModifyWrite,
}

impl Operation {
    pub(super) const ALL: [Self; 3] = [Self::Get, Self::Put, Self::ReadModifyWrite];

    /// Returns the name under which the operation appears in benchmark reports.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::ReadModifyWrite => "change",
        }
    }
}

/// The operation and key chosen for a client's next benchmark request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NextRequest {
    pub operation: Operation,
    pub key: u64,
}

/// A benchmark workload: the mix of operation types and the distribution of the keys that they
/// access.
#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    pub mix: WorkloadMix,
    pub distribution: Distribution,
}

impl Workload {
    pub(super) fn new(mix: WorkloadMix, distribution: Option<Distribution>) -> Self {
        let usual = match mix {
            WorkloadMix::A | WorkloadMix::B | WorkloadMix::C | WorkloadMix::F => {
                Distribution::Zipfian
            }
            WorkloadMix::D => Distribution::Latest,
            WorkloadMix::Get | WorkloadMix::Put => Distribution::Uniform,
        };
        Self { mix, distribution: distribution.unwrap_or(usual) }
    }

    /// Returns whether the workload includes reads. Such a workload requires its keys to be written
    /// before the benchmark starts.
    pub(super) fn has_reads(self) -> bool {
        self.mix != WorkloadMix::Put
    }

    /// Returns whether the workload inserts new keys.
    pub(super) fn has_inserts(self) -> bool {
        self.mix == WorkloadMix::D
    }

    /// Chooses the operation and key of the next request.
    pub(super) fn next_request(self, rng: &mut SmallRng, ledger: &Ledger) -> NextRequest {
        let percent = rng.random_range(0..100);
        let operation = match self.mix {
            WorkloadMix::A if percent < 50 => Operation::Put,
            WorkloadMix::B | WorkloadMix::D if percent < 5 => Operation::Put,
            WorkloadMix::F if percent < 50 => Operation::ReadModifyWrite,
            WorkloadMix::Put => Operation::Put,
            _ => Operation::Get,
        };
        let added = if self.has_inserts() && operation == Operation::Put {
            ledger.allocate_key()
        } else {
            None
        };
        let key = added.unwrap_or_else(|| self.choose_key(rng, ledger));
        NextRequest { operation, key }
    }

    fn choose_key(self, rng: &mut SmallRng, ledger: &Ledger) -> u64 {
        let given = ledger.allocated_keys();
        let key = match self.distribution {
            Distribution::Uniform => return rng.random_range(0..given),
            Distribution::Zipfian => return draw_zipfian(rng, given),
            Distribution::Latest => given - 1 - draw_zipfian(rng, given),
        };
        // The first put of the newest keys may still be in flight.
        let exists = |key: &u64| !self.has_inserts() || ledger.last_acknowledged_put(*key) > 0;
        (0..=key).rev().find(exists).unwrap_or(key)
    }
}

/// Returns a Zipf-distributed index below `keys`, with 0 as the most likely value.
fn draw_zipfian(rng: &mut SmallRng, keys: u64) -> u64 {
    let ranks = Zipf::new(keys as f64, SKEW).expect("a benchmark has at least one key");
    // Rounding can push the rank past the last key.
    (rng.sample(ranks) as u64).min(keys) - 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    fn draw_requests(mix: WorkloadMix, ledger: &Ledger) -> Vec<NextRequest> {
        let workload = Workload::new(mix, None);
        let mut rng = SmallRng::seed_from_u64(3);
        (0..10_000).map(|_| workload.next_request(&mut rng, ledger)).collect()
    }

    #[test]
    fn each_mix_has_its_documented_proportions() {
        for (mix, operation, percent) in [
            (WorkloadMix::A, Operation::Put, 50),
            (WorkloadMix::B, Operation::Put, 5),
            (WorkloadMix::C, Operation::Get, 100),
            (WorkloadMix::D, Operation::Put, 5),
            (WorkloadMix::F, Operation::ReadModifyWrite, 50),
            (WorkloadMix::Get, Operation::Get, 100),
            (WorkloadMix::Put, Operation::Put, 100),
        ] {
            let ledger = Ledger::new(100, 1000);
            (0..100).for_each(|key| ledger.acknowledge(key, 1));
            let drawn = draw_requests(mix, &ledger);
            let found = drawn.iter().filter(|next| next.operation == operation).count();
            assert!(found.abs_diff(percent * 100) < 200, "{mix:?}: {found} of {}", drawn.len());
        }
    }

    #[test]
    fn first_key_has_its_zipfian_share() {
        let drawn = draw_requests(WorkloadMix::C, &Ledger::new(100, 0));
        let expected = 10_000.0 / (1..=100).map(|rank| f64::from(rank).powf(-0.99)).sum::<f64>();
        let found = drawn.iter().filter(|next| next.key == 0).count();
        assert!(found.abs_diff(expected as usize) < 150, "found {found}, expected {expected}");
    }

    #[test]
    fn new_keys_are_read_only_after_acknowledgement() {
        let ledger = Ledger::new(10, 100);
        (0..10).for_each(|key| ledger.acknowledge(key, 1));
        let drawn = draw_requests(WorkloadMix::D, &ledger);
        assert_eq!(ledger.allocated_keys(), 110, "the ledger must be full");
        let of = |operation| drawn.iter().filter(move |next| next.operation == operation);
        assert!(of(Operation::Get).all(|next| next.key < 10), "only acknowledged keys may be read");
        assert!(of(Operation::Put).take(100).map(|next| next.key).eq(10..110));
    }
}
