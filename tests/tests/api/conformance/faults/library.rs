//! Workloads that use the Rust client library, which does its own routing, failover and retries.
//! The checks rely on the outcomes that the library reports.

use super::{REQUESTS_PER_KEY, SharedState, check_registers};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use kvd_client::{Client, Entry, Error, ErrorKind, Keyspace, Lock, Outcome, Write};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tests::WAIT_TIMEOUT;
use tests::check::linearizability::{Observation, Step};
use tests::process::to_string_lossy;
use tests::rng::Rng;
use tokio::time::{sleep, timeout};

/// The deadline of each call. It leaves time to detect a paused node and to try another one.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before each request, which limits the request rate.
const THINK_TIME: Duration = Duration::from_millis(30);

/// Runs the workloads until the test stops them, and then checks their results.
pub(super) fn run(shared: &SharedState, seed: u64) {
    let workloads = async {
        let client = Client::connect(&shared.addresses).await.unwrap();
        let [registers, strict, sloppy] =
            ["registers", "strict", "default"].map(|name| client.keyspace(name));
        let requests = Cell::new(0);
        let writers = (0..3).map(|it| use_registers(shared, &registers, &requests, seed + it));
        let (steps, ..) = tokio::join!(
            join_all(writers),
            count(shared, &registers, "library-incr", false),
            count(shared, &registers, "library-update", true),
            count(shared, &sloppy, "library-incr", false),
            merge_sets(shared, &strict),
            contend_for_lock(shared, &registers),
        );
        check_registers(&steps.concat());
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(workloads);
}

async fn is_running(shared: &SharedState) -> bool {
    sleep(THINK_TIME).await;
    !shared.is_stopped.load(Ordering::Relaxed)
}

/// Returns whether a write may have been applied. Only faults and conditions may fail it.
fn is_unknown(error: &Error) -> bool {
    assert!(error.is_transient() || error.kind() == ErrorKind::ConditionFailed, "{error:?}");
    error.outcome() == Outcome::Unknown
}

fn parse_number(value: &Bytes) -> u64 {
    to_string_lossy(value).parse().unwrap()
}

/// Sends gets and single, batched and conditional writes. Each put writes a unique number.
async fn use_registers(
    shared: &SharedState,
    keyspace: &Keyspace,
    requests: &Cell<usize>,
    seed: u64,
) -> Vec<(usize, Step)> {
    let (keyspace, mut rng) = (keyspace.with_timeout(TIMEOUT), Rng::new(seed));
    let (mut steps, mut last_read) = (Vec::new(), None::<(usize, u64, Bytes)>);
    let now = || shared.began.elapsed().as_nanos() as u64;
    while is_running(shared).await {
        let index = requests.replace(requests.get() + 1) / REQUESTS_PER_KEY;
        let (key, value, invoked_at) = (format!("library-{index}"), rng.next_u64(), now());
        let put = Write::put(&key, value.to_string());
        let (write, expected, left) = match (rng.below(6), last_read.clone()) {
            (0 | 1, _) => {
                let Ok(entry) = keyspace.get(&key).await else { continue };
                let read = entry.value().unwrap().map(parse_number);
                last_read = read.map(|read| (index, read, entry.context));
                let (observed, completed_at) = (Observation::Exactly(read), Some(now()));
                steps.push((index, Step { invoked_at, completed_at, observed, written: None }));
                continue;
            }
            (2, _) => (Write::delete(&key), None, None),
            (3, _) => (put.if_absent(), Some(None), Some(value)),
            (4, Some((of, read, context))) if of == index => {
                (put.if_unchanged(context), Some(Some(read)), Some(value))
            }
            _ => (put, None, Some(value)),
        };
        let result = match rng.percent_chance(30) {
            true => keyspace.write_many([write]).await.remove(0),
            false => keyspace.write(write).await,
        };
        let if_applied = expected.map_or(Observation::Any, Observation::Exactly);
        let (completed_at, observed, written) = match result {
            Ok(_) => (Some(now()), if_applied, Some(left)),
            Err(error) if is_unknown(&error) => (None, if_applied, Some(left)),
            Err(error) if error.is_transient() => continue,
            Err(_) => (Some(now()), Observation::Not(expected.unwrap()), None),
        };
        steps.push((index, Step { invoked_at, completed_at, observed, written }));
    }
    steps
}

/// Increments a counter from two tasks. Each call must count at most once, and exactly once if it
/// succeeds.
async fn count(shared: &SharedState, keyspace: &Keyspace, key: &str, uses_update: bool) {
    let (acknowledged, unknown) = (Cell::new(0), Cell::new(0));
    let add_one = |values: &[Bytes]| Some((values.first().map_or(0, parse_number) + 1).to_string());
    let increment = || async {
        let keyspace = keyspace.with_timeout(TIMEOUT);
        while is_running(shared).await {
            let result = match uses_update {
                true => keyspace.update(key, add_one).await.map(drop),
                false => keyspace.incr(key, 1).await.map(drop),
            };
            match result {
                Ok(()) => acknowledged.set(acknowledged.get() + 1),
                Err(error) => unknown.set(unknown.get() + u64::from(is_unknown(&error))),
            }
        }
    };
    tokio::join!(increment(), increment());
    let permitted = acknowledged.get()..=acknowledged.get() + unknown.get();
    let total = |entry: &Entry| entry.value().unwrap().map_or(0, parse_number);
    let entry = read_until(keyspace, key, |entry| total(entry) >= acknowledged.get()).await;
    eprintln!("{key} is {}; permitted: {permitted:?}", total(&entry));
    assert!(permitted.contains(&total(&entry)), "{key}: {entry:?} is not in {permitted:?}");
    assert!(acknowledged.get() >= 20, "too few increments of {key} succeeded");
}

/// Adds numbers to a set from two tasks while a third watches it. No acknowledged number may be
/// lost, and the watch must deliver all of them.
async fn merge_sets(shared: &SharedState, keyspace: &Keyspace) {
    const KEY: &str = "library-set";
    let merge = |values: &[Bytes]| -> BTreeSet<Vec<u8>> {
        values.iter().flat_map(|value| value.chunks(4).map(<[u8]>::to_vec)).collect()
    };
    let (next, acknowledged) = (Cell::new(0_u32), RefCell::new(BTreeSet::new()));
    let add = || async {
        while is_running(shared).await {
            let number = next.replace(next.get() + 1).to_be_bytes().to_vec();
            let insert = |values: &[Bytes]| {
                Some(Vec::from_iter(merge(values).into_iter().chain([number.clone()]).flatten()))
            };
            if keyspace.with_timeout(TIMEOUT).update(KEY, insert).await.is_ok() {
                acknowledged.borrow_mut().insert(number);
            }
        }
    };
    let (mut events, mut watched) = (keyspace.with_timeout(TIMEOUT).watch(KEY), BTreeSet::new());
    let mut receive = async |watched: &mut BTreeSet<_>| match events.next().await.unwrap() {
        Ok(event) => event.entries.iter().for_each(|entry| *watched = merge(&entry.values())),
        Err(error) => assert!(error.is_transient(), "{error:?}"),
    };
    tokio::select! {
        _ = async { tokio::join!(add(), add()) } => {}
        _ = async { loop { receive(&mut watched).await } } => {}
    }
    let acknowledged = acknowledged.into_inner();
    assert!(acknowledged.len() >= 20, "too few updates succeeded");
    read_until(keyspace, KEY, |entry| merge(&entry.values()).is_superset(&acknowledged)).await;
    while !watched.is_superset(&acknowledged) {
        timeout(WAIT_TIMEOUT, receive(&mut watched))
            .await
            .expect("the watch missed the last update");
    }
}

/// Acquires one lock from three tasks. When a task acquires it, every earlier holder must have been
/// notified of the loss or have started to release it, and the fencing token must be higher.
async fn contend_for_lock(shared: &SharedState, keyspace: &Keyspace) {
    const TTL: Duration = Duration::from_millis(900);
    let (holders, tokens) = (RefCell::new([const { None::<Lock> }; 3]), RefCell::new(Vec::new()));
    let contend = async |index: usize| {
        while is_running(shared).await {
            let keyspace = keyspace.with_timeout(TIMEOUT);
            let Ok(lock) = keyspace.lock("library-lock", TTL).await else { continue };
            if lock.is_held() {
                let is_exclusive = !holders.borrow().iter().flatten().any(Lock::is_held);
                assert!(is_exclusive, "two holders: {lock:?} and {holders:?}");
                tokens.borrow_mut().push(lock.fencing_token());
            }
            holders.borrow_mut()[index] = Some(lock);
            // The holder works for long enough to need a renewal.
            sleep(TTL / 2).await;
            let lock = holders.borrow_mut()[index].take().unwrap();
            let _ = lock.release().await;
        }
    };
    join_all((0..3).map(&contend)).await;
    let tokens = tokens.into_inner();
    assert!(tokens.len() >= 3 && tokens.is_sorted_by(|a, b| a < b), "fencing tokens: {tokens:?}");
}

/// Reads a key until hints have been delivered and `is_complete` holds.
async fn read_until(keyspace: &Keyspace, key: &str, is_complete: impl Fn(&Entry) -> bool) -> Entry {
    let poll = async {
        loop {
            match keyspace.with_r(3).get(key).await {
                Ok(entry) if is_complete(&entry) => return entry,
                _ => sleep(THINK_TIME).await,
            }
        }
    };
    timeout(WAIT_TIMEOUT, poll).await.unwrap_or_else(|_| panic!("a write to {key} was lost"))
}
