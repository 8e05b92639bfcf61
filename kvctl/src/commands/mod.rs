//! Validates the output format and dispatches to the command's implementation.

mod bulk;
mod cluster;
pub(crate) mod completions;
mod data;
mod help;
mod maintenance;
mod man;
mod schema;
mod topology;
mod version;

use crate::args::format::Format;
use crate::args::{
    Backup, Certs, Cluster, Command, Compact, Debug, Gc, Hints, Keyspaces, Nodes, Plan, Quorum,
    Repair, Ring, Scrub, Siblings,
};
use crate::config::{Settings, TIMEOUT};
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use bulk::{backup, bench, dump, load};
use clap::ValueEnum;
use cluster::{
    check, debug, events, export, history, hot, locate, nodes, ring, status, views, watch,
};
use data::{delete, edit, exists, get, incr, ls, put, resolve, sets, siblings, touch};
use maintenance::jobs::{self, Wanted};
use maintenance::{certs, hints};
use proto::v1::{CompactView, GcView, HintAction, RepairView, ScrubView};
use topology::{init, keyspaces, members, ops, plan, quorum};

/// Runs one command.
pub(crate) async fn run(settings: Settings, command: Command) -> Result<Exit, Failure> {
    let served = formats(&command);
    if let Some(typed) = settings.typed_format {
        check_format(typed, served)?;
    }
    let settings = patient(in_a_form_of(served, settings), &command);
    let connection = Connection::new(&settings);
    let done = dispatch(&settings, &connection, command).await;
    // An answer such as "no such key" comes from a live cluster as well.
    connection.remember().await;
    done
}

/// The formats of a command's answer. `table` is also the form of what has no columns: a value, or
/// nothing at all.
fn formats(command: &Command) -> &'static [Format] {
    use Format::{Json, Jsonl, Name, Raw, Svg, Table, Tsv, Wide};
    match command {
        Command::Get(_) => &[Table, Json, Jsonl, Raw],
        Command::Dump(args) if args.hash => &[Table],
        Command::Dump(args) if args.tree.is_none() => &[Jsonl, Json, Name],
        Command::Bench(args) if !args.clean => &[Table, Wide, Json, Jsonl, Tsv],
        Command::Events(args) if args.follow => &[Table, Jsonl],
        Command::Events(_) => &[Table, Wide, Json, Jsonl, Tsv],
        // They print nothing.
        Command::Bench(_) | Command::Dump(_) | Command::Plan(Plan::Discard { .. }) => &[Table],
        Command::Put(_)
        | Command::Delete(_)
        | Command::Edit(_)
        | Command::Exists(_)
        | Command::Incr(_)
        | Command::Touch(_)
        | Command::Sadd(_)
        | Command::Srem(_)
        | Command::Load(_)
        | Command::Backup(Backup::Restore { .. }) => &[Table, Json, Jsonl],
        Command::Smembers(_) => &[Table, Json, Jsonl, Name, Raw],
        Command::Resolve(args) if args.dry_run => &[Table, Raw],
        Command::Resolve(_) => &[Table, Json, Jsonl],
        Command::Status { watch: Some(_) } => &[Table, Wide, Jsonl],
        Command::Debug(_) => &[Json, Jsonl],
        Command::Ring(Ring::Export) => &[Json, Jsonl, Svg],
        Command::Schema { name } if !name.is_empty() => &[Json, Jsonl],
        Command::Completions { .. } | Command::Man { .. } | Command::Help { .. } => &[Table],
        _ => &[Table, Wide, Json, Jsonl, Tsv, Name],
    }
}

fn check_format(typed: Format, served: &[Format]) -> Result<(), Failure> {
    if served.contains(&typed) {
        return Ok(());
    }
    let name = |format: &Format| {
        let name = format.to_possible_value();
        name.map(|name| name.get_name().to_owned()).unwrap_or_default()
    };
    let served: Vec<String> = served.iter().map(name).collect();
    let what = format!("this command has no -o {}", name(&typed));
    Err(Failure::usage(what).why(format!("it has: {}", served.join(", "))))
}

/// A preference for a form that the command does not have is left aside. One for JSON goes on to hold
/// for its errors.
fn in_a_form_of(served: &[Format], settings: Settings) -> Settings {
    let keeps = served.contains(&settings.format) || settings.format.is_json();
    Settings { format: if keeps { settings.format } else { Format::Table }, ..settings }
}

/// Of a command that waits, `--timeout` is for the whole of it: one call gets no more than usual,
/// or a node that hangs would be all that was ever asked.
fn patient(settings: Settings, command: &Command) -> Settings {
    let waits = matches!(
        command,
        Command::Check(_) | Command::Rebalance(_) | Command::Plan(_) | Command::Ops(_)
    ) || matches!(command, Command::Nodes(nodes) if !matches!(nodes, Nodes::List { .. } | Nodes::Show { .. }))
        || matches!(command, Command::Keyspaces(Keyspaces::Delete { .. }))
        || matches!(command, Command::Quorum(Quorum::Set { .. }));
    match waits {
        true => Settings { timeout: settings.timeout.min(TIMEOUT), ..settings },
        false => settings,
    }
}

async fn dispatch(
    settings: &Settings,
    connection: &Connection,
    command: Command,
) -> Result<Exit, Failure> {
    match command {
        Command::Get(args) => get::run(settings, connection, args).await,
        Command::Put(args) => put::run(settings, connection, args).await,
        Command::Delete(args) => delete::run(settings, connection, args).await,
        Command::Exists(args) => exists::run(settings, connection, args).await,
        Command::Incr(args) => incr::run(settings, connection, args).await,
        Command::Touch(args) => touch::run(settings, connection, args).await,
        Command::Ls(args) => ls::run(settings, connection, args).await,
        Command::Sadd(args) => sets::add(settings, connection, args).await,
        Command::Srem(args) => sets::remove(settings, connection, args).await,
        Command::Smembers(args) => sets::list(settings, connection, args).await,
        Command::Siblings(Siblings::List { prefix, limit }) => {
            siblings::list(settings, connection, prefix, limit).await
        }
        Command::Resolve(args) => resolve::run(settings, connection, args).await,
        Command::Edit(args) => edit::run(settings, connection, args).await,
        Command::Locate(args) => locate::run(settings, connection, args).await,
        Command::Load(args) => load::run(settings, connection, args).await,
        Command::Dump(args) => dump::run(settings, connection, args).await,
        Command::Backup(command) => backup::run(settings, connection, command).await,
        Command::Bench(args) => bench::run(settings, connection, args).await,
        Command::Status { watch: None } => status::run(settings, connection).await,
        Command::Status { watch: Some(every) } => watch::status(settings, connection, every).await,
        Command::Events(args) => events::run(settings, connection, args).await,
        Command::Hot(args) => hot::run(settings, connection, args).await,
        Command::Check(args) => check::run(settings, connection, args).await,
        Command::Nodes(command) => nodes_command(settings, connection, command).await,
        Command::Ring(Ring::Views) => views::run(settings, connection).await,
        Command::Ring(Ring::History) => history::run(settings, connection).await,
        Command::Ring(Ring::Export) => export::run(settings, connection).await,
        Command::Ring(Ring::Show { node, lagging, by }) => {
            ring::show(settings, connection, by, ring::Which { node, lagging }).await
        }
        Command::Keyspaces(command) => keyspaces_command(settings, connection, command).await,
        Command::Quorum(command) => quorum::run(settings, connection, command).await,
        Command::Rebalance(args) => members::rebalance(settings, connection, args).await,
        Command::Plan(command) => plan::run(settings, connection, command).await,
        Command::Ops(command) => ops::run(settings, connection, command).await,
        Command::Scrub(Scrub::Start { node }) => {
            jobs::run::<ScrubView>(settings, connection, Wanted::Start, node).await
        }
        Command::Scrub(Scrub::Status { node }) => {
            jobs::run::<ScrubView>(settings, connection, Wanted::Status, node).await
        }
        Command::Hints(action) => {
            let (action, node, target) = match action {
                Hints::List(of) => (HintAction::List, of.node, of.target),
                Hints::Pause { node } => (HintAction::Pause, node, None),
                Hints::Resume { node } => (HintAction::Resume, node, None),
                Hints::Replay { node } => (HintAction::Replay, node, None),
                Hints::Drop { node, target } => (HintAction::Drop, node, Some(target)),
            };
            hints::run(settings, connection, action, hints::Which { node, target }).await
        }
        Command::Gc(Gc::Run { node }) => {
            jobs::run::<GcView>(settings, connection, Wanted::Start, node).await
        }
        Command::Gc(Gc::Status { node }) => {
            jobs::run::<GcView>(settings, connection, Wanted::Status, node).await
        }
        Command::Certs(Certs::List { node }) => certs::list(settings, connection, node).await,
        Command::Certs(Certs::Reload { node }) => certs::reload(settings, connection, node).await,
        Command::Compact(Compact::Start { node }) => {
            jobs::run::<CompactView>(settings, connection, Wanted::Start, node).await
        }
        Command::Compact(Compact::Status { node }) => {
            jobs::run::<CompactView>(settings, connection, Wanted::Status, node).await
        }
        Command::Repair(Repair::Start { node }) => {
            jobs::run::<RepairView>(settings, connection, Wanted::Start, node).await
        }
        Command::Repair(Repair::Status { node }) => {
            jobs::run::<RepairView>(settings, connection, Wanted::Status, node).await
        }
        Command::Debug(Debug::Bundle) => debug::bundle(settings, connection).await,
        Command::Cluster(Cluster::Init(args)) => init::run(settings, args).await,
        Command::Completions { shell } => completions::run(shell),
        Command::Man { command, out_dir } => man::run(&command, out_dir.as_deref()),
        Command::Schema { name } => schema::run(settings, &name),
        Command::Version => version::run(settings, connection).await,
        Command::Help { topic } => help::run(settings, &topic),
    }
}

async fn nodes_command(
    settings: &Settings,
    connection: &Connection,
    command: Nodes,
) -> Result<Exit, Failure> {
    match command {
        Nodes::List { state, zone, sort } => {
            nodes::list(settings, connection, state, zone, sort).await
        }
        Nodes::Show { node } => nodes::show(settings, connection, &node).await,
        Nodes::Add(args) => members::add(settings, connection, args).await,
        Nodes::Remove(args) => members::remove(settings, connection, args).await,
        Nodes::Replace(args) => members::replace(settings, connection, args).await,
        Nodes::Set(args) => members::set(settings, connection, args).await,
        Nodes::Drain(args) => members::drain(settings, connection, args).await,
        Nodes::Undrain { node } => members::undrain(settings, connection, node).await,
        Nodes::Wait(args) => members::wait(settings, connection, args).await,
    }
}

async fn keyspaces_command(
    settings: &Settings,
    connection: &Connection,
    command: Keyspaces,
) -> Result<Exit, Failure> {
    match command {
        Keyspaces::List => keyspaces::list(settings, connection).await,
        Keyspaces::Show { name } => keyspaces::show(settings, connection, &name).await,
        Keyspaces::Create { name, policy, value_bytes_max } => {
            keyspaces::create(settings, connection, name, policy, value_bytes_max).await
        }
        Keyspaces::Delete { name, propose } => {
            keyspaces::delete(settings, connection, name, propose).await
        }
    }
}
