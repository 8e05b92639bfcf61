//! Parses command lines: that of the process, and those that kvctl suggests.

use super::help_groups::{build_command_for_help, format_summary};
use super::{Cli, Dispatch};
use crate::advice::CommandParser;
use crate::args::GlobalArgs;
use crate::args::translate::{Suggestion, list_global_args, process_args, translate_process_args};
use clap::{CommandFactory, FromArgMatches, Parser};

pub(crate) const ADVICE_PARSER: CommandParser =
    CommandParser { parse_global_args, may_use_keyspace };

/// Why the command line did not yield a command to run.
pub(crate) enum ParseError {
    /// A usage error, or a request for help or for the version.
    Clap(clap::Error),
    /// A spelling of another tool that kvctl does not accept.
    Foreign(Suggestion),
}

/// Parses the process's command-line arguments.
pub(crate) fn parse_process_args() -> Result<Cli, ParseError> {
    let mut root = Cli::command();
    // Translating and preparing the help take time, so they are done only after parsing has stopped.
    let mut matches = root.try_get_matches_from_mut(std::env::args_os()).or_else(|_| {
        let translation = translate_process_args(&root);
        if let Some(suggestion) = translation.suggestion {
            return Err(ParseError::Foreign(suggestion));
        }
        let parser = build_command_for_help().help_template(format_summary(&root));
        parser.try_get_matches_from(translation.args).map_err(ParseError::Clap)
    })?;
    if let Some(flag) = find_empty_target(&matches) {
        let message = format!("{flag} must not be empty; it may come from an unset shell variable");
        return Err(ParseError::Clap(root.error(clap::error::ErrorKind::InvalidValue, message)));
    }
    Cli::from_arg_matches_mut(&mut matches)
        .map_err(|error| ParseError::Clap(error.format(&mut root)))
}

/// Returns an argument that selects the command's target and is empty. It would otherwise count as
/// omitted, and select another cluster, the default keyspace or all nodes.
fn find_empty_target(matches: &clap::ArgMatches) -> Option<&'static str> {
    const TARGETS: [(&str, &str); 6] = [
        ("endpoint", "--endpoint"),
        ("profile", "--profile"),
        ("keyspace", "--keyspace"),
        ("local_region", "--local-region"),
        ("node", "the node name"),
        ("target", "--for"),
    ];
    let is_empty = |id: &str| {
        let values = matches.try_get_raw(id).ok().flatten();
        values.is_some_and(|mut values| values.all(|value| value.is_empty()))
    };
    let found = TARGETS.into_iter().find(|(id, _)| is_empty(id));
    found.map(|(_, name)| name).or_else(|| find_empty_target(matches.subcommand()?.1))
}

/// Returns the global flags of the current invocation, even if the rest of it is invalid.
fn parse_global_args() -> Option<GlobalArgs> {
    let args = process_args();
    let cli = Cli::try_parse_from(&args).or_else(|_| {
        let flags = list_global_args(&Cli::command(), &args);
        Cli::try_parse_from(
            ["kvctl", "version"].into_iter().chain(flags.iter().map(String::as_str)),
        )
    });
    cli.ok().map(|cli| cli.global)
}

/// Returns whether `--keyspace` can affect a suggested command. One with placeholders may not parse, and an
/// unnecessary flag is harmless.
fn may_use_keyspace(command: &str) -> bool {
    let parsed =
        proto::shell::split(command).ok().and_then(|words| Cli::try_parse_from(words).ok());
    parsed.is_none_or(|cli| cli.command.properties().uses_keyspace)
}
