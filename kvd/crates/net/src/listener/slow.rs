//! Client requests that take long: the log says which, and where the time went. So it does of what a node does for
//! those of others.

use super::trace::Trace;
use crate::errors::{Failure, key_text};
use kvd_runtime::clock;
use proto::error::code_name;
use proto::v1::replica_answer::Verdict;
use proto::v1::{ErrorCode, ReplicaAnswer};
use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Lines a second, at most. The next says how many were left out.
const LINES_PER_SECOND: u32 = 10;

tokio::task_local! {
    /// How long the request that is worked on waited for its turn.
    static TURN: Cell<Duration>;
}

/// The request that is worked on has waited so long for its turn.
pub(super) fn waited(time: Duration) {
    let _ = TURN.try_with(|turn| turn.set(turn.get() + time)); // of others it is not asked
}

/// What a request asks for, as the log names it.
#[derive(Clone, Debug)]
pub struct Asked {
    /// `get`, `put`, …
    pub verb: &'static str,
    /// Where.
    pub keyspace: String,
    /// Of what; empty: of more than one key.
    pub key: bytes::Bytes,
}

/// Who took part in a request, and who coordinated it.
pub type Parts<'a> = (&'a [ReplicaAnswer], &'a str);

/// What a node does for a request that another was asked.
#[derive(Clone, Debug)]
pub struct Part {
    /// What it is.
    pub task: Task,
    /// The id of the keyspace.
    pub keyspace: u64,
    /// The first of its keys, or none.
    pub key: bytes::Bytes,
    /// How many it has.
    pub keys: usize,
    /// When the call came.
    pub since: Instant,
}

/// Kinds of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Task {
    /// To read copies.
    Read,
    /// To store some.
    Write,
    /// To keep one for a replica that is down.
    Hint,
    /// To promise or take something in a linearizable keyspace.
    Decide,
    /// To see to it that a key there is decided.
    Settle,
    /// To read a range.
    Scan,
    /// To coordinate a write.
    Coordinate,
}

impl Task {
    /// What the log calls it, and where its time goes.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Read => ("read", "own disk"),
            Self::Write => ("write", "own disk"),
            Self::Hint => ("hint", "own disk"),
            Self::Decide => ("decision", "own disk"),
            Self::Settle => ("settling", "own disk and other replicas"),
            Self::Scan => ("scan", "own disk"),
            Self::Coordinate => ("forwarded write", "own disk and other replicas"),
        }
    }
}

/// Tells of slow requests.
#[derive(Debug, Default)]
pub struct SlowRequests {
    /// Those that take longer; 0: none.
    after_ms: AtomicU32,
    lines: Mutex<Lines>,
}

/// What was told in the last second.
#[derive(Debug, Default)]
struct Lines {
    since: Option<Instant>,
    told: u32,
    left_out: u64,
}

impl SlowRequests {
    /// Tells of those that take longer than this from now on; 0: of none.
    pub fn tell_after(&self, after_ms: u32) {
        self.after_ms.store(after_ms, Ordering::Relaxed);
    }

    /// Whether a request that began then is told of if it ends now: then it is to say who took part.
    pub fn is_slow(&self, began: Instant) -> bool {
        self.is_long(began.elapsed())
    }

    fn is_long(&self, took: Duration) -> bool {
        let after_ms = self.after_ms.load(Ordering::Relaxed);
        after_ms > 0 && took.as_millis() > after_ms.into()
    }

    /// Tells of a part in another node's request if that took long. Its turn came when it `began`; `outcome`: why it
    /// failed, if it did; none: it had no end in time. `names` are those of the other node and of the keyspace.
    pub fn part_ended(
        &self,
        part: &Part,
        began: Instant,
        outcome: Option<Result<(), ErrorCode>>,
        names: impl Fn() -> (String, String),
    ) {
        let now = clock::now();
        let took = now.duration_since(part.since);
        let (task, place) = part.task.words();
        let failed = outcome.and_then(Result::err).map(code_name);
        let why = if outcome.is_none() { Some("timeout") } else { failed };
        Trace::has_ended(task, || names().1, took, why);
        if self.is_long(took)
            && let Some(left_out) = self.one_more(now)
        {
            let (caller, keyspace) = names();
            let went = match outcome {
                Some(_) => format!("{place} {}", ms(now.duration_since(began))),
                None => format!("{place} had not answered"),
            };
            let turn = ms(began.duration_since(part.since));
            let key = (!part.key.is_empty()).then(|| key_text(&part.key));
            let keys = (part.keys > 1).then_some(part.keys);
            let took_ms = took.as_millis() as u64;
            tracing::warn!(
                took_ms,
                keyspace,
                key,
                keys,
                failed,
                left_out,
                "slow {task} for {caller}: {turn} until its turn; {went}"
            );
        }
    }

    /// Sees a request to its end, and tells of it if that took long. `parts` are those of a reply, `own_name` is
    /// that of this node.
    pub async fn watch<T>(
        &self,
        asked: Asked,
        own_name: impl Fn() -> String,
        work: impl Future<Output = Result<T, Failure>>,
        parts: impl Fn(&T) -> Parts<'_>,
    ) -> Result<T, Failure> {
        let began = clock::now();
        let work = async {
            let outcome = work.await;
            (outcome, TURN.with(Cell::get))
        };
        let (outcome, turn) = TURN.scope(Cell::default(), work).await;
        let took = began.elapsed();
        let failed = outcome.as_ref().err().map(|failure| code_name(failure.code()));
        Trace::has_ended(asked.verb, || asked.keyspace.clone(), took, failed);
        if self.is_long(took)
            && let Some(left_out) = self.one_more(clock::now())
        {
            let (replicas, coordinator) = match &outcome {
                Ok(reply) => parts(reply),
                Err(failure) => (&failure.replicas[..], ""),
            };
            let Asked { verb, keyspace, key } = asked;
            let key = (!key.is_empty()).then(|| key_text(&key));
            let went = where_it_went(turn, replicas, coordinator, &own_name());
            let took_ms = took.as_millis() as u64;
            tracing::warn!(took_ms, keyspace, key, failed, left_out, "slow {verb}: {went}");
        }
        outcome
    }

    /// Whether one more line may be logged now; with how many were not since the last, if any.
    fn one_more(&self, now: Instant) -> Option<Option<u64>> {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        if lines.since.is_none_or(|since| now.duration_since(since) >= Duration::from_secs(1)) {
            (lines.since, lines.told) = (Some(now), 0);
        }
        if lines.told == LINES_PER_SECOND {
            lines.left_out += 1;
            return None;
        }
        lines.told += 1;
        Some(Some(std::mem::take(&mut lines.left_out)).filter(|left_out| *left_out > 0))
    }
}

fn ms(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1e3)
}

/// Until the request had its turn, and until each replica had done its part. It may be another node that
/// coordinated it; nobody is named where it was this one, or it failed.
fn where_it_went(
    turn: Duration,
    replicas: &[ReplicaAnswer],
    coordinator: &str,
    own_name: &str,
) -> String {
    let mut parts = vec![format!("{} until its turn", ms(turn))];
    if !coordinator.is_empty() && coordinator != own_name {
        parts.push(format!("coordinated by {coordinator}"));
    }
    for replica in replicas {
        let took = ms(Duration::from_micros(replica.latency_us));
        let node = &replica.node;
        parts.push(match replica.verdict() {
            Verdict::NotAsked => continue,
            Verdict::Pending => format!("{node} had not answered"),
            Verdict::Failed => format!("{node} failed after {took}: {}", replica.error),
            _ if node == own_name => format!("own disk {took}"),
            _ => format!("{node} {took}"),
        });
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_said_where_the_time_went() {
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
        let turn = Duration::from_millis(12);
        assert_eq!(
            where_it_went(turn, &replicas, "n1", "n1"),
            "12.0 ms until its turn; own disk 3.4 ms; n2 900.0 ms; n3 had not answered; \
             n4 failed after 50.0 ms: gone"
        );
        assert_eq!(
            where_it_went(turn, &replicas[..2], "n2", "n9"),
            "12.0 ms until its turn; coordinated by n2; n1 3.4 ms; n2 900.0 ms"
        );
    }

    #[test]
    fn a_flood_of_slow_requests_is_no_flood_of_lines() {
        let (slow, now) = (SlowRequests::default(), clock::now());
        let told = |after_ms| slow.one_more(now + Duration::from_millis(after_ms));
        assert!((0..LINES_PER_SECOND).all(|_| told(0) == Some(None)));
        assert!((0..7).all(|_| told(999).is_none()));
        assert_eq!([told(1000), told(1001)], [Some(Some(7)), Some(None)]);
    }
}
