//! The environment. A variable that is set to nothing counts as absent: a compose file can only leave it
//! empty.

use clap::builder::Resettable;
use clap::{ArgMatches, Parser};
use rustix::time::{ClockId, clock_gettime};
use std::ffi::OsStr;
use std::time::Duration;

/// Looks variables up by `env`, past those that are empty.
pub fn filled(env: impl Fn(&str) -> Option<String>) -> impl Fn(&str) -> Option<String> {
    move |name| env(name).filter(|value| !value.is_empty())
}

/// What the command line and the environment say, or the end of the process.
pub fn parse<T: Parser>() -> T {
    T::from_arg_matches(&matches::<T>()).unwrap_or_else(|error| error.exit())
}

/// The same with where each word comes from.
pub fn matches<T: Parser>() -> ArgMatches {
    let is_empty = |name: &OsStr| std::env::var_os(name).is_some_and(|value| value.is_empty());
    let command = T::command().mut_args(|arg| match arg.get_env().is_some_and(is_empty) {
        true => arg.env(Resettable::Reset),
        false => arg,
    });
    command.get_matches()
}

/// The name of this machine, if it has one.
pub fn hostname() -> Option<String> {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    Some(name).filter(|name| !name.is_empty())
}

/// The user and system CPU time that this process has used.
pub fn cpu_time() -> Option<Duration> {
    clock_gettime(ClockId::ProcessCPUTime).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_that_is_empty_is_absent() {
        let env = filled(|name| match name {
            "SET" => Some("value".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        });
        assert_eq!(["SET", "EMPTY", "NONE"].map(env), [Some("value".to_owned()), None, None]);
    }
}
