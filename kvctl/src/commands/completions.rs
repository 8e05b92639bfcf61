//! `completions`: prints a shell completion script and handles the completion requests that the
//! script sends back to kvctl.
//!
//! Node, keyspace and operation names are fetched from the cluster. They are omitted if the lookup
//! times out.

use crate::args::GlobalArgs;
use crate::command::{Properties, READ, Run, TEXT_ONLY};
use crate::commands::Cli;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{self, Schema};
use clap::{Arg, Args, Command, CommandFactory};
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};
use proto::profile::{Profiles, config_path, read_config};
use proto::v1::ClusterView;
use std::time::Duration;

/// Environment variable that the completion script sets to the shell's name.
const COMPLETE_ENV_VAR: &str = "KVCTL_COMPLETE";

/// Timeout for fetching shell completion candidates from the cluster. The timeout is short to keep
/// tab completion responsive.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(300);

/// Print a shell completion script
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl completions bash > /etc/bash_completion.d/kvctl\n  source <(kvctl completions zsh)"
)]
pub(crate) struct CompletionsArgs {
    /// Shell for which to generate the completion script
    #[arg(value_enum, value_name = "SHELL")]
    shell: clap_complete::Shell,
}

impl Run for CompletionsArgs {
    const PROPERTIES: Properties = READ.printing(TEXT_ONLY);
    const SCHEMAS: &[Schema] = &[];

    /// Prints the completion script.
    async fn run(self, _: &Settings, _: &Connection) -> Result<Exit, Failure> {
        let shell = self.shell;
        let mut script = Vec::new();
        let shells = Shells::builtins();
        let known = shells.completer(&shell.to_string());
        let known = known
            .ok_or_else(|| Failure::internal("completions are not supported for this shell"))?;
        known
            .write_registration(COMPLETE_ENV_VAR, "kvctl", "kvctl", "kvctl", &mut script)
            .map_err(|error| Failure::internal(error.to_string()))?;
        output::write(&script)?;
        Ok(Exit::Ok)
    }
}

/// Prints completions if kvctl was invoked by the completion script. Returns `true` if the
/// invocation was a completion request.
pub(crate) fn complete_if_requested() -> bool {
    let request =
        CompleteEnv::with_factory(|| add_name_completion(Cli::command())).var(COMPLETE_ENV_VAR);
    // On an error, offer no completions.
    request
        .try_complete(std::env::args_os(), std::env::current_dir().ok().as_deref())
        .unwrap_or(true)
}

/// Adds dynamic completion to the arguments that take a node, keyspace, operation or profile name.
fn add_name_completion(command: Command) -> Command {
    let is_keyspaces_command = command.get_name() == "keyspaces";
    let command = command.mut_args(|arg| add_candidates(arg, false));
    command.mut_subcommands(|subcommand| match subcommand.get_name() {
        "show" | "delete" if is_keyspaces_command => {
            subcommand.mut_args(|arg| add_candidates(arg, true))
        }
        _ => add_name_completion(subcommand),
    })
}

fn add_candidates(arg: Arg, is_keyspaces_command: bool) -> Arg {
    let names: fn() -> Vec<String> = match arg.get_id().as_str() {
        "node" | "nodes" | "target" | "via" if arg.get_action().takes_values() => fetch_node_names,
        "op" | "undo" => fetch_operation_ids,
        "keyspace" => fetch_keyspace_names,
        "name" if is_keyspaces_command => fetch_keyspace_names,
        "profile" | "confirm" => read_profile_names,
        _ => return arg,
    };
    let candidates = move || names().into_iter().map(CompletionCandidate::new).collect();
    arg.add(ArgValueCandidates::new(candidates))
}

fn fetch_node_names() -> Vec<String> {
    fetch_names(|view| view.nodes.into_iter().map(|node| node.name).collect())
}

fn fetch_keyspace_names() -> Vec<String> {
    let names = |view: ClusterView| {
        let keyspaces = view.keyspaces.into_iter().filter_map(|view| view.keyspace);
        keyspaces.map(|keyspace| keyspace.name).collect()
    };
    fetch_names(names)
}

fn fetch_operation_ids() -> Vec<String> {
    fetch_names(|view| view.ops.into_iter().map(|op| op.id).collect())
}

fn read_profile_names() -> Vec<String> {
    let read = || {
        let (path, _) = config_path(read_env_var)?;
        let profiles: Profiles = toml::from_str(&read_config(&path, false).ok()?).ok()?;
        Some(profiles.profiles.into_keys().collect())
    };
    read().unwrap_or_default()
}

/// Fetches the cluster view and calls `names` to extract completion candidates from it. Connects
/// using the flags on the command line that is being completed. Returns an empty list on any error.
fn fetch_names(names: impl FnOnce(ClusterView) -> Vec<String>) -> Vec<String> {
    let view = || {
        let words: Vec<String> =
            std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
        let settings = Settings::resolve(&parse_connection_flags(&words), &read_env_var).ok()?;
        let settings =
            Settings { timeout: LOOKUP_TIMEOUT, connect_timeout: LOOKUP_TIMEOUT, ..settings };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        let connection = Connection::new(&settings);
        let request =
            async { tokio::time::timeout(LOOKUP_TIMEOUT, connection.fetch_overview()).await };
        runtime.block_on(request).ok()?.ok()
    };
    view().map(names).unwrap_or_default()
}

/// Parses the connection flags from a partial command line.
fn parse_connection_flags(words: &[String]) -> GlobalArgs {
    let all = |flags: &[&str]| {
        let value = |(at, word): (usize, &String)| match word.split_once('=') {
            Some((flag, value)) if flags.contains(&flag) => Some(value.to_owned()),
            _ if flags.contains(&word.as_str()) => words.get(at + 1).cloned(),
            _ => None,
        };
        words.iter().enumerate().filter_map(value).filter(|it| !it.is_empty()).collect::<Vec<_>>()
    };
    let last = |flag: &str| all(&[flag]).pop();
    GlobalArgs {
        profile: last("--profile"),
        endpoint: all(&["--endpoint"]),
        tls_ca: last("--tls-ca").map(Into::into),
        tls_cert: last("--tls-cert").map(Into::into),
        tls_key: last("--tls-key").map(Into::into),
        token_file: last("--token-file").map(Into::into),
        ..GlobalArgs::default()
    }
}

fn read_env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_flags_are_parsed_from_a_partial_line() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let flags = parse_connection_flags(&words(
            "kvctl nodes --endpoint a:1 show --endpoint=b:2 --profile prod n",
        ));
        assert_eq!(flags.endpoint, ["a:1", "b:2"]);
        assert_eq!(flags.profile.as_deref(), Some("prod"));
        assert_eq!(parse_connection_flags(&words("kvctl --profile")).profile, None);
    }
}
