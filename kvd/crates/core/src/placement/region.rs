//! Regions, and the distribution of a keyspace's replicas over them.

use std::ops::Range;
use std::sync::Arc;

/// The initial name of the default region. The name keeps referring to that region after a rename.
pub const DEFAULT_REGION: &str = "default";

/// The identity of a region.
///
/// Nodes that were added without a region belong to the default region. A layout can rename that
/// region without changing its identity. Every other region is identified by its name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct RegionId(Option<Arc<str>>);

impl RegionId {
    /// The default region.
    pub const DEFAULT: Self = Self(None);

    /// Returns the region whose [permanent name](Self::as_str) is `name`. An empty name means the
    /// default region.
    pub fn new(name: &str) -> Self {
        Self((!name.is_empty() && name != DEFAULT_REGION).then(|| name.into()))
    }

    /// Returns the region's permanent name, which ignores any rename of the default region.
    pub fn as_str(&self) -> &str {
        self.0.as_deref().unwrap_or(DEFAULT_REGION)
    }

    /// Returns whether this is the default region.
    pub fn is_default(&self) -> bool {
        self.0.is_none()
    }
}

/// The number of replicas in each of a keyspace's regions. The list is empty if all replicas are in
/// the default region.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct RegionCounts(Option<Arc<[(RegionId, u8)]>>);

impl RegionCounts {
    /// Creates the list from regions and their replica counts, keeping their order.
    pub fn new(counts: Vec<(RegionId, u8)>) -> Self {
        match &counts[..] {
            [] => Self(None),
            [(only, _)] if only.is_default() => Self(None),
            _ => Self(Some(counts.into())),
        }
    }

    /// Returns the regions and their replica counts.
    pub fn as_slice(&self) -> &[(RegionId, u8)] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Returns whether all replicas are in the default region.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns each region with the positions of its replicas in a row of `n` replicas.
    pub fn columns(&self, n: u8) -> impl Iterator<Item = (&RegionId, Range<usize>)> + Clone {
        static DEFAULT: RegionId = RegionId::DEFAULT;
        let listed = self.as_slice().iter().map(|(region, n)| (region, *n));
        let counts = self.is_empty().then_some((&DEFAULT, n)).into_iter().chain(listed);
        counts.scan(0, |end, (region, n)| {
            let start = std::mem::replace(end, *end + usize::from(n));
            Some((region, start..*end))
        })
    }
}

/// The key of a partition table. Keyspaces with the same key have the same replicas.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TableKey {
    /// The total number of replicas.
    pub n: u8,
    /// The distribution of the replicas over regions.
    pub regions: RegionCounts,
}

impl TableKey {
    /// Returns the key of the table with `n` replicas in the default region.
    pub const fn with_n(n: u8) -> Self {
        Self { n, regions: RegionCounts(None) }
    }

    /// Returns each region with the positions of its replicas in a table row.
    pub fn columns(&self) -> impl Iterator<Item = (&RegionId, Range<usize>)> + Clone {
        self.regions.columns(self.n)
    }
}

/// The regions whose quorums a request waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Consistency {
    /// A quorum in the given region. If the keyspace has no replicas there, its first region is
    /// used.
    Local(RegionId),
    /// A quorum in every region.
    Each,
}
