//! The keys whose copies on this node were found corrupt. The log identifies them only by their hashes,
//! so this list is how an administrator obtains the keys themselves.

use super::lost_keys::{decode_keys, encode_key};
use kvd_core::key::Key;
use kvd_runtime::sync::Mutex;
use proto::v1::lost_key::State as Damage;
use std::collections::{BTreeSet, VecDeque};
use tokio::sync::Notify;

/// The number of recently damaged keys that a node remembers.
const RECENT_KEYS_MAX: usize = 1000;

/// The maximum number of outdated keys that a node tracks.
const OUTDATED_KEYS_MAX: usize = 10_000;

/// The maximum total length of the outdated keys, which are persisted as one metadata entry.
const OUTDATED_BYTES_MAX: usize = 1 << 20;

/// The damaged keys of one node.
#[derive(Default)]
pub struct DamagedKeys {
    /// The keys for which a repair has started, oldest first, and its result.
    recent: Mutex<VecDeque<(Key, Damage)>>,
    /// These need an operator, so successful repairs must not displace them.
    outdated: Mutex<OutdatedKeys>,
    outdated_added: Notify,
}

#[derive(Default)]
struct OutdatedKeys {
    keys: BTreeSet<Key>,
    bytes: usize,
}

impl DamagedKeys {
    /// Records that the local copy of `key` needs a repair.
    pub fn record_corrupt(&self, key: &Key) {
        let mut recent = self.recent.lock();
        recent.retain(|(listed, _)| listed != key);
        if recent.len() == RECENT_KEYS_MAX {
            recent.pop_front();
        }
        recent.push_back((key.to_detached(), Damage::Corrupt));
    }

    /// Records that the local copy of `key` is intact. This has no effect if the key is not listed.
    pub fn record_intact(&self, key: &Key) {
        let mut recent = self.recent.lock();
        if let Some((_, damage)) = recent.iter_mut().find(|(listed, _)| listed == key) {
            *damage = Damage::Repaired;
        }
    }

    /// Records that the repair of `key` may revert it to an earlier value.
    pub fn record_outdated(&self, key: &Key) {
        let mut outdated = self.outdated.lock();
        let bytes = outdated.bytes + key.bytes().len();
        let has_room = outdated.keys.len() < OUTDATED_KEYS_MAX && bytes <= OUTDATED_BYTES_MAX;
        if has_room && outdated.keys.insert(key.to_detached()) {
            outdated.bytes = bytes;
            self.outdated_added.notify_one();
        }
    }

    /// Forgets the outdated keys if an operator has acknowledged their loss. The check runs under the
    /// lock, so that it cannot discard a key whose loss is reported concurrently.
    pub fn forget_outdated_if(&self, is_acknowledged: impl FnOnce() -> bool) {
        let mut outdated = self.outdated.lock();
        if is_acknowledged() {
            *outdated = OutdatedKeys::default();
        }
    }

    /// Waits until an outdated key is recorded.
    pub async fn outdated_added(&self) {
        self.outdated_added.notified().await;
    }

    /// Returns the damaged keys. A key may appear twice, with different states.
    pub fn list(&self) -> Vec<(Key, Damage)> {
        let mut keys = Vec::from_iter(self.recent.lock().iter().cloned());
        keys.extend(self.outdated.lock().keys.iter().map(|key| (key.clone(), Damage::Outdated)));
        keys
    }

    /// Encodes the outdated keys, which must survive a restart. The result is empty if there are none.
    pub fn encode(&self) -> Vec<u8> {
        let mut encoded = Vec::new();
        self.outdated.lock().keys.iter().for_each(|key| encode_key(key, &mut encoded));
        encoded
    }

    /// Restores the result of [`Self::encode`].
    pub fn restore(&self, encoded: &[u8]) {
        decode_keys(encoded).for_each(|key| self.record_outdated(&key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::id::KeyspaceId;

    fn make_key(number: usize) -> Key {
        Key::new(KeyspaceId::from_name("default"), number.to_string().into()).unwrap()
    }

    #[test]
    fn repaired_keys_displace_each_other_but_not_an_outdated_key() {
        let damaged = DamagedKeys::default();
        damaged.record_outdated(&make_key(0));
        for key in (0..=RECENT_KEYS_MAX).map(make_key) {
            damaged.record_corrupt(&key);
            damaged.record_intact(&key);
        }
        let repaired = (1..=RECENT_KEYS_MAX).map(|number| (make_key(number), Damage::Repaired));
        let expected = Vec::from_iter(repaired.chain([(make_key(0), Damage::Outdated)]));
        assert_eq!(damaged.list(), expected);
    }
}
