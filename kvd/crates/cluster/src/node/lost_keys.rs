//! The keys on this node whose values are lost on every replica, or may be.
//!
//! A repair confirms or rules out each loss, and a background task checks the suspects and notices
//! replacements. The set is bounded. After it has overflowed, a search of the store finds the other
//! keys as soon as there is room for them.

use bytes::{Buf, BufMut, Bytes};
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_runtime::sync::Mutex;
use std::collections::BTreeMap;
use tokio::sync::Notify;

/// The maximum number of keys that a node tracks.
const KEYS_MAX: usize = 10_000;

/// The maximum total length of the tracked keys.
const KEY_BYTES_MAX: usize = 1 << 20;

/// The state of a tracked key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LossState {
    /// The local record is unreadable, but another node may have the key.
    Suspected,
    /// No replica had the key when the local record had the given fingerprint.
    Confirmed(Option<u64>),
}

/// A summary of the tracked keys.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LossSummary {
    /// The number of keys that are confirmed to be lost.
    pub confirmed: usize,
    /// Whether further keys may be lost.
    pub has_unchecked: bool,
}

/// The lost keys of one node.
#[derive(Default)]
pub struct LostKeys {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    keys: BTreeMap<(KeyspaceId, Bytes), LossState>,
    key_bytes: usize,
    confirmed: usize,
    /// Whether the store may have unreadable records that no search will reach.
    needs_search: bool,
    is_searching: bool,
}

impl State {
    fn insert(&mut self, key: &Key, loss: LossState) {
        self.remove(key);
        if self.keys.len() >= KEYS_MAX || self.key_bytes + key.bytes().len() > KEY_BYTES_MAX {
            self.needs_search = true;
            return;
        }
        // The key is copied, because it may be a slice of a large message.
        self.keys.insert((key.keyspace(), Bytes::copy_from_slice(key.bytes())), loss);
        self.key_bytes += key.bytes().len();
        self.confirmed += usize::from(loss != LossState::Suspected);
    }

    fn get(&self, key: &Key) -> Option<LossState> {
        self.keys.get(&(key.keyspace(), key.bytes().clone())).copied()
    }

    fn remove(&mut self, key: &Key) {
        if let Some(loss) = self.keys.remove(&(key.keyspace(), key.bytes().clone())) {
            self.key_bytes -= key.bytes().len();
            self.confirmed -= usize::from(loss != LossState::Suspected);
        }
    }
}

impl LostKeys {
    /// Records that no replica has `key`. Returns whether that was not known yet.
    pub fn confirm(&self, key: &Key, fingerprint: Option<u64>) -> bool {
        let mut state = self.state.lock();
        let is_new = !matches!(state.get(key), Some(LossState::Confirmed(_)));
        state.insert(key, LossState::Confirmed(fingerprint));
        self.changed.notify_one();
        is_new
    }

    /// Returns whether `key` is confirmed to be lost.
    pub fn is_confirmed(&self, key: &Key) -> bool {
        matches!(self.state.lock().get(key), Some(LossState::Confirmed(_)))
    }

    /// Records that nothing is left of the local copy of `key`.
    pub fn suspect(&self, key: &Key) {
        let mut state = self.state.lock();
        if state.get(key).is_none() {
            state.insert(key, LossState::Suspected);
            self.changed.notify_one();
        }
    }

    /// Records that `key` is not lost, or is no longer stored on this node.
    pub fn forget(&self, key: &Key) {
        self.state.lock().remove(key);
    }

    /// Returns the tracked keys.
    pub fn list(&self) -> Vec<(Key, LossState)> {
        let state = self.state.lock();
        let keys = state.keys.iter().filter_map(|((keyspace, bytes), loss)| {
            Some((Key::new(*keyspace, bytes.clone()).ok()?, *loss))
        });
        keys.collect()
    }

    pub fn summary(&self) -> LossSummary {
        let state = self.state.lock();
        let has_suspects = state.keys.len() > state.confirmed;
        LossSummary {
            confirmed: state.confirmed,
            has_unchecked: has_suspects || state.needs_search || state.is_searching,
        }
    }

    /// Requests a search of the store for unreadable records.
    pub fn request_search(&self) {
        self.state.lock().needs_search = true;
    }

    /// Returns whether a search should examine more records. It pauses while the set is half full.
    pub fn should_search(&self) -> bool {
        let state = self.state.lock();
        let has_room = state.keys.len() < KEYS_MAX / 2 && state.key_bytes < KEY_BYTES_MAX / 2;
        has_room && (state.needs_search || state.is_searching)
    }

    /// Records that a search has started from the first record.
    pub fn begin_search(&self) {
        let mut state = self.state.lock();
        (state.needs_search, state.is_searching) = (false, true);
    }

    pub fn end_search(&self) {
        self.state.lock().is_searching = false;
    }

    /// Waits until a key is confirmed or suspected.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Encodes the state that must survive a restart. The result is empty if there is none.
    pub fn encode(&self) -> Vec<u8> {
        let summary = self.summary();
        if summary == LossSummary::default() {
            return Vec::new();
        }
        let mut encoded = vec![u8::from(summary.has_unchecked)];
        for (key, _) in self.list().iter().filter(|(_, loss)| *loss != LossState::Suspected) {
            encode_key(key, &mut encoded);
        }
        encoded
    }

    /// Restores the result of [`Self::encode`]. The keys have no fingerprints, so they are checked again.
    pub fn restore(&self, mut encoded: &[u8]) {
        let mut state = self.state.lock();
        state.needs_search |= encoded.try_get_u8().is_ok_and(|has_unchecked| has_unchecked != 0);
        decode_keys(encoded).for_each(|key| state.insert(&key, LossState::Confirmed(None)));
    }
}

/// Appends `key` to a persisted list of keys.
pub(super) fn encode_key(key: &Key, encoded: &mut Vec<u8>) {
    encoded.put_u64(key.keyspace().0);
    encoded.put_u32(key.bytes().len() as u32);
    encoded.put_slice(key.bytes());
}

/// Decodes the keys that [`encode_key`] has appended, up to the first invalid one.
pub(super) fn decode_keys(mut encoded: &[u8]) -> impl Iterator<Item = Key> {
    std::iter::from_fn(move || {
        let (keyspace, length) = (encoded.try_get_u64().ok()?, encoded.try_get_u32().ok()?);
        let bytes = encoded.split_off(..length as usize)?;
        Key::new(KeyspaceId(keyspace), Bytes::copy_from_slice(bytes)).ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_key(number: usize) -> Key {
        Key::new(KeyspaceId::from_name("default"), number.to_string().into()).unwrap()
    }

    #[test]
    fn overflow_is_remembered_across_a_restart_until_a_search_has_ended() {
        let before = LostKeys::default();
        (0..=KEYS_MAX).for_each(|number| _ = before.confirm(&make_key(number), Some(1)));
        let lost = LostKeys::default();
        lost.restore(&before.encode());
        assert_eq!(lost.summary(), LossSummary { confirmed: KEYS_MAX, has_unchecked: true });
        assert!(!lost.should_search());

        (0..KEYS_MAX).for_each(|number| lost.forget(&make_key(number)));
        assert!(lost.should_search());
        lost.begin_search();
        assert_eq!(lost.summary(), LossSummary { confirmed: 0, has_unchecked: true });
        lost.end_search();
        assert!(lost.encode().is_empty());
    }
}
