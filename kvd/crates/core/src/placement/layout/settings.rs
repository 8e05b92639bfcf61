//! The cluster-wide settings. Each setting has its own stamp, so that a merge keeps concurrent
//! changes to different settings.

use super::limits::FALLBACKS_MAX;
use super::limits::{FULL_MESH_DEFAULT, FULL_MESH_MAX, FULL_MESH_MIN};
use super::{Layout, LayoutError};
use std::cmp::max_by_key;

/// The settings, each as `(value, stamp)`. The stamp is the depth of the layout that last changed
/// the setting, or 0 if the setting was never changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Settings {
    pub(super) fallbacks_max: (Option<u8>, u64),
    pub(super) full_mesh_max: (u16, u64),
}

impl Settings {
    /// The settings of a cluster that has never changed one.
    pub(super) const INITIAL: Self =
        Self { fallbacks_max: (None, 0), full_mesh_max: (FULL_MESH_DEFAULT, 0) };

    /// Keeps the newer value of each setting. If the stamps are equal, the less restrictive value
    /// wins.
    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            fallbacks_max: max_by_key(self.fallbacks_max, other.fallbacks_max, |&(max, stamp)| {
                (stamp, max.is_none(), max)
            }),
            full_mesh_max: max_by_key(self.full_mesh_max, other.full_mesh_max, |&(max, stamp)| {
                (stamp, max)
            }),
        }
    }

    /// Validates the settings of a layout with the given depth.
    pub(super) fn check(self, depth: u64) -> Result<(), LayoutError> {
        let Self { fallbacks_max, full_mesh_max } = self;
        if let Some(max) = fallbacks_max.0 {
            validate_fallbacks_max(max.into())?;
        }
        validate_full_mesh_max(full_mesh_max.0.into())?;
        let is_stamped = |stamp: u64| (1..=depth).contains(&stamp);
        let is_valid = (fallbacks_max == Self::INITIAL.fallbacks_max
            || is_stamped(fallbacks_max.1))
            && (full_mesh_max == Self::INITIAL.full_mesh_max || is_stamped(full_mesh_max.1));
        if is_valid { Ok(()) } else { Err(LayoutError::Encoding) }
    }
}

/// Converts a number to a fallback limit, or fails if the number is out of range.
pub fn validate_fallbacks_max(found: u32) -> Result<u8, LayoutError> {
    let max =
        u8::try_from(found).ok().filter(|max| (1..=FALLBACKS_MAX).contains(&usize::from(*max)));
    max.ok_or(LayoutError::FallbacksMax { found })
}

/// Converts a number to the size limit of a full mesh, or fails if the number is out of range.
pub fn validate_full_mesh_max(found: u32) -> Result<u16, LayoutError> {
    let max = u16::try_from(found).ok().filter(|max| (FULL_MESH_MIN..=FULL_MESH_MAX).contains(max));
    max.ok_or(LayoutError::FullMeshMax { found })
}

impl Layout {
    /// Returns the number of fallbacks per region that may store hints for a partition, or `None`
    /// if any node may store them.
    pub fn fallbacks_max(&self) -> Option<u8> {
        self.settings.fallbacks_max.0
    }

    /// Returns the largest number of members for which every node stays connected to every other
    /// node.
    pub fn full_mesh_max(&self) -> usize {
        self.settings.full_mesh_max.0.into()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Change::{self, FallbacksMax, FullMeshMax};
    use super::super::samples::sample_layout;
    use super::*;

    fn apply(layout: &Layout, change: Change) -> Layout {
        layout.with_changes(&[change], Vec::new(), None).unwrap()
    }

    fn merge(one: &Layout, other: &Layout) -> (Option<u8>, usize) {
        let merged = Layout::merge(&[one, other]).unwrap();
        assert_eq!(merged, Layout::merge(&[other, one]).unwrap());
        (merged.fallbacks_max(), merged.full_mesh_max())
    }

    #[test]
    fn changed_setting_round_trips_and_moves_no_data() {
        let base = sample_layout(&[1; 4], 1);
        assert_eq!((base.fallbacks_max(), base.full_mesh_max(), base.encode()[4]), (None, 128, 3));
        for change in [FallbacksMax(Some(4)), FullMeshMax(9)] {
            let child = apply(&base, change);
            assert_eq!((child.encode()[4], child.tables()), (9, base.tables()));
            assert_eq!(Layout::decode(&child.encode()).unwrap(), child);
            assert_eq!(Layout::from_delta(&base, &child.encode_delta(&base)).unwrap(), child);
            assert!(!child.differs_only_by_addresses(&base));
            assert!(!child.differs_only_by_quorums(&base));
            assert!(!child.differs_only_by_keyspace_list(&base));
        }
    }

    #[test]
    fn merge_keeps_the_newest_value_of_each_setting() {
        let base = apply(&sample_layout(&[1; 4], 1), FallbacksMax(Some(8)));
        let [two, any, mesh] =
            [FallbacksMax(Some(2)), FallbacksMax(None), FullMeshMax(9)].map(|it| apply(&base, it));
        assert_eq!(merge(&two, &mesh), (Some(2), 9));
        assert_eq!(merge(&any, &mesh), (None, 9));
        assert_eq!(merge(&two, &any), (None, 128));
        assert_eq!(merge(&any, &apply(&mesh, FallbacksMax(Some(1)))), (Some(1), 9));
    }

    #[test]
    fn settings_out_of_range_are_rejected() {
        let base = sample_layout(&[1; 3], 1);
        for change in
            [FallbacksMax(Some(0)), FallbacksMax(Some(17)), FullMeshMax(8), FullMeshMax(1025)]
        {
            let error = base.with_changes(&[change], Vec::new(), None).unwrap_err();
            assert!(error.to_string().contains("must be between"), "{error}");
        }
    }
}
