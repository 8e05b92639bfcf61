//! A test node on a simulated disk that tracks its acknowledged writes.

use crate::answers::{refuses_everything, wait};
use crate::model::check_values;
use crate::simdisk::{Rng, SimDisk};
use bytes::Bytes;
use kvd_core::id::{KeyspaceId, RequestId};
use kvd_core::key::Key;
use kvd_core::value::Value;
use kvd_core::version::object::{Intent, Record};
use kvd_core::version::vector::Actor;
use kvd_storage::identity::Directory;
use kvd_storage::{Answer, OpenError, Store, StoreError, StoreOptions, record};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// A node whose data is on a simulated disk, and the values it has acknowledged.
pub(crate) struct Node {
    pub(crate) home: tempfile::TempDir,
    pub(crate) disk: SimDisk,
    pub(crate) acked: BTreeMap<Key, Bytes>,
    pub(crate) requests: u128,
}

/// A submitted put: its key, its value and the receiver for its result.
type Put = (Key, Bytes, Answer<()>);

impl Node {
    pub(crate) fn new() -> Self {
        Self { home: home(), disk: SimDisk::new(7), acked: BTreeMap::new(), requests: 0 }
    }

    pub(crate) fn open(&self) -> Result<(Directory, Store), OpenError> {
        // Disable the cache so that reads reach the files.
        let options = StoreOptions {
            cache_bytes: 0,
            write_buffer_bytes: 64 * 1024,
            segment_bytes: 1 << 20,
            hint_bytes_max: 64 << 10,
        };
        let mut directory = Directory::open(self.home.path())?;
        let store = Store::open(&mut directory, Arc::new(self.disk.clone()), &options)?;
        // Resume the incarnation as if every other member had confirmed that it saw no later start.
        directory.resume().into_iter().for_each(|incarnation| store.live_as(incarnation));
        Ok((directory, store))
    }

    pub(crate) fn put(&mut self, store: &Store, name: u32, length: usize) -> Put {
        self.requests += 1;
        let key = key(name);
        let text = format!("<{name}:{}>", self.requests);
        let value: Bytes = text.bytes().cycle().take(length).collect();
        let checksum = record::value_checksum(key.bytes(), Some(&value));
        let request = RequestId(self.requests);
        let record = Record {
            value: Some(Value::Plain(value.clone())),
            request,
            checksum,
            rank: None,
            ends_ms: None,
        };
        let context = store.read(&key).ok().flatten().map(|copy| copy.clock().clone());
        let intent = Intent::new(Some(context.unwrap_or_default()), record);
        let actor = Actor(self.requests as u64);
        let (_prepared, synced) = store.coordinate(key.clone(), intent, None, 1_000, actor);
        (key, value, synced)
    }

    /// Waits for puts in submission order, and returns whether all of them succeeded.
    pub(crate) fn settle(&mut self, puts: Vec<Put>) -> bool {
        let mut well = true;
        for (key, value, synced) in puts {
            match wait(synced).unwrap() {
                Ok(()) => {
                    assert!(well, "a write was acknowledged after an earlier write failed");
                    self.acked.insert(key, value);
                }
                Err(StoreError::Stopped(_)) => well = false,
                Err(other) => panic!("unexpected write error: {other}"),
            }
        }
        well
    }

    /// Writes a few keys at a time until a put fails.
    pub(crate) fn put_until_stopped(&mut self, store: &Store, length: usize) {
        for round in 0..2_000 {
            let puts = (0..4).map(|i| self.put(store, (round * 4 + i) % 64, length)).collect();
            if !self.settle(puts) {
                return;
            }
        }
        panic!("the injected fault never stopped the store");
    }

    pub(crate) fn put_all_of(&mut self, store: &Store, keys: u32) {
        let puts = (0..keys).map(|name| self.put(store, name, 300)).collect();
        assert!(self.settle(puts));
    }

    /// Asserts that every key has its acknowledged value, or a later value whose write is in doubt.
    pub(crate) fn has_all_acked(&self, store: &Store) {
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
                number(newest.value.as_ref().unwrap().stored()) >= number(value),
                "{key:?} has a stale value"
            );
        }
    }

    /// Injects a fault into a running store, and asserts that the store stops and loses no data
    /// after either a process restart or a power loss.
    pub(crate) fn stops_and_loses_nothing(hurt: impl Fn(&SimDisk), length: usize, reason: &str) {
        for power_fails in [false, true] {
            let mut node = Self::new();
            let (directory, store) = node.open().unwrap();
            node.put_all_of(&store, 20);
            hurt(&node.disk);
            node.put_until_stopped(&store, length);
            refuses_everything(&store, node.acked.keys().next().unwrap()).unwrap();
            let why = store.stopped().borrow().clone().unwrap();
            assert!(why.contains(reason), "{why:?} does not contain {reason:?}");
            drop((store, directory));
            node.disk.hurt_no_more();
            node.disk = match power_fails {
                true => node.disk.power_loss(&mut Rng::new(5)),
                false => node.disk.restart(),
            };
            let (directory, store) = node.open().unwrap();
            node.has_all_acked(&store);
            // A value returned after a restart must be durable, because a reader may have acted on
            // it. A failed sync leaves data in the page cache that is not on the disk.
            node.acked = node.shown_by(&store);
            node.put_all_of(&store, 5);
            drop((store, directory));
            node.disk = node.disk.power_loss(&mut Rng::new(6));
            let (_directory, store) = node.open().unwrap();
            node.has_all_acked(&store);
        }
    }

    /// Reads the newest value of each key from the store.
    pub(crate) fn shown_by(&self, store: &Store) -> BTreeMap<Key, Bytes> {
        let newest = |key: &Key| {
            let object = store.read(key).unwrap()?;
            let newest = object.siblings().values().next_back()?.value.clone()?;
            Some((key.clone(), newest.stored().clone()))
        };
        (0..64).map(key).filter_map(|key| newest(&key)).collect()
    }
}

pub(crate) fn key(name: u32) -> Key {
    Key::new(KeyspaceId::of("default"), format!("key-{name}").into()).unwrap()
}

/// Creates a temporary directory for the identity file. Uses memory if possible, because the
/// behavior of a real disk is not under test.
pub(crate) fn home() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        tempfile::tempdir_in(memory).unwrap()
    } else {
        tempfile::tempdir().unwrap()
    }
}
