//! The common workflow for cluster changes: create a plan, display it, ask for confirmation, apply
//! it and wait for the resulting operation to finish.

use super::{op_output, plan_view, wait};
use crate::advice;
use crate::args::{ApplyOptions, ProposeOptions};
use crate::change::Change;
use crate::commands::cluster::op_calls;
use crate::commands::cluster::op_view::GENERATED_NAME_PREFIX;
use crate::config::Settings;
use crate::confirm::{ConfirmationPrompt, confirm, require_confirmable};
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{Schema, print_note};
use crate::plan_file::{Plan, SavedPlan};
use crate::poller::Poller;
use proto::env::filled;
use proto::format::hex;
use proto::op::is_over;
use proto::prose::format_names;
use proto::shell::quoted;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{self, ApplyPlanRequest, ClusterView, MakePlanRequest, Op, OpState, OpsAction};
use std::io::{self, Write};

/// The documents of a command that changes the cluster: its plan, or the operation that applies it.
pub(super) const CHANGE_SCHEMAS: &[Schema] = &[crate::plan_file::SCHEMA, op_output::SCHEMA];

/// Maximum length, in bytes, of the requester name (`user@host`) that is recorded in the audit log.
const BY_BYTES_MAX: usize = 64;
/// Maximum number of times that a plan is recreated because another change was decided first.
const REPLANS_MAX: usize = 8;

/// The origin of a plan, which determines what happens if it has become stale.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlanOrigin {
    /// A plan file, which is applied exactly as saved or not at all.
    File,
    /// This command. The plan is recreated as long as its effects stay the same.
    Command,
}

/// Plans the changes and applies the plan if the user confirms it.
pub(crate) async fn propose(
    settings: &Settings,
    connection: &Connection,
    requested: Vec<ChangeKind>,
    propose: ProposeOptions,
) -> Result<Exit, Failure> {
    let ProposeOptions { from, apply } = propose;
    let saved = from.as_deref().map(SavedPlan::read).transpose()?;
    plan_and_apply(settings, connection, requested, saved, apply).await
}

/// Creates a plan for the requested changes and applies it after confirmation. The changes in
/// `saved`, if given, are placed before the requested changes.
pub(crate) async fn plan_and_apply(
    settings: &Settings,
    connection: &Connection,
    requested: Vec<ChangeKind>,
    saved: Option<SavedPlan>,
    apply: ApplyOptions,
) -> Result<Exit, Failure> {
    let view = connection.fetch_overview().await?;
    let mut changes = Vec::new();
    if let Some(saved) = &saved {
        saved.check_cluster(&view)?;
        changes = saved.plan.changes_to_wire()?;
    }
    changes.extend(requested.into_iter().map(|change| v1::Change { change: Some(change) }));
    if let Some(done) = attach_to_existing_op(settings, connection, &view, &changes, &apply).await?
    {
        return Ok(done);
    }
    let plan = request_plan(connection, changes, apply.throttle).await?;
    review_and_apply(settings, connection, &view, &plan, PlanOrigin::Command, &apply).await
}

/// If the operation named by `--op-id` already exists, waits for it to finish and returns the exit
/// code. Otherwise returns `None`.
///
/// Attaching to the existing operation makes the command idempotent. A repeated command would
/// otherwise create a new plan, find the change already applied, and fail.
///
/// # Errors
///
/// Fails if the operation made other changes than `changes`. An empty list matches any operation,
/// because a plan that is derived from the cluster's state is empty once it has been applied.
pub(crate) async fn attach_to_existing_op(
    settings: &Settings,
    connection: &Connection,
    view: &ClusterView,
    changes: &[v1::Change],
    apply: &ApplyOptions,
) -> Result<Option<Exit>, Failure> {
    let Some(name) = apply.op_id.as_deref().filter(|_| !apply.dry_run) else {
        return Ok(None);
    };
    let Some(mut op) = op_calls::find_op(connection, name).await? else {
        return Ok(None);
    };
    if !changes.is_empty() {
        // The cluster compares encodings, and the first request was converted from a plan.
        let normalize = |change: &v1::Change| {
            Change::from_wire(change).map_or_else(|| Ok(change.clone()), |known| known.to_wire())
        };
        // Without a plan digest, the request cannot start an operation.
        let request = ApplyPlanRequest {
            changes: changes.iter().map(normalize).collect::<Result<_, _>>()?,
            op_id: name.to_owned(),
            by: format_requester(),
            force: apply.force.clone(),
            ..ApplyPlanRequest::default()
        };
        let action = "checking the operation ID";
        op = connection.call(action, RetryPolicy::Read, |_| request.clone()).await?;
    }
    let is_confirmed = !changes.is_empty() && op.stuck.iter().any(|stall| stall.step == "confirm");
    let outcome = if is_confirmed { "it is now confirmed" } else { "no new operation was started" };
    let alias = if op.id == name { String::new() } else { format!(" as {}", op.id) };
    print_note(settings, &format!("{name} already exists{alias}; {outcome}"));
    finish_op(settings, connection, view, op, apply, is_confirmed).await.map(Some)
}

/// Asks the cluster to create a plan for the changes.
pub(crate) async fn create_plan(
    connection: &Connection,
    changes: Vec<v1::Change>,
) -> Result<Plan, Failure> {
    request_plan(connection, changes, None).await
}

async fn request_plan(
    connection: &Connection,
    changes: Vec<v1::Change>,
    bytes_per_second: Option<u64>,
) -> Result<Plan, Failure> {
    let request = MakePlanRequest { changes, bytes_per_second };
    let plan = connection.call("creating a plan", RetryPolicy::Read, |_| request.clone()).await?;
    Plan::from_wire(&plan)
}

/// Applies a plan that is part of a command that the user has already confirmed.
pub(crate) async fn apply_unattended(connection: &Connection, plan: &Plan) -> Result<(), Failure> {
    apply_or_replan(connection, plan, &ApplyOptions::default()).await.map(drop)
}

/// Retries a rejected change until the timeout. The previous layout may still be propagating.
pub(crate) async fn retry_while_unsettled<F: Future<Output = Result<(), Failure>>>(
    connection: &Connection,
    change: impl Fn() -> F,
) -> Result<(), Failure> {
    let mut poller = Poller::new(Some(connection.settings().timeout));
    loop {
        let Err(failure) = change().await else { return Ok(()) };
        let may_be_transient = matches!(failure.code(), "PLAN_REFUSED" | "PLAN_STALE");
        if !may_be_transient || !poller.sleep_until_next_poll().await {
            return Err(failure);
        }
    }
}

/// Shows a plan and applies it if the user confirms.
pub(crate) async fn review_and_apply(
    settings: &Settings,
    connection: &Connection,
    view: &ClusterView,
    plan: &Plan,
    origin: PlanOrigin,
    apply: &ApplyOptions,
) -> Result<Exit, Failure> {
    let running = Vec::from_iter(view.ops.iter().map(|op| op.id.clone()));
    let running = format_names(&running, "", "");
    let plan = &match apply.throttle {
        Some(rate) => add_rate_limit(plan.clone(), rate, running.as_deref()),
        None => plan.clone(),
    };
    if apply.dry_run || plan.lines.is_empty() {
        plan_view::print(settings, &plan_view::wrap_in_envelope(view, plan), &view.name)?;
        if !plan.forces.is_empty() {
            print_note(settings, &format!("this plan requires --force={}", plan.forces.join(",")));
        }
        return Ok(Exit::Ok);
    }
    confirm_plan(settings, &view.name, plan, apply).await?;
    let op = match origin {
        PlanOrigin::File => send_apply_request(connection, plan, apply).await?,
        PlanOrigin::Command => apply_or_replan(connection, plan, apply).await?,
    };
    if op.provisional && op.state() == OpState::Running {
        print_note(
            settings,
            &format!("{} is provisional until a majority of the nodes is reachable", op.id),
        );
    }
    let is_cancellation = plan.changes.iter().any(|change| matches!(change, Change::Cancel { .. }));
    if let Some(running) = running.filter(|_| !is_over(&op) && !apply.no_wait && !is_cancellation) {
        let note = format!("{} may not complete before {running}; --no-wait skips the wait", op.id);
        print_note(settings, &note);
    }
    let id = op.id.clone();
    let exit = finish_op(settings, connection, view, op, apply, true).await?;
    if exit == Exit::Ok && !apply.no_wait && plan.changes.iter().all(Change::can_be_undone) {
        let undo = format!("kvctl plan create --undo {id} --out {id}-undo.json");
        print_note(settings, &format!("to revert it: {undo}"));
    }
    Ok(exit)
}

/// Returns the plan as it runs with `--throttle`. `running` names the operations in progress.
fn add_rate_limit(mut plan: Plan, bytes_per_second: u64, running: Option<&str>) -> Plan {
    // A saved plan has estimated its duration at another rate.
    if bytes_per_second != plan.bytes_per_second {
        (plan.bytes_per_second, plan.duration_s) = (bytes_per_second, 0);
    }
    plan.warnings.extend(running.map(|ops| format!("the rate limit also applies to {ops}")));
    plan
}

/// Displays the plan and asks the user to confirm it. Fails if the user declines, or if a failing
/// safety check was not overridden with `--force`.
async fn confirm_plan(
    settings: &Settings,
    cluster: &str,
    plan: &Plan,
    apply: &ApplyOptions,
) -> Result<(), Failure> {
    let will_ask = !settings.yes && !settings.unattended;
    // In JSON mode the plan is included in the error, which must remain the only line on stderr.
    if will_ask || !(settings.quiet || settings.format.is_json()) {
        let text = plan_view::render(settings, plan, cluster, settings.stderr);
        let _ = write!(io::stderr(), "{text}");
    }
    let as_json = || serde_json::to_value(plan).unwrap_or_default();
    require_confirmable(settings, "applying the plan")
        .and_then(|()| check_safety_overrides(plan, apply))
        .map_err(|failure| failure.field("plan", as_json()))?;
    let question = ConfirmationPrompt {
        action: "applying the plan".to_owned(),
        details: Vec::new(),
        prompt: format!("Apply to {cluster}?"),
    };
    confirm(settings, question).await
}

fn check_safety_overrides(plan: &Plan, apply: &ApplyOptions) -> Result<(), Failure> {
    let missing: Vec<&str> = plan
        .forces
        .iter()
        .filter(|check| !apply.force.contains(check))
        .map(String::as_str)
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    let missing = missing.join(",");
    let message = format!("the plan fails these safety checks: {missing}");
    Err(Failure::new(Exit::Refused, "PLAN_REFUSED", message)
        .state("nothing was changed")
        .advice(advice::format_rerun_command(&format!("--force={missing}")))
        .field("force", missing.into()))
}

/// Applies a plan. If another change is decided first, applies an equivalent new plan instead.
pub(super) async fn apply_or_replan(
    connection: &Connection,
    plan: &Plan,
    apply: &ApplyOptions,
) -> Result<Op, Failure> {
    let is_stale = |it: &Failure| it.code() == "PLAN_STALE" && !it.is_outcome_unknown();
    // Only this error refers to the plan that the operator has seen.
    let stale = match send_apply_request(connection, plan, apply).await {
        Err(failure) if is_stale(&failure) => failure,
        outcome => return outcome,
    };
    for _ in 0..REPLANS_MAX {
        let new = create_plan(connection, plan.changes_to_wire()?).await.ok();
        let Some(new) = new.filter(|new| is_equivalent(plan, new)) else { break };
        match send_apply_request(connection, &new, apply).await {
            Err(failure) if is_stale(&failure) => {}
            outcome => return outcome,
        }
    }
    Err(stale)
}

/// Returns whether the operator's confirmation of `confirmed` also covers `new`.
fn is_equivalent(confirmed: &Plan, new: &Plan) -> bool {
    (&new.lines, &new.losses) == (&confirmed.lines, &confirmed.losses)
        && new.warnings.iter().all(|warning| confirmed.warnings.contains(warning))
        && new.copies_moved <= confirmed.copies_moved + confirmed.copies_moved / 10
}

/// Asks the cluster to apply a plan. The request always names the operation, using a generated name
/// if `--op-id` was not given. The name acts as an idempotency key, so the request can safely be
/// retried after a lost connection.
async fn send_apply_request(
    connection: &Connection,
    plan: &Plan,
    apply: &ApplyOptions,
) -> Result<Op, Failure> {
    let op_id = match &apply.op_id {
        Some(name) => name.clone(),
        None => generate_op_name()?,
    };
    let request = ApplyPlanRequest {
        changes: plan.changes_to_wire()?,
        digest: plan.digest_bytes()?.into(),
        op_id: op_id.clone(),
        by: format_requester(),
        force: apply.force.clone(),
        bytes_per_second: apply.throttle,
    };
    let applied =
        connection.call("applying the plan", RetryPolicy::Write, |_| request.clone()).await;
    match applied {
        Ok(op) => Ok(op),
        // Check this first: if one node applied the plan without responding, the next node reports
        // it as stale.
        Err(failure) if failure.is_outcome_unknown() => Err(failure
            .state("the cluster may have applied the plan, but did not confirm it")
            .advice(format!("kvctl ops show {}", quoted(&op_id)))),
        Err(failure) if failure.code() == "PLAN_STALE" => {
            Err(explain_stale_plan(connection, plan, failure).await)
        }
        Err(failure) => Err(failure),
    }
}

/// Adds details to the error for a stale plan. Recomputes the plan for the same changes and lists
/// how the new plan differs from the stale one.
async fn explain_stale_plan(connection: &Connection, plan: &Plan, failure: Failure) -> Failure {
    let failure =
        failure.state("nothing was changed").advice("review the differences and create a new plan");
    let new_plan = match plan.changes_to_wire() {
        Ok(changes) => create_plan(connection, changes).await,
        Err(unknown) => Err(unknown),
    };
    let lines = match new_plan {
        Ok(now) if now.digest == plan.digest => {
            vec!["a new plan would be identical; the conflict no longer exists".to_owned()]
        }
        Ok(now) => plan_view::describe_differences(plan, &now),
        Err(reason) => vec![format!("failed to create a new plan: {reason}")],
    };
    failure.field("differences", lines.clone().into()).lines(lines)
}

/// Sets the rate limit of a running operation, and returns the operation.
async fn set_throttle(connection: &Connection, op: &Op, rate: u64) -> Result<Op, Failure> {
    let sent = op_calls::send_action(connection, OpsAction::Throttle, &op.id, Some(rate)).await;
    sent.and_then(|reply| op_calls::extract_op(reply, &op.id)).map_err(|failure| {
        Failure::new(Exit::Partial, "INCOMPLETE", "failed to set the rate limit")
            .why(failure.summary())
            .state(format!("{} continues without that limit", op.id))
            .advice(format!("kvctl rebalance throttle {rate}B/s"))
    })
}

/// Waits for the operation to finish, unless `--no-wait` was given, and then prints it. `changed` is
/// whether this command changed the cluster.
async fn finish_op(
    settings: &Settings,
    connection: &Connection,
    view: &ClusterView,
    mut op: Op,
    apply: &ApplyOptions,
    changed: bool,
) -> Result<Exit, Failure> {
    // An earlier run may have started the operation with another limit.
    if let Some(rate) = apply.throttle.filter(|rate| *rate != op.throttle && !is_over(&op)) {
        op = set_throttle(connection, &op, rate).await?;
    }
    if apply.no_wait {
        print_note(settings, &format!("to wait for it: kvctl ops wait {}", op.id));
        op_output::print_op_as(settings, view, &op, Some(changed), &format!("{}\n", op.id))?;
        return Ok(Exit::Ok);
    }
    let ended = wait::wait_for_op(settings, connection, op, apply.stall_timeout).await?;
    let text = op_output::format_op(settings, &ended);
    op_output::print_op_as(settings, view, &ended, Some(changed), &text)?;
    Ok(exit_code_for_op(&ended))
}

/// Returns the exit code for a command that waited for an operation.
pub(crate) fn exit_code_for_op(ended: &Op) -> Exit {
    if ended.state() == OpState::Cancelled || proto::op::has_failed(ended) {
        Exit::NegativeResult
    } else {
        Exit::Ok
    }
}

fn generate_op_name() -> Result<String, Failure> {
    let mut random = [0; 8];
    getrandom::fill(&mut random).map_err(|error| Failure::internal(error.to_string()))?;
    Ok(format!("{GENERATED_NAME_PREFIX}{}", hex(&random)))
}

/// Returns `user@host` for the cluster's audit log.
pub(super) fn format_requester() -> String {
    let env = filled(|name| std::env::var(name).ok());
    let user = env("USER").or_else(|| env("LOGNAME")).unwrap_or_else(|| "unknown".to_owned());
    let host = proto::env::hostname().or_else(|| env("HOSTNAME"));
    let mut who = format!("{user}@{}", host.unwrap_or_else(|| "unknown".to_owned()));
    while who.len() > BY_BYTES_MAX {
        who.pop();
    }
    who
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan_file::tests::sample_plan;

    #[test]
    fn safety_check_is_overridden_only_if_force_names_it() {
        let apply = |force: &[&str]| ApplyOptions {
            force: force.iter().map(|check| (*check).to_owned()).collect(),
            ..ApplyOptions::default()
        };
        assert_eq!(
            check_safety_overrides(&sample_plan(), &apply(&[])).unwrap_err().exit,
            Exit::Refused
        );
        assert!(check_safety_overrides(&sample_plan(), &apply(&["disk"])).is_err());
        assert!(check_safety_overrides(&sample_plan(), &apply(&["disk", "data-loss"])).is_ok());
    }

    #[test]
    fn requester_name_fits_the_cluster_limit() {
        let by = format_requester();
        assert!(by.contains('@') && by.len() <= BY_BYTES_MAX, "{by}");
        assert_ne!(generate_op_name().unwrap(), generate_op_name().unwrap());
    }
}
