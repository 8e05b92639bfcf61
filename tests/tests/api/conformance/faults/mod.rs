//! Runs concurrent clients against every keyspace kind while nodes are paused, disconnected, killed
//! and restarted.
//!
//! The checkers in `tests::check` verify the histories of siblings and LWW keyspaces. The clients
//! in this module test linearizable keyspaces, and retry failed requests on any node, as the manual
//! prescribes. The `convergent` module adds counter and session workloads for the other keyspace
//! kinds, the `prefixes` module adds prefix deletes, and the `watches` module adds watches.

mod convergent;
mod library;
mod prefixes;
mod python;
mod watches;

use proto::v1::{ErrorCode, ErrorDetail};
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tests::check::linearizability::{Observation, Step};
use tests::http::{Connection, HttpResponse};
use tests::load::{Load, LoadOptions};
use tests::net::Net;
use tests::process::{Cluster, Node, run_ok, to_string_lossy};
use tests::rng::{Rng, choose_test_seed};
use tests::topology::{wait_until_healed, wait_until_protocol_level_active};
use tests::{check, eventually};

const NODES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];

/// The number of requests after which the register and counter workloads switch to a new key. Short
/// per-key histories keep the linearizability check fast.
const REQUESTS_PER_KEY: usize = 60;

/// The number of requests to the linearizable keyspace in one test phase. At least one phase runs
/// while each fault is active, and one after the fault is removed.
const REQUESTS_PER_PHASE: usize = 120;

/// The documented maximum size, in bytes, of a response's headers. The test enforces the limit even
/// while faults are active.
const HEADER_BYTES_MAX: usize = 4096;

const LOCK_TTL: Duration = Duration::from_millis(400);

/// The documented maximum delay between a value's TTL elapsing and the value being treated as
/// expired, for N = 3.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Pause,
    CutLink,
    Partition,
    Crash,
    FullRestart,
}

struct SharedState {
    addresses: Vec<String>,
    began: Instant,
    requests: AtomicUsize,
    is_stopped: AtomicBool,
}

/// A guard that stops the clients when it is dropped, so that their scoped threads finish even if
/// the test panics.
struct StopOnDrop<'a>(&'a SharedState);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// The timing and outcome of one request, including its retries.
struct RequestRecord {
    sent_at: Duration,
    completed_at: Duration,
    /// The final response, or `None` if no attempt received a definitive response.
    response: Option<HttpResponse>,
    /// The number of attempts with an unknown outcome.
    unknown_attempts: usize,
}

impl RequestRecord {
    fn may_have_been_applied(&self) -> bool {
        self.unknown_attempts > 0
    }
}

struct Client<'a> {
    shared: &'a SharedState,
    rng: Rng,
    runtime: tokio::runtime::Runtime,
    /// The client ID, which forms the first half of each request ID.
    id: u64,
    sequence: u64,
    /// If set, the Python library sends and retries the requests.
    python: Option<super::client::python::PythonDriver>,
}

impl<'a> Client<'a> {
    fn new(shared: &'a SharedState, seed: u64) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut rng = Rng::new(seed);
        Self { shared, id: rng.next_u64(), rng, runtime, sequence: 0, python: None }
    }

    /// Returns the index of the key for the next request, or `None` when the run is over.
    fn next_key(&self) -> Option<usize> {
        let requests = self.shared.requests.fetch_add(1, Ordering::Relaxed);
        (!self.shared.is_stopped.load(Ordering::Relaxed)).then_some(requests / REQUESTS_PER_KEY)
    }

    fn send_with_retries(
        &mut self,
        method: &str,
        path: &str,
        header: Option<(&str, &str)>,
        body: &str,
    ) -> RequestRecord {
        if let Some(driver) = &mut self.python {
            return python::send(driver, self.shared.began, method, path, header, body);
        }
        self.sequence += 1;
        let id = match self.rng.percent_chance(50) {
            true => format!("{:016x}{:016x}", self.id, self.sequence),
            // Generate a UUIDv7 whose timestamp is the same for all clients.
            false => format!("0190a5c31f007abcb{:015x}", self.rng.next_u64() >> 4),
        };
        let is_batch = !path.contains('/');
        let path = format!("/v1/kv/{path}timeout=500ms");
        let (sent, mut unknown_attempts) = (self.shared.began.elapsed(), 0);
        for _ in 0..4 {
            let retry = if unknown_attempts > 0 { "true" } else { "false" };
            let headers = [("kvd-request-id", &id[..]), ("kvd-retry", retry)];
            let headers: Vec<_> = headers.into_iter().chain(header).collect();
            let address = &self.shared.addresses[self.rng.below(NODES.len())];
            let attempt = self.runtime.block_on(async {
                // Connecting blocks once the accept queue of a paused node is full.
                let open =
                    tokio::time::timeout(Duration::from_millis(700), Connection::open(address));
                let mut connection = open.await.ok()?.ok()?;
                let send = connection.send(method, &path, &headers, body.as_bytes());
                let unpack = |answer| if is_batch { unpack_batch_response(answer) } else { answer };
                let send = async { send.await.map(unpack) };
                Some(tokio::time::timeout(Duration::from_millis(700), send).await)
            });
            if let Some(Ok(Ok(answer))) = &attempt {
                let bytes: usize =
                    answer.headers.iter().map(|(name, it)| name.len() + it.len() + 4).sum();
                assert!(bytes < HEADER_BYTES_MAX, "{method} {path}: {bytes} bytes of headers");
            }
            match attempt {
                None => std::thread::sleep(Duration::from_millis(10)), // back off
                Some(Ok(Ok(answer))) if matches!(answer.status, 429 | 503) => {}
                Some(Ok(Ok(answer))) if answer.status != 504 => {
                    let (answered, answer) = (self.shared.began.elapsed(), Some(answer));
                    return RequestRecord {
                        sent_at: sent,
                        completed_at: answered,
                        response: answer,
                        unknown_attempts,
                    };
                }
                Some(_) => unknown_attempts += 1,
            }
        }
        RequestRecord {
            sent_at: sent,
            completed_at: self.shared.began.elapsed(),
            response: None,
            unknown_attempts,
        }
    }

    /// Deletes a key with a batch request. The record holds the response that a single delete would
    /// have received. `path` has the form `KEYSPACE/KEY?`.
    fn delete_in_batch(&mut self, path: &str, context: Option<&str>) -> RequestRecord {
        let (keyspace, key) = path.trim_end_matches('?').split_once('/').unwrap();
        let body = json!({ "key": key, "delete": true, "context": context }).to_string();
        self.send_with_retries("POST", &format!("{keyspace}?"), None, &body)
    }

    /// Sends a random mix of gets, single and batched deletes, unconditional puts and conditional puts. Each put
    /// writes a unique number.
    fn run_register_workload(mut self) -> Vec<(usize, Step)> {
        let (mut steps, mut last_read) = (Vec::new(), None::<(usize, u64, String)>);
        while let Some(key) = self.next_key() {
            let (path, value) = (format!("registers/{key}?"), self.rng.next_u64());
            let tag = last_read.clone().filter(|(of, ..)| *of == key);
            let (method, header, expected) = match (self.rng.below(6), &tag) {
                (0 | 1, _) => ("GET", None, None),
                (2, _) => ("DELETE", None, None),
                (3, _) => ("PUT", Some(("if-none-match", "*")), Some(None)),
                (4, Some((_, read, tag))) => {
                    ("PUT", Some(("if-match", &tag[..])), Some(Some(*read)))
                }
                _ => ("PUT", None, None),
            };
            let body = if method == "PUT" { value.to_string() } else { String::new() };
            let exchange = match method == "DELETE" && self.rng.percent_chance(50) {
                true => self.delete_in_batch(&path, None),
                false => self.send_with_retries(method, &path, header, &body),
            };
            let (if_applied, left) =
                (expected.map_or(Observation::Any, Observation::Exactly), body.parse().ok());
            let (found, left) = match &exchange.response {
                None if exchange.may_have_been_applied() && method != "GET" => {
                    (if_applied, Some(left))
                }
                None => continue,
                Some(answer) => match answer.status {
                    200 => {
                        let read = to_string_lossy(&answer.body).parse().unwrap();
                        last_read = Some((key, read, answer.header("etag").to_owned()));
                        (Observation::Exactly(Some(read)), None)
                    }
                    404 => (Observation::Exactly(None), None),
                    204 => (if_applied, Some(left)),
                    412 => (Observation::Not(expected.unwrap()), None),
                    _ => panic!("unexpected response: {}", to_string_lossy(&answer.body)),
                },
            };
            let invoked_ns = exchange.sent_at.as_nanos() as u64;
            let answered = exchange.response.map(|_| exchange.completed_at.as_nanos() as u64);
            steps.push((
                key,
                Step {
                    invoked_at: invoked_ns,
                    completed_at: answered,
                    observed: found,
                    written: left,
                },
            ));
        }
        steps
    }

    fn increment_counters(mut self) -> Vec<(usize, RequestRecord)> {
        let mut adds = Vec::new();
        while let Some(key) = self.next_key() {
            adds.push((
                key,
                self.send_with_retries("POST", &format!("registers/sum{key}?add=1&"), None, ""),
            ));
        }
        adds
    }

    /// Repeatedly tries to acquire a lock, and returns the successful attempts. The lock is
    /// released only by expiry.
    fn acquire_locks(mut self) -> Vec<RequestRecord> {
        let mut acquired = Vec::new();
        while self.next_key().is_some() {
            let exchange =
                self.send_with_retries("PUT", "locks/lock?", Some(("if-none-match", "*")), "held");
            acquired.extend(Some(exchange).filter(|it| response_status(it) == Some(204)));
        }
        acquired
    }

    fn get_with_retries(&mut self, path: &str) -> RequestRecord {
        let attempt = || {
            Some(self.send_with_retries("GET", path, None, "")).filter(|it| it.response.is_some())
        };
        eventually("a majority to respond", attempt)
    }
}

/// Converts the response to a batch with one write into the response to the same single write.
fn unpack_batch_response(mut answer: HttpResponse) -> HttpResponse {
    if answer.status != 200 {
        return answer;
    }
    let result = answer.json();
    let error = &result["error"];
    answer.status = match error["code"].as_str() {
        None => 204,
        Some(_) if error["outcome"] == "unknown" => 504,
        Some(name) => {
            let code = ErrorCode::from_str_name(&format!("ERROR_CODE_{name}")).unwrap();
            proto::error::http_status(&ErrorDetail { code: code.into(), ..Default::default() })
        }
    };
    answer.headers.extend(result["context"].as_str().map(|it| ("kvd-context".into(), it.into())));
    answer
}

fn response_status(exchange: &RequestRecord) -> Option<u16> {
    exchange.response.as_ref().map(|answer| answer.status)
}

fn parse_counter_value(exchange: &RequestRecord) -> Option<usize> {
    let answer = exchange.response.as_ref()?;
    Some(if answer.status == 404 { 0 } else { to_string_lossy(&answer.body).parse().unwrap() })
}

#[test(slow, needs(NETWORK))]
fn documented_guarantees_hold_under_faults() {
    tests::net::with_private_network(|net| {
        let seed = choose_test_seed();
        let mut cluster = net.start_cluster_with(5, |node| {
            super::use_many_threads(node);
            node.env.push(("KVD_GC_AFTER", "30s".into()));
        });
        let mirrors = watches::start_mirrors(&cluster);
        let loads = start_loads(&cluster, seed);
        let addresses = cluster.nodes.iter().map(|node| node.address.clone()).collect();
        let (requests, is_over) = Default::default();
        let shared =
            SharedState { addresses, began: Instant::now(), requests, is_stopped: is_over };
        let mut rng = Rng::new(seed);
        let mut client = || Client::new(&shared, rng.next_u64());
        let (mut observer, mut schedule) = (client(), client().rng);
        let workload = convergent::Workload::default();
        let home = cluster.dir().to_owned();
        let (steps, adds, locks, rounds) = std::thread::scope(|scope| {
            let registers =
                [(); 3].map(|()| client()).map(|it| scope.spawn(|| it.run_register_workload()));
            let adds = [(); 3].map(|()| client()).map(|it| scope.spawn(|| it.increment_counters()));
            let locks = [(); 2].map(|()| client()).map(|it| scope.spawn(|| it.acquire_locks()));
            let shared_state = &shared;
            scope.spawn(move || library::run(shared_state, seed));
            let (deleter, home) = (client(), &home);
            let rounds = scope.spawn(move || prefixes::run_rounds(deleter, home));
            let writer = client();
            scope.spawn(|| watches::write_groups(writer));
            workload.spawn(scope, &mut client);
            let stop = StopOnDrop(&shared);
            use Fault::*;
            let faults = [Pause, CutLink, Crash, Pause, Partition, FullRestart].into_iter().cycle();
            for fault in faults.take(super::run_size_from_env("KVD_CONFORMANCE_FAULTS", 6)) {
                inject_fault(fault, net, &mut cluster, &mut schedule, &shared);
            }
            drop(stop);
            (join_all(registers), join_all(adds), join_all(locks), join_all([rounds]))
        });
        check_registers(&steps);
        check_counters(&adds, &mut observer);
        check_locks(locks);
        for load in loads {
            check::assert_consistent(&load.stop_and_read_all(3), cluster.dir());
        }
        wait_until_healed(&cluster);
        workload.check(&mut observer);
        prefixes::check_rounds(&rounds, &cluster, &mut observer);
        watches::check_mirrors(mirrors, &cluster);
        check_expiry_after_restart(&mut cluster, &mut observer);
    });
}

fn join_all<'a, T>(
    threads: impl IntoIterator<Item = std::thread::ScopedJoinHandle<'a, Vec<T>>>,
) -> Vec<T> {
    threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
}

fn start_loads(cluster: &Cluster, seed: u64) -> Vec<Load> {
    let ttl = format!("{}ms", LOCK_TTL.as_millis());
    for args in [
        &["strict", "--mode", "strict", "--ttl-max", "1h", "--compression", "zstd"][..],
        &["newest", "--mode", "strict", "--conflicts", "newest", "--ttl", "1h"],
        &["registers", "--mode", "linearizable"],
        &["locks", "--mode", "linearizable", "--ttl", &ttl],
    ] {
        run_ok(cluster.kvctl(&[&["keyspaces", "create"], args].concat()));
    }
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    wait_until_protocol_level_active(cluster);
    let load = |(offset, keyspace): (u64, &str)| {
        let options = LoadOptions {
            seed: seed + offset,
            keyspace: keyspace.into(),
            strict: keyspace != "default",
            last_write_wins: keyspace == "newest",
            sessions: 4,
            per_second: Some(60),
            in_batches: true,
            // A retry in an LWW keyspace is a second write, which the checker does not model.
            tries: if keyspace == "newest" { 1 } else { 2 },
            ..LoadOptions::default()
        };
        Load::start(&cluster.nodes, options)
    };
    (0..).zip(["default", "strict", "newest"]).map(load).collect()
}

fn inject_fault(
    fault: Fault,
    net: &Net,
    cluster: &mut Cluster,
    rng: &mut Rng,
    shared: &SharedState,
) {
    let let_clients_run = |phases: usize| {
        let enough = shared.requests.load(Ordering::Relaxed) + phases * REQUESTS_PER_PHASE;
        eventually("clients to run", || {
            (shared.requests.load(Ordering::Relaxed) >= enough).then_some(())
        });
    };
    let one = rng.below(NODES.len());
    let other = (one + 1 + rng.below(NODES.len() - 1)) % NODES.len();
    let rest: Vec<usize> = (0..NODES.len()).filter(|it| ![one, other].contains(it)).collect();
    eprintln!("{:?}: {fault:?}, {} and {}", shared.began.elapsed(), NODES[one], NODES[other]);
    match fault {
        Fault::Pause => cluster.nodes[one].signal(Signal::STOP),
        Fault::CutLink => net.cut(one, other),
        Fault::Partition => net.split(&[one, other], &rest),
        Fault::Crash => cluster.nodes[one].kill(),
        Fault::FullRestart => cluster.nodes.iter_mut().for_each(Node::kill),
    }
    // Some faults end before the failure detector notices them, and some outlast it.
    let_clients_run(if rng.percent_chance(50) { 1 } else { 6 });
    match fault {
        Fault::Pause => cluster.nodes[one].signal(Signal::CONT),
        Fault::CutLink | Fault::Partition => net.heal(),
        Fault::Crash => cluster.nodes[one].start(),
        Fault::FullRestart => cluster.nodes.iter_mut().for_each(Node::start),
    }
    (0..NODES.len()).for_each(|node| cluster.wait_until_up(node, &NODES));
    let_clients_run(1);
}

fn check_registers(steps: &[(usize, Step)]) {
    tests::register_client::check_registers(steps, 20);
}

/// Checks the increments of linearizable counters. Each acknowledged increment must return a
/// distinct counter value, the values must be consistent with real-time order, and no increment may
/// be applied more than once.
fn check_counters(adds: &[(usize, RequestRecord)], observer: &mut Client) {
    assert!(
        adds.iter().filter(|(_, add)| add.response.is_some()).count() >= 20,
        "too few increments succeeded"
    );
    for key in adds.iter().map(|(key, _)| *key).collect::<BTreeSet<_>>() {
        let of_key = || adds.iter().filter(|it| it.0 == key).map(|(_, add)| add);
        let mut acknowledged: Vec<_> =
            of_key().filter_map(|it| Some((parse_counter_value(it)?, it))).collect();
        acknowledged.sort_by_key(|(sum, _)| *sum);
        for (at, (sum, add)) in acknowledged.iter().enumerate() {
            for (higher, later) in &acknowledged[at + 1..] {
                assert!(higher > sum, "counter {key} returned {sum} twice");
                assert!(
                    later.completed_at > add.sent_at,
                    "counter {key} returned {sum} after {higher}"
                );
            }
        }
        let unknown =
            of_key().filter(|add| add.response.is_none() && add.may_have_been_applied()).count();
        let total =
            parse_counter_value(&observer.get_with_retries(&format!("registers/sum{key}?")))
                .unwrap();
        let least = acknowledged.last().map_or(0, |(sum, _)| *sum);
        let permitted = least..=acknowledged.len() + unknown;
        assert!(permitted.contains(&total), "counter {key} is {total}, not within {permitted:?}");
    }
}

/// Checks that lock acquisitions are at least one TTL apart, and that their revisions increase in
/// acquisition order.
fn check_locks(acquired: Vec<RequestRecord>) {
    assert!(acquired.len() >= 3, "the lock was acquired only {} times", acquired.len());
    let revision =
        |it: &RequestRecord| it.response.as_ref()?.header("kvd-revision").parse::<u64>().ok();
    for (at, one) in acquired.iter().enumerate() {
        for other in &acquired[at + 1..] {
            let may_precede = |first: &RequestRecord, second: &RequestRecord| {
                let revisions = revision(first).zip(revision(second));
                first.sent_at + LOCK_TTL <= second.completed_at
                    && revisions.is_none_or(|(a, b)| a < b)
            };
            assert!(
                may_precede(one, other) || may_precede(other, one),
                "two lock holders: {:?}",
                [one, other].map(|it| (it.sent_at, it.completed_at, revision(it)))
            );
        }
    }
}

/// Checks that a lock expires within the documented bounds after all of its replicas crash.
fn check_expiry_after_restart(cluster: &mut Cluster, observer: &mut Client) {
    const TTL: Duration = Duration::from_secs(3);
    let put = eventually("the lock to be acquired", || {
        let put =
            observer.send_with_retries("PUT", "locks/last?w=3&", Some(("kvd-ttl", "3s")), "held");
        Some(put).filter(|put| response_status(put) == Some(204))
    });
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::start);
    (0..NODES.len()).for_each(|node| cluster.wait_until_up(node, &NODES));
    let (restarted, mut last_held) = (observer.shared.began.elapsed(), Duration::ZERO);
    let released = eventually("the lock to expire", || {
        let get = observer.get_with_retries("locks/last?");
        if response_status(&get) == Some(200) {
            last_held = get.sent_at;
        }
        (response_status(&get) == Some(404)).then_some(get.completed_at)
    });
    assert!(released >= put.sent_at + TTL, "the lock expired after {:?}", released - put.sent_at);
    let held_for = last_held.saturating_sub(restarted);
    assert!(held_for <= TTL + EXPIRY_DELAY_MAX, "still held {held_for:?} after the restart");
}
