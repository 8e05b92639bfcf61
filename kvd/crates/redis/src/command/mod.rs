//! Parses a request into a command.

mod keys;
pub(crate) mod table;

use crate::collection::CollectionCommand;
use crate::error::Error;
use crate::operation::Operation;
use crate::reply::Reply;
use bytes::Bytes;
use table::Spec;

/// A parsed request. A `name` is the command's name in lowercase.
#[derive(Debug)]
pub(crate) enum Command {
    /// A command with one key.
    Key { name: &'static str, key: Bytes, operation: Operation },
    /// `MGET`, `MSET`, or `DEL` or `EXISTS` with several keys.
    Keys { name: &'static str, items: Vec<(Bytes, Operation)>, combine: Combine },
    /// A command whose reply is already known: `PING`, `ECHO`, or a command with invalid arguments.
    /// A transaction queues such a command and continues.
    Constant(Reply),
    /// An unknown command, or one with the wrong number of arguments. It aborts a transaction.
    Rejected(Error),
    /// Any other command, with its unparsed arguments.
    Other { name: &'static str, arguments: Vec<Bytes> },
}

/// The rule that turns the replies for a command's keys into the command's reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Combine {
    Array,
    Sum,
    /// The first error if there is one, and otherwise the first reply.
    First,
}

impl Command {
    pub(crate) fn parse(request: Vec<Bytes>) -> Self {
        match table::look_up(&request) {
            Ok(spec) => {
                parse_arguments(spec, request).unwrap_or_else(|it| Self::Constant(it.into()))
            }
            Err(error) => Self::Rejected(error),
        }
    }

    /// Returns whether the command reads or writes keys, or starts a transaction.
    pub(crate) fn uses_keys(&self) -> bool {
        match self {
            Self::Key { .. } | Self::Keys { .. } => true,
            Self::Other { name, .. } => matches!(*name, "eval" | "evalsha" | "multi" | "watch"),
            Self::Constant(_) | Self::Rejected(_) => false,
        }
    }
}

impl Combine {
    pub(crate) fn apply(self, replies: Vec<Reply>) -> Reply {
        match self {
            Self::Array => Reply::Array(replies),
            Self::Sum => {
                Reply::Integer(replies.iter().filter(|it| **it == Reply::Integer(1)).count() as i64)
            }
            Self::First => {
                let first = replies.into_iter().min_by_key(|it| !matches!(it, Reply::Error(_)));
                first.unwrap_or(Reply::Null)
            }
        }
    }
}

fn parse_arguments(spec: &Spec, mut request: Vec<Bytes>) -> Result<Command, Error> {
    let (name, [first_key, last_key, step]) = (spec.name, spec.keys);
    Ok(match (name, &request[1..]) {
        ("ping", []) => Command::Constant(Reply::status("PONG")),
        ("ping" | "echo", [text]) => Command::Constant(Reply::Bulk(text.clone())),
        ("ping", _) => return Err(Error::arity(name)),
        _ if first_key == 0 || matches!(name, "watch" | "rename" | "renamenx") => {
            request.remove(0);
            Command::Other { name, arguments: request }
        }
        (_, [key, rest @ ..]) if last_key == 1 || (rest.is_empty() && name != "mget") => {
            let operation = match spec.collection {
                Some(value_type) => Operation::Collection(CollectionCommand {
                    name: name.into(),
                    value_type,
                    is_read_only: spec.flag == "readonly",
                    arguments: rest.to_vec(),
                }),
                None => keys::parse_operation(name, rest)?,
            };
            Command::Key { name, key: key.clone(), operation }
        }
        (_, arguments) if !arguments.len().is_multiple_of(step as usize) => {
            return Err(Error::arity(name));
        }
        (_, arguments) => {
            let parse = |it: &[Bytes]| Ok((it[0].clone(), keys::parse_operation(name, &it[1..])?));
            let items = arguments.chunks(step as usize).map(parse).collect::<Result<_, Error>>()?;
            let combine = match name {
                "mget" => Combine::Array,
                "mset" => Combine::First,
                _ => Combine::Sum,
            };
            Command::Keys { name, items, combine }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::{Database, Entry};
    use crate::slot::Slot;
    use proptest::prelude::*;

    const WORDS: [&str; 16] = [
        "",
        "0",
        "-1",
        "5",
        "1.5",
        "9223372036854775807",
        "-9223372036854775808",
        "nx",
        "xx",
        "gt",
        "get",
        "ex",
        "pxat",
        "keepttl",
        "persist",
        "ifeq",
    ];

    proptest! {
        #[test]
        fn no_arguments_make_a_command_panic(
            arguments in prop::collection::vec(prop::sample::select(&WORDS[..]), 0..6),
            value in prop::option::of(prop::sample::select(&WORDS[..])),
        ) {
            let database = Database { value_bytes_max: 30, ..Database::default() };
            let entry = Entry { value: value.map(Bytes::from), ..Entry::default() };
            let mut slot = Slot::new(&entry, &database, 1000);
            for spec in table::COMMANDS {
                let request = [spec.name].into_iter().chain(arguments.iter().copied());
                if let Command::Key { operation, key, .. } = Command::parse(request.map(Bytes::from).collect()) {
                    let before = format!("{slot:?}");
                    if operation.apply(&mut slot).is_err() || operation.is_read_only() {
                        prop_assert_eq!(format!("{slot:?}"), before);
                    }
                    prop_assert!(slot.exists() || slot.to_write(&key).ttl_ms == 0);
                }
            }
        }
    }
}
