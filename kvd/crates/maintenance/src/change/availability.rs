//! Warns about the effects of unavailable nodes on a plan.

use super::resolved::ResolvedChanges;
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::availability::NodeStates;
use kvd_core::health::sweep::compute_keyspace_margins;
use kvd_core::id::Uid;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Keyspace, Layout, Mode};
use proto::prose::format_names;
use std::collections::{BTreeMap, BTreeSet};

/// Returns warnings if the change that produces `child` cannot be applied yet, cannot complete, or
/// would make requests fail while the nodes are in their current state.
pub(super) fn build_availability_warnings(
    node: &Node,
    cluster: &Cluster,
    intent: &ResolvedChanges,
    child: &Layout,
) -> Vec<String> {
    let mut states =
        presence::classify_members(node, cluster, presence::list_up_members(node, cluster));
    let mut warnings = Vec::new();
    if let Err(error) = cluster.history.check_layout_limit(child) {
        warnings.push(format!("this plan cannot be applied yet because {error}"));
    }
    // A new address reconnects a node.
    let is_moved = |uid: &Uid| {
        child
            .member(*uid)
            .zip(cluster.peers.get(uid))
            .is_some_and(|(it, peer)| it.address != peer.address)
    };
    let mut down = presence::list_unreachable_members(node, cluster);
    down.retain(|uid| !is_moved(uid) && !intent.dead.contains(uid));
    if !intent.dead.is_empty() && !cluster.is_majority_reachable() {
        let kept = cluster
            .peers
            .keys()
            .filter(|uid| !cluster.is_usable(**uid) && !intent.dead.contains(uid));
        warnings.extend(format_names(&cluster.names_of(kept), "", "").map(|names| {
            format!("no majority is reachable, and this plan does not remove {names}. First restart any nodes that can be restarted, because they may have newer cluster changes. Then include all lost nodes in the plan")
        }));
    }
    if intent.dead.is_empty() && !cluster.is_majority_reachable() {
        warnings.push("no majority is reachable, so this change can only be provisional. Addresses, default TTLs, compression and maximum value sizes take effect on the reachable nodes, as do new keyspaces, modes, R and W unless the keyspace is linearizable; everything else waits for a majority".into());
        warnings.extend(build_overlap_warnings(cluster, child));
    } else if !down.is_empty() {
        warnings.extend(build_wait_warnings(cluster, child, &down));
    }
    if !cluster.history.undecided().changes.is_empty()
        && intent.dead.is_empty()
        && intent.cancels.is_empty()
    {
        warnings.push("this change will be applied after the pending provisional changes, whose effects on nodes and replica counts this plan does not show".into());
    }
    warnings.extend(build_truncation_warnings(cluster, child, &down));
    if !states.full.is_empty() {
        warnings.extend(build_full_disk_warning(cluster, child, &states.full));
    }
    for joining in child.members().iter().filter(|it| cluster.layout.member(it.uid).is_none()) {
        states.up.insert(joining.uid);
        states.read_eligible.insert(joining.uid);
    }
    warnings.extend(build_quorum_warnings(&cluster.history, child, &states));
    warnings
}

/// Names the keyspaces whose provisional quorums need not overlap those of the other nodes.
fn build_overlap_warnings(cluster: &Cluster, child: &Layout) -> Vec<String> {
    let is_weakened = |after: &&Keyspace| {
        cluster.history.head().keyspace_by_id(after.id()).is_some_and(|before| {
            !before.is_linearizable()
                && (after.r < before.r
                    || after.w < before.w
                    || (before.mode, after.mode) == (Mode::Strict, Mode::Sloppy))
        })
    };
    let to_warning = |keyspace: &Keyspace| {
        format!(
            "quorum overlap is suspended in keyspace {}: reads on either side can miss acknowledged writes, and a write is lost if the nodes that acknowledged it are lost",
            keyspace.name
        )
    };
    child.keyspaces().values().filter(is_weakened).map(to_warning).collect()
}

/// Names the down nodes that the operation must wait for, and those that it is planned around.
fn build_wait_warnings(cluster: &Cluster, child: &Layout, down: &BTreeSet<Uid>) -> Vec<String> {
    let Ok(next) = cluster.history.with_decided_child(child.clone()) else { return Vec::new() };
    // In an ordered history, an operation does not wait for what blocks only the earlier ones.
    let alone = History::new(Layout::clone(&cluster.layout)).with_decided_child(child.clone());
    let alone = alone.ok().filter(|_| next.is_ordered());
    let (mut awaited, mut awaited_earlier) = (BTreeMap::<_, Vec<String>>::new(), Vec::new());
    for uid in down {
        let Some(reason) = next.settlement().find_wait_reason(*uid, down) else { continue };
        match alone.as_ref().map_or(Some(reason), |it| it.settlement().find_wait_reason(*uid, down))
        {
            Some(reason) => awaited.entry(reason).or_default().push(cluster.name_of(*uid)),
            None => awaited_earlier.push(cluster.name_of(*uid)),
        }
    }
    let up =
        BTreeSet::from_iter(next.iter_members().map(|it| it.uid).filter(|it| !down.contains(it)));
    let is_fenced = child.truncated().next().is_some()
        && child.truncated().all(|it| cluster.history.fencing().is_fenced_by(it, &up));
    let effect =
        if is_fenced { "the disk space is not reclaimed" } else { "this operation stays pending" };
    let mut warnings = Vec::new();
    for (reason, mut names) in awaited {
        proto::natural::sort(&mut names);
        let reason = reason.describe(&next);
        warnings.extend(format_names(
            &names,
            &format!(" is down, so {effect} until that node returns or is removed: {reason}"),
            &format!(" are down, so {effect} until those nodes return or are removed: {reason}"),
        ));
    }
    warnings.extend(format_names(&awaited_earlier, "", "").map(|names| {
format!("an earlier operation is waiting for {names}. Until it completes, it can delay this one, disk space is not reclaimed, and the number of further changes is limited")
}));
    let deferred = down.iter().filter(|uid| {
        child.outage(**uid).has_deferred_moves
            && (child.tables() != cluster.layout.tables()
                || !cluster.layout.outage(**uid).has_deferred_moves)
    });
    warnings.extend(format_names(
        &cluster.names_of(deferred),
        " is down, so some moves are deferred; they run automatically when that node returns",
        " are down, so some moves are deferred; they run automatically when those nodes return",
    ));
    warnings
}

/// Returns a warning about the nodes in `full` that may need data before the operation can complete.
fn build_full_disk_warning(
    cluster: &Cluster,
    child: &Layout,
    full: &BTreeSet<Uid>,
) -> Option<String> {
    let next =
        History::new(Layout::clone(&cluster.layout)).with_decided_child(child.clone()).ok()?;
    let awaited = full.iter().filter(|uid| {
        let moving = next.transitions().partitions_in_transition_of(**uid);
        moving.iter().any(|&(keyspace, partition)| {
            let configs = next.partition_configs(keyspace, partition);
            configs.last().is_some_and(|newest| newest.members.contains(uid))
        })
    });
    let subject = format_names(&cluster.names_of(awaited), " has a full disk", " have full disks")?;
    Some(format!("{subject}, so this operation may stall until disk space is freed"))
}

/// Warns about each region that is cut off and can still write to a keyspace that is being truncated.
fn build_truncation_warnings(
    cluster: &Cluster,
    child: &Layout,
    down: &BTreeSet<Uid>,
) -> Vec<String> {
    let (layout, mut warnings) = (&cluster.layout, Vec::new());
    for keyspace in
        child.truncated().filter_map(|id| layout.keyspace_by_id(id)).filter(|it| !it.is_global)
    {
        for (region, _) in keyspace.region_counts() {
            if layout.members_in(region).iter().all(|it| down.contains(&it.uid)) {
                let (region, name) = (layout.region_name(region), &keyspace.name);
                warnings.push(format!("region {region} is unreachable; the writes to keyspace {name} that it accepts before it reconnects will be discarded"));
            }
        }
    }
    warnings
}

/// Returns a warning for each keyspace in which the new quorum settings make more requests fail.
fn build_quorum_warnings(history: &History, child: &Layout, states: &NodeStates) -> Vec<String> {
    let settled = History::new(child.clone());
    let margins = |history, keyspace| compute_keyspace_margins(history, keyspace, states);
    let quorum = |it: &Keyspace| (it.replication(), it.mode);
    let mut warnings = Vec::new();
    for keyspace in child.keyspaces().values().filter(|it| it.stamp == child.depth()) {
        let current = history.serving().keyspace_by_id(keyspace.id());
        let Some(current) = current.filter(|it| quorum(it) != quorum(keyspace)) else { continue };
        let (before, after) = (margins(history, current), margins(&settled, keyspace));
        for (requests, failing_before, failing) in [
            ("reads", before.gets_fail, after.gets_fail),
            ("writes", before.puts_fail, after.puts_fail),
        ] {
            if failing > failing_before * (after.partitions / before.partitions) {
                warnings.push(format!(
                    "{requests} would fail in {failing} of {} partitions of keyspace {}, because \
                     too few replicas are available for the new quorum",
                    after.partitions, keyspace.name
                ));
            }
        }
    }
    warnings
}
