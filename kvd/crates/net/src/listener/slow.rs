//! The slow request log, which breaks down the latency of each slow request. It covers both client
//! requests and calls from peers. A key may be a credential, so only its hash is logged.

use super::trace::Trace;
use crate::errors::Failure;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use proto::error::code_name;
use proto::token::KeyHash;
use proto::v1::replica_answer::Verdict;
use proto::v1::{ErrorCode, ReplicaAnswer};
use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of slow request log lines per second. Further lines are suppressed, and the next
/// line that is logged reports how many were skipped.
const LINES_PER_SECOND: u32 = 10;

tokio::task_local! {
    /// The time that the current request has spent queued.
    static QUEUE_WAIT: Cell<Duration>;
}

/// Adds `time` to the queue wait of the current request.
pub(super) fn record_queue_wait(time: Duration) {
    let _ = QUEUE_WAIT.try_with(|queue_wait| queue_wait.set(queue_wait.get() + time)); // ignored outside a tracked request
}

/// The details of a client request that are written to the slow request log.
#[derive(Clone, Debug)]
pub struct RequestSummary {
    /// The operation name, such as `get` or `put`.
    pub verb: &'static str,
    /// The name of the keyspace.
    pub keyspace: String,
    /// The key, or empty if the request covers several keys.
    pub key: bytes::Bytes,
}

/// The replicas that took part in a request, and the name of its coordinator.
pub type Participants<'a> = (&'a [ReplicaAnswer], &'a str);

/// The details of an inbound peer RPC that are written to the slow request log.
#[derive(Clone, Debug)]
pub struct PeerCallSummary {
    /// The type of the peer RPC.
    pub kind: PeerCallKind,
    /// The ID of the keyspace.
    pub keyspace: u64,
    /// The first key in the RPC, or empty if the RPC contains no keys.
    pub key: bytes::Bytes,
    /// The number of keys in the call.
    pub keys: usize,
    /// The time at which the call arrived.
    pub since: Instant,
}

/// The type of an inbound peer RPC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerCallKind {
    /// A read of keys from the local replica.
    Read,
    /// A write of keys to the local replica.
    Write,
    /// A request to store a hint for a replica that is down.
    Hint,
    /// A Paxos prepare or accept in a linearizable keyspace.
    Decide,
    /// A request to run Paxos and return a key's committed state.
    Settle,
    /// A scan of a key range.
    Scan,
    /// A write forwarded to this node for coordination.
    Coordinate,
}

impl PeerCallKind {
    /// Returns two labels for the slow request log: the RPC's name, and the resource that this type
    /// of RPC waits for.
    fn labels(self) -> (&'static str, &'static str) {
        match self {
            Self::Read => ("read", "local disk"),
            Self::Write => ("write", "local disk"),
            Self::Hint => ("hint", "local disk"),
            Self::Decide => ("decision", "local disk"),
            Self::Settle => ("settling", "local disk and other replicas"),
            Self::Scan => ("scan", "local disk"),
            Self::Coordinate => ("forwarded write", "local disk and other replicas"),
        }
    }
}

/// The slow request log.
#[derive(Debug, Default)]
pub struct SlowRequestLog {
    /// The duration above which a request is logged, in milliseconds. Zero disables the log.
    threshold_ms: AtomicU32,
    lines: Mutex<LogWindow>,
}

/// Rate-limiting state for the current one-second window.
#[derive(Debug, Default)]
struct LogWindow {
    since: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl SlowRequestLog {
    /// Sets the duration above which requests are logged. Zero disables the log.
    pub fn set_threshold(&self, threshold_ms: u32) {
        self.threshold_ms.store(threshold_ms, Ordering::Relaxed);
    }

    /// Returns whether a request that started at `began` has exceeded the slow request threshold.
    /// If it has, the caller must include per-replica results in the reply so that they can be
    /// logged.
    pub fn is_slow(&self, began: Instant) -> bool {
        self.exceeds_threshold(began.elapsed())
    }

    /// Returns whether a request that took this long is slow.
    pub fn exceeds_threshold(&self, took: Duration) -> bool {
        let threshold_ms = self.threshold_ms.load(Ordering::Relaxed);
        threshold_ms > 0 && took.as_millis() > threshold_ms.into()
    }

    /// Records the completion of a peer's call, and logs the call if it was slow. `began` is the
    /// time at which the call was dequeued. `outcome` is `None` if the call timed out. `names`
    /// returns the names of the calling node and the keyspace.
    pub fn record_peer_call(
        &self,
        call: &PeerCallSummary,
        began: Instant,
        outcome: Option<Result<(), ErrorCode>>,
        names: impl Fn() -> (String, String),
    ) {
        let now = clock::now();
        let took = now.duration_since(call.since);
        let (task, place) = call.kind.labels();
        let failed = outcome.and_then(Result::err).map(code_name);
        let why = if outcome.is_none() { Some("timeout") } else { failed };
        Trace::end_span(task, || names().1, took, why);
        if self.exceeds_threshold(took)
            && let Some(left_out) = self.try_reserve_log_line(now)
        {
            let (caller, keyspace) = names();
            let went = match outcome {
                Some(_) => format!("{place} {}", format_ms(now.duration_since(began))),
                None => format!("no response from {place}"),
            };
            let queue_wait = format_ms(began.duration_since(call.since));
            let key_hash = format_key_hash(&call.key);
            let keys = (call.keys > 1).then_some(call.keys);
            let took_ms = took.as_millis() as u64;
            tracing::warn!(
                took_ms,
                keyspace,
                key_hash,
                keys,
                failed,
                left_out,
                "slow {task} for {caller}: {queue_wait} queued; {went}"
            );
        }
    }

    /// Runs a client request and logs it if it was slow. `parts` extracts the participating
    /// replicas and the coordinator from the reply, and `own_name` returns this node's name.
    pub async fn track<T>(
        &self,
        summary: &RequestSummary,
        own_name: impl Fn() -> String,
        work: impl Future<Output = Result<T, Failure>>,
        parts: impl Fn(&T) -> Participants<'_>,
    ) -> Result<T, Failure> {
        let began = clock::now();
        let work = async {
            let outcome = work.await;
            (outcome, QUEUE_WAIT.with(Cell::get))
        };
        let (outcome, queue_wait) = QUEUE_WAIT.scope(Cell::default(), work).await;
        let took = began.elapsed();
        let failed = outcome.as_ref().err().map(|failure| code_name(failure.code()));
        Trace::end_span(summary.verb, || summary.keyspace.clone(), took, failed);
        if self.exceeds_threshold(took)
            && let Some(left_out) = self.try_reserve_log_line(clock::now())
        {
            let (replicas, coordinator) = match &outcome {
                Ok(reply) => parts(reply),
                Err(failure) => (&failure.replicas[..], ""),
            };
            let RequestSummary { verb, keyspace, key } = summary;
            let key_hash = format_key_hash(key);
            let went = format_time_breakdown(queue_wait, replicas, coordinator, &own_name());
            let took_ms = took.as_millis() as u64;
            tracing::warn!(took_ms, keyspace, key_hash, failed, left_out, "slow {verb}: {went}");
        }
        outcome
    }

    /// Applies the log's rate limit. Returns `None` if the line must be suppressed. Otherwise, the
    /// inner value is the number of lines suppressed since the last logged line, or `None` if there
    /// were none.
    fn try_reserve_log_line(&self, now: Instant) -> Option<Option<u64>> {
        let mut lines = self.lines.lock();
        if lines.since.is_none_or(|since| now.duration_since(since) >= Duration::from_secs(1)) {
            (lines.since, lines.logged) = (Some(now), 0);
        }
        if lines.logged == LINES_PER_SECOND {
            lines.suppressed += 1;
            return None;
        }
        lines.logged += 1;
        Some(Some(std::mem::take(&mut lines.suppressed)).filter(|left_out| *left_out > 0))
    }
}

fn format_key_hash(key: &[u8]) -> Option<String> {
    (!key.is_empty()).then(|| KeyHash::of(key).to_string())
}

fn format_ms(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1e3)
}

/// Formats the queue wait and each replica's latency. The coordinator's name is included only if
/// the request succeeded and was coordinated by another node.
fn format_time_breakdown(
    queue_wait: Duration,
    replicas: &[ReplicaAnswer],
    coordinator: &str,
    own_name: &str,
) -> String {
    let mut parts = vec![format!("{} queued", format_ms(queue_wait))];
    if !coordinator.is_empty() && coordinator != own_name {
        parts.push(format!("coordinated by {coordinator}"));
    }
    for replica in replicas {
        let took = format_ms(Duration::from_micros(replica.latency_us));
        let node = &replica.node;
        parts.push(match replica.verdict() {
            Verdict::NotAsked => continue,
            Verdict::Pending => format!("no response from {node}"),
            Verdict::Failed => format!("{node} failed after {took}: {}", replica.error),
            _ if node == own_name => format!("local disk {took}"),
            _ => format!("{node} {took}"),
        });
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_breakdown_lists_queue_wait_and_replica_latencies() {
        let replica = |node: &str, verdict: Verdict, latency_us| ReplicaAnswer {
            node: node.into(),
            verdict: verdict.into(),
            latency_us,
            error: "gone".into(),
            ..Default::default()
        };
        let replicas = [
            replica("n1", Verdict::Acked, 3_400),
            replica("n2", Verdict::Match, 900_000),
            replica("n3", Verdict::Pending, 0),
            replica("n4", Verdict::Failed, 50_000),
            replica("n5", Verdict::NotAsked, 0),
        ];
        let queue_wait = Duration::from_millis(12);
        assert_eq!(
            format_time_breakdown(queue_wait, &replicas, "n1", "n1"),
            "12.0 ms queued; local disk 3.4 ms; n2 900.0 ms; no response from n3; n4 failed \
             after 50.0 ms: gone"
        );
        assert_eq!(
            format_time_breakdown(queue_wait, &replicas[..2], "n2", "n9"),
            "12.0 ms queued; coordinated by n2; n1 3.4 ms; n2 900.0 ms"
        );
    }

    #[test]
    fn slow_request_log_is_rate_limited() {
        let (slow, now) = (SlowRequestLog::default(), clock::now());
        let try_log =
            |threshold_ms| slow.try_reserve_log_line(now + Duration::from_millis(threshold_ms));
        assert!((0..LINES_PER_SECOND).all(|_| try_log(0) == Some(None)));
        assert!((0..7).all(|_| try_log(999).is_none()));
        assert_eq!([try_log(1000), try_log(1001)], [Some(Some(7)), Some(None)]);
    }
}
