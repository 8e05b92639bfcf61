//! Commands that users are told to type. They lead where this command went: what said so by flags is
//! said again.

use crate::args::{Cli, Global};
use clap::Parser;
use proto::shell::quoted;
use std::path::Path;

/// Commands that go by `--keyspace`.
const OF_A_KEYSPACE: [&str; 19] = [
    "get", "put", "delete", "exists", "incr", "touch", "ls", "sadd", "srem", "smembers",
    "siblings", "resolve", "edit", "locate", "load", "dump", "bench", "ring", "quorum",
];

/// A command, or words that end with one behind a colon, with the flags it needs here.
pub(crate) fn here(text: &str) -> String {
    let at = match text.find(": kvctl ") {
        _ if text.starts_with("kvctl ") => 0,
        Some(colon) => colon + 2,
        None => return text.to_owned(),
    };
    let typed = Cli::try_parse_from(std::env::args_os()).map(|cli| cli.global);
    let (words, command) = text.split_at(at);
    words.to_owned() + &with_flags(command, &typed.unwrap_or_default())
}

/// The command that runs, for a shell, with one flag more.
pub(crate) fn again(flag: &str) -> String {
    again_of(std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()), flag)
}

fn again_of(args: impl Iterator<Item = String>, flag: &str) -> String {
    // Whoever was told that nobody can be asked need not say so where nothing is asked.
    let kept = args.skip(1).filter(|arg| arg != "--no-input");
    let mut words: Vec<String> = kept.map(|arg| quoted(&arg)).collect();
    // Behind `--` it would be no flag.
    let end = words.iter().position(|word| word == "--").unwrap_or(words.len());
    words.insert(end, flag.to_owned());
    "kvctl ".to_owned() + &words.join(" ")
}

/// `command` with those of the flags that say where to go and that it does not have itself.
fn with_flags(command: &str, typed: &Global) -> String {
    let rest = command.strip_prefix("kvctl ").unwrap_or(command);
    let words: Vec<&str> = rest.split(' ').collect();
    let has = |flag: &str| words.iter().any(|word| word.split('=').next() == Some(flag));
    let file = |path: &Path| path.display().to_string();
    let profile = typed.profile.iter().map(|name| ("--profile", name.clone()));
    let endpoints = typed.endpoint.iter().map(|endpoint| ("--endpoint", endpoint.clone()));
    let ca = typed.tls_ca.iter().map(|path| ("--tls-ca", file(path)));
    let cert = typed.tls_cert.iter().map(|path| ("--tls-cert", file(path)));
    let key = typed.tls_key.iter().map(|path| ("--tls-key", file(path)));
    let of_a_keyspace = OF_A_KEYSPACE.contains(&words[0])
        && !has("--keyspace")
        && !words.iter().any(|word| word.starts_with("-k"));
    let keyspace = typed.keyspace.iter().filter(|_| of_a_keyspace).map(|it| ("-k", it.clone()));
    let flags = profile.chain(endpoints).chain(ca).chain(cert).chain(key).chain(keyspace);
    let needed = flags.filter(|(flag, _)| !has(flag));
    let said: String = needed.map(|(flag, value)| format!("{flag} {} ", quoted(&value))).collect();
    "kvctl ".to_owned() + &said + rest
}

#[cfg(test)]
#[path = "../../tests/src/documented_commands.rs"]
mod said;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_that_lead_to_the_cluster_are_said_again_where_they_are_needed() {
        let typed = |line: &str| Cli::try_parse_from(line.split(' ')).unwrap().global;
        let flags = typed("kvctl get k -k logs --endpoint a:1,b:2 --tls-ca ca.pem --yes");
        assert_eq!(
            with_flags("kvctl get k --sibling 0", &flags),
            "kvctl --endpoint a:1 --endpoint b:2 --tls-ca ca.pem -k logs get k --sibling 0"
        );
        let elsewhere = with_flags("kvctl --endpoint HOST:PORT status", &flags);
        assert_eq!(elsewhere, "kvctl --tls-ca ca.pem --endpoint HOST:PORT status");
        let none = typed("kvctl get k --timeout 3s -o json");
        assert_eq!(with_flags("kvctl ops list", &none), "kvctl ops list");
        assert_eq!(
            here("to wait for it: kvctl ops wait op-1"),
            "to wait for it: kvctl ops wait op-1"
        );
    }

    #[test]
    fn the_command_to_repeat_can_be_pasted() {
        let again = |args: &[&str], flag| again_of(args.iter().map(|arg| (*arg).to_owned()), flag);
        assert_eq!(
            again(&["/bin/kvctl", "cluster", "init", "--name", "it's", "n1=a:1"], "--yes"),
            r"kvctl cluster init --name 'it'\''s' n1=a:1 --yes"
        );
        assert_eq!(
            again(&["kvctl", "--no-input", "delete", "--resolve", "--", "-k"], "--yes"),
            "kvctl delete --resolve --yes -- -k"
        );
    }

    /// Words before `kvctl` that speak of the program, and tell nobody to run it.
    const OF_THE_PROGRAM: [&str; 4] = ["a", "this", "newer", "one"];

    fn is_incomplete(error: &clap::Error) -> bool {
        use clap::error::ErrorKind::{
            DisplayHelpOnMissingArgumentOrSubcommand, MissingRequiredArgument, MissingSubcommand,
        };
        matches!(
            error.kind(),
            DisplayHelpOnMissingArgumentOrSubcommand | MissingRequiredArgument | MissingSubcommand
        )
    }

    #[test]
    fn every_kvctl_that_users_are_told_to_type_is_understood() {
        let mut said = said::everywhere("kvctl");
        said.retain(|it| !OF_THE_PROGRAM.contains(&it.before.as_str()));
        said::assert_understood(&said, 200, |it| match Cli::try_parse_from(&it.words) {
            Err(error) if it.is_named && is_incomplete(&error) => Ok(()),
            parsed => parsed.map(drop),
        });
    }
}
