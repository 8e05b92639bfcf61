//! Determines which writes a read-before-write is guaranteed to include.

use crate::placement::preference::{ReplicaSets, WriteSet};
use crate::quorum::read::Read;
use crate::version::object::ReadCoverage;

/// Classifies the responses that `read` has merged so far.
pub fn classify_read(read: &Read, replica_sets: &ReplicaSets) -> ReadCoverage {
    let ReplicaSets { primaries, write, read_by_region, remote, .. } = replica_sets;
    if !remote.is_empty() {
        return ReadCoverage::Partial;
    }
    if read.count_merged_responses(primaries) == primaries.len() {
        return ReadCoverage::All;
    }
    // Each region acknowledges writes on its own, so a total count would prove nothing.
    let read_sets = &write[..read_by_region.len().max(1)];
    // During a transition, the primaries include replicas that are not read. Only a strict quorum is
    // guaranteed to include the writes of the other replica sets.
    let unread = if read.has_strict_quorum() {
        0
    } else {
        primaries.len() - read_sets.iter().map(|set| set.members.len()).sum::<usize>()
    };
    let overlaps = |WriteSet { members, needed }: &WriteSet| {
        read.count_merged_responses(members) + usize::from(*needed) > members.len() + unread
    };
    if read_sets.iter().all(overlaps) && (unread == 0 || read_by_region.is_empty()) {
        ReadCoverage::Quorum
    } else {
        ReadCoverage::Partial
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{LayoutId, Uid};
    use crate::placement::layout::Mode;
    use crate::quorum::read::{ReadSpec, ReadStep};
    use crate::quorum::sizes::Quorum;
    use crate::version::hlc::Counter;
    use crate::version::object::Object;
    use crate::version::vector::{Actor, Clock, Dot};
    use ReadCoverage::{All, Partial};

    /// Returns replica sets with W=2, of which the first `regions` are read.
    fn make_sets(sets: &[[u128; 3]], regions: usize) -> ReplicaSets {
        let to_set = |set: &[u128; 3]| WriteSet { members: set.map(Uid).into(), needed: 2 };
        let write = Vec::from_iter(sets.iter().map(to_set));
        let last = sets.iter().flatten().max().unwrap();
        ReplicaSets {
            primaries: (1..=*last).map(Uid).collect(),
            read: write[..regions].iter().flat_map(|set| set.members.clone()).collect(),
            read_by_region: if regions > 1 { write[..regions].to_vec() } else { Vec::new() },
            write,
            ..ReplicaSets::empty(LayoutId(1))
        }
    }

    /// Starts a read with a quorum of `r`, and queries every replica.
    fn start(sets: &ReplicaSets, mode: Mode, r: u8) -> Read {
        let (mut read, _) = Read::start(ReadSpec {
            quorum: Quorum { n: sets.read.len() as u8, needed: r },
            order: sets.read.clone(),
            fallbacks: Vec::new(),
            blocking_repair: (mode == Mode::Strict).then_some(2),
            other_sets: Vec::new(),
            regions: Vec::new(),
        });
        while !read.hedge().is_empty() {}
        read
    }

    fn classify(sets: &ReplicaSets, mode: Mode, responders: &[u128]) -> ReadCoverage {
        let mut read = start(sets, mode, responders.len() as u8);
        for &responder in responders {
            read.record_reply(Uid(responder), Object::default());
        }
        classify_read(&read, sets)
    }

    #[test]
    fn quorum_coverage_overlaps_the_write_quorum_of_each_region() {
        let one = make_sets(&[[1, 2, 3]], 1);
        let two = make_sets(&[[1, 2, 3], [4, 5, 6]], 2);
        let local = ReplicaSets { remote: vec![Uid(4)], ..one.clone() };
        for mode in [Mode::Sloppy, Mode::Strict] {
            assert_eq!(classify(&one, mode, &[1]), Partial);
            assert_eq!(classify(&one, mode, &[1, 2]), ReadCoverage::Quorum);
            assert_eq!(classify(&one, mode, &[1, 2, 3]), All);
            assert_eq!(classify(&two, mode, &[1, 2, 3, 4]), Partial);
            assert_eq!(classify(&two, mode, &[1, 2, 4, 5]), ReadCoverage::Quorum);
            assert_eq!(classify(&local, mode, &[1, 2, 3]), Partial);
        }
    }

    #[test]
    fn only_a_strict_quorum_can_ignore_the_new_replica_of_a_transition() {
        let moving = make_sets(&[[1, 2, 3], [2, 3, 4]], 1);
        assert_eq!(classify(&moving, Mode::Strict, &[1]), Partial);
        assert_eq!(classify(&moving, Mode::Strict, &[1, 2]), ReadCoverage::Quorum);
        assert_eq!(classify(&moving, Mode::Sloppy, &[1, 2]), Partial);
        assert_eq!(classify(&moving, Mode::Sloppy, &[1, 2, 3]), ReadCoverage::Quorum);
    }

    #[test]
    fn replica_does_not_count_unless_its_copy_was_merged() {
        let sets = make_sets(&[[1, 2, 3]], 1);
        let written = |actor| {
            let dot = Dot { actor: Actor(actor), counter: Counter(1) };
            Object::from_parts(Clock::from_dots([dot]), [])
        };
        for has_responded in [false, true] {
            let mut read = start(&sets, Mode::Strict, 2);
            read.record_reply(Uid(1), written(1));
            assert_eq!(read.record_reply(Uid(2), Object::default()), [ReadStep::Repair(Uid(2))]);
            if has_responded {
                read.record_reply(Uid(3), written(3));
            }
            assert_eq!(read.record_repair(Uid(3), true), [ReadStep::Respond]);
            assert_eq!(read.merged().clock(), written(1).clock());
            assert_eq!(classify_read(&read, &sets), ReadCoverage::Quorum);
        }
    }
}
