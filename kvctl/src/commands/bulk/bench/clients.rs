//! Benchmark clients. Each has one request in flight.

use super::ledger::{Ledger, ReadViolation, check_read};
use super::router::Router;
use super::schedule::Schedule;
use super::stats::ShardedStats;
use super::transport::{RequestOptions, StoredValues, Transport, connection_lost_error};
use super::workload::{NextRequest, Operation, Workload};
use crate::error::Failure;
use crate::exit::Exit;
use crate::http;
use futures_util::StreamExt;
use futures_util::stream::iter;
use parking_lot::Mutex;
use proto::bearer::TokenSource;
use proto::client;
use proto::dial::Dial;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Maximum number of concurrent connection attempts. A node drops connections if too many are
/// opened concurrently.
const CONNECTING_MAX: usize = 8;

/// Back-off after a failed request.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);

/// Time limit for retrying a setup or cleanup request, such as the initial write or final deletion
/// of a key.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// State shared by all clients during a benchmark run.
pub(super) struct BenchRun {
    pub options: RequestOptions,
    /// Options for requests outside the measured workload. These requests use the keyspace's
    /// default read and write quorums.
    pub default_options: RequestOptions,
    pub workload: Workload,
    pub ledger: Ledger,
    pub stats: ShardedStats,
    pub verify: bool,
    /// Keys that had an unexpected value during the final verification.
    pub suspect_keys: Mutex<Vec<(u64, ReadViolation)>>,
    /// Names of the target nodes, in the same order as `addresses`.
    pub nodes: Vec<String>,
    pub addresses: Vec<String>,
    /// The routers that the clients share. If empty, each client connects to one of `addresses`.
    pub routers: Vec<Arc<Router>>,
    pub dial: Dial,
    pub token: Option<TokenSource>,
    pub connect_timeout: Duration,
    /// HTTP connection settings, or `None` if the benchmark does not use HTTP.
    pub http: Option<http::HttpDialer>,
}

/// One benchmark client.
pub(super) struct Client {
    run: Arc<BenchRun>,
    number: usize,
    /// Index of the node that this client sends requests to.
    node: usize,
    transport: Transport,
}

/// A task that is applied to every benchmark key outside the measurement window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyTask {
    Load,
    Check,
    Delete,
}

impl BenchRun {
    /// Connects the clients, assigning them to nodes round-robin.
    pub(super) async fn connect(self: &Arc<Self>, clients: usize) -> Result<Vec<Client>, Failure> {
        let connecting = (0..clients).map(|number| Client::connect(Arc::clone(self), number));
        let connected: Vec<_> = iter(connecting).buffer_unordered(CONNECTING_MAX).collect().await;
        connected.into_iter().collect()
    }

    async fn open_transport(&self, node: usize) -> Result<Transport, Failure> {
        let address = &self.addresses[node];
        if let Some(http) = &self.http {
            let connected = http.connect(address).await;
            return connected
                .map(Transport::Http)
                .map_err(|reason| connection_lost_error(&format!("{address} {reason}")));
        }
        let addresses = std::slice::from_ref(address);
        let (token, timeout) = (self.token.as_ref(), self.connect_timeout);
        let any = |_| std::future::ready(Ok(()));
        let client =
            client::Client::connect_with_token(&self.dial, token, addresses, timeout, any).await;
        client.map(Transport::Grpc).map_err(|error| connection_lost_error(&error.to_string()))
    }
}

impl Client {
    async fn connect(run: Arc<BenchRun>, number: usize) -> Result<Self, Failure> {
        if let Some(index) = number.checked_rem(run.routers.len()) {
            let transport = Transport::Routed(Arc::clone(&run.routers[index]));
            return Ok(Self { run, number, node: 0, transport });
        }
        let nodes = run.addresses.len();
        let mut failure = connection_lost_error("no node to connect to");
        for node in (0..nodes).map(|more| (number + more) % nodes) {
            match run.open_transport(node).await {
                Ok(transport) => return Ok(Self { run, number, node, transport }),
                Err(reason) => failure = reason,
            }
        }
        Err(failure)
    }

    /// Sends the workload's requests until the schedule ends. Only requests scheduled at or after
    /// `measurement_start` are recorded in the statistics.
    pub(super) async fn run_workload(
        mut self,
        schedule: Arc<Schedule>,
        measurement_start: Instant,
    ) -> Self {
        let mut rng = SmallRng::seed_from_u64(
            self.run.options.records.run as u64 ^ (self.number as u64) << 32,
        );
        while let Some(due) = schedule.next().await {
            let next = self.run.workload.next_request(&mut rng, &self.run.ledger);
            let outcome = self.send_request(next).await;
            let took = due.elapsed();
            let is_counted = due >= measurement_start;
            if is_counted {
                self.run.stats.record(self.number, |counts| match &outcome {
                    Ok(answer) => {
                        counts.record_success(next.operation, took);
                        counts.siblings += u64::from(answer.siblings);
                        answer.fault.into_iter().for_each(|fault| counts.record_fault(fault));
                    }
                    Err(failure) => counts.record_failure(next.operation, failure),
                });
            }
            if let Err(failure) = outcome {
                self.back_off_and_fail_over(&failure).await;
            }
        }
        self
    }

    async fn send_request(
        &mut self,
        NextRequest { operation, key }: NextRequest,
    ) -> Result<ReadObservation, Failure> {
        let run = Arc::clone(&self.run);
        if operation == Operation::Get {
            return self.read(key).await.map(|(_, seen)| seen);
        }
        // With two concurrent writers, the last value of a key would be ambiguous.
        let key = if run.verify { run.ledger.lock(key) } else { key };
        let outcome = async {
            let (context, seen) = match operation {
                Operation::ReadModifyWrite => {
                    let (stored, seen) = self.read(key).await?;
                    (Some(stored.context), seen)
                }
                _ => (None, ReadObservation::default()),
            };
            let put = run.ledger.begin_put(key);
            self.transport.put(&run.options, self.number, key, put, context).await?;
            run.ledger.acknowledge(key, put);
            Ok(seen)
        };
        let outcome = outcome.await;
        if run.verify {
            run.ledger.unlock(key);
        }
        outcome
    }

    async fn read(&mut self, key: u64) -> Result<(StoredValues, ReadObservation), Failure> {
        let before = self.run.ledger.last_acknowledged_put(key);
        let stored = self.transport.get(&self.run.options, key).await?;
        let fault = if self.run.verify { self.run.verify_read(key, before, &stored) } else { None };
        if stored.values.is_empty() && before > 0 && fault.is_none() {
            return Err(Failure::new(
                Exit::NotFound,
                "NOT_FOUND",
                "key not found after its write was acknowledged",
            ));
        }
        let seen = ReadObservation { siblings: stored.values.len() > 1, fault };
        Ok((stored, seen))
    }

    /// Backs off after a failed request. If the request timed out or the node was unreachable, also
    /// fails over to the next node, as an application would.
    async fn back_off_and_fail_over(&mut self, failure: &Failure) {
        tokio::time::sleep(FAILURE_BACKOFF).await;
        // A router fails over automatically.
        if self.run.routers.is_empty() && matches!(failure.exit, Exit::Unreachable | Exit::TimedOut)
        {
            let next = (self.node + 1) % self.run.addresses.len();
            if let Ok(transport) = self.run.open_transport(next).await {
                self.transport = transport;
            }
            self.node = next;
        }
    }

    /// Runs `task` on one key after another until all keys are done. Clients claim keys by
    /// incrementing the shared counter `next`.
    pub(super) async fn process_keys(
        mut self,
        task: KeyTask,
        next: Arc<AtomicU64>,
        keys: u64,
    ) -> (Self, Result<(), Failure>) {
        loop {
            let key = next.fetch_add(1, Relaxed);
            if key >= keys {
                return (self, Ok(()));
            }
            let started = Instant::now();
            while let Err(failure) = self.run_task(task, key).await {
                if started.elapsed() > RETRY_TIMEOUT || failure.code() == "KEYSPACE_FULL" {
                    next.store(keys, Relaxed);
                    return (self, Err(failure));
                }
                self.back_off_and_fail_over(&failure).await;
            }
        }
    }

    /// Verifies a key again after an earlier read returned an unexpected value.
    pub(super) async fn recheck(&mut self, key: u64) -> Result<(), Failure> {
        self.run_task(KeyTask::Check, key).await
    }

    async fn run_task(&mut self, task: KeyTask, key: u64) -> Result<(), Failure> {
        let run = Arc::clone(&self.run);
        match task {
            KeyTask::Load => {
                let put = run.ledger.begin_put(key);
                self.transport.put(&run.default_options, self.number, key, put, None).await?;
                run.ledger.acknowledge(key, put);
                Ok(())
            }
            // Skip unwritten keys, because deleting them would still create tombstones.
            KeyTask::Delete if !run.ledger.was_attempted(key) => Ok(()),
            KeyTask::Delete => {
                self.transport
                    .delete(&run.default_options, run.default_options.records.key(key))
                    .await
            }
            KeyTask::Check => {
                let before = run.ledger.last_acknowledged_put(key);
                let stored = self.transport.get(&run.default_options, key).await?;
                if let Some(fault) = run.verify_read(key, before, &stored) {
                    let mut doubtful = run.suspect_keys.lock();
                    doubtful.push((key, fault));
                }
                Ok(())
            }
        }
    }
}

/// The findings from one benchmark request: whether the response contained siblings, and whether it
/// failed verification.
#[derive(Clone, Copy, Debug, Default)]
struct ReadObservation {
    siblings: bool,
    fault: Option<ReadViolation>,
}

impl BenchRun {
    fn verify_read(&self, key: u64, before: u32, stored: &StoredValues) -> Option<ReadViolation> {
        let put_of = |value| self.options.records.identify_put(key, value);
        let found: Vec<Option<u32>> = stored.values.iter().map(|value| put_of(value)).collect();
        check_read(before, &found)
    }
}

/// Runs `work` on every client concurrently and waits for all of them.
pub(super) async fn run_concurrently<T, R>(
    clients: Vec<Client>,
    work: impl Fn(Client) -> R,
) -> Vec<T>
where
    T: Send + 'static,
    R: Future<Output = T> + Send + 'static,
{
    let tasks: Vec<_> = clients.into_iter().map(|client| tokio::spawn(work(client))).collect();
    let mut done = Vec::new();
    for client in tasks {
        // A task that panicked has no result.
        done.extend(client.await);
    }
    done
}
