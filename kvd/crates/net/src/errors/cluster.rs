//! Errors about members, keyspaces, layouts and operations.

use super::{Failure, invalid_argument, mark_not_applied, new_failure};
use kvd_core::placement::layout::{
    ConflictPolicy, Keyspace, Layout, LayoutError, Mode, is_valid_name,
};
use kvd_core::value::Codec;
use proto::shell::quoted;
use proto::v1::{ErrorCode, Outcome};

/// Returns the error for a keyspace that does not exist in the layout.
pub fn keyspace_not_found(name: &str, layout: &Layout) -> Failure {
    let known: Vec<&str> = layout.keyspaces().values().map(|it| it.name.as_str()).collect();
    let reason = format!("existing keyspaces: {}", known.join(", "));
    let mut unknown = new_failure(
        ErrorCode::KeyspaceUnknown,
        format!("keyspace {name:?} does not exist"),
        reason,
    );
    unknown.advice = if is_valid_name(name) {
        format!("kvctl keyspaces create {name}")
    } else {
        "kvctl keyspaces list".into()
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

/// Returns the error for a cluster change that was proposed, but was not decided in time.
pub fn change_undecided() -> Failure {
    let reason = "too few nodes responded after the change was proposed";
    let mut failure =
        new_failure(ErrorCode::QuorumUnmet, "the cluster change was not confirmed", reason);
    failure.outcome = Outcome::Unknown.into();
    failure.state =
        "the change will be applied or discarded within seconds once a majority is connected"
            .into();
    failure.advice = "kvctl ops list".into();
    failure
}

/// Returns the error for a peer whose chain of layouts has diverged from this node's.
pub fn layouts_diverged(epoch: u64) -> Failure {
    let reason = format!(
        "the two nodes have different versions of layout {epoch}, as happens when both sides of a forced recovery survive"
    );
    let mut failure = new_failure(ErrorCode::Stranger, "the cluster has split into two", reason);
    failure.set_cause(proto::v1::ErrorCause::ClusterSplit);
    failure.state = "both sides keep their data".into();
    failure.advice = "kvctl status".into();
    failure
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

/// Returns the error for an operation that has ended, but whose details are no longer stored.
pub fn operation_pruned(name: &str) -> Failure {
    let mut pruned = operation_not_found(name);
    pruned.why =
        "the operation has ended, and newer operations have replaced it in the history".into();
    pruned.advice = "kvctl status".into();
    pruned
}

/// Returns the error for a peer request whose sender is not a member of this cluster.
pub fn sender_not_a_member(reason: impl Into<String>) -> Failure {
    mark_not_applied(new_failure(
        ErrorCode::Stranger,
        "request rejected: the sender is not a member of this cluster",
        reason,
    ))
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

/// Returns the error for a process that runs on a copy of the data directory of the member `name`.
pub fn duplicate_node(name: &str, recorded: &str) -> Failure {
    let mut duplicate = new_failure(
        ErrorCode::ClusterExists,
        format!("this data directory is a copy of {name}"),
        format!(
            "another process was found running as {name}, whose recorded address is {recorded}"
        ),
    );
    duplicate.state = "this process was rejected, and the recorded address was kept".into();
    duplicate.advice = format!(
        "to start copied disks as a separate cluster, see kvd fork --help; to replace {name} with \
         this copy, stop the original and run kvctl nodes set {name} --address HOST:PORT --no-wait"
    );
    duplicate
}

/// Returns the error for a process that may be a copy of the member `name`.
pub fn move_not_accepted(name: &str, recorded: &str, reason: &str) -> Failure {
    new_failure(
        ErrorCode::NodeUnreachable,
        format!("cannot confirm that {name} has moved from {recorded}"),
        format!("{reason}; if it has moved, run kvctl nodes set {name} --address HOST:PORT"),
    )
}
