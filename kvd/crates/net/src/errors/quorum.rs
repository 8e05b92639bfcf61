//! Errors for requests that reached too few replicas, or whose outcome is unknown.

use super::{
    Failure, RETRY_ADVICE, format_key, into_read_failure, mark_not_applied, mark_outcome_unknown,
    new_failure,
};
use proto::v1::{ErrorCode, Outcome, ReplicaAnswer};

const WAIT_FOR_REPLICAS: &str = "retry when the replicas are available\nkvctl nodes list";

fn advise_lower_quorum(name: &str) -> String {
    format!("retry when the replicas are available, or use a lower {name}\nkvctl nodes list")
}

/// Converts the failure of a read-before-write into a write failure whose outcome is "not applied".
pub fn read_before_write_failed(failure: Failure) -> Failure {
    let mut unseen = mark_not_applied(into_read_failure(failure));
    unseen.what = format!("failed to read the key before writing it: {}", unseen.what);
    // A write cannot set R.
    unseen.advice = unseen.advice.replace(&advise_lower_quorum("R"), WAIT_FOR_REPLICAS);
    unseen
}

/// Explains why a put that repeats a request ID needed the read that caused `failure`.
pub fn repeated_put_unconfirmed(mut failure: Failure) -> Failure {
    failure.state = "this attempt wrote no data; at least one replica stores an earlier attempt \
                     with the same request ID"
        .into();
    failure
}

/// Returns the error for a delete that cannot determine whether the key exists. The replicas that
/// responded have no value, but they do not form a read quorum.
pub fn delete_quorum_unmet(key: &[u8]) -> Failure {
    let message = format!(
        "cannot delete {}: read quorum not met while looking up its current value",
        format_key(key)
    );
    let mut unknown = new_failure(
        ErrorCode::QuorumUnmet,
        message,
        "too few replicas responded, and no node that responded has the key",
    );
    unknown.advice = WAIT_FOR_REPLICAS.into();
    mark_not_applied(unknown)
}

/// The details of a request that did not reach its quorum.
pub struct UnmetQuorum<'a> {
    /// The operation name, such as `get`, `put` or `delete`.
    pub verb: &'a str,
    /// The key to show in the error message.
    pub key: &'a [u8],
    /// The quorum's name (such as `R` or `W`) and the number of responses it requires.
    pub quorum: (&'a str, u8),
    /// The nodes that responded to the read or acknowledged the write.
    pub acks: Vec<String>,
    /// The result from each replica.
    pub replicas: Vec<ReplicaAnswer>,
    /// The time spent waiting for replicas, in milliseconds.
    pub waited_ms: u128,
    /// The outcome of a write, or `None` for a get.
    pub outcome: Option<Outcome>,
}

/// The [quorum name](UnmetQuorum::quorum) of a request that needs several regions.
pub const EACH_REGION: &str = "a quorum in every region";

/// Returns the error for a request that did not reach its read or write quorum.
pub fn quorum_unmet(unmet: UnmetQuorum<'_>) -> Failure {
    let UnmetQuorum { verb, key, quorum: (name, needed), acks, replicas, waited_ms, outcome } =
        unmet;
    let key = format_key(key);
    let got = acks.len();
    let noun = if outcome.is_some() { "ack" } else { "response" };
    let plural = if got == 1 { "" } else { "s" };
    // Fallbacks without the key count toward the number of responses, but cannot prove that the key
    // is absent.
    let proves_nothing = outcome.is_none() && name != EACH_REGION && got >= usize::from(needed);
    let is_set = matches!(name, "R" | "W");
    let requested = match name {
        EACH_REGION => name.to_owned(),
        _ if is_set => format!("{name}={needed}"),
        _ => format!("{name} ({needed})"),
    };
    let mut message =
        format!("{verb} {key} needed {requested}, got {got} {noun}{plural} in {waited_ms} ms");
    if proves_nothing {
        message += ", but cannot determine whether the key exists because no in-sync primary replica \
             responded";
    }
    let failed_replicas: Vec<String> = replicas
        .iter()
        .filter(|r| !r.error.is_empty())
        .map(|r| format!("{} {}", r.node, r.error))
        .collect();
    let reason = match failed_replicas.len() {
        0 => {
            "deadline exceeded before a quorum was reached; no replica reported an error".to_owned()
        }
        failed => {
            format!(
                "{failed} of {} replicas were unavailable or returned an error: {}",
                replicas.len(),
                failed_replicas.join(", ")
            )
        }
    };
    let mut detail = new_failure(ErrorCode::QuorumUnmet, message, reason);
    detail.state = match outcome {
        Some(Outcome::NotApplied) => "no data was written or sent to any replica".into(),
        Some(_) if acks.is_empty() => "the write may still take effect (outcome: unknown)".into(),
        Some(_) => format!(
            "the write is stored on {} and may still take effect (outcome: unknown); it was not \
             rolled back",
            acks.join(", ")
        ),
        None => String::new(),
    };
    detail.advice = match outcome {
        Some(Outcome::Unknown) => RETRY_ADVICE.into(),
        _ if name == EACH_REGION => {
            "retry when every region is available\nkvctl regions list".into()
        }
        _ if proves_nothing || !is_set || needed <= 1 || matches!(verb, "add" | "touch") => {
            WAIT_FOR_REPLICAS.into()
        }
        _ => advise_lower_quorum(name),
    };
    detail.outcome = outcome.unwrap_or_default().into();
    detail.acks = got as u32;
    detail.needed = needed.into();
    detail.replicas = replicas;
    detail
}

/// Returns the error for a strict get whose read repair failed: the replicas had diverged, and the
/// merged object could not be written back to a write quorum.
pub fn repair_quorum_unmet(
    key: &[u8],
    acked_by: Vec<String>,
    w: u8,
    replicas: Vec<ReplicaAnswer>,
) -> Failure {
    let (key, got) = (format_key(key), acked_by.len());
    let message = format!(
        "get {key} found divergent replicas, and read repair did not reach the write quorum: \
             needed W={w}, got {got}"
    );
    let reason = "a strict get returns a value only after it is stored on a write quorum, which \
         guarantees that later gets also see it";
    let mut detail = new_failure(ErrorCode::QuorumUnmet, message, reason);
    detail.advice = WAIT_FOR_REPLICAS.into();
    (detail.acks, detail.needed, detail.replicas) = (got as u32, w.into(), replicas);
    detail
}

/// Returns the error for a scan that does not allow gaps and did not reach a read quorum on
/// `partition`. `reason` lists the error from each failed replica.
pub fn scan_quorum_unmet(partition: u32, got: usize, needed: u8, reason: &[String]) -> Failure {
    let message = format!("scan of partition {partition} needed R={needed}, got {got}");
    let mut detail = new_failure(ErrorCode::QuorumUnmet, message, reason.join(", "));
    detail.advice =
        "retry when the replicas are available, or accept missing keys with `complete=false` in \
         HTTP or `allow_gaps` in gRPC\nkvctl nodes list"
            .into();
    (detail.acks, detail.needed) = (got as u32, needed.into());
    detail
}

/// Returns the error for a retried write that cannot be deduplicated, because the record of the
/// original attempt may have been evicted from the key's request history.
pub fn request_history_expired(key: &[u8]) -> Failure {
    let reason = "the request is a retry or has an old session timestamp, and another attempt may \
                  have been evicted from the key's request history";
    write_outcome_unknown(key, reason)
}

/// Returns the error for a write that is fenced off because the same client has since sent a
/// request with a higher sequence number.
pub fn write_fenced(key: &[u8]) -> Failure {
    let reason = "the request was superseded by a newer request for this key from the same client \
                  (same request ID prefix, higher sequence number), or it reuses a session \
                  request ID with a different value";
    write_outcome_unknown(key, reason)
}

/// Returns the error for a request whose deadline passed during a Paxos round for its key.
pub fn round_timed_out(key: &[u8]) -> Failure {
    let message = format!("timed out waiting for consensus on {}", format_key(key));
    let mut failure = new_failure(
        ErrorCode::QuorumUnmet,
        message,
        "too few of the key's replicas responded in time",
    );
    failure.advice = WAIT_FOR_REPLICAS.into();
    mark_not_applied(failure)
}

/// Returns the error for a program that ran on a proposer whose response was lost.
pub fn program_reply_lost(key: &[u8]) -> Failure {
    write_outcome_unknown(
        key,
        "the command ran on a node that did not respond, and its reply was too large to be recorded",
    )
}

fn write_outcome_unknown(key: &[u8], reason: &str) -> Failure {
    let message =
        format!("cannot determine whether this write to {} was already applied", format_key(key));
    let mut unknown = new_failure(ErrorCode::QuorumUnmet, message, reason);
    unknown.outcome = Outcome::Unknown.into();
    unknown.state =
        "this attempt was not applied; an earlier one may have been (outcome: unknown)".into();
    unknown.advice = "read the key, and use a new request ID if the write is still needed".into();
    unknown
}

/// Returns the error for a forwarded write that no replica acknowledged. `sent` indicates whether
/// any replica may have received the write.
pub fn forward_failed(verb: &str, key: &[u8], reason: &[String], sent: bool) -> Failure {
    let result = if sent { "was not acknowledged by any" } else { "could not be forwarded to any" };
    let message = format!("{verb} {} {result} replica of the key", format_key(key));
    let detail = new_failure(ErrorCode::QuorumUnmet, message, reason.join(", "));
    if sent { mark_outcome_unknown(detail) } else { mark_not_applied(detail) }
}

/// Returns the error for a linearizable write that was first forwarded to a replica that did not
/// respond, and was then retried locally without effect. The outcome is unknown, because the
/// unresponsive replica may still apply the forwarded attempt if the key changes.
pub fn write_still_pending(key: &[u8]) -> Failure {
    let message = format!("the write to {} has not been applied yet", format_key(key));
    let reason = "the write was forwarded to a replica that did not respond; that replica may still apply \
         the write if the key changes";
    mark_outcome_unknown(new_failure(ErrorCode::QuorumUnmet, message, reason))
}

/// Returns the error for a get that finds fewer than R readable replicas during a layout
/// transition. The condition is transient.
pub fn too_few_readable_replicas(key: &[u8], there: u8, needed: u8) -> Failure {
    let message = format!(
        "get {} needed R={needed}, but only {there} of the key's replicas can serve reads",
        format_key(key)
    );
    let mut few = new_failure(ErrorCode::QuorumUnmet, message, "the key's replica set is changing");
    few.advice = "retry after a short delay".into();
    few
}
