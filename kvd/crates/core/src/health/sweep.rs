//! Evaluates the availability of a whole ring without modelling each partition.
//!
//! Two partitions that are not in transition behave identically if their replicas are in the same
//! states, unless the outcome depends on their fallbacks. One partition therefore represents each
//! pattern of states. There are few patterns, even if a whole zone or region is down.

use super::availability::{NodeStates, NodeStatesView, Partition, iter_view_regions};
use super::margins::{QuorumMargins, compute_margins};
use crate::id::KeyspaceId;
use crate::placement::history::History;
use crate::placement::layout::{Keyspace, Member, Mode, REPLICAS_MAX, RegionId};
use bytes::Bytes;
use proto_base::token::Token;
use std::collections::{BTreeMap, BTreeSet};

/// The number of bits that one replica occupies in a pattern.
const STATE_BITS: u32 = 4;
const _: () = assert!(REPLICAS_MAX as u32 * STATE_BITS <= u64::BITS);

/// Returns the result of `evaluate` for each partition of `keyspace`, in ring order. The result may
/// depend on the states of the replicas, but not on their identities.
pub(super) fn map_partitions<T: Copy>(
    history: &History,
    keyspace: &Keyspace,
    states: &NodeStates,
    evaluate: impl Fn(&Partition<'_>, &NodeStatesView<'_>) -> T,
) -> Vec<T> {
    let (head, bits, id) = (history.head(), history.partition_bits(), keyspace.id());
    let nodes = NodeStatesView::new(states);
    let census = nodes.take_census(head);
    let nodes = nodes.with_census(&census);
    let NodeStates { up, read_eligible, recoveries, full, drained } = states;
    let encode = |member: &Member| {
        let sets = [up, full, drained, read_eligible].into_iter();
        sets.fold(0_u8, |state, set| (state << 1) | u8::from(set.contains(&member.uid)))
    };
    let by_slot: Vec<u8> = head.members().iter().map(encode).collect();
    let table = &head.tables()[&keyspace.table()];
    let moving = history.transitions().partitions_in_transition();
    let mut moving = moving[moving.partition_point(|it| it.0 < id)..].iter().peekable();
    let (mut known, mut last) = (BTreeMap::<u64, T>::new(), None::<(u64, T)>);
    let evaluate_at = |at: u32| {
        if moving.next_if(|it| **it == (id, at)).is_some() {
            return evaluate(&Partition::new(history, keyspace, at), &nodes);
        }
        let mut pattern = 0_u64;
        for slot in table.row(at >> (bits - head.partition_bits())) {
            pattern = (pattern << STATE_BITS) | u64::from(by_slot[usize::from(*slot)]);
            if !recoveries.is_empty() {
                let uid = head.members()[usize::from(*slot)].uid;
                pattern |= u64::from(states.is_read_eligible(uid, id, Token::range(at, bits).0));
            }
        }
        if last.is_none_or(|(previous, _)| previous != pattern) {
            last = known.get(&pattern).map(|result| (pattern, *result));
        }
        if let Some((_, result)) = last {
            return result;
        }
        let partition = Partition::new(history, keyspace, at);
        let result = evaluate(&partition, &nodes);
        if !partition.has_used_fallbacks() {
            known.insert(pattern, result);
        }
        result
    };
    (0..1_u32 << bits).map(evaluate_at).collect()
}

/// Returns the result of `evaluate` for each keyspace of the newest layout. Keyspaces that are not
/// in transition share one result if they have the same replication settings.
pub fn map_keyspaces<T: Clone>(
    history: &History,
    evaluate: impl Fn(&Keyspace) -> T,
) -> Vec<(&Keyspace, T)> {
    let mut settings: Vec<Option<(_, Mode, _)>> = Vec::new();
    let (mut known, mut results) = (Vec::<T>::new(), Vec::new());
    for (id, keyspace) in history.serving().keyspaces() {
        let own = history
            .stable_origin(*id)
            .map(|_| (keyspace.replication(), keyspace.mode, keyspace.conflicts));
        let same = settings.iter().position(|other| own.is_some() && own == *other);
        if same.is_none() {
            settings.push(own);
            known.push(evaluate(keyspace));
        }
        results.push((keyspace, known[same.unwrap_or(known.len() - 1)].clone()));
    }
    results
}

/// Computes the quorum margins of a keyspace of the newest layout.
pub fn compute_keyspace_margins(
    history: &History,
    keyspace: &Keyspace,
    states: &NodeStates,
) -> QuorumMargins {
    let all = map_partitions(history, keyspace, states, |it, nodes| it.availability(nodes));
    compute_margins(keyspace, all)
}

/// Returns a bitmap, least significant bit first, of the partitions in which some requests fail, for
/// each keyspace whose `margins` count failures. A healthy ring therefore needs no sweep.
pub fn find_failing_partitions(
    history: &History,
    margins: &[(&Keyspace, QuorumMargins)],
    states: &NodeStates,
) -> BTreeMap<KeyspaceId, Bytes> {
    let failing = margins.iter().filter(|(_, it)| it.gets_fail + it.puts_fail > 0);
    let failing = BTreeSet::from_iter(failing.map(|(keyspace, _)| keyspace.id()));
    let pack = |bits: &[bool]| bits.iter().rfold(0, |byte, bit| byte << 1 | u8::from(*bit));
    let bitmaps = map_keyspaces(history, |keyspace| {
        failing.contains(&keyspace.id()).then(|| {
            let flags = map_partitions(history, keyspace, states, |partition, nodes| {
                partition.availability(nodes).has_failures()
            });
            Bytes::from_iter(flags.chunks(8).map(pack))
        })
    });
    bitmaps.into_iter().filter_map(|(keyspace, bitmap)| Some((keyspace.id(), bitmap?))).collect()
}

/// Returns the pairs of a keyspace and a region in which some of that keyspace's requests fail.
pub fn find_failing_keyspaces<'a>(
    history: &'a History,
    states: &NodeStates,
    regions: &'a BTreeSet<RegionId>,
) -> BTreeSet<(&'a str, &'a RegionId)> {
    let failing_views = map_keyspaces(history, |keyspace| {
        let masks = map_partitions(history, keyspace, states, |partition, nodes| {
            to_mask(partition.views().iter().map(|it| it.availability(nodes).has_failures()))
        });
        masks.into_iter().fold(0_u16, |all, mask| all | mask)
    });
    let mut failing = BTreeSet::new();
    for (keyspace, mask) in failing_views {
        for region in regions {
            // The first view serves the regions without replicas.
            let view = iter_view_regions(keyspace).position(|it| it == Some(region)).unwrap_or(0);
            if (mask >> view) & 1 == 1 {
                failing.insert((&keyspace.name[..], region));
            }
        }
    }
    failing
}

/// Packs one flag for each view of a partition, starting with the lowest bit.
pub(super) fn to_mask(flags: impl Iterator<Item = bool>) -> u16 {
    flags.enumerate().fold(0, |mask, (at, flag)| mask | (u16::from(flag) << at))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::availability::iter_partitions;
    use crate::id::Uid;
    use crate::placement::layout::samples::{sample_keyspace, sample_members};
    use crate::placement::layout::{Change, Layout};
    use test_support::tier::by_tier;

    /// Returns a settled history with two regions, and the same history while a node joins.
    fn build_histories(mode: Mode, is_global: bool) -> [History; 2] {
        let mut members = sample_members(&[1; 28], 1, 0);
        members[..5].iter_mut().for_each(|member| member.region = RegionId::new("us"));
        let joining = members.pop().unwrap();
        let mut keyspace = Keyspace { mode, ..sample_keyspace("default", 3) };
        keyspace.set_regions(vec![(RegionId::DEFAULT, 3), (RegionId::new("us"), 2)], is_global);
        let settled = History::new(Layout::genesis("test", members, keyspace).unwrap());
        let child = settled.head().with_changes(&[Change::Add(joining)], Vec::new(), None);
        [settled.with_child(child.unwrap()).unwrap(), settled]
    }

    /// Returns states in which the first `down` members are down and some others are impaired.
    fn build_states(history: &History, down: usize) -> NodeStates {
        let up: BTreeSet<Uid> = history.members().iter().skip(down).map(|it| it.uid).collect();
        let every = |step: usize| BTreeSet::from_iter(up.iter().copied().skip(step).step_by(step));
        let (read_eligible, full, drained) = (&up - &every(5), every(6), every(7));
        NodeStates { up, read_eligible, full, drained, ..NodeStates::default() }
    }

    fn assert_equivalent<T: Copy + PartialEq + std::fmt::Debug>(
        history: &History,
        states: &NodeStates,
        evaluate: impl Fn(&Partition<'_>, &NodeStatesView<'_>) -> T,
    ) {
        let keyspace = history.head().keyspace("default").unwrap();
        let nodes = NodeStatesView::new(states);
        let each: Vec<T> =
            iter_partitions(history, keyspace).map(|it| evaluate(&it, &nodes)).collect();
        assert_eq!(map_partitions(history, keyspace, states, evaluate), each);
    }

    #[test]
    fn sweep_matches_the_evaluation_of_every_partition() {
        let kinds = [(Mode::Sloppy, false), (Mode::Sloppy, true), (Mode::Strict, false)];
        for history in kinds.into_iter().flat_map(|(mode, global)| build_histories(mode, global)) {
            for down in by_tier(vec![5], vec![1, 5, 25]) {
                let states = build_states(&history, down);
                assert_equivalent(&history, &states, |it, nodes| it.availability(nodes));
                assert_equivalent(&history, &states, |it, nodes| it.fault_tolerance(nodes));
                assert_equivalent(&history, &states, |it, nodes| {
                    (it.is_below_quorum(nodes), it.count_live_copies(&states.up))
                });
            }
        }
    }

    #[test]
    fn partition_fails_if_one_region_has_no_quorum() {
        let [_, history] = build_histories(Mode::Strict, false);
        let keyspace = history.head().keyspace("default").unwrap();
        for down in [0, 1] {
            let up = build_states(&history, down).up;
            let states = NodeStates { read_eligible: up.clone(), up, ..NodeStates::default() };
            let margins = [(keyspace, compute_keyspace_margins(&history, keyspace, &states))];
            let bitmap = find_failing_partitions(&history, &margins, &states);
            let bitmap = bitmap.get(&keyspace.id()).cloned().unwrap_or_default();
            assert_eq!(bitmap.is_empty(), down == 0);
            // The failed node is in the region that needs both of its replicas.
            for (at, partition) in iter_partitions(&history, keyspace).enumerate() {
                let fails = bitmap.get(at / 8).is_some_and(|byte| (byte >> (at % 8)) & 1 == 1);
                assert_eq!(fails, partition.count_live_copies(&states.up) < 5, "partition {at}");
            }
        }
    }

    #[test]
    fn region_outage_needs_one_evaluation() {
        let [_, history] = build_histories(Mode::Sloppy, false);
        let up = build_states(&history, 5).up;
        let states = NodeStates { read_eligible: up.clone(), up, ..NodeStates::default() };
        let keyspace = history.head().keyspace("default").unwrap();
        let evaluations = std::cell::Cell::new(0);
        map_partitions(&history, keyspace, &states, |partition, nodes| {
            evaluations.set(evaluations.get() + 1);
            [0, 1].map(|view: usize| partition.views()[view].availability(nodes))
        });
        assert_eq!(evaluations.get(), 1);
        let regions = BTreeSet::from([RegionId::DEFAULT, RegionId::new("us")]);
        let failing = find_failing_keyspaces(&history, &states, &regions);
        assert_eq!(Vec::from_iter(failing), [("default", &RegionId::new("us"))]);
    }
}
