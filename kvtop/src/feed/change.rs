//! Plans and applies cluster changes, using the same RPCs as kvctl.

use crate::change::{AdminAction, AdminRequest, AdminResponse};
use proto::client::{Client, root_cause};
use proto::env::filled;
use proto::error::detail;
use proto::rpc::Rpc;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{
    ApplyPlanRequest, Change, DrainRequest, ErrorCode, MakePlanRequest, Op, OpsAction, OpsRequest,
    Plan, RepairRequest,
};
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;

/// Timeout for admin requests. The timeout is long because planning is slow in large clusters, and
/// because the nodes must agree on a change before the server responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum length of the operator name, in bytes. This matches the limit that the cluster enforces.
const OPERATOR_BYTES_MAX: usize = 64;

/// Sends an admin request through `client` and returns the outcome. Fails without sending anything
/// if no node is connected.
pub(super) async fn send_request(client: Option<Client>, request: AdminRequest) -> AdminResponse {
    let Some(client) = client else {
        let message = "cannot send the request: not connected to any node";
        return AdminResponse::Failed(vec![message.into(), "state  nothing was changed".into()]);
    };
    match request {
        AdminRequest::Plan(change) => match make_plan(&client, vec![wrap_change(change)]).await {
            Ok(plan) => AdminResponse::Planned(Box::new(plan)),
            Err(status) => build_failure_response(&status, Some("nothing was changed")),
        },
        AdminRequest::Apply(plan) => apply_plan(&client, *plan).await,
        AdminRequest::Perform(action) => match perform_action(&client, action).await {
            Ok(message) => AdminResponse::Done(message),
            Err(status) => build_failure_response(&status, None),
        },
    }
}

fn wrap_change(kind: ChangeKind) -> Change {
    Change { change: Some(kind) }
}

async fn make_plan(client: &Client, changes: Vec<Change>) -> Result<Plan, Status> {
    call_with_timeout(client, MakePlanRequest { changes, bytes_per_second: None }).await
}

/// Applies a plan. The operation is given a client-generated name, so that the user can look it up
/// if the response is lost.
async fn apply_plan(client: &Client, accepted: Plan) -> AdminResponse {
    let Ok(random) = getrandom::u64() else {
        return AdminResponse::Failed(vec!["failed to generate a random operation name".into()]);
    };
    // Use the format of kvctl's generated names, which kvctl omits from listings.
    let name = format!("kvctl-{random:016x}");
    let changes = accepted.changes;
    let request = ApplyPlanRequest {
        changes: changes.clone(),
        digest: accepted.digest,
        op_id: name.clone(),
        by: operator_name(),
        force: accepted.forces,
        bytes_per_second: None,
    };
    let status = match call_with_timeout(client, request).await {
        Ok(op) => return AdminResponse::Done(format_started_message(&op)),
        Err(status) => status,
    };
    match detail(&status).map(|detail| detail.code()) {
        Some(ErrorCode::PlanStale) => match make_plan(client, changes).await {
            Ok(plan) => AdminResponse::Stale(Box::new(plan)),
            Err(status) => build_failure_response(&status, Some("nothing was changed")),
        },
        Some(_) => build_failure_response(&status, None),
        // The node did not reject the plan, so the outcome is unknown.
        None => AdminResponse::Failed(vec![
            format!("no response: {}", root_cause(&status)),
            "state  the cluster may still have applied the plan".into(),
            format!("try    kvctl ops show {name}"),
        ]),
    }
}

fn format_started_message(op: &Op) -> String {
    format!("{} started: {}. Press 7 to see its progress", op.id, op.lines.join(", "))
}

async fn perform_action(client: &Client, action: AdminAction) -> Result<String, Status> {
    match action {
        AdminAction::Change(_) => Err(Status::internal(
            "internal error: this change must be planned before it is applied",
        )),
        AdminAction::SetServing { node, on } => {
            let request = DrainRequest { node: node.clone(), on: !on };
            let left = call_with_timeout(client, request).await?.requests;
            Ok(match on {
                true => format!("{node} accepts client requests again"),
                false => format!("{node} rejects new client requests; {left} still in flight"),
            })
        }
        AdminAction::SetTransferring { op, on } => {
            let action = if on { OpsAction::Resume } else { OpsAction::Pause };
            let request =
                OpsRequest { action: action.into(), op: op.clone(), ..Default::default() };
            call_with_timeout(client, request).await?;
            Ok(format!("{op} {}", if on { "has resumed" } else { "is paused" }))
        }
        AdminAction::Repair { node } => {
            let request = RepairRequest { start: true, node: node.clone() };
            let reply = call_with_timeout(client, request).await?;
            match reply.nodes.iter().find(|view| !view.error.is_empty()) {
                Some(view) => Err(Status::unavailable(format!("{}: {}", view.node, view.error))),
                None => Ok(format!("{node} started anti-entropy. Press 3 to see its progress")),
            }
        }
    }
}

async fn call_with_timeout<R: Rpc>(client: &Client, request: R) -> Result<R::Reply, Status> {
    match timeout(RESPONSE_TIMEOUT, client.call(request, None)).await {
        Ok(response) => response,
        Err(_) => {
            let message =
                format!("the node did not respond within {} s", RESPONSE_TIMEOUT.as_secs());
            Err(Status::deadline_exceeded(message))
        }
    }
}

/// Converts a gRPC error status into a failure response. `state` is a fallback description of the
/// cluster's state after the failure, used if the error does not include one.
fn build_failure_response(status: &Status, state: Option<&str>) -> AdminResponse {
    let Some(error) = detail(status) else {
        let message = if status.message().is_empty() {
            root_cause(status)
        } else {
            status.message().to_owned()
        };
        let state = state.map(|state| format!("state  {state}"));
        return AdminResponse::Failed([Some(message), state].into_iter().flatten().collect());
    };
    let state = if error.state.is_empty() { state.unwrap_or_default() } else { &error.state };
    let lines = [("", &*error.what), ("why    ", &*error.why), ("state  ", state)];
    let lines = lines.into_iter().chain([("try    ", &*error.advice)]);
    let present = lines.filter(|(_, text)| !text.is_empty());
    AdminResponse::Failed(present.map(|(name, text)| format!("{name}{text}")).collect())
}

/// Returns the operator's identity as `user@host`, which the cluster records in its audit log.
fn operator_name() -> String {
    let env = filled(|name| std::env::var(name).ok());
    let user = env("USER").or_else(|| env("LOGNAME")).unwrap_or_else(|| "unknown".to_owned());
    let host = proto::env::hostname().or_else(|| env("HOSTNAME"));
    let mut identity = format!("{user}@{}", host.unwrap_or_else(|| "unknown".to_owned()));
    while identity.len() > OPERATOR_BYTES_MAX {
        identity.pop();
    }
    identity
}
