//! Plans and applies cluster changes, using the same RPCs as kvctl.

use crate::change::{AdminAction, Answer, Request};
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
use tonic::{Code, Status};

/// Timeout for admin requests. It is long because planning is slow in large clusters and the nodes
/// must agree on a change before responding.
const ANSWER_MAX: Duration = Duration::from_secs(20);

/// Maximum length in bytes of the operator name that the cluster accepts.
const BY_BYTES_MAX: usize = 64;

/// Sends an admin request through `client` and returns the outcome. Fails without sending anything
/// if no node is connected.
pub(super) async fn ask(client: Option<Client>, request: Request) -> Answer {
    let Some(client) = client else {
        let what = "cannot send the request: not connected to any node";
        return Answer::Failed(vec![what.into(), "state  nothing was changed".into()]);
    };
    match request {
        Request::Plan(wanted) => match plan(&client, vec![of(wanted)]).await {
            Ok(plan) => Answer::Planned(Box::new(plan)),
            Err(status) => failed(&status, Some("nothing was changed")),
        },
        Request::Apply(plan) => apply(&client, *plan).await,
        Request::Do(action) => match act(&client, action).await {
            Ok(what) => Answer::Done(what),
            Err(status) => failed(&status, None),
        },
    }
}

fn of(wanted: ChangeKind) -> Change {
    Change { change: Some(wanted) }
}

async fn plan(client: &Client, changes: Vec<Change>) -> Result<Plan, Status> {
    answered(client, MakePlanRequest { changes }).await
}

/// Applies a plan. The operation is given a name so that it can be looked up if the response is
/// lost.
async fn apply(client: &Client, accepted: Plan) -> Answer {
    let Ok(random) = getrandom::u64() else {
        return Answer::Failed(vec!["failed to generate a random operation name".into()]);
    };
    // Use the format of kvctl's generated names, which kvctl omits from listings.
    let name = format!("kvctl-{random:016x}");
    let changes = accepted.changes;
    let request = ApplyPlanRequest {
        changes: changes.clone(),
        digest: accepted.digest,
        op_id: name.clone(),
        by: who(),
        force: accepted.forces,
    };
    let status = match answered(client, request).await {
        Ok(op) => return Answer::Done(begun(&op)),
        Err(status) => status,
    };
    match detail(&status).map(|detail| detail.code()) {
        Some(ErrorCode::PlanStale) => match plan(client, changes).await {
            Ok(plan) => Answer::Stale(Box::new(plan)),
            Err(status) => failed(&status, Some("nothing was changed")),
        },
        Some(_) => failed(&status, None),
        // The node did not reject the plan, so the outcome is unknown.
        None => Answer::Failed(vec![
            format!("no response: {}", root_cause(&status)),
            "state  the cluster may still have applied the plan".into(),
            format!("try    kvctl ops show {name}"),
        ]),
    }
}

fn begun(op: &Op) -> String {
    format!("{} started: {}. Press 7 to see its progress", op.id, op.lines.join(", "))
}

async fn act(client: &Client, action: AdminAction) -> Result<String, Status> {
    match action {
        AdminAction::Change(_) => Err(Status::internal("this change requires a plan")),
        AdminAction::Serving { node, on } => {
            let request = DrainRequest { node: node.clone(), on: !on };
            let left = answered(client, request).await?.requests;
            Ok(match on {
                true => format!("{node} accepts client requests again"),
                false => format!("{node} rejects new client requests; {left} still in flight"),
            })
        }
        AdminAction::Moving { op, on } => {
            let action = if on { OpsAction::Resume } else { OpsAction::Pause };
            let request =
                OpsRequest { action: action.into(), op: op.clone(), ..Default::default() };
            answered(client, request).await?;
            Ok(format!("{op} {}", if on { "has resumed" } else { "is paused" }))
        }
        AdminAction::Repair { node } => {
            let request = RepairRequest { start: true, node: node.clone() };
            let reply = answered(client, request).await?;
            match reply.nodes.iter().find(|view| !view.error.is_empty()) {
                Some(view) => Err(Status::unavailable(format!("{}: {}", view.node, view.error))),
                None => Ok(format!("{node} started anti-entropy. Press 3 to see its progress")),
            }
        }
    }
}

async fn answered<R: Rpc>(client: &Client, request: R) -> Result<R::Reply, Status> {
    match timeout(ANSWER_MAX, client.call(request, None)).await {
        Ok(answer) => answer,
        Err(_) => {
            let what = format!("the node did not respond within {} s", ANSWER_MAX.as_secs());
            Err(Status::deadline_exceeded(what))
        }
    }
}

/// Converts an error status into a failure response. Uses `state` if the error does not report the
/// resulting state itself.
fn failed(status: &Status, state: Option<&str>) -> Answer {
    let Some(told) = detail(status) else {
        let what = match status.code() {
            Code::Unimplemented => "the connected node runs a kvd version that does not support this request".to_owned(),
            _ if status.message().is_empty() => root_cause(status),
            _ => status.message().to_owned(),
        };
        let state = state.map(|state| format!("state  {state}"));
        return Answer::Failed([Some(what), state].into_iter().flatten().collect());
    };
    let state = if told.state.is_empty() { state.unwrap_or_default() } else { &told.state };
    let lines = [("", &*told.what), ("why    ", &*told.why), ("state  ", state)];
    let lines = lines.into_iter().chain([("try    ", &*told.advice)]);
    let said = lines.filter(|(_, text)| !text.is_empty());
    Answer::Failed(said.map(|(name, text)| format!("{name}{text}")).collect())
}

/// Returns `user@host` for the cluster's audit log.
fn who() -> String {
    let env = filled(|name| std::env::var(name).ok());
    let user = env("USER").or_else(|| env("LOGNAME")).unwrap_or_else(|| "unknown".to_owned());
    let host = proto::env::hostname().or_else(|| env("HOSTNAME"));
    let mut who = format!("{user}@{}", host.unwrap_or_else(|| "unknown".to_owned()));
    while who.len() > BY_BYTES_MAX {
        who.pop();
    }
    who
}
