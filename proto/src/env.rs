//! Access to the process environment. An empty variable is treated as unset, because Docker Compose
//! files pass optional variables as empty strings.

use clap::builder::Resettable;
use clap::{ArgMatches, Parser};
use rustix::time::{ClockId, clock_gettime};
use std::ffi::OsStr;
use std::time::Duration;

/// Wraps the lookup function `env` so that empty variables are treated as unset.
pub fn filled(env: impl Fn(&str) -> Option<String>) -> impl Fn(&str) -> Option<String> {
    move |name| env(name).filter(|value| !value.is_empty())
}

/// Parses the command line and environment. Exits the process if they are invalid.
pub fn parse<T: Parser>() -> T {
    T::from_arg_matches(&matches::<T>()).unwrap_or_else(|error| error.exit())
}

/// Parses the command line and environment into clap's `ArgMatches`, which records where each value
/// came from.
pub fn matches<T: Parser>() -> ArgMatches {
    let is_empty = |name: &OsStr| std::env::var_os(name).is_some_and(|value| value.is_empty());
    let command = T::command().mut_args(|arg| match arg.get_env().is_some_and(is_empty) {
        true => arg.env(Resettable::Reset),
        false => arg,
    });
    command.get_matches()
}

/// Returns the host name of this machine, if it has one.
pub fn hostname() -> Option<String> {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    Some(name).filter(|name| !name.is_empty())
}

/// Returns the user and system CPU time that this process has used.
pub fn cpu_time() -> Option<Duration> {
    clock_gettime(ClockId::ProcessCPUTime).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_variable_is_treated_as_unset() {
        let env = filled(|name| match name {
            "SET" => Some("value".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        });
        assert_eq!(["SET", "EMPTY", "NONE"].map(env), [Some("value".to_owned()), None, None]);
    }
}
