//! Errors that are returned to Redis clients.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The maximum number of bytes of a client's argument that an error message quotes.
const QUOTED_BYTES_MAX: usize = 128;

/// An error reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Error {
    /// The class of the error, which determines the first word of the reply.
    pub kind: ErrorKind,
    /// The rest of the reply.
    pub message: String,
}

/// The class of an error. Unless stated otherwise, the command had no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The command is invalid, and Redis would also reject it.
    Invalid,
    /// The command may succeed later or on another node.
    TryAgain,
    /// A write may have been applied. Client libraries do not know this code, so they do not retry.
    OutcomeUnknown,
    /// The command changed some of its keys but not all of them.
    Partial,
    /// The client has not authenticated, or its token was revoked.
    NoAuth,
    /// The client presented an invalid token.
    WrongPassword,
    /// The client lacks a permission.
    NoPermission,
    /// The script is not cached.
    NoScript,
    /// The client requested an unknown protocol version.
    NoProtocol,
    /// A transaction was discarded.
    ExecAbort,
    /// The keyspace has reached its size limit, which corresponds to `maxmemory` in Redis.
    OutOfMemory,
    /// The command exceeds a limit, or kvd or the database's mapping does not support it.
    Unsupported,
    /// The key has a different type than the command requires.
    WrongType,
    /// The replies need this many bytes, which are not reserved. The session waits for them.
    ReplyMemory(usize),
    /// Too many large values were being read. A command in a batch is repeated on its own.
    ReadMemory,
    /// The key's value is lost on every replica.
    KeyLost,
    /// The node cannot serve a Sentinel client. The session closes the connection instead of replying.
    FailOver,
}

impl Error {
    /// Creates an error of the given kind.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Creates an `ERR` error.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    /// Returns whether the error is caused by kvd, its limits or its configuration. Applications
    /// expect the other errors from Redis too.
    pub fn is_rejection(&self) -> bool {
        use ErrorKind::{ExecAbort, Invalid, NoProtocol, NoScript, WrongType};
        !matches!(self.kind, ExecAbort | Invalid | NoProtocol | NoScript | WrongType)
    }

    pub(crate) fn unsupported(message: String) -> Self {
        Self::new(ErrorKind::Unsupported, message)
    }

    pub(crate) fn script_stopped(reason: &str) -> Self {
        Self::unsupported(format!("the script was stopped, because {reason}; it wrote no data"))
    }

    pub(crate) fn undeclared_key() -> Self {
        Self::script_stopped("it accessed a key other than KEYS[1]")
    }

    /// Compares only the message, because an older proposer sends it with another kind.
    pub(crate) fn is_undeclared_key(&self) -> bool {
        self.message == Self::undeclared_key().message
    }

    pub(crate) fn reply_memory(bytes: usize) -> Self {
        Self::new(ErrorKind::ReplyMemory(bytes), "no memory is available for the reply")
    }

    /// Returns whether the command had no effect, and may find enough memory if it runs on its own.
    pub(crate) fn lacks_memory(&self) -> bool {
        matches!(self.kind, ErrorKind::ReplyMemory(_) | ErrorKind::ReadMemory)
    }

    pub(crate) fn wrong_type() -> Self {
        Self::new(ErrorKind::WrongType, "Operation against a key holding the wrong kind of value")
    }

    pub(crate) fn not_a_float() -> Self {
        Self::invalid("value is not a valid float")
    }

    pub(crate) fn syntax() -> Self {
        Self::invalid("syntax error")
    }

    pub(crate) fn not_an_integer() -> Self {
        Self::invalid("value is not an integer or out of range")
    }

    pub(crate) fn arity(command: &str) -> Self {
        Self::invalid(format!("wrong number of arguments for '{command}' command"))
    }

    /// Converts the error for one key into the error of a command that has changed other keys.
    pub(crate) fn into_partial(self) -> Self {
        match self.kind {
            ErrorKind::OutcomeUnknown | ErrorKind::Partial => self,
            _ if self.is_undeclared_key() => Self::new(
                ErrorKind::Partial,
                "some keys were changed, but then a script accessed a key that is not in KEYS; \
                 declare all of its keys",
            ),
            _ => Self::new(
                ErrorKind::Partial,
                format!("some keys were changed, but another one failed: {}", self.message),
            ),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let code = match self.kind {
            ErrorKind::Invalid | ErrorKind::Unsupported | ErrorKind::KeyLost => "ERR",
            ErrorKind::TryAgain
            | ErrorKind::FailOver
            | ErrorKind::ReplyMemory(_)
            | ErrorKind::ReadMemory => "TRYAGAIN",
            ErrorKind::WrongType => "WRONGTYPE",
            ErrorKind::OutOfMemory => "OOM",
            ErrorKind::OutcomeUnknown => "OUTCOMEUNKNOWN",
            ErrorKind::Partial => "PARTIAL",
            ErrorKind::NoAuth => "NOAUTH",
            ErrorKind::WrongPassword => "WRONGPASS",
            ErrorKind::NoPermission => "NOPERM",
            ErrorKind::NoScript => "NOSCRIPT",
            ErrorKind::NoProtocol => "NOPROTO",
            ErrorKind::ExecAbort => "EXECABORT",
        };
        write!(f, "{code} {}", self.message)
    }
}

/// Returns the error for an unsupported subcommand. Clients look for its first two words.
pub(crate) fn unknown_subcommand_error(name: &[u8], supported: &str) -> Error {
    Error::invalid(format!(
        "unknown subcommand or wrong number of arguments for '{}'; kvd supports {supported}",
        quote(name)
    ))
}

/// Formats the start of a client's argument for an error message.
pub(crate) fn quote(argument: &[u8]) -> impl fmt::Display {
    argument[..argument.len().min(QUOTED_BYTES_MAX)].escape_ascii()
}

/// Combines the results of independent writes. The error states whether any key may have changed.
pub(crate) fn combine_writes<T>(results: Vec<Result<T, Error>>) -> Result<Vec<T>, Error> {
    let failures = results.iter().filter_map(|result| result.as_ref().err());
    match failures.min_by_key(|error| error.kind != ErrorKind::OutcomeUnknown) {
        Some(error) if results.iter().any(Result::is_ok) => Err(error.clone().into_partial()),
        Some(error) => Err(error.clone()),
        None => results.into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_error_never_hides_a_possible_write() {
        let [refused, unknown] =
            [ErrorKind::TryAgain, ErrorKind::OutcomeUnknown].map(|it| Err(Error::new(it, "")));
        let kind = |results: &[&Result<(), Error>]| {
            combine_writes(results.iter().copied().cloned().collect()).unwrap_err().kind
        };
        assert_eq!(kind(&[&refused, &refused]), ErrorKind::TryAgain);
        assert_eq!(kind(&[&refused, &Ok(())]), ErrorKind::Partial);
        assert_eq!(kind(&[&refused, &unknown, &Ok(())]), ErrorKind::OutcomeUnknown);
    }
}
