//! Translates the spellings of other tools into kvctl's own.
//!
//! A command line is translated only if it fails to parse. A valid one therefore never changes
//! its meaning: `get nodes` reads that key. [`crate::slips`] rejects the valid lines that are
//! probably destructive mistakes.

use super::spellings::{Meaning, SPELLINGS};
use clap::Command;
use clap::error::{ContextKind, ErrorKind};
use proto::shell::quoted;
use std::ffi::OsString;
use std::sync::OnceLock;

/// The maximum number of spellings that are translated in one command line.
const STEPS_MAX: usize = 32;

static TRANSLATED_ARGS: OnceLock<Vec<OsString>> = OnceLock::new();

/// The command that a user probably wanted.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Suggestion {
    /// A verb phrase, such as "remove a node".
    pub purpose: &'static str,
    pub command: String,
}

/// A command line with its aliases expanded.
pub(crate) struct Translation {
    pub args: Vec<OsString>,
    /// Set if the command line contains a spelling that kvctl recognizes but does not accept.
    pub suggestion: Option<Suggestion>,
}

enum Step {
    Rewritten,
    Rejected(Suggestion),
}

/// Returns the arguments of this process, including the program name, after any translation.
pub(crate) fn process_args() -> Vec<OsString> {
    TRANSLATED_ARGS.get().cloned().unwrap_or_else(|| std::env::args_os().collect())
}

/// Translates the arguments of this process, and keeps the result for [`process_args`].
pub(crate) fn translate_process_args(root: &Command) -> Translation {
    let translation = translate(root, process_args());
    TRANSLATED_ARGS.get_or_init(|| translation.args.clone());
    translation
}

pub(crate) fn translate(root: &Command, mut args: Vec<OsString>) -> Translation {
    let mut root = root.clone();
    for _ in 0..STEPS_MAX {
        let error = match root.try_get_matches_from_mut(&args) {
            Err(error) if error.use_stderr() => error,
            _ => break,
        };
        let step = translate_flag(&mut root, &mut args, &error);
        match step.or_else(|| translate_command(&root, &mut args)) {
            Some(Step::Rewritten) => {}
            Some(Step::Rejected(suggestion)) => {
                return Translation { args, suggestion: Some(suggestion) };
            }
            None => break,
        }
    }
    Translation { args, suggestion: None }
}

/// Returns the command to mention if a valid command line resembles a command of another tool.
pub(crate) fn find_note(root: &Command, args: &[OsString]) -> Option<Suggestion> {
    let words = Words::scan(root, args);
    SPELLINGS.iter().find_map(|(pattern, meaning)| match meaning {
        Meaning::Note(purpose, command) => words.suggest(pattern, purpose, command),
        _ => None,
    })
}

/// Returns the global flags and their values from a command line that may be invalid.
pub(crate) fn list_global_args(root: &Command, args: &[OsString]) -> Vec<String> {
    Words::scan(root, args).global_args
}

/// Handles the unknown flag that `error` reports, if any.
fn translate_flag(
    root: &mut Command,
    args: &mut Vec<OsString>,
    error: &clap::Error,
) -> Option<Step> {
    let flag = find_unknown_flag(error)?;
    // The same text may also be a value earlier in the line, so find the first one that is rejected.
    let at = (1..args.len()).find(|at| {
        args[*at].to_string_lossy().starts_with(&flag)
            && root
                .try_get_matches_from_mut(&args[..=*at])
                .is_err_and(|error| find_unknown_flag(&error).as_ref() == Some(&flag))
    })?;
    let attached = args[at].to_str()?[flag.len()..].to_owned();
    let (words, next) = (Words::scan(root, args), args.get(at + 1).and_then(|next| next.to_str()));

    for (pattern, meaning) in SPELLINGS {
        let Some((command, spelling)) = split_at_flag(pattern) else { continue };
        let length = match spelling.split_once(' ') {
            None if spelling == flag || args[at] == spelling => 1,
            Some((name, value)) if name == flag && attached.is_empty() && next == Some(value) => 2,
            _ => continue,
        };
        match meaning {
            Meaning::Alias(alias) if words.has_flag(root, alias) => {
                let replacement = attach_value(alias, &attached)?;
                args.splice(at..at + length, replacement.into_iter().map(OsString::from));
                return Some(Step::Rewritten);
            }
            Meaning::Advice(purpose, suggested)
                if let Some(suggestion) = words.suggest(command, purpose, suggested) =>
            {
                return Some(Step::Rejected(suggestion));
            }
            _ => {}
        }
    }
    None
}

fn find_unknown_flag(error: &clap::Error) -> Option<String> {
    let name = error.get(ContextKind::InvalidArg)?.to_string();
    (error.kind() == ErrorKind::UnknownArgument && name.starts_with('-')).then_some(name)
}

/// Splits a pattern that has a flag into its command and its flag.
fn split_at_flag(pattern: &str) -> Option<(&str, &str)> {
    let start = if pattern.starts_with('-') { 0 } else { pattern.find(" -")? + 1 };
    Some((pattern[..start].trim_end(), &pattern[start..]))
}

/// Returns the words of a flag's alias, with the value from a spelling such as `-r1` or `--endpoints=a`.
/// Returns `None` if the alias has a value of its own.
fn attach_value(alias: &str, attached: &str) -> Option<Vec<String>> {
    if attached.is_empty() {
        return Some(alias.split(' ').map(str::to_owned).collect());
    }
    let value = attached.strip_prefix('=').unwrap_or(attached);
    (!alias.contains(' ')).then(|| vec![format!("{alias}={value}")])
}

/// Handles the words that name the command.
fn translate_command(root: &Command, args: &mut Vec<OsString>) -> Option<Step> {
    let words = Words::scan(root, args);
    let first = words.leading().first()?;
    let lowercase = first.text.to_lowercase();
    if lowercase != first.text && root.find_subcommand(&lowercase).is_some() {
        args[first.position] = lowercase.into();
        return Some(Step::Rewritten);
    }

    for (pattern, meaning) in
        SPELLINGS.iter().filter(|(pattern, _)| split_at_flag(pattern).is_none())
    {
        if let Meaning::Advice(purpose, command) = meaning
            && let Some(suggestion) = words.suggest(pattern, purpose, command)
        {
            return Some(Step::Rejected(suggestion));
        }
        let length = pattern.split(' ').count();
        let Some(spelled) = words.leading().get(..length).filter(|_| words.starts_with(pattern))
        else {
            continue;
        };
        let is_own_spelling =
            find_command(root, spelled.iter().map(|word| word.text.as_str())).is_some();
        let replacement = match meaning {
            Meaning::Alias(alias) if !is_own_spelling => alias.replace('*', &first.text),
            Meaning::Default(command) if words.leading().len() == length => (*command).to_owned(),
            _ => continue,
        };
        if find_command(root, replacement.split(' ')).is_some() {
            // Global flags may appear between the words.
            spelled.iter().rev().for_each(|word| _ = args.remove(word.position));
            args.splice(first.position..first.position, replacement.split(' ').map(OsString::from));
            return Some(Step::Rewritten);
        }
    }
    None
}

fn find_command<'a, 'b>(
    root: &'a Command,
    mut path: impl Iterator<Item = &'b str>,
) -> Option<&'a Command> {
    path.try_fold(root, |command, name| command.find_subcommand(name))
}

/// The arguments of a command line that are neither flags nor the values of global flags.
struct Words {
    all: Vec<Word>,
    /// The number of words before the first flag that is not global. Only these can name the command.
    leading_count: usize,
    /// The global flags and their values.
    global_args: Vec<String>,
}

struct Word {
    position: usize,
    text: String,
}

impl Words {
    fn scan(root: &Command, args: &[OsString]) -> Self {
        let (mut all, mut leading_count, mut global_args) = (Vec::new(), None, Vec::new());
        let mut args =
            args.iter().map(|arg| arg.to_string_lossy().into_owned()).enumerate().skip(1);
        while let Some((position, text)) = args.next() {
            if !text.starts_with('-') {
                all.push(Word { position, text });
                continue;
            }
            match root.get_arguments().find_map(|global| Some((global, strip_flag(&text, global)?)))
            {
                Some((global, "")) if global.get_action().takes_values() => {
                    global_args.push(text);
                    global_args.extend(args.next().map(|(_, value)| value));
                }
                Some(_) => global_args.push(text),
                None => _ = leading_count.get_or_insert(all.len()),
            }
        }
        Self { leading_count: leading_count.unwrap_or(all.len()), all, global_args }
    }

    fn leading(&self) -> &[Word] {
        &self.all[..self.leading_count]
    }

    fn starts_with(&self, pattern: &str) -> bool {
        pattern.split_whitespace().enumerate().all(|(index, expected)| {
            let word = self.all.get(index);
            expected.starts_with('<')
                || word
                    .is_some_and(|word| expected == "*" || word.text.eq_ignore_ascii_case(expected))
        })
    }

    /// Returns whether the command that these words name accepts the long flag that starts `alias`.
    fn has_flag(&self, root: &Command, alias: &str) -> bool {
        let long = alias.trim_start_matches('-').split(' ').next();
        let command = self
            .leading()
            .iter()
            .fold(root, |command, word| command.find_subcommand(&word.text).unwrap_or(command));
        root.get_arguments().chain(command.get_arguments()).any(|arg| arg.get_long() == long)
    }

    /// Returns `command` with the arguments that `pattern` matches, or `None` if it does not match.
    fn suggest(&self, pattern: &str, purpose: &'static str, command: &str) -> Option<Suggestion> {
        if !self.starts_with(pattern) {
            return None;
        }
        let fill = |part: &str| {
            let mut placeholders =
                pattern.split(' ').enumerate().filter(|(_, name)| name.starts_with('<'));
            let Some((index, name)) = placeholders.find(|(_, name)| part.contains(name)) else {
                return part.to_owned();
            };
            let argument = self.all.get(index).map(|word| quoted(&word.text));
            part.replace(
                name,
                &argument.unwrap_or_else(|| name.trim_matches(['<', '>']).to_uppercase()),
            )
        };
        let is_other_program = ["kvd ", "kvtop"].iter().any(|program| command.starts_with(program));
        let program = if is_other_program { "" } else { "kvctl " };
        let arguments = Vec::from_iter(command.split(' ').map(fill));
        Some(Suggestion { purpose, command: program.to_owned() + &arguments.join(" ") })
    }
}

/// Returns the value attached to `text`, which may be empty, if `text` is the flag of `arg`.
fn strip_flag<'a>(text: &'a str, arg: &clap::Arg) -> Option<&'a str> {
    match text.strip_prefix("--") {
        Some(long) => long
            .strip_prefix(arg.get_long()?)
            .filter(|rest| rest.is_empty() || rest.starts_with('=')),
        None => text[1..].strip_prefix(arg.get_short()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Cli, Dispatch};
    use clap::{CommandFactory, Parser};
    use proptest::prelude::*;

    fn to_args(line: &str) -> Vec<OsString> {
        ["kvctl"].into_iter().chain(line.split_whitespace()).map(OsString::from).collect()
    }

    fn translate_line(line: &str) -> Translation {
        translate(&Cli::command(), to_args(line))
    }

    #[test]
    fn first_guesses_become_valid_commands() {
        for (guess, expected) in [
            ("set k v", "put k v"),
            ("SET k v", "put k v"),
            ("GET k", "get k"),
            ("rm k", "delete k"),
            ("-k logs del k -y", "-k logs delete k --yes"),
            ("kv put k v", "put k v"),
            ("node list", "nodes list"),
            ("node -o json ls", "nodes list -o json"),
            ("member list -w json", "nodes list --output json"),
            ("members", "nodes list"),
            ("nodes --zone a", "nodes list --zone a"),
            ("-y node rm n4", "--yes nodes remove n4"),
            ("keyspace rm logs", "keyspaces delete logs"),
            ("keyspace add l --linearizable", "keyspaces create l --mode linearizable"),
            ("health", "check"),
            ("ring", "ring show"),
            ("quorum --json", "quorum show --output json"),
            ("quorum set -r 1 -w3 -n=3", "quorum set --r 1 --w=3 --n=3"),
            ("--endpoints a,b status", "--endpoint a,b status"),
            ("status --endpoints=a,b", "status --endpoint=a,b"),
            ("-k nodes nodes", "-k nodes nodes list"),
            // A value is never mistaken for a flag or a command.
            ("set k -y", "put k -y"),
            ("put k -y -y", "put k -y --yes"),
            ("put -y k -y", "put --yes k -y"),
            ("put k --json", "put k --json"),
            ("get nodes", "get nodes"),
        ] {
            let translation = translate_line(guess);
            assert_eq!((&translation.args, translation.suggestion), (&to_args(expected), None));
            Cli::try_parse_from(translation.args).unwrap();
        }
    }

    #[test]
    fn different_or_dangerous_commands_are_answered_with_the_exact_command() {
        for (guess, expected) in [
            ("flushall", "kvctl keyspaces truncate KEYSPACE"),
            ("removenode n3", "kvctl nodes remove n3 --dead"),
            ("decommission", "kvctl nodes remove NODE"),
            ("SET k $v EX 10", "kvctl put k '$v' --ttl 10s"),
            ("get user: --prefix", "kvctl ls user:"),
            ("get --prefix user:", "kvctl ls user:"),
            ("quorum -r 1", "kvctl quorum set --r N --w N"),
            ("dev", "kvd dev --detach"),
        ] {
            let suggestion = translate_line(guess).suggestion.map(|suggestion| suggestion.command);
            assert_eq!(suggestion.as_deref(), Some(expected), "{guess}");
        }
    }

    #[test]
    fn nouns_that_are_also_verbs_have_no_default_and_all_others_are_read_only() {
        let root = Cli::command();
        for noun in root
            .get_subcommands()
            .filter(|noun| noun.is_subcommand_required_set())
            .map(Command::get_name)
        {
            let parsed = Cli::try_parse_from(translate_line(noun).args);
            let is_verb = ["repair", "scrub", "compact", "gc", "backup"].contains(&noun);
            assert_eq!(
                parsed.ok().map(|cli| cli.command.properties().is_read_only),
                (!is_verb).then_some(true),
                "{noun}"
            );
        }
    }

    #[test]
    fn every_entry_applies_and_names_an_existing_command() {
        let root = Cli::command();
        for (pattern, meaning) in SPELLINGS {
            let line = pattern.replace(['<', '>'], "");
            let line = if line.starts_with('-') { format!("status {line}") } else { line };
            let suggestion = match meaning {
                Meaning::Alias(alias) if alias.starts_with(['-', '*']) => continue,
                Meaning::Alias(_) | Meaning::Default(_) => {
                    let args = translate_line(&line).args;
                    assert!(
                        args != to_args(&line) && root.find_subcommand(&args[1]).is_some(),
                        "{pattern}"
                    );
                    continue;
                }
                Meaning::Advice(..) => translate_line(&line).suggestion,
                Meaning::Note(..) => find_note(&root, &to_args(&line)),
            };
            let command = suggestion.unwrap_or_else(|| panic!("{pattern} never applies")).command;
            let Some(command) = command.strip_prefix("kvctl ") else { continue };
            // A placeholder may be an invalid value, but every word and flag must exist.
            let error = Cli::try_parse_from(to_args(command)).err().map(|error| error.kind());
            assert!(
                matches!(error, None | Some(ErrorKind::ValueValidation)),
                "{command}: {error:?}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn valid_command_lines_are_never_changed(
            words in prop::collection::vec(prop::sample::select(&[
                "put", "set", "get", "delete", "nodes", "node", "ls", "k", "-y", "--json", "-r", "-w", "json",
                "-k", "--", "-", "", "é", "-é", "--endpoints=a",
            ][..]), 0..5),
        ) {
            let args = Vec::from_iter(["kvctl"].iter().chain(&words).map(OsString::from));
            let translation = translate(&Cli::command(), args.clone());
            if Cli::try_parse_from(&args).is_ok() {
                prop_assert_eq!((translation.args, translation.suggestion), (args, None));
            }
        }
    }
}
