//! Keyspace definitions: replication, conflict resolution, compression and limits.

use super::error::LayoutError;
use super::limits::{N_MAX, VALUE_BYTES_MAX};
use super::name::check_name;
use crate::id::KeyspaceId;
use crate::value::Codec;
use proto_base::ttl::TTL_MS_MAX;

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

/// A named set of keys with its own replication and storage settings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keyspace {
    /// The keyspace's name, which is unique in the cluster.
    pub name: String,
    /// The replication factor, from 1 to [`N_MAX`].
    pub n: u8,
    /// The number of responses that a read waits for, from 1 to `n`.
    pub r: u8,
    /// The number of acknowledgements that a write waits for, from 1 to `n`.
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
    /// The version of this keyspace definition, equal to the depth of the layout that last changed
    /// it. It is assigned automatically, overwriting any value set by the caller.
    pub stamp: u64,
    /// The number of dropped keyspaces that previously had this name. This field is assigned
    /// automatically when the keyspace is created.
    pub generation: u32,
    /// The keyspace's original name. Set only if a layout merge renamed the keyspace to resolve a
    /// name conflict. See [`Layout::merge`](super::Layout::merge).
    pub original_name: Option<String>,
}

impl Keyspace {
    /// Returns the keyspace ID that is stored with each key.
    pub fn id(&self) -> KeyspaceId {
        compute_keyspace_id(
            self.name_at_creation(),
            self.generation,
            (self.group_by, self.is_linearizable()),
        )
    }

    /// Returns whether the keyspace uses consensus to order the writes to each key.
    pub fn is_linearizable(&self) -> bool {
        self.conflicts == ConflictPolicy::Linearizable
    }

    fn name_at_creation(&self) -> &str {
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
        let (keyspace, n, r, w) = (self.name.clone(), self.n, self.r, self.w);
        match () {
            () if !(1..=N_MAX).contains(&n) => Err(LayoutError::N { keyspace, n }),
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
    (group_by, is_linearizable): (Option<u8>, bool),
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
        compute_keyspace_id(&self.name, self.generation, (self.group_by, self.was_linearizable))
    }

    pub(super) fn new(keyspace: Keyspace, stamp: u64) -> Self {
        let name = keyspace.name_at_creation().to_owned();
        let (generation, group_by) = (keyspace.generation, keyspace.group_by);
        let was_linearizable = keyspace.is_linearizable();
        Self { name, generation, group_by, was_linearizable, stamp }
    }
}
