//! A map of shared values, such as per-key locks, that exist only while they are in use.

use crate::sync::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// The number of entries below which unused ones are not removed.
const SWEEP_LENGTH_MIN: usize = 64;

/// Maps each key to a value that is created on demand, and dropped with its last reference.
pub struct WeakMap<K, V>(Mutex<Entries<K, V>>);

struct Entries<K, V> {
    values: BTreeMap<K, Weak<V>>,
    /// The number of entries that were in use at the last sweep.
    used: usize,
}

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self(Mutex::new(Entries { values: BTreeMap::new(), used: 0 }))
    }
}

impl<K: Ord, V: Default> WeakMap<K, V> {
    /// Returns the value of `key`, which is new unless another caller still holds it.
    pub fn get(&self, key: K) -> Arc<V> {
        let mut entries = self.0.lock();
        if entries.values.len() >= SWEEP_LENGTH_MIN.max(2 * entries.used) {
            entries.values.retain(|_, value| value.strong_count() > 0);
            entries.used = entries.values.len();
        }
        let entry = entries.values.entry(key).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let value = Arc::default();
            *entry = Arc::downgrade(&value);
            value
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_in_use_are_kept() {
        let map = WeakMap::<usize, u8>::default();
        let held = map.get(0);
        (1..10_000).for_each(|key| drop(map.get(key)));
        assert!(Arc::ptr_eq(&held, &map.get(0)));
        assert!(map.0.lock().values.len() <= SWEEP_LENGTH_MIN);
    }
}
