//! `ops list|show|wait|pause|resume|throttle|cancel`: inspects and controls operations.

use super::op_output::{self, build_op_table, print_op};
use super::propose::{self, CHANGE_SCHEMAS};
use super::wait;
use crate::args::ApplyOptions;
use crate::args::units::{parse_duration, parse_rate};
use crate::command::{CHANGE, Properties, READ, Run};
use crate::commands::cluster::op_calls::{extract_op, fetch_op, send_action};
use crate::commands::cluster::op_view::OpJson;
use crate::config::Settings;
use crate::confirm::confirm_if_protected;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{CommandResult, Envelope, Schema, print_note};
use clap::Args;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{OpState, OpsAction};
use std::time::Duration;

const LIST_SCHEMA: Schema = Schema::enveloped::<Vec<OpJson>>("kvctl.ops.list/v1");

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
        let data: Vec<OpJson> = reply.ops.iter().map(OpJson::from_proto).collect();
        let answer = CommandResult {
            names: reply.ops.iter().map(|op| op.id.clone()).collect(),
            envelope: &Envelope::from_view(LIST_SCHEMA.name, &view, data),
            heading: String::new(),
            table: build_op_table(settings, &reply.ops),
        };
        answer.print(settings)?;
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
        apply_op_action(settings, connection, OpsAction::List, &self.op, None).await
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

/// Pause an operation's data transfers. Client writes are not affected
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl ops pause op-7f3a1b2c")]
pub(crate) struct PauseOpArgs {
    /// Operation ID, or the name given with --op-id
    #[arg(value_name = "OP")]
    op: String,
}

impl Run for PauseOpArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = &[op_output::SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        apply_op_action(settings, connection, OpsAction::Pause, &self.op, None).await
    }
}

/// Resume a paused operation's data transfers
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl ops resume op-7f3a1b2c")]
pub(crate) struct ResumeOpArgs {
    /// Operation ID, or the name given with --op-id
    #[arg(value_name = "OP")]
    op: String,
}

impl Run for ResumeOpArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = &[op_output::SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        apply_op_action(settings, connection, OpsAction::Resume, &self.op, None).await
    }
}

/// Limit the rate at which each node receives data during an operation
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl ops throttle op-7f3a1b2c 30MiB/s\n  kvctl ops throttle op-7f3a1b2c none"
)]
pub(crate) struct ThrottleOpArgs {
    /// Operation ID, or the name given with --op-id
    #[arg(value_name = "OP")]
    op: String,
    /// Maximum transfer rate per node, such as 60MiB/s. Use `none` to remove the limit
    #[arg(value_name = "RATE", value_parser = parse_rate)]
    rate: u64,
}

impl Run for ThrottleOpArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = &[op_output::SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        apply_op_action(settings, connection, OpsAction::Throttle, &self.op, Some(self.rate)).await
    }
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
        propose::plan_and_apply(
            settings,
            connection,
            vec![ChangeKind::Cancel(op)],
            None,
            apply,
            None,
        )
        .await
    }
}
