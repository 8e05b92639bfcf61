//! Has the cluster make plans and changes, by the same calls as kvctl.

use crate::change::{AdminAction, Answer, Request};
use proto::client::{Client, root_cause};
use proto::env::filled;
use proto::error::detail;
use proto::rpc::Rpc;
use proto::v1::change::Change as Wanted;
use proto::v1::{
    ApplyPlanRequest, Change, DrainRequest, ErrorCode, MakePlanRequest, Op, OpsAction, OpsRequest,
    Plan, RepairRequest,
};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};

/// A plan of a large cluster takes a while, and the nodes agree on a change before they answer.
const ANSWER_MAX: Duration = Duration::from_secs(20);

/// Longest name of who asks that the cluster takes, bytes.
const BY_BYTES_MAX: usize = 64;

/// What comes of a request to the node behind `client`; without one, nothing.
pub(super) async fn ask(client: Option<Client>, request: Request) -> Answer {
    let Some(client) = client else {
        let what = "no node is connected that could be asked";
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

fn of(wanted: Wanted) -> Change {
    Change { change: Some(wanted) }
}

async fn plan(client: &Client, changes: Vec<Change>) -> Result<Plan, Status> {
    answered(client, MakePlanRequest { changes }).await
}

/// Applies a plan. It has a name, so that it can be found though the answer is lost.
async fn apply(client: &Client, accepted: Plan) -> Answer {
    let Ok(random) = getrandom::u64() else {
        return Answer::Failed(vec!["no random name for the operation could be made".into()]);
    };
    // As kvctl names those that it names itself, and leaves out of lists.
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
        // The node did not say no: it said nothing.
        None => Answer::Failed(vec![
            format!("no answer: {}", root_cause(&status)),
            "state  the cluster may have taken the plan all the same".into(),
            format!("try    kvctl ops show {name}"),
        ]),
    }
}

fn begun(op: &Op) -> String {
    format!("{} has begun: {}. View 7 shows how far it is", op.id, op.lines.join(", "))
}

async fn act(client: &Client, action: AdminAction) -> Result<String, Status> {
    match action {
        AdminAction::Change(_) => Err(Status::internal("a change needs a plan")),
        AdminAction::Serving { node, on } => {
            let request = DrainRequest { node: node.clone(), on: !on };
            let left = answered(client, request).await?.requests;
            Ok(match on {
                true => format!("{node} takes requests again"),
                false => format!("{node} takes no new requests; {left} are under way"),
            })
        }
        AdminAction::Moving { op, on } => {
            let action = if on { OpsAction::Resume } else { OpsAction::Pause };
            let request =
                OpsRequest { action: action.into(), op: op.clone(), ..Default::default() };
            answered(client, request).await?;
            Ok(format!("{op} {}", if on { "moves copies again" } else { "is paused" }))
        }
        AdminAction::Repair { node } => {
            let request = RepairRequest { start: true, node: node.clone() };
            let reply = answered(client, request).await?;
            match reply.nodes.iter().find(|view| !view.error.is_empty()) {
                Some(view) => Err(Status::unavailable(format!("{}: {}", view.node, view.error))),
                None => Ok(format!("{node} compares its copies. View 3 shows how far it is")),
            }
        }
    }
}

async fn answered<R: Rpc>(client: &Client, request: R) -> Result<R::Reply, Status> {
    match timeout(ANSWER_MAX, client.call(request, None)).await {
        Ok(answer) => answer,
        Err(_) => {
            let what = format!("the node did not answer within {} s", ANSWER_MAX.as_secs());
            Err(Status::deadline_exceeded(what))
        }
    }
}

/// What went wrong, as the cluster says; `state` where it leaves out what is changed.
fn failed(status: &Status, state: Option<&str>) -> Answer {
    let Some(told) = detail(status) else {
        let what = match status.code() {
            Code::Unimplemented => "this node's kvd is too old for that".to_owned(),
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

/// `user@host`, for the cluster's log.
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
