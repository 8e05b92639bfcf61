//! Describes how a plan affects the replicas and quorums of each keyspace.

use kvd_cluster::node::wire::mode_to_wire;
use kvd_core::health::forecast::{
    LiveCopies, compute_nominal_availability, find_outgrown_keyspaces,
};
use kvd_core::health::safety::QuorumAvailability;
use kvd_core::health::summary::format_names;
use kvd_core::id::KeyspaceId;
use kvd_core::placement::layout::{Keyspace, Layout};
use proto::v1::{PlanKeyspace, QuorumMeaning};
use std::collections::BTreeMap;

/// Maximum number of outgrown keyspaces that get a warning of their own.
const OUTGROWN_SHOWN: usize = 3;

/// Lists the keyspaces that change their quorum settings or lose live replicas, sorted by name.
pub(super) fn build_plan_keyspaces(
    layout: &Layout,
    child: &Layout,
    live_copies: &BTreeMap<KeyspaceId, LiveCopies>,
) -> Vec<PlanKeyspace> {
    let settings = |keyspace: &Keyspace| (keyspace.replication(), keyspace.mode);
    let changed = child.keyspaces().values().filter(|after| {
        layout.keyspace_by_id(after.id()).is_some_and(|before| settings(before) != settings(after))
    });
    let changed = Vec::from_iter(changed.map(Keyspace::id));
    let [quorums, quorums_after] = [layout, child].map(|layout| describe_quorums(layout, &changed));

    let describe = |(id, copies): (&KeyspaceId, &LiveCopies)| {
        let keyspace = PlanKeyspace {
            name: child.keyspace_by_id(*id)?.name.clone(),
            min_live_copies_now: copies.min_now.into(),
            min_live_copies: copies.min.into(),
            partitions_losing_copies: copies.partitions_reduced,
            quorum: quorums.get(id).copied(),
            quorum_after: quorums_after.get(id).copied(),
        };
        (keyspace.quorum.is_some() || copies.partitions_reduced > 0).then_some(keyspace)
    };
    let mut keyspaces = Vec::from_iter(live_copies.iter().filter_map(describe));
    keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
    keyspaces
}

fn describe_quorums(layout: &Layout, ids: &[KeyspaceId]) -> BTreeMap<KeyspaceId, QuorumMeaning> {
    if ids.is_empty() {
        return BTreeMap::new(); // avoids copying the layout
    }
    let keyspaces = ids.iter().filter_map(|id| layout.keyspace_by_id(*id));
    let availability = compute_nominal_availability(layout, keyspaces.clone());
    (keyspaces.zip(availability))
        .map(|(keyspace, availability)| (keyspace.id(), quorum_to_wire(keyspace, availability)))
        .collect()
}

/// Converts a keyspace's quorum settings and their availability to protobuf.
pub(crate) fn quorum_to_wire(keyspace: &Keyspace, meaning: QuorumAvailability) -> QuorumMeaning {
    QuorumMeaning {
        n: keyspace.quorum_n().into(),
        r: keyspace.r.into(),
        w: keyspace.w.into(),
        mode: mode_to_wire(keyspace.mode).into(),
        gets_fail: meaning.gets_fail,
        puts_fail: meaning.puts_fail,
        gets_survive: meaning.get_fault_tolerance.into(),
        puts_survive: meaning.put_fault_tolerance.into(),
        overlaps: keyspace.has_overlapping_quorums(),
        per_region: keyspace.is_regional(),
    }
}

/// Warns about the keyspaces that keep too few replicas although the cluster has grown from
/// `members_before` nodes.
pub(super) fn build_growth_warnings(layout: &Layout, members_before: usize) -> Vec<String> {
    if layout.members().len() <= members_before {
        return Vec::new();
    }
    let outgrown = find_outgrown_keyspaces(layout, members_before);
    let (shown, others) = outgrown.split_at(outgrown.len().min(OUTGROWN_SHOWN));

    let to_warning = |&(Keyspace { name, n, .. }, recommended): &(&Keyspace, u8)| {
        let copies = if *n == 1 { "one copy".to_owned() } else { format!("{n} copies") };
        let majority = recommended / 2 + 1;
        format!(
            "keyspace {name} still has only {copies} of its data, because adding nodes does not \
             raise N; to keep {recommended} copies: kvctl quorum set -k {name} --n {recommended} \
             --r {majority} --w {majority}"
        )
    };
    let others = Vec::from_iter(others.iter().map(|(keyspace, _)| keyspace.name.clone()));
    let others = format_names(&others, "", "")
        .map(|names| format!("the same applies to {names}; to list each N: kvctl keyspaces list"));
    shown.iter().map(to_warning).chain(others).collect()
}
