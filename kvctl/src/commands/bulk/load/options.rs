//! The options that `load` and `backup restore` share.

use super::item::LoadValue;
use super::puts::{merge_empty_values, merge_identical_values, sum_integers};
use super::target::TargetKeyspace;
use crate::args::{IntegerOptions, OnConflict, WriteQuorum};
use crate::error::Failure;
use crate::exit::Exit;
use proto::v1::{Keyspace, Mode};

/// Options that control how values are stored.
pub(crate) struct LoadOptions {
    /// Maximum number of keys in flight. The default depends on the size of the cluster.
    pub parallel: Option<usize>,
    pub on_conflict: OnConflict,
    /// Whether to reduce a TTL that exceeds the keyspace's maximum to that maximum. If false, the
    /// key is rejected.
    pub cap_ttl: bool,
    pub integers: IntegerOptions,
    pub quorum: WriteQuorum,
    /// Whether to warn about a key that begins or ends with whitespace.
    pub warns_about_padded_keys: bool,
}

impl LoadOptions {
    /// Checks that the quorum options are valid for the keyspace. The cluster also validates the
    /// options, but not until the first write. Checking them in advance lets a restore fail before
    /// it has modified any keyspace.
    pub(crate) fn validate_quorum(&self, keyspace: &Keyspace) -> Result<(), Failure> {
        let (name, is_linearizable) = (&keyspace.name, keyspace.mode() == Mode::Linearizable);
        let w_max = proto::region::quorum_n(keyspace);
        let failure = match self.quorum.w {
            Some(w) if !(1..=w_max).contains(&w) => {
                let what = format!("--w {w} is invalid for keyspace {name}");
                Failure::new(Exit::Usage, "QUORUM_INVALID", what)
                    .why(format!("W must be between 1 and {w_max}"))
            }
            _ if is_linearizable && self.quorum.sloppy => {
                let what = format!("--sloppy is invalid for keyspace {name}");
                Failure::new(Exit::Usage, "ARGUMENT_INVALID", what)
                    .why("a linearizable keyspace always writes to a majority of the replicas")
            }
            _ => return Ok(()),
        };
        Err(failure.state("nothing was changed").advice("repeat the command without that option"))
    }

    /// Converts a key's source values to the sorted values that the keyspace will store. Returns
    /// whether any TTL was capped.
    pub(super) fn prepare_values(
        &self,
        target: &TargetKeyspace,
        values: &mut Vec<LoadValue>,
    ) -> Result<bool, Failure> {
        target.check_types(values)?;
        let is_capped = target.apply_ttl_policy(values, self.cap_ttl)?;
        if self.integers.sum_integers {
            sum_integers(values)?;
        }
        values.sort();
        merge_empty_values(values);
        if !target.keeps_siblings() {
            merge_identical_values(values);
        }
        Ok(is_capped)
    }
}
