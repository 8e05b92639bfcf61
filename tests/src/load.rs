//! Generates realistic client load on a running cluster and records every operation.
//!
//! Client sessions run concurrently, and each session runs one operation at a time. A seeded RNG
//! selects the key and the target node. If the node is down, the session retries on another node
//! with the same request ID.

pub mod transport;

use crate::history::{Action, Dot, History, Op, OpResponse, Outcome, Recorder, RunInfo, Version};
use crate::process::Node;
use crate::rng::Rng;
use bytes::Bytes;
use proto::dial::Dial;
use proto::error::detail;
use proto::v1::{self, DeleteRequest, GetRequest, PutRequest};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use transport::{Reply, Request, Transport};

/// The divisor that determines the server-side timeout. The server-side timeout is shorter than the
/// client's timeout by `1 / RESPONSE_MARGIN_DIVISOR` (10%), so that the node times out first and
/// can return a detailed error.
const RESPONSE_MARGIN_DIVISOR: u32 = 10;

/// The delay after a failed operation, which prevents a busy loop when the whole cluster is down.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);

/// The maximum time to spend retrying the final read of one key.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The factor by which [`Load::set_boost`] raises the request rate.
const BOOST_FACTOR: u32 = 4;

/// The configuration of a load generator.
#[derive(Clone, Debug)]
pub struct LoadOptions {
    /// The seed for all random choices. It does not determine how sessions interleave.
    pub seed: u64,
    /// The keyspace to use.
    pub keyspace: String,
    /// Whether the keyspace is strict, with R + W > N.
    pub strict: bool,
    /// Whether the keyspace's read quorum is N/2 or less at any point in the run.
    pub has_minority_reads: bool,
    /// Whether the keyspace is last-write-wins.
    pub last_write_wins: bool,
    /// The number of concurrent sessions.
    pub sessions: u32,
    /// The number of keys, named `k0`, `k1` and so on. Fewer keys cause more siblings and
    /// conflicts.
    pub keys: usize,
    /// The total rate of all sessions, in operations per second. `None` means unlimited.
    pub per_second: Option<u32>,
    /// The percentage of operations that are gets.
    pub get_percent: u8,
    /// The percentage of writes that are deletes. A session that has no causal context for the key
    /// sends a get instead of the delete.
    pub delete_percent: u8,
    /// The percentage of puts that are blind writes, sent without a causal context.
    pub blind_percent: u8,
    /// The size of each value, in bytes. Every value contains a unique name, and exceeds this size
    /// if the name does not fit.
    pub value_bytes: usize,
    /// The timeout of one operation, including all attempts.
    pub deadline: Duration,
    /// The maximum number of attempts per operation, each through a different node.
    pub tries: u32,
    /// The clients' connection settings.
    pub dial: Dial,
    /// The number of sessions that use plaintext HTTP instead of gRPC. HTTP responses omit dots, so
    /// a history that includes HTTP sessions can be used for statistics but not for consistency
    /// checks.
    pub http_sessions: u32,
    /// Whether odd-numbered sessions send their requests through the batch API.
    pub in_batches: bool,
}

impl Default for LoadOptions {
    fn default() -> Self {
        Self {
            seed: 0,
            keyspace: "default".into(),
            strict: false,
            has_minority_reads: false,
            last_write_wins: false,
            sessions: 8,
            keys: 20,
            per_second: Some(crate::select_size(100, 400)),
            get_percent: 50,
            delete_percent: 10,
            blind_percent: 20,
            value_bytes: 600,
            deadline: Duration::from_secs(4),
            tries: 2,
            dial: Dial::default(),
            http_sessions: 0,
            in_batches: false,
        }
    }
}

/// A running load generator, which stops when it is dropped.
pub struct Load {
    shared: Arc<SharedLoadState>,
    sessions: Vec<JoinHandle<()>>,
    /// A dedicated Tokio runtime, so that requests continue while the test thread manipulates the
    /// cluster.
    runtime: Arc<Runtime>,
}

struct SharedLoadState {
    options: LoadOptions,
    /// The name and address of each node.
    nodes: Vec<(String, String)>,
    recorder: Recorder,
    writes: AtomicU64,
    stop: AtomicBool,
    is_boosted: AtomicBool,
}

impl Load {
    /// Starts generating load on `nodes`. Some of the nodes may be down.
    ///
    /// # Panics
    ///
    /// Panics if the runtime's thread cannot be created.
    pub fn start(nodes: &[Node], options: LoadOptions) -> Self {
        let named = nodes.iter().map(|node| (node.name.clone(), node.address.clone()));
        Self::start_on(named.collect(), options)
    }

    /// Starts generating load on the nodes with the given names and addresses.
    pub fn start_on(nodes: Vec<(String, String)>, options: LoadOptions) -> Self {
        let LoadOptions {
            seed,
            keyspace,
            strict,
            has_minority_reads: reads_few,
            last_write_wins: newest_wins,
            ..
        } = options.clone();
        let shared = Arc::new(SharedLoadState {
            nodes,
            recorder: Recorder::new(RunInfo { seed, keyspace, strict, reads_few, newest_wins }),
            writes: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            is_boosted: AtomicBool::new(false),
            options,
        });
        let runtime = crate::time::runtime();
        let sessions = (0..shared.options.sessions)
            .map(|number| runtime.spawn(Session::new(Arc::clone(&shared), number).run()));
        Self { sessions: sessions.collect(), shared, runtime }
    }

    /// Returns the keys that the load uses.
    pub fn keys(&self) -> impl Iterator<Item = String> {
        (0..self.shared.options.keys).map(|i| format!("k{i}"))
    }

    /// Returns the keyspace that the load uses.
    pub fn keyspace(&self) -> &str {
        &self.shared.options.keyspace
    }

    /// Returns the number of operations invoked so far.
    pub fn invoked_count(&self) -> usize {
        self.shared.recorder.len()
    }

    /// Multiplies the request rate by `BOOST_FACTOR` if `is_boosted` is true, and restores the
    /// normal rate otherwise. Tests raise the rate to reach a required operation count sooner.
    pub fn set_boost(&self, is_boosted: bool) {
        self.shared.is_boosted.store(is_boosted, Ordering::Relaxed);
    }

    /// Returns whether each operation type has succeeded more than `count` times. The types are
    /// get, put and, if the workload includes them, delete.
    pub fn has_successes_of_each_kind(&self, count: usize) -> bool {
        let summary = Summary::from_history(&self.shared.recorder.history());
        let deletes = (self.shared.options.delete_percent > 0).then_some("delete");
        ["get", "put"].into_iter().chain(deletes).all(|kind| summary.stats_for(kind).ok > count)
    }

    /// Stops the load, waits for in-flight operations, and returns the history.
    ///
    /// # Panics
    /// If a session panicked.
    pub fn stop(mut self) -> History {
        self.drain();
        self.shared.recorder.history()
    }

    /// Stops the load generator, performs a final read of every key from all `n` replicas, and
    /// returns the history.
    ///
    /// All nodes should be up. If a key cannot be read within 30 s, the history has no final read
    /// for it, and the lost-write checker reports a violation.
    ///
    /// # Panics
    ///
    /// Panics if a session panicked.
    pub fn stop_and_read_all(mut self, n: u32) -> History {
        self.drain();
        let reader = Session::new(Arc::clone(&self.shared), self.shared.options.sessions);
        self.runtime.block_on(reader.read_all(n));
        self.shared.recorder.history()
    }

    /// Stops issuing operations and waits for those in flight.
    ///
    /// # Panics
    /// If a session panicked.
    pub fn drain(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for session in self.sessions.drain(..) {
            self.runtime.block_on(session).expect("a load session panicked");
        }
    }
}

// === a session ===

/// A session's latest causal context for a key, and the versions that the context covers.
#[derive(Clone, Default)]
struct KeyContext {
    context: Bytes,
    covers: Vec<Version>,
}

struct Session {
    shared: Arc<SharedLoadState>,
    number: u32,
    rng: Rng,
    /// Open connections, by node index.
    connections: BTreeMap<usize, Transport>,
    contexts: BTreeMap<String, KeyContext>,
}

/// The error from one attempt to send a request to a node.
struct AttemptError {
    reason: String,
    /// Whether the write may have been stored despite the error.
    is_indeterminate: bool,
}

impl Session {
    fn new(shared: Arc<SharedLoadState>, number: u32) -> Self {
        // Scramble the seed, so that one session does not repeat another's sequence at an offset.
        let rng = Rng::new(Rng::new(shared.options.seed ^ (u64::from(number) << 32)).next_u64());
        Self { shared, number, rng, connections: BTreeMap::new(), contexts: BTreeMap::new() }
    }

    async fn run(mut self) {
        let options = self.shared.options.clone();
        let pause =
            options.per_second.map(|rate| Duration::from_secs(1) * options.sessions / rate.max(1));
        while !self.shared.stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            let (key, action, key_context) = self.choose_operation();
            let Some(ok) = self.run_operation(&key, action, key_context, None).await else {
                return; // the history is full
            };
            let factor =
                if self.shared.is_boosted.load(Ordering::Relaxed) { BOOST_FACTOR } else { 1 };
            let pause = pause.map(|pause| pause / factor);
            let rest = if ok { Duration::ZERO } else { FAILURE_BACKOFF };
            let pause = pause.map_or(rest, |pause| pause.saturating_sub(began.elapsed()).max(rest));
            tokio::time::sleep(pause).await;
        }
    }

    async fn read_all(mut self, n: u32) {
        for key in (0..self.shared.options.keys).map(format_key_name) {
            let until = Instant::now() + FINAL_READ_TIMEOUT;
            loop {
                match self.run_operation(&key, Action::Final, KeyContext::default(), Some(n)).await
                {
                    Some(false) if Instant::now() < until => {
                        tokio::time::sleep(FAILURE_BACKOFF).await
                    }
                    _ => break,
                }
            }
        }
    }

    /// Chooses the next operation and the context to send with it.
    fn choose_operation(&mut self) -> (String, Action, KeyContext) {
        let LoadOptions { keys, get_percent, delete_percent, blind_percent, seed, .. } =
            self.shared.options;
        let key = format_key_name(self.rng.below(keys));
        // Always draw all three numbers, so that one result does not shift later choices.
        let [get, delete, blind] = [get_percent, delete_percent, blind_percent]
            .map(|percent| self.rng.percent_chance(percent));
        let key_context = self.contexts.get(&key).cloned().unwrap_or_default();
        if get || (delete && key_context.context.is_empty()) {
            return (key, Action::Get, KeyContext::default());
        }
        let key_context = if blind && !delete { KeyContext::default() } else { key_context };
        let (covers, context) =
            (key_context.covers.clone(), format_context_id(&key_context.context));
        let action = match delete {
            true => Action::Delete { covers, context },
            false => {
                let number = self.shared.writes.fetch_add(1, Ordering::Relaxed);
                Action::Put { value: format!("w{seed}-{number}"), covers, context }
            }
        };
        (key, action, key_context)
    }

    /// Runs and records one operation. Returns whether it succeeded, or `None` if the history is
    /// full.
    async fn run_operation(
        &mut self,
        key: &str,
        action: Action,
        key_context: KeyContext,
        r: Option<u32>,
    ) -> Option<bool> {
        let shared = Arc::clone(&self.shared);
        let mut request = self.build_request(key, &action, key_context.context.clone(), r);
        let id = shared.recorder.invoke(self.number, key, action.clone())?;
        let (nodes, outcome) = self.send_with_retries(&mut request).await;
        let outcome = match outcome {
            Ok(reply) => {
                let (answer, new_context) =
                    apply_reply(&shared.options, &action, key_context, reply);
                self.contexts.insert(key.to_owned(), new_context);
                Outcome::Ok(answer)
            }
            Err(AttemptError { reason: why, is_indeterminate: true }) => {
                Outcome::Indeterminate(why)
            }
            Err(AttemptError { reason: why, is_indeterminate: false }) => {
                Outcome::DefiniteFail(why)
            }
        };
        let ok = matches!(outcome, Outcome::Ok(_));
        shared.recorder.complete(id, nodes, outcome);
        Some(ok)
    }

    fn build_request(
        &mut self,
        key: &str,
        action: &Action,
        context: Bytes,
        r: Option<u32>,
    ) -> Request {
        let options = &self.shared.options;
        let (keyspace, key) = (options.keyspace.clone(), key.to_owned().into());
        let request_id =
            [self.rng.next_u64().to_be_bytes(), self.rng.next_u64().to_be_bytes()].concat();
        let request_id = request_id.into();
        match action {
            Action::Get | Action::Final => {
                Request::Get(GetRequest { keyspace, key, r, ..Default::default() })
            }
            Action::Put { value, .. } => {
                let value = make_value(value, options.value_bytes).into();
                let rest = PutRequest::default();
                Request::Put(PutRequest { keyspace, key, value, context, request_id, ..rest })
            }
            Action::Delete { .. } => {
                let rest = DeleteRequest::default();
                Request::Delete(DeleteRequest { keyspace, key, context, request_id, ..rest })
            }
        }
    }

    /// Sends the request to one node after another until an attempt succeeds or the attempt limit
    /// is reached. If all attempts fail and any of them had an unknown outcome, the operation is
    /// reported as indeterminate. A failure to connect does not count as an attempt, because no
    /// request was sent.
    async fn send_with_retries(
        &mut self,
        request: &mut Request,
    ) -> (Vec<String>, Result<Reply, AttemptError>) {
        let LoadOptions { tries, deadline, .. } = self.shared.options;
        let (count, until) = (self.shared.nodes.len(), Instant::now() + deadline);
        let first = self.rng.below(count);
        let (mut tried_nodes, mut failed) =
            (Vec::new(), AttemptError { reason: String::new(), is_indeterminate: false });
        let mut left = tries;
        for turn in 0..count.max(tries as usize) {
            let node = (first + turn) % count;
            let attempt_timeout = until.saturating_duration_since(Instant::now()) / left;
            let tried = match self.connect(node, attempt_timeout).await {
                Ok(transport) => {
                    let tried = self.send_attempt(node, transport, request, attempt_timeout).await;
                    if !tried.as_ref().is_err_and(AttemptError::is_connection_refused) {
                        tried_nodes.push(self.shared.nodes[node].0.clone());
                        left -= 1;
                    }
                    tried
                }
                Err(why) => Err(AttemptError { reason: why, is_indeterminate: false }),
            };
            match tried {
                Ok(reply) => return (tried_nodes, Ok(reply)),
                Err(AttemptError { reason: why, is_indeterminate: in_doubt }) => {
                    failed.is_indeterminate |= in_doubt;
                    failed.reason += &format!("{}: {why}; ", self.shared.nodes[node].0);
                }
            }
            if left == 0 {
                break;
            }
        }
        (tried_nodes, Err(failed))
    }

    async fn connect(
        &mut self,
        node: usize,
        attempt_timeout: Duration,
    ) -> Result<Transport, String> {
        if let Some(transport) = self.connections.remove(&node) {
            return Ok(transport);
        }
        let (address, options) = (&self.shared.nodes[node].1, &self.shared.options);
        let by_http = self.number < options.http_sessions;
        let transport = Transport::open(address, by_http, &options.dial, attempt_timeout).await?;
        let in_batches = options.in_batches && self.number % 2 == 1;
        Ok(if in_batches { transport.into_batched() } else { transport })
    }

    async fn send_attempt(
        &mut self,
        node: usize,
        mut transport: Transport,
        request: &mut Request,
        attempt_timeout: Duration,
    ) -> Result<Reply, AttemptError> {
        let until = Instant::now() + attempt_timeout;
        let left = until.saturating_duration_since(Instant::now());
        request.set_timeout(left - left / RESPONSE_MARGIN_DIVISOR);
        match tokio::time::timeout_at(until, transport.send(request)).await {
            Ok(Ok(reply)) => {
                self.connections.insert(node, transport);
                Ok(reply)
            }
            Ok(Err(status)) => {
                let reported = detail(&status);
                if reported.is_some() {
                    self.connections.insert(node, transport); // without an error detail the transport failed, so reconnect
                }
                Err(AttemptError {
                    reason: status.message().to_owned(),
                    is_indeterminate: request.is_write() && !is_not_applied(reported.as_ref()),
                })
            }
            Err(_) => {
                let why = format!("no response within {} ms", attempt_timeout.as_millis());
                Err(AttemptError { reason: why, is_indeterminate: request.is_write() })
            }
        }
    }
}

impl AttemptError {
    /// Returns whether the attempt failed with a "connection refused" error while reconnecting to
    /// the node.
    fn is_connection_refused(&self) -> bool {
        self.reason == "Connection refused"
    }
}

/// Returns whether the node reported the write as not applied. After any other error, the write may
/// have been applied.
fn is_not_applied(reported: Option<&v1::ErrorDetail>) -> bool {
    reported.is_some_and(|detail| detail.outcome() == v1::Outcome::NotApplied)
}

/// Converts a reply into a history entry and the session's new context for the key.
fn apply_reply(
    options: &LoadOptions,
    action: &Action,
    sent: KeyContext,
    reply: Reply,
) -> (OpResponse, KeyContext) {
    match reply {
        Reply::Get(reply) => {
            let versions = reply.siblings.iter().map(|sibling| {
                let value = parse_value_name(&sibling.value, options.value_bytes);
                Version { value, dot: dot_from_proto(sibling.dot) }
            });
            let versions: Vec<Version> = versions.collect();
            let context = format_context_id(&reply.context);
            let key_context = KeyContext { context: reply.context, covers: versions.clone() };
            (OpResponse { versions, dot: None, context }, key_context)
        }
        Reply::Write(reply) => {
            let dot = dot_from_proto(reply.dot);
            let covers = match action {
                // The context covers this put, and transitively the versions that the put covered.
                Action::Put { value, .. } => vec![Version { value: value.clone(), dot }],
                _ => sent.covers,
            };
            let context = format_context_id(&reply.context);
            let answer = OpResponse { versions: Vec::new(), dot: Some(dot), context };
            (answer, KeyContext { context: reply.context, covers })
        }
    }
}

fn dot_from_proto(dot: Option<v1::Dot>) -> Dot {
    let dot = dot.unwrap_or_default();
    Dot { actor: dot.actor, counter: dot.counter }
}

fn format_key_name(key: usize) -> String {
    format!("k{key}")
}

/// Returns a short identifier for a causal context, consisting of its last eight bytes in
/// hexadecimal.
fn format_context_id(context: &Bytes) -> String {
    let seal = &context[context.len().saturating_sub(8)..];
    proto::format::hex(seal)
}

/// Generates a value deterministically from its name. Half of the values are incompressible, so
/// that the load exercises the storage paths for both large and small values.
fn make_value(name: &str, bytes: usize) -> Vec<u8> {
    let mut value = name.as_bytes().to_vec();
    let mut rng =
        Rng::new(value.iter().fold(0, |sum, byte| (sum * 31 + u64::from(*byte)) % (1 << 40)));
    let is_large = rng.percent_chance(50);
    if value.len() < bytes {
        value.push(b'.');
        while is_large && value.len() < bytes {
            value.extend_from_slice(&rng.next_u64().to_le_bytes());
        }
        value.resize(bytes, b'.');
    }
    value
}

/// Returns the name encoded in a value. If the value is corrupt, returns a description of its bytes
/// instead.
fn parse_value_name(value: &[u8], bytes: usize) -> String {
    let name = value.split(|byte| *byte == b'.').next().unwrap_or_default();
    match std::str::from_utf8(name) {
        Ok(name) if make_value(name, bytes) == value => name.to_owned(),
        _ => format!("corrupt {}", value.escape_ascii()),
    }
}

// === statistics ===

/// Summary statistics for a history.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Summary {
    /// Statistics for gets, puts, deletes and final reads.
    pub kinds: BTreeMap<&'static str, OpStats>,
}

/// Statistics for one kind of operation.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct OpStats {
    /// The number of successful operations.
    pub ok: usize,
    /// The number of operations that failed without storing anything.
    pub failed: usize,
    /// The number of operations with an unknown outcome.
    pub indeterminate: usize,
    /// The error messages of the first few unsuccessful operations.
    error_samples: Vec<String>,
    /// The latencies of all operations, in microseconds and in ascending order. Each latency ends
    /// when the client received a response or stopped waiting.
    latencies_us: Vec<u64>,
}

/// The maximum number of error messages to keep per kind of operation.
const ERROR_SAMPLES_MAX: usize = 3;

impl Summary {
    /// Computes the statistics for a history.
    pub fn from_history(history: &History) -> Self {
        let mut summary = Self::default();
        for op in &history.ops {
            summary.kinds.entry(op_kind_name(op)).or_default().add(op);
        }
        for counts in summary.kinds.values_mut() {
            counts.latencies_us.sort_unstable();
        }
        summary
    }

    /// Returns the statistics for `get`, `put`, `delete` or `final` operations.
    pub fn stats_for(&self, kind: &str) -> OpStats {
        self.kinds.get(kind).cloned().unwrap_or_default()
    }
}

impl OpStats {
    fn add(&mut self, op: &Op) {
        let count = match op.outcome {
            Outcome::Ok(_) => &mut self.ok,
            Outcome::DefiniteFail(_) => &mut self.failed,
            Outcome::Indeterminate(_) => &mut self.indeterminate,
        };
        *count += 1;
        if let Outcome::DefiniteFail(reason) | Outcome::Indeterminate(reason) = &op.outcome
            && self.error_samples.len() < ERROR_SAMPLES_MAX
        {
            self.error_samples.push(reason.clone());
        }
        let took_ns = op.ended_ns.map(|ended_ns| ended_ns - op.invoked_ns);
        self.latencies_us.extend(took_ns.map(|ns| ns / 1000));
    }

    /// Returns the fraction of operations that succeeded, or 1 if there were none.
    pub fn availability(&self) -> f64 {
        let all = self.ok + self.failed + self.indeterminate;
        if all == 0 { 1.0 } else { self.ok as f64 / all as f64 }
    }

    /// Returns a latency quantile, such as 0.5 for the median or 1.0 for the maximum.
    pub fn quantile_us(&self, quantile: f64) -> u64 {
        let last = self.latencies_us.len().saturating_sub(1);
        self.latencies_us.get((last as f64 * quantile) as usize).copied().unwrap_or(0)
    }
}

fn op_kind_name(op: &Op) -> &'static str {
    match op.action {
        Action::Get => "get",
        Action::Final => "final",
        Action::Put { .. } => "put",
        Action::Delete { .. } => "delete",
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "kind        ok  failed  unknown   success   p50 ms   p99 ms   max ms")?;
        for (kind, counts) in &self.kinds {
            let OpStats { ok, failed, indeterminate, .. } = counts;
            let success_percent = counts.availability() * 100.0;
            write!(f, "{kind:<6} {ok:>7} {failed:>7} {indeterminate:>8} {success_percent:>8.2}%")?;
            for quantile in [0.5, 0.99, 1.0] {
                write!(f, " {:>8.1}", counts.quantile_us(quantile) as f64 / 1e3)?;
            }
            writeln!(f)?;
            for reason in &counts.error_samples {
                writeln!(f, "       {reason}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_name_is_recovered_unless_the_value_is_corrupt() {
        for bytes in [0, 4, 100] {
            assert_eq!(parse_value_name(&make_value("w7-1", bytes), bytes), "w7-1");
        }
        assert_eq!(parse_value_name(b"w7-1..", 7), "corrupt w7-1..");
        assert_eq!(parse_value_name(b"w7-1.x.", 7), "corrupt w7-1.x.");
        assert_eq!(parse_value_name(b"", 7), "corrupt ");
    }

    #[test]
    fn only_not_applied_is_a_definite_failure() {
        let reported = |outcome: v1::Outcome| {
            is_not_applied(Some(&v1::ErrorDetail { outcome: outcome.into(), ..Default::default() }))
        };
        assert!(reported(v1::Outcome::NotApplied));
        assert!(!reported(v1::Outcome::Unknown) && !reported(v1::Outcome::Unspecified));
        assert!(!is_not_applied(None), "after a transport error, the write may have been applied");
    }

    #[test]
    fn context_returned_by_put_covers_that_put() {
        let version =
            |value: &str| Version { value: value.into(), dot: Dot { actor: 1, counter: 2 } };
        let sent = KeyContext { context: "c0".into(), covers: vec![version("w7-0")] };
        let put = Action::Put {
            value: "w7-1".into(),
            covers: sent.covers.clone(),
            context: String::new(),
        };
        let reply = || {
            let dot = Some(v1::Dot { actor: 1, counter: 2 });
            Reply::Write(v1::WriteReply { context: "c1".into(), dot, ..Default::default() })
        };
        let (answer, key_context) =
            apply_reply(&LoadOptions::default(), &put, sent.clone(), reply());
        assert_eq!(
            (answer.dot, &key_context.context[..]),
            (Some(Dot { actor: 1, counter: 2 }), &b"c1"[..])
        );
        assert_eq!(key_context.covers, [version("w7-1")]);
        let delete = Action::Delete { covers: sent.covers.clone(), context: String::new() };
        let (_, key_context) = apply_reply(&LoadOptions::default(), &delete, sent, reply());
        assert_eq!(key_context.covers, [version("w7-0")]);
    }
}
