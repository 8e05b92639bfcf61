//! Describes how a plan affects the replicas and quorums of each keyspace.

use kvd_cluster::node::wire::{mode_to_wire, regions_to_wire};
use kvd_core::health::forecast::{
    LiveCopies, compute_nominal_availability, find_outgrown_keyspaces,
};
use kvd_core::health::safety::QuorumAvailability;
use kvd_core::id::KeyspaceId;
use kvd_core::placement::layout::{DEFAULT_N, Keyspace, Layout, NOrigin, RegionId};
use proto::prose::format_names;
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
    let outgrown = find_outgrown_keyspaces(layout, members_before);
    let (shown, others) = outgrown.split_at(outgrown.len().min(OUTGROWN_SHOWN));

    let to_warning =
        |&(keyspace, region): &(&Keyspace, &RegionId)| describe_low_n(layout, keyspace, region);
    let others = Vec::from_iter(others.iter().map(|(keyspace, _)| keyspace.name.clone()));
    let others = format_names(&others, "", "")
        .map(|names| format!("the same applies to {names}; to list each N: kvctl keyspaces list"));
    shown.iter().map(to_warning).chain(others).collect()
}

/// Describes the low replica count of `keyspace` in `region`, and the operator's choices.
fn describe_low_n(layout: &Layout, keyspace: &Keyspace, region: &RegionId) -> String {
    let (name, sizes) = (&keyspace.name, layout.region_capacities());
    let supported_n = |region: &RegionId| sizes.get(region).map_or(0, |size| DEFAULT_N.min(*size));
    let mut raised = keyspace.clone();
    let counts = keyspace.region_counts().map(|(id, n)| (id.clone(), n.max(supported_n(id))));
    raised.set_regions(counts.collect(), keyspace.is_global);
    let [confirm, raise] = [keyspace, &raised].map(|keyspace| {
        let counts = regions_to_wire(&keyspace.table(), layout);
        let counts = Vec::from_iter(counts.iter().map(|it| format!("{}={}", it.region, it.n)));
        if counts.len() > 1 {
            ["kvctl", "quorum set -k", name, "--regions", &counts.join(",")].join(" ")
        } else {
            format!("kvctl quorum set -k {name} --n {}", keyspace.n)
        }
    });

    let has_one_copy = keyspace.region_counts().any(|(id, n)| id == region && n == 1);
    let copies = if has_one_copy { "one copy" } else { "two copies" };
    let mut problem = format!("keyspace {name} still has only {copies} of its data");
    if keyspace.region_counts().count() > 1 {
        problem += &format!(" in region {}", layout.region_name(region));
    }
    let target = supported_n(region);
    let raise = format!("to keep {target} copies once the nodes have joined: {raise}");
    match keyspace.n_origin {
        NOrigin::Explicit => format!("{problem}, as configured; {raise}"),
        NOrigin::Automatic if target < DEFAULT_N => {
            format!("{problem}; it gets {DEFAULT_N} copies when a third node joins the region")
        }
        NOrigin::Automatic | NOrigin::Unconfirmed => {
            format!("{problem}; if that is intended, confirm it with `{confirm}`; {raise}")
        }
    }
}
