//! The mapping from Redis database numbers to keyspaces.
//!
//! A mapping refers to a keyspace by ID. It follows the keyspace through a truncation, and is
//! removed when the keyspace is dropped. A removed mapping leaves a stamped entry behind, so that a
//! merge with an older layout does not restore it.

use super::{ConflictPolicy, Keyspace, Layout, LayoutError};
use crate::id::KeyspaceId;
use std::collections::BTreeMap;

/// The opt-in behaviors of a Redis database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct RedisOptions {
    /// Whether writes and transactions may span several keys, although they are not atomic.
    pub non_atomic_multi: bool,
    /// Whether a last-write-wins keyspace accepts conditional writes, although they can race.
    pub weak_conditions: bool,
    /// Whether a linearizable keyspace accepts Lua scripts.
    pub scripts: bool,
    /// Whether one connection's commands for different keys of a linearizable keyspace may overlap.
    pub concurrent_keys: bool,
    /// Whether a script may access several keys, although it is then not atomic.
    pub multi_key_scripts: bool,
}

/// The latest change to one database number. The field order is the precedence in a merge.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct RedisEntry {
    /// The depth of the layout that last changed the mapping.
    pub(super) stamp: u64,
    pub(super) state: RedisState,
}

/// Whether a database is mapped. If two stamps are equal, the removal wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum RedisState {
    Mapped(KeyspaceId, RedisOptions),
    Unmapped,
}

impl RedisOptions {
    /// Returns the reason why `keyspace` cannot be mapped with these options, if there is one.
    fn find_conflict(self, keyspace: &Keyspace) -> Option<&'static str> {
        match keyspace.conflicts {
            ConflictPolicy::Siblings => Some(
                "a Redis client cannot receive siblings; use a last-write-wins or linearizable \
                 keyspace",
            ),
            ConflictPolicy::LastWriteWins if self.scripts => {
                Some("--scripts requires a linearizable keyspace")
            }
            ConflictPolicy::LastWriteWins if self.concurrent_keys => {
                Some("--concurrent-keys requires a linearizable keyspace")
            }
            ConflictPolicy::Linearizable if self.weak_conditions => Some(
                "--weak-conditions applies only to last-write-wins keyspaces, because conditions \
                 in a linearizable keyspace are always atomic",
            ),
            _ if self.multi_key_scripts && !self.scripts => {
                Some("--multi-key-scripts requires --scripts")
            }
            _ => None,
        }
    }
}

impl Layout {
    /// Returns the keyspace and the options of a Redis database, or `None` if it is not mapped.
    pub fn redis_database(&self, number: u8) -> Option<(&Keyspace, RedisOptions)> {
        match self.redis.get(&number)?.state {
            RedisState::Mapped(id, options) => Some((self.keyspaces.get(&id)?, options)),
            RedisState::Unmapped => None,
        }
    }

    /// Returns the mapped Redis databases in ascending order.
    pub fn redis_databases(&self) -> impl Iterator<Item = (u8, &Keyspace, RedisOptions)> {
        self.redis.keys().filter_map(|&number| {
            self.redis_database(number).map(|(keyspace, options)| (number, keyspace, options))
        })
    }

    pub(super) fn map_redis_database(
        &mut self,
        number: u8,
        target: Option<&(String, RedisOptions)>,
    ) -> Result<(), LayoutError> {
        let state = match target {
            Some((name, options)) => {
                let missing = || LayoutError::NoSuchKeyspace { name: name.clone() };
                RedisState::Mapped(self.keyspace(name).ok_or_else(missing)?.id(), *options)
            }
            None => RedisState::Unmapped,
        };
        self.redis.insert(number, RedisEntry { stamp: self.depth, state });
        Ok(())
    }

    /// Removes the mappings to a keyspace that is being dropped. The stamps are kept, so that a
    /// concurrent mapping to another keyspace wins the merge.
    pub(super) fn unmap_redis_keyspace(&mut self, id: KeyspaceId) {
        for entry in self.redis.values_mut() {
            if matches!(entry.state, RedisState::Mapped(mapped, _) if mapped == id) {
                entry.state = RedisState::Unmapped;
            }
        }
    }

    /// Keeps the newest entry for each database. The keyspaces must already be merged.
    pub(super) fn merge_redis_databases(&mut self, heads: &[&Self]) {
        let mut newest: BTreeMap<u8, RedisEntry> = BTreeMap::new();
        for (number, entry) in heads.iter().flat_map(|head| &head.redis) {
            newest.entry(*number).and_modify(|it| *it = *entry.max(it)).or_insert(*entry);
        }
        self.redis = newest;
        self.follow_keyspace_generations();
    }

    /// Points each mapping at the current generation of its keyspace, or removes the mapping if
    /// there is none. The stamps are kept, so that this never overrides an operator's change.
    pub(super) fn follow_keyspace_generations(&mut self) {
        for entry in self.redis.values_mut() {
            let RedisState::Mapped(id, options) = entry.state else { continue };
            let current = self.keyspaces.get(&id).or_else(|| {
                let old = self.dropped.get(&id)?;
                self.keyspaces.values().find(|new| {
                    (new.name_at_creation(), new.group_by, new.is_linearizable())
                        == (&old.name[..], old.group_by, old.was_linearizable)
                })
            });
            entry.state = match current.filter(|it| options.find_conflict(it).is_none()) {
                Some(keyspace) => RedisState::Mapped(keyspace.id(), options),
                None => RedisState::Unmapped,
            };
        }
    }

    pub(super) fn check_redis_databases(&self) -> Result<(), LayoutError> {
        for (&number, entry) in &self.redis {
            if !(1..=self.depth).contains(&entry.stamp) {
                return Err(LayoutError::Encoding);
            }
            let RedisState::Mapped(id, options) = entry.state else { continue };
            let keyspace = self.keyspaces.get(&id).ok_or(LayoutError::Encoding)?;
            if let Some(reason) = options.find_conflict(keyspace) {
                let keyspace = keyspace.name.clone();
                return Err(LayoutError::RedisDatabase { number, keyspace, reason });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Change;
    use super::super::samples::{sample_keyspace, sample_layout};
    use super::*;
    use proptest::prelude::*;

    fn create(name: &str) -> Change {
        let conflicts = ConflictPolicy::LastWriteWins;
        Change::CreateKeyspace(Keyspace { conflicts, ..sample_keyspace(name, 3) })
    }

    fn map(number: u8, name: &str) -> Change {
        let options = RedisOptions { weak_conditions: true, ..RedisOptions::default() };
        Change::MapRedisDatabase(number, Some((name.into(), options)))
    }

    fn apply(layout: &Layout, change: Change) -> Layout {
        layout.with_changes(&[change], Vec::new(), None).unwrap()
    }

    fn make_base() -> Layout {
        apply(&apply(&sample_layout(&[1; 3], 1), create("a")), create("b"))
    }

    fn truncate(layout: &Layout, name: &str) -> Layout {
        apply(layout, Change::TruncateKeyspace(layout.keyspace(name).unwrap().clone()))
    }

    fn drop_keyspace(layout: &Layout, name: &str) -> Layout {
        apply(layout, Change::DropKeyspace(layout.keyspace(name).unwrap().id()))
    }

    fn list(layout: &Layout) -> Vec<(u8, &str, u32)> {
        layout.redis_databases().map(|(at, it, _)| (at, &it.name[..], it.generation)).collect()
    }

    #[test]
    fn mapping_survives_truncation_but_not_a_drop() {
        let mapped = apply(&make_base(), map(3, "a"));
        assert!(mapped.differs_only_by_keyspace_list(&make_base()));
        assert!(!mapped.differs_only_by_addresses(&make_base()));
        assert_eq!(list(&truncate(&mapped, "a")), [(3, "a", 1)]);
        let recreated = apply(&drop_keyspace(&mapped, "a"), create("a"));
        assert_eq!(list(&recreated), []);
        let unrelated = apply(&mapped, Change::Spread(1));
        assert_eq!(list(&Layout::merge(&[&recreated, &unrelated]).unwrap()), []);
    }

    #[test]
    fn mapping_follows_a_concurrent_truncation_or_drop() {
        let (base, mapped) = (make_base(), apply(&make_base(), map(0, "a")));
        assert_eq!(list(&Layout::merge(&[&mapped, &truncate(&base, "a")]).unwrap()), [(0, "a", 1)]);
        assert_eq!(list(&Layout::merge(&[&mapped, &drop_keyspace(&base, "a")]).unwrap()), []);
    }

    #[test]
    fn drop_does_not_override_a_concurrent_mapping_to_another_keyspace() {
        let base = apply(&make_base(), map(0, "a"));
        let (dropped, remapped) = (drop_keyspace(&base, "a"), apply(&base, map(0, "b")));
        assert_eq!(list(&Layout::merge(&[&dropped, &remapped]).unwrap()), [(0, "b", 0)]);
    }

    #[test]
    fn unsuitable_keyspaces_and_options_are_rejected() {
        let scripts = RedisOptions { scripts: true, ..RedisOptions::default() };
        for (change, expected) in [
            (map(0, "default"), "cannot receive siblings"),
            (map(0, "missing"), "does not exist"),
            (Change::MapRedisDatabase(0, Some(("a".into(), scripts))), "requires a linearizable"),
        ] {
            let error = make_base().with_changes(&[change], Vec::new(), None).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn merge_is_commutative_and_round_trips(
            sides in prop::array::uniform2(prop::collection::vec((0..5_u8, 0..2_u8, any::<bool>()), 1..5)),
        ) {
            let base = apply(&make_base(), map(0, "a"));
            let [one, other] = sides.map(|steps| {
                steps.into_iter().fold(base.clone(), |layout, (kind, number, is_a)| {
                    let name = if is_a { "a" } else { "b" };
                    match kind {
                        _ if layout.keyspace(name).is_none() => apply(&layout, create(name)),
                        0 => truncate(&layout, name),
                        1 => drop_keyspace(&layout, name),
                        2 => apply(&layout, Change::MapRedisDatabase(number, None)),
                        _ => apply(&layout, map(number, name)),
                    }
                })
            });
            prop_assume!(one.id() != other.id());
            let merged = Layout::merge(&[&one, &other]).unwrap();
            prop_assert_eq!(&merged, &Layout::merge(&[&other, &one]).unwrap());
            prop_assert_eq!(&merged, &Layout::decode(&merged.encode()).unwrap());
            prop_assert_eq!(&merged, &Layout::from_delta(&base, &merged.encode_delta(&base)).unwrap());
        }
    }
}
