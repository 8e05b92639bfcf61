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
use crate::args::properties::Properties;
use crate::args::{
    CertsCommand, ClusterCommand, Command, CompactCommand, Debug, GcCommand, HintsCommand,
    KeyspacesCommand, KvtopPermissions, NodesCommand, RegionsCommand, RepairCommand, RingCommand,
    ScrubCommand, SiblingsCommand,
};
use crate::config::{DEFAULT_TIMEOUT, Settings};
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::{DEFAULT_N, keyspace_from_options};
use crate::region::Locality;
use crate::signals::wait_until_stdout_is_closed;
use bulk::{backup, bench, dump, load};
use clap::ValueEnum;
use cluster::{
    check, debug, events, export, history, hot, locate, nodes, regions, ring, status, views, watch,
};
use data::{delete, edit, exists, get, incr, ls, put, resolve, sets, siblings, touch};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use maintenance::jobs::{self, JobAction};
use maintenance::{acknowledge_loss, certs, hints, lost_keys};
use proto::v1::{
    AcknowledgeLossRequest, CompactView, GcView, HintAction, Keyspace, RepairView, ScrubView,
};
use topology::{cluster_settings, init, keyspaces, members, ops, plan, quorum};

type CommandFuture<'a> = BoxFuture<'a, Result<Exit, Failure>>;

/// Runs a parsed kvctl subcommand and returns its exit code.
pub(crate) async fn run(settings: Settings, command: Command) -> Result<Exit, Failure> {
    let properties = command.properties();
    let supported = properties.formats;
    if let Some(requested) = settings.format_flag {
        check_format_supported(requested, supported)?;
    }
    if settings.locality != Locality::default() && !properties.sends_key_requests {
        let message = "this command does not support --consistency or --local-region";
        return Err(
            Failure::usage(message).why("they apply only to commands that read or write keys")
        );
    }
    if settings.allows_region_failover && !properties.sends_key_requests {
        return Err(Failure::usage("this command does not support --allow-region-failover")
            .why("it applies only to commands that read or write keys"));
    }
    let settings =
        cap_request_timeout(fall_back_to_supported_format(supported, settings), properties);
    let connection = Connection::new(&settings);
    let done = tokio::select! {
        biased;
        done = dispatch(&settings, &connection, command) => done,
        () = wait_until_stdout_is_closed(), if properties.streams => Err(Failure::broken_pipe()),
    };
    // With JSON output, an error must be the only text on stderr.
    if done.is_ok() || !settings.format.is_json() {
        connection.report_failover();
    }
    // An error response such as "key not found" also shows that the cluster is reachable.
    connection.refresh_seed_cache().await;
    done
}

fn check_format_supported(requested: Format, supported: &[Format]) -> Result<(), Failure> {
    if supported.contains(&requested) {
        return Ok(());
    }
    let name = |format: &Format| {
        let name = format.to_possible_value();
        name.map(|name| name.get_name().to_owned()).unwrap_or_default()
    };
    let supported: Vec<String> = supported.iter().map(name).collect();
    let message = format!("this command does not support -o {}", name(&requested));
    Err(Failure::usage(message).why(format!("supported formats: {}", supported.join(", "))))
}

/// Switches the output format to `table` if the command does not support the configured format. A
/// JSON format is kept even if the command has no JSON output, so that errors are still printed as
/// JSON.
fn fall_back_to_supported_format(supported: &[Format], settings: Settings) -> Settings {
    let keeps = supported.contains(&settings.format) || settings.format.is_json();
    Settings { format: if keeps { settings.format } else { Format::Table }, ..settings }
}

/// Caps the per-request timeout for commands that wait for a condition. For these commands
/// `--timeout` limits the total wait, so without the cap a single unresponsive node could consume
/// the entire timeout.
fn cap_request_timeout(settings: Settings, properties: Properties) -> Settings {
    if !properties.waits {
        return settings;
    }
    Settings { timeout: settings.timeout.min(DEFAULT_TIMEOUT), ..settings }
}

/// Rejects a command that kvtop may not run.
pub(crate) fn check_allowed_in_kvtop(
    command: &Command,
    permissions: KvtopPermissions,
) -> Result<(), Failure> {
    let properties = command.properties();
    if properties.needs_terminal {
        return Err(Failure::usage("cannot run an editor inside kvtop")
            .why("the editor needs its own terminal")
            .state("nothing was run")
            .advice("run the same command in a shell"));
    }
    if permissions == KvtopPermissions::ReadOnly && !properties.is_read_only {
        return Err(Failure::usage("this command may change the cluster, and kvtop is read-only")
            .state("nothing was run")
            .advice("run the same command in a shell, or restart kvtop with --admin"));
    }
    Ok(())
}

/// Returns the future that runs `command`. Each command's future is boxed to keep the dispatcher's
/// async state machine small.
fn dispatch<'a>(
    settings: &'a Settings,
    connection: &'a Connection,
    command: Command,
) -> CommandFuture<'a> {
    match command {
        Command::Get(args) => get::run(settings, connection, args).boxed(),
        Command::Put(args) => put::run(settings, connection, args).boxed(),
        Command::Delete(args) => delete::run(settings, connection, args).boxed(),
        Command::Exists(args) => exists::run(settings, connection, args).boxed(),
        Command::Incr(args) => incr::run(settings, connection, args).boxed(),
        Command::Touch(args) => touch::run(settings, connection, args).boxed(),
        Command::Ls(args) => ls::run(settings, connection, args).boxed(),
        Command::Watch(args) => data::watch::run(settings, connection, args).boxed(),
        Command::Sadd(args) => sets::add(settings, connection, args).boxed(),
        Command::Srem(args) => sets::remove(settings, connection, args).boxed(),
        Command::Smembers(args) => sets::list(settings, connection, args).boxed(),
        Command::Siblings(SiblingsCommand::List { prefix, limit }) => {
            siblings::list(settings, connection, prefix, limit).boxed()
        }
        Command::Resolve(args) => resolve::run(settings, connection, args).boxed(),
        Command::Edit(args) => edit::run(settings, connection, args).boxed(),
        Command::Locate(args) => locate::run(settings, connection, args).boxed(),
        Command::Load(args) => load::run(settings, connection, args).boxed(),
        Command::Dump(args) => dump::run(settings, connection, args).boxed(),
        Command::Backup(command) => backup::run(settings, connection, command).boxed(),
        Command::Bench(args) => bench::run(settings, connection, args).boxed(),
        Command::Status { watch: None } => status::run(settings, connection).boxed(),
        Command::Status { watch: Some(every) } => {
            watch::watch_status(settings, connection, every).boxed()
        }
        Command::Events(args) => events::run(settings, connection, args).boxed(),
        Command::Clients(args) => cluster::clients::run(settings, connection, args).boxed(),
        Command::Doctor(args) => cluster::doctor::run(settings, connection, args).boxed(),
        Command::Hot(args) => hot::run(settings, connection, args).boxed(),
        Command::Check(args) => check::run(settings, connection, args).boxed(),
        Command::Nodes(command) => dispatch_nodes_command(settings, connection, command),
        Command::Redis(command) => topology::redis::run(settings, connection, command).boxed(),
        Command::Regions(RegionsCommand::List) => regions::list(settings, connection).boxed(),
        Command::Regions(RegionsCommand::Links) => {
            regions::list_links(settings, connection).boxed()
        }
        Command::Regions(RegionsCommand::Rename { region, name, propose }) => {
            topology::regions::rename(settings, connection, region, name, propose).boxed()
        }
        Command::Regions(RegionsCommand::Remove(args)) => {
            topology::regions::remove(settings, connection, args).boxed()
        }
        Command::Ring(RingCommand::Views) => views::run(settings, connection).boxed(),
        Command::Ring(RingCommand::History) => history::run(settings, connection).boxed(),
        Command::Ring(RingCommand::Export) => export::run(settings, connection).boxed(),
        Command::Ring(RingCommand::Show { node, lagging, by }) => {
            ring::show(settings, connection, by, ring::PartitionFilter { node, lagging }).boxed()
        }
        Command::Keyspaces(command) => dispatch_keyspaces_command(settings, connection, command),
        Command::Quorum(command) => quorum::run(settings, connection, command).boxed(),
        Command::Rebalance(args) => members::rebalance(settings, connection, args).boxed(),
        Command::Apply(args) => topology::apply::run(settings, connection, args).boxed(),
        Command::Plan(command) => plan::run(settings, connection, command).boxed(),
        Command::Ops(command) => ops::run(settings, connection, command).boxed(),
        Command::Scrub(ScrubCommand::Start { node }) => {
            jobs::run::<ScrubView>(settings, connection, JobAction::Start, node).boxed()
        }
        Command::Scrub(ScrubCommand::Status { node }) => {
            jobs::run::<ScrubView>(settings, connection, JobAction::Status, node).boxed()
        }
        Command::LostKeys { damaged, limit } => {
            let selection =
                if damaged { lost_keys::Selection::Damaged } else { lost_keys::Selection::Lost };
            lost_keys::run(settings, connection, selection, limit).boxed()
        }
        Command::Hints(action) => {
            let (action, node, target) = match action {
                HintsCommand::List(filter) => (HintAction::List, filter.node, filter.target),
                HintsCommand::Pause { node } => (HintAction::Pause, node, None),
                HintsCommand::Resume { node } => (HintAction::Resume, node, None),
                HintsCommand::Replay { node } => (HintAction::Replay, node, None),
                HintsCommand::Drop { node, target, if_exists, force } => {
                    let filter = hints::HintFilter { node, target: Some(target) };
                    return hints::drop_hints(settings, connection, filter, if_exists, force)
                        .boxed();
                }
            };
            hints::run(settings, connection, action, hints::HintFilter { node, target }).boxed()
        }
        Command::Gc(GcCommand::Run { node }) => {
            jobs::run::<GcView>(settings, connection, JobAction::Start, node).boxed()
        }
        Command::Gc(GcCommand::Status { node }) => {
            jobs::run::<GcView>(settings, connection, JobAction::Status, node).boxed()
        }
        Command::Certs(CertsCommand::List { node }) => {
            certs::list(settings, connection, node).boxed()
        }
        Command::Certs(CertsCommand::Reload { node }) => {
            certs::reload(settings, connection, node).boxed()
        }
        Command::Compact(CompactCommand::Start { node }) => {
            jobs::run::<CompactView>(settings, connection, JobAction::Start, node).boxed()
        }
        Command::Compact(CompactCommand::Status { node }) => {
            jobs::run::<CompactView>(settings, connection, JobAction::Status, node).boxed()
        }
        Command::Repair(RepairCommand::Start { node }) => {
            jobs::run::<RepairView>(settings, connection, JobAction::Start, node).boxed()
        }
        Command::Repair(RepairCommand::Status { node }) => {
            jobs::run::<RepairView>(settings, connection, JobAction::Status, node).boxed()
        }
        Command::Debug(Debug::Bundle) => debug::collect_bundle(settings, connection).boxed(),
        Command::Cluster(ClusterCommand::Init(args)) => init::run(settings, args).boxed(),
        Command::Cluster(ClusterCommand::Settings) => {
            cluster_settings::show(settings, connection).boxed()
        }
        Command::Cluster(ClusterCommand::Set { values, propose }) => {
            cluster_settings::set(settings, connection, values, propose).boxed()
        }
        Command::Completions { shell } => async move { completions::run(shell) }.boxed(),
        Command::Man { command, out_dir } => {
            async move { man::run(&command, out_dir.as_deref()) }.boxed()
        }
        Command::Schema { name } => async move { schema::run(settings, &name) }.boxed(),
        Command::Version => version::run(settings, connection).boxed(),
        Command::Help { topic } => async move { help::run(settings, &topic) }.boxed(),
    }
}

fn dispatch_nodes_command<'a>(
    settings: &'a Settings,
    connection: &'a Connection,
    command: NodesCommand,
) -> CommandFuture<'a> {
    match command {
        NodesCommand::List(args) => nodes::list(settings, connection, args).boxed(),
        NodesCommand::Show { node } => {
            async move { nodes::show(settings, connection, &node).await }.boxed()
        }
        NodesCommand::Add(args) => members::add(settings, connection, args).boxed(),
        NodesCommand::Remove(args) => members::remove(settings, connection, args).boxed(),
        NodesCommand::Replace(args) => members::replace(settings, connection, args).boxed(),
        NodesCommand::Set(args) => members::set(settings, connection, args).boxed(),
        NodesCommand::Hold(args) => cluster_settings::hold(settings, connection, args).boxed(),
        NodesCommand::Drain(args) => members::drain(settings, connection, args).boxed(),
        NodesCommand::Undrain { node } => members::undrain(settings, connection, node).boxed(),
        NodesCommand::AcknowledgeLoss { nodes, dry_run } => {
            acknowledge_loss::run(settings, connection, AcknowledgeLossRequest { nodes, dry_run })
                .boxed()
        }
        NodesCommand::Restart(args) => topology::restart::run(settings, connection, args).boxed(),
        NodesCommand::Wait(args) => members::wait(settings, connection, args).boxed(),
    }
}

fn dispatch_keyspaces_command<'a>(
    settings: &'a Settings,
    connection: &'a Connection,
    command: KeyspacesCommand,
) -> CommandFuture<'a> {
    match command {
        KeyspacesCommand::List => keyspaces::list(settings, connection).boxed(),
        KeyspacesCommand::Show { name } => {
            async move { keyspaces::show(settings, connection, &name).await }.boxed()
        }
        KeyspacesCommand::Create { name, policy, value_bytes_max, tunables, if_not_exists } => {
            let keyspace = tunables.apply_to(Keyspace {
                value_bytes_max: value_bytes_max.unwrap_or(0),
                ..keyspace_from_options(&name, &policy, DEFAULT_N)
            });
            async move {
                let keyspace = keyspaces::fit_default_n(connection, &policy, keyspace).await?;
                if if_not_exists {
                    keyspaces::create_unless_present(settings, connection, keyspace).await
                } else {
                    keyspaces::create(settings, connection, keyspace).await
                }
            }
            .boxed()
        }
        KeyspacesCommand::Set { name, values, propose } => {
            keyspaces::set(settings, connection, name, values, propose).boxed()
        }
        KeyspacesCommand::Truncate { name, if_exists, apply } => {
            keyspaces::truncate(settings, connection, name, if_exists, apply).boxed()
        }
        KeyspacesCommand::Delete { name, if_exists, propose } => {
            keyspaces::delete(settings, connection, name, if_exists, propose).boxed()
        }
    }
}
