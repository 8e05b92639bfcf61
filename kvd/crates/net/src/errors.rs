//! Constructors for the errors that clients receive. Each error states what failed, the cause, the
//! resulting state and a suggested fix. Each line of the suggestion is either prose or a command
//! that can be run as written.

use bytes::Bytes;
use kvd_core::key::KeyError;
use kvd_core::placement::layout::{
    ConflictPolicy, Keyspace, Layout, LayoutError, Mode, is_valid_name,
};
use kvd_core::quorum::sizes::QuorumError;
use kvd_core::value::Codec;
use kvd_core::version::context::ContextError;
use kvd_core::version::object::WriteRejection;
use proto::shell::{self, quoted};
use proto::ttl;
use proto::v1::{ErrorCode, ErrorDetail, Outcome, ReplicaAnswer, Sibling};

/// The error returned by a failed request. It is boxed because error details are large and rarely
/// needed.
pub type Failure = Box<ErrorDetail>;

fn new_failure(code: ErrorCode, message: impl Into<String>, reason: impl Into<String>) -> Failure {
    let (message, reason) = (message.into(), reason.into());
    Box::new(ErrorDetail { code: code.into(), what: message, why: reason, ..Default::default() })
}

fn mark_not_applied(mut failure: Failure) -> Failure {
    failure.outcome = Outcome::NotApplied.into();
    if failure.state.is_empty() {
        failure.state = "no data was written".into();
    }
    failure
}

/// Formats a key for use in messages. The middle of a long key is replaced with an ellipsis.
pub fn format_key(key: &[u8]) -> String {
    const SHOWN_MAX: usize = 128;
    match key.len() {
        0..=SHOWN_MAX => key.escape_ascii().to_string(),
        length => {
            let (head, tail) = (&key[..SHOWN_MAX / 2], &key[length - SHOWN_MAX / 4..]);
            format!("{}…{} ({length} bytes)", head.escape_ascii(), tail.escape_ascii())
        }
    }
}

/// Returns the error for a node that does not belong to a cluster yet.
pub fn node_not_initialized() -> Failure {
    let mut blank = new_failure(
        ErrorCode::Blank,
        "this node does not belong to a cluster yet",
        "a new node must be explicitly initialized or added to a cluster; this prevents a node \
         that lost its disk from forming a new cluster by accident",
    );
    blank.advice = shell::advise_blank_node();
    mark_not_applied(blank)
}

/// Returns the error for a blank node at the address of the member `name`. `replace` is the command
/// that replaces the member with this node.
pub fn node_lost_its_data(name: &str, cluster: &str, replace: String) -> Failure {
    let mut blank = new_failure(
        ErrorCode::Blank,
        format!("this node has lost the data directory of {name}"),
        format!(
            "cluster {cluster} expects {name} at this address, but the node started with an empty \
             data directory; restart it with the original volume, or replace {name}"
        ),
    );
    blank.advice = replace;
    mark_not_applied(blank)
}

/// Returns the readiness error for a restarted node that is connected to too few peers.
pub fn node_not_rejoined(reason: &str) -> Failure {
    let message = "this node has not rejoined its cluster since it started";
    let mut waiting = new_failure(ErrorCode::NodeUnreachable, message, reason);
    waiting.advice = "start the other nodes, and check that they can reach this node's advertised \
                      address\nkvctl nodes list"
        .into();
    waiting
}

/// Returns the readiness error for a restarted node that is recovering lost data.
pub fn node_recovering() -> Failure {
    let mut recovering = new_failure(
        ErrorCode::QuorumUnmet,
        "this node has not rejoined its cluster since it started",
        "it lost data and does not count toward read quorums until it is in sync",
    );
    recovering.advice = "kvctl repair status".into();
    recovering
}

/// Returns the error for a node that is shutting down.
pub fn node_shutting_down() -> Failure {
    let mut draining = new_failure(ErrorCode::Draining, "this node is shutting down", "");
    draining.advice = "retry on another node".into();
    mark_not_applied(draining)
}

/// Returns the error for an admin request that was interrupted by the node shutting down.
pub fn interrupted_by_shutdown() -> Failure {
    let mut stopped = new_failure(
        ErrorCode::Draining,
        "this node shut down",
        "the request was still in progress",
    );
    stopped.outcome = Outcome::Unknown.into();
    stopped.state = "the operation may or may not have completed (outcome: unknown)".into();
    stopped.advice =
        "check on another node whether the operation completed, and retry if it did not\nkvctl \
         ops list"
            .into();
    stopped
}

/// Returns the error for a client request to a node that an operator has drained.
pub fn node_drained(name: &str) -> Failure {
    let mut draining = new_failure(
        ErrorCode::Draining,
        format!("{name} is drained"),
        "an operator has disabled client requests on this node",
    );
    draining.advice = format!("kvctl nodes undrain {}", quoted(name));
    mark_not_applied(draining)
}

/// Returns the error for a request that was rejected because the node is overloaded.
pub fn node_overloaded(reason: &str) -> Failure {
    let mut overloaded = new_failure(ErrorCode::Overloaded, "this node is overloaded", reason);
    overloaded.advice = "retry after a short delay, or use another node".into();
    mark_not_applied(overloaded)
}

/// Returns the error for a forwarded write whose deadline passed before this node could apply it.
pub fn forwarded_write_expired() -> Failure {
    node_overloaded("the forwarded write was delayed for too long to be applied safely")
}

/// Returns the error for a write whose precedence was not chosen before its `Kvd-Not-After` time.
pub fn write_window_expired() -> Failure {
    let reason =
        "the write was delayed past its Kvd-Not-After time and could replace a later write";
    let mut expired = new_failure(ErrorCode::Overloaded, proto::window::EXPIRED, reason);
    expired.advice = "retry the write".into();
    mark_not_applied(expired)
}

/// Returns the error for a write that was rejected because the coordinator's disk usage exceeds the
/// watermark.
pub fn disk_full(name: &str) -> Failure {
    let reason = "the node's disk is full or nearly full; gets, deletes and repair still work";
    let mut full = new_failure(ErrorCode::DiskFull, format!("{name} is rejecting puts"), reason);
    full.advice =
        "use another node and free disk space on this one; it resumes accepting puts automatically"
            .into();
    mark_not_applied(full)
}

/// Returns the error for an unexpected condition that indicates a bug.
pub fn internal_error(message: impl Into<String>) -> Failure {
    new_failure(ErrorCode::Internal, message, "this is a bug in kvd")
}

/// Converts `failure` into a read error by clearing its write outcome and resulting-state fields,
/// which apply only to writes.
pub fn into_read_failure(mut failure: Failure) -> Failure {
    failure.outcome = Outcome::Unspecified.into();
    failure.state.clear();
    failure
}

/// Marks a write's outcome as unknown, because an earlier attempt may have been applied on another
/// node.
pub fn mark_outcome_unknown(mut failure: Failure) -> Failure {
    failure.outcome = Outcome::Unknown.into();
    failure.state =
        "an earlier attempt was sent and may still take effect (outcome: unknown)".into();
    failure.advice = RETRY_ADVICE.into();
    failure
}

/// Attaches the causal context and request ID to `failure` so that the client can retry the write
/// idempotently. Does nothing unless the write's outcome is unknown.
pub fn with_retry_info(mut failure: Failure, context: Bytes, request_id: Bytes) -> Failure {
    if failure.outcome() == Outcome::Unknown {
        (failure.context, failure.request_id) = (context, request_id);
    }
    failure
}

/// Converts the failure of a read-before-write into a write failure whose outcome is "not applied".
pub fn read_before_write_failed(failure: Failure) -> Failure {
    let mut unseen = mark_not_applied(into_read_failure(failure));
    unseen.what = format!("failed to read the key before writing it: {}", unseen.what);
    unseen
}

/// Returns the error for a touch (TTL update) of a key that does not have exactly one value.
pub fn touch_requires_one_value(key: &[u8], values: usize) -> Failure {
    let key = format_key(key);
    let mut failure = match values {
        0 => new_failure(
            ErrorCode::KeyUnknown,
            format!("key {key} does not exist"),
            "it may have expired",
        ),
        _ => new_failure(
            ErrorCode::TooManySiblings,
            format!("key {key} has {values} values"),
            "touch requires exactly one value",
        ),
    };
    if values > 1 {
        failure.advice =
            "resolve the siblings with a put that uses the context from a get; if the key is a \
             counter, increment it by 0"
                .into();
    }
    mark_not_applied(failure)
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
        "the replicas that responded do not have the key",
    );
    unknown.advice = "retry when the replicas are available\nkvctl nodes list".into();
    mark_not_applied(unknown)
}

const RETRY_ADVICE: &str = "retry the request with the same context and request ID";

/// Returns the error for an invalid key.
pub fn invalid_key(error: &KeyError) -> Failure {
    let mut rejection = new_failure(ErrorCode::KeyInvalid, "invalid key", error.to_string());
    if let KeyError::NoGroup(separator) = error {
        let separator = char::from(*separator);
        rejection.advice = format!("prefix the key with its key group, as in GROUP{separator}KEY");
    }
    mark_not_applied(rejection)
}

/// Returns the error for a value that exceeds the keyspace's size limit.
pub fn value_too_large(bytes: usize, max: u32, keyspace: &str) -> Failure {
    let reason =
        format!("keyspace {keyspace} allows at most {max} bytes, but the value has {bytes}");
    let mut large = new_failure(ErrorCode::ValueTooLarge, "the value is too large", reason);
    large.advice =
        "split the value, or store it elsewhere and keep a reference to it in kvd".into();
    mark_not_applied(large)
}

/// Returns the error for an invalid read quorum (R) or write quorum (W).
pub fn invalid_quorum(error: &QuorumError) -> Failure {
    mark_not_applied(new_failure(ErrorCode::QuorumInvalid, "invalid quorum", error.to_string()))
}

/// Returns the error for an invalid argument that has no more specific error code.
pub fn invalid_argument(message: &str, reason: impl Into<String>) -> Failure {
    mark_not_applied(new_failure(ErrorCode::ArgumentInvalid, message, reason))
}

/// Returns the error for a keyspace that does not exist in the layout.
pub fn keyspace_not_found(name: &str, layout: &Layout) -> Failure {
    let known: Vec<&str> = layout.keyspaces().values().map(|it| it.name.as_str()).collect();
    let reason = format!("existing keyspaces: {}", known.join(", "));
    let mut unknown = new_failure(
        ErrorCode::KeyspaceUnknown,
        format!("keyspace {name:?} does not exist"),
        reason,
    );
    unknown.advice = match layout.members().len() {
        _ if !is_valid_name(name) => "kvctl keyspaces list".into(),
        few @ ..3 => format!("kvctl keyspaces create {name} --n {few}"),
        _ => format!("kvctl keyspaces create {name}"),
    };
    mark_not_applied(unknown)
}

/// Returns the error for an attempt to create a keyspace that already exists.
pub fn keyspace_exists(name: &str) -> Failure {
    let mut exists =
        new_failure(ErrorCode::KeyspaceExists, format!("keyspace {name:?} already exists"), "");
    exists.state = "the existing keyspace was not changed".into();
    exists.advice = format!("kvctl keyspaces show {}", quoted(name));
    mark_not_applied(exists)
}

/// Returns the error for a change that would produce an invalid layout.
pub fn layout_rejected(error: &LayoutError) -> Failure {
    match error {
        LayoutError::KeyspaceExists { name } => keyspace_exists(name),
        other => invalid_argument("the change would produce an invalid layout", other.to_string()),
    }
}

/// Returns the error for a new keyspace whose replication factor exceeds the number of nodes.
pub fn too_few_nodes_for_keyspace(requested: &Keyspace, nodes: u8) -> Failure {
    let reason =
        format!("N={} requires {} nodes, but the cluster has {nodes}", requested.n, requested.n);
    let message = format!("cannot create keyspace {}", requested.name);
    let mut few = new_failure(ErrorCode::ArgumentInvalid, message, reason);
    few.advice = format!("kvctl keyspaces create {} --n {nodes}", quoted(&requested.name));
    // The suggested command keeps the other requested settings, capped at the number of nodes.
    let majority = |n: u8| n / 2 + 1;
    for (flag, size) in [("--r", requested.r), ("--w", requested.w)] {
        if size != majority(requested.n) && size.min(nodes) != majority(nodes) {
            few.advice += &format!(" {flag} {}", size.min(nodes));
        }
    }
    if requested.is_linearizable() {
        few.advice += " --mode linearizable";
    } else if requested.mode == Mode::Strict {
        few.advice += " --mode strict";
    }
    if requested.conflicts == ConflictPolicy::LastWriteWins {
        few.advice += " --conflicts newest";
    }
    if let Some(separator) = requested.group_by {
        few.advice += &format!(" --group-by {}", quoted(&char::from(separator).to_string()));
    }
    for (flag, ms) in [("--ttl", requested.ttl_ms), ("--ttl-max", requested.ttl_max_ms)] {
        if ms > 0 {
            let ttl = proto::duration::format(std::time::Duration::from_millis(ms));
            few.advice += &format!(" {flag} {ttl}");
        }
    }
    few.advice += match requested.compression {
        None => "",
        Some(Codec::Lz4) => " --compression lz4",
        Some(Codec::Zstd) => " --compression zstd",
    };
    if requested.value_bytes_max != proto::VALUE_BYTES_MAX {
        few.advice += &format!(" --value-bytes-max {}", requested.value_bytes_max);
    }
    mark_not_applied(few)
}

/// Returns the error for an invalid causal context.
pub fn invalid_context(error: &ContextError) -> Failure {
    let code = match error {
        ContextError::Mismatch(_) => ErrorCode::ContextMismatch,
        _ => ErrorCode::ContextInvalid,
    };
    let mut rejection = new_failure(code, "invalid causal context", error.to_string());
    rejection.advice = "read the key again and use the context returned with it".into();
    mark_not_applied(rejection)
}

const NOT_A_NUMBER_ADVICE: &str =
    "get the key to check its value, or overwrite the value with a put";

/// Returns the error for a write that the coordinator rejected because of the key's current state.
pub fn write_rejected(rejection: &WriteRejection) -> Failure {
    let (code, advice) = match rejection {
        WriteRejection::TooManySiblings(_) => (
            ErrorCode::TooManySiblings,
            "get the key, merge its values, and put the result with the returned context",
        ),
        WriteRejection::TooLarge(_) => (
            ErrorCode::ObjectTooLarge,
            "get the key and put a single value with the returned context",
        ),
        WriteRejection::NotANumber => (ErrorCode::NotANumber, NOT_A_NUMBER_ADVICE),
        WriteRejection::NotOneValue(values) => return touch_requires_one_value(b"", *values),
        WriteRejection::StaleContext => (
            ErrorCode::ConditionFailed,
            "get the key again and use its new context, or send the write without a context",
        ),
        WriteRejection::TooManyExpired => (
            ErrorCode::TooManySiblings,
            "put the key without a context to replace all its values, or wait until all replicas \
             are available",
        ),
        WriteRejection::NeedsRead => (ErrorCode::Overloaded, "retry the write"),
    };
    let mut detail = new_failure(code, "the write was rejected", rejection.to_string());
    detail.advice = advice.into();
    mark_not_applied(detail)
}

/// Returns the error for a locally stored record that failed checksum verification.
pub fn checksum_failed() -> Failure {
    new_failure(
        ErrorCode::RecordBad,
        "this node's copy of the key failed checksum verification",
        "the copy is treated as missing, does not count toward read quorums, and will be \
         repaired from the other replicas",
    )
}

/// Returns the error for a node whose storage engine has stopped. An in-flight write may or may not
/// have been persisted.
pub fn storage_stopped(reason: &str) -> Failure {
    let mut stopped =
        new_failure(ErrorCode::StorageFailed, "this node's storage has stopped", reason);
    stopped.outcome = Outcome::Unknown.into();
    stopped.state = "the node no longer takes part in quorums and will exit".into();
    stopped.advice = "use another node, and check this node's disk".into();
    stopped
}

/// Returns the error for a write that was still pending when the storage writer thread exited.
pub fn storage_writer_exited() -> Failure {
    storage_stopped("the storage writer exited before completing the write")
}

/// Returns the error for a locally stored record that is corrupt and cannot currently be repaired.
pub fn corrupt_copy(reason: impl Into<String>) -> Failure {
    let mut damaged =
        new_failure(ErrorCode::RecordBad, "the stored copy of the key is corrupt", reason);
    damaged.advice = "retry when the other replicas are available\nkvctl nodes list".into();
    mark_not_applied(damaged)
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
            "retry when the replicas are available\nkvctl nodes list".into()
        }
        _ => format!(
            "retry when the replicas are available, or use a lower {name}\nkvctl nodes list"
        ),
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
    detail.advice = "retry when the replicas are available\nkvctl nodes list".into();
    (detail.acks, detail.needed, detail.replicas) = (got as u32, w.into(), replicas);
    detail
}

/// Returns the error for a scan that set `require_complete` but did not reach a read quorum on
/// `partition`. `reason` lists the error from each failed replica.
pub fn scan_quorum_unmet(partition: u32, (got, needed): (usize, u8), reason: &[String]) -> Failure {
    let message = format!("scan of partition {partition} needed R={needed}, got {got}");
    let mut detail = new_failure(ErrorCode::QuorumUnmet, message, reason.join(", "));
    detail.advice =
        "retry when the replicas are available, or scan without require_complete\nkvctl nodes list"
            .into();
    (detail.acks, detail.needed) = (got as u32, needed.into());
    detail
}

/// Returns the error for a write whose TTL exceeds the keyspace's maximum TTL. A write that
/// requests no expiry also exceeds the maximum.
pub fn ttl_too_long(keyspace: &Keyspace) -> Failure {
    let (name, max_ttl) = (&keyspace.name, ttl::text(keyspace.ttl_max_ms));
    let reason = format!("the maximum TTL in keyspace {name} is {max_ttl}");
    let mut rejection = invalid_argument("the TTL is too long", reason);
    rejection.advice =
        format!("use a TTL of {max_ttl} or less, or omit it to use the keyspace's default");
    rejection
}

/// Returns the error for an operation that only linearizable keyspaces support.
pub fn keyspace_not_linearizable(keyspace: &str) -> Failure {
    let reason = format!(
        "keyspace {keyspace} is not linearizable: its replicas accept writes without running \
             consensus"
    );
    let mut rejection = invalid_argument("this operation requires a linearizable keyspace", reason);
    rejection.advice = "kvctl keyspaces create NAME --mode linearizable".into();
    rejection
}

/// Returns the error for an increment in a last-write-wins keyspace. Such keyspaces do not support
/// counters, because concurrent increments would overwrite each other.
pub fn counters_unsupported(keyspace: &str) -> Failure {
    let reason =
        "the keyspace uses last-write-wins, so concurrent increments would overwrite each other";
    let mut rejection =
        invalid_argument(&format!("keyspace {keyspace} does not support counters"), reason);
    rejection.advice = "kvctl keyspaces create NAME --mode linearizable".into();
    rejection
}

/// Returns the error for a touch request in a linearizable keyspace. In such a keyspace, a client
/// must extend a TTL with a conditional put, which verifies that the value is unchanged.
pub fn touch_unsupported(keyspace: &str) -> Failure {
    let reason = format!(
        "keyspace {keyspace} is linearizable, and a touch could extend the TTL of a value \
             that another client has since written"
    );
    let mut rejection = invalid_argument("linearizable keyspaces do not support touch", reason);
    rejection.advice =
        "rewrite the value with a conditional put: kvctl put KEY VALUE --ttl 30s --if-context \
         CONTEXT"
            .into();
    rejection
}

/// Returns the error for a conditional write whose precondition does not match the current value.
pub fn condition_failed(key: &[u8], current: Option<Sibling>) -> Failure {
    let key = format_key(key);
    let reason = match &current {
        None => "the key has no value".to_owned(),
        Some(there) if there.value.len() as u64 == there.size => {
            format!("the current value is {}", format_key(&there.value))
        }
        Some(there) => format!("the current value is {} bytes long", there.size),
    };
    let message = format!("precondition failed for key {key}");
    let mut failed = new_failure(ErrorCode::ConditionFailed, message, reason);
    failed.advice = "read the key, and use a new request ID for the next attempt".into();
    failed.context = current.as_ref().map(|it| it.context.clone()).unwrap_or_default();
    failed.current = current;
    mark_not_applied(failed)
}

/// Returns the error for a get whose `If-Match` header does not list the current version.
pub fn read_condition_failed(key: &[u8]) -> Failure {
    let message = format!("precondition failed for key {}", format_key(key));
    new_failure(ErrorCode::ConditionFailed, message, "If-Match does not list the current ETag")
}

/// Returns the error for an increment that fails because the current value is not an integer or the
/// result would overflow.
pub fn value_not_a_number(key: &[u8]) -> Failure {
    let message = format!("cannot increment {}", format_key(key));
    let reason = "the key's value is not a 64-bit integer, or the sum would overflow";
    let mut failed = new_failure(ErrorCode::NotANumber, message, reason);
    failed.advice = NOT_A_NUMBER_ADVICE.into();
    mark_not_applied(failed)
}

/// Returns the error for a retried write that cannot be deduplicated, because the record of the
/// original attempt may have been evicted from the key's request history.
pub fn request_history_expired(key: &[u8]) -> Failure {
    let reason = "the request is a retry, and its first attempt may have been evicted from the key's \
         request history";
    write_outcome_unknown(key, reason)
}

/// Returns the error for a write that is fenced off because the same client has since sent a
/// request with a higher sequence number.
pub fn write_fenced(key: &[u8]) -> Failure {
    let reason = "the request was superseded by a newer request for this key from the same client \
                  (same request ID prefix, higher sequence number)";
    write_outcome_unknown(key, reason)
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

/// Returns the error for a write that requests a sloppy quorum in a linearizable keyspace.
pub fn sloppy_quorum_unsupported(keyspace: &str) -> Failure {
    let reason = format!(
        "keyspace {keyspace} is linearizable, so every request requires a majority of the \
             key's replicas"
    );
    let mut rejection = invalid_argument("a sloppy quorum is not allowed", reason);
    rejection.advice = "remove strict=false or --sloppy".into();
    rejection
}

/// Returns the error for a Paxos request sent to a replica that has lost data. Such a replica is
/// excluded from quorums because it may have lost the Paxos promises it made.
pub fn node_excluded_from_quorums() -> Failure {
    let reason = "the node lost data and is not yet in sync with the other replicas";
    mark_not_applied(new_failure(
        ErrorCode::RecordBad,
        "this node is excluded from quorums",
        reason,
    ))
}

/// Returns the error for a range scan or reverse scan on keys that are not stored in sorted order.
pub fn keys_not_ordered(keyspace: &Keyspace) -> Failure {
    let name = &keyspace.name;
    let (reason, advice) = match keyspace.group_by.map(char::from) {
        Some(separator) => (
            format!(
                "keys in keyspace {name} are ordered only within a key group, so the prefix must \
                 include a group and its {separator} separator"
            ),
            format!("use a prefix of the form GROUP{separator}"),
        ),
        None => (
            format!("keys in keyspace {name} are distributed by hash"),
            "use a keyspace with key groups: kvctl keyspaces create NAME --group-by /".into(),
        ),
    };
    let mut rejection =
        invalid_argument("the scan options from, to and reverse require ordered keys", reason);
    rejection.advice = advice;
    rejection
}

/// Returns the error for a watch of a prefix that is not exactly the name of a key group.
pub fn prefix_not_a_group(prefix: &[u8], keyspace: &Keyspace) -> Failure {
    let (reason, advice) = match keyspace.group_by.map(char::from) {
        Some(separator) => (
            format!("the prefix must name one key group, so it must end with {separator} and contain no other {separator}"),
            format!("use a prefix of the form GROUP{separator}"),
        ),
        None => (
            format!("keyspace {} has no key groups", keyspace.name),
            "watch individual keys, or use a keyspace with key groups: kvctl keyspaces create NAME --group-by /".into(),
        ),
    };
    let mut rejection =
        invalid_argument(&format!("cannot watch prefix {}", format_key(prefix)), reason);
    rejection.advice = advice;
    rejection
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

/// Returns the error for a write that was forwarded to a node that is not a replica of the key.
/// This happens when the sender and the receiver have different layouts.
pub fn layout_stale() -> Failure {
    mark_not_applied(new_failure(
        ErrorCode::LayoutStale,
        "this node is not a replica of the key",
        "the sender's layout differs from this node's",
    ))
}

/// Returns the error for a request whose keyspace was truncated or dropped while it was in flight.
pub fn keyspace_dropped() -> Failure {
    let mut detail = new_failure(
        ErrorCode::LayoutStale,
        "the request was interrupted by a cluster change",
        "its keyspace was truncated or deleted",
    );
    detail.advice = "retry the request".into();
    mark_not_applied(detail)
}

/// Returns the error for a write whose coordinator has an outdated layout that omits some of the
/// key's replicas. The write is stored, but does not count toward the quorum.
pub fn coordinator_layout_stale() -> Failure {
    new_failure(
        ErrorCode::LayoutStale,
        "the coordinator's layout is out of date",
        "the coordinator's layout omits some of the key's replicas",
    )
}

/// Returns the error for a read sent to a replica that no longer serves reads for the key. This
/// happens when the coordinator uses an outdated layout.
pub fn replica_closed_for_reads() -> Failure {
    new_failure(
        ErrorCode::ReplicaClosed,
        "this replica no longer serves reads for the key",
        "the layout has changed",
    )
}

/// Returns the error for a node that was removed from its cluster.
pub fn node_removed(name: &str) -> Failure {
    let mut removed = new_failure(
        ErrorCode::Removed,
        format!("{name} was removed from this cluster"),
        "a removed node cannot rejoin with its old identity",
    );
    removed.advice =
        "restart the node with a new, empty data directory, then add it to the cluster".into();
    mark_not_applied(removed)
}

/// Returns the error for a cluster change plan that cannot be executed.
pub fn plan_rejected(reason: impl Into<String>, advice: &str) -> Failure {
    let mut rejection = new_failure(ErrorCode::PlanRefused, "the plan was rejected", reason);
    rejection.state = "nothing was changed".into();
    rejection.advice = advice.into();
    rejection
}

/// Returns the error for a cluster change plan that is stale because the cluster changed after the
/// plan was created.
pub fn plan_stale(reason: impl Into<String>) -> Failure {
    let message = "the cluster has changed since the plan was created";
    let mut stale = new_failure(ErrorCode::PlanStale, message, reason);
    stale.state = "nothing was changed".into();
    stale.advice = "create a new plan and review it".into();
    stale
}

/// Returns the error for an admin operation that does not exist.
pub fn operation_not_found(name: &str) -> Failure {
    let reason = "the operation never existed, or it has been pruned from the operation history";
    let mut unknown =
        new_failure(ErrorCode::OpUnknown, format!("operation {name:?} not found"), reason);
    unknown.advice = "kvctl ops list".into();
    unknown
}

/// Returns the error for a region that has no nodes.
pub fn region_not_found(name: &str, layout: &Layout) -> Failure {
    let regions = layout.regions().into_keys().map(|region| layout.region_name(region));
    let reason = format!("the cluster's regions are {}", Vec::from_iter(regions).join(", "));
    let mut unknown = invalid_argument(&format!("region {name:?} does not exist"), reason);
    unknown.advice = "kvctl regions list".into();
    unknown
}

/// Returns the error for a request that chooses a consistency level in a global keyspace.
pub fn consistency_unsupported(keyspace: &Keyspace) -> Failure {
    let reason = match keyspace.is_linearizable() {
        true => {
            "it is linearizable across regions, so every request needs a majority of all replicas"
        }
        false => "it has global scope, so its quorums span all regions",
    };
    let what = format!("keyspace {} does not support per-region quorums", keyspace.name);
    let mut unsupported = invalid_argument(&what, reason);
    unsupported.advice = "omit the consistency option".into();
    unsupported
}

/// Returns the error for an operation that has ended, but whose details are no longer stored.
pub fn operation_pruned(name: &str) -> Failure {
    let mut pruned = operation_not_found(name);
    pruned.why =
        "the operation has ended, and newer operations have replaced it in the history".into();
    pruned.advice = "kvctl status".into();
    pruned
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

/// Returns the error for a peer request whose sender is not a member of this cluster.
pub fn sender_not_a_member(reason: impl Into<String>) -> Failure {
    mark_not_applied(new_failure(
        ErrorCode::Stranger,
        "request rejected: the sender is not a member of this cluster",
        reason,
    ))
}

/// Returns the error for a peer request whose sender did not present a node certificate.
pub fn node_certificate_required(sender: &str) -> Failure {
    sender_not_a_member(format!(
        "{sender} did not present a node certificate, which must include the name {}",
        proto::tls::NODE_NAME
    ))
}

/// Returns the error for a client that presented no credentials although access control is enabled.
pub fn credentials_required(accepts_tokens: bool) -> Failure {
    let (reason, advice) = match accepts_tokens {
        true => (
            "this cluster requires a client certificate or a kvd bearer token, and neither was \
             presented",
            "kvctl --token-file FILE status\nkvctl --tls-cert FILE --tls-key FILE status",
        ),
        false => (
            "this cluster requires a client certificate, and none was presented",
            "kvctl --tls-cert FILE --tls-key FILE status",
        ),
    };
    let mut requested = new_failure(ErrorCode::CertificateWanted, "permission denied", reason);
    requested.advice = advice.into();
    mark_not_applied(requested)
}

/// Returns the error for a well-formed bearer token that is not in the access file.
pub fn token_not_listed() -> Failure {
    let reason = "the token is not listed in this node's access file; it may have been revoked";
    let mut unknown = new_failure(ErrorCode::TokenInvalid, "authentication failed", reason);
    unknown.advice =
        "use a current token, or add this one to the access file on each node and reload the file"
            .into();
    mark_not_applied(unknown)
}

/// Returns the error for a request with a malformed bearer token or with several tokens.
pub fn token_malformed() -> Failure {
    let reason = "the token is malformed, or the request contains more than one token";
    let mut malformed = new_failure(ErrorCode::TokenInvalid, "authentication failed", reason);
    malformed.advice = "send one token, exactly as it appears in its token file".into();
    mark_not_applied(malformed)
}

/// Returns the error for a client that lacks the required permission.
pub fn permission_denied(name: &str, right: &str, keyspace: Option<&str>) -> Failure {
    let reason = match keyspace {
        Some(keyspace) => format!("{name} does not have {right} permission in keyspace {keyspace}"),
        None if right == "admin" => format!("{name} does not have admin permission"),
        None => format!("{name} is not listed in this node's access file"),
    };
    let mut rejection = new_failure(ErrorCode::NotPermitted, "permission denied", reason);
    rejection.advice =
        "use a certificate or token that has this permission, or grant it in the access file on \
         each node"
            .into();
    mark_not_applied(rejection)
}

/// Returns the error for a node that is not in the layout.
pub fn node_not_found(name: &str) -> Failure {
    let message = format!("node {name:?} not found");
    let mut unknown =
        new_failure(ErrorCode::NodeUnknown, message, "the cluster layout has no such member");
    unknown.advice = "kvctl nodes list".into();
    unknown
}

/// Returns the error for a request that cannot proceed because `node` is unreachable.
pub fn node_unreachable(node: &str, reason: &str) -> Failure {
    let message = format!("{node} is unreachable");
    let mut unreachable = new_failure(ErrorCode::NodeUnreachable, message, reason);
    unreachable.advice =
        "check that kvd is running on that node and inspect its log, then retry".into();
    mark_not_applied(unreachable)
}

/// Returns the error for a node that already belongs to a cluster.
pub fn node_already_in_cluster(message: impl Into<String>) -> Failure {
    let mut exists = new_failure(
        ErrorCode::ClusterExists,
        message,
        "a data directory is permanently bound to the first cluster that it joins",
    );
    exists.state = "nothing was changed".into();
    exists.advice = "use nodes that were started with new, empty data directories".into();
    mark_not_applied(exists)
}
