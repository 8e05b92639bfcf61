//! Test helpers for planning and applying topology changes, waiting for them to complete, and
//! verifying the results as a client.

use crate::cluster::TestCluster;
use crate::process::{Node, to_string_lossy};
use crate::{eventually, time};
use proto::client::Client;
use proto::error::detail;
use proto::v1::{
    ApplyPlanRequest, Change, ErrorCode, GetClusterRequest, GetLayoutRequest, GetRequest,
    HintAction, HintsRequest, LayoutView, MakePlanRequest, NewMember, Op, OpState, OpsAction,
    OpsRequest, Plan, PutRequest, RemoveNode, ReplaceNode, SetKeyspace, SetNode, change,
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Output;
use std::time::Duration;

/// The maximum time to wait for a cluster operation, such as adding a node, to complete.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(150);

/// A per-node transfer rate, in bytes per second. It is low enough that transferring a few hundred
/// small values takes several seconds.
pub const SLOW_TRANSFER_RATE: u64 = 32 * 1024;

/// Returns a change that adds a node.
pub fn make_add_change(node: &Node, zone: &str, weight: u32) -> Change {
    wrap_change(change::Change::Add(make_new_member(node, zone, weight)))
}

/// Returns a change that removes a node.
pub fn make_remove_change(node: &str, dead: bool) -> Change {
    wrap_change(change::Change::Remove(RemoveNode { node: node.into(), dead }))
}

/// Returns a change that replaces one node with another.
pub fn make_replace_change(node: &str, with: &Node, dead: bool) -> Change {
    let with = Some(make_new_member(with, "", 0));
    wrap_change(change::Change::Replace(ReplaceNode { node: node.into(), with, dead }))
}

/// Returns a change that sets a node's weight.
pub fn make_weight_change(node: &str, weight: u32) -> Change {
    let set = SetNode { node: node.into(), weight: Some(weight), ..SetNode::default() };
    wrap_change(change::Change::Set(set))
}

/// Returns a change that sets the number of zones that each partition's replicas must span.
pub fn make_zone_spread_change(zones: u32) -> Change {
    wrap_change(change::Change::Spread(zones))
}

/// Returns a change that moves a node to another zone.
pub fn make_zone_change(node: &str, zone: &str) -> Change {
    let set = SetNode { node: node.into(), zone: Some(zone.into()), ..SetNode::default() };
    wrap_change(change::Change::Set(set))
}

/// Returns a change that drops a keyspace.
pub fn make_drop_keyspace_change(name: &str) -> Change {
    wrap_change(change::Change::DropKeyspace(name.into()))
}

/// Returns a change that sets a keyspace's N, R and W.
pub fn make_quorum_change(keyspace: &str, n: u32, r: u32, w: u32) -> Change {
    let (n, r, w) = (Some(n), Some(r), Some(w));
    wrap_change(change::Change::SetKeyspace(SetKeyspace {
        name: keyspace.into(),
        n,
        r,
        w,
        mode: None,
        ..Default::default()
    }))
}

/// Returns a change that cancels an operation.
pub fn make_cancel_change(op: &Op) -> Change {
    wrap_change(change::Change::Cancel(op.id.clone()))
}

fn wrap_change(change: change::Change) -> Change {
    Change { change: Some(change) }
}

fn make_new_member(node: &Node, zone: &str, weight: u32) -> NewMember {
    let (name, address) = (node.name.clone(), node.address.clone());
    NewMember { name, address, zone: zone.into(), weight, ..Default::default() }
}

/// Requests a plan for these changes from the node that `client` is connected to.
pub fn request_plan(cluster: &impl TestCluster, client: &Client, changes: Vec<Change>) -> Plan {
    try_request_plan(cluster, client, changes).expect("failed to create the plan")
}

/// Like [`request_plan`], but returns the error instead of panicking.
pub fn try_request_plan(
    cluster: &impl TestCluster,
    client: &Client,
    changes: Vec<Change>,
) -> Result<Plan, tonic::Status> {
    let request = MakePlanRequest { changes, bytes_per_second: None };
    cluster.block_on(async { client.admin().make_plan(request).await }).map(|it| it.into_inner())
}

/// Applies a plan, and returns the resulting operation or the node's error.
pub fn try_apply_plan(
    cluster: &impl TestCluster,
    client: &Client,
    plan: &Plan,
    force: &[&str],
) -> Result<Op, tonic::Status> {
    try_apply_plan_with_op_id("", cluster, client, plan, force)
}

/// Applies a plan with a caller-supplied operation ID.
pub fn try_apply_plan_with_op_id(
    op_id: &str,
    cluster: &impl TestCluster,
    client: &Client,
    plan: &Plan,
    force: &[&str],
) -> Result<Op, tonic::Status> {
    let request = ApplyPlanRequest {
        changes: plan.changes.clone(),
        digest: plan.digest.clone(),
        op_id: op_id.into(),
        by: "test".into(),
        force: force.iter().map(|force| (*force).to_owned()).collect(),
        bytes_per_second: None,
    };
    cluster.block_on(async { client.admin().apply_plan(request).await }).map(|it| it.into_inner())
}

/// Creates a plan for the given changes and applies it.
pub fn apply_changes(cluster: &impl TestCluster, client: &Client, changes: Vec<Change>) -> Op {
    let plan = request_plan(cluster, client, changes);
    try_apply_plan(cluster, client, &plan, &[]).expect("failed to apply the plan")
}

/// Returns the current status of an operation.
pub fn fetch_op_status(cluster: &impl TestCluster, client: &Client, id: &str) -> Option<Op> {
    let request = OpsRequest { op: id.into(), ..OpsRequest::default() };
    let reply = cluster.block_on(async { client.admin().ops(request).await }).ok()?;
    reply.into_inner().ops.into_iter().next()
}

/// Pauses or resumes partition transfers.
pub fn control_transfers(cluster: &impl TestCluster, client: &Client, action: OpsAction) {
    let request = OpsRequest { action: action.into(), ..OpsRequest::default() };
    cluster
        .block_on(async { client.admin().ops(request).await })
        .expect("failed to pause or resume transfers");
}

/// Limits each node's transfer rate, in bytes per second. 0 removes the limit.
pub fn set_transfer_rate_limit(cluster: &impl TestCluster, client: &Client, bytes_per_second: u64) {
    let (action, bytes_per_second) = (OpsAction::Throttle.into(), Some(bytes_per_second));
    let request = OpsRequest { action, bytes_per_second, ..OpsRequest::default() };
    cluster
        .block_on(async { client.admin().ops(request).await })
        .expect("failed to throttle transfers");
}

/// Waits until an operation has finished and the previous layout is no longer active.
///
/// # Panics
/// Panics on timeout. The message includes the last status of the operation.
pub fn wait_until_op_done(cluster: &impl TestCluster, client: &Client, id: &str) -> Op {
    let until = time::now() + OPERATION_TIMEOUT;
    loop {
        let last = fetch_op_status(cluster, client, id);
        if let Some(op) = &last
            && matches!(op.state(), OpState::Done | OpState::Cancelled)
            && op.ended_at_ms > 0
        {
            return last.expect("the operation status is present because it was just matched");
        }
        assert!(time::now() < until, "timed out waiting for the operation: {last:#?}");
        time::sleep(Duration::from_millis(100)); // poll interval
    }
}

/// Waits until an operation has completed `percent` percent of its partition replica transfers.
pub fn wait_until_transfer_percent(
    cluster: &impl TestCluster,
    client: &Client,
    id: &str,
    percent: u64,
) {
    eventually(&format!("{id} to reach {percent}%"), || {
        let op = fetch_op_status(cluster, client, id)?;
        let there = op.copies_done * 100 >= op.copies_total * percent;
        (there || op.ended_at_ms > 0).then_some(())
    });
}

/// Fetches the latest layout from the node that `client` is connected to.
pub fn fetch_layout_view(cluster: &impl TestCluster, client: &Client) -> Option<LayoutView> {
    let reply = cluster.block_on(async { client.admin().get_layout(GetLayoutRequest {}).await });
    reply.ok().map(|layout| layout.into_inner())
}

/// Waits until all nodes agree on a layout that satisfies `predicate` and no operation is in
/// progress.
///
/// # Panics
/// On timeout.
pub fn wait_until_settled(
    cluster: &impl TestCluster,
    description: &str,
    predicate: impl Fn(&LayoutView) -> bool,
) -> LayoutView {
    let until = time::now() + OPERATION_TIMEOUT;
    loop {
        if let Some(layout) = fetch_settled_layout(cluster).filter(&predicate) {
            return layout;
        }
        assert!(
            time::now() < until,
            "timed out waiting for all nodes to settle on a layout with {description}"
        );
        time::sleep(Duration::from_millis(100)); // poll interval
    }
}

/// Returns the layout if all nodes agree on it and no operation is in progress.
fn fetch_settled_layout(cluster: &impl TestCluster) -> Option<LayoutView> {
    let mut one: Option<LayoutView> = None;
    for at in 0..cluster.active_nodes().len() {
        let client = cluster.try_client(at)?;
        let request = GetClusterRequest::default();
        let view = cluster.block_on(async { client.admin().get_cluster(request).await }).ok()?;
        let layout = fetch_layout_view(cluster, &client)?;
        let same = one.as_ref().is_none_or(|one| one.layout == layout.layout);
        if !same || !view.into_inner().ops.is_empty() {
            return None;
        }
        one = Some(layout);
    }
    one
}

// === observations ===

/// Returns the names of the cluster's nodes.
pub fn node_names(cluster: &impl TestCluster) -> Vec<String> {
    cluster.active_nodes().into_iter().map(|(name, _)| name).collect()
}

/// Waits until every node reports all nodes as up.
pub fn wait_until_all_up(cluster: &impl TestCluster) {
    let names = node_names(cluster);
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    (0..cluster.active_nodes().len()).for_each(|via| cluster.wait_until_up(via, &names));
}

/// Waits until every node has activated the highest cluster protocol version (protocol level) that
/// any member advertises.
pub fn wait_until_protocol_level_active(cluster: &impl TestCluster) {
    for client in (0..cluster.active_nodes().len()).map(|via| cluster.client(via)) {
        eventually("the protocol level to be activated", || {
            let request = GetClusterRequest::default();
            let view = cluster.block_on(async { client.admin().get_cluster(request).await });
            let view = view.ok()?.into_inner();
            let highest = view.nodes.iter().map(|node| node.protocol_level).max()?;
            (highest > 0 && view.protocol_level == highest).then_some(())
        });
    }
}

/// Waits until all nodes are up and have delivered their hints.
pub fn wait_until_healed(cluster: &impl TestCluster) {
    wait_until_all_up(cluster);
    let client = cluster.client(0);
    eventually("all hints to be delivered", || {
        let request = HintsRequest { action: HintAction::List.into(), ..Default::default() };
        let reply = cluster.block_on(async { client.admin().hints(request).await });
        let is_done = |node: &proto::v1::NodeHints| {
            node.error.is_empty() && node.hints.iter().all(|hint| hint.keys == 0)
        };
        reply.ok()?.into_inner().nodes.iter().all(is_done).then_some(())
    });
}

/// Returns a node's weight, or 0 if it is not a member.
pub fn get_node_weight(layout: &LayoutView, node: &str) -> u32 {
    layout.members.iter().find(|member| member.name == node).map_or(0, |member| member.weight)
}

/// Returns whether a node is a member of the layout.
pub fn has_member(layout: &LayoutView, node: &str) -> bool {
    layout.members.iter().any(|member| member.name == node)
}

/// Returns, for each partition, the names of the nodes that hold its replicas at replication factor
/// `n`.
pub fn list_partition_replicas(layout: &LayoutView, n: u32) -> Vec<Vec<&str>> {
    let table = layout
        .tables
        .iter()
        .find(|table| table.n == n)
        .expect("the layout has no table for this N");
    let name = |slot: &u32| layout.members[*slot as usize].name.as_str();
    table.slots.chunks(n as usize).map(|row| row.iter().map(name).collect()).collect()
}

/// Returns the smallest number of zones that any partition's replicas span.
pub fn min_zones_per_partition(layout: &LayoutView, n: u32) -> usize {
    let zones: BTreeMap<&str, &str> =
        layout.members.iter().map(|it| (it.name.as_str(), it.zone.as_str())).collect();
    let touched = |row: Vec<&str>| row.iter().map(|name| zones[name]).collect::<BTreeSet<_>>();
    list_partition_replicas(layout, n)
        .into_iter()
        .map(|row| touched(row).len())
        .min()
        .expect("the table is not empty")
}

/// Writes a value with write quorum `w`, or with the keyspace's write quorum if `w` is `None`.
pub fn put(
    cluster: &impl TestCluster,
    client: &Client,
    keyspace: &str,
    key: &str,
    value: Vec<u8>,
    w: Option<u32>,
) -> Result<(), tonic::Status> {
    let (keyspace, key, value) = (keyspace.into(), key.to_owned().into(), value.into());
    let request = PutRequest { keyspace, key, value, w, ..Default::default() };
    cluster.block_on(async { client.kv().put(request).await }).map(|_| ())
}

/// Reads the values of a key with read quorum `r`, or with the keyspace's read quorum if `r` is
/// `None`.
pub fn get(
    cluster: &impl TestCluster,
    client: &Client,
    keyspace: &str,
    key: &str,
    r: Option<u32>,
) -> Result<Vec<Vec<u8>>, tonic::Status> {
    let request = GetRequest {
        keyspace: keyspace.into(),
        key: key.to_owned().into(),
        r,
        ..Default::default()
    };
    let reply = cluster.block_on(async { client.kv().get(request).await })?.into_inner();
    Ok(reply.siblings.into_iter().map(|it| it.value.to_vec()).collect())
}

/// Returns the name of the test key with index `i`.
pub fn format_test_key(i: usize) -> String {
    format!("key-{i}")
}

/// Writes `count` keys sequentially. Each key's value is `value` followed by the key's index.
pub fn put_all(
    cluster: &impl TestCluster,
    client: &Client,
    keyspace: &str,
    count: usize,
    value: &str,
) {
    for i in 0..count {
        let value = format!("{value}-{i}").into_bytes();
        put(cluster, client, keyspace, &format_test_key(i), value, None).expect("put failed");
    }
}

/// Asserts that every key written by [`put_all`] has exactly the expected value when read with
/// quorum `r`. The reads are distributed round-robin across the nodes.
pub fn assert_all_present(
    cluster: &impl TestCluster,
    keyspace: &str,
    count: usize,
    value: &str,
    r: u32,
) {
    for i in 0..count {
        let client = cluster.client(i % cluster.active_nodes().len());
        let found =
            get(cluster, &client, keyspace, &format_test_key(i), Some(r)).expect("get failed");
        assert_eq!(
            found,
            [format!("{value}-{i}").into_bytes()],
            "{keyspace}/{}",
            format_test_key(i)
        );
    }
}

/// Returns the error code in a node's error response.
pub fn extract_error_code(status: &tonic::Status) -> ErrorCode {
    detail(status).map_or(ErrorCode::Unspecified, |detail| detail.code())
}

/// Parses the output of a command that was run with `-o json`.
pub fn parse_json_output(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes)
        .unwrap_or_else(|_| panic!("invalid JSON: {}", to_string_lossy(bytes)))
}

/// Asserts that a command exited with status `code`.
pub fn assert_exit_code(output: &Output, code: i32) {
    let printed =
        || format!("{}\n{}", to_string_lossy(&output.stdout), to_string_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{}", printed());
}

/// Fetches each member's record count, including hints, keyed by node name.
pub fn fetch_record_counts(
    cluster: &impl TestCluster,
    client: &Client,
) -> Option<BTreeMap<String, u64>> {
    let request = GetClusterRequest::default();
    let view = cluster.block_on(async { client.admin().get_cluster(request).await }).ok()?;
    let nodes = view.into_inner().nodes.into_iter();
    nodes.map(|node| Some((node.name, node.stats?.keys))).collect()
}
