//! Aggregates the availability of a keyspace's partitions into its quorum margins.

use crate::health::availability::PartitionAvailability;
use crate::placement::layout::Keyspace;

/// The current availability of a keyspace, expressed as the number of partitions in each state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuorumMargins {
    /// The total number of partitions in the keyspace.
    pub partitions: u32,
    /// The number of partitions in which gets fail.
    pub gets_fail: u32,
    /// The number of partitions in which puts fail.
    pub puts_fail: u32,
    /// The number of partitions that are below their read or write quorum but still serve some
    /// requests by using fallbacks.
    pub by_fallbacks: u32,
    /// The number of partitions that would lose their read or write quorum if one more of their
    /// replicas failed.
    pub no_margin: u32,
    /// The partition with the fewest spare replicas, as `(partition, spare replicas)`. A spare
    /// replica is one in excess of the read and write quorums.
    pub worst_partition: (u32, i32),
}

/// The side of a network partition that a node is on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    /// The node reaches a majority of the voters.
    Majority,
    /// The node does not reach a majority of the voters.
    Minority,
}

impl QuorumMargins {
    /// Returns the number of failing partitions if clients should use other nodes instead of the one
    /// that observed these margins. A few failing partitions affect every node. So does a quorum that
    /// even the majority cannot form, and clients can then still use the other quorum.
    pub fn find_unreadiness(&self, side: Side) -> Option<u32> {
        let failing = match side {
            Side::Majority => self.gets_fail.min(self.puts_fail),
            Side::Minority => self.gets_fail.max(self.puts_fail),
        };
        (2 * failing > self.partitions).then_some(failing)
    }
}

/// Aggregates per-partition availability into the quorum margins of a keyspace.
pub fn compute_margins(
    keyspace: &Keyspace,
    availabilities: impl IntoIterator<Item = PartitionAvailability>,
) -> QuorumMargins {
    let mut margins = QuorumMargins { worst_partition: (0, i32::MAX), ..QuorumMargins::default() };
    for (at, service) in (0..).zip(availabilities) {
        let is_last = (service.gets.spare == 0 && keyspace.r < keyspace.quorum_n())
            || (service.puts.spare == 0 && keyspace.w < keyspace.quorum_n());
        margins.partitions += 1;
        margins.gets_fail += u32::from(service.gets.fail);
        margins.puts_fail += u32::from(service.puts.fail);
        margins.by_fallbacks += u32::from(service.uses_fallbacks);
        margins.no_margin += u32::from(is_last && !service.is_below_quorum());
        if service.spare() < margins.worst_partition.1 {
            margins.worst_partition = (at, service.spare());
        }
    }
    margins
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::availability::RequestAvailability;
    use crate::placement::layout::{ConflictPolicy, Mode};

    fn make_keyspace(name: &str, r: u8, w: u8) -> Keyspace {
        let mode = Mode::Strict;
        Keyspace {
            name: name.into(),
            n: 3,
            r,
            w,
            mode,
            compression: None,
            conflicts: ConflictPolicy::Siblings,
            group_by: None,
            ttl_ms: 0,
            ttl_max_ms: 0,
            quota: Default::default(),
            value_bytes_max: 1024,
            stamp: 1,
            generation: 0,
            original_name: None,
            n_origin: Default::default(),
            is_global: Default::default(),
            regions: Default::default(),
        }
    }

    /// Computes the quorum margins. `live[i]` and `readable[i]` are the numbers of replicas of
    /// partition `i` that can serve writes and reads, respectively.
    fn make_margins(keyspace: &Keyspace, live: &[u8], readable: &[u8]) -> QuorumMargins {
        let answers = |there: u8, needed: u8| {
            let spare = i32::from(there) - i32::from(needed);
            RequestAvailability { fail: spare < 0 && keyspace.mode == Mode::Strict, spare }
        };
        let service = |(live, readable): (&u8, &u8)| {
            PartitionAvailability::new(answers(*readable, keyspace.r), answers(*live, keyspace.w))
        };
        compute_margins(keyspace, live.iter().zip(readable).map(service))
    }

    #[test]
    fn one_node_down_reduces_margin() {
        let default = make_keyspace("default", 2, 2);
        let margins = make_margins(&default, &[3, 2, 2, 3], &[3, 2, 2, 3]);
        assert_eq!((margins.no_margin, margins.worst_partition), (2, (1, 0)));
    }

    #[test]
    fn sloppy_keyspace_below_its_quorum_uses_fallbacks() {
        let sloppy = Keyspace { mode: Mode::Sloppy, ..make_keyspace("default", 2, 2) };
        let margins = make_margins(&sloppy, &[3, 1, 2], &[3, 1, 2]);
        assert_eq!(
            (margins.by_fallbacks, margins.no_margin, margins.worst_partition),
            (1, 1, (1, -1))
        );
    }

    #[test]
    fn node_that_lost_data_counts_toward_write_quorum_but_not_strict_read_quorum() {
        let strict = make_keyspace("billing", 2, 2);
        let margins = make_margins(&strict, &[3, 2], &[2, 1]);
        assert_eq!((margins.gets_fail, margins.puts_fail, margins.no_margin), (1, 0, 1));
    }
}
