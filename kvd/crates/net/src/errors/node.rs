//! Errors that report the state of the node or of its storage.

use super::{Failure, mark_not_applied, new_failure, with_cause};
use kvd_core::placement::layout::Keyspace;
use proto::format::{counted, size, size_limit};
use proto::shell;
use proto::shell::quoted;
use proto::v1::{ErrorCause, ErrorCode, Outcome};
use std::time::Duration;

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
        format!("this node runs at the address of {name}, but does not have its data"),
        format!(
            "cluster {cluster} expects {name} at this address, but the node started with an empty \
             data directory; start {name} with its original volume, at this or any other address, \
             and replace {name} only if that volume has been lost"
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

/// Returns the error for a node that may store deleted values and has not removed them yet.
pub fn node_screening() -> Failure {
    let mut screening = new_failure(
        ErrorCode::Draining,
        "this node is checking its records against the other replicas",
        "it lost data, so it may store values that have since been deleted",
    );
    screening.advice =
        "retry on another node, and start any nodes that are down\nkvctl events".into();
    mark_not_applied(screening)
}

/// Returns the error for a client request to a process that its peers suspect of being a copy.
pub fn node_suspected_copy() -> Failure {
    let mut suspected = new_failure(
        ErrorCode::Draining,
        "this process may be a copy of another node",
        "its peers have rejected it, so it cannot replicate writes",
    );
    suspected.advice = "retry on another node, and check that node's events\nkvctl events".into();
    mark_not_applied(suspected)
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

/// Returns the error for a node that waits for the other members before it migrates its data.
pub fn node_waiting_to_migrate() -> Failure {
    let mut waiting = new_failure(
        ErrorCode::Draining,
        "this node is waiting to migrate the data of an older release",
        "a majority of the members must run the new release first",
    );
    waiting.advice = "start the new release on the other nodes; this node's log lists them".into();
    mark_not_applied(waiting)
}

/// Returns the error for a request to a node that is still opening its store.
pub fn node_starting() -> Failure {
    let why = "it is recovering, converting or rebuilding its data files";
    let mut starting = new_failure(ErrorCode::Draining, "this node is still starting", why);
    starting.advice = "use another node, or retry later; this node's log shows its progress".into();
    mark_not_applied(starting)
}

/// Returns the reason why a node with a hung disk is not ready.
pub fn disk_hung() -> Failure {
    let why = "a disk operation has not completed, and the other nodes treat this node as down";
    let mut hung = new_failure(ErrorCode::Draining, "this node has a hung disk", why);
    hung.advice = "check the disk; the node recovers automatically if the disk does".into();
    hung
}

/// Returns the reason why a node is not ready to serve a keyspace.
pub fn keyspace_not_ready(reason: &str) -> Failure {
    let what = "this node cannot serve the keyspace";
    let mut failure = new_failure(ErrorCode::QuorumUnmet, what, reason);
    failure.advice = "kvctl status".into();
    failure
}

/// Returns the error for a request that was rejected because the node is overloaded.
pub fn node_overloaded(reason: &str) -> Failure {
    let mut overloaded = new_failure(ErrorCode::Overloaded, "this node is overloaded", reason);
    overloaded.advice = "retry after a short delay, or use another node".into();
    mark_not_applied(overloaded)
}

/// Returns the error for a backup that is reported to a node whose time may be wrong.
pub fn backup_time_unverified() -> Failure {
    let why = "this node has not been able to compare its clock with those of its peers";
    let mut failure =
        new_failure(ErrorCode::QuorumUnmet, "cannot record the time of the backup", why);
    failure.advice = "check the nodes and their clocks: kvctl status".into();
    mark_not_applied(failure)
}

/// Returns the error for a backup that contains an earlier keyspace of the same name.
pub fn backup_predates_keyspace(name: &str) -> Failure {
    let what = format!("cannot record the backup for keyspace {name}");
    let mut failure =
        super::invalid_argument(&what, "the keyspace was recreated after the backup started");
    failure.advice = "back up the keyspace again".into();
    failure
}

/// Returns the error for a request to a linearizable key that cannot be proposed in time.
pub fn key_overloaded() -> Failure {
    let mut overloaded =
        node_overloaded("earlier requests for this key, or a slow script, are taking too long");
    overloaded.what = "the key is overloaded".into();
    overloaded.advice = "retry after a short delay, or spread the load over more keys".into();
    overloaded
}

/// Returns the error for a session request ID that its key cannot record.
pub fn session_timestamp_ahead() -> Failure {
    let reason = "the key has reached its limit on sessions whose clock is ahead";
    let mut failure = new_failure(
        ErrorCode::Overloaded,
        "the timestamp of the session request ID is in the future",
        reason,
    );
    failure.advice = "correct the client's clock, or derive the timestamp from Kvd-Time".into();
    mark_not_applied(failure)
}

/// Returns the error for a write to a node that a forced recovery has removed.
pub fn node_reported_removed() -> Failure {
    let reason =
        "a peer reports that it was removed from the cluster, which would never receive the write";
    let mut failure = new_failure(ErrorCode::Draining, "this node rejects writes", reason);
    failure.advice = "use another node\nkvctl status".into();
    mark_not_applied(failure)
}

/// Returns the error for a forwarded write whose deadline passed before this node could apply it.
pub fn forwarded_write_expired() -> Failure {
    let reason = "the forwarded write was delayed for too long to be applied safely";
    with_cause(node_overloaded(reason), ErrorCause::ForwardedWriteExpired)
}

/// Returns the error for a write that had not started when its batch timed out.
pub fn batch_timed_out() -> Failure {
    let why = "the earlier writes in the batch used up its timeout";
    let mut failure = new_failure(ErrorCode::Overloaded, "the write was not started", why);
    failure.advice = "send the remaining writes in another batch, or raise the timeout".into();
    mark_not_applied(failure)
}

/// Returns the error for a request that did not get the memory for a large value in time.
pub fn read_memory_exhausted() -> Failure {
    let reason = "timed out waiting for the memory to read a large value (see --client-mib)";
    with_cause(node_overloaded(reason), ErrorCause::ReadMemoryExhausted)
}

/// Returns the error for a write whose precedence was not chosen before its `Kvd-Not-After` time.
pub fn write_window_expired() -> Failure {
    let reason =
        "the write was delayed past its Kvd-Not-After time and could replace a later write";
    // The manual documents this summary, because HTTP clients receive no `ErrorCause`.
    let mut expired = new_failure(ErrorCode::Overloaded, "the write window has expired", reason);
    expired.advice = "retry the write".into();
    mark_not_applied(with_cause(expired, ErrorCause::WriteWindowExpired))
}

/// Returns the error for a write that was rejected because the coordinator's disk usage exceeds the
/// watermark.
pub fn disk_full(name: &str) -> Failure {
    let reason = "the node's disk is full or nearly full; gets and deletes still work";
    let mut full = new_failure(ErrorCode::DiskFull, format!("{name} is rejecting puts"), reason);
    full.advice =
        "use another node and free disk space on this one; it resumes accepting puts automatically"
            .into();
    mark_not_applied(full)
}

/// Returns the error for a value from another node that was not stored for lack of disk space.
pub fn no_space_for_copies(name: &str) -> Failure {
    let what = format!("{name} has paused incoming copies");
    let reason = "its disk is full or nearly full; copying resumes when space is freed";
    let mut full = new_failure(ErrorCode::DiskFull, what, reason);
    full.advice = format!("enlarge the volume of {name}, add nodes or delete data");
    mark_not_applied(full)
}

/// Returns the error for a request above its keyspace's rate limit. It has the code of an overload,
/// because every released client backs off after that code.
pub fn rate_limited(keyspace: &Keyspace, retry_after: Duration) -> Failure {
    let (name, limit) = (&keyspace.name, counted(keyspace.quota.rate_max.into(), "request"));
    let mut failure = new_failure(
        ErrorCode::Overloaded,
        format!("keyspace {name} has exceeded its rate limit"),
        format!("the limit is {limit} per second"),
    );
    failure.retry_after_ms = retry_after.as_millis().clamp(1, u32::MAX.into()) as u32;
    failure.advice = format!(
        "retry after {} ms, or raise the limit\nkvctl keyspaces set {name} --rate-max {}",
        failure.retry_after_ms,
        keyspace.quota.rate_max.saturating_mul(2)
    );
    mark_not_applied(failure)
}

/// Returns the error for a put to a keyspace that has reached its size limit.
pub fn keyspace_full(keyspace: &Keyspace, live_bytes: u64) -> Failure {
    let (name, limit) = (&keyspace.name, size_limit(keyspace.quota.size_max_bytes));
    let mut failure = new_failure(
        ErrorCode::KeyspaceFull,
        format!("keyspace {name} is full"),
        format!(
            "it stores about {}, and its limit is {limit}; reads and deletes still work",
            size(live_bytes)
        ),
    );
    failure.advice = format!(
        "delete keys, or raise the limit\nkvctl keyspaces set {name} --size-max {}MiB",
        live_bytes.div_ceil(1 << 20) * 2
    );
    mark_not_applied(failure)
}

/// Returns the error for an unexpected condition that indicates a bug.
pub fn internal_error(message: impl Into<String>) -> Failure {
    new_failure(ErrorCode::Internal, message, "this is a bug in kvd")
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

/// Returns the error for a request that depends on a value that is lost on every replica.
pub fn key_lost(key: &[u8]) -> Failure {
    let message = format!("the value of {} is lost", super::format_key(key));
    let reason = "no replica has an intact copy";
    let mut lost = new_failure(ErrorCode::KeyLost, message, reason);
    lost.advice =
        "restore the key from a backup, or overwrite or delete it without a condition\nkvctl lost-keys"
            .into();
    mark_not_applied(lost)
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
