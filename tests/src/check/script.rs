//! A compact text notation for writing histories in the checkers' unit tests.
//!
//! Each line has the form `FROM-TO sSESSION OPERATION`. `OPERATION` is `put VALUE`, `put VALUE over
//! VALUES`, `delete over VALUES`, `get VALUES` or `final VALUES`.
//!
//! `FROM` and `TO` are times in microseconds. A `TO` of `?` means that there was no response. A `?`
//! suffix on `TO` means that the client gave up and the outcome is unknown. A `!` suffix means that
//! the request was rejected.
//!
//! Each value is a single letter and has its own dot. A trailing `'` denotes the same value with a
//! different dot.

use super::Violation;
use crate::history::{Action, Dot, History, Op, OpResponse, Outcome, RunInfo, Version};

/// Parses a script into the history of a single key.
pub(super) fn parse_history(script: &str) -> History {
    let lines = script.lines().map(str::trim).filter(|line| !line.is_empty());
    let ops = lines.enumerate().map(|(id, line)| parse_op(id as u64, line));
    let run = RunInfo { keyspace: "script".into(), strict: true, ..RunInfo::default() };
    History { run, ops: ops.collect() }
}

/// Returns the affected value of each violation.
pub(super) fn violation_values(found: &[Violation]) -> Vec<String> {
    found.iter().map(|violation| violation.value.clone()).collect()
}

fn parse_op(id: u64, line: &str) -> Op {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (from, to) = words[0].split_once('-').unwrap();
    let (kind, named) = (words[2], &words[3..]);
    let over = named.iter().position(|word| *word == "over");
    let covers: Vec<Version> =
        named[over.map_or(0, |at| at + 1)..].iter().map(parse_version).collect();
    let mut answer = OpResponse::default();
    let context = String::new();
    let action = match kind {
        "put" => {
            answer.dot = Some(parse_version(&named[0]).dot);
            let covers = if over.is_some() { covers } else { Vec::new() };
            Action::Put { value: named[0].into(), covers, context }
        }
        "delete" => {
            answer.dot = Some(Dot { actor: 1000 + id, counter: 1 });
            Action::Delete { covers, context }
        }
        "get" | "final" => {
            answer.versions = covers;
            if kind == "get" { Action::Get } else { Action::Final }
        }
        other => panic!("unknown operation {other:?} in script line {line:?}"),
    };
    let outcome = match to.chars().last() {
        Some('?') => Outcome::Indeterminate("lost".into()),
        Some('!') => Outcome::DefiniteFail("draining".into()),
        _ => Outcome::Ok(answer),
    };
    let ns = |us: &str| us.trim_end_matches(['?', '!']).parse::<u64>().ok().map(|us| us * 1000);
    Op {
        id,
        session: words[1][1..].parse().unwrap(),
        key: "k".into(),
        action,
        invoked_ns: ns(from).unwrap(),
        ended_ns: ns(to),
        nodes: vec!["n1".into()],
        outcome,
    }
}

fn parse_version(word: &&str) -> Version {
    let value = word.trim_end_matches('\'');
    let actor = u64::from(value.bytes().next().unwrap() - b'a' + 1);
    let counter = if *word == value { 1 } else { 2 };
    Version { value: value.to_owned(), dot: Dot { actor, counter } }
}
