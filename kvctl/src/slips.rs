//! Rejects valid command lines that are probably mistakes and would destroy a value.
//!
//! Arguments after `--` are never rejected, so every key and value can still be spelled.

use crate::args::translate::process_args;
use crate::error::Failure;
use proto::shell::quoted;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::slice;

/// The nouns that other tools accept after `delete`, in the singular, with kvctl's command for each.
/// `{}` stands for the argument that follows the noun.
const NOUNS: [(&str, &str); 11] = [
    ("node", "kvctl nodes remove {}"),
    ("member", "kvctl nodes remove {}"),
    ("keyspace", "kvctl keyspaces delete {}"),
    ("namespace", "kvctl keyspaces delete {}"),
    ("region", "kvctl regions remove {}"),
    ("redis", "kvctl redis unmap {}"),
    ("op", "kvctl ops cancel {}"),
    ("operation", "kvctl ops cancel {}"),
    ("hint", "kvctl hints drop --for {}"),
    ("backup", "kvctl backup prune DIR --keep-last 7"),
    ("snapshot", "kvctl backup prune DIR --keep-last 7"),
];

/// Fails if `delete` would treat a noun as a key.
pub(crate) fn check_deleted_keys(keys: &[OsString]) -> Result<(), Failure> {
    let [first, name, ..] = keys else { return Ok(()) };
    let word = first.to_string_lossy().to_lowercase();
    let found = NOUNS.iter().find(|(noun, _)| matches!(word.strip_prefix(noun), Some("" | "s")));
    let Some((_, command)) = found.filter(|_| !are_after_separator(keys)) else { return Ok(()) };

    let command = command.replace("{}", &quote(name));
    Err(Failure::usage(format!("`delete {}` is ambiguous", quote(first)))
        .why("`delete` treats every argument as a key; if these are keys, put `--` before them")
        .state("nothing was deleted")
        .advice(format!("{command}\n{}", format_with_separator(keys))))
}

/// Fails if `put` would store an option as the value.
pub(crate) fn check_value(value: &OsString) -> Result<(), Failure> {
    let operands = slice::from_ref(value);
    if !resembles_option(value.as_bytes()) || are_after_separator(operands) {
        return Ok(());
    }

    let alternative = if value == "-" {
        "to read the value from standard input, use `--value-file -`"
    } else {
        "kvctl put --help"
    };
    Err(Failure::usage(format!("the value {} is ambiguous", quote(value)))
        .why("`put` has no such option, and a value that resembles an option must follow `--`")
        .state("nothing was written")
        .advice(format!("{alternative}\n{}", format_with_separator(operands))))
}

/// Returns whether a value has the form of an option, or is the usual name of standard input.
/// Negative numbers, PEM files and YAML documents also start with a hyphen, but do not qualify.
fn resembles_option(value: &[u8]) -> bool {
    match value {
        [b'-'] => true,
        [b'-', b'-', first, ..] | [b'-', first, ..] => first.is_ascii_alphabetic(),
        _ => false,
    }
}

/// Returns whether `--` precedes all of `operands`, which are the last positional arguments.
fn are_after_separator(operands: &[OsString]) -> bool {
    process_args().iter().skip_while(|arg| *arg != "--").skip(1).count() >= operands.len()
}

/// Returns the current command line with `operands` moved to its end, after `--`.
fn format_with_separator(operands: &[OsString]) -> String {
    let mut others = process_args().split_off(1);
    for operand in operands {
        if let Some(position) = others.iter().rposition(|arg| arg == operand) {
            others.remove(position);
        }
    }
    others.retain(|arg| arg != "--");
    others.push("--".into());

    others.insert(0, "kvctl".into());
    Vec::from_iter(others.iter().chain(operands).map(|word| quote(word))).join(" ")
}

fn quote(word: &OsStr) -> String {
    quoted(&word.to_string_lossy())
}
