//! Compares kvd's store with plain redb (without a separate WAL) and with fjall: `cargo bench -p
//! benchmarks --bench storage`.
//!
//! The workload durably commits groups of random 1 KiB puts to a data set that is larger than the
//! caches, and then runs point reads. For each put, every engine does the same work as a replica:
//! it reads the key's object, merges the new version and writes the result back. On a shared
//! machine, compare rows only within one run. Each row uses a new store, so that background work
//! from the previous row does not affect it.
//!
//! `KVD_BENCH_SECONDS` sets the duration of each row (default 3), and `KVD_BENCH_GROUP` restricts
//! the run to one group size. The default duration measures only burst performance, because garbage
//! collection and compaction take about thirty seconds to reach a steady state.
//!
//! With `-- growth`, the benchmark instead measures the cost of an insert, a get and an overwrite
//! in kvd's store as the number of keys grows.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use bytes::Bytes;
use kvd_core::id::{KeyspaceId, RequestId};
use kvd_core::key::Key;
use kvd_core::value::Value;
use kvd_core::version::hlc::Counter;
use kvd_core::version::object::{Object, Record};
use kvd_core::version::vector::{Actor, Clock, Dot};
use kvd_storage::disk::{Disk, DiskFile, DiskSpace, RealDisk};
use kvd_storage::identity::DataDirectory;
use kvd_storage::wal::SEGMENT_BYTES;
use kvd_storage::{Store, StoreOptions, record};
use redb::{ReadableDatabase, ReadableTable, TableDefinition};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The global allocator, jemalloc. The daemon also uses jemalloc when it is built with the
/// `jemalloc` feature.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const KEYS: u64 = 200_000;
const CACHE_BYTES: usize = 64 << 20;
const TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("records");

/// A storage engine under test, with durable batch writes and point reads.
trait Engine {
    fn put(&mut self, keys: &[u64], version: u64);
    fn get(&self, key: u64) -> bool;
    /// Completes any deferred work.
    fn finish_background_work(&self) {}
}

fn make_key(i: u64) -> Key {
    Key::new(KeyspaceId::from_name("default"), Bytes::from(format!("user:{i:019}"))).unwrap()
}

/// Builds the object that a replica stores for a 1 KiB value. The object is deterministic, so every
/// engine stores the same bytes.
fn make_object(version: u64) -> Object {
    make_object_with_length(version, 1024)
}

fn make_object_with_length(version: u64, length: usize) -> Object {
    let dot = Dot { actor: Actor(7), counter: Counter(version) };
    let mut clock = Clock::new();
    clock.advance(dot);
    let mut value = vec![0; length];
    let mut state = version.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    for chunk in value.chunks_mut(8) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        chunk.copy_from_slice(&state.to_le_bytes()[..chunk.len()]);
    }
    let value = Some(Value::Plain(value.into()));
    let record = Record {
        value,
        request: RequestId(version.into()),
        checksum: 0,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    Object::from_parts(clock, [(dot, record)])
}

fn make_stored_key(i: u64) -> Vec<u8> {
    record::build_stored_key(&make_key(i))
}

/// Decodes and verifies the old record, merges the new object into it, and returns the encoded
/// result.
fn merge_record(old: Option<Bytes>, new: &Object) -> Vec<u8> {
    let mut object = old.map_or_else(Object::default, |bytes| record::decode(&[], bytes).unwrap());
    object.merge(new);
    record::encode(&[], &object)
}

/// Counters of the bytes written to a store's WAL and to its database files.
#[derive(Debug, Default)]
struct WriteCounters {
    log: AtomicU64,
    database: AtomicU64,
}

impl WriteCounters {
    fn snapshot(&self) -> [u64; 2] {
        [&self.log, &self.database].map(|it| it.load(Ordering::Relaxed))
    }
}

/// A disk wrapper that counts the bytes written to the WAL and to the database.
#[derive(Debug)]
struct CountingDisk(RealDisk, Arc<WriteCounters>);

#[derive(Debug)]
struct CountingFile(Box<dyn DiskFile>, Arc<WriteCounters>, bool);

impl Disk for CountingDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let is_log = !name.starts_with("shard");
        Ok(Box::new(CountingFile(self.0.open(name)?, Arc::clone(&self.1), is_log)))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }
    fn sync_directory(&self) -> io::Result<()> {
        self.0.sync_directory()
    }
    fn len(&self, name: &str) -> io::Result<u64> {
        self.0.len(name)
    }
    fn allocated_bytes(&self, name: &str) -> io::Result<u64> {
        self.0.allocated_bytes(name)
    }
    fn disk_space(&self) -> DiskSpace {
        self.0.disk_space()
    }
    fn location(&self) -> String {
        self.0.location()
    }
}

impl DiskFile for CountingFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, out)
    }
    fn read_or_prefetch(&self, offset: u64, out: &mut [u8]) -> bool {
        self.0.read_or_prefetch(offset, out)
    }
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let written = if self.2 { &self.1.log } else { &self.1.database };
        written.fetch_add(data.len() as u64, Ordering::Relaxed);
        self.0.write_at(offset, data)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }
    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
    fn evict_cached(&self) -> io::Result<()> {
        self.0.evict_cached()
    }
    fn zero_fill(&self, len: u64) -> io::Result<()> {
        self.0.zero_fill(len)
    }
    fn allocate(&self, len: u64) -> io::Result<()> {
        self.0.allocate(len)
    }
    fn can_grow(&self, more: u64) -> io::Result<bool> {
        self.0.can_grow(more)
    }
}

struct KvdEngine {
    store: Store,
    written: Arc<WriteCounters>,
    disk: Arc<CountingDisk>,
    _directory: DataDirectory,
}

impl KvdEngine {
    fn open(path: &Path) -> Self {
        let mut directory = DataDirectory::open(path).unwrap();
        let written = Arc::<WriteCounters>::default();
        let disk = RealDisk::new(&path.join("store")).unwrap();
        let disk = Arc::new(CountingDisk(disk, Arc::clone(&written)));
        let opened: Arc<dyn Disk> = disk.clone();
        let options = StoreOptions {
            cache_bytes: CACHE_BYTES,
            write_buffer_bytes: 32 << 20,
            segment_bytes: SEGMENT_BYTES,
            hint_bytes_max: 1 << 30,
            hint_total_bytes_max: u64::MAX,
        };
        let store = Store::open(&mut directory, opened, &options).unwrap();
        Self { store, written, disk, _directory: directory }
    }

    /// Returns the disk space that the database uses, in bytes.
    fn database_bytes(&self) -> u64 {
        let names = self.disk.list().unwrap().into_iter();
        names
            .filter(|it| it.starts_with("shard"))
            .map(|it| self.disk.allocated_bytes(&it).unwrap())
            .sum()
    }
}

impl Drop for KvdEngine {
    fn drop(&mut self) {
        self.store.close(); // otherwise its threads would compete with the next store
    }
}

impl Engine for KvdEngine {
    fn put(&mut self, keys: &[u64], version: u64) {
        let object = make_object(version);
        // Submit the group in one call, like the writes of one peer message.
        let objects = keys.iter().map(|it| (make_key(*it), object.clone())).collect();
        self.store.merge_all(objects).blocking_recv().unwrap().unwrap();
    }

    fn get(&self, i: u64) -> bool {
        self.store.read(&make_key(i)).unwrap().is_some()
    }

    fn finish_background_work(&self) {
        self.store.checkpoint().blocking_recv().unwrap().unwrap();
    }
}

struct RedbEngine(redb::Database);

impl RedbEngine {
    fn open(path: &Path) -> Self {
        let mut builder = redb::Builder::new();
        builder.set_cache_size(CACHE_BYTES);
        let database = builder.create(path.join("redb")).unwrap();
        let transaction = database.begin_write().unwrap();
        transaction.open_table(TABLE).unwrap();
        transaction.commit().unwrap();
        Self(database)
    }
}

impl Engine for RedbEngine {
    fn put(&mut self, keys: &[u64], version: u64) {
        let new = make_object(version);
        let transaction = self.0.begin_write().unwrap();
        {
            let mut table = transaction.open_table(TABLE).unwrap();
            for i in keys {
                let stored = make_stored_key(*i);
                let old = table.get(&stored[..]).unwrap();
                let old = old.map(|bytes| Bytes::copy_from_slice(bytes.value()));
                let merged = merge_record(old, &new);
                table.insert(&stored[..], &merged[..]).unwrap();
            }
        }
        transaction.commit().unwrap();
    }

    fn get(&self, i: u64) -> bool {
        let table = self.0.begin_read().unwrap().open_table(TABLE).unwrap();
        let stored = make_stored_key(i);
        let found = table.get(&stored[..]).unwrap();
        found
            .is_some_and(|bytes| record::decode(&[], Bytes::copy_from_slice(bytes.value())).is_ok())
    }
}

struct FjallEngine {
    database: fjall::Database,
    keyspace: fjall::Keyspace,
}

impl FjallEngine {
    fn open(path: &Path) -> Self {
        let database = fjall::Database::builder(path.join("fjall"))
            .cache_size(CACHE_BYTES as u64)
            .open()
            .unwrap();
        let keyspace = database.keyspace("records", fjall::KeyspaceCreateOptions::default).unwrap();
        Self { database, keyspace }
    }
}

impl Engine for FjallEngine {
    fn put(&mut self, keys: &[u64], version: u64) {
        let new = make_object(version);
        let mut batch = self.database.batch().durability(Some(fjall::PersistMode::SyncData));
        for i in keys {
            let stored = make_stored_key(*i);
            let old = self.keyspace.get(&stored).unwrap();
            let merged = merge_record(old.map(|bytes| Bytes::copy_from_slice(&bytes)), &new);
            batch.insert(&self.keyspace, stored, &merged[..]);
        }
        batch.commit().unwrap();
    }

    fn get(&self, i: u64) -> bool {
        let found = self.keyspace.get(make_stored_key(i)).unwrap();
        found.is_some_and(|bytes| record::decode(&[], Bytes::copy_from_slice(&bytes)).is_ok())
    }
}

#[derive(Clone, Copy)]
struct ResourceUsage {
    cpu_us: u64,
    written: u64,
}

fn read_resource_usage() -> ResourceUsage {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    let io = std::fs::read_to_string("/proc/self/io").unwrap();
    let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap();
    ResourceUsage { cpu_us: ticks * 10_000, written: written.parse().unwrap() }
}

fn next_random(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state
}

/// Waits up to ten seconds until the engine's background threads are nearly idle.
fn wait_until_idle() {
    for _ in 0..20 {
        let before = read_resource_usage().cpu_us;
        std::thread::sleep(Duration::from_millis(500));
        if read_resource_usage().cpu_us - before <= 10_000 {
            return;
        }
    }
}

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|it| it.parse().expect("invalid environment variable: expected an unsigned integer"))
}

/// For each engine in `names`, creates a store, loads the data set and calls `measure` with the
/// store.
fn with_each_engine(names: &[&str], measure: impl Fn(&str, &mut dyn Engine)) {
    let all: Vec<u64> = (0..KEYS).collect();
    for &name in names {
        let dir = tempfile::tempdir().unwrap();
        let mut engine: Box<dyn Engine> = match name {
            "kvd" => Box::new(KvdEngine::open(dir.path())),
            "redb" => Box::new(RedbEngine::open(dir.path())),
            _ => Box::new(FjallEngine::open(dir.path())),
        };
        all.chunks(500).for_each(|chunk| engine.put(chunk, 1));
        engine.finish_background_work();
        wait_until_idle();
        measure(name, &mut *engine);
    }
}

fn measure_puts(name: &str, engine: &mut dyn Engine, group: usize, run: Duration) {
    let (mut state, mut version) = (0x2545_f491_4f6c_dd1d, 2);
    let (before, started) = (read_resource_usage(), Instant::now());
    let mut latencies = Vec::new();
    while started.elapsed() < run {
        let keys: Vec<u64> = (0..group).map(|_| next_random(&mut state) % KEYS).collect();
        let at = Instant::now();
        engine.put(&keys, version);
        latencies.push(at.elapsed().as_micros() as u64);
        version += 1;
    }
    let took = started.elapsed();
    engine.finish_background_work();
    wait_until_idle(); // deferred work counts toward the cost of the puts
    let after = read_resource_usage();
    let puts = latencies.len() * group;
    latencies.sort_unstable();
    let quantile = |q: f64| latencies[((latencies.len() - 1) as f64 * q) as usize];
    println!(
        "{name:<6} put x{group:<4} {:>9.0} puts/s {:>8} us p50 {:>8} us p99 {:>7.1} CPU us/put {:>7.1} B written/B",
        puts as f64 / took.as_secs_f64(),
        quantile(0.5),
        quantile(0.99),
        (after.cpu_us - before.cpu_us) as f64 / puts as f64,
        (after.written - before.written) as f64 / (puts as f64 * 1100.0),
    );
}

fn measure_gets(name: &str, engine: &dyn Engine, run: Duration) {
    let mut state = 0x2545_f491_4f6c_dd1d;
    for (label, span) in [("hot", 10_000), ("all", KEYS)] {
        for i in 0..span {
            engine.get(i);
        }
        let (before, started, mut gets) = (read_resource_usage(), Instant::now(), 0);
        while started.elapsed() < run {
            for _ in 0..1000 {
                assert!(engine.get(next_random(&mut state) % span));
            }
            gets += 1000;
        }
        let cpu = read_resource_usage().cpu_us - before.cpu_us;
        println!(
            "{name:<6} get {label:<5} {:>9.0} gets/s {:>38.2} CPU us/get",
            gets as f64 / started.elapsed().as_secs_f64(),
            cpu as f64 / gets as f64
        );
    }
}

/// Performs as many random overwrites as the store has keys. Prints the cost per overwrite,
/// measured over the second half of the run, and the space amplification.
fn measure_overwrites(engine: &mut KvdEngine, all: u64, length: usize) {
    const GROUP: u64 = 64;
    let mut state = 0x2545_f491_4f6c_dd1d;
    let (mut before, mut written) = (read_resource_usage(), [0, 0]);
    let groups = all / GROUP;
    for group in 0..groups {
        if group == groups / 2 {
            (before, written) = (read_resource_usage(), engine.written.snapshot());
        }
        let object = make_object_with_length(all + group, length);
        let keys = (0..GROUP).map(|_| next_random(&mut state) % all);
        let waiting: Vec<_> =
            keys.map(|it| engine.store.merge(make_key(it), object.clone())).collect();
        waiting.into_iter().for_each(|synced| synced.blocking_recv().unwrap().unwrap());
    }
    let (after, puts) = (engine.written.snapshot(), groups / 2 * GROUP);
    println!(
        "{length} bytes, {all:>9} keys: overwrite {:>5.1} CPU us, {:>5} B to the log and {:>5} B \
         to the database; space amplification {:.2}, of which the database is {:.2}",
        (read_resource_usage().cpu_us - before.cpu_us) as f64 / puts as f64,
        (after[0] - written[0]) / puts,
        (after[1] - written[1]) / puts,
        engine.store.stats().data_bytes as f64 / (all * length as u64) as f64,
        engine.database_bytes() as f64 / (all * length as u64) as f64,
    );
}

/// Measures how per-operation cost changes as the store grows. Inserts keys in batches up to each
/// of several target key counts. At each target, prints the cost of an insert, a get and an
/// overwrite. The insert cost is measured over the last 10% of the keys.
fn measure_growth(path: &Path, length: usize) {
    const GROUP: u64 = 64;
    let mut engine = KvdEngine::open(path);
    for all in [100_000, 300_000, 1_000_000, 3_000_000] {
        let (there, window) = (engine.store.stats().keys, all / 10);
        let (mut before, mut slowest) = (read_resource_usage(), Duration::ZERO);
        for first in (there..all).step_by(GROUP as usize) {
            if first.abs_diff(all - window) < GROUP {
                before = read_resource_usage();
            }
            let began = Instant::now();
            let object = make_object_with_length(first + 1, length);
            let keys = first..(first + GROUP).min(all);
            let waiting: Vec<_> =
                keys.map(|it| engine.store.merge(make_key(it), object.clone())).collect();
            waiting.into_iter().for_each(|synced| synced.blocking_recv().unwrap().unwrap());
            slowest = slowest.max(began.elapsed());
        }
        let put = read_resource_usage();
        engine.finish_background_work(); // deferred work must not count toward the gets
        let settled = read_resource_usage();
        let (mut state, gets) = (0x2545_f491_4f6c_dd1d, 200_000);
        for _ in 0..gets {
            assert!(engine.get(next_random(&mut state) % all));
        }
        println!(
            "{length} bytes, {all:>9} keys: new key {:>5.1} CPU us {:>6} B written, slowest \
             group {:>4} ms; get {:>5.1} CPU us",
            (put.cpu_us - before.cpu_us) as f64 / window as f64,
            (put.written - before.written) / window,
            slowest.as_millis(),
            (read_resource_usage().cpu_us - settled.cpu_us) as f64 / f64::from(gets),
        );
        measure_overwrites(&mut engine, all, length);
    }
}

fn main() {
    println!("{KEYS} keys of 1 KiB, caches of {} MiB", CACHE_BYTES >> 20);
    // `cargo bench -p benchmarks --bench storage -- kvd redb` runs only these two engines.
    let selected_engines: Vec<String> =
        std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    if selected_engines == ["growth"] {
        for length in [1024, 100] {
            measure_growth(tempfile::tempdir().unwrap().path(), length);
        }
        return;
    }
    let is_selected = |name: &&str| {
        selected_engines.is_empty()
            || selected_engines.iter().any(|selected_engines| selected_engines == name)
    };
    let names: Vec<&str> = ["redb", "kvd", "fjall"].into_iter().filter(is_selected).collect();
    let run = Duration::from_secs(number_from_env("KVD_BENCH_SECONDS").unwrap_or(3));
    let put = |group: u64| {
        with_each_engine(&names, |name, engine| measure_puts(name, engine, group as usize, run))
    };
    if let Some(group) = number_from_env("KVD_BENCH_GROUP") {
        return put(group);
    }
    [1, 8, 32, 128].into_iter().for_each(put);
    with_each_engine(&names, |name, engine| measure_gets(name, engine, run));
}
