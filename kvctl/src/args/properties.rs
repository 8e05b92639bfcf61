//! Declares the properties of each command.
//!
//! The matches have no wildcard arm, so a new command does not compile until it is declared here.

use super::format::Format::{self, Json, Jsonl, Name, Name0, Raw, Svg, Table, Tsv, Wide};
use super::{
    BackupCommand, CertsCommand, ClusterCommand, Command, CompactCommand, Debug, GcCommand,
    HintsCommand, KeyspacesCommand, NodesCommand, OpsCommand, PlanCommand, QuorumCommand,
    RedisCommand, RegionsCommand, RepairCommand, RingCommand, ScrubCommand, SiblingsCommand,
};

const ALL_TABULAR: &[Format] = &[Table, Wide, Json, Jsonl, Tsv, Name, Name0];
const TEXT_OR_JSON: &[Format] = &[Table, Json, Jsonl];
const JSON_ONLY: &[Format] = &[Json, Jsonl];
const TEXT_ONLY: &[Format] = &[Table];

/// What kvctl must know about a command before it runs it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Properties {
    /// Whether the command leaves the cluster, its data and its backups unchanged.
    pub is_read_only: bool,
    /// The supported output formats. `table` also stands for plain text, and for no output.
    pub formats: &'static [Format],
    /// Whether `--keyspace` selects what the command operates on.
    pub uses_keyspace: bool,
    /// Whether `--consistency` and `--local-region` apply.
    pub sends_key_requests: bool,
    /// Whether `--timeout` limits the total wait for a condition rather than one request.
    pub waits: bool,
    /// Whether the command prints events until it is stopped.
    pub streams: bool,
    /// Whether the command starts an editor.
    pub needs_terminal: bool,
}

const READ: Properties = Properties {
    is_read_only: true,
    formats: ALL_TABULAR,
    uses_keyspace: false,
    sends_key_requests: false,
    waits: false,
    streams: false,
    needs_terminal: false,
};
const CHANGE: Properties = Properties { is_read_only: false, ..READ };

const READ_KEYSPACE: Properties = Properties { uses_keyspace: true, ..READ };
const READ_KEYS: Properties = Properties { sends_key_requests: true, ..READ_KEYSPACE };
const CHANGE_KEYS: Properties =
    Properties { is_read_only: false, formats: TEXT_OR_JSON, ..READ_KEYS };

impl Properties {
    const fn printing(self, formats: &'static [Format]) -> Self {
        Self { formats, ..self }
    }

    const fn waiting(self) -> Self {
        Self { waits: true, ..self }
    }

    const fn streaming(self) -> Self {
        Self { streams: true, ..self }
    }
}

impl Command {
    pub(crate) fn properties(&self) -> Properties {
        match self {
            Self::Get(_) => READ_KEYS.printing(&[Table, Json, Jsonl, Raw]),
            Self::Exists(_) => READ_KEYS.printing(TEXT_OR_JSON),
            Self::Watch(_) => READ_KEYS.printing(TEXT_OR_JSON).waiting().streaming(),
            Self::Smembers(_) => READ_KEYS.printing(&[Table, Json, Jsonl, Name, Name0, Raw]),
            Self::Ls(_) | Self::Siblings(SiblingsCommand::List { .. }) => READ_KEYS,
            Self::Put(_) | Self::Delete(_) | Self::Incr(_) | Self::Touch(_) => CHANGE_KEYS,
            Self::Sadd(_) | Self::Srem(_) | Self::Load(_) => CHANGE_KEYS,
            Self::Edit(_) => Properties { needs_terminal: true, ..CHANGE_KEYS },
            Self::Resolve(args) if args.dry_run => CHANGE_KEYS.printing(&[Table, Raw]),
            Self::Resolve(_) => CHANGE_KEYS,
            Self::Dump(args) if args.hash || args.tree.is_some() => READ_KEYS.printing(TEXT_ONLY),
            Self::Dump(_) => READ_KEYS.printing(&[Jsonl, Json, Name, Name0]),
            Self::Bench(args) if args.clean => CHANGE_KEYS,
            Self::Bench(_) => CHANGE_KEYS.printing(&[Table, Wide, Json, Jsonl, Tsv]),
            Self::Backup(command) => describe_backup(command),

            Self::Status { watch: Some(_) } => READ.printing(&[Table, Wide, Jsonl]).streaming(),
            Self::Events(args) if args.follow => READ.printing(&[Table, Jsonl]).streaming(),
            Self::Events(_) => READ.printing(&[Table, Wide, Json, Jsonl, Tsv]),
            Self::Status { watch: None } | Self::Doctor(_) | Self::Hot(_) | Self::Clients(_) => {
                READ
            }
            Self::Check(_) => READ.waiting(),
            Self::Debug(Debug::Bundle) => READ.printing(JSON_ONLY),
            Self::Locate(_) => READ_KEYSPACE,
            Self::Ring(RingCommand::Export) => READ_KEYSPACE.printing(&[Json, Jsonl, Svg]),
            Self::Ring(RingCommand::Show { .. } | RingCommand::Views | RingCommand::History) => {
                READ_KEYSPACE
            }

            Self::Cluster(ClusterCommand::Settings) => READ,
            Self::Cluster(ClusterCommand::Init(_)) => CHANGE,
            Self::Cluster(ClusterCommand::Set { .. }) | Self::Rebalance(_) | Self::Apply(_) => {
                CHANGE.waiting()
            }
            Self::Nodes(command) => describe_nodes(command),
            Self::Regions(RegionsCommand::List | RegionsCommand::Links) => READ,
            Self::Regions(RegionsCommand::Rename { .. } | RegionsCommand::Remove(_)) => {
                CHANGE.waiting()
            }
            Self::Keyspaces(command) => describe_keyspaces(command),
            Self::Redis(RedisCommand::List) => READ.waiting(),
            Self::Redis(
                RedisCommand::Create(_) | RedisCommand::Map(_) | RedisCommand::Unmap { .. },
            ) => CHANGE.waiting(),
            Self::Quorum(QuorumCommand::Set { .. }) => {
                Properties { uses_keyspace: true, ..CHANGE.waiting() }
            }
            Self::Quorum(
                QuorumCommand::Show | QuorumCommand::Explain { .. } | QuorumCommand::WhatIf { .. },
            ) => READ_KEYSPACE,
            Self::Plan(command) => describe_plan(command).waiting(),
            Self::Ops(command) => describe_ops(command).waiting(),

            Self::Repair(RepairCommand::Status { .. })
            | Self::Scrub(ScrubCommand::Status { .. })
            | Self::Gc(GcCommand::Status { .. })
            | Self::Compact(CompactCommand::Status { .. })
            | Self::Certs(CertsCommand::List { .. })
            | Self::Hints(HintsCommand::List(_))
            | Self::LostKeys { .. } => READ,
            Self::Repair(RepairCommand::Start { .. })
            | Self::Scrub(ScrubCommand::Start { .. })
            | Self::Gc(GcCommand::Run { .. })
            | Self::Compact(CompactCommand::Start { .. })
            | Self::Certs(CertsCommand::Reload { .. })
            | Self::Hints(HintsCommand::Pause { .. } | HintsCommand::Resume { .. })
            | Self::Hints(HintsCommand::Replay { .. } | HintsCommand::Drop { .. }) => CHANGE,

            Self::Schema { name } if !name.is_empty() => READ.printing(JSON_ONLY),
            Self::Schema { .. } | Self::Version => READ,
            Self::Completions { .. } | Self::Man { .. } | Self::Help { .. } => {
                READ.printing(TEXT_ONLY)
            }
        }
    }
}

fn describe_backup(command: &BackupCommand) -> Properties {
    // `--keyspace` only filters a backup, so a suggested command must not inherit it.
    let transfer = Properties { sends_key_requests: true, ..CHANGE };
    match command {
        BackupCommand::List { .. } | BackupCommand::Verify(_) => READ,
        BackupCommand::Create { .. } => transfer,
        BackupCommand::Restore(_) => transfer.printing(TEXT_OR_JSON),
        BackupCommand::Prune(_) => CHANGE,
    }
}

fn describe_nodes(command: &NodesCommand) -> Properties {
    match command {
        NodesCommand::List(_) | NodesCommand::Show { .. } => READ,
        NodesCommand::Wait(_) => READ.waiting(),
        NodesCommand::AcknowledgeLoss { .. } => CHANGE,
        NodesCommand::Add(_)
        | NodesCommand::Remove(_)
        | NodesCommand::Replace(_)
        | NodesCommand::Set(_)
        | NodesCommand::Hold(_)
        | NodesCommand::Drain(_)
        | NodesCommand::Undrain { .. }
        | NodesCommand::Restart(_) => CHANGE.waiting(),
    }
}

fn describe_keyspaces(command: &KeyspacesCommand) -> Properties {
    match command {
        KeyspacesCommand::List | KeyspacesCommand::Show { .. } => READ,
        KeyspacesCommand::Create { .. } => CHANGE,
        KeyspacesCommand::Set { .. }
        | KeyspacesCommand::Truncate { .. }
        | KeyspacesCommand::Delete { .. } => CHANGE.waiting(),
    }
}

fn describe_plan(command: &PlanCommand) -> Properties {
    match command {
        // A plan has no effect until it is applied.
        PlanCommand::Create { .. } | PlanCommand::Show { .. } | PlanCommand::Diff { .. } => READ,
        PlanCommand::Export => READ.printing(TEXT_ONLY),
        PlanCommand::Apply { .. } => CHANGE,
        PlanCommand::Discard { .. } => CHANGE.printing(TEXT_OR_JSON),
    }
}

fn describe_ops(command: &OpsCommand) -> Properties {
    match command {
        OpsCommand::List | OpsCommand::Show { .. } | OpsCommand::Wait { .. } => READ,
        OpsCommand::Pause { .. }
        | OpsCommand::Resume { .. }
        | OpsCommand::Throttle { .. }
        | OpsCommand::Cancel { .. } => CHANGE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cli;
    use clap::{CommandFactory, FromArgMatches};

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
        const READING_VERBS: &str = "get exists ls watch smembers locate dump status events hot clients check \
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
