//! Keyspaces: how the keys in them are kept.

use super::error::LayoutError;
use super::limits::{N_MAX, VALUE_BYTES_MAX};
use super::name::check_name;
use crate::id::KeyspaceId;
use crate::value::Codec;
use proto_base::ttl::TTL_MS_MAX;

/// Whether fallbacks may stand in for replicas that are down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// They may, keeping hints: available, and R+W>N does not promise the newest value.
    Sloppy,
    /// They may not: R+W>N reads the newest value, or fails.
    Strict,
}

/// What comes of writes that do not know of each other.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Conflicts {
    /// Both stay, until a write replaces what it has seen.
    #[default]
    Siblings,
    /// The newest wins.
    Newest,
    /// There are none: the keyspace is linearizable. Its mode is strict, and R and W are majorities.
    Never,
}

/// A named policy of how keys are kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keyspace {
    /// Unique in the cluster.
    pub name: String,
    /// Copies of each key, 1 to [`N_MAX`].
    pub n: u8,
    /// Answers a read waits for, 1 to `n`.
    pub r: u8,
    /// Acknowledgements a write waits for, 1 to `n`.
    pub w: u8,
    /// Whether fallbacks count.
    pub mode: Mode,
    /// What compresses its values; `None`: nothing does.
    pub compression: Option<Codec>,
    /// What comes of conflicting writes. Fixed when it is made.
    pub conflicts: Conflicts,
    /// The byte through which a key names its group; `None`: each key lies by itself. Fixed when it is made.
    pub group_by: Option<u8>,
    /// How long a value is there whose put does not say, milliseconds; 0: for good.
    pub ttl_ms: u64,
    /// No value is there for longer, milliseconds; 0: it may be.
    pub ttl_max_ms: u64,
    /// Largest value, bytes, 1 to [`VALUE_BYTES_MAX`].
    pub value_bytes_max: u32,
    /// Depth of the layout that last changed it; set by that layout, whatever it was before.
    pub stamp: u64,
    /// How many of this name were dropped before; set by the layout that makes it.
    pub generation: u32,
    /// What it was called when it was made, if another has that name by now: see
    /// [`Layout::merge`](super::Layout::merge).
    pub made_as: Option<String>,
}

impl Keyspace {
    /// The id stored with its keys.
    pub fn id(&self) -> KeyspaceId {
        id_of_keyspace(self.first_name(), self.generation, (self.group_by, self.is_linearizable()))
    }

    /// Whether its replicas agree on one value for each key.
    pub fn is_linearizable(&self) -> bool {
        self.conflicts == Conflicts::Never
    }

    fn first_name(&self) -> &str {
        self.made_as.as_ref().unwrap_or(&self.name)
    }

    /// How long the value of a put is there that asks for so long, or does not say; 0: for good. `None`: it may not
    /// be there for so long.
    pub fn ttl_of(&self, asked_ms: Option<u64>) -> Option<u64> {
        let usual = if self.ttl_ms > 0 { self.ttl_ms } else { self.ttl_max_ms };
        let ttl_ms = asked_ms.unwrap_or(usual);
        let is_allowed = self.ttl_max_ms == 0 || (1..=self.ttl_max_ms).contains(&ttl_ms);
        is_allowed.then_some(ttl_ms)
    }

    /// Whether name, N, R, W and limits are allowed, in a cluster of any size.
    ///
    /// # Errors
    /// The first one that is not.
    pub fn check(&self) -> Result<(), LayoutError> {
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
            () if self.group_by.is_some_and(|it| !is_separator(it)) => {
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

/// A keyspace made anew is another than the one that was dropped: what somebody still holds of that
/// must not be read in it, nor what is put into it be taken away as a rest of that.
fn id_of_keyspace(
    name: &str,
    generation: u32,
    (group_by, is_linearizable): (Option<u8>, bool),
) -> KeyspaceId {
    let anew = (generation > 0).then(|| format!("{name}\0{generation}")); // no name has a zero byte
    let name = anew.as_deref().unwrap_or(name);
    match group_by.is_some() || is_linearizable {
        false => KeyspaceId::of(name),
        true => KeyspaceId::marked(name, group_by, is_linearizable),
    }
}

/// Whether keys may be grouped by this byte: one that can be typed, and seen.
fn is_separator(byte: u8) -> bool {
    byte.is_ascii_punctuation()
}

/// A keyspace that is no more.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Dropped {
    pub(super) name: String,
    pub(super) generation: u32,
    pub(super) group_by: Option<u8>,
    pub(super) was_linearizable: bool,
    /// At what depth it was dropped.
    pub(super) stamp: u64,
}

impl Dropped {
    pub(super) fn id(&self) -> KeyspaceId {
        id_of_keyspace(&self.name, self.generation, (self.group_by, self.was_linearizable))
    }

    pub(super) fn new(keyspace: Keyspace, stamp: u64) -> Self {
        let name = keyspace.first_name().to_owned();
        let (generation, group_by) = (keyspace.generation, keyspace.group_by);
        let was_linearizable = keyspace.is_linearizable();
        Self { name, generation, group_by, was_linearizable, stamp }
    }
}
