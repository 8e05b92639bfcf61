//! The destination keyspace of a load, and validation of values against its settings.

use super::expiry::{Expiry, TOLERANCE_MS};
use super::item::LoadValue;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::time::{format_rfc3339, now_ms};
use proto::ttl;
use proto::v1::{Conflicts, Keyspace, Mode};

pub(super) const COLLECTION_REQUIREMENTS: &str =
    "hashes, sets and sorted sets require a linearizable keyspace";

/// The keyspace that `kvctl load` writes to, and the offset between the cluster's clock and the
/// local clock.
pub(crate) struct TargetKeyspace {
    pub keyspace: Keyspace,
    /// Offset of the cluster's clock from the local clock, in milliseconds. The offset is needed
    /// because expiry times are evaluated against the cluster's clock.
    clock_offset_ms: i64,
}

impl TargetKeyspace {
    pub(super) async fn fetch(connection: &Connection, name: &str) -> Result<Self, Failure> {
        let sent_ms = now_ms();
        let view =
            connection.fetch_overview().await.map_err(|it| it.state("nothing was loaded"))?;
        let mut keyspaces = view.keyspaces.into_iter().filter_map(|view| view.keyspace);
        let keyspace = keyspaces.find(|keyspace| keyspace.name == name).ok_or_else(|| {
            Failure::new(
                Exit::NotFound,
                "KEYSPACE_UNKNOWN",
                format!("keyspace {name} does not exist"),
            )
            .state("nothing was loaded")
            .advice("kvctl keyspaces list")
        })?;
        Ok(Self::new(keyspace, view.observed_at_ms, sent_ms))
    }

    /// Creates a target. `cluster_ms` is the cluster's time in the response to a request that was
    /// sent at the local time `sent_ms`.
    pub(crate) fn new(keyspace: Keyspace, cluster_ms: u64, sent_ms: u64) -> Self {
        // A timestamp within the round trip is no evidence that the clocks differ.
        let local_ms = cluster_ms.clamp(sent_ms, now_ms().max(sent_ms));
        Self { keyspace, clock_offset_ms: cluster_ms.wrapping_sub(local_ms) as i64 }
    }

    pub(crate) fn is_linearizable(&self) -> bool {
        self.keyspace.mode() == Mode::Linearizable
    }

    pub(super) fn check_types(&self, values: &[LoadValue]) -> Result<(), Failure> {
        match values.iter().find_map(|it| it.value_type.collection_name()) {
            Some(name) if !self.is_linearizable() => Err(Failure::usage(format!(
                "keyspace {} cannot store a {name}",
                self.keyspace.name
            ))
            .why(COLLECTION_REQUIREMENTS)
            .state("the key was not changed")),
            _ => Ok(()),
        }
    }

    /// Returns whether the keyspace can store multiple values (siblings) per key. If it cannot,
    /// every put replaces the stored value.
    pub(super) fn keeps_siblings(&self) -> bool {
        !self.is_linearizable() && self.keyspace.conflicts() != Conflicts::Newest
    }

    /// Builds the error for a key that has multiple values when the keyspace can store only one
    /// value per key.
    pub(super) fn siblings_unsupported_error(&self, key: &[u8], source_values: usize) -> Failure {
        let (key, name) = (key::to_display_string(key), &self.keyspace.name);
        let message =
            format!("cannot load multiple values for {key}: keyspace {name} holds one per key");
        let (reason, advice) = match source_values {
            1 => (
                "the key's existing value cannot be replaced, because --on-conflict sibling is \
                 set or an adjacent input line could not be parsed"
                    .to_owned(),
                "fix any unreadable line, then use --on-conflict replace or --on-conflict skip",
            ),
            count => (
                format!("the source has {count} values for it: siblings or the parts of a counter"),
                "add --sum-integers if it is a counter; otherwise resolve the values in the \
                 source, or use a keyspace that keeps siblings",
            ),
        };
        Failure::new(Exit::Conflict, "SIBLINGS", message)
            .why(reason)
            .state("the key was not changed")
            .advice(advice)
    }

    /// Returns the current time on the cluster's clock, in Unix milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        now_ms().saturating_add_signed(self.clock_offset_ms)
    }

    /// Converts `expiry` to a TTL in milliseconds, relative to the current time, for the `ttl_ms`
    /// field of a put request.
    pub(super) fn ttl_ms(&self, expiry: Expiry) -> Option<u64> {
        let ttl_ms = expiry.ttl_ms(self.now_ms());
        match (expiry, self.keyspace.ttl_max_ms) {
            // `apply_ttl_policy` accepts a timestamp that exceeds the maximum only by clock skew.
            (Expiry::At(_), max_ms @ 1..) => ttl_ms.map(|ttl_ms| ttl_ms.min(max_ms)),
            _ => ttl_ms,
        }
    }

    /// Removes expired values, applies the keyspace's default TTL and enforces its maximum TTL.
    /// Returns whether any expiry was shortened, which happens only if `cap_ttl` is set.
    pub(super) fn apply_ttl_policy(
        &self,
        values: &mut Vec<LoadValue>,
        cap_ttl: bool,
    ) -> Result<bool, Failure> {
        let Keyspace { ttl_ms, ttl_max_ms, .. } = self.keyspace;
        let (now_ms, mut is_capped) = (self.now_ms(), false);
        values.retain(|value| !value.expiry.has_passed(now_ms));
        for LoadValue { expiry, .. } in values {
            if *expiry == Expiry::Default {
                *expiry = Expiry::from_ttl(if ttl_ms > 0 { ttl_ms } else { ttl_max_ms });
            }
            let excess = match *expiry {
                _ if ttl_max_ms == 0 => continue,
                Expiry::At(at_ms) if at_ms - now_ms > ttl_max_ms + TOLERANCE_MS => {
                    format!("expires at {}", format_rfc3339(at_ms))
                }
                Expiry::After(ttl_ms) if ttl_ms > ttl_max_ms => {
                    format!("has a TTL of {}", ttl::text(ttl_ms))
                }
                Expiry::Never => "never expires".to_owned(),
                _ => continue,
            };
            if !cap_ttl {
                return Err(self.max_ttl_exceeded_error(&excess));
            }
            (*expiry, is_capped) = (Expiry::After(ttl_max_ms), true);
        }
        Ok(is_capped)
    }

    fn max_ttl_exceeded_error(&self, excess: &str) -> Failure {
        let (name, max) = (&self.keyspace.name, ttl::text(self.keyspace.ttl_max_ms));
        let message = format!("the value exceeds the maximum TTL of keyspace {name}");
        Failure::new(Exit::Usage, "ARGUMENT_INVALID", message)
            .why(format!("the value {excess}, and the maximum TTL is {max}"))
            .state("the key was not changed")
            .advice(format!("add --cap-ttl to store such values with a TTL of {max}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_follows_the_cluster_clock() {
        const HOUR_MS: u64 = 3_600_000;
        let keyspace = Keyspace { ttl_max_ms: HOUR_MS, ..Keyspace::default() };
        for clock_offset_ms in [-86_400_000, 86_400_000] {
            let target = TargetKeyspace { keyspace: keyspace.clone(), clock_offset_ms };
            let value = |at_ms| LoadValue {
                bytes: "v".into(),
                expiry: Expiry::At(at_ms),
                value_type: Default::default(),
            };
            let (expired, fresh) = (value(target.now_ms() - 1), value(target.now_ms() + HOUR_MS));
            let mut values = vec![expired, fresh.clone()];
            assert!(!target.apply_ttl_policy(&mut values, false).unwrap());
            assert_eq!(values, [fresh]);
            assert_eq!(target.ttl_ms(Expiry::At(target.now_ms() + 2 * HOUR_MS)), Some(HOUR_MS));
        }
    }
}
