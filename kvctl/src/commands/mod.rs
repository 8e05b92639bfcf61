//! The tree of commands. Each command's module has its arguments, help, properties and steps.

mod bulk;
mod cluster;
pub(crate) mod completions;
mod data;
mod group;
mod help;
mod help_groups;
mod maintenance;
mod man;
pub(crate) mod parser;
pub(crate) mod runner;
mod schema;
mod topology;
mod version;

use crate::args::GlobalArgs;
use crate::command::Properties;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::output::Schema;
use clap::Parser;
use group::{CommandFuture, SchemaCollector, subcommands, topics};

pub(crate) use group::Dispatch;

const AFTER_HELP: &str = "\
Examples:
  kvctl status
  kvctl put user:42 '{\"cart\":[1]}'
  kvctl get user:42
  kvctl get user:42 -o json | jq -r '.siblings[0].value_b64' | base64 -d

Exit codes: kvctl help exit-codes";

/// Command-line client and administration tool for kvd clusters.
#[derive(Debug, Parser)]
#[command(name = "kvctl", version = proto::build::description(), disable_help_subcommand = true, after_help = AFTER_HELP)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

topics! {
    "Keys and values" {
        Get(data::get::GetArgs),
        Put(data::put::PutArgs),
        Delete(data::delete::DeleteArgs),
        Exists(data::exists::ExistsArgs),
        Incr(data::incr::IncrArgs),
        Touch(data::touch::TouchArgs),
        Ls(data::ls::LsArgs),
        Watch(data::watch::WatchArgs),
        Edit(data::edit::EditArgs),
    }
    "Sets" {
        Sadd(data::sets::SaddArgs),
        Srem(data::sets::SremArgs),
        Smembers(data::sets::SmembersArgs),
    }
    "Siblings" {
        #[subcommand]
        Siblings(SiblingsCommand),
        Resolve(data::resolve::ResolveArgs),
    }
    "Bulk data and backups" {
        Load(bulk::load::LoadArgs),
        Dump(bulk::dump::DumpArgs),
        #[subcommand]
        Backup(BackupCommand),
    }
    "Monitoring" {
        Status(cluster::status::StatusArgs),
        Check(cluster::check::CheckArgs),
        Doctor(cluster::doctor::DoctorArgs),
        Events(cluster::events::EventsArgs),
        Incidents(cluster::incidents::IncidentsCommand),
        Clients(cluster::clients::ClientsArgs),
        Hot(cluster::hot::HotArgs),
        #[subcommand]
        Ring(RingCommand),
        Locate(cluster::locate::LocateArgs),
        #[subcommand]
        Debug(DebugCommand),
    }
    "Cluster topology" {
        #[subcommand]
        Cluster(ClusterCommand),
        #[subcommand]
        Nodes(NodesCommand),
        #[subcommand]
        Regions(RegionsCommand),
        #[subcommand]
        Keyspaces(KeyspacesCommand),
        #[subcommand]
        Redis(RedisCommand),
        #[subcommand]
        Quorum(QuorumCommand),
        Rebalance(topology::rebalance::RebalanceCommand),
        Apply(topology::apply::ApplyArgs),
        #[subcommand]
        Plan(PlanCommand),
        #[subcommand]
        Ops(OpsCommand),
    }
    "Maintenance" {
        #[subcommand]
        Repair(RepairCommand),
        #[subcommand]
        Hints(HintsCommand),
        #[subcommand]
        Scrub(ScrubCommand),
        LostKeys(maintenance::lost_keys::LostKeysArgs),
        #[subcommand]
        Gc(GcCommand),
        #[subcommand]
        Compact(CompactCommand),
        #[subcommand]
        Certs(CertsCommand),
    }
    "Other" {
        Bench(bulk::bench::BenchArgs),
        Schema(schema::SchemaArgs),
        Completions(completions::CompletionsArgs),
        Man(man::ManArgs),
        Version(version::VersionArgs),
        Help(help::HelpArgs),
    }
}

subcommands! {
    /// Find keys that have siblings (concurrent values)
    SiblingsCommand {
        List(data::siblings::ListSiblingsArgs),
    }
}

subcommands! {
    /// Create, list, verify, restore and prune backups
    BackupCommand {
        Create(bulk::backup::create::CreateBackupArgs),
        List(bulk::backup::ListBackupsArgs),
        Verify(bulk::backup::verify::VerifyArgs),
        Restore(bulk::backup::restore::RestoreArgs),
        Prune(bulk::backup::prune::PruneArgs),
    }
}

subcommands! {
    /// Inspect, add, remove and reconfigure nodes
    NodesCommand {
        List(cluster::nodes::ListNodesArgs),
        Show(cluster::nodes::ShowNodeArgs),
        Add(topology::members::AddNodesArgs),
        Remove(topology::members::RemoveNodesArgs),
        Replace(topology::members::ReplaceNodeArgs),
        Set(topology::members::SetNodeArgs),
        Hold(topology::cluster_settings::HoldNodeArgs),
        Drain(topology::drain::DrainArgs),
        Undrain(topology::drain::UndrainArgs),
        AcknowledgeLoss(maintenance::acknowledge_loss::AcknowledgeLossArgs),
        Wait(topology::node_wait::WaitNodeArgs),
        Restart(topology::restart::RestartNodesArgs),
    }
}

subcommands! {
    /// List, rename and remove regions
    RegionsCommand {
        List(cluster::regions::ListRegionsArgs),
        Links(cluster::regions::ListLinksArgs),
        Rename(topology::regions::RenameRegionArgs),
        Remove(topology::regions::RemoveRegionArgs),
    }
}

subcommands! {
    /// Inspect the ring and partition placement
    RingCommand {
        Views(cluster::views::RingViewsArgs),
        History(cluster::history::RingHistoryArgs),
        Export(cluster::export::ExportRingArgs),
        Show(cluster::ring::ShowRingArgs),
    }
}

subcommands! {
    /// Create, inspect, reconfigure, truncate and delete keyspaces
    KeyspacesCommand {
        List(topology::keyspaces::ListKeyspacesArgs),
        Show(topology::keyspaces::ShowKeyspaceArgs),
        Create(topology::keyspaces::CreateKeyspaceArgs),
        Set(topology::keyspaces::SetKeyspaceArgs),
        Truncate(topology::keyspaces::TruncateKeyspaceArgs),
        Delete(topology::keyspaces::DeleteKeyspaceArgs),
    }
}

subcommands! {
    /// Map Redis databases to keyspaces
    RedisCommand {
        Create(topology::redis::RedisCreateArgs),
        List(topology::redis::RedisListArgs),
        Map(topology::redis::RedisMapArgs),
        Unmap(topology::redis::RedisUnmapArgs),
    }
}

subcommands! {
    /// Show or change a keyspace's replication settings (N, R and W)
    QuorumCommand {
        Show(topology::quorum::ShowQuorumArgs),
        Set(topology::quorum::SetQuorumArgs),
        Explain(topology::quorum::ExplainQuorumArgs),
        WhatIf(topology::quorum::WhatIfArgs),
    }
}

subcommands! {
    /// Create, inspect and apply plans for cluster changes
    PlanCommand {
        Create(topology::plan::CreatePlanArgs),
        Show(topology::plan::ShowPlanArgs),
        Diff(topology::plan::DiffPlanArgs),
        Export(topology::plan::ExportPlanArgs),
        Apply(topology::plan::ApplyPlanArgs),
        Discard(topology::plan::DiscardPlanArgs),
    }
}

subcommands! {
    /// List and control cluster operations, such as adding a node
    OpsCommand {
        List(topology::ops::ListOpsArgs),
        Show(topology::ops::ShowOpArgs),
        Wait(topology::ops::WaitOpArgs),
        Pause(topology::ops::PauseArgs),
        Resume(topology::ops::ResumeArgs),
        Throttle(topology::ops::ThrottleArgs),
        Cancel(topology::ops::CancelOpArgs),
    }
}

subcommands! {
    /// Verify the stored data and repair damage
    ScrubCommand {
        Start(maintenance::scrub::ScrubStartArgs),
        Status(maintenance::scrub::ScrubStatusArgs),
    }
}

subcommands! {
    /// List and control hints (writes stored for unavailable replicas)
    HintsCommand {
        List(maintenance::hints::HintFilterArgs),
        Pause(maintenance::hints::PauseHintsArgs),
        Resume(maintenance::hints::ResumeHintsArgs),
        Replay(maintenance::hints::ReplayHintsArgs),
        Drop(maintenance::hints::DropHintsArgs),
    }
}

subcommands! {
    /// Compact data files to reclaim disk space
    CompactCommand {
        Start(maintenance::compact::CompactStartArgs),
        Status(maintenance::compact::CompactStatusArgs),
    }
}

subcommands! {
    /// List certificates, or reload them and the access file
    CertsCommand {
        List(maintenance::certs::ListCertsArgs),
        Reload(maintenance::certs::ReloadCertsArgs),
    }
}

subcommands! {
    /// Run anti-entropy repair to synchronize replicas
    RepairCommand {
        Start(maintenance::repair::RepairStartArgs),
        Status(maintenance::repair::RepairStatusArgs),
    }
}

subcommands! {
    /// Inspect and run tombstone garbage collection
    GcCommand {
        Run(maintenance::gc::GcRunArgs),
        Status(maintenance::gc::GcStatusArgs),
    }
}

subcommands! {
    /// Initialize a cluster and manage its settings
    ClusterCommand {
        Init(topology::init::InitArgs),
        Settings(topology::cluster_settings::ShowSettingsArgs),
        Set(topology::cluster_settings::SetClusterArgs),
    }
}

subcommands! {
    /// Collect diagnostics for a bug report
    DebugCommand {
        Bundle(cluster::debug::BundleArgs),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::format::Format::{Json, Raw};
    use clap::{CommandFactory, FromArgMatches};

    #[test]
    fn argument_definitions_are_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_value_may_start_with_a_hyphen() {
        let cli = Cli::try_parse_from(["kvctl", "put", "k", "-5", "--w", "2"]).unwrap();
        let Command::Put(put) = cli.command else { panic!("expected a put command") };
        assert_eq!(put.value.unwrap(), "-5");
        assert_eq!(put.quorum.w, Some(2));
    }

    /// Returns every command that has no subcommands, with its full name.
    fn list_leaves(name: &str, command: &clap::Command) -> Vec<(String, clap::Command)> {
        if !command.has_subcommands() {
            return vec![(name.to_owned(), command.clone())];
        }
        let children = command.get_subcommands();
        children
            .flat_map(|child| list_leaves(&format!("{name} {}", child.get_name()), child))
            .collect()
    }

    /// Returns the properties of each example in a command's help, and of the command without arguments.
    fn parse_examples(name: &str, command: &clap::Command) -> Vec<Properties> {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let examples = help.lines().chain([name]).filter_map(|line| {
            let mut words = proto::shell::split(&line[line.find("kvctl ")?..]).ok()?;
            words.truncate(
                words
                    .iter()
                    .position(|word| word.starts_with(['#', '|', '>', '<', '&']))
                    .unwrap_or(words.len()),
            );
            let matches = Cli::command().try_get_matches_from(words).ok()?;
            let mut path = name.split(' ').skip(1);
            path.try_fold(&matches, |matches, word| matches.subcommand_matches(word))?;
            Cli::from_arg_matches(&matches).ok()
        });
        let properties = Vec::from_iter(examples.map(|cli| cli.command.properties()));
        assert!(!properties.is_empty(), "the help of `{name}` needs an example");
        properties
    }

    fn has_flag(command: &clap::Command, long: &str) -> bool {
        command.get_arguments().any(|arg| arg.get_long() == Some(long))
    }

    #[test]
    fn every_change_offers_a_result_in_json() {
        for (name, command) in list_leaves("kvctl", &Cli::command()) {
            for properties in
                parse_examples(&name, &command).iter().filter(|example| !example.is_read_only)
            {
                // A dry run of `resolve` prints the merged value, and changes nothing.
                let has_json =
                    properties.formats.contains(&Json) || properties.formats.contains(&Raw);
                assert!(has_json, "{name}");
            }
        }
    }

    #[test]
    fn every_removal_can_be_repeated_with_if_exists() {
        for (name, command) in list_leaves("kvctl", &Cli::command()) {
            let about = command.get_about().unwrap().to_string();
            let removes = ["Delete ", "Remove ", "Discard ", "Drop "]
                .iter()
                .any(|verb| about.starts_with(verb));
            assert!(!removes || has_flag(&command, "if-exists"), "{name}");
        }
    }

    #[test]
    fn commands_are_read_only_exactly_if_their_names_say_so() {
        const READING_VERBS: &str = "get exists ls watch smembers locate dump status events incidents hot clients check \
            doctor lost-keys completions man schema version help list show links views history export \
            explain what-if diff wait settings bundle verify";
        for (name, command) in list_leaves("kvctl", &Cli::command()) {
            let reads = READING_VERBS.split(' ').any(|verb| verb == command.get_name())
                || name == "kvctl plan create";
            for properties in parse_examples(&name, &command) {
                assert_eq!(properties.is_read_only, reads, "{name}");
            }
        }
    }
}
