//! The subcommands of `ops` and `rebalance`, which inspect and control operations.

use super::op_output::{self, LIST_SCHEMA, format_op, print_op, print_ops};
use super::propose::{self, CHANGE_SCHEMAS};
use super::wait;
use crate::args::ApplyOptions;
use crate::args::units::{parse_duration, parse_rate};
use crate::command::{CHANGE, Properties, READ, Run};
use crate::commands::cluster::op_calls::{extract_op, fetch_op, send_action};
use crate::config::Settings;
use crate::confirm::confirm_if_protected;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{Schema, print_note};
use clap::Args;
use proto::op::is_over;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{Op, OpState, OpsAction};
use std::time::Duration;

/// The documents of a command that controls transfers: the named operation, or all running ones.
const CONTROL_SCHEMAS: &[Schema] = &[op_output::SCHEMA, LIST_SCHEMA];

/// List running and recent operations
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl ops list\n  kvctl ops list -o json")]
pub(crate) struct ListOpsArgs;

impl Run for ListOpsArgs {
    const PROPERTIES: Properties = READ.waiting();
    const SCHEMAS: &[Schema] = &[LIST_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let reply = send_action(connection, OpsAction::List, "", None).await?;
        let view = connection.fetch_overview().await?;
        print_ops(settings, &view, &reply.ops, None)?;
        Ok(Exit::Ok)
    }
}

/// Show an operation's progress and data transfers, including the reason for any stall
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl ops show op-7f3a1b2c\n  kvctl ops show deploy-812")]
pub(crate) struct ShowOpArgs {
    /// Operation ID, or the name given with --op-id
    #[arg(value_name = "OP")]
    op: String,
}

impl Run for ShowOpArgs {
    const PROPERTIES: Properties = READ.waiting();
    const SCHEMAS: &[Schema] = &[op_output::SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let reply = send_action(connection, OpsAction::List, &self.op, None).await?;
        print_op(settings, &connection.fetch_overview().await?, &extract_op(reply, &self.op)?)?;
        Ok(Exit::Ok)
    }
}

/// Wait for an operation to finish. Exits with code 7 if --timeout expires first
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl ops wait op-7f3a1b2c\n  kvctl ops wait deploy-812 --timeout 30m"
)]
pub(crate) struct WaitOpArgs {
    /// Operation ID, or the name given with --op-id
    #[arg(value_name = "OP")]
    op: String,
    /// Stop waiting if the operation makes no progress for this long. The operation itself
    /// keeps running
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
    stall_timeout: Duration,
}

impl Run for WaitOpArgs {
    const PROPERTIES: Properties = READ.waiting();
    const SCHEMAS: &[Schema] = &[op_output::SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let op = fetch_op(connection, &self.op).await?;
        let view = connection.fetch_overview().await?;
        let ended = wait::wait_for_op(settings, connection, op, self.stall_timeout).await?;
        print_op(settings, &view, &ended)?;
        Ok(propose::exit_code_for_op(&ended))
    }
}

/// Show the progress of the running operations
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl rebalance status\n  kvctl rebalance status -o json")]
pub(crate) struct RunningOpsArgs;

impl Run for RunningOpsArgs {
    const PROPERTIES: Properties = READ.waiting();
    const SCHEMAS: &[Schema] = &[LIST_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        print_running_ops(settings, connection).await
    }
}

/// Pause the data transfers of all operations. Client requests are not affected
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl rebalance pause\n  kvctl ops pause op-7f3a1b2c")]
pub(crate) struct PauseArgs {
    /// Operation ID or name. The command affects all operations, unless this one has finished
    #[arg(value_name = "OP")]
    op: Option<String>,
}

impl Run for PauseArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CONTROL_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        control_transfers(settings, connection, OpsAction::Pause, self.op, None).await
    }
}

/// Resume the paused data transfers
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl rebalance resume\n  kvctl ops resume op-7f3a1b2c")]
pub(crate) struct ResumeArgs {
    /// Operation ID or name. The command affects all operations, unless this one has finished
    #[arg(value_name = "OP")]
    op: Option<String>,
}

impl Run for ResumeArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CONTROL_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        control_transfers(settings, connection, OpsAction::Resume, self.op, None).await
    }
}

/// Limit the rate at which each node receives data, until all operations have finished
#[derive(Debug, Args)]
#[command(
    allow_missing_positional = true,
    after_help = "Examples:\n  kvctl rebalance throttle 30MiB/s\n  kvctl ops throttle op-7f3a1b2c none"
)]
pub(crate) struct ThrottleArgs {
    /// Operation ID or name. The command affects all operations, unless this one has finished
    #[arg(value_name = "OP")]
    op: Option<String>,
    /// Maximum transfer rate per node, such as 60MiB/s. `none` and 0 remove the limit
    #[arg(value_name = "RATE", value_parser = parse_rate)]
    rate: u64,
}

impl Run for ThrottleArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CONTROL_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        control_transfers(settings, connection, OpsAction::Throttle, self.op, Some(self.rate)).await
    }
}

/// Pauses, resumes or throttles all transfers. Prints the operation `name`, or all running ones.
async fn control_transfers(
    settings: &Settings,
    connection: &Connection,
    action: OpsAction,
    name: Option<String>,
    rate: Option<u64>,
) -> Result<Exit, Failure> {
    confirm_if_protected(settings, "controlling the data transfers").await?;
    if let Some(name) = name {
        let op = extract_op(send_action(connection, action, &name, rate).await?, &name)?;
        if op.state() == OpState::Done {
            print_note(settings, &format!("{} has already finished; nothing was changed", op.id));
        }
        print_op(settings, &connection.fetch_overview().await?, &op)?;
        return Ok(Exit::Ok);
    }
    if action == OpsAction::Resume {
        send_action(connection, action, "", rate).await?;
        return print_running_ops(settings, connection).await;
    }

    // A request without an ID would restrict the next operation if the current ones have just ended.
    for op in fetch_running_ops(connection).await?.iter().filter(|op| !op.provisional) {
        if !is_over(&extract_op(send_action(connection, action, &op.id, rate).await?, &op.id)?) {
            return print_running_ops(settings, connection).await;
        }
    }
    let failure = Failure::new(Exit::NotFound, "OP_UNKNOWN", "no operation is transferring data");
    Err(failure
        .state("nothing was changed")
        .advice("to limit an operation from its start, add --throttle RATE to its command"))
}

async fn fetch_running_ops(connection: &Connection) -> Result<Vec<Op>, Failure> {
    let mut ops = send_action(connection, OpsAction::List, "", None).await?.ops;
    ops.retain(|op| !is_over(op));
    Ok(ops)
}

async fn print_running_ops(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
    let ops = fetch_running_ops(connection).await?;
    let text = if ops.is_empty() {
        "no operation is running\n".to_owned()
    } else {
        Vec::from_iter(ops.iter().map(|op| format_op(settings, op))).join("\n")
    };
    print_ops(settings, &connection.fetch_overview().await?, &ops, Some(&text))?;
    Ok(Exit::Ok)
}

/// Cancel a running operation and revert its changes. Data that has not been transferred yet
/// stays on its current nodes. A joining node that is down is removed as dead
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl ops cancel op-7f3a1b2c")]
pub(crate) struct CancelOpArgs {
    /// Operation ID, or the name given with --op-id
    #[arg(value_name = "OP")]
    op: String,
    #[command(flatten)]
    apply: ApplyOptions,
}

impl Run for CancelOpArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self { op, apply } = self;
        propose::plan_and_apply(settings, connection, vec![ChangeKind::Cancel(op)], None, apply)
            .await
    }
}
