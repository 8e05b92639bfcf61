//! A test node that runs on a simulated disk and tracks the writes it has acknowledged.

use crate::completions::{check_rejects_all_operations, wait_for_result};
use crate::model::check_values;
use crate::simdisk::SimDisk;
use bytes::Bytes;
use kvd_core::id::{KeyspaceId, RequestId};
use kvd_core::key::Key;
use kvd_core::membership::feature::Level;
use kvd_core::value::Value;
use kvd_core::version::object::{Record, WriteIntent};
use kvd_core::version::vector::Actor;
use kvd_storage::identity::DataDirectory;
use kvd_storage::{Completion, OpenError, Store, StoreError, StoreOptions, record};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use test_support::rng::Rng;

/// A test node that stores its data on a simulated disk and records the values it has acknowledged.
pub(crate) struct Node {
    pub(crate) identity_dir: tempfile::TempDir,
    pub(crate) disk: SimDisk,
    pub(crate) acked: BTreeMap<Key, Bytes>,
    pub(crate) requests: u128,
}

/// A submitted put: its key, its value and the receiver for its result.
type PendingPut = (Key, Bytes, Completion<()>);

impl Node {
    pub(crate) fn new() -> Self {
        Self {
            identity_dir: create_temp_identity_dir(),
            disk: SimDisk::new(7),
            acked: BTreeMap::new(),
            requests: 0,
        }
    }

    pub(crate) fn open(&self) -> Result<(DataDirectory, Store), OpenError> {
        // Disable the cache so that reads reach the files.
        let options = StoreOptions {
            cache_bytes: 0,
            write_buffer_bytes: 64 * 1024,
            segment_bytes: 1 << 20,
            hint_bytes_max: 64 << 10,
            hint_total_bytes_max: u64::MAX,
        };
        let mut directory = DataDirectory::open(self.identity_dir.path())?;
        let store = Store::open(&mut directory, Arc::new(self.disk.clone()), &options)?;
        store.set_protocol_level(Level::NEWEST);
        // Resume the incarnation as if every other member had confirmed that it saw no later start.
        directory
            .resume_incarnation()
            .into_iter()
            .for_each(|incarnation| store.set_incarnation(incarnation));
        Ok((directory, store))
    }

    pub(crate) fn put(&mut self, store: &Store, name: u32, length: usize) -> PendingPut {
        self.requests += 1;
        let key = make_key(name);
        let text = format!("<{name}:{}>", self.requests);
        let value: Bytes = text.bytes().cycle().take(length).collect();
        let checksum = record::compute_value_checksum(key.bytes(), Some(&value));
        let request = RequestId(self.requests);
        let record = Record {
            value: Some(Value::Plain(value.clone())),
            request,
            checksum,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        let context = store.read(&key).ok().flatten().map(|copy| copy.clock().clone());
        let intent = WriteIntent::new(Some(context.unwrap_or_default()), record);
        let actor = Actor(self.requests as u64);
        let (_prepared, synced) = store.coordinate(key.clone(), intent, None, 1_000, actor);
        (key, value, synced)
    }

    /// Waits for puts in submission order, and returns whether all of them succeeded.
    pub(crate) fn wait_for_puts(&mut self, puts: Vec<PendingPut>) -> bool {
        let mut all_succeeded = true;
        for (key, value, synced) in puts {
            match wait_for_result(synced).unwrap() {
                Ok(()) => {
                    assert!(
                        all_succeeded,
                        "a write was acknowledged after an earlier write failed"
                    );
                    self.acked.insert(key, value);
                }
                Err(StoreError::Stopped(_)) => all_succeeded = false,
                Err(other) => panic!("unexpected write error: {other}"),
            }
        }
        all_succeeded
    }

    /// Writes small batches of keys until a put fails.
    pub(crate) fn put_until_stopped(&mut self, store: &Store, length: usize) {
        for round in 0..2_000 {
            // The number of keys grows, because overwrites alone may never fill the disk.
            let keys = 64 + round;
            let puts = (0..4).map(|i| self.put(store, (round * 4 + i) % keys, length)).collect();
            if !self.wait_for_puts(puts) {
                return;
            }
        }
        panic!("the injected fault never stopped the store");
    }

    pub(crate) fn put_keys(&mut self, store: &Store, keys: u32) {
        let puts = (0..keys).map(|name| self.put(store, name, 300)).collect();
        assert!(self.wait_for_puts(puts));
    }

    /// Asserts that every key has either its acknowledged value or the value of a later,
    /// unacknowledged write.
    pub(crate) fn assert_has_acked_writes(&self, store: &Store) {
        for (key, value) in &self.acked {
            let object = store.read(key).unwrap().expect("an acknowledged key is missing");
            check_values(key, &object).unwrap();
            let newest = object.siblings().values().next_back().unwrap();
            let number = |value: &Bytes| {
                let text = value.split(|byte| *byte == b'>').next().unwrap();
                let digits = text.split(|byte| *byte == b':').nth(1).unwrap();
                std::str::from_utf8(digits).unwrap().parse::<u128>().unwrap()
            };
            assert!(
                number(newest.value.as_ref().unwrap().stored_bytes()) >= number(value),
                "{key:?} has a stale value"
            );
        }
    }

    /// Injects a fault into a running store and asserts that the store stops. Also asserts that no
    /// acknowledged write is lost after a subsequent process restart or power loss.
    pub(crate) fn assert_stops_without_data_loss(
        inject_fault: impl Fn(&SimDisk),
        length: usize,
        reason: &str,
    ) {
        for power_fails in [false, true] {
            let mut node = Self::new();
            let (directory, store) = node.open().unwrap();
            node.put_keys(&store, 20);
            inject_fault(&node.disk);
            node.put_until_stopped(&store, length);
            check_rejects_all_operations(&store, node.acked.keys().next().unwrap()).unwrap();
            let stop_reason = store.subscribe_to_stop().borrow().clone().unwrap();
            assert!(stop_reason.contains(reason), "{stop_reason:?} does not contain {reason:?}");
            drop((store, directory));
            node.disk.clear_faults();
            node.disk = match power_fails {
                true => node.disk.simulate_power_loss(&mut Rng::new(5)),
                false => node.disk.restart(),
            };
            let (directory, store) = node.open().unwrap();
            node.assert_has_acked_writes(&store);
            // A value returned after a restart must be durable, because a reader may have acted on
            // it. A failed sync leaves data in the page cache that is not on the disk.
            node.acked = node.read_values(&store);
            node.put_keys(&store, 5);
            drop((store, directory));
            node.disk = node.disk.simulate_power_loss(&mut Rng::new(6));
            let (_directory, store) = node.open().unwrap();
            node.assert_has_acked_writes(&store);
        }
    }

    /// Reads the newest value of each key from the store.
    pub(crate) fn read_values(&self, store: &Store) -> BTreeMap<Key, Bytes> {
        let newest = |key: &Key| {
            let object = store.read(key).unwrap()?;
            let newest = object.siblings().values().next_back()?.value.clone()?;
            Some((key.clone(), newest.stored_bytes().clone()))
        };
        (0..64).map(make_key).filter_map(|key| newest(&key)).collect()
    }
}

pub(crate) fn make_key(name: u32) -> Key {
    Key::new(KeyspaceId::from_name("default"), format!("key-{name}").into()).unwrap()
}

/// Creates a temporary directory for the identity file. Uses a RAM-backed file system if one is
/// available, because the behavior of the real disk is not under test.
pub(crate) fn create_temp_identity_dir() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        tempfile::tempdir_in(memory).unwrap()
    } else {
        tempfile::tempdir().unwrap()
    }
}
