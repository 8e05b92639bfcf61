//! `ops list|show|wait|pause|resume|throttle|cancel`: inspects and controls operations.

use super::op_output::{print_one, table};
use super::{propose, wait};
use crate::args::{self, Apply};
use crate::commands::cluster::op_calls::{ask, first, one};
use crate::commands::cluster::op_view::OpJson;
use crate::config::Settings;
use crate::confirm::if_protected;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{Answer, Envelope, note};
use proto::v1::change::Change as Wanted;
use proto::v1::{OpState, OpsAction};

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    command: args::Ops,
) -> Result<Exit, Failure> {
    match command {
        args::Ops::List => list(settings, connection).await,
        args::Ops::Show { op } => steer(settings, connection, OpsAction::List, &op, None).await,
        args::Ops::Wait { op, stall_timeout } => {
            let op = one(connection, &op).await?;
            let view = connection.view().await?;
            let ended = wait::follow(settings, connection, op, stall_timeout).await?;
            print_one(settings, &view, &ended)?;
            Ok(propose::exit_of(&ended))
        }
        args::Ops::Pause { op } => steer(settings, connection, OpsAction::Pause, &op, None).await,
        args::Ops::Resume { op } => steer(settings, connection, OpsAction::Resume, &op, None).await,
        args::Ops::Throttle { op, rate } => {
            steer(settings, connection, OpsAction::Throttle, &op, Some(rate)).await
        }
        args::Ops::Cancel { op, apply } => cancel(settings, connection, op, apply).await,
    }
}

async fn list(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
    let reply = ask(connection, OpsAction::List, "", None).await?;
    let view = connection.view().await?;
    let data: Vec<OpJson> = reply.ops.iter().map(OpJson::of).collect();
    let answer = Answer {
        names: reply.ops.iter().map(|op| op.id.clone()).collect(),
        envelope: &Envelope::of_view("kvctl.ops.list/v1", &view, data),
        heading: String::new(),
        table: table(settings, &reply.ops),
    };
    answer.print(settings)?;
    Ok(Exit::Ok)
}

/// Applies `action` to one operation and prints the operation.
async fn steer(
    settings: &Settings,
    connection: &Connection,
    action: OpsAction,
    op: &str,
    rate: Option<u64>,
) -> Result<Exit, Failure> {
    if action != OpsAction::List {
        if_protected(settings, &format!("controlling {op}")).await?;
    }
    let reply = ask(connection, action, op, rate).await?;
    let op = first(reply, op)?;
    if action != OpsAction::List && op.state() == OpState::Done {
        note(settings, &format!("{} has already finished; nothing was changed", op.id));
    }
    let view = connection.view().await?;
    print_one(settings, &view, &op)?;
    Ok(Exit::Ok)
}

async fn cancel(
    settings: &Settings,
    connection: &Connection,
    op: String,
    apply: Apply,
) -> Result<Exit, Failure> {
    propose::change(settings, connection, vec![Wanted::Cancel(op)], None, apply, None).await
}
