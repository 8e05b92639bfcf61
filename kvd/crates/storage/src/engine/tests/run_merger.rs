//! Tests that sorted runs are merged under continuous write load.

use super::*;
use crate::run::policy::TIER_RUNS;
use crate::shards::SHARDS;
use std::collections::VecDeque;

/// The number of keys written by the test. With this many keys, several memtables are flushed as
/// sorted runs before the first merge starts.
const KEYS: u64 = 10_000;

/// The write buffer size, which is enough for a few hundred records.
const WRITE_BUFFER_BYTES: usize = 64 << 10;

#[test]
fn merges_keep_up_with_continuous_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut directory = DataDirectory::open(dir.path()).unwrap();
    let disk = Arc::new(RealDisk::new(&dir.path().join(STORE_DIR)).unwrap());
    let options = StoreOptions { write_buffer_bytes: WRITE_BUFFER_BYTES, ..OPTIONS };
    let store = Store::open(&mut directory, disk, &options).unwrap();
    store.set_protocol_level(Level::NEWEST);
    let written = |i: u64, counter: u64| {
        let dot = Dot { actor: Actor(1), counter: Counter(counter) };
        let value = Some(Value::Plain(Bytes::from_static(b"value")));
        let request = RequestId(counter.into());
        let record = Record {
            value,
            request,
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        let object = Object::from_parts(Clock::from_dots([dot]), [(dot, record)]);
        (make_key(&format!("k{i}")), object)
    };
    let all = (0..KEYS).map(|i| written(i, i + 1)).collect();
    store.merge_all(all).blocking_recv().unwrap().unwrap();
    store.checkpoint().blocking_recv().unwrap().unwrap();

    let (mut in_flight, mut memtables) = (VecDeque::new(), 0);
    let flush_count =
        || store.inner.checkpoints.flush_count.load(std::sync::atomic::Ordering::Acquire);
    let before = flush_count();
    let backlog_ms =
        || store.inner.checkpoints.merge_backlog_ms.load(std::sync::atomic::Ordering::Relaxed);
    let mut was_throttled = false;
    for i in 0.. {
        was_throttled |= backlog_ms() > 0;
        let (key, object) = written(i * 7919 % KEYS, KEYS + i + 1);
        in_flight.push_back(store.merge(key, object));
        if in_flight.len() >= 500 {
            in_flight.pop_front().unwrap().blocking_recv().unwrap().unwrap();
        }
        let now = flush_count() - before;
        if now > memtables {
            memtables = now;
            // Each shard has records and leaves, and a merge ends before half of its input is
            // replaced.
            let runs = store.stats().runs;
            assert!(runs <= SHARDS * 2 * 2 * TIER_RUNS, "{runs} runs after {memtables} memtables");
        }
        if memtables >= 200 {
            break;
        }
    }
    store.checkpoint().blocking_recv().unwrap().unwrap();
    assert_eq!((was_throttled, backlog_ms()), (true, 0));
}
