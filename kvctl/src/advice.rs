//! Builds the kvctl commands that are suggested in errors and hints. Each suggestion includes the
//! connection flags of the current invocation, so that it targets the same cluster. Passwords and
//! tokens are masked, because error output ends up in CI logs and bug reports.

use crate::args::GlobalArgs;
use crate::args::translate::process_args;
use proto::bearer::{redact, redact_argument};
use proto::shell::quoted;
use std::path::Path;
use std::sync::OnceLock;

/// The text that separates a suggested command from what precedes it. Elsewhere, `kvctl` is prose.
const COMMAND_INTRODUCERS: [&str; 5] = [": ", "; ", " | ", "`", "\n"];

/// The functions that need the tree of commands. They are supplied at startup, because the commands
/// depend on this module.
pub(crate) struct CommandParser {
    pub parse_global_args: fn() -> Option<GlobalArgs>,
    pub may_use_keyspace: fn(&str) -> bool,
}

static PARSER: OnceLock<CommandParser> = OnceLock::new();

pub(crate) fn set_parser(parser: CommandParser) {
    PARSER.get_or_init(|| parser);
}

fn current_global_args() -> GlobalArgs {
    PARSER.get().and_then(|parser| (parser.parse_global_args)()).unwrap_or_default()
}

/// Adds the connection flags of the current invocation to every kvctl command in `text`. A command
/// either starts the text or follows one of [`COMMAND_INTRODUCERS`].
pub(crate) fn add_current_flags(text: &str) -> String {
    if !text.contains("kvctl ") {
        return text.to_owned();
    }
    redact(&add_flags_to_commands(text, &current_global_args()))
}

/// Adds the connection flags of the current invocation to `command` if it runs kvctl.
pub(crate) fn add_current_flags_to_command(command: &str) -> String {
    if !command.starts_with("kvctl ") {
        return command.to_owned();
    }
    redact(&add_global_flags(command, &current_global_args()))
}

fn add_flags_to_commands(text: &str, global_args: &GlobalArgs) -> String {
    let is_command = |start: &usize| {
        *start == 0 || COMMAND_INTRODUCERS.iter().any(|mark| text[..*start].ends_with(mark))
    };
    let starts = text.match_indices("kvctl ").map(|(start, _)| start).filter(is_command);
    let bounds = Vec::from_iter(starts.chain([text.len()]));

    let mut result = text[..bounds[0]].to_owned();
    for pair in bounds.windows(2) {
        let part = &text[pair[0]..pair[1]];
        let terminator = if result.ends_with('`') { '`' } else { '\n' };
        let (command, prose) = part.split_at(part.find(terminator).unwrap_or(part.len()));
        result += &add_global_flags(command, global_args);
        result += prose;
    }
    result
}

/// Returns the current command line, quoted for a shell, with `flag` added.
pub(crate) fn format_rerun_command(flag: &str) -> String {
    format_command_line(
        process_args().into_iter().map(|arg| arg.to_string_lossy().into_owned()),
        flag,
    )
}

fn format_command_line(args: impl Iterator<Item = String>, flag: &str) -> String {
    // `--no-input` is redundant once the added flag has removed the need for a prompt.
    let kept = args.skip(1).filter(|arg| arg != "--no-input" && !arg.starts_with("--from-kvtop="));
    let mut words: Vec<String> = kept.map(|arg| quoted(&redact_argument(&arg))).collect();
    // After `--`, the flag would be parsed as a positional argument.
    let end = words.iter().position(|word| word == "--").unwrap_or(words.len());
    words.insert(end, flag.to_owned());
    "kvctl ".to_owned() + &words.join(" ")
}

/// Returns `command` with the connection and keyspace flags from `global_args` added. Flags that
/// `command` already contains are not added again.
fn add_global_flags(command: &str, global_args: &GlobalArgs) -> String {
    let rest = command.strip_prefix("kvctl ").unwrap_or(command);
    let words: Vec<&str> = rest.split(' ').collect();
    let has = |flag: &str| words.iter().any(|word| word.split('=').next() == Some(flag));
    let file = |path: &Path| path.display().to_string();
    let profile = global_args.profile.iter().map(|name| ("--profile", name.clone()));
    let endpoints = global_args.endpoint.iter().map(|endpoint| ("--endpoint", endpoint.clone()));
    let ca = global_args.tls_ca.iter().map(|path| ("--tls-ca", file(path)));
    let cert = global_args.tls_cert.iter().map(|path| ("--tls-cert", file(path)));
    let key = global_args.tls_key.iter().map(|path| ("--tls-key", file(path)));
    let token = global_args.token_file.iter().map(|path| ("--token-file", file(path)));
    let uses_keyspace = PARSER.get().is_none_or(|parser| (parser.may_use_keyspace)(command))
        && !has("--keyspace")
        && !words.iter().any(|word| word.starts_with("-k"));
    let keyspace =
        global_args.keyspace.iter().filter(|_| uses_keyspace).map(|it| ("-k", it.clone()));
    let flags =
        profile.chain(endpoints).chain(ca).chain(cert).chain(key).chain(token).chain(keyspace);
    let needed = flags.filter(|(flag, _)| !has(flag));
    let arguments: String =
        needed.map(|(flag, value)| format!("{flag} {} ", quoted(&value))).collect();
    "kvctl ".to_owned() + &arguments + rest
}

#[cfg(test)]
use test_support::documented_commands;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Cli, parser::ADVICE_PARSER};
    use clap::Parser;

    #[test]
    fn suggested_commands_repeat_connection_flags() {
        set_parser(ADVICE_PARSER);
        let global_args = |line: &str| Cli::try_parse_from(line.split(' ')).unwrap().global;
        let flags = global_args("kvctl get k -k logs --endpoint a:1,b:2 --tls-ca ca.pem --yes");
        assert_eq!(
            add_global_flags("kvctl get k --sibling 0", &flags),
            "kvctl --endpoint a:1 --endpoint b:2 --tls-ca ca.pem -k logs get k --sibling 0"
        );
        let elsewhere = add_global_flags("kvctl --endpoint HOST:PORT status", &flags);
        assert_eq!(elsewhere, "kvctl --tls-ca ca.pem --endpoint HOST:PORT status");
        let token = global_args("kvctl get k --token-file ci.token");
        assert_eq!(add_global_flags("kvctl status", &token), "kvctl --token-file ci.token status");
        let none = global_args("kvctl get k --timeout 3s -o json");
        assert_eq!(add_global_flags("kvctl ops list", &none), "kvctl ops list");
        assert_eq!(
            add_current_flags("to wait for it: kvctl ops wait op-1"),
            "to wait for it: kvctl ops wait op-1"
        );
    }

    #[test]
    fn every_command_in_a_message_gets_the_flags_once() {
        set_parser(ADVICE_PARSER);
        let flags = Cli::try_parse_from(["kvctl", "status", "--endpoint", "a:1"]).unwrap().global;
        for expected in [
            "run `kvctl --endpoint a:1 keyspaces delete a`, or: kvctl --endpoint a:1 status",
            "collect again: kvctl --endpoint a:1 repair start; kvctl --endpoint a:1 gc run",
            "zstd -dc a | kvctl --endpoint a:1 load -\nkvctl --endpoint a:1 status",
            "written by a newer kvctl version",
        ] {
            let bare = expected.replace("--endpoint a:1 ", "");
            assert_eq!(add_flags_to_commands(&bare, &flags), expected);
            assert_eq!(add_flags_to_commands(expected, &flags), expected);
        }
    }

    #[test]
    fn rerun_command_is_quoted_for_the_shell() {
        let again = |args: &[&str], flag| {
            format_command_line(args.iter().map(|arg| (*arg).to_owned()), flag)
        };
        assert_eq!(
            again(&["/bin/kvctl", "cluster", "init", "--name", "it's", "n1=a:1"], "--yes"),
            r"kvctl cluster init --name 'it'\''s' n1=a:1 --yes"
        );
        assert_eq!(
            again(&["kvctl", "--no-input", "delete", "--resolve", "--", "-k"], "--yes"),
            "kvctl delete --resolve --yes -- -k"
        );
    }

    /// Words that mark a following `kvctl` as prose (as in "a newer kvctl") rather than as a
    /// command to run.
    const PROSE_MARKERS: [&str; 4] = ["a", "this", "newer", "one"];

    fn is_incomplete_command_error(error: &clap::Error) -> bool {
        use clap::error::ErrorKind::{
            DisplayHelpOnMissingArgumentOrSubcommand, MissingRequiredArgument, MissingSubcommand,
        };
        matches!(
            error.kind(),
            DisplayHelpOnMissingArgumentOrSubcommand | MissingRequiredArgument | MissingSubcommand
        )
    }

    #[test]
    fn all_suggested_commands_parse() {
        let mut arguments = documented_commands::find_all("kvctl");
        arguments.retain(|it| !PROSE_MARKERS.contains(&it.before.as_str()));
        documented_commands::assert_all_parse(&arguments, 200, |it| {
            match Cli::try_parse_from(&it.words) {
                Err(error) if it.is_inline && is_incomplete_command_error(&error) => Ok(()),
                Err(error) if error.kind() == clap::error::ErrorKind::DisplayHelp => Ok(()),
                parsed => parsed.map(drop),
            }
        });
    }
}
