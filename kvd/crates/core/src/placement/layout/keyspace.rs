//! Keyspace definitions: replication, conflict resolution, compression and limits.

use super::error::LayoutError;
use super::limits::{N_MAX, REPLICAS_MAX, VALUE_BYTES_MAX};
use super::name::check_name;
use super::replication::NOrigin;
use crate::id::KeyspaceId;
use crate::placement::region::{Consistency, RegionCounts, RegionId, TableKey};
use crate::value::Codec;
use proto_base::ttl::TTL_MS_MAX;
use std::collections::BTreeMap;

/// The quorum mode, which determines whether fallbacks may replace replicas that are down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Fallbacks accept writes as hints. The keyspace stays available, but R + W > N does not
    /// guarantee that reads see the latest write.
    Sloppy,
    /// Fallbacks are not used. With R + W > N, a read returns the latest write or fails.
    Strict,
}

/// The policy for resolving concurrent writes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ConflictPolicy {
    /// Concurrent writes are kept as siblings. The siblings are replaced by the next write whose
    /// causal context covers them.
    #[default]
    Siblings,
    /// The write with the latest timestamp wins.
    LastWriteWins,
    /// Writes are ordered by consensus and never conflict. Requires strict mode, with R and W set
    /// to a majority of the replicas.
    Linearizable,
}

/// The limits on a keyspace's use of the cluster. See [`crate::admission::quota`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Quota {
    /// The maximum number of requests per second in the whole cluster; 0 means no limit.
    pub rate_max: u32,
    /// The size of one copy of the live keys at which puts are rejected; 0 means no limit.
    pub size_max_bytes: u64,
}

impl Quota {
    /// Returns whether either limit is set.
    pub fn is_limited(self) -> bool {
        self != Self::default()
    }
}

/// A named set of keys with its own replication and storage settings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keyspace {
    /// The keyspace's name, which is unique in the cluster.
    pub name: String,
    /// The total number of replicas. Each region has between 1 and [`N_MAX`] of them.
    pub n: u8,
    /// The reason why a region has fewer replicas than the default.
    pub n_origin: NOrigin,
    /// The distribution of the replicas over regions.
    pub regions: RegionCounts,
    /// Whether one quorum spans several regions. Otherwise, each region has its own quorums.
    pub is_global: bool,
    /// The number of responses that a read waits for, from 1 to [`Self::quorum_n`]. A region with
    /// fewer replicas waits for all of them.
    pub r: u8,
    /// The number of acknowledgements that a write waits for, with the same limits as `r`.
    pub w: u8,
    /// The quorum mode, sloppy or strict.
    pub mode: Mode,
    /// The compression codec for values, or `None` to store them uncompressed.
    pub compression: Option<Codec>,
    /// The conflict resolution policy. It cannot be changed after creation.
    pub conflicts: ConflictPolicy,
    /// The byte that terminates each key's group prefix, or `None` if the keyspace does not use key
    /// groups. It cannot be changed after the keyspace is created.
    pub group_by: Option<u8>,
    /// The default TTL for puts that do not specify one, in milliseconds; 0 means no expiry.
    pub ttl_ms: u64,
    /// The maximum TTL, in milliseconds; 0 means no limit.
    pub ttl_max_ms: u64,
    /// The maximum value size, from 1 to [`VALUE_BYTES_MAX`] bytes.
    pub value_bytes_max: u32,
    /// The rate limit and the size limit.
    pub quota: Quota,
    /// The version of this keyspace definition, equal to the depth of the layout that last changed
    /// it. It is assigned automatically, overwriting any value set by the caller.
    pub stamp: u64,
    /// The number of dropped or truncated keyspaces that previously had this name. This field is
    /// assigned automatically when the keyspace is created.
    pub generation: u32,
    /// The name from which the ID is derived, if the keyspace was created provisionally or was
    /// renamed by [`Layout::merge`](super::Layout::merge).
    pub original_name: Option<String>,
}

impl Keyspace {
    /// Returns the keyspace ID that is stored with each key.
    pub fn id(&self) -> KeyspaceId {
        compute_keyspace_id(
            self.name_at_creation(),
            self.generation,
            self.group_by,
            self.is_linearizable(),
        )
    }

    /// Returns whether the keyspace uses consensus to order the writes to each key.
    pub fn is_linearizable(&self) -> bool {
        self.conflicts == ConflictPolicy::Linearizable
    }

    /// Returns the key of the keyspace's partition table.
    pub fn table(&self) -> TableKey {
        TableKey { n: self.n, regions: self.regions.clone() }
    }

    /// Returns the keyspace's regions and the number of replicas in each.
    pub fn region_counts(&self) -> impl Iterator<Item = (&RegionId, u8)> + Clone {
        self.regions.columns(self.n).map(|(region, columns)| (region, columns.len() as u8))
    }

    /// Sets the keyspace's regions and its total number of replicas. A keyspace in one region is
    /// never global, and a linearizable keyspace in several regions always is.
    pub fn set_regions(&mut self, counts: Vec<(RegionId, u8)>, is_global: bool) {
        self.n = counts.iter().fold(0, |sum, (_, n)| n.saturating_add(sum));
        self.is_global = counts.len() > 1 && (is_global || self.is_linearizable());
        self.regions = RegionCounts::new(counts);
    }

    /// Returns whether the keyspace has replicas in `region`.
    pub fn is_in_region(&self, region: &RegionId) -> bool {
        self.region_counts().any(|(it, _)| it == region)
    }

    /// Returns whether the keyspace has separate quorums in several regions.
    pub fn is_regional(&self) -> bool {
        self.regions.as_slice().len() > 1 && !self.is_global
    }

    /// Returns the smallest read quorum that overlaps every write quorum, which is N - W + 1.
    pub fn overlapping_r(&self) -> u8 {
        self.quorum_n().saturating_sub(self.w) + 1
    }

    /// Returns whether a read quorum always includes the writes that were acknowledged in its region.
    pub fn has_overlapping_quorums(&self) -> bool {
        self.mode == Mode::Strict && self.r >= self.overlapping_r()
    }

    /// Returns whether the quorums of a request with these options overlap every write quorum.
    pub fn guarantees_overlap(&self, mode: Mode, consistency: &Consistency) -> bool {
        self.has_overlapping_quorums()
            && mode == Mode::Strict
            && (!self.is_regional() || *consistency == Consistency::Each)
    }

    /// Returns the number of replicas that R and W refer to. For a regional keyspace, this is the
    /// largest number of replicas in one region.
    pub fn quorum_n(&self) -> u8 {
        self.quorum_n_at(&Consistency::Each)
    }

    /// Returns the number of replicas that the R or W of a request with this consistency refers to.
    pub fn quorum_n_at(&self, consistency: &Consistency) -> u8 {
        let counts = self.regions.as_slice();
        match consistency {
            _ if !self.is_regional() => self.n,
            Consistency::Each => counts.iter().fold(0, |largest, (_, n)| largest.max(*n)),
            Consistency::Local(home) => {
                counts.iter().find(|(region, _)| region == home).unwrap_or(&counts[0]).1
            }
        }
    }

    /// Returns the settings that determine a partition's replicas and quorums.
    pub fn replication(&self) -> (TableKey, u8, u8, bool) {
        (self.table(), self.r, self.w, self.is_global)
    }

    /// Reduces a keyspace's replicas and quorums to what the regions can hold. `sizes` is the number of
    /// replicas that each region can hold. If all of the keyspace's regions were removed as dead, it
    /// moves to another region.
    pub fn fit_to_regions(&mut self, sizes: &BTreeMap<RegionId, u8>) {
        let fit = |(region, n): (&RegionId, u8)| Some((region.clone(), n.min(*sizes.get(region)?)));
        let mut counts: Vec<(RegionId, u8)> = self.region_counts().filter_map(fit).collect();
        if counts.is_empty() {
            let region = sizes.keys().next();
            counts.extend(region.and_then(|region| fit((region, self.quorum_n()))));
        }
        self.set_regions(counts, self.is_global);
        let n = self.quorum_n();
        (self.r, self.w) = (self.r.min(n), self.w.min(n));
    }

    fn validate_regions(&self) -> Result<(), LayoutError> {
        let invalid = |reason| Err(LayoutError::Regions { keyspace: self.name.clone(), reason });
        let counts = self.regions.as_slice();
        for (at, (region, _)) in counts.iter().enumerate() {
            check_name("region", region.as_str())?;
            if counts[..at].iter().any(|(earlier, _)| earlier == region) {
                return invalid(format!("region {} is listed twice", region.as_str()));
            }
        }
        if let Some((_, n)) = self.region_counts().find(|(_, n)| !(1..=N_MAX).contains(n)) {
            return Err(LayoutError::N { keyspace: self.name.clone(), n });
        }
        let total: usize = self.region_counts().map(|(_, n)| usize::from(n)).sum();
        match () {
            () if total > REPLICAS_MAX.into() => {
                invalid(format!("{total} replicas exceed the limit of {REPLICAS_MAX}"))
            }
            () if total != usize::from(self.n) => {
                invalid(format!("the regions have {total} replicas, but N is {}", self.n))
            }
            () if self.is_global && counts.len() < 2 => {
                invalid("global scope requires several regions".into())
            }
            () if self.is_linearizable() && self.is_regional() => {
                invalid("a linearizable keyspace in several regions must have global scope".into())
            }
            () => Ok(()),
        }
    }

    pub(super) fn name_at_creation(&self) -> &str {
        self.original_name.as_ref().unwrap_or(&self.name)
    }

    /// Returns the TTL to apply to a put, in milliseconds: `requested_ms` if it is given, and the
    /// keyspace's default otherwise. 0 means no expiry. Returns `None` if the TTL would exceed the
    /// keyspace's maximum.
    pub fn effective_ttl(&self, requested_ms: Option<u64>) -> Option<u64> {
        let default_ms = if self.ttl_ms > 0 { self.ttl_ms } else { self.ttl_max_ms };
        let ttl_ms = requested_ms.unwrap_or(default_ms);
        let is_allowed = self.ttl_max_ms == 0 || (1..=self.ttl_max_ms).contains(&ttl_ms);
        is_allowed.then_some(ttl_ms)
    }

    /// Validates the keyspace's name, N, R, W and limits. Does not check N against the cluster
    /// size.
    ///
    /// # Errors
    ///
    /// Returns the first violation found.
    pub fn validate(&self) -> Result<(), LayoutError> {
        check_name("keyspace", &self.name)?;
        self.validate_regions()?;
        let (keyspace, n, r, w) = (self.name.clone(), self.quorum_n(), self.r, self.w);
        match () {
            () if r == 0 => Err(LayoutError::RZero { keyspace, n }),
            () if r > n => Err(LayoutError::RAboveN { keyspace, r, n }),
            () if w == 0 => Err(LayoutError::WZero { keyspace, n }),
            () if w > n => Err(LayoutError::WAboveN { keyspace, w, n }),
            () if !(1..=VALUE_BYTES_MAX).contains(&self.value_bytes_max) => {
                Err(LayoutError::ValueBytesMax { keyspace, found: self.value_bytes_max })
            }
            () if self.ttl_ms.max(self.ttl_max_ms) > TTL_MS_MAX => {
                Err(LayoutError::Ttl { keyspace })
            }
            () if self.ttl_max_ms > 0 && self.ttl_ms > self.ttl_max_ms => {
                Err(LayoutError::TtlAboveMax { keyspace })
            }
            () if self.group_by.is_some_and(|it| !is_valid_separator(it)) => {
                Err(LayoutError::GroupBy { keyspace })
            }
            () if self.is_linearizable()
                && (self.mode != Mode::Strict || (r, w) != (n / 2 + 1, n / 2 + 1)) =>
            {
                Err(LayoutError::Linearizable { keyspace, n, majority: n / 2 + 1 })
            }
            () if (self.id().separator(), self.id().is_linearizable())
                != (self.group_by, self.is_linearizable()) =>
            {
                Err(LayoutError::KeyspaceIdReserved { keyspace })
            }
            () => Ok(()),
        }
    }
}

/// Computes a keyspace's ID. A keyspace that is dropped and recreated gets a new ID. Leftover data
/// from the old keyspace is therefore never read as part of the new one, and cleaning up the old
/// data never deletes new data.
fn compute_keyspace_id(
    name: &str,
    generation: u32,
    group_by: Option<u8>,
    is_linearizable: bool,
) -> KeyspaceId {
    let recreated = (generation > 0).then(|| format!("{name}\0{generation}")); // names cannot contain a zero byte
    let name = recreated.as_deref().unwrap_or(name);
    match group_by.is_some() || is_linearizable {
        false => KeyspaceId::from_name(name),
        true => KeyspaceId::with_marker(name, group_by, is_linearizable),
    }
}

/// Returns whether a byte can be a key group separator. It must be ASCII punctuation, so that it is
/// visible and easy to type.
fn is_valid_separator(byte: u8) -> bool {
    byte.is_ascii_punctuation()
}

/// The record of a dropped keyspace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct DroppedKeyspace {
    pub(super) name: String,
    pub(super) generation: u32,
    pub(super) group_by: Option<u8>,
    pub(super) was_linearizable: bool,
    /// The depth of the layout that dropped the keyspace.
    pub(super) stamp: u64,
}

impl DroppedKeyspace {
    pub(super) fn id(&self) -> KeyspaceId {
        compute_keyspace_id(&self.name, self.generation, self.group_by, self.was_linearizable)
    }

    pub(super) fn new(keyspace: Keyspace, stamp: u64) -> Self {
        let name = keyspace.name_at_creation().to_owned();
        let (generation, group_by) = (keyspace.generation, keyspace.group_by);
        let was_linearizable = keyspace.is_linearizable();
        Self { name, generation, group_by, was_linearizable, stamp }
    }
}
