//! Validates and describes the changes to the cluster settings.

use super::resolved::{ResolvedChanges, change_to_wire};
use kvd_cluster::node::Cluster;
use kvd_core::health::rereplication::{HOLD_MS_MAX, OUT_AFTER_MS};
use kvd_core::placement::layout::{
    Change, Layout, LayoutError, OutageChange, validate_fallbacks_max, validate_full_mesh_max,
};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::format::counted;
use proto::plan::{format_interval, format_limit};
use proto::v1::{ClusterSettings, HoldNode, change};

/// Returns the cluster settings of `layout`, with every field set.
pub fn settings_to_wire(layout: &Layout) -> ClusterSettings {
    ClusterSettings {
        fallbacks_max: Some(layout.fallbacks_max().map_or(0, u32::from)),
        full_mesh_max: Some(layout.full_mesh_max() as u32),
        out_after_ms: Some(layout.out_after_ms().unwrap_or(0)),
    }
}

/// Adds the requested settings to `intent`, except those that would keep their value.
pub(super) fn resolve_settings(
    layout: &Layout,
    requested: &ClusterSettings,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    let invalid =
        |error: LayoutError| errors::invalid_argument("invalid cluster setting", error.to_string());
    let before = find_planned_settings(layout, &intent.changes);
    let mut undo = ClusterSettings::default();
    if let Some(max) = requested.fallbacks_max.filter(|max| *max != before.fallbacks_max()) {
        let limit = (max > 0).then(|| validate_fallbacks_max(max)).transpose().map_err(invalid)?;
        intent.changes.push(Change::FallbacksMax(limit));
        let [old, new] = [before.fallbacks_max(), max].map(format_limit);
        intent.lines.push(format!("fallbacks_max {old} → {new}"));
        undo.fallbacks_max = before.fallbacks_max;
    }
    if let Some(max) = requested.full_mesh_max.filter(|max| *max != before.full_mesh_max()) {
        intent.changes.push(Change::FullMeshMax(validate_full_mesh_max(max).map_err(invalid)?));
        intent.lines.push(format!("full_mesh_max {} → {max}", before.full_mesh_max()));
        undo.full_mesh_max = before.full_mesh_max;
    }
    if let Some(ms) = requested.out_after_ms.filter(|ms| *ms != before.out_after_ms()) {
        if ms > 0 && !OUT_AFTER_MS.contains(&ms) {
            let [found, min, max] =
                [ms, *OUT_AFTER_MS.start(), *OUT_AFTER_MS.end()].map(format_interval);
            let reason =
                format!("out_after is {found}, but must be off or between {min} and {max}");
            return Err(errors::invalid_argument("invalid cluster setting", reason));
        }
        intent.changes.push(Change::Outage(OutageChange::OutAfter(ms)));
        let [old, new] = [before.out_after_ms(), ms].map(format_interval);
        intent.lines.push(format!("out_after {old} → {new}"));
        undo.out_after_ms = before.out_after_ms;
    }
    if undo != ClusterSettings::default() {
        intent.undo.push(change_to_wire(change::Change::SetCluster(undo)));
    }
    Ok(())
}

/// Checks that operations can complete while a member is down.
pub(super) fn require_ordered_layouts(cluster: &Cluster) -> Result<(), Failure> {
    let reason =
        "automatic re-replication is unavailable until every node has confirmed protocol level 10";
    let advice = "start or remove the nodes that are down, wait for running operations, and retry\nkvctl status";
    if cluster.history.is_ordered() { Ok(()) } else { Err(errors::plan_rejected(reason, advice)) }
}

/// Adds a maintenance hold, or its release, to `intent`.
pub(super) fn resolve_hold(
    layout: &Layout,
    HoldNode { node, until_ms }: &HoldNode,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    let uid = layout.member_named(node).ok_or_else(|| errors::node_not_found(node))?.uid;
    let left_ms = until_ms.saturating_sub(clock::now_ms());
    if left_ms > HOLD_MS_MAX {
        let reason = format!(
            "{} exceeds the limit of {}",
            format_interval(left_ms.next_multiple_of(60_000)),
            format_interval(HOLD_MS_MAX)
        );
        return Err(errors::invalid_argument("invalid maintenance hold", reason));
    }
    let before = layout.outage(uid).held_until_ms;
    if *until_ms != before {
        let step_ms = if left_ms > 600_000 { 60_000 } else { 1000 };
        intent.lines.push(match left_ms {
            0 => format!("release the hold on {node}"),
            _ => format!("hold {node} for {}", format_interval(left_ms.next_multiple_of(step_ms))),
        });
        intent.undo.push(change_to_wire(change::Change::Hold(HoldNode {
            node: node.clone(),
            until_ms: before,
        })));
        intent.changes.push(Change::Outage(OutageChange::Hold { uid, until_ms: *until_ms }));
    }
    Ok(())
}

/// Returns the settings, including the changes that the plan has already made to them.
fn find_planned_settings(layout: &Layout, planned: &[Change]) -> ClusterSettings {
    let mut settings = settings_to_wire(layout);
    for change in planned {
        match change {
            Change::FallbacksMax(max) => settings.fallbacks_max = Some(max.map_or(0, u32::from)),
            Change::FullMeshMax(max) => settings.full_mesh_max = Some(u32::from(*max)),
            Change::Outage(OutageChange::OutAfter(ms)) => settings.out_after_ms = Some(*ms),
            _ => {}
        }
    }
    settings
}

/// Returns a warning that states the cost of a changed fallback limit.
pub(super) fn build_fallback_warning(layout: &Layout, child: &Layout) -> Option<String> {
    (layout.fallbacks_max() != child.fallbacks_max()).then(|| match child.fallbacks_max() {
        Some(max) => format!(
            "a sloppy write will fail if too few of its key's replicas and {} per region are \
             reachable, even if other nodes are up",
            counted(max.into(), "fallback")
        ),
        None => {
            "without a fallback limit, tombstone collection stops while any node is down".into()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::placement::layout::samples::sample_layout;

    fn resolve(requested: &[(Option<u32>, Option<u32>)]) -> Option<ResolvedChanges> {
        let (layout, mut intent) = (sample_layout(&[1; 3], 1), ResolvedChanges::default());
        for &(fallbacks_max, full_mesh_max) in requested {
            let settings = ClusterSettings { fallbacks_max, full_mesh_max, out_after_ms: None };
            resolve_settings(&layout, &settings, &mut intent).ok()?;
        }
        Some(intent)
    }

    #[test]
    fn only_changed_settings_are_planned_and_undone() {
        let intent = resolve(&[(Some(4), Some(128)), (Some(4), None), (Some(0), None)]).unwrap();
        assert_eq!(intent.lines, ["fallbacks_max any → 4", "fallbacks_max 4 → any"]);
        let undo = [0, 4].map(|max| ClusterSettings {
            fallbacks_max: Some(max),
            full_mesh_max: None,
            out_after_ms: None,
        });
        assert_eq!(intent.undo, undo.map(change::Change::SetCluster).map(change_to_wire));
    }

    #[test]
    fn large_values_are_rejected_instead_of_truncated() {
        assert!(resolve(&[(Some(256 + 4), None)]).is_none());
        assert!(resolve(&[(None, Some(65_536 + 64))]).is_none());
    }
}
