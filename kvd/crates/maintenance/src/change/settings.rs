//! Validates and describes the changes to the cluster settings.

use super::resolved::{ResolvedChanges, change_to_wire};
use kvd_core::placement::layout::{
    Change, Layout, LayoutError, validate_fallbacks_max, validate_full_mesh_max,
};
use kvd_net::errors::{self, Failure};
use proto::format::counted;
use proto::plan::format_limit;
use proto::v1::{ClusterSettings, change};

/// Returns the cluster settings of `layout`, with every field set.
pub fn settings_to_wire(layout: &Layout) -> ClusterSettings {
    ClusterSettings {
        fallbacks_max: Some(layout.fallbacks_max().map_or(0, u32::from)),
        full_mesh_max: Some(layout.full_mesh_max() as u32),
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
    if undo != ClusterSettings::default() {
        intent.undo.push(change_to_wire(change::Change::SetCluster(undo)));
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
            let settings = ClusterSettings { fallbacks_max, full_mesh_max };
            resolve_settings(&layout, &settings, &mut intent).ok()?;
        }
        Some(intent)
    }

    #[test]
    fn only_changed_settings_are_planned_and_undone() {
        let intent = resolve(&[(Some(4), Some(128)), (Some(4), None), (Some(0), None)]).unwrap();
        assert_eq!(intent.lines, ["fallbacks_max any → 4", "fallbacks_max 4 → any"]);
        let undo =
            [0, 4].map(|max| ClusterSettings { fallbacks_max: Some(max), full_mesh_max: None });
        assert_eq!(intent.undo, undo.map(change::Change::SetCluster).map(change_to_wire));
    }

    #[test]
    fn large_values_are_rejected_instead_of_truncated() {
        assert!(resolve(&[(Some(256 + 4), None)]).is_none());
        assert!(resolve(&[(None, Some(65_536 + 64))]).is_none());
    }
}
