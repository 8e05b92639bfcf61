//! Randomized tests that interleave writes, crashes and restarts, and check the store against a
//! model.

mod writes;

use crate::completions::{METADATA_NAMES, scan_all, wait_for_result};
use crate::model::{Failure, KeyModel, MetadataModel, check_values, fail};
use crate::node::create_temp_identity_dir;
use crate::read_seed_from_env;
use crate::simdisk::{EIO, SimDisk};
use bytes::Bytes;
use kvd_core::id::{Incarnation, KeyspaceId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::feature::Level;
use kvd_core::repair::merkle::{self, Digest, LEAVES, Leaf, Span};
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::Object;
use kvd_core::version::vector::{Actor, Dot};
use kvd_runtime::clock;
use kvd_storage::disk::{Disk, Preallocation};
use kvd_storage::identity::DataDirectory;
use kvd_storage::{Store, StoreError, StoreOptions, record};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use test_support::rng::Rng;
use test_support::tier::by_tier;
use writes::PendingWrite;

/// The minimum total number of crashes that the model test simulates.
const CRASHES: u64 = 1_000;

/// The number of crashes to simulate in each test run.
const CRASHES_PER_RUN: u64 = 6;

/// The maximum number of test runs allowed for the model to detect data loss when the disk ignores
/// syncs.
const IGNORED_SYNC_RUNS: u64 = 30;

/// The number of times that a seed is replayed. Several replays are needed because thread
/// scheduling is not deterministic.
const REPLAYS: u64 = 50;

/// A simulated peer replica that performs its own writes and replicates them to the store under
/// test.
struct Peer {
    copies: BTreeMap<Key, Object>,
    clock: HybridClock,
}

/// The state of one randomized test run, consisting of a node and a model of its acknowledged
/// writes.
struct CrashRun {
    rng: Rng,
    /// The directory that holds the node's identity file. The node's data is on `disk`.
    identity_dir: tempfile::TempDir,
    disk: SimDisk,
    node: Option<(DataDirectory, Store)>,
    options: StoreOptions,
    keys: Vec<Key>,
    copies: BTreeMap<Key, KeyModel>,
    /// The model of the hints stored for [`HINT_TARGET`].
    hints: BTreeMap<Key, KeyModel>,
    node_metadata: BTreeMap<&'static str, MetadataModel>,
    peer: Peer,
    /// The version vector actor that the node's current incarnation created for each key.
    actors: BTreeMap<Key, Actor>,
    incarnation: Option<Incarnation>,
    /// Whether the node has issued a dot (a new version ID) since its last clean shutdown.
    ///
    /// If this flag is set, the node must start a new incarnation after a crash. Otherwise, the
    /// node may keep its incarnation, for example if it crashed while opening the store after a
    /// clean shutdown.
    minted_since_stop: bool,
    dots: BTreeSet<Dot>,
    /// The highest counter that was acknowledged before the writes in flight were submitted.
    counter_acked: Counter,
    /// The last acknowledged counter of each key. Concurrent writes are ordered only within a key.
    key_counters: BTreeMap<Key, Counter>,
    now_ms: u64,
    requests: u128,
    crashes: u64,
    /// The highest log position that the node could have announced to its peers.
    announced_position: u64,
    /// Whether a neighbor has checked the current start, after which the node announces later positions.
    is_position_checked: bool,
    /// The history of the node's events in this test run. Failure messages include it.
    events: Vec<&'static str>,
}

/// The UID of the simulated unavailable node that is the target of the test's hints.
const HINT_TARGET: Uid = Uid(77);

impl CrashRun {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let disk = SimDisk::new(rng.next_u64());
        let key = |i: u64| {
            // Some keys exist in both keyspaces, with the same token.
            let keyspace = if i < 16 { "default" } else { "other" };
            Key::new(KeyspaceId::from_name(keyspace), Bytes::from(format!("key-{}", i % 16)))
                .unwrap()
        };
        let write_buffer_bytes = rng.pick(&[8, 16, 32, 64]) * 1024;
        // Small segments accumulate dead bytes quickly, which exercises garbage collection.
        let segment_bytes = rng.pick(&[32 << 10, 128 << 10, 16 << 20]);
        Self {
            disk,
            identity_dir: create_temp_identity_dir(),
            node: None,
            options: StoreOptions {
                cache_bytes: 1 << 20,
                write_buffer_bytes,
                segment_bytes,
                hint_bytes_max: 64 << 10,
                hint_total_bytes_max: u64::MAX,
            },
            keys: (0..20).map(key).collect(),
            copies: BTreeMap::new(),
            hints: BTreeMap::new(),
            node_metadata: BTreeMap::new(),
            peer: Peer { copies: BTreeMap::new(), clock: HybridClock::resume(Counter(0)) },
            actors: BTreeMap::new(),
            incarnation: None,
            minted_since_stop: false,
            dots: BTreeSet::new(),
            counter_acked: Counter::default(),
            key_counters: BTreeMap::new(),
            now_ms: 1_000_000,
            requests: 0,
            crashes: 0,
            announced_position: 0,
            is_position_checked: false,
            events: Vec::new(),
            rng,
        }
    }

    /// Runs the workload through several crashes and restarts.
    fn execute(&mut self, ignore_syncs: bool) -> Result<(), Failure> {
        self.open(false)?;
        self.disk.set_ignore_syncs(ignore_syncs); // only now, because the store needs durable files to open
        while self.crashes < CRASHES_PER_RUN {
            self.schedule_fault();
            self.is_position_checked = !self.rng.one_in(4)
                && wait_for_result(self.store().mark_position_checked())?.is_ok();
            for _ in 0..self.rng.below(25) + 1 {
                if !self.run_random_step()? {
                    break;
                }
            }
            self.crash();
            self.open(false)?;
        }
        self.node = None;
        Ok(())
    }

    /// Schedules a disk failure after a random number of operations.
    fn schedule_fault(&mut self) {
        // Choose the magnitude first, so that small counts are as likely as large ones.
        let magnitude = self.rng.below(9) + 1;
        let operations = self.rng.below_u64(1 << magnitude);
        match self.rng.below(8) {
            0 => self.disk.fail_syncs("", operations / 2, EIO),
            1 => self.disk.fail_writes("", operations / 2, EIO),
            _ => self.disk.crash_after(operations),
        }
    }

    fn store(&self) -> &Store {
        &self.node.as_ref().unwrap().1
    }

    /// Simulates a power loss or a process kill. The disk has no pending faults afterwards.
    fn crash(&mut self) {
        let killed = self.rng.one_in(4);
        self.disk = match killed {
            true => self.disk.restart(),
            false => self.disk.simulate_power_loss(&mut self.rng),
        };
        if let Some((_, store)) = self.node.as_ref().filter(|_| self.is_position_checked) {
            self.announced_position = self.announced_position.max(store.log_position());
        }
        self.events.push(if killed { "killed" } else { "lost power" });
        self.node = None;
        self.crashes += 1;
    }

    /// Opens the store and compares its contents with the model. If an injected fault interrupts
    /// the open, simulates another crash and retries.
    fn open(&mut self, stopped_cleanly: bool) -> Result<(), Failure> {
        let mut stopped_cleanly = stopped_cleanly;
        loop {
            // Inject faults more often into the first start, because each run has only one.
            if self.rng.one_in(if self.incarnation.is_none() { 2 } else { 6 }) {
                self.schedule_fault();
            }
            // An operator can switch to or from developer mode at any restart.
            let modes = [Preallocation::Full, Preallocation::Minimal];
            self.disk.set_preallocation(self.rng.pick(&modes));
            let mut directory = match DataDirectory::open(self.identity_dir.path()) {
                Ok(directory) => directory,
                Err(error) => return fail(format!("failed to open the data directory: {error}")),
            };
            let opened = Store::open(&mut directory, Arc::new(self.disk.clone()), &self.options);
            self.disk.clear_faults();
            match opened {
                Ok(store) if !self.disk.has_failed() => {
                    self.events.push("opened");
                    self.check_incarnation(&mut directory, &store, stopped_cleanly)?;
                    self.node = Some((directory, store));
                    return self.compare_with_model();
                }
                Err(error) if !self.disk.has_failed() => {
                    return fail(format!("failed to open the store: {error}"));
                }
                _ => {
                    drop((opened, directory));
                    stopped_cleanly = false;
                    self.crash();
                }
            }
        }
    }

    fn check_incarnation(
        &mut self,
        directory: &mut DataDirectory,
        store: &Store,
        clean: bool,
    ) -> Result<(), Failure> {
        if directory.has_lost_data() {
            return Err(Failure::Lost("a crash was misreported as data loss".into()));
        }
        // Resume the incarnation as if every other member had confirmed that it saw no later start.
        directory
            .resume_incarnation()
            .into_iter()
            .for_each(|incarnation| store.set_incarnation(incarnation));
        let life = Some(directory.incarnation());
        let recovered = directory.start().recovered;
        if recovered < self.announced_position {
            return fail(format!(
                "recovered log position {recovered} is below the announced position {}",
                self.announced_position
            ));
        }
        (self.announced_position, self.is_position_checked) = (recovered, false);
        if clean && life != self.incarnation {
            return fail("the incarnation changed after a clean shutdown");
        }
        if !clean && self.minted_since_stop && life == self.incarnation {
            return fail("the incarnation was resumed after a crash");
        }
        if life != self.incarnation {
            self.actors.clear();
            self.minted_since_stop = false;
        }
        self.incarnation = life;
        Ok(())
    }

    /// Compares all records, hints and node metadata entries with the model.
    fn compare_with_model(&mut self) -> Result<(), Failure> {
        let (_, store) = self.node.as_ref().unwrap();
        let mut present: BTreeMap<Key, Object> = BTreeMap::new();
        for key in &self.keys {
            let found = match store.read(key) {
                Ok(found) => found,
                Err(error) => return fail(format!("failed to read {key:?}: {error}")),
            };
            if let Some(object) = &found {
                check_values(key, object)?;
                present.insert(key.clone(), object.clone());
            }
            let copies = self.copies.entry(key.clone()).or_default();
            copies.verify_recovered_state(found).map_err(|failure| match failure {
                Failure::Lost(message) => Failure::Lost(format!("{key:?}: {message}")),
                Failure::Incorrect(message) => Failure::Incorrect(format!("{key:?}: {message}")),
            })?;
        }
        let mut kept = 0;
        for (key, hints) in &mut self.hints {
            let found =
                store.read_hint(HINT_TARGET, key).map_err(|e| Failure::Incorrect(e.to_string()))?;
            kept += u64::from(found.is_some());
            hints.verify_recovered_state(found).map_err(|failure| match failure {
                Failure::Lost(message) => Failure::Lost(format!("hint for {key:?}: {message}")),
                Failure::Incorrect(message) => {
                    Failure::Incorrect(format!("hint for {key:?}: {message}"))
                }
            })?;
        }
        let counted = store.hint_totals().get(&HINT_TARGET).map_or(0, |totals| totals.keys);
        if counted != kept {
            return fail(format!("{kept} hints are stored, but the totals report {counted}"));
        }
        for name in METADATA_NAMES {
            let found =
                store.node_metadata(name).map_err(|error| Failure::Incorrect(error.to_string()))?;
            self.node_metadata.entry(name).or_default().verify_recovered_state(found)?;
        }
        if let Some(left) = self.disk.list().unwrap().iter().find(|name| name.ends_with(".new")) {
            return fail(format!("a compaction left the file {left} behind"));
        }
        let limit = self.rng.below(9) + 1;
        let scanned = scan_all(store, limit)?;
        if scanned != present {
            let names = |copies: &BTreeMap<Key, Object>| format!("{:?}", copies.keys());
            let (scanned, present) = (names(&scanned), names(&present));
            return fail(format!("a scan returned {scanned}, but reads returned {present}"));
        }
        if self.rng.one_in(2) {
            return Ok(()); // leave the replayed memtable unflushed for the next crash
        }
        wait_for_result(store.checkpoint())?
            .map_err(|error| Failure::Incorrect(error.to_string()))?;
        check_derived_tables(store, &present)?;
        match store.stats().keys {
            keys if keys == present.len() as u64 => Ok(()),
            keys => fail(format!("the key count is {keys}, but {} keys are stored", present.len())),
        }
    }

    /// Performs one random step of the workload. Returns `false` if the store has stopped.
    fn run_random_step(&mut self) -> Result<bool, Failure> {
        match self.rng.below(24) {
            0 => return self.close_and_open(),
            3 | 4 => {
                // The compaction runs concurrently with the following writes and checkpoints.
                self.store().compact();
                for _ in 0..self.rng.below(12) {
                    let mut sent: Vec<PendingWrite> =
                        (0..4).map(|_| self.submit_random_write()).collect();
                    sent.push(PendingWrite::Checkpoint(self.store().checkpoint()));
                    if !self.wait_for_writes(sent)? {
                        return Ok(false);
                    }
                }
            }
            1 => self.sync_to_peer(),
            2 => {
                let checkpoint = self.store().checkpoint();
                return self.wait_for_writes(vec![PendingWrite::Checkpoint(checkpoint)]);
            }
            5..=8 => drop(self.store().checkpoint()),
            // The next checkpoint converts the shards.
            9..=12 => self.store().set_protocol_level(Level::NEWEST),
            _ => {}
        }
        let together = if self.rng.one_in(2) { 1 } else { self.rng.below(12) + 2 };
        let sent = (0..together).map(|_| self.submit_random_write()).collect();
        self.wait_for_writes(sent)
    }

    fn close_and_open(&mut self) -> Result<bool, Failure> {
        let (mut directory, store) = self.node.take().unwrap();
        let Some(mark) = store.close() else {
            return match self.disk.has_failed() {
                true => Ok(false),
                false => fail(format!(
                    "the clean shutdown failed: {:?}",
                    *store.subscribe_to_stop().borrow()
                )),
            };
        };
        directory.record_clean_shutdown(mark).unwrap();
        drop((store, directory));
        self.minted_since_stop = false;
        self.events.push("stopped cleanly");
        self.disk.clear_faults();
        // After a clean shutdown, a power loss must not lose anything.
        if self.rng.one_in(2) {
            self.disk = self.disk.simulate_power_loss(&mut self.rng);
            self.events.push("lost power");
        }
        self.open(true)?;
        self.schedule_fault();
        Ok(true)
    }
}

/// Checks that the Merkle tree and the tombstone index match the records.
fn check_derived_tables(store: &Store, present: &BTreeMap<Key, Object>) -> Result<(), Failure> {
    let failed = |error: StoreError| Failure::Incorrect(error.to_string());
    let whole = [Span { first: 0, leaves: LEAVES }];
    let mut trees: BTreeMap<KeyspaceId, BTreeMap<u32, Leaf>> = BTreeMap::new();
    for (key, object) in present {
        let leaves = trees.entry(key.keyspace()).or_default();
        let leaf = leaves.entry(Span::leaf_of(key.token()).first).or_default();
        leaf.add(Digest::from_object(&record::build_stored_key(key), object));
    }
    for (keyspace, leaves) in trees {
        if store.merkle_hashes(keyspace, &whole).map_err(failed)?
            != merkle::compute_span_hashes(&whole, leaves)
        {
            return fail("the Merkle tree does not match the records");
        }
    }
    let listed: BTreeSet<Key> =
        store.list_tombstones(None, 1000).map_err(failed)?.into_iter().collect();
    let deleted = |object: &Object| object.siblings().values().all(|it| it.value.is_none());
    let deleted: BTreeSet<Key> =
        present.iter().filter(|(_, object)| deleted(object)).map(|(key, _)| key.clone()).collect();
    if listed != deleted {
        return fail(format!("the tombstone index lists {listed:?}, expected {deleted:?}"));
    }
    Ok(())
}

/// Executes one test run and returns the number of crashes that it simulated. A panic is reported
/// as a failure.
fn run_crash_test(seed: u64, ignore_syncs: bool) -> Result<u64, Failure> {
    let run = || {
        let mut run = CrashRun::new(seed);
        let with_events = |failure, run: &CrashRun| match failure {
            Failure::Lost(message) => {
                Failure::Lost(format!("{message}\nafter: {}", run.events.join(", ")))
            }
            Failure::Incorrect(message) => {
                Failure::Incorrect(format!("{message}\nafter: {}", run.events.join(", ")))
            }
        };
        match run.execute(ignore_syncs) {
            Ok(()) => Ok(run.crashes),
            Err(failure) => Err(with_events(failure, &run)),
        }
    };
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| fail("the run panicked"))
}

#[test]
fn acknowledged_writes_survive_every_crash() {
    let first = read_seed_from_env().unwrap_or_else(clock::random_u64);
    let (next, crashes) = (AtomicU64::new(0), AtomicU64::new(0));
    let work = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let enough = match read_seed_from_env() {
                Some(_) => index >= REPLAYS,
                None => crashes.load(Ordering::Relaxed) >= by_tier(CRASHES / 40, CRASHES),
            };
            if enough {
                return;
            }
            let seed =
                if read_seed_from_env().is_some() { first } else { first.wrapping_add(index) };
            match run_crash_test(seed, false) {
                Ok(more) => crashes.fetch_add(more, Ordering::Relaxed),
                Err(failure) => panic!(
                    "seed {seed}: {failure}\nreplay with: KVD_SEED={seed} cargo test -p kvd-storage \
                     --test crash acknowledged_writes"
                ),
            };
        }
    };
    let threads = thread::available_parallelism().map_or(2, usize::from);
    thread::scope(|scope| {
        let started: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        for thread in started {
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic);
            }
        }
    });
    println!("{} crashes, first seed {first}", crashes.into_inner());
}

#[test]
fn model_detects_a_disk_that_ignores_syncs() {
    let first = read_seed_from_env().unwrap_or_else(clock::random_u64);
    let mut outcomes = Vec::new();
    for seed in (0..IGNORED_SYNC_RUNS).map(|index| first.wrapping_add(index)) {
        match run_crash_test(seed, true) {
            Err(Failure::Lost(_)) => return,
            Err(other) => outcomes.push(other.to_string()),
            Ok(_) => outcomes.push("no failure detected".to_owned()),
        }
    }
    panic!(
        "no data loss detected in {IGNORED_SYNC_RUNS} runs starting from seed {first}: \
         {outcomes:#?}"
    );
}
