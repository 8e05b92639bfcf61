//! The keys that a running script sees, with its buffered writes.
//!
//! A script cannot wait for a read. If it accesses a key that has not been fetched, it continues as
//! if the key were missing. The caller then discards the result, fetches all such keys together and
//! runs the script again.

use crate::backend::{Database, Entry, Write};
use crate::error::Error;
use crate::operation::Operation;
use crate::reply::Reply;
use crate::slot::{Change, Slot};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The maximum number of keys that a script accesses. Laravel flushes a cache tag in chunks of 1,000.
pub(crate) const KEYS_MAX: usize = 2048;

/// The maximum total size of the values that a script reads or writes, in bytes.
const VALUE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The part of a key that is fetched or needed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Detail {
    /// The version, the type and the expiry time.
    Metadata,
    Value,
}

impl Detail {
    pub(crate) fn needed_by(operation: &Operation) -> Self {
        let linearizable = Database { is_linearizable: true, ..Database::default() };
        let needs_value = operation.needs_value(&linearizable) && !operation.is_blind();
        if needs_value { Self::Value } else { Self::Metadata }
    }
}

/// A key as it was read from the store.
pub(crate) struct Fetched {
    pub(crate) entry: Entry,
    pub(crate) detail: Detail,
}

/// The keys that have been read for a script. The reads are independent of each other.
pub(crate) type ReadSet = BTreeMap<Bytes, Fetched>;

/// The state on which a script runs.
#[derive(Default)]
pub(crate) struct Workspace {
    keys: BTreeMap<Bytes, KeyState>,
    /// The state of a key that has not been fetched, or `None` if no other key may be accessed.
    blank: Option<Slot>,
    now_ms: u64,
    bytes: usize,
    writes: usize,
    /// A rejection that the script may have caught or embedded in its reply.
    pub(crate) rejection: Option<Error>,
}

struct KeyState {
    slot: Slot,
    existed: bool,
    fetched: Option<Detail>,
    needed: Option<Detail>,
    /// The sequence number of the last write that changed the value, or else of the first write.
    written_at: usize,
}

/// The effect of a script.
#[derive(Default)]
pub(crate) struct CommitPlan {
    /// The final state of each changed key, in groups that must be committed in order. The writes in
    /// a group may run concurrently.
    pub(crate) writes: Vec<Vec<Write>>,
    /// The keys that the script accessed but did not change.
    pub(crate) reads: Vec<Bytes>,
}

impl KeyState {
    fn new(slot: Slot, fetched: Option<Detail>) -> Self {
        Self { existed: slot.exists(), slot, fetched, needed: None, written_at: 0 }
    }

    /// Returns whether the script may have read a stored value from this key.
    fn is_source(&self) -> bool {
        self.existed && self.needed == Some(Detail::Value)
    }
}

impl Workspace {
    /// Creates the workspace of a script that may access only `key`.
    pub(crate) fn for_one_key(key: Option<Bytes>, slot: Slot) -> Self {
        let (now_ms, bytes) = (slot.now_ms(), slot.memory_bytes());
        let keys = key.map(|key| (key, KeyState::new(slot, Some(Detail::Value))));
        Self { keys: keys.into_iter().collect(), now_ms, bytes, ..Self::default() }
    }

    /// Creates the workspace of a script that may access any key.
    pub(crate) fn new(read_set: &ReadSet, database: &Database, now_ms: u64) -> Self {
        let blank = Some(Slot::new(&Entry::default(), database, now_ms));
        let mut workspace = Self { blank, now_ms, ..Self::default() };
        for (key, Fetched { entry, detail }) in read_set {
            let slot = Slot::new(entry, database, now_ms);
            let fetched = if slot.exists() { *detail } else { Detail::Value };
            workspace.bytes += slot.memory_bytes();
            workspace.keys.insert(key.clone(), KeyState::new(slot, Some(fetched)));
        }
        workspace
    }

    /// Applies an operation and returns its reply. An `Err` result stops the script.
    pub(crate) fn apply(&mut self, key: &Bytes, operation: &Operation) -> Result<Reply, Error> {
        let result =
            self.access(key, Detail::needed_by(operation), |slot| operation.apply(slot))?;
        let is_first_write = !operation.is_read_only() && self.keys[key].written_at == 0;
        if is_first_write || !operation.keeps_value(self.now_ms) {
            self.record_write(key);
        }
        Ok(Reply::from_result(result, &mut self.rejection))
    }

    /// Moves an existing value and its TTL.
    pub(crate) fn rename(&mut self, source: &Bytes, target: &Bytes) -> Result<(), Error> {
        if source == target {
            return Ok(());
        }
        let moved = self.access(source, Detail::Value, |slot| slot.clone())?;
        self.access(target, Detail::Metadata, |slot| slot.replace_with(moved))?;
        self.record_write(target);
        self.apply(source, &Operation::Delete).map(drop)
    }

    /// Returns whether a key exists.
    pub(crate) fn exists(&mut self, key: &Bytes) -> Result<bool, Error> {
        self.access(key, Detail::Metadata, |slot| slot.exists())
    }

    /// Returns the keys to fetch before the next run. The last run is valid only if there are none.
    pub(crate) fn list_missing(&self) -> Vec<(Bytes, Detail)> {
        let lacks_value = |state: &KeyState| state.fetched == Some(Detail::Metadata);
        // A script that reads one of many declared keys probably reads the others too.
        let reads_values = self.keys.values().any(|it| lacks_value(it) && it.needed > it.fetched);
        let missing = self.keys.iter().filter_map(|(key, state)| {
            let is_upgraded = reads_values && lacks_value(state);
            let needed = if is_upgraded { Detail::Value } else { state.needed? };
            (Some(needed) > state.fetched).then(|| (key.clone(), needed))
        });
        missing.collect()
    }

    /// Returns the state of the key that was passed to [`Self::for_one_key`].
    pub(crate) fn into_slot(self) -> Option<Slot> {
        self.keys.into_values().next().map(|state| state.slot)
    }

    /// Returns the writes to commit at `now_ms`, and the reads to validate.
    ///
    /// A value that the script has read may have been copied to another key, which must be written
    /// before the original is lost. Such a key therefore waits for all earlier writes, and its
    /// deletion waits for all other writes.
    pub(crate) fn into_plan(self, now_ms: u64) -> CommitPlan {
        let mut keys = Vec::from_iter(self.keys.into_iter().filter(|it| it.1.needed.is_some()));
        keys.sort_by_key(|(_, it)| (it.is_source() && !it.slot.exists(), it.written_at));
        let (mut plan, mut previous_kind) = (CommitPlan::default(), None);
        for (key, mut state) in keys {
            let (is_source, is_put) = (state.is_source(), state.slot.exists());
            if state.slot.change() == Change::None || !(state.existed || is_put) {
                plan.reads.push(key);
                continue;
            }
            state.slot.advance_to(now_ms);
            let mut write = state.slot.to_write(&key);
            if write.keeps_ttl {
                write.ttl_ms = 0; // the remainder would make the writes of two runs differ
            }
            let is_same_kind =
                previous_kind.replace((is_source, is_put)) == Some((is_source, is_put));
            match plan.writes.last_mut() {
                Some(group) if is_same_kind && !(is_source && is_put) => group.push(write),
                _ => plan.writes.push(vec![write]),
            }
        }
        plan
    }

    fn access<T>(
        &mut self,
        key: &Bytes,
        detail: Detail,
        action: impl FnOnce(&mut Slot) -> T,
    ) -> Result<T, Error> {
        if !self.keys.contains_key(key) {
            let blank = self.blank.clone().ok_or_else(Error::undeclared_key)?;
            check_limits(self.keys.len() + 1, self.bytes)?;
            self.keys.insert(key.clone(), KeyState::new(blank, None));
        }
        let state = self.keys.get_mut(key).expect("the key should have been added");
        state.needed = state.needed.max(Some(detail));
        self.bytes -= state.slot.memory_bytes();
        let result = action(&mut state.slot);
        self.bytes += state.slot.memory_bytes();
        check_limits(self.keys.len(), self.bytes).map(|()| result)
    }

    fn record_write(&mut self, key: &Bytes) {
        self.writes += 1;
        if let Some(state) = self.keys.get_mut(key) {
            state.written_at = self.writes;
        }
    }
}

/// Checks the number of a script's keys, and the total size of their values.
pub(crate) fn check_limits(keys: usize, value_bytes: usize) -> Result<(), Error> {
    if keys <= KEYS_MAX && value_bytes <= VALUE_BYTES_MAX {
        return Ok(());
    }
    Err(Error::unsupported(format!(
        "the script or transaction exceeded the limit of {KEYS_MAX} keys or {} MiB of values; it wrote \
         no data",
        VALUE_BYTES_MAX >> 20
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;

    /// Runs commands on the existing keys a, b and c, and formats the groups of the plan.
    fn plan(commands: &str) -> String {
        let fetch = |key: &'static str| {
            let entry = Entry { value: Some("1".into()), ..Entry::default() };
            (key.into(), Fetched { entry, detail: Detail::Value })
        };
        let database = Database { value_bytes_max: 9, ..Database::default() };
        let mut workspace = Workspace::new(&["a", "b", "c"].map(fetch).into(), &database, 0);
        for command in commands.split("; ") {
            match Command::parse(command.split(' ').map(|it| it.to_owned().into()).collect()) {
                Command::Key { key, operation, .. } => {
                    _ = workspace.apply(&key, &operation).unwrap()
                }
                Command::Other { arguments, .. } => {
                    workspace.rename(&arguments[0], &arguments[1]).unwrap()
                }
                command => panic!("{command:?}"),
            }
        }
        let format =
            |group: Vec<Write>| String::from_iter(group.iter().map(|it| it.key[0] as char));
        Vec::from_iter(workspace.into_plan(0).writes.into_iter().map(format)).join(" ")
    }

    #[test]
    fn moved_value_is_written_before_its_source_is_changed() {
        for (commands, expected) in [
            ("rename a b; expire b 9", "b a"),
            ("get a; del a; set b 1", "b a"),
            ("incr a; rename a b; incr b", "b a"),
            ("set c 1; rename a b; set a 0; expire b 9", "c b a"),
            // Other writes are concurrent, and an index is updated after the keys that it lists.
            ("set a 1; set b 1; del c", "ab c"),
            ("del a; incr c; del b; incr c", "ab c"),
        ] {
            assert_eq!(plan(commands), expected, "{commands}");
        }
    }
}
