//! `ops list|show|wait|pause|resume|throttle|cancel`: inspects and controls operations.

use super::op_output::{build_op_table, print_op};
use super::{propose, wait};
use crate::args::{self, ApplyOptions};
use crate::commands::cluster::op_calls::{extract_op, fetch_op, send_action};
use crate::commands::cluster::op_view::OpJson;
use crate::config::Settings;
use crate::confirm::confirm_if_protected;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{CommandResult, Envelope, print_note};
use proto::v1::change::Change as ChangeKind;
use proto::v1::{OpState, OpsAction};

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    command: args::OpsCommand,
) -> Result<Exit, Failure> {
    match command {
        args::OpsCommand::List => list_ops(settings, connection).await,
        args::OpsCommand::Show { op } => {
            apply_op_action(settings, connection, OpsAction::List, &op, None).await
        }
        args::OpsCommand::Wait { op, stall_timeout } => {
            let op = fetch_op(connection, &op).await?;
            let view = connection.fetch_overview().await?;
            let ended = wait::wait_for_op(settings, connection, op, stall_timeout).await?;
            print_op(settings, &view, &ended)?;
            Ok(propose::exit_code_for_op(&ended))
        }
        args::OpsCommand::Pause { op } => {
            apply_op_action(settings, connection, OpsAction::Pause, &op, None).await
        }
        args::OpsCommand::Resume { op } => {
            apply_op_action(settings, connection, OpsAction::Resume, &op, None).await
        }
        args::OpsCommand::Throttle { op, rate } => {
            apply_op_action(settings, connection, OpsAction::Throttle, &op, Some(rate)).await
        }
        args::OpsCommand::Cancel { op, apply } => cancel_op(settings, connection, op, apply).await,
    }
}

async fn list_ops(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
    let reply = send_action(connection, OpsAction::List, "", None).await?;
    let view = connection.fetch_overview().await?;
    let data: Vec<OpJson> = reply.ops.iter().map(OpJson::from_proto).collect();
    let answer = CommandResult {
        names: reply.ops.iter().map(|op| op.id.clone()).collect(),
        envelope: &Envelope::from_view("kvctl.ops.list/v1", &view, data),
        heading: String::new(),
        table: build_op_table(settings, &reply.ops),
    };
    answer.print(settings)?;
    Ok(Exit::Ok)
}

/// Sends a control action, such as pause or resume, for an admin operation and prints the
/// operation's resulting state.
async fn apply_op_action(
    settings: &Settings,
    connection: &Connection,
    action: OpsAction,
    op: &str,
    rate: Option<u64>,
) -> Result<Exit, Failure> {
    if action != OpsAction::List {
        confirm_if_protected(settings, &format!("controlling {op}")).await?;
    }
    let reply = send_action(connection, action, op, rate).await?;
    let op = extract_op(reply, op)?;
    if action != OpsAction::List && op.state() == OpState::Done {
        print_note(settings, &format!("{} has already finished; nothing was changed", op.id));
    }
    let view = connection.fetch_overview().await?;
    print_op(settings, &view, &op)?;
    Ok(Exit::Ok)
}

async fn cancel_op(
    settings: &Settings,
    connection: &Connection,
    op: String,
    apply: ApplyOptions,
) -> Result<Exit, Failure> {
    propose::plan_and_apply(settings, connection, vec![ChangeKind::Cancel(op)], None, apply, None)
        .await
}
